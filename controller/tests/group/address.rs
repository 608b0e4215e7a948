//! Addresses for servers that tests start, stop and start again.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

/// An address that stays free while its server is down. A port that the kernel has chosen does not: the next test may
/// be given the same. So each process has a loopback address of its own, and counts ports below the kernel's range.
pub(crate) fn reserve() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(21_000);
    // Process ids have 22 bits.
    let own = Ipv4Addr::from(Ipv4Addr::new(127, 64, 0, 0).to_bits() + std::process::id());
    (own, NEXT_PORT.fetch_add(1, Ordering::Relaxed)).into()
}
