//! Usage accounting, from the agents' batches to the records that billing exports.
//!
//! ```text
//!   agent's batch ──book──► a meter for each domain ──close──► pages of the ledger ──► Export
//!   (numbered: once)        (open hours, this month)  (hourly)  (compressed, never changed)
//! ```
//!
//! Each arrow is one transaction that moves usage from left to right, so a change of leader neither
//! loses nor duplicates any. An hour is closed page by page, in the order of the meters' keys. A
//! page's key consists of the hour and its first meter's key. It serves as the export cursor, and
//! locates a domain's record for an hour in one lookup. The tenants' own records follow the meters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use drover_proto::agent::v1::{UsageBatch, UsageEntry};
use drover_proto::v1::{Consumed, ExportResponse, OperationKind, UsageRecord};
use drover_types::{DomainId, NodeId, Reason};
use prost::Message;

use super::periods::{self, PeriodUpdate};
use super::provisioned::provisioned;
use super::{holdings, ledger_time, pending_backups, traffic, transfer};
use crate::model::{
    BookingRecord, DeletedDomainRecord, DomainRecord, FloatingAddressRecord, LedgerPageRecord,
    LedgerRecord, MeterRecord, NodeObservation, TrafficHistoryRecord, World, tenant_name,
};
use crate::store::{Record, TXN_BYTES_ENOUGH, Txn, Versioned, View};
use crate::workflows::base::context::{Context, Now};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::{millis, timestamp};

const LEDGER_KEY: &str = "ledger";
/// The length of an hour.
pub(crate) const HOUR_MS: i64 = 3_600_000;
/// The delay before an hour is closed. Agents send batches at least every five minutes.
pub(super) const CLOSE_DELAY_MS: i64 = 6 * 60_000;
/// Retention limits for pages, which every controller keeps in memory.
const KEPT_HOURS: i64 = 100 * 24;
const KEPT_BYTES: u64 = 256 << 20;
/// Late usage is attributed to the tenant of a deleted or transferred domain for this long.
const DELETED_KEPT_HOURS: i64 = 7 * 24;
/// The size limits of a page.
const PAGE_DOMAINS: usize = 256;
const PAGE_RECORDS: usize = 2048;

/// Records a node's usage batch. Duplicate batches are ignored.
///
/// # Errors
/// See [`add`].
pub fn book(
    cx: &Context<'_>,
    view: &View,
    node: &NodeId,
    batch: &UsageBatch,
) -> Result<Txn, Refusal> {
    let last = view.get::<BookingRecord>(node.as_str());
    if last.as_ref().is_some_and(|row| {
        row.value.journal == batch.journal && row.value.sequence >= batch.sequence
    }) {
        return Ok(Txn::new());
    }
    let booking = BookingRecord {
        id: node.to_string(),
        journal: batch.journal.clone(),
        sequence: batch.sequence,
    };
    Ok(replace(add(cx, view, &batch.entries)?, last.as_ref(), &booking))
}

