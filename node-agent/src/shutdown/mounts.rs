//! Keeps the filesystems of pools mounted while guests are saved or migrated at a shutdown.
//!
//! systemd does not order `nofail` mounts before the filesystem targets (systemd.mount(5)), so
//! `drover-guests.service` gets a drop-in that names them. It uses `After=`: with
//! `RequiresMountsFor=`, unmounting one pool would stop all guests.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use drover_storage::PoolSpec;

use crate::storage::PoolFlag;

const DROP_INS: &str = "/run/systemd/system/drover-guests.service.d";

/// Writes the drop-in if this process is the agent's systemd unit. Returns at once, as an NFS
/// server may be down.
pub fn order_after(pools: &[PoolFlag]) {
    let directories: Vec<PathBuf> = pools
        .iter()
        .filter_map(|pool| match &pool.spec {
            PoolSpec::Dir { path } | PoolSpec::Shared { path } => Some(path.clone()),
            PoolSpec::Lvm { .. } | PoolSpec::Zfs { .. } | PoolSpec::Rbd(_) => None,
        })
        .collect();
    let cgroup = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if directories.is_empty() || !cgroup.contains("/drover-agent.service") {
        return;
    }
    tokio::task::spawn_blocking(move || {
        if let Err(error) = install(&drop_in(&directories)) {
            tracing::warn!(%error, "a shutdown may unmount pools before their guests have stopped");
        }
    });
}

fn install(text: &str) -> io::Result<()> {
    let path = Path::new(DROP_INS).join("pools.conf");
    if fs::read_to_string(&path).is_ok_and(|present| present == text) {
        return Ok(());
    }
    fs::create_dir_all(DROP_INS)?;
    fs::write(&path, text)?;
    // systemctl has a timeout of its own.
    let status = Command::new("systemctl").arg("daemon-reload").status()?;
    if status.success() {
        return Ok(());
    }
    // The next start of the agent tries again.
    fs::remove_file(&path)?;
    Err(io::Error::other(format!("systemctl daemon-reload: {status}")))
}

/// Names every parent, since a pool may be mounted later. systemd ignores units that do not exist.
fn drop_in(directories: &[PathBuf]) -> String {
    let resolved: Vec<_> = directories.iter().filter_map(|path| path.canonicalize().ok()).collect();
    let parents = directories.iter().chain(&resolved).flat_map(|path| path.ancestors());
    let units: BTreeSet<_> = parents.filter_map(mount_unit).collect();
    format!("[Unit]\nAfter={}\n", Vec::from_iter(units).join(" "))
}

/// The name that `systemd-escape --path --suffix=mount` gives; `None` for the root directory.
fn mount_unit(path: &Path) -> Option<String> {
    let relative: PathBuf = path.components().skip(1).collect();
    let escape = |(index, byte): (usize, &u8)| match char::from(*byte) {
        '/' => "-".to_owned(),
        '.' if index > 0 => ".".to_owned(),
        plain @ ('a'..='z' | 'A'..='Z' | '0'..='9' | ':' | '_') => plain.to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    let name: String = relative.as_os_str().as_bytes().iter().enumerate().map(escape).collect();
    (!name.is_empty()).then(|| format!("{name}.mount"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drop_in_names_every_possible_mount_of_a_pool() {
        let pools = ["/pools//nfs-1/", "/pools/my v.2", "/.ä"].map(PathBuf::from);
        let units = r"\x2e\xc3\xa4.mount pools-my\x20v.2.mount pools-nfs\x2d1.mount pools.mount";
        assert_eq!(drop_in(&pools), format!("[Unit]\nAfter={units}\n"));
    }
}
