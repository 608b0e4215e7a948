//! The parts of a zpool's health that its state, such as `ONLINE`, does not show.

use std::time::Duration;

use super::ZfsPool;
use crate::Result;
use crate::command::run;

const STATUS_TIME_MAX: Duration = Duration::from_secs(5);
/// These releases ignore a zvol's flushes.
const RELEASES_WITHOUT_FLUSH: [&str; 3] = ["2.2.7", "2.3.0", "2.3.1"];

/// A summary of `zpool status` and of the dataset's snapshots.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ZfsHealth {
    /// The zpool's name.
    pub zpool: String,
    /// ZFS's description of permanent data errors, if there are any.
    pub errors: Option<String>,
    /// The last or current scrub or resilver, if there was one.
    pub scan: Option<String>,
    /// The number of ZFS snapshots that other programs have taken.
    pub foreign_snapshots: usize,
}

/// Reads the health of the pool in this dataset. Blocks.
pub fn read(dataset: &str) -> Result<ZfsHealth> {
    let pool = ZfsPool::new(dataset);
    let is_foreign =
        |name: &str| name.split_once('@').is_some_and(|(_, own)| !own.starts_with("drover_"));
    let foreign_snapshots = pool.report()?.iter().filter(|one| is_foreign(&one.name)).count();
    let status = run("zpool", &["status", pool.zpool()], STATUS_TIME_MAX)?;
    let zpool = pool.zpool().to_owned();
    Ok(ZfsHealth { zpool, foreign_snapshots, ..parse(&String::from_utf8_lossy(&status)) })
}

fn parse(status: &str) -> ZfsHealth {
    let field = |name, normal| {
        let text = status.lines().find_map(|line| line.trim().strip_prefix(name))?;
        Some(text.trim().to_owned()).filter(|text| text != normal)
    };
    let (errors, scan) =
        (field("errors:", "No known data errors"), field("scan:", "none requested"));
    ZfsHealth { errors, scan, ..ZfsHealth::default() }
}

/// The version of the loaded module, if it ignores flushes.
pub fn version_without_flush() -> Option<String> {
    let version = std::fs::read_to_string("/sys/module/zfs/version").ok()?;
    let release = version.trim().split('-').next()?;
    RELEASES_WITHOUT_FLUSH.contains(&release).then(|| release.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_online_pool_can_have_errors() {
        let healthy = "  pool: tank\n state: ONLINE\nconfig:\n\nerrors: No known data errors\n";
        assert_eq!(parse(healthy), ZfsHealth::default());
        let found =
            parse(" state: ONLINE\n  scan: scrub repaired 0B\nerrors: 2 data errors, use '-v'\n");
        assert_eq!(found.errors.unwrap(), "2 data errors, use '-v'");
        assert_eq!(found.scan.unwrap(), "scrub repaired 0B");
    }
}
