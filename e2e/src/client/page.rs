//! Fetches a guest's counter page every second.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Error, Result};

const INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for a page.
const TIMEOUT: Duration = Duration::from_secs(10);
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// The counters on a guest's page.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// An in-memory counter, incremented on each request and every second.
    pub counter: u64,
    /// Changes on every boot.
    pub boot_id: String,
    /// Number of dirtied memory words that failed verification.
    pub corrupt: u64,
    /// Times that a clock of the guest went backwards.
    pub clock_back: u64,
    /// The guest's own uptime.
    pub uptime_ms: u64,
}

/// HTTP statistics of one target.
#[derive(Debug, Clone, Default)]
pub struct PageStats {
    /// Number of successful requests.
    pub fetched: u64,
    /// Number of failed requests, including those made before the guest was up.
    pub failed: u64,
    /// The longest response time.
    pub slowest: Duration,
    /// Times that the counter was not greater than before.
    pub went_back: u64,
    /// Times that the boot id changed.
    pub reboots: u64,
    /// The highest number of corrupt memory words reported.
    pub corrupt: u64,
    /// The highest number of backward clock steps reported.
    pub clock_back: u64,
    /// The last page.
    pub last: Option<Page>,
}

pub(super) type Shared = Arc<Mutex<PageStats>>;

pub(super) fn snapshot(stats: &Shared) -> PageStats {
    stats.lock().clone()
}

/// Whether any request has succeeded.
pub(super) fn has_answered(stats: &Shared) -> bool {
    stats.lock().last.is_some()
}

pub(super) fn forget(stats: &Shared) {
    let mut stats = stats.lock();
    *stats = PageStats { last: stats.last.take(), ..PageStats::default() };
}

impl PageStats {
    fn add(&mut self, page: Page, took: Duration) {
        if let Some(last) = &self.last {
            if page.boot_id != last.boot_id {
                self.reboots += 1;
            } else if page.counter <= last.counter {
                self.went_back += 1;
            }
        }
        self.fetched += 1;
        self.slowest = self.slowest.max(took);
        self.corrupt = self.corrupt.max(page.corrupt);
        self.clock_back = self.clock_back.max(page.clock_back);
        self.last = Some(page);
    }
}

/// Fetches until stopped. The calling thread must be in the lab's namespace.
pub(super) fn fetch_all_along(address: Ipv4Addr, stats: &Shared, stop: &AtomicBool) {
    while !stop.load(Relaxed) {
        let begin = Instant::now();
        let result = fetch(address);
        let took = begin.elapsed();
        {
            let mut stats = stats.lock();
            match result {
                Ok(page) => stats.add(page, took),
                Err(_) => {
                    stats.failed += 1;
                    // Before the first page the guest is still booting.
                    if stats.last.is_some() {
                        stats.slowest = stats.slowest.max(took);
                    }
                }
            }
        }
        let next = begin + INTERVAL;
        while !stop.load(Relaxed) && Instant::now() < next {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Fetches a guest's page once. The calling thread is in the lab's namespace.
pub fn fetch(address: Ipv4Addr) -> Result<Page> {
    parse(&fetch_path(address, "/")?)
}

/// The body of any of a guest's pages.
pub fn fetch_path(address: Ipv4Addr, path: &str) -> Result<String> {
    fetch_slow(address, path, TIMEOUT)
}

/// Like `fetch_path`, with a custom timeout for slow pages.
pub fn fetch_slow(address: Ipv4Addr, path: &str, timeout: Duration) -> Result<String> {
    fetch_from((address, 80).into(), path, timeout)
}

/// Like `fetch_slow`, from any port.
pub fn fetch_from(address: SocketAddr, path: &str, timeout: Duration) -> Result<String> {
    let failed = |e: std::io::Error| Error::other(format!("http://{address}{path}: {e}"));
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).map_err(failed)?;
    stream.set_read_timeout(Some(timeout)).map_err(failed)?;
    stream.set_write_timeout(Some(TIMEOUT)).map_err(failed)?;
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes())
        .map_err(failed)?;
    let mut text = String::new();
    stream.take(PAGE_BYTES_MAX).read_to_string(&mut text).map_err(failed)?;
    let (head, body) = text
        .split_once("\r\n\r\n")
        .ok_or_else(|| Error::other(format!("http://{address}{path}: no answer: {text:?}")))?;
    if !head.starts_with("HTTP/1.1 2") {
        return Err(Error::other(format!("http://{address}{path}: {head}: {}", body.trim_end())));
    }
    Ok(body.to_owned())
}

fn parse(body: &str) -> Result<Page> {
    let value = |key: &str| {
        body.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
            .ok_or_else(|| Error::other(format!("the page has no {key}: {body:?}")))
    };
    let number = |key: &str| {
        let text = value(key)?;
        text.parse::<f64>().map_err(|_| Error::other(format!("{key} {text:?} is not a number")))
    };
    Ok(Page {
        counter: number("counter")? as u64,
        boot_id: value("boot_id")?.to_owned(),
        corrupt: number("corrupt")? as u64,
        clock_back: number("clock_back")? as u64,
        uptime_ms: (number("uptime")? * 1000.0) as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(counter: u64, boot_id: &str) -> Page {
        Page { counter, boot_id: boot_id.to_owned(), ..Page::default() }
    }

    #[test]
    fn a_page_is_read() {
        let body = "counter 7\nuptime 3.25\nboot_id abc\ndirty_passes 1\ncorrupt 0\nclock_back 2\n";
        let page = parse(body).unwrap();
        assert_eq!((page.counter, page.uptime_ms, page.clock_back), (7, 3250, 2));
        assert_eq!(page.boot_id, "abc");
        assert!(parse("counter 7\n").is_err());
    }

    /// A counter that does not increase within one boot indicates lost memory writes.
    #[test]
    fn counter_regressions_and_reboots_are_detected() {
        let mut stats = PageStats::default();
        stats.add(page(5, "a"), Duration::ZERO);
        stats.add(page(6, "a"), Duration::ZERO);
        assert_eq!((stats.went_back, stats.reboots), (0, 0));
        stats.add(page(6, "a"), Duration::ZERO);
        assert_eq!(stats.went_back, 1);
        stats.add(page(1, "b"), Duration::ZERO);
        assert_eq!((stats.went_back, stats.reboots), (1, 1));
    }
}
