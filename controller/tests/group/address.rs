//! Addresses for servers that tests start, stop and start again.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

/// An address that stays free while its server is down. A kernel-assigned port could be reused by
/// another test, so each process uses its own loopback address and ports below the ephemeral range.
pub(crate) fn reserve() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(21_000);
    // Process ids have 22 bits.
    let own = Ipv4Addr::from(Ipv4Addr::new(127, 64, 0, 0).to_bits() + std::process::id());
    (own, NEXT_PORT.fetch_add(1, Ordering::Relaxed)).into()
}
