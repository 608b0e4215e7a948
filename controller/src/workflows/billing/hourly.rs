//! The usage of one hour, for the abuse desk.
//!
//! A domain's usage in an hour is the sum of three parts: its record in one of that hour's pages,
//! late records in the pages of later hours, and the remainder in its meter. These functions
//! decompress pages and read whole tables, so callers run them on a blocking thread.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;

use drover_proto::v1::{Consumed, UsageRecord};
use drover_types::DomainId;

use super::ledger::{self, first_open_hour, hour_of_record, page_key};
use crate::model::{LedgerPageRecord, MeterRecord, World};
use crate::store::View;
use crate::workflows::base::context::Now;

/// The usage of the domain `domains/{id}` with this uid; `None` if the hour's records have expired.
///
/// # Errors
/// A page is damaged.
pub fn of_domain(
    view: &View,
    (name, uid): (&str, &str),
    hour: i64,
    now: Now,
) -> io::Result<Option<Consumed>> {
    let key = key_of(name, uid);
    let mut sum =
        (hour >= first_open_hour(&ledger::state(view, now), &key)).then(Consumed::default);
    for page in ledger::page_of(view, &key, hour).into_iter().chain(late_pages(view, hour)) {
        let is_late = page.late_hours.contains(&hour);
        for record in records_in(&page, hour)?.filter(|record| record.domain_uid == uid) {
            // Late usage alone would understate an hour that has expired.
            if !is_late || sum.is_some() {
                *sum.get_or_insert_default() += record.consumed.unwrap_or_default();
            }
        }
    }
    let meter = view.get::<MeterRecord>(&key);
    if let (Some(sum), Some(rest)) =
        (&mut sum, meter.and_then(|mut row| row.value.open.remove(&hour)))
    {
        *sum += rest;
    }
    Ok(sum)
}

/// Whether some of the hour's pages are no longer kept.
#[must_use]
pub fn has_expired(view: &View, hour: i64, now: Now) -> bool {
    ledger::state(view, now).dropped >= page_key(hour, "")
}

/// The `count` domains that sent the most bytes, in descending order. Omits those that sent none.
///
/// # Errors
/// A page is damaged.
pub fn top_senders(
    world: &World,
    view: &View,
    hour: i64,
    count: usize,
    now: Now,
) -> io::Result<Vec<UsageRecord>> {
    let (state, mut ranking) = (ledger::state(view, now), Ranking { count, ..Ranking::default() });
    let mut late: BTreeMap<String, Consumed> = BTreeMap::new();
    for MeterRecord { id, open, .. } in view.all::<MeterRecord>().map(|row| row.value) {
        match open.get(&hour).copied() {
            Some(used) if hour >= first_open_hour(&state, &id) => ranking.offer(id, used, None),
            Some(used) => *late.entry(id).or_default() += used,
            None => {}
        }
    }
    for page in late_pages(view, hour) {
        for record in records_in(&page, hour)? {
            let key = key_of(&record.domain, &record.domain_uid);
            *late.entry(key).or_default() += record.consumed.unwrap_or_default();
        }
    }
    for page in view.list::<LedgerPageRecord>(&page_key(hour, ""), "", usize::MAX) {
        for record in records_in(&page.value, hour)? {
            let key = key_of(&record.domain, &record.domain_uid);
            let mut used = record.consumed.unwrap_or_default();
            used += late.remove(&key).unwrap_or_default();
            ranking.offer(key, used, Some(record));
        }
    }
    late.into_iter().for_each(|(key, used)| ranking.offer(key, used, None));
    let senders = ranking.senders.into_iter().map(|((_, key), (used, record))| UsageRecord {
        consumed: Some(used),
        ..record.unwrap_or_else(|| ledger::identify(world, view, &key))
    });
    Ok(senders.collect())
}

/// The largest senders so far.
#[derive(Default)]
struct Ranking {
    count: usize,
    /// By bytes sent and meter key. A closed hour's record names the tenant of that time.
    senders: BTreeMap<(Reverse<u64>, String), (Consumed, Option<UsageRecord>)>,
}

impl Ranking {
    fn offer(&mut self, key: String, used: Consumed, record: Option<UsageRecord>) {
        let rank = (Reverse(used.net_out_bytes), key);
        let is_full = self.senders.len() >= self.count;
        let is_below =
            is_full && self.senders.last_key_value().is_none_or(|(last, _)| *last < rank);
        if used.net_out_bytes == 0 || is_below {
            return;
        }
        if is_full {
            self.senders.pop_last();
        }
        self.senders.insert(rank, (used, record));
    }
}

/// The pages of later hours that have records of this hour.
fn late_pages(view: &View, hour: i64) -> impl Iterator<Item = LedgerPageRecord> {
    let later = view.list::<LedgerPageRecord>("", &page_key(hour + 1, ""), usize::MAX);
    later.into_iter().map(|row| row.value).filter(move |page| page.late_hours.contains(&hour))
}

fn records_in(page: &LedgerPageRecord, hour: i64) -> io::Result<impl Iterator<Item = UsageRecord>> {
    Ok(ledger::read(page)?.into_iter().filter(move |record| hour_of_record(record) == hour))
}

fn key_of(name: &str, uid: &str) -> String {
    ledger::key(DomainId::bare(name), uid)
}
