//! Checks of a node that has ZFS pools.

use std::fs;
use std::path::Path;

use drover_distribution::Distribution;
use drover_proto::v1::Finding;
use drover_storage::zfs::arc;
use drover_storage::zfs::health::{self, ZfsHealth};
use drover_types::format_size;

/// Blocks.
pub(super) fn check(datasets: &[String]) -> Vec<Finding> {
    let limit = format_size(arc::limit_bytes());
    let cache = format!("ZFS's cache may use {limit}, which is not allocated to domains");
    let mut findings = vec![Finding::new("zfs-arc", cache)];
    findings.extend(drover_storage::lvm_ignores("zd").map(|ignores| {
        let message = match ignores {
            true => "LVM does not scan zvols",
            false => "LVM's commands scan zvols, and can find guests' volume groups",
        };
        let advice = r#"add to /etc/lvm/lvmlocal.conf: devices { global_filter = [ "r|^/dev/zd|", "r|^/dev/rbd|" ] }"#;
        Finding::new("zfs-lvm-filter", message).warn_if(!ignores, advice)
    }));
    findings.extend(kernels_without_zfs(Path::new("/")).iter().map(|release| {
        let message =
            format!("Linux {release} has no ZFS module: the pool fails if the node boots it");
        let advice = format!(
            "{} && dkms autoinstall -k {release}, or remove that kernel",
            Distribution::of_host().install_kernel_headers(release)
        );
        Finding::new("zfs-module", message).warn_if(true, &advice)
    }));
    findings.extend(health::version_without_flush().map(|version| {
        let message =
            format!("OpenZFS {version} ignores flushes, so a power failure loses guests' data");
        Finding::new("zfs-module", message)
            .fail("install OpenZFS 2.2.8, 2.3.2 or later, and reboot")
    }));
    // The pool's own check reports one that cannot be read.
    findings.extend(
        datasets.iter().filter_map(|dataset| health::read(dataset).ok()).flat_map(check_health),
    );
    findings
}

fn check_health(ZfsHealth { zpool, errors, scan, foreign_snapshots }: ZfsHealth) -> [Finding; 2] {
    let (data, scan) = (
        errors.as_deref().unwrap_or("no data errors"),
        scan.as_deref().unwrap_or("never scrubbed"),
    );
    let repair = format!(
        "`zpool status -v {zpool}` names the damaged disks and replicas: restore or replace them, then run: zpool \
         scrub {zpool}"
    );
    let snapshots = format!(
        "other programs have taken {foreign_snapshots} snapshots of Drover's zvols in {zpool}"
    );
    [
        Finding::new("zfs-errors", format!("zpool {zpool}: {data}; {scan}"))
            .fail_if(errors.is_some(), &repair),
        Finding::new("zfs-snapshots", snapshots).warn_if(
            foreign_snapshots > 0,
            "exclude the pool's dataset from their schedules, and destroy them",
        ),
    ]
}

/// DKMS builds no module for a kernel that is installed without its headers.
fn kernels_without_zfs(root: &Path) -> Vec<String> {
    let files = fs::read_dir(root.join("boot")).into_iter().flatten().flatten();
    let releases = files
        .filter_map(|file| Some(file.file_name().to_str()?.strip_prefix("vmlinuz-")?.to_owned()));
    let lacks_zfs = |release: &String| {
        let modules = fs::read_to_string(root.join(format!("lib/modules/{release}/modules.dep")));
        modules.is_ok_and(|modules| !modules.contains("/zfs.ko"))
    };
    releases.filter(lacks_zfs).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installed_kernel_without_the_module_is_found() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("boot/vmlinuz-2", ""),
            ("boot/vmlinuz-3", ""),
            ("lib/modules/1/modules.dep", ""),
            ("lib/modules/2/modules.dep", "updates/dkms/zfs.ko.xz: updates/dkms/spl.ko.xz"),
            ("lib/modules/3/modules.dep", "kernel/fs/xfs/xfs.ko.xz:"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(kernels_without_zfs(root.path()), ["3"]);
    }
}
