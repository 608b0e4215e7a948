//! Boot settings that depend on earlier runs: the single boot from CD, and the clock offset.

use std::time::Duration;

use super::{millis, restores};
use crate::desired::{DomainAssignment, Role};
use crate::state::records::DomainRecord;

/// A guest can set its clock at any rate, and the controller stores each reported change.
const CLOCK_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The clock offset that is reported for a running guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockOffset {
    /// How far the hardware clock is ahead.
    pub seconds: i64,
    /// When the VMM reported this value.
    pub at_ms: u64,
}

impl ClockOffset {
    /// The offset to report now. It follows the VMM's, but changes at most once per interval.
    pub fn next(last: Option<Self>, current: Option<i64>, now_ms: u64) -> Option<Self> {
        let Some(seconds) = current else { return last };
        let stays = |last: &Self| {
            last.seconds == seconds || now_ms < last.at_ms + millis(CLOCK_REPORT_INTERVAL)
        };
        last.filter(stays).or(Some(Self { seconds, at_ms: now_ms }))
    }
}

/// The clock offset that the last VMM left, unless the domain has had a newer epoch since.
pub fn final_clock_offset(record: &DomainRecord, epoch: u64) -> Option<i64> {
    record.end.as_ref().filter(|end| end.epoch == epoch)?.clock_offset_seconds
}

/// The start generation, if the next VMM makes its single boot from CD.
pub fn cd_generation(record: Option<&DomainRecord>, assigned: &DomainAssignment) -> Option<u64> {
    let Role::Owner(owner) = &assigned.role else { return None };
    let is_used = record.is_some_and(|record| record.cd_generation == Some(owner.start_generation));
    let boots = owner.boot_from_cd
        && !is_used
        && assigned.machine_version.has_pc_devices()
        && restores(record, assigned).is_none();
    boots.then_some(owner.start_generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_changes_constantly_is_reported_once_a_minute() {
        let (mut reported, mut values) = (None, Vec::new());
        for second in 0..150_u32 {
            let offset = i64::from(second) * 100;
            reported = ClockOffset::next(reported, Some(offset), u64::from(second) * 1000);
            values.extend(reported.map(|offset| offset.seconds));
        }
        values.dedup();
        assert_eq!(values, [0, 6000, 12_000]);
        assert_eq!(ClockOffset::next(reported, None, 999_000), reported);
    }
}