/// Adds usage to the domains' meters.
///
/// # Errors
/// The meters have too many open hours for one transaction.
pub fn add(cx: &Context<'_>, view: &View, entries: &[UsageEntry]) -> Result<Txn, Refusal> {
    let cx = &ledger_time::trusted(cx, view);
    let mut by_meter: BTreeMap<String, Vec<&UsageEntry>> = BTreeMap::new();
    for entry in entries {
        let id = DomainId::bare(&entry.domain);
        by_meter.entry(key(id, &entry.domain_uid)).or_default().push(entry);
    }
    let (mut txn, mut totals) = (Txn::new().term_is(cx.term), Vec::new());
    for (key, entries) in by_meter {
        let row = view.get::<MeterRecord>(&key);
        let mut meter =
            MeterRecord { id: key, ..row.clone().map(|row| row.value).unwrap_or_default() };
        pending_backups::settle(view, &mut meter, cx.now);
        let domain = existing_domain(cx.world, &meter.id);
        let mut update = domain.map(|row| PeriodUpdate::new(cx.world, view, &row.value, &meter));
        let deleted = view.get::<DeletedDomainRecord>(&meter.id).and_then(|row| row.value.last);
        let mut counted = Vec::new();
        for entry in entries {
            // A node's clock may be ahead.
            let (hour, consumed) =
                (entry.hour.clamp(0, hour_of(cx.now).max(0)), entry.consumed.unwrap_or_default());
            advance_month(&mut meter, hour);
            let previous_owner = transfer::owner_in(&meter, hour);
            credit(&mut meter, previous_owner, hour, consumed);
            counted.extend(match &mut update {
                Some(update) => update.add(hour, consumed),
                None => deleted.as_ref().filter(|_| previous_owner.is_none()).and_then(|last| {
                    periods::add_after_deletion(cx.world, &mut meter, last, (hour, consumed))
                }),
            });
        }
        if let Some((update, domain)) = update.zip(domain) {
            txn = update.finish(txn, &mut meter);
            totals.push((domain, periods::of_meter(&meter, &domain.value, cx.now)));
        }
        txn = super::charges::traffic::add(cx, view, txn, &meter.id, &counted);
        txn = replace(txn, row.as_ref(), &meter);
    }
    if txn.bytes() > TXN_BYTES_ENOUGH {
        let message =
            "the usage ledger is behind: new usage is accepted once the next hour has been \
             closed"
                .to_owned();
        return Err(Refusal::precondition(LEDGER_KEY.into(), Reason::LedgerBehind, message));
    }
    // Once the transaction is full, enforcement is deferred to each domain's next batch.
    for (domain, period) in totals {
        if txn.bytes() <= TXN_BYTES_ENOUGH {
            txn = traffic::enforce(cx, txn, domain, period);
        }
    }
    Ok(txn)
}

/// Adds usage to a meter, for the previous owner with this index or else for the current one.
pub(super) fn credit(
    meter: &mut MeterRecord,
    previous_owner: Option<usize>,
    hour: i64,
    consumed: Consumed,
) {
    *meter.open.entry(hour).or_default() += consumed;
    match previous_owner.and_then(|index| meter.previous_owners.get_mut(index)) {
        Some(owner) => *owner.open.entry(hour).or_default() += consumed,
        None if month_of(hour) == meter.month => {
            *meter.of_month.get_or_insert_default() += consumed
        }
        None => {}
    }
}

/// Whether [`close`] may have something to do.
#[must_use]
pub fn is_due(view: &View, now: Now) -> bool {
    match row(view) {
        Some(row) => now.wall_ms >= (row.value.hour + 1) * HOUR_MS + CLOSE_DELAY_MS,
        None => {
            view.count::<DomainRecord>()
                + view.count::<DeletedDomainRecord>()
                + view.count::<FloatingAddressRecord>()
                > 0
        }
    }
}

