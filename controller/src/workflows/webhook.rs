//! Webhook delivery queues. Each event becomes a delivery, which is retried with backoff until it
//! succeeds or is abandoned. The queues are stored in rows, so a new leader continues them and
//! repeats any attempt whose result was not recorded.
//!
//! Delivery keys start with the webhook's uid. Numbers are zero-padded, so pending deliveries sort
//! by due time, followed by the abandoned ones:
//!
//! - pending: `{uid}/due/{cluster time}/{event revision}-{event id}`
//! - abandoned: `{uid}/failed/{event revision}-{event id}`

use drover_proto::v1::{Delivery, Event, Webhook};
use drover_types::{Reason, WebhookId};

use super::base::context::Context;
use super::base::refusal::{Refusal, cut};
use super::base::time::timestamp;
use crate::model::{DeliveryRecord, EventRecord, WebhookRecord};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned, View};

const WEBHOOKS_MAX: usize = 16;
/// The maximum number of pending and failed deliveries per webhook.
pub const DELIVERIES_MAX: u32 = 10_000;
/// The maximum number of deliveries handled in one round or transaction.
pub const BATCH_MAX: usize = 128;
const DAY_SECONDS: i64 = 24 * 3600;
/// Seconds between the twelve attempts: 94 hours in all, which covers a long weekend.
const RETRY_DELAYS: [i64; 11] =
    [5, 30, 120, 600, 3600, 3 * 3600, 6 * 3600, 12 * 3600, DAY_SECONDS, DAY_SECONDS, DAY_SECONDS];
/// A webhook is reported as failing after this many failed attempts (13 minutes).
const ATTEMPTS_REPORTED: usize = 5;
/// The maximum length of a stored message or error, so that a batch fits in a transaction.
const TEXT_BYTES_MAX: usize = 1024;

/// A failed attempt.
#[derive(Debug, Default)]
pub struct Failure {
    /// The cause, for the list of deliveries.
    pub message: String,
    /// The minimum retry delay requested by the receiver.
    pub retry_after_seconds: u32,
    /// Whether the receiver has rejected further attempts.
    pub is_permanent: bool,
}

