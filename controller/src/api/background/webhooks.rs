//! The leader posts each webhook's deliveries, signed as <https://www.standardwebhooks.com>
//! specifies.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use drover_identity::with_causes;
use drover_proto::v1::Delivery;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use ring::hmac;
use tokio::time::{Instant, sleep, timeout};

use crate::api::http_client::{self, HttpClient};
use crate::api::pipeline::service::Service;
use crate::api::transcode::of_message;
use crate::model::{CLUSTER_KEY, ClusterRecord, DeliveryRecord, WebhookRecord};
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned, View};
use crate::workflows::webhook::{self, Failure};
use crate::workflows::{Context, Now};

/// Polling interval for new events and due deliveries.
const TICK: Duration = Duration::from_millis(250);
/// Timeout for a receiver's response.
const ANSWER_WAIT: Duration = Duration::from_secs(30);
/// After this long, a round stops and records what it has delivered.
const ROUND_TIME: Duration = Duration::from_secs(10);
/// The pause after a response that signals overload but has no `Retry-After`.
const THROTTLE_SECONDS: u32 = 5;
/// A requested pause also holds the webhook's other deliveries back, for at most this long.
const THROTTLE_MAX: Duration = Duration::from_secs(60);
/// Attempts to store delivery results. If all fail, the events are delivered again.
const SETTLE_TRIES: usize = 8;

impl Service {
    /// Queues and posts events while this member leads. A receiver that hangs holds up only its own
    /// webhook.
    pub(in crate::api) async fn post_events(&self) {
        let (mut rounds, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        let mut pause = TICK;
        loop {
            tokio::select! {
                Some(id) = rounds.next() => drop(busy.remove(&id)),
                () = sleep(pause) => {}
            }
            pause = TICK;
            if !self.leads() {
                continue;
            }
            // Only one transaction per webhook before posting, since a busy cluster always has more
            // events.
            let hooks: Vec<WebhookRecord> = self.store.view().all().map(|row| row.value).collect();
            if join_all(hooks.iter().map(|hook| self.enqueue(&hook.id))).await.contains(&true) {
                pause = Duration::ZERO;
            }
            // The events of a restored cluster stay queued until it takes over.
            let cluster = self.store.view().get::<ClusterRecord>(CLUSTER_KEY);
            if cluster.is_some_and(|row| row.value.awaits_takeover) {
                continue;
            }
            for hook in hooks {
                let due = webhook::due(&self.store.view(), &hook, self.hub.now().clock_ms);
                if !due.is_empty() && busy.insert(hook.id.clone()) {
                    let (id, round) =
                        (hook.id.clone(), tokio::spawn(self.clone().post_round(hook, due)));
                    rounds.push(async move {
                        drop(round.await);
                        id
                    });
                }
            }
            if self.store.view().count::<DeliveryRecord>() > 0 {
                self.commit_alone(|_, view| webhook::remove_orphans(view)).await;
            }
        }
    }

    /// Queues a webhook's next events. Returns true if the transaction was full, so more may be
    /// pending.
    async fn enqueue(&self, id: &str) -> bool {
        let mut is_full = false;
        let queued = self.change_queue(id, |cx, view, row| {
            let txn = webhook::enqueue(cx, view, row);
            is_full = txn.bytes() > TXN_BYTES_ENOUGH;
            txn
        });
        queued.await && is_full
    }

    async fn change_queue(
        &self,
        id: &str,
        change: impl FnOnce(&Context<'_>, &View, &Versioned<WebhookRecord>) -> Txn,
    ) -> bool {
        self.commit_alone(|cx, view| {
            view.get(id).map(|row| change(cx, view, &row)).unwrap_or_default()
        })
        .await
    }

    /// Posts deliveries one after the other, up to the first that fails.
    async fn post_round(self, hook: WebhookRecord, due: Vec<DeliveryRecord>) {
        let client = http_client::new();
        let (begun, mut ends, mut pause) = (Instant::now(), Vec::new(), None);
        for row in due {
            let delivery = row.delivery.unwrap_or_default();
            let end = post(&client, &hook, delivery, self.hub.now()).await;
            if let Err(failure) = &end {
                tracing::info!(
                    webhook = hook.id,
                    error = failure.message,
                    "webhook delivery failed"
                );
                pause = Some(Duration::from_secs(failure.retry_after_seconds.into()));
            }
            ends.push((row.id, end));
            if pause.is_some() || begun.elapsed() > ROUND_TIME || !self.leads() {
                break;
            }
        }
        for _ in 0..SETTLE_TRIES {
            if self
                .change_queue(&hook.id, |cx, view, row| webhook::settle(cx, view, row, &ends))
                .await
            {
                break;
            }
            sleep(TICK).await;
        }
        if let Some(pause) = pause {
            sleep(pause.clamp(TICK, THROTTLE_MAX)).await;
        }
    }
}

async fn post(
    client: &HttpClient,
    hook: &WebhookRecord,
    delivery: Delivery,
    now: Now,
) -> Result<(), Failure> {
    let failed = |message| Failure { message, ..Failure::default() };
    let now_seconds = now.wall_ms / 1000;
    let body = of_message("drover.v1.Event", &delivery.event.unwrap_or_default())
        .map_err(|status| failed(status.to_string()))?;
    let signed = [format!("{}.{now_seconds}.", delivery.id).as_bytes(), &body].concat();
    let sign = |secret| {
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &signed);
        format!("v1,{}", BASE64_STANDARD.encode(signature))
    };
    let signatures: Vec<_> = webhook::secrets(hook, now.clock_ms).map(sign).collect();
    let request = Request::post(hook.webhook.as_ref().map_or("", |webhook| &webhook.url))
        .header(CONTENT_TYPE, "application/json")
        .header(USER_AGENT, http_client::NAME)
        .header("webhook-id", delivery.id)
        .header("webhook-timestamp", now_seconds)
        .header("webhook-signature", signatures.join(" "))
        .body(Full::from(body))
        .map_err(|error| failed(error.to_string()))?;
    match timeout(ANSWER_WAIT, client.request(request)).await {
        Ok(Ok(answer)) if answer.status().is_success() => Ok(()),
        Ok(Ok(answer)) => Err(rejection(&answer, now_seconds)),
        Ok(Err(error)) => Err(failed(with_causes(&error))),
        Err(_) => {
            Err(failed(format!("the receiver did not respond within {} s", ANSWER_WAIT.as_secs())))
        }
    }
}

fn rejection<B>(response: &Response<B>, now_seconds: i64) -> Failure {
    let status = response.status();
    // Seconds or a date: RFC 9110, section 10.2.3.
    let requested = response.headers().get(RETRY_AFTER).and_then(|value| {
        let text = value.to_str().ok()?;
        let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text);
        text.parse().ok().or_else(|| u32::try_from(date.ok()?.as_second() - now_seconds).ok())
    });
    let default = if matches!(status.as_u16(), 429 | 502 | 504) { THROTTLE_SECONDS } else { 0 };
    Failure {
        message: format!("the receiver returned {status}"),
        retry_after_seconds: requested.unwrap_or(default),
        is_permanent: status == StatusCode::GONE,
    }
}
