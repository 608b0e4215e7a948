//! The node's bandwidth budget. Live migrations and disk copies register here, and get their shares
//! from [`drover_copy::budget`] four times a second.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use drover_copy::Pacer;
use drover_copy::budget::{Budget, INTERVAL, Share, Usage};
use drover_proto::vmm::v1::PaceMigrationRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::domain::client::VmmClient;
use crate::error::blocking;
use crate::net::uplink;

/// A VMM that answers later keeps its share, and its traffic counts in a later interval.
const CALL_TIMEOUT: Duration = Duration::from_millis(200);

/// The direction of a copy's data, and its index in an interface's counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Receive,
    Send,
}

/// The settings and the copies of the node.
#[derive(Debug, Default)]
pub struct Bandwidth {
    /// The migration address, whose interface shows other traffic.
    address: Mutex<Option<IpAddr>>,
    compresses: AtomicBool,
    /// The operator's limit, or 0.
    limit: AtomicU64,
    copies: Mutex<Vec<Weak<PacedCopy>>>,
    joined: Notify,
}

/// A copy's place in the budget, which it leaves when this is dropped.
#[derive(Debug)]
pub(crate) struct PacedCopy {
    direction: Direction,
    /// The VMM that makes the copy and its migration's id, unless the agent makes it.
    vmm: Option<(VmmClient, String)>,
    usage: Mutex<Usage>,
    /// The VMM's counter at the last call.
    vmm_bytes: Mutex<Option<u64>>,
    pacer: Mutex<Pacer>,
}

impl Bandwidth {
    /// Applies the agent's flags.
    pub fn configure(&self, migration_address: Option<IpAddr>, compresses: bool) {
        *self.address.lock() = migration_address;
        self.compresses.store(compresses, Relaxed);
    }

    /// Whether copies to and from this node may be compressed.
    pub(crate) fn compresses(&self) -> bool {
        self.compresses.load(Relaxed)
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    pub(crate) fn set_limit(&self, bytes_per_second: u64) {
        self.limit.store(bytes_per_second, Relaxed);
    }

    /// Registers a copy.
    pub(crate) fn join(
        &self,
        direction: Direction,
        vmm: Option<(VmmClient, String)>,
    ) -> Arc<PacedCopy> {
        let share = Share { bytes_per_second: self.limit(), is_partial: false };
        let copy = Arc::new(PacedCopy {
            direction,
            vmm,
            usage: Mutex::new(Usage { share, ..Usage::default() }),
            vmm_bytes: Mutex::default(),
            pacer: Mutex::new(Pacer::new(std::time::Instant::now())),
        });
        self.copies.lock().push(Arc::downgrade(&copy));
        self.joined.notify_one();
        copy
    }

    fn copies(&self) -> Vec<Arc<PacedCopy>> {
        let mut copies = self.copies.lock();
        copies.retain(|copy| copy.strong_count() > 0);
        copies.iter().filter_map(Weak::upgrade).collect()
    }

    /// Divides the budget whenever there are copies.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.joined.notified().await;
            let address = *self.address.lock();
            let find = move || Ok(address.map(uplink::ports_of).unwrap_or_default());
            self.run_while_busy(&blocking(find).await.unwrap_or_default()).await;
        }
    }

    async fn run_while_busy(&self, ports: &[String]) {
        let mut budgets = [Budget::default(), Budget::default()];
        let (mut measured, mut before) = (Instant::now(), None::<[u64; 2]>);
        loop {
            let copies = self.copies();
            if copies.is_empty() {
                return;
            }
            // The interface and the copies must be read at the same moment.
            exchange(copies.iter()).await;
            let (counters, elapsed) = (uplink::counters(ports), measured.elapsed());
            let mut changed = Vec::new();
            for direction in [Direction::Receive, Direction::Send] {
                let (index, budget) = (direction as usize, &mut budgets[direction as usize]);
                let own = Vec::from_iter(copies.iter().filter(|copy| copy.direction == direction));
                let usages = Vec::from_iter(own.iter().map(|copy| copy.take_usage()));
                let bytes =
                    counters.zip(before).and_then(|(now, was)| now[index].checked_sub(was[index]));
                match bytes {
                    Some(bytes) if !own.is_empty() => budget.measure(elapsed, bytes, &usages),
                    _ => *budget = Budget::default(),
                }
                for (copy, share) in
                    own.into_iter().zip(budget.divide(self.limit(), elapsed, &usages))
                {
                    if std::mem::replace(&mut copy.usage.lock().share, share) != share {
                        changed.push(copy);
                    }
                }
            }
            (measured, before) = (measured + elapsed, counters);
            exchange(changed.into_iter()).await;
            drop(copies);
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// Sends the VMMs their shares, and collects what they have transferred.
async fn exchange(copies: impl Iterator<Item = &Arc<PacedCopy>>) {
    let mut calls = JoinSet::new();
    for copy in copies {
        let Some((mut client, migration_id)) = copy.vmm.clone() else { continue };
        let (copy, Share { bytes_per_second, is_partial }) =
            (Arc::clone(copy), copy.usage.lock().share);
        let request =
            PaceMigrationRequest { migration_id, bytes_per_second, shares_budget: is_partial };
        calls.spawn(async move {
            let Ok(Ok(answer)) = timeout(CALL_TIMEOUT, client.pace_migration(request)).await else {
                return;
            };
            let (total, mut usage) = (answer.transferred_bytes, copy.usage.lock());
            usage.bytes +=
                total.saturating_sub(copy.vmm_bytes.lock().replace(total).unwrap_or(total));
            usage.is_urgent = answer.needs_whole_budget;
        });
    }
    while calls.join_next().await.is_some() {}
}

impl PacedCopy {
    /// Whether this is that live migration.
    pub(crate) fn is_migration(&self, id: &str) -> bool {
        self.vmm.as_ref().is_some_and(|(_, own)| own == id)
    }

    fn take_usage(&self) -> Usage {
        let mut usage = self.usage.lock();
        Usage { bytes: std::mem::take(&mut usage.bytes), ..*usage }
    }

    /// Counts a message of the agent's own copy, and waits until the next may follow. `limit` is the
    /// copy's own, or 0. Returns whether it has waited.
    pub(crate) async fn pace(&self, bytes: usize, limit: u64) -> bool {
        self.usage.lock().bytes += bytes as u64;
        self.pacer.lock().count(bytes.try_into().unwrap_or(i64::MAX));
        let mut has_waited = false;
        loop {
            let limits = [self.usage.lock().share.bytes_per_second, limit];
            let rate = limits.into_iter().filter(|rate| *rate > 0).min().unwrap_or(0);
            let delay = self.pacer.lock().delay(rate, std::time::Instant::now());
            if delay.is_zero() {
                return has_waited;
            }
            has_waited = true;
            tokio::time::sleep(delay.min(INTERVAL)).await;
        }
    }
}
