//! Monitors guests from outside, as their customers would see them.
//!
//! One thread per domain fetches its web page every second. Another pings each domain every 50 ms,
//! starting after its first page so that booting is not slowed. The client knows nothing about
//! migrations; it only records gaps.

mod page;
mod ping;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use page::{Page, PageStats, fetch, fetch_from, fetch_path, fetch_slow};
pub use ping::PingStats;

use crate::netns::Netns;
use crate::process::wait_for;
use crate::{Error, Result};

/// The longest tolerated ping gap and page load time. They detect a hung guest and do not measure
/// speed, which varies threefold on an emulated host; `make bench-migration` measures that.
const GAP_MAX: Duration = Duration::from_secs(10);
const PAGE_MAX: Duration = Duration::from_secs(30);

/// Monitors a set of domains until dropped.
pub struct Watch {
    targets: Vec<Target>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

struct Target {
    name: String,
    pings: ping::Shared,
    pages: page::Shared,
}

/// The clients' observations of one domain.
#[derive(Debug, Clone)]
pub struct Observations {
    /// The domain's name.
    pub name: String,
    /// Ping statistics.
    pub pings: PingStats,
    /// HTTP statistics.
    pub pages: PageStats,
}

impl Observations {
    /// Describes each customer-visible fault that was observed.
    pub fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        let mut fault = |bad: bool, text: String| {
            if bad {
                faults.push(format!("{}: {text}", self.name));
            }
        };
        let (pings, pages) = (&self.pings, &self.pages);
        let gap = self.pings.longest_gap;
        fault(pings.answered == 0, "no ping was ever answered".to_owned());
        fault(pages.fetched == 0, "no page was ever fetched".to_owned());
        fault(gap > GAP_MAX, format!("no ping was answered for {gap:.2?}"));
        fault(pings.duplicates > 0, format!("{} pings were answered twice", pings.duplicates));
        let slow = pages.slowest > PAGE_MAX;
        fault(slow, format!("a page took {:.2?}", pages.slowest));
        fault(pages.went_back > 0, format!("its counter went backwards {} times", pages.went_back));
        fault(pages.reboots > 0, format!("it rebooted {} times", pages.reboots));
        fault(pages.corrupt > 0, format!("{} words of its memory are wrong", pages.corrupt));
        fault(pages.clock_back > 0, format!("its clock went backwards {} times", pages.clock_back));
        faults
    }
}

impl Watch {
    /// Starts the clients; `targets` are names and addresses.
    pub fn start(netns: &Netns, targets: &[(String, Ipv4Addr)]) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        let mut list = Vec::new();
        for (name, address) in targets {
            let pages = page::Shared::default();
            let (netns, pages_there, stop_there) =
                (netns.clone(), Arc::clone(&pages), Arc::clone(&stop));
            let address = *address;
            threads.push(spawn(&format!("pages {name}"), move || {
                netns.enter()?;
                page::fetch_all_along(address, &pages_there, &stop_there);
                Ok(())
            })?);
            list.push(Target { name: name.clone(), pings: ping::Shared::default(), pages });
        }
        let pings: Vec<_> = targets
            .iter()
            .zip(&list)
            .map(|((_, address), target)| ping::Target {
                address: *address,
                pings: Arc::clone(&target.pings),
                pages: Arc::clone(&target.pages),
            })
            .collect();
        let (netns, stop_there) = (netns.clone(), Arc::clone(&stop));
        threads.push(spawn("pings", move || {
            netns.enter()?;
            ping::ping_all_along(&pings, &stop_there)
        })?);
        Ok(Self { targets: list, stop, threads })
    }

    /// The observations so far.
    pub fn seen(&self) -> Vec<Observations> {
        let now = Instant::now();
        self.targets
            .iter()
            .map(|target| Observations {
                name: target.name.clone(),
                pings: ping::snapshot(&target.pings, now),
                pages: page::snapshot(&target.pages),
            })
            .collect()
    }

    /// Waits until every domain has answered pings and pages.
    pub fn wait_all_answer(&self, timeout: Duration) -> Result<()> {
        let silent = |seen: &[Observations]| {
            let silent = seen.iter().filter(|s| s.pings.answered == 0 || s.pages.fetched == 0);
            silent.map(|s| s.name.clone()).collect::<Vec<_>>().join(", ")
        };
        wait_for("an answer from every domain", timeout, || {
            Ok(silent(&self.seen()).is_empty().then_some(()))
        })
        .map_err(|e| Error::other(format!("{e}: silent are {}", silent(&self.seen()))))
    }

    /// Waits until every domain has finished booting, shown by three fast responses in a row, then
    /// resets the statistics.
    pub fn wait_calm(&self, timeout: Duration) -> Result<()> {
        const CALM: Duration = Duration::from_millis(500);
        self.forget();
        wait_for("three quick pages of every domain", timeout, || {
            let seen = self.seen();
            if seen.iter().any(|s| s.pages.slowest > crate::speed::scaled(CALM)) {
                self.forget();
                return Ok(None);
            }
            Ok(seen.iter().all(|s| s.pages.fetched >= 3).then_some(()))
        })?;
        self.forget();
        Ok(())
    }

    /// Resets the statistics at the start of a new phase.
    pub fn forget(&self) {
        for target in &self.targets {
            ping::forget(&target.pings);
            page::forget(&target.pages);
        }
    }

    /// Stops the clients and returns their observations.
    pub fn stop(mut self) -> Result<Vec<Observations>> {
        self.stop.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap_or_else(|_| Err(Error::other("a client panicked")))?;
        }
        Ok(self.seen())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
    }
}

fn spawn(
    name: &str,
    work: impl FnOnce() -> Result<()> + Send + 'static,
) -> Result<JoinHandle<Result<()>>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(work)
        .map_err(|e| Error::other(format!("cannot start a thread: {e}")))
}
