//! The part of a domain's history that is kept in memory.

use drover_proto::agent::v1::Symptoms;
use drover_proto::v1::MetricsRange::{Day, Live};

use super::bucket::{Bucket, add_to, index_at, is_within};
use super::{Owner, Reading};
use crate::net::firewall::DropCounters;

/// The minutes that wait for a disk that hangs. Older ones are dropped.
const UNSAVED_MAX: usize = 60;

/// The recent measurements of one domain under one tenant.
#[derive(Debug, Default)]
pub(super) struct Recent {
    pub(super) owner: Owner,
    pub(super) last: Option<Reading>,
    /// The buckets of the live range.
    pub(super) live: Vec<Bucket>,
    /// The minutes, or parts of them, that are not yet in the file.
    pub(super) unsaved: Vec<Bucket>,
    last_drops: Option<DropCounters>,
    /// The increases of the firewall's counters, by interval of the live range.
    drops: Vec<(u32, DropCounters)>,
}

impl Recent {
    pub(super) fn new(owner: Owner) -> Self {
        Self { owner, ..Self::default() }
    }

    pub(super) fn add_reading(&mut self, reading: Reading, now: u64) {
        let sample = self.last.as_ref().and_then(|last| reading.since(last));
        self.last = Some(reading);
        let Some(sample) = sample else { return };
        self.live.retain(|bucket| is_within(Live, now, bucket.index));
        add_to(&mut self.live, Bucket { index: index_at(Live, now), ..sample });
        add_to(&mut self.unsaved, Bucket { index: index_at(Day, now), ..sample });
        self.unsaved.drain(..self.unsaved.len().saturating_sub(UNSAVED_MAX));
    }

    pub(super) fn add_drops(&mut self, total: DropCounters, now: u64) {
        let Some(last) = self.last_drops.replace(total) else { return };
        // The counters restart when the rules change.
        let more = |now: u64, then: u64| now.checked_sub(then).unwrap_or(now);
        let more = DropCounters {
            foreign: more(total.foreign, last.foreign),
            over: more(total.over, last.over),
            ..DropCounters::default()
        };
        self.drops.retain(|(index, _)| is_within(Live, now, *index));
        if more != DropCounters::default() {
            self.drops.push((index_at(Live, now), more));
        }
    }

    /// All symptoms except the boot problem.
    pub(super) fn symptoms(&self, now: u64) -> Symptoms {
        let live = || self.live.iter().filter(|bucket| is_within(Live, now, bucket.index));
        let drops = || self.drops.iter().filter(|(index, _)| is_within(Live, now, *index));
        let last = self.last.as_ref();
        Symptoms {
            is_silent: last.is_some_and(Reading::is_silent),
            booted_from_cd: last
                .is_some_and(|last| last.started_from_cd && last.status.reboot_count == 0),
            sent_frames: live().map(Bucket::sent_packets).sum(),
            received_frames: live().map(Bucket::received_packets).sum(),
            foreign_source_frames: drops().map(|(_, more)| more.foreign).sum(),
            over_limit_frames: drops().map(|(_, more)| more.over).sum(),
            ..Symptoms::default()
        }
    }
}
