//! Fetches a guest's counter page every second.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Error, Result};

const INTERVAL: Duration = Duration::from_secs(1);
/// A request fails if its whole response takes longer, as a visitor would have given up. Being a
/// promise, this does not depend on the machine's speed.
const TIMEOUT: Duration = Duration::from_secs(10);
const PAGE_BYTES_MAX: usize = 64 << 10;

/// The counters on a guest's page.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// An in-memory counter, incremented on each request and every second.
    pub counter: u64,
    /// Changes on every boot.
    pub boot_id: String,
    /// Number of dirtied memory words that failed verification.
    pub corrupt: u64,
    /// Number of disk blocks that failed verification or could not be written.
    pub disk_wrong: u64,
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
    /// Number of failed requests. Those before the first page do not count: the guest is booting.
    pub failed: u64,
    /// The start and the error of the first of them.
    pub first_failure: Option<(Instant, String)>,
    /// The longest response time.
    pub slowest: Duration,
    /// Times that the counter was not greater than before.
    pub went_back: u64,
    /// Times that the boot id changed.
    pub reboots: u64,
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
    /// The number of requests that have ended.
    pub fn requests(&self) -> u64 {
        self.fetched + self.failed
    }

    pub(super) fn add(&mut self, result: Result<Page>, begin: Instant, took: Duration) {
        match (result, &self.last) {
            (Err(_), None) => return,
            (Err(error), Some(_)) => {
                self.failed += 1;
                self.first_failure.get_or_insert_with(|| (begin, error.to_string()));
            }
            (Ok(page), last) => {
                if let Some(last) = last {
                    let has_rebooted = page.boot_id != last.boot_id;
                    self.reboots += u64::from(has_rebooted);
                    self.went_back += u64::from(!has_rebooted && page.counter <= last.counter);
                }
                self.fetched += 1;
                self.last = Some(page);
            }
        }
        self.slowest = self.slowest.max(took);
    }
}

/// Fetches until stopped. The calling thread must be in the lab's namespace.
pub(super) fn fetch_all_along(address: Ipv4Addr, stats: &Shared, stop: &AtomicBool) {
    while !stop.load(Relaxed) {
        let begin = Instant::now();
        let result = fetch(address);
        stats.lock().add(result, begin, begin.elapsed());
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
    let failed = |e: io::Error| Error::other(format!("http://{address}{path}: {e}"));
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    let response = exchange(address, &request, timeout).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            failed(io::Error::other(format!("no response within {timeout:.0?}")))
        }
        _ => failed(error),
    })?;
    let text = String::from_utf8_lossy(&response);
    let (head, body) = text
        .split_once("\r\n\r\n")
        .ok_or_else(|| Error::other(format!("http://{address}{path}: no answer: {text:?}")))?;
    if !head.starts_with("HTTP/1.1 2") {
        return Err(Error::other(format!("http://{address}{path}: {head}: {}", body.trim_end())));
    }
    Ok(body.to_owned())
}

/// Sends a request, and reads the response to its end. `timeout` covers all of that.
fn exchange(address: SocketAddr, request: &str, timeout: Duration) -> io::Result<Vec<u8>> {
    let deadline = Instant::now() + timeout;
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_write_timeout(Some(timeout))?;
    stream.write_all(request.as_bytes())?;
    let (mut response, mut piece) = (Vec::new(), [0; 4096]);
    while response.len() < PAGE_BYTES_MAX {
        let left = deadline.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
        stream.set_read_timeout(Some(left))?;
        match stream.read(&mut piece) {
            Ok(0) => break,
            Ok(count) => response.extend_from_slice(&piece[..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(response)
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
        // The Debian guest's website has no such workload.
        disk_wrong: number("disk_wrong").unwrap_or(0.0) as u64,
        clock_back: number("clock_back")? as u64,
        uptime_ms: (number("uptime")? * 1000.0) as u64,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_read() {
        let body = "counter 7\nuptime 3.25\nboot_id abc\ndirty_passes 1\ncorrupt 0\nclock_back 2\n";
        let page = parse(body).unwrap();
        assert_eq!((page.counter, page.uptime_ms, page.clock_back), (7, 3250, 2));
        assert_eq!(page.boot_id, "abc");
        assert!(parse("counter 7\n").is_err());
    }

    /// Each piece of the response arrives in time, but the whole does not.
    #[test]
    fn the_timeout_covers_the_whole_response() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n");
            for _ in 0..100 {
                std::thread::sleep(Duration::from_millis(20));
                let _ = stream.write_all(b".");
            }
        });
        let error = fetch_from(address, "/", Duration::from_millis(200)).unwrap_err();
        assert!(error.to_string().ends_with("no response within 200ms"), "{error}");
    }
}
