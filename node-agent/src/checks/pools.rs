//! Checks of the node's pools, based on their latest scans.

use std::path::Path;

use drover_proto::v1::{Finding, PoolState};
use drover_storage::PoolSpec;
use drover_storage::pool::{FillThresholds, PoolUsage};

use crate::storage::{PoolFlag, View};

/// Warn before the pool stops accepting new volumes.
const WARNING_FRACTION: f64 = 0.70;
const ARCHIVE: &str = "/etc/lvm/archive";
const ARCHIVE_MIB_MAX: u64 = 100;
/// A thin pool's metadata is limited to just under 16 GiB, at about 64 bytes for each chunk.
const CHUNKS_MAX: u64 = (15 << 30) / 64;
const CHUNK_BYTES_MIN: u64 = 64 << 10;
const UDEV_RULE: &str = "udev/rules.d/59-drover.rules";

/// Runs all pool checks. Blocks.
pub(super) fn check(flags: &[PoolFlag], view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    if flags.is_empty() {
        findings.push(
            Finding::new("pool", "the node has no pool").warn_if(
                true,
                "set DROVER_POOLS in /etc/drover/agent.env to run domains with disks",
            ),
        );
    }
    for pool in view.pools.iter().filter(|pool| pool.state() == PoolState::Failed) {
        findings.push(
            Finding::new("pool", format!("pool {}: {}", pool.id, pool.state_reason)).fail(
                "repair the pool (the agent retries automatically), or correct DROVER_POOLS and \
                 restart the agent",
            ),
        );
    }
    findings.extend(
        flags
            .iter()
            .filter_map(|flag| Some(usage_findings(flag, view.usage.get(&flag.id)?)))
            .flatten(),
    );
    findings.extend(flags.iter().filter_map(|flag| chunk_size(flag, view.usage.get(&flag.id)?)));
    if flags.iter().any(|flag| matches!(flag.spec, PoolSpec::Lvm { .. })) {
        findings.push(archive());
    }
    let dataset = |flag: &PoolFlag| match &flag.spec {
        PoolSpec::Zfs { dataset } => Some(dataset.clone()),
        _ => None,
    };
    if flags.iter().any(PoolFlag::is_zfs) {
        findings.extend(super::zfs::check(&Vec::from_iter(flags.iter().filter_map(dataset))));
    }
    if flags.iter().any(|flag| !matches!(flag.spec, PoolSpec::Dir { .. } | PoolSpec::Shared { .. }))
    {
        findings.push(guest_disks(Path::new("/")));
    }
    findings
}

fn usage_findings(flag: &PoolFlag, usage: &PoolUsage) -> Vec<Finding> {
    let filled = |check, what, taken: f64, advice: &str| {
        Finding::new(check, format!("pool {}: {:.0} % of {what} is used", flag.id, taken * 100.0))
            .warn_if(taken >= WARNING_FRACTION, advice)
            .fail_if(taken >= FillThresholds::default().full, advice)
    };
    let (vg, thin_pool) = match &flag.spec {
        PoolSpec::Lvm { vg, thin_pool } => (vg, thin_pool),
        PoolSpec::Dir { .. } | PoolSpec::Shared { .. } => {
            let advice = "grow the filesystem, or migrate domains away";
            return vec![filled("pool", "its filesystem", usage.data_fraction(), advice)];
        }
        PoolSpec::Zfs { .. } => {
            let advice = "add disks with zpool add, delete snapshots, or migrate domains away";
            let health = usage.degraded.as_deref().unwrap_or("its zpool is not degraded");
            let repair = "find the disk with zpool status, then run zpool online or zpool replace";
            return vec![
                filled("pool", "its space", usage.data_fraction(), advice),
                Finding::new("zfs-health", format!("pool {}: {health}", flag.id))
                    .warn_if(usage.degraded.is_some(), repair),
            ];
        }
        PoolSpec::Rbd(_) => {
            let advice = "add OSDs or delete snapshots: a full Ceph pool blocks all guests' writes";
            return vec![filled("pool", "its space in Ceph", usage.data_fraction(), advice)];
        }
    };
    vec![
        filled(
            "pool",
            "its space",
            usage.data_fraction(),
            &format!("lvextend --size +SIZE {vg}/{thin_pool}, or migrate domains away"),
        ),
        filled(
            "thin-metadata",
            "the thin pool's metadata",
            usage.metadata_fraction.unwrap_or_default(),
            &format!("lvextend --poolmetadatasize +1G {vg}/{thin_pool}"),
        ),
        filled(
            "lvm-metadata",
            "the volume group's metadata area",
            usage.vg_metadata_fraction.unwrap_or_default(),
            &format!(
                "delete snapshots, or add a larger metadata area: vgextend --metadatasize 32m \
                 {vg} NEW-DISK && pvchange --metadataignore y OLD-DISK"
            ),
        ),
    ]
}

