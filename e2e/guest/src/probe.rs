//! Measures interruptions of a network path, with pings and one long-lived TCP connection.
//!
//! Sockets are opened by the calling thread, so they belong to its network namespace.

use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::MARK;

/// The TCP port on which guests run [`serve_echo`].
pub const ECHO_PORT: u16 = 7;
const PING_INTERVAL: Duration = Duration::from_millis(10);
const BLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// Fills two packets at an MTU of 1500.
const BLOCK_BYTES: usize = 4096;
/// A connection that stalls for this long counts as broken.
const TCP_TIMEOUT: Duration = Duration::from_secs(30);

/// Pings an address every 10 ms, until finished or dropped.
pub struct Pings(Background<Duration>);

impl Pings {
    /// Starts pinging. Needs root.
    pub fn start(address: Ipv4Addr) -> io::Result<Self> {
        Self::every(PING_INTERVAL, address)
    }

    fn every(interval: Duration, address: Ipv4Addr) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: the call takes no pointers.
        let fd = unsafe { libc::socket(libc::AF_INET, kind, libc::IPPROTO_ICMP) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        let socket = unsafe { UdpSocket::from_raw_fd(fd) };
        socket.connect((address, 0))?;
        Ok(Self(Background::start(move |stop| ping(&socket, interval, stop))))
    }

    /// Returns the longest gap between replies.
    pub fn finish(self) -> io::Result<Duration> {
        self.0.finish()
    }
}

/// [`Pings`], and a TCP connection that carries [`MARK`] in full-size packets in both directions.
pub struct Probe {
    pings: Pings,
    stream: Background<Report>,
}

impl Probe {
    /// Connects to a guest's echo port, and starts probing.
    pub fn start(address: Ipv4Addr) -> io::Result<Self> {
        Self::with_ping_interval(address, PING_INTERVAL)
    }

    /// Like [`start`](Self::start), with another time between pings.
    pub fn with_ping_interval(address: Ipv4Addr, interval: Duration) -> io::Result<Self> {
        let to = SocketAddr::from((address, ECHO_PORT));
        let stream = TcpStream::connect_timeout(&to, TCP_TIMEOUT)?;
        stream.set_read_timeout(Some(TCP_TIMEOUT))?;
        stream.set_write_timeout(Some(TCP_TIMEOUT))?;
        stream.set_nodelay(true)?;
        let pings = Pings::every(interval, address)?;
        Ok(Self { pings, stream: Background::start(move |stop| exchange(&stream, stop)) })
    }

    /// Stops probing. The connection carries one last block.
    pub fn finish(self) -> io::Result<Report> {
        let longest_gap = self.pings.finish()?;
        Ok(Report { longest_gap, ..self.stream.finish()? })
    }
}

/// The measurements of a [`Probe`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The longest time without a reply to a ping.
    pub longest_gap: Duration,
    /// The longest wait for the echo of a block.
    pub longest_stall: Duration,
    /// The bytes that came back intact.
    pub echoed_bytes: u64,
    /// Why the connection broke, if it did.
    pub tcp_error: Option<String>,
}

impl Report {
    /// The form in which a guest returns it.
    pub fn encode(&self) -> String {
        let (gap, stall) = (self.longest_gap.as_micros(), self.longest_stall.as_micros());
        let error = self.tcp_error.as_deref().unwrap_or_default();
        format!("{gap} {stall} {} {error}", self.echoed_bytes)
    }

    /// The inverse of [`encode`](Self::encode).
    pub fn decode(text: &str) -> Option<Self> {
        let mut words = text.splitn(4, ' ');
        let mut number = || words.next()?.parse().ok();
        Some(Self {
            longest_gap: Duration::from_micros(number()?),
            longest_stall: Duration::from_micros(number()?),
            echoed_bytes: number()?,
            tcp_error: words.next().filter(|error| !error.is_empty()).map(str::to_owned),
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (gap, stall) = (self.longest_gap.as_millis(), self.longest_stall.as_millis());
        write!(f, "longest ping gap {gap} ms; TCP echoed {} KiB, ", self.echoed_bytes >> 10)?;
        match &self.tcp_error {
            None => write!(f, "longest stall {stall} ms"),
            Some(error) => write!(f, "then BROKE: {error}"),
        }
    }
}

/// Returns all data to its sender, on background threads.
pub fn serve_echo(listener: TcpListener) {
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                stream.set_nodelay(true)?;
                io::copy(&mut &stream, &mut &stream)
            });
        }
    });
}

