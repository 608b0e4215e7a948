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

/// The longest tolerated ping gap. It detects a hung guest and does not measure speed, which varies
/// threefold on an emulated host; `make bench-migration` measures that.
const GAP_MAX: Duration = Duration::from_secs(10);
/// The wait for the last answers. It outlasts the request in progress and the one after it.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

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
        if let Some((begin, error)) = &pages.first_failure {
            let (failed, all, ago) = (pages.failed, pages.requests(), begin.elapsed().as_secs());
            let first = format!("the first {ago} s ago with: {error}");
            fault(true, format!("{failed} of {all} requests failed, {first}"));
        }
        fault(pages.went_back > 0, format!("its counter went backwards {} times", pages.went_back));
        fault(pages.reboots > 0, format!("it rebooted {} times", pages.reboots));
        // The guest never resets these counters.
        let Page { corrupt, disk_wrong, clock_back, .. } = pages.last.clone().unwrap_or_default();
        fault(corrupt > 0, format!("{corrupt} words of its memory are wrong"));
        fault(disk_wrong > 0, format!("{disk_wrong} blocks of its disk are wrong"));
        fault(clock_back > 0, format!("its clock went backwards {clock_back} times"));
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
            let calm = crate::speed::scaled(CALM);
            if seen.iter().any(|s| s.pages.failed > 0 || s.pages.slowest > calm) {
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

    /// Stops the clients after one more request to each domain, so that the observations cover
    /// everything up to this call.
    pub fn finish(mut self) -> Result<Vec<Observations>> {
        let before = self.seen();
        wait_for("one more request to every domain", LAST_ANSWER_TIMEOUT, || {
            // The first request that ends may have begun earlier.
            let is_covered = |(now, before): (&Observations, &Observations)| {
                now.pages.requests() > before.pages.requests() + 1
            };
            Ok(self.seen().iter().zip(&before).all(is_covered).then_some(()))
        })?;
        self.stop.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap_or_else(|_| Err(Error::other("a client panicked")))?;
        }
        Ok(self.seen())
    }

    /// As [`finish`](Self::finish), but fails if a customer would have noticed a fault.
    pub fn check_unnoticed(self) -> Result<Vec<Observations>> {
        let seen = self.finish()?;
        let faults: Vec<String> = seen.iter().flat_map(Observations::faults).collect();
        if !faults.is_empty() {
            return Err(Error::other(format!(
                "a customer would have noticed: {}",
                faults.join("; ")
            )));
        }
        Ok(seen)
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

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: PingStats =
        PingStats { sent: 9, answered: 9, duplicates: 0, longest_gap: Duration::from_secs(1) };

    fn page(counter: u64) -> Page {
        Page { counter, boot_id: "a".to_owned(), ..Page::default() }
    }

    fn refused() -> Result<Page> {
        Err(Error::other("refused"))
    }

    fn faults(pings: PingStats, responses: Vec<Result<Page>>) -> String {
        let mut pages = PageStats::default();
        for response in responses {
            pages.add(response, Instant::now(), Duration::ZERO);
        }
        Observations { name: "web1".to_owned(), pings, pages }.faults().join("; ")
    }

    #[test]
    fn requests_may_fail_only_before_the_first_page() {
        assert_eq!(faults(HEALTHY, vec![refused(), Ok(page(1)), Ok(page(2))]), "");
        let failed = faults(HEALTHY, vec![Ok(page(1)), refused(), Ok(page(2))]);
        assert!(failed.starts_with("web1: 1 of 3 requests failed, the first "), "{failed}");
        assert!(failed.ends_with(" s ago with: refused"), "{failed}");
        assert_eq!(faults(HEALTHY, vec![refused()]), "web1: no page was ever fetched");
    }

    #[test]
    fn each_fault_on_a_page_is_reported() {
        for (second, expected) in [
            (page(5), "its counter went backwards 1 times"),
            (Page { boot_id: "b".to_owned(), ..page(1) }, "it rebooted 1 times"),
            (Page { corrupt: 2, ..page(6) }, "2 words of its memory are wrong"),
            (Page { disk_wrong: 2, ..page(6) }, "2 blocks of its disk are wrong"),
            (Page { clock_back: 2, ..page(6) }, "its clock went backwards 2 times"),
        ] {
            assert_eq!(faults(HEALTHY, vec![Ok(page(5)), Ok(second)]), format!("web1: {expected}"));
        }
    }

    #[test]
    fn each_fault_of_the_pings_is_reported() {
        for (pings, expected) in [
            (PingStats { answered: 0, ..HEALTHY }, "no ping was ever answered"),
            (PingStats { duplicates: 2, ..HEALTHY }, "2 pings were answered twice"),
            (PingStats { longest_gap: 2 * GAP_MAX, ..HEALTHY }, "no ping was answered for 20.00s"),
        ] {
            assert_eq!(faults(pings, vec![Ok(page(1))]), format!("web1: {expected}"));
        }
    }
}