/// Closes the next page of the first hour that is open, if that hour is over.
pub fn close(cx: &Context<'_>, view: &View) -> Txn {
    let row = row(view);
    let mut ledger = state(view, cx.now);
    ledger_time::stamp(cx, &mut ledger);
    let hour = ledger.hour;
    // A leader whose clock is ahead must not bill future hours, so one node's clock must agree.
    let begun_seconds = (hour + i64::from(row.is_some())) * HOUR_MS / 1000;
    let agrees = |node: &NodeObservation| {
        node.reported && (node.wall_seconds == 0 || node.wall_seconds >= begun_seconds)
    };
    if !is_due(view, cx.now)
        || ledger_time::estimate_ms(cx, view).is_some()
        || !(cx.world.nodes.is_empty() || cx.observed.nodes.values().any(|node| agrees(node)))
    {
        return Txn::new();
    }
    let mut txn = Txn::new().term_is(cx.term);
    if row.is_none() {
        return replace(txn, None, &ledger);
    }
    let keys = keys_after(cx.world, view, &ledger.closed_up_to);
    let mut page = ExportResponse::default();
    for key in &keys {
        if page.records.len() >= PAGE_RECORDS || txn.bytes() > TXN_BYTES_ENOUGH / 2 {
            break;
        }
        if let Some(tenant) = holdings::tenant_in(key) {
            page.tenant_records.extend(holdings::records(cx.world, tenant, hour..=hour));
        } else {
            let account = Account::find(cx.world, view, key, cx.now);
            page.records.extend(account.records(view, hour..=hour));
            txn = account.close(cx, view, txn, hour);
        }
        ledger.closed_up_to.clone_from(key);
    }
    if page != ExportResponse::default() {
        // Compression fails only when out of memory. The next attempt retries the same page.
        let Ok(records) = zstd::bulk::compress(&page.encode_to_vec(), 3) else { return Txn::new() };
        ledger.bytes += records.len() as u64;
        let hours: BTreeSet<i64> = page.records.iter().map(hour_of_record).collect();
        txn = txn.put(&LedgerPageRecord {
            id: page_key(hour, &keys[0]),
            records: records.into(),
            late_hours: hours.range(..hour).copied().collect(),
        });
    }
    if keys.len() < PAGE_DOMAINS && keys.last().is_none_or(|last| *last == ledger.closed_up_to) {
        (ledger.hour, ledger.closed_up_to) = (hour + 1, String::new());
    }
    // Remove pages faster than they are added.
    for old in view.list::<LedgerPageRecord>("", "", 16).into_iter().map(|row| row.value) {
        if ledger.bytes > KEPT_BYTES || old.id < page_key(hour - KEPT_HOURS, "") {
            ledger.bytes = ledger.bytes.saturating_sub(old.records.len() as u64);
            txn = txn.delete::<LedgerPageRecord>(&old.id);
            ledger.dropped = old.id;
        }
    }
    replace(txn, row.as_ref(), &ledger)
}

/// The ledger's progress in closing hours.
#[must_use]
pub fn state(view: &View, now: Now) -> LedgerRecord {
    row(view).map_or_else(|| new(now.wall_ms), |row| row.value)
}

pub(super) fn row(view: &View) -> Option<Versioned<LedgerRecord>> {
    view.get(LEDGER_KEY)
}

pub(super) fn new(wall_ms: i64) -> LedgerRecord {
    LedgerRecord { id: LEDGER_KEY.into(), hour: wall_ms / HOUR_MS, ..LedgerRecord::default() }
}

/// The domains' records in a page.
///
/// # Errors
/// The page is damaged.
pub fn read(page: &LedgerPageRecord) -> std::io::Result<Vec<UsageRecord>> {
    Ok(read_all(page)?.records)
}

/// The records of domains and tenants in a page.
///
/// # Errors
/// The page is damaged.
pub fn read_all(page: &LedgerPageRecord) -> std::io::Result<ExportResponse> {
    Ok(ExportResponse::decode(zstd::decode_all(&page.records[..])?.as_slice())?)
}

/// The keys of the next page: of domains that exist, were deleted or have usage, and then of tenants.
#[must_use]
pub fn keys_after(world: &World, view: &View, after: &str) -> Vec<String> {
    if holdings::tenant_in(after).is_some() {
        return holdings::keys_after(world, after, PAGE_DOMAINS);
    }
    let domains = world.domains.range(DomainId::trusted(split(after).0)..);
    let domains = domains
        .map(|(_, row)| key(&row.value.id, &row.value.uid))
        .filter(|key| key.as_str() > after);
    let mut keys: BTreeSet<String> = domains.take(PAGE_DOMAINS).collect();
    keys.extend(
        view.list::<MeterRecord>("", after, PAGE_DOMAINS).into_iter().map(|row| row.value.id),
    );
    keys.extend(
        view.list::<DeletedDomainRecord>("", after, PAGE_DOMAINS)
            .into_iter()
            .map(|row| row.value.id),
    );
    // An older leader deletes a meter without its past periods.
    keys.extend(
        view.list::<TrafficHistoryRecord>("", after, PAGE_DOMAINS)
            .into_iter()
            .map(|row| row.value.id),
    );
    keys.extend(holdings::keys_after(world, after, PAGE_DOMAINS.saturating_sub(keys.len())));
    keys.into_iter().take(PAGE_DOMAINS).collect()
}

