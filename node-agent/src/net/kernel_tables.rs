//! Sizes the kernel's tables that all guests share, for the sum of the shares that the
//! [firewall](super::firewall) gives each interface. The kernel's defaults suit a host with one tenant.

use std::fs;
use std::path::Path;

/// An interface can make the node hold under 2 MiB of incomplete datagrams. The memory is taken only as
/// it is used.
const REASSEMBLY_BYTES: u64 = 256 << 20;
/// The fragments of a datagram arrive within milliseconds. The default is 30 s, or 60 s for IPv6.
const REASSEMBLY_SECONDS: u64 = 3;
/// An interface can make the node hold about 660 entries, two for each IPv6 neighbour. The default is 1,024 in all.
const NEIGHBOURS: u64 = 65_536;

/// Changes no setting that is already more generous. Those of conntrack appear when it is loaded.
pub(super) fn size() {
    for (memory, time) in [
        ("ipv4/ipfrag_high_thresh", "ipv4/ipfrag_time"),
        ("ipv6/ip6frag_high_thresh", "ipv6/ip6frag_time"),
        ("netfilter/nf_conntrack_frag6_high_thresh", "netfilter/nf_conntrack_frag6_timeout"),
    ] {
        change(memory, |bytes| bytes.max(REASSEMBLY_BYTES));
        change(time, |seconds| seconds.min(REASSEMBLY_SECONDS));
    }
    for family in ["ipv4", "ipv6"] {
        change(&format!("{family}/neigh/default/gc_thresh3"), |count| count.max(NEIGHBOURS));
        change(&format!("{family}/neigh/default/gc_thresh2"), |count| count.max(NEIGHBOURS / 2));
    }
}

/// A setting is absent without IPv6 or conntrack, and some are absent in a network namespace.
fn change(name: &str, wanted: impl Fn(u64) -> u64) {
    let path = Path::new("/proc/sys/net").join(name);
    let current = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    let Some(current) = current.filter(|current| wanted(*current) != *current) else { return };
    if let Err(error) = fs::write(&path, wanted(current).to_string()) {
        tracing::warn!(%error, setting = %path.display(), "cannot size a kernel table");
    }
}
