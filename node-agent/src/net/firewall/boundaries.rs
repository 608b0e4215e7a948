//! The sets and chains that keep guests from the addresses of others: the cluster's machines, and the
//! networks and guests of their segment. Does no I/O.
//!
//! An interface with assigned addresses may use only those, so the segment matters only to one without.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use drover_proto::agent::v1::{Hosts, Segment};
use drover_proto::v1::{NetworkInterface, SourceCheck};
use drover_types::{AddressRange, InterfaceAddress, ManagedBridge, Remote};
use ipnet::IpNet;

use super::DomainFirewall;
use crate::net::tap_name;

/// The subnets around the other machines are unknown here, but those of IPv6 nearly always have this
/// length. One of IPv4 is too small to fill a neighbour table.
const LINK_PREFIX_LENGTH: u8 = 64;

/// The addresses that guests must not reach or use.
#[derive(Debug, Default)]
pub(super) struct Boundaries {
    pub(super) hosts: Hosts,
    /// This node's addresses, which need no controller.
    pub(super) own: Vec<IpAddr>,
    /// The subnets of its uplinks.
    pub(super) links: Vec<IpNet>,
    pub(super) default_bridge: String,
}

impl Boundaries {
    /// Replaces the sets that apply to all interfaces.
    pub(super) fn sets(&self) -> String {
        let listed = self.hosts.addresses.iter().filter_map(|text| text.parse().ok());
        let own = self.own.iter().filter_map(|ip| InterfaceAddress::try_from(*ip).ok());
        let machines = BTreeSet::from_iter(listed.chain(own));
        let singles = || machines.iter().copied().map(AddressRange::from);
        let routed = ranges(&self.hosts.routed);

        // Other segments may repeat a private subnet, but need no gateway's link-local address.
        let gateways = self.hosts.segments.iter().flat_map(|segment| ranges(&segment.held));
        let gateways = gateways.filter(|range| range.ends().iter().all(is_link_local));
        let public = routed.iter().copied().filter(|range| !is_private(range.ends()[0]));
        let held = AddressRange::merged(singles().chain(gateways).chain(public).collect());

        let around = machines.iter().map(|address| address.ip()).filter(IpAddr::is_ipv6);
        let around = around.filter_map(|ip| IpNet::new(ip, LINK_PREFIX_LENGTH).ok());
        let links = around.chain(self.links.iter().copied()).map(|link| link.trunc());
        let links = links.filter(|link| !is_link_local(&link.addr()));
        let links = links.filter_map(|link| link.to_string().parse().ok());
        [
            fill("hosts", &Vec::from_iter(singles()), AddressRange::to_string),
            fill("routed", &AddressRange::merged(routed), AddressRange::to_string),
            fill("links", &AddressRange::merged(links.collect()), AddressRange::to_string),
            fill("held", &held, raw),
        ]
        .concat()
    }

    /// Replaces the chains that apply to some segments' interfaces.
    pub(super) fn chains<'a>(
        &self,
        domains: impl Iterator<Item = (&'a String, &'a DomainFirewall)>,
    ) -> String {
        let has_repeats = self.hosts.segments.iter().any(|it| !it.repeated_addresses.is_empty());
        // The taps of each segment: those without assigned addresses, and all that matter.
        let mut members = BTreeMap::<usize, [BTreeSet<String>; 2]>::new();
        for (uid, domain) in domains {
            let is_checked = domain.firewall.source_check() == SourceCheck::On;
            for (index, nic) in domain.interfaces.iter().enumerate() {
                let is_unassigned = is_checked && nic.addresses.is_empty();
                let segment = (is_unassigned || has_repeats).then(|| self.segment_of(nic));
                let Some(segment) = segment.flatten() else { continue };
                let ([unassigned, all], tap) =
                    (members.entry(segment).or_default(), tap_name(uid, index));
                unassigned.extend(is_unassigned.then(|| format!("\"{tap}\"")));
                all.insert(format!("\"{tap}\""));
            }
        }
        let (mut segments, mut machines) = (Vec::new(), Vec::new());
        for (index, [unassigned, all]) in &members {
            let Segment { held, repeated_addresses, .. } = &self.hosts.segments[*index];
            let held = AddressRange::merged(ranges(held));
            for claim in CLAIMS {
                let field = format!("{} {}", claim.test, claim.field);
                let test = matching(unassigned, &field, of_version(&held, claim.is_ipv4).map(raw));
                segments.extend(test.map(|test| format!("{test} {}", claim.verdict())));
            }
            for (is_ipv4, field) in [(true, "ip daddr"), (false, "ip6 daddr")] {
                let repeated = ranges(repeated_addresses);
                let test =
                    matching(all, field, of_version(&repeated, is_ipv4).map(|it| it.to_string()));
                machines.extend(test.map(|test| format!("{test} return")));
            }
        }
        machines.push("goto machine".into());
        replace("segments", &segments) + &replace("machines", &machines)
    }

    /// The index of an interface's segment.
    fn segment_of(&self, nic: &NetworkInterface) -> Option<usize> {
        if nic.is_removed() || ManagedBridge::from_name(&nic.bridge).is_some() {
            return None;
        }
        let bridge = if nic.bridge == self.default_bridge { "" } else { &nic.bridge };
        self.hosts.segments.iter().position(|segment| {
            segment.vlan == nic.vlan.max(1) && segment.bridges.iter().any(|name| name == bridge)
        })
    }
}

