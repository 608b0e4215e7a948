//! A TCP proxy between source and destination, which interrupts one of the connections.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// The connection is closed: both sides notice.
    Cut,
    /// The connection stalls without either side getting an error.
    Silent,
}

/// A fault on one connection, triggered when the byte limit of either direction is reached.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkFault {
    /// The connection's index, in the order in which they are made.
    pub(crate) connection: usize,
    pub(crate) to_destination_max: u64,
    pub(crate) to_source_max: u64,
    pub(crate) kind: FaultKind,
}

/// A running proxy. It ends when this is dropped.
pub(crate) struct Proxy {
    pub(crate) address: String,
    /// How many connections were made.
    pub(crate) made: Arc<AtomicUsize>,
    ended: Arc<(Mutex<bool>, Condvar)>,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        *self.ended.0.lock().unwrap() = true;
        self.ended.1.notify_all();
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(&self.address);
    }
}

/// A proxy that cuts the first connection when that many bytes have passed in one direction.
pub(crate) fn cut_first_connection(to: &str, to_destination_max: u64, to_source_max: u64) -> Proxy {
    let kind = FaultKind::Cut;
    with_fault(to, LinkFault { connection: 0, to_destination_max, to_source_max, kind })
}

pub(crate) fn with_fault(to: &str, fault: LinkFault) -> Proxy {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let to = to.to_owned();
    let ended = Arc::new((Mutex::new(false), Condvar::new()));
    let made = Arc::new(AtomicUsize::new(0));
    let (proxy_ended, connections) = (Arc::clone(&ended), Arc::clone(&made));
    std::thread::spawn(move || {
        for source in listener.incoming() {
            let source = source.unwrap();
            if *proxy_ended.0.lock().unwrap() {
                return;
            }
            let number = connections.fetch_add(1, Ordering::SeqCst);
            let destination = TcpStream::connect(&to).unwrap();
            let is_faulty = fault.connection == number;
            let max = |max| if is_faulty { max } else { u64::MAX };
            let (from, to) = (source.try_clone().unwrap(), destination.try_clone().unwrap());
            for (from, to, max) in [
                (from, to, max(fault.to_destination_max)),
                (destination, source, max(fault.to_source_max)),
            ] {
                let ended = Arc::clone(&proxy_ended);
                std::thread::spawn(move || forward(from, to, max, fault.kind, &ended));
            }
        }
    });
    Proxy { address, made, ended }
}

/// Forwards at most `max` bytes in one direction, then injects the fault.
fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    max: u64,
    kind: FaultKind,
    ended: &(Mutex<bool>, Condvar),
) {
    let mut left = max;
    let mut buffer = [0; 65536];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        let pass = (count as u64).min(left) as usize;
        left -= pass as u64;
        if to.write_all(&buffer[..pass]).is_err() {
            break;
        }
        if left == 0 {
            if kind == FaultKind::Silent {
                drop(ended.1.wait_while(ended.0.lock().unwrap(), |ended| !*ended).unwrap());
            }
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