/// Looks up a webhook.
///
/// # Errors
/// Returns `NotFound` if the webhook does not exist.
pub fn known(view: &View, id: &WebhookId) -> Result<Versioned<WebhookRecord>, Refusal> {
    view.get(id.as_str()).ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Creates a validated webhook, which receives future events.
///
/// # Errors
/// Its id is taken, or there are too many.
pub fn create(
    cx: &Context<'_>,
    view: &View,
    id: &WebhookId,
    given: &Webhook,
    secret: &[u8],
) -> Result<(Txn, Webhook), Refusal> {
    if known(view, id).is_ok() {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    if view.count::<WebhookRecord>() >= WEBHOOKS_MAX {
        let message = format!("the limit of {WEBHOOKS_MAX} webhooks is reached: delete one first");
        return Err(Refusal::precondition(id.name(), Reason::TooManyWebhooks, message));
    }
    let webhook = Webhook {
        name: id.name(),
        url: given.url.clone(),
        reasons: given.reasons.clone(),
        create_time: Some(timestamp(cx.now.wall_ms)),
        ..Webhook::default()
    };
    let record = WebhookRecord {
        id: id.to_string(),
        webhook: Some(webhook.clone()),
        secret: secret.to_vec().into(),
        uid: cx.ids.uuid(),
        ..WebhookRecord::default()
    };
    Ok((Txn::new().absent::<WebhookRecord>(id.as_str()).put(&record).term_is(cx.term), webhook))
}

/// Stores a webhook's validated settings and, if one is given, a new secret.
///
/// # Errors
/// An older controller would drop the previous secret.
pub fn update(
    cx: &Context<'_>,
    row: &Versioned<WebhookRecord>,
    webhook: Webhook,
    secret: Option<&[u8]>,
) -> Result<Txn, Refusal> {
    let mut record = WebhookRecord { webhook: Some(webhook), ..row.value.clone() };
    let txn = Txn::new().term_is(cx.term).unchanged(row);
    if let Some(secret) = secret {
        record.previous_secret = std::mem::replace(&mut record.secret, secret.to_vec().into());
        record.previous_secret_expire_clock_ms = cx.clock_ms() + DAY_SECONDS * 1000;
    }
    Ok(txn.put(&record))
}

/// The secrets that sign a delivery now.
pub fn secrets(webhook: &WebhookRecord, clock_ms: i64) -> impl Iterator<Item = &[u8]> {
    let overlaps = clock_ms < webhook.previous_secret_expire_clock_ms;
    std::iter::once(&webhook.secret[..]).chain(overlaps.then_some(&webhook.previous_secret[..]))
}

/// The id and an error of each webhook with a repeatedly failing or abandoned delivery.
#[must_use]
pub fn failing(view: &View, clock_ms: i64) -> Vec<(String, String)> {
    let is_lasting = |delivery: &Delivery| {
        delivery.attempts as usize >= ATTEMPTS_REPORTED || delivery.next_attempt_time.is_none()
    };
    let failure = |WebhookRecord { id, uid, .. }| {
        // In a long queue, these deliveries sort after all those with shorter retry delays.
        let later =
            format!("{uid}/due/{:015}", clock_ms + RETRY_DELAYS[ATTEMPTS_REPORTED - 2] * 1000 + 1);
        let batches =
            ["", later.as_str()].map(|after| view.list::<DeliveryRecord>(&uid, after, BATCH_MAX));
        let found =
            batches.into_iter().flatten().filter_map(|row| row.value.delivery).find(is_lasting)?;
        Some((id, found.error))
    };
    view.all::<WebhookRecord>().map(|row| row.value).filter_map(failure).collect()
}

/// Queues as many unprocessed events as fit in a transaction, to keep up before old events expire.
/// `view` must contain only committed rows, because it supplies the revisions.
///
/// A batch can end within a revision, so the cursor has two parts: `revision` is fully processed,
/// and `event` is the last processed key of `revision + 1`.
pub fn enqueue(cx: &Context<'_>, view: &View, row: &Versioned<WebhookRecord>) -> Txn {
    let mut record = row.value.clone();
    let webhook = record.webhook.get_or_insert_default();
    let (failed, mut evicted) = (format!("{}/failed/", record.uid), String::new());
    let seen = record.revision.max(row.create_revision - 1);
    let mut txn = Txn::new().term_is(cx.term);
    let keys = view.created_after::<EventRecord>(seen).into_iter();
    for (revision, key) in keys.filter(|at| *at > (seen + 1, row.value.event.as_str())) {
        (record.revision, record.event) = (revision - 1, key.to_owned());
        let is_wanted = |row: &Versioned<EventRecord>| {
            webhook.reasons.is_empty() || webhook.reasons.contains(&row.value.reason)
        };
        let Some(event) = view.get(key).filter(is_wanted) else { continue };
        if webhook.pending + webhook.failed >= DELIVERIES_MAX {
            webhook.dropped += 1;
            let Some(oldest) = view.list::<DeliveryRecord>(&failed, &evicted, 1).pop() else {
                continue;
            };
            webhook.failed -= 1;
            evicted = oldest.value.id;
            txn = txn.delete::<DeliveryRecord>(&evicted);
        }
        webhook.pending += 1;
        let event =
            Event { message: cut(&event.value.message, TEXT_BYTES_MAX), ..Event::from(&event) };
        let delivery = Delivery { id: key.to_owned(), event: Some(event), ..Delivery::default() };
        txn = txn.put(&queue(cx, &record.uid, delivery, Some(0)));
        if txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
    }
    if record == row.value { Txn::new() } else { txn.unchanged(row).put(&record) }
}

/// A batch of due deliveries, oldest first.
#[must_use]
pub fn due(view: &View, webhook: &WebhookRecord, clock_ms: i64) -> Vec<DeliveryRecord> {
    let prefix = format!("{}/due/", webhook.uid);
    let later = format!("{prefix}{:015}", clock_ms + 1);
    view.list::<DeliveryRecord>(&prefix, "", BATCH_MAX)
        .into_iter()
        .map(|row| row.value)
        .take_while(|row| row.id < later)
        .collect()
}

/// Records attempt results. `ends` pairs each delivery's key with its result.
pub fn settle(
    cx: &Context<'_>,
    view: &View,
    row: &Versioned<WebhookRecord>,
    ends: &[(String, Result<(), Failure>)],
) -> Txn {
    let mut record = row.value.clone();
    let webhook = record.webhook.get_or_insert_default();
    let mut txn = Txn::new().term_is(cx.term);
    for (key, end) in ends.iter().filter(|(key, _)| key.starts_with(&record.uid)) {
        let Some(mut delivery) = view.get::<DeliveryRecord>(key).and_then(|row| row.value.delivery)
        else {
            continue;
        };
        txn = txn.delete::<DeliveryRecord>(key);
        webhook.pending -= 1;
        if let Err(failure) = end {
            let requested = DAY_SECONDS.min(failure.retry_after_seconds.into());
            let pause =
                RETRY_DELAYS.get(delivery.attempts as usize).filter(|_| !failure.is_permanent);
            let pause = pause.map(|pause| requested.max(*pause));
            *(if pause.is_some() { &mut webhook.pending } else { &mut webhook.failed }) += 1;
            (delivery.attempts, delivery.error) =
                (delivery.attempts + 1, cut(&failure.message, TEXT_BYTES_MAX));
            txn = txn.put(&queue(cx, &record.uid, delivery, pause));
        }
    }
    txn.unchanged(row).put(&record)
}

/// Reschedules a batch of pending and failed deliveries immediately. The transaction is empty if
/// there are none.
pub fn retry(cx: &Context<'_>, view: &View, row: &Versioned<WebhookRecord>) -> Txn {
    let mut record = row.value.clone();
    let webhook = record.webhook.get_or_insert_default();
    let later = format!("{}/due/{:015}", record.uid, cx.clock_ms() + 1);
    let mut txn = Txn::new().term_is(cx.term);
    for stored in view.list::<DeliveryRecord>(&record.uid, &later, BATCH_MAX) {
        let delivery = Delivery { attempts: 0, ..stored.value.delivery.unwrap_or_default() };
        if delivery.next_attempt_time.is_none() {
            (webhook.failed, webhook.pending) = (webhook.failed - 1, webhook.pending + 1);
        }
        txn = txn.delete::<DeliveryRecord>(stored.value.id).put(&queue(
            cx,
            &record.uid,
            delivery,
            Some(0),
        ));
    }
    if txn.is_empty() { txn } else { txn.unchanged(row).put(&record) }
}

/// Removes a batch of the deliveries whose webhook was deleted.
pub fn remove_orphans(view: &View) -> Txn {
    let mut after = String::new();
    while let Some(first) = view.list::<DeliveryRecord>("", &after, 1).pop() {
        let uid = first.value.id.split('/').next().unwrap_or_default();
        if view.all::<WebhookRecord>().all(|row| row.value.uid != uid) {
            let rows = view.list::<DeliveryRecord>(uid, "", BATCH_MAX).into_iter();
            return rows.fold(Txn::new(), |txn, row| txn.delete::<DeliveryRecord>(row.value.id));
        }
        after = format!("{uid}~");
    }
    Txn::new()
}

/// The row of a delivery that is due in `pause` seconds, or abandoned if that is `None`.
fn queue(
    cx: &Context<'_>,
    uid: &str,
    mut delivery: Delivery,
    pause: Option<i64>,
) -> DeliveryRecord {
    let event = format!(
        "{:020}-{}",
        delivery.event.as_ref().map_or(0, |event| event.revision),
        delivery.id
    );
    delivery.next_attempt_time = pause.map(|pause| timestamp(cx.now.wall_ms + pause * 1000));
    let id = match pause {
        Some(pause) => format!("{uid}/due/{:015}/{event}", cx.clock_ms() + pause * 1000),
        None => format!("{uid}/failed/{event}"),
    };
    DeliveryRecord { id, delivery: Some(delivery) }
}