/// The records with these keys that have not been written to a page yet.
#[must_use]
pub fn open(world: &World, view: &View, keys: &[String], now: Now) -> ExportResponse {
    let (ledger, mut preview) = (state(view, now), ExportResponse::default());
    for key in keys {
        let hours = first_open_hour(&ledger, key).max(hour_of(now) - KEPT_HOURS)..=hour_of(now);
        match holdings::tenant_in(key) {
            Some(tenant) => preview.tenant_records.extend(holdings::records(world, tenant, hours)),
            None => {
                preview.records.extend(Account::find(world, view, key, now).records(view, hours))
            }
        }
    }
    preview
}

/// The first hour that is not closed for a meter.
pub(super) fn first_open_hour(ledger: &LedgerRecord, key: &str) -> i64 {
    ledger.hour + i64::from(key <= ledger.closed_up_to.as_str())
}

/// The page that has a meter's record of a closed hour, if there is such a record.
pub(super) fn page_of(view: &View, key: &str, hour: i64) -> Option<LedgerPageRecord> {
    // Find the hour's last page whose first key is not greater than the meter's.
    let page = view.list_back::<LedgerPageRecord>(&page_key(hour, &format!("{key}~")), 1).pop();
    page.map(|row| row.value).filter(|page| page.id > page_key(hour, ""))
}

/// A record that names a meter's domain and tenant.
pub(super) fn identify(world: &World, view: &View, key: &str) -> UsageRecord {
    identity(key, described(world, view, key).last.as_ref())
}

/// A domain's last hours, with one record for each hour and tenant.
///
/// # Errors
/// A page is damaged.
pub fn last_hours(
    world: &World,
    view: &View,
    domain: &DomainRecord,
    count: i64,
    now: Now,
) -> std::io::Result<Vec<UsageRecord>> {
    let (key, first) = (key(&domain.id, &domain.uid), hour_of(now) + 1 - count);
    let mut records = open(world, view, std::slice::from_ref(&key), now).records;
    for hour in first..=hour_of(now) {
        if let Some(page) = page_of(view, &key, hour) {
            records
                .extend(read(&page)?.into_iter().filter(|record| record.domain_uid == domain.uid));
        }
    }
    let mut hours: BTreeMap<(i64, String), UsageRecord> = BTreeMap::new();
    for mut record in records {
        let hour = (hour_of_record(&record), record.tenant.clone());
        if let Some(other) = hours.remove(&hour) {
            *record.consumed.get_or_insert_default() += other.consumed.unwrap_or_default();
            record.provisioned = record.provisioned.or(other.provisioned);
        }
        hours.insert(hour, record);
    }
    Ok(hours.split_off(&(first, String::new())).into_values().collect())
}

/// A domain's usage in the current calendar month, including backups in progress.
#[must_use]
pub fn month_so_far(view: &View, domain: &DomainRecord, now: Now) -> Consumed {
    let row = view.get::<MeterRecord>(&key(&domain.id, &domain.uid));
    let mut meter = row.map(|row| row.value).unwrap_or_default();
    pending_backups::settle(view, &mut meter, now);
    let mut month = of_month(&meter, now);
    month.backups = month.backups.saturating_add(pending_backups::of_month(&meter, now));
    month
}

/// Hours since 1970.
#[must_use]
pub fn hour_of(now: Now) -> i64 {
    now.wall_ms / HOUR_MS
}

