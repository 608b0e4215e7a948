//! Passes the history of a domain that has left the node to its new node, or deletes it.
//!
//! The leader knows which applies. It gives the new node a token from the offer, so no other node can
//! read the history. A transfer that is repeated changes only the weights of the averages.

use std::time::Duration;
use std::{fs, io};

use drover_proto::agent::v1::OfferHistoryRequest;
use drover_proto::agent::v1::meter_service_client::MeterServiceClient;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::Histories;
use super::bucket::is_within;
use super::file::{Content, Ring};
use crate::desired::is_uid;
use crate::error::{Error, blocking};

/// A file that no node has fetched is deleted after this time.
pub(super) const KEEP_TIME: Duration = Duration::from_secs(24 * 3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Longer than the controller's deadline for the transfer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);

/// The file of a domain that is not on this node.
#[derive(Clone, Debug)]
pub(super) struct Leftover {
    /// `domains/{id}`.
    domain: String,
    token: String,
    /// When this process found it.
    since: Instant,
    /// The time of the next offer.
    due: Instant,
}

impl Histories {
    /// Offers histories for the duration of a session.
    pub(crate) async fn keep_offered(&self, node: &str, leader: Channel) -> ! {
        loop {
            // Waiting first lets a restarted agent receive its domains.
            let _ = timeout(RETRY_INTERVAL, self.departures.notified()).await;
            if let Err(error) = self.offer(node, leader.clone()).await {
                tracing::debug!(%error, "cannot offer the metrics of domains that have left");
            }
        }
    }

    /// Offers each history whose domain is not on this node, and deletes it if the leader accepts.
    /// `node` is `nodes/{id}`.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn offer(&self, node: &str, leader: Channel) -> Result<(), Error> {
        let departed: Vec<String> = {
            let state = self.state.lock();
            state.recent.keys().filter(|uid| !state.held.contains(*uid)).cloned().collect()
        };
        let histories = self.clone();
        blocking(move || departed.iter().try_for_each(|uid| histories.save_one(uid))).await?;
        self.scan(Instant::now()).await?;
        let leftovers = self.state.lock().leftovers.clone();
        let mut client = MeterServiceClient::new(leader);
        for (uid, Leftover { domain, token, since, due }) in leftovers {
            let now = Instant::now();
            match self.state.lock().leftovers.get_mut(&uid).filter(|_| due <= now) {
                // Back off: a new node with an older agent refuses every attempt.
                Some(leftover) => leftover.due = now + now.duration_since(since) / 2,
                None => continue,
            }
            let (node, domain_uid) = (node.to_owned(), uid.clone());
            let offer = OfferHistoryRequest { node, domain, domain_uid, token: token.clone() };
            match timeout(OFFER_TIMEOUT, client.offer_history(offer)).await {
                Ok(Ok(_)) => {
                    let histories = self.clone();
                    blocking(move || histories.delete(&uid, &token)).await?;
                }
                Ok(Err(status)) => tracing::debug!(uid, %status, "the metrics were not fetched"),
                Err(_) => tracing::debug!(uid, "the offer of the metrics timed out"),
            }
        }
        Ok(())
    }

    /// Finds the files of domains that are not on this node, and deletes the expired ones.
    pub(super) async fn scan(&self, now: Instant) -> Result<(), Error> {
        let histories = self.clone();
        blocking(move || {
            let entries = match fs::read_dir(&histories.directory) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                entries => entries.map_err(|e| Error::io("list", &histories.directory, e))?,
            };
            let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
            for uid in names.filter(|name| is_uid(name)) {
                // Without a header, the domain is unknown and the file is useless.
                if let Some(leftover) = histories.leftover(&uid, now)
                    && (leftover.domain.is_empty() || now >= leftover.since + KEEP_TIME)
                {
                    histories.delete(&uid, &leftover.token)?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Registers a file as a leftover, unless its domain is here or has unsaved averages. Blocks.
    fn leftover(&self, uid: &str, now: Instant) -> Option<Leftover> {
        let _files = self.files.lock();
        let is_in_use =
            |state: &super::State| state.held.contains(uid) || state.recent.contains_key(uid);
        {
            let state = self.state.lock();
            if is_in_use(&state) || state.leftovers.contains_key(uid) {
                return state.leftovers.get(uid).cloned();
            }
        }
        let domain = self.read(uid).ok()?.owner().unwrap_or_default().domain;
        let token = uuid::Uuid::new_v4().to_string();
        let leftover = Leftover { domain, token, since: now, due: now };
        let mut state = self.state.lock();
        (!is_in_use(&state)).then(|| state.leftovers.entry(uid.into()).or_insert(leftover).clone())
    }

    /// Whether this is the token of the domain's current offer. A domain that returns ends the offer.
    fn is_offered(&self, uid: &str, token: &str) -> bool {
        self.state.lock().leftovers.get(uid).is_some_and(|leftover| leftover.token == token)
    }

    fn delete(&self, uid: &str, token: &str) -> Result<(), Error> {
        let _files = self.files.lock();
        if self.is_offered(uid, token) {
            drover_storage::remove(&self.directory.join(uid))?;
            self.state.lock().leftovers.remove(uid);
        }
        Ok(())
    }

    /// The file that was offered with this token, if there is one.
    pub(super) async fn export(
        &self,
        uid: String,
        token: String,
    ) -> Result<Option<Content>, Error> {
        let histories = self.clone();
        blocking(move || {
            let _files = histories.files.lock();
            histories.is_offered(&uid, &token).then(|| histories.read(&uid)).transpose()
        })
        .await
    }

    /// Merges another node's file into the domain's history, if it is of the same tenant.
    pub(super) async fn import(
        &self,
        uid: String,
        tenant: String,
        content: Content,
        now: u64,
    ) -> Result<(), Error> {
        let Some(owner) = content.owner().filter(|owner| owner.tenant == tenant) else {
            return Ok(());
        };
        let histories = self.clone();
        blocking(move || {
            let _files = histories.files.lock();
            // An offer that is under way covers only the previous content.
            histories.state.lock().leftovers.remove(&uid);
            // An interval outside the range would displace one within it.
            let current = |ring: Ring| {
                let buckets = content.buckets(ring);
                let buckets =
                    buckets.filter(move |buckets| is_within(ring.range(), now, buckets.index));
                buckets.map(move |bucket| (ring, bucket))
            };
            histories.write(&uid, &owner, current(Ring::Minutes).chain(current(Ring::Hours)))
        })
        .await
    }
}
