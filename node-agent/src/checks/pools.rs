//! Checks of the node's pools, as their last scans found them.

use drover_proto::v1::{Finding, PoolState};
use drover_storage::PoolSpec;
use drover_storage::pool::{FillThresholds, PoolUsage};

use crate::storage::{PoolFlag, View};

/// Before a pool stops taking volumes.
const WARNING_FRACTION: f64 = 0.70;
const ARCHIVE: &str = "/etc/lvm/archive";
const ARCHIVE_MIB_MAX: u64 = 100;

/// Blocks.
pub(super) fn check(flags: &[PoolFlag], view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    if flags.is_empty() {
        findings.push(
            Finding::new("pool", "the node has no pool")
                .warn_if(true, "domains with disks need DROVER_POOLS"),
        );
    }
    for pool in view.pools.iter().filter(|pool| pool.state() == PoolState::Failed) {
        findings.push(
            Finding::new("pool", format!("pool {}: {}", pool.id, pool.state_reason)).fail(
                "repair the pool or correct DROVER_POOLS; the agent tries it again by itself",
            ),
        );
    }
    findings.extend(
        flags.iter().filter_map(|flag| Some(room(flag, view.usage.get(&flag.id)?))).flatten(),
    );
    if flags.iter().any(|flag| matches!(flag.spec, PoolSpec::Lvm { .. })) {
        findings.push(archive());
    }
    findings
}

fn room(flag: &PoolFlag, usage: &PoolUsage) -> Vec<Finding> {
    let filled = |check, what, taken: f64, advice: &str| {
        Finding::new(check, format!("pool {}: {:.0} % of {what} is taken", flag.id, taken * 100.0))
            .warn_if(taken >= WARNING_FRACTION, advice)
            .fail_if(taken >= FillThresholds::default().full, advice)
    };
    let PoolSpec::Lvm { vg, thin_pool } = &flag.spec else {
        return vec![filled(
            "pool",
            "its filesystem",
            usage.data_fraction(),
            "grow it, or migrate domains away",
        )];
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
            "the area in which LVM lists its volumes",
            usage.vg_metadata_fraction.unwrap_or_default(),
            &format!(
                "delete snapshots, or give LVM a larger area: vgextend --metadatasize 32m {vg} NEW-DISK && pvchange --metadataignore y OLD-DISK"
            ),
        ),
    ]
}

fn archive() -> Finding {
    let files = std::fs::read_dir(ARCHIVE).into_iter().flatten().flatten();
    let mib = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>() >> 20;
    Finding::new("lvm-archive", format!("{ARCHIVE} holds {mib} MiB"))
        .warn_if(mib > ARCHIVE_MIB_MAX, &format!("the agent adds nothing there; remove old copies: find {ARCHIVE} -name '*.vg' -mtime +1 -delete"))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Verdict;

    use super::*;

    #[test]
    fn each_area_of_a_thin_pool_has_a_verdict_and_a_command_of_its_own() {
        let usage = PoolUsage {
            bytes: 100,
            used_bytes: 69,
            metadata_fraction: Some(0.7),
            vg_metadata_fraction: Some(0.96),
            fault: None,
        };
        let found = room(&"ssd=lvm:vg0/thin".parse().unwrap(), &usage);
        assert_eq!(
            found.iter().map(Finding::verdict).collect::<Vec<_>>(),
            [Verdict::Ok, Verdict::Warning, Verdict::Error]
        );
        assert_eq!(
            (found[0].advice.as_str(), found[1].advice.as_str()),
            ("", "lvextend --poolmetadatasize +1G vg0/thin")
        );
    }
}