/// A background thread. Dropping the handle sets its stop flag.
struct Background<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<T>>,
}

impl<T: Send + 'static> Background<T> {
    fn start(work: impl FnOnce(&AtomicBool) -> T + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        Self { stop, thread: Some(std::thread::spawn(move || work(&stopped))) }
    }

    fn finish(mut self) -> io::Result<T> {
        self.stop.store(true, Relaxed);
        let result = self.thread.take().and_then(|thread| thread.join().ok());
        result.ok_or_else(|| io::Error::other("the probe's thread panicked"))
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
    }
}

fn exchange(mut stream: &TcpStream, stop: &AtomicBool) -> Report {
    let block = MARK.repeat(BLOCK_BYTES / MARK.len());
    let (mut report, mut echo) = (Report::default(), vec![0; BLOCK_BYTES]);
    loop {
        let (is_last, sent) = (stop.load(Relaxed), Instant::now());
        let result = stream.write_all(&block).and_then(|()| stream.read_exact(&mut echo));
        report.longest_stall = report.longest_stall.max(sent.elapsed());
        match result {
            Ok(()) if echo == block => report.echoed_bytes += BLOCK_BYTES as u64,
            Ok(()) => report.tcp_error = Some("the echo differs".to_owned()),
            Err(error) => report.tcp_error = Some(error.to_string()),
        }
        if is_last || report.tcp_error.is_some() {
            return report;
        }
        std::thread::sleep(BLOCK_INTERVAL);
    }
}

/// Errors of the socket, such as an unreachable host, show up as gaps.
fn ping(socket: &UdpSocket, interval: Duration, stop: &AtomicBool) -> Duration {
    let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
    let mut next = Instant::now();
    let mut sequence: u16 = 0;
    let mut buffer = [0; 256];
    while !stop.load(Relaxed) {
        let now = Instant::now();
        if now >= next {
            sequence = sequence.wrapping_add(1);
            let _ = socket.send(&echo_request(sequence));
            // Do not catch up after a stall.
            next = (next + interval).max(now);
        }
        wait_readable(socket, next.saturating_duration_since(Instant::now()));
        while let Ok(length) = socket.recv(&mut buffer) {
            // Echo reply: ICMP type 0 after the 20-byte IP header.
            if length >= 28 && buffer[20] == 0 {
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
        }
    }
    longest.max(last.elapsed())
}

/// A socket's own timeout would be rounded up to the kernel's tick.
fn wait_readable(socket: &UdpSocket, timeout: Duration) {
    let mut entry = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the call reads and writes one entry, which outlives it.
    unsafe { libc::poll(&mut entry, 1, timeout.as_micros().div_ceil(1000) as libc::c_int) };
}

fn echo_request(sequence: u16) -> [u8; 16] {
    let mut packet = [0; 16];
    packet[0] = 8;
    packet[4..6].copy_from_slice(&0xd0e4_u16.to_be_bytes());
    packet[6..8].copy_from_slice(&sequence.to_be_bytes());
    let sum: u32 =
        packet.as_chunks::<2>().0.iter().map(|w| u32::from(u16::from_be_bytes([w[0], w[1]]))).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    packet[2..4].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_connection_is_reported() {
        let exchange_with = |serve: fn(TcpListener)| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            serve(listener);
            exchange(&stream, &AtomicBool::new(true))
        };
        let (intact, broken) = (exchange_with(serve_echo), exchange_with(drop));
        assert_eq!((intact.echoed_bytes, intact.tcp_error.is_some()), (4096, false));
        assert_eq!((broken.echoed_bytes, broken.tcp_error.is_some()), (0, true));
    }

    #[test]
    fn a_report_survives_its_encoding() {
        for tcp_error in [None, Some("connection reset by peer".to_owned())] {
            let [longest_gap, longest_stall] = [1500, 70].map(Duration::from_micros);
            let report = Report { longest_gap, longest_stall, echoed_bytes: 9, tcp_error };
            assert_eq!(Report::decode(&report.encode()), Some(report));
        }
        assert_eq!(Report::decode("1 2"), None);
    }
}