/// The record that remains after the domain is deleted.
pub(crate) fn deleted(cx: &Context<'_>, domain: &DomainRecord) -> DeletedDomainRecord {
    let mut record = describe(cx.world, domain, hour_of(cx.now));
    // A domain whose creation failed was never provisioned.
    let operation = cx.world.operation(&domain.operation_id());
    if operation.is_some_and(|operation| operation.kind() == OperationKind::CreateDomain) {
        record.create_hour = i64::MAX;
    }
    record
}

/// A domain's tenant, resources and lifetime in hours.
fn describe(world: &World, domain: &DomainRecord, delete_hour: i64) -> DeletedDomainRecord {
    let last = UsageRecord {
        tenant: tenant_name(domain),
        external_id: domain.external_id.clone(),
        provisioned: Some(provisioned(world, domain)),
        ..UsageRecord::default()
    };
    let create_hour = domain.create_time.as_ref().map_or(0, millis) / HOUR_MS;
    DeletedDomainRecord {
        id: key(&domain.id, &domain.uid),
        last: Some(last),
        create_hour,
        delete_hour,
        traffic_reset_day: periods::reset_day(domain),
    }
}

/// The description of a meter's domain. It is empty if the domain is not known any more.
fn described(world: &World, view: &View, key: &str) -> DeletedDomainRecord {
    match existing_domain(world, key) {
        Some(row) => describe(world, &row.value, i64::MAX),
        None => view.get::<DeletedDomainRecord>(key).map(|row| row.value).unwrap_or_default(),
    }
}

/// A record without an hour and its usage.
fn identity(key: &str, last: Option<&UsageRecord>) -> UsageRecord {
    let ((id, uid), last) = (split(key), last.cloned().unwrap_or_default());
    UsageRecord { domain: DomainId::name_of(id), domain_uid: uid.to_owned(), ..last }
}

/// All rows with one meter's key.
struct Account<'a> {
    key: &'a str,
    domain: Option<&'a Versioned<DomainRecord>>,
    described: DeletedDomainRecord,
    row: Option<Versioned<MeterRecord>>,
    /// The row's value with the backups that have succeeded since it was written.
    meter: MeterRecord,
}

impl<'a> Account<'a> {
    fn find(world: &'a World, view: &View, key: &'a str, now: Now) -> Self {
        let row = view.get::<MeterRecord>(key);
        let mut meter = row.clone().map(|row| row.value).unwrap_or_default();
        pending_backups::settle(view, &mut meter, now);
        let (domain, described) = (existing_domain(world, key), described(world, view, key));
        Self { key, domain, described, row, meter }
    }

    /// Records of the resources provisioned in these hours, and of all usage up to their end.
    fn records(&self, view: &View, hours: RangeInclusive<i64>) -> Vec<UsageRecord> {
        let (meter, (first, last)) = (&self.meter, hours.into_inner());
        let provided = first.max(self.described.create_hour)..=last.min(self.described.delete_hour);
        let used = meter.open.range(..=last).map(|(hour, _)| *hour);
        let mut records = Vec::new();
        for hour in provided.clone().chain(used).collect::<BTreeSet<_>>() {
            let previous = meter.previous_owners.iter().enumerate().map(|(index, owner)| {
                (Some(index), &owner.last, owner.open.get(&hour).copied().unwrap_or_default())
            });
            let current = (None, &self.described.last, transfer::of_current_owner(meter, hour));
            for (owner, last, consumed) in previous.chain([current]) {
                let has_domain = owner == transfer::owner_in(meter, hour);
                if has_domain || consumed != Consumed::default() {
                    let mut record = self.record(view, last.as_ref(), hour, consumed);
                    record.provisioned.take_if(|_| !has_domain || !provided.contains(&hour));
                    records.push(record);
                }
            }
        }
        records
    }