/// A field in which frames claim an address.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) is_ipv4: bool,
    /// Selects those frames.
    pub(super) test: &'static str,
    pub(super) field: &'static str,
}

impl Claim {
    /// The rest of a rule that has found a held address. It may be a floating one of the interface.
    pub(super) fn verdict(&self) -> String {
        let own = if self.is_ipv4 { "addresses4" } else { "targets" };
        format!("iifname . {} != @{own} goto foreign", self.field)
    }
}

/// A probe, which has no source, makes the holder give its address up if it is probing too (RFC 5227, RFC 4862).
///
/// `nft` 1.0 has no name for the target of neighbour discovery, so IPv6 addresses are raw numbers.
pub(super) const CLAIMS: [Claim; 6] = [
    Claim { is_ipv4: true, test: "arp saddr ip 0.0.0.0", field: "arp daddr ip" },
    Claim { is_ipv4: true, test: "ether type arp", field: "arp saddr ip" },
    Claim { is_ipv4: true, test: "ether type ip", field: "ip saddr" },
    Claim { is_ipv4: false, test: "icmpv6 type nd-neighbor-advert", field: "@th,64,128" },
    Claim {
        is_ipv4: false,
        test: "ip6 saddr :: icmpv6 type nd-neighbor-solicit",
        field: "@th,64,128",
    },
    Claim { is_ipv4: false, test: "ether type ip6", field: "@nh,64,128" },
];

fn ranges(texts: &[String]) -> Vec<AddressRange> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

fn of_version(ranges: &[AddressRange], is_ipv4: bool) -> impl Iterator<Item = &AddressRange> {
    ranges.iter().filter(move |range| range.is_ipv4() == is_ipv4)
}

fn is_link_local(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

fn is_private(address: IpAddr) -> bool {
    address.to_string().parse().is_ok_and(Remote::is_private)
}

/// A range for one of the [`CLAIMS`].
fn raw(range: &AddressRange) -> String {
    match range.numbers().into_inner() {
        _ if range.is_ipv4() => range.to_string(),
        (first, last) if first == last => format!("{first:#x}"),
        (first, last) => format!("{first:#x}-{last:#x}"),
    }
}

/// The test that a frame from one of the taps has one of the values; `None` if no frame can.
fn matching(
    taps: &BTreeSet<String>,
    field: &str,
    values: impl Iterator<Item = String>,
) -> Option<String> {
    let [taps, values] = [Vec::from_iter(taps.clone()), values.collect()].map(|all| all.join(", "));
    let is_possible = !taps.is_empty() && !values.is_empty();
    is_possible.then(|| format!("iifname {{ {taps} }} {field} {{ {values} }}"))
}

/// Replaces the sets `NAME4` and `NAME6`.
fn fill(name: &str, ranges: &[AddressRange], format: fn(&AddressRange) -> String) -> String {
    let mut text = String::new();
    for (version, is_ipv4) in [(4, true), (6, false)] {
        let _ = writeln!(text, "flush set bridge drover {name}{version}");
        let listed = Vec::from_iter(of_version(ranges, is_ipv4).map(format)).join(", ");
        if !listed.is_empty() {
            let _ = writeln!(text, "add element bridge drover {name}{version} {{ {listed} }}");
        }
    }
    text
}

fn replace(chain: &str, rules: &[String]) -> String {
    let rules = rules.iter().map(|rule| format!("add rule bridge drover {chain} {rule}\n"));
    format!("flush chain bridge drover {chain}\n{}", rules.collect::<String>())
}
