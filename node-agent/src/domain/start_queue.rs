//! Keeps a node that starts all its domains from doing so at once. Waiting here counts towards no
//! timeout.
//!
//! A start passes three limits: the pace of boots, the activations in each pool, and the VMMs that
//! are being launched.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep};

use crate::usage::contention::pressure;

const LAUNCHES_AT_ONCE: usize = 4;
/// LVM runs one activation at a time, and each command's timeout includes its wait for the others.
const ACTIVATIONS_AT_ONCE: usize = 2;
/// This many guests boot without delay after a pause of [`BURST_TIME`].
const BURST: usize = 4;
const BURST_TIME: Duration = Duration::from_secs(10);
/// The time between boots on an idle host, in which the last boot shows in its load.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// The share of time in which some task waits for a disk, in percent.
const IO_PRESSURE_MAX: f32 = 40.0;

/// The highest priority first, and then the order of arrival.
type Ticket = (Reverse<u32>, u64);

/// The queues of a node's starts.
#[derive(Debug)]
pub struct StartQueue {
    busy_interval: Duration,
    is_busy: fn() -> bool,
    boots: Mutex<Boots>,
    pools: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    launches: Semaphore,
}

#[derive(Debug, Default)]
struct Boots {
    waiting: BTreeMap<Ticket, Arc<Notify>>,
    tickets: u64,
    last: Option<Instant>,
    /// The boots since the last pause.
    in_a_row: usize,
}

/// Leaves the queue when it is dropped.
struct Place<'a>(&'a StartQueue, Ticket);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut boots = self.0.boots.lock();
        boots.waiting.remove(&self.1);
        if let Some(next) = boots.waiting.values().next() {
            next.notify_one();
        }
    }
}

impl StartQueue {
    /// `busy_interval` is the time between boots on a busy host.
    #[must_use]
    pub fn new(busy_interval: Duration) -> Self {
        let launches = Semaphore::new(LAUNCHES_AT_ONCE);
        Self { busy_interval, is_busy, boots: Mutex::default(), pools: Mutex::default(), launches }
    }

    /// Waits until a guest of this priority may boot. Cancel safe.
    pub(super) async fn boot(&self, priority: u32) {
        let turn = Arc::new(Notify::new());
        let place = {
            let mut boots = self.boots.lock();
            boots.tickets += 1;
            let ticket = (Reverse(priority), boots.tickets);
            boots.waiting.insert(ticket, turn.clone());
            Place(self, ticket)
        };
        loop {
            match self.admits(place.1) {
                Some(true) => return,
                Some(false) => sleep(IDLE_INTERVAL).await,
                None => turn.notified().await,
            }
        }
    }

    /// Whether the guest may boot now; `None` unless it is the first in the queue.
    fn admits(&self, ticket: Ticket) -> Option<bool> {
        let mut boots = self.boots.lock();
        boots.waiting.keys().next().filter(|first| **first == ticket)?;
        let since = boots.last.map_or(Duration::MAX, |last| last.elapsed());
        if since > BURST_TIME + self.busy_interval {
            boots.in_a_row = 0;
        }
        let admits = boots.in_a_row < BURST
            || since >= self.busy_interval
            || since >= IDLE_INTERVAL && !(self.is_busy)();
        if admits {
            (boots.last, boots.in_a_row) = (Some(Instant::now()), boots.in_a_row + 1);
        }
        Some(admits)
    }

    /// Waits until a volume of this pool may be activated. A pool that hangs delays no other.
    pub(super) async fn activate(&self, pool: &str) -> Option<OwnedSemaphorePermit> {
        let new = || Arc::new(Semaphore::new(ACTIVATIONS_AT_ONCE));
        let slots = self.pools.lock().entry(pool.to_owned()).or_insert_with(new).clone();
        slots.acquire_owned().await.ok()
    }

    /// Waits until a VMM may be launched.
    pub(super) async fn launch(&self) -> Option<SemaphorePermit<'_>> {
        self.launches.acquire().await.ok()
    }
}

/// Whether more threads can run than the host has cores, or its disks are saturated.
fn is_busy() -> bool {
    // The fourth field is `runnable/all`, and includes this thread.
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let runnable = load.split([' ', '/']).nth(3).and_then(|count| count.parse().ok()).unwrap_or(0);
    std::thread::available_parallelism().is_ok_and(|cores| runnable > cores.get())
        || pressure(Path::new("/proc/pressure/io")).is_some_and(|share| share > IO_PRESSURE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The priorities of the guests after the first few, in the order of their boots, and the time
    /// that all take.
    async fn boots(is_busy: fn() -> bool, busy_interval: Duration) -> (Vec<u32>, Duration) {
        let queue = Arc::new(StartQueue { is_busy, ..StartQueue::new(busy_interval) });
        let (began, mut all) = (Instant::now(), tokio::task::JoinSet::new());
        for priority in [0, 0, 0, 0, 1, 9, 2] {
            let queue = queue.clone();
            all.spawn(async move {
                queue.boot(priority).await;
                priority
            });
        }
        (all.join_all().await.split_off(BURST), began.elapsed())
    }

    #[tokio::test]
    async fn guests_boot_by_priority_at_the_pace_that_the_load_allows() {
        let (order, took) = boots(|| false, Duration::from_secs(3600)).await;
        assert!(order == [9, 2, 1] && took >= 3 * IDLE_INTERVAL, "{order:?} {took:?}");
        let (order, took) = boots(|| true, 2 * IDLE_INTERVAL).await;
        assert!(order == [9, 2, 1] && took >= 6 * IDLE_INTERVAL, "{order:?} {took:?}");
    }
}