    /// The record of the owner that `last` describes.
    fn record(
        &self,
        view: &View,
        last: Option<&UsageRecord>,
        hour: i64,
        consumed: Consumed,
    ) -> UsageRecord {
        let mut record = identity(self.key, last);
        (record.hour, record.consumed) = (Some(timestamp(hour * HOUR_MS)), Some(consumed));
        // A previous owner's description has its last period.
        if record.traffic_start_time.is_none_or(|start| hour * HOUR_MS < millis(&start)) {
            // The month of a deleted domain's meter does not stand for its period.
            let newest = self
                .domain
                .map_or_else(|| self.meter.period.clone(), |_| periods::newest(&self.meter));
            let day = self.described.traffic_reset_day;
            let period = periods::around(view, self.key, newest.as_ref(), day, hour);
            record.traffic_start_time = Some(timestamp(period.start * HOUR_MS));
            record.traffic_reset_time = Some(timestamp(period.end * HOUR_MS));
        }
        record
    }

    /// Removes the usage up to this hour from the meter.
    fn close(&self, cx: &Context<'_>, view: &View, mut txn: Txn, hour: i64) -> Txn {
        if self.described.delete_hour < hour - DELETED_KEPT_HOURS {
            txn = txn.delete::<DeletedDomainRecord>(self.key);
        }
        if self.domain.is_none() && view.get::<TrafficHistoryRecord>(self.key).is_some() {
            txn = txn.delete::<TrafficHistoryRecord>(self.key);
        }
        let Some(row) = &self.row else { return txn };
        let mut meter = self.meter.clone();
        meter.open = meter.open.split_off(&(hour + 1));
        meter.previous_owners.retain_mut(|owner| {
            owner.open = owner.open.split_off(&(hour + 1));
            owner.hour >= hour - DELETED_KEPT_HOURS
        });
        match self.domain {
            // A new period lifts the previous one's restrictions, even if the domain is stopped.
            Some(domain) => {
                let mut update = PeriodUpdate::new(cx.world, view, &domain.value, &meter);
                update.advance(hour + 1);
                advance_month(&mut meter, hour + 1);
                txn = update.finish(txn, &mut meter);
                let period = periods::of_meter(&meter, &domain.value, cx.now);
                txn = traffic::enforce(cx, txn, domain, period);
            }
            None if meter.open.is_empty()
                && meter.pending_backups.is_empty()
                && meter.previous_owners.is_empty() =>
            {
                return txn.unchanged(row).delete::<MeterRecord>(self.key);
            }
            None => {}
        }
        if meter == row.value { txn } else { txn.unchanged(row).put(&meter) }
    }
}

pub(super) fn replace<T: Record>(txn: Txn, row: Option<&Versioned<T>>, record: &T) -> Txn {
    match row {
        Some(row) => txn.unchanged(row).put(record),
        None => txn.absent::<T>(record.key()).put(record),
    }
}

/// A meter's key. The space sorts before every character allowed in an id, so keys sort by domain
/// id.
pub(crate) fn key(id: &str, uid: &str) -> String {
    format!("{id} {uid}")
}

pub(super) fn split(key: &str) -> (&str, &str) {
    key.split_once(' ').unwrap_or_default()
}

pub(super) fn page_key(hour: i64, key: &str) -> String {
    format!("{hour:08}/{key}")
}

fn existing_domain<'a>(world: &'a World, key: &str) -> Option<&'a Versioned<DomainRecord>> {
    let (id, uid) = split(key);
    world.domains.get(&DomainId::trusted(id)).filter(|row| row.value.uid == uid)
}

pub(super) fn hour_of_record(record: &UsageRecord) -> i64 {
    record.hour.as_ref().map_or(0, millis) / HOUR_MS
}

pub(super) fn advance_month(meter: &mut MeterRecord, hour: i64) {
    if month_of(hour) > meter.month {
        (meter.month, meter.of_month) = (month_of(hour), None);
    }
}

/// Months since the year 0.
pub(super) fn month_of(hour: i64) -> i32 {
    drover_types::Month::at(hour * HOUR_MS).0
}

fn of_month(meter: &MeterRecord, now: Now) -> Consumed {
    meter.of_month.filter(|_| meter.month >= month_of(hour_of(now))).unwrap_or_default()
}