fn chunk_size(flag: &PoolFlag, usage: &PoolUsage) -> Option<Finding> {
    let kib = usage.chunk_bytes? >> 10;
    let best_kib = usage.bytes.div_ceil(CHUNKS_MAX).next_power_of_two().max(CHUNK_BYTES_MIN) >> 10;
    let advice = format!(
        "each first write to a chunk zeroes or copies all of it, and the size cannot be changed: \
         empty the pool, then create it again with lvcreate --chunksize {best_kib}k"
    );
    let finding =
        Finding::new("thin-chunks", format!("pool {}: the chunk size is {kib} KiB", flag.id));
    // Twice the size leaves the pool room to grow.
    Some(finding.warn_if(kib > 2 * best_kib, &advice))
}

/// Checks that udev and LVM do not scan guests' volumes.
fn guest_disks(root: &Path) -> Finding {
    let finding = |message: &str| Finding::new("guest-disks", message);
    if !["etc", "usr/lib"].iter().any(|dir| root.join(dir).join(UDEV_RULE).is_file()) {
        return finding("udev probes guests' volumes, so mdadm may claim them").warn_if(
            true,
            &format!("install the drover-agent package, or copy its rule to /etc/{UDEV_RULE}"),
        );
    }
    // lvmlocal.conf overrides lvm.conf.
    let setting = ["etc/lvm/lvmlocal.conf", "etc/lvm/lvm.conf"]
        .into_iter()
        .find_map(|file| Some((file, scans_lvs(&std::fs::read_to_string(root.join(file)).ok()?)?)));
    match setting {
        Some((file, true)) => finding("LVM scans guests' volumes for volume groups")
            .warn_if(true, &format!("set scan_lvs = 0 in /{file}")),
        _ => finding("udev and LVM ignore guests' volumes"),
    }
}

/// The value of `scan_lvs` in one of LVM's configuration files.
fn scans_lvs(config: &str) -> Option<bool> {
    config.lines().rev().find_map(|line| {
        let (_, rest) = line.split('#').next()?.split_once("scan_lvs")?;
        Some(rest.trim_start().strip_prefix('=')?.trim_start().starts_with('1'))
    })
}

fn archive() -> Finding {
    let files = std::fs::read_dir(ARCHIVE).into_iter().flatten().flatten();
    let mib = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>() >> 20;
    let size = drover_types::format_size(mib << 20);
    Finding::new("lvm-archive", format!("{ARCHIVE} holds {size}")).warn_if(
        mib > ARCHIVE_MIB_MAX,
        &format!(
            "the agent does not write LVM archives; remove old ones with: find {ARCHIVE} -name \
             '*.vg' -mtime +1 -delete"
        ),
    )
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Verdict;

    use super::*;

    #[test]
    fn thin_pool_data_and_metadata_are_checked_separately() {
        let usage = PoolUsage {
            bytes: 100,
            used_bytes: 69,
            metadata_fraction: Some(0.7),
            vg_metadata_fraction: Some(0.96),
            chunk_bytes: None,
            sector_bytes: None,
            fault: None,
            degraded: None,
        };
        let found = usage_findings(&"ssd=lvm:vg0/thin".parse().unwrap(), &usage);
        assert_eq!(
            found.iter().map(Finding::verdict).collect::<Vec<_>>(),
            [Verdict::Ok, Verdict::Warning, Verdict::Error]
        );
        assert_eq!(
            (found[0].advice.as_str(), found[1].advice.as_str()),
            ("", "lvextend --poolmetadatasize +1G vg0/thin")
        );
    }

    #[test]
    fn chunks_that_are_too_large_for_the_pool_get_a_warning() {
        let advice = |tib: u64, chunk_kib: u64| {
            let usage = PoolUsage {
                bytes: tib << 40,
                used_bytes: 0,
                metadata_fraction: None,
                vg_metadata_fraction: None,
                chunk_bytes: Some(chunk_kib << 10),
                sector_bytes: None,
                fault: None,
                degraded: None,
            };
            chunk_size(&"ssd=lvm:vg0/thin".parse().unwrap(), &usage).unwrap().advice
        };
        assert!(advice(2, 1024).ends_with("--chunksize 64k"));
        assert!(advice(16, 1024).ends_with("--chunksize 128k"));
        assert_eq!([advice(2, 64), advice(60, 256)], ["", ""]);
    }

    #[test]
    fn a_host_that_probes_guest_disks_gets_a_warning() {
        let root = tempfile::tempdir().unwrap();
        let advice_with = |file: &str, text: &str| {
            let path = root.path().join("etc").join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            guest_disks(root.path()).advice
        };
        assert!(advice_with("lvm/lvm.conf", "\t# scan_lvs = 1").ends_with(UDEV_RULE));
        assert_eq!(advice_with(UDEV_RULE, include_str!("../../59-drover.rules")), "");
        assert!(advice_with("lvm/lvm.conf", "\tscan_lvs = 1").ends_with("/etc/lvm/lvm.conf"));
        assert_eq!(advice_with("lvm/lvmlocal.conf", "devices { scan_lvs=0 }"), "");
    }
}
