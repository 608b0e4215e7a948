//! The guest A claims the addresses of others on its segment.

use std::net::Ipv6Addr;

use drover_proto::agent::v1::Segment;

use super::*;

const OWN_LINK_LOCAL: &str = "fe80::5054:ff:fe00:a";

/// The default bridge has two networks, and the VLAN 7 a third.
fn hosts() -> Hosts {
    let texts = |all: &[&str]| all.iter().map(|text| (*text).to_owned()).collect();
    let segment = |vlan, held| Segment {
        bridges: texts(&["", "br0"]),
        vlan,
        held: texts(held),
        ..Segment::default()
    };
    Hosts {
        addresses: texts(&["10.0.0.2", "2001:db8:f::2", "fe80::f2"]),
        segments: vec![
            segment(1, &["10.0.0.1", "10.0.0.10-10.0.0.99", "2001:db8::1-2001:db8::ff", "fe80::7"]),
            segment(7, &["10.7.0.1-10.7.0.254"]),
        ],
        routed: texts(&["203.0.113.0-203.0.113.255", "2001:db8:100::-2001:db8:100::ffff"]),
        ..Hosts::default()
    }
}

fn interface_of_a(addresses: &[&str]) -> DomainFirewall {
    let mut guard = guard("52:54:00:00:00:0a", addresses, checked());
    guard.interfaces[0].ipv6_gateway.clear();
    guard
}

/// Every kind of frame that uses an address, answers for it, or disputes it.
fn claims(address: &str) -> [Vec<u8>; 3] {
    let Ok(ip) = address.parse::<Ipv4Addr>() else {
        let [source, answer] = [icmpv6(address, 128, "::"), icmpv6(OWN_LINK_LOCAL, 136, address)];
        return [source, answer, icmpv6("::", 135, address)];
    };
    let mut probe = arp(MAC_A, MAC_A, ip);
    probe[28..32].fill(0);
    [ipv4(TO_B, (ip, IP_B), 6, &tcp((80, 1000), SYN | ACK)), arp(MAC_A, MAC_A, ip), probe]
}

impl Net {
    #[track_caller]
    fn check_claims(&mut self, addresses: &[&str], expected: bool) {
        for address in addresses {
            let passed = claims(address).map(|frame| self.passes(&frame));
            assert_eq!(passed, [expected; 3], "{address}");
        }
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn no_guest_takes_the_link_local_address_of_a_gateway_machine_or_neighbour() {
    in_own_network(|mut net| {
        let others = ["fe80::7", "fe80::f2", "fe80::5054:ff:fe00:b"];
        net.check_claims(&others, true);
        net.set_hosts(&hosts());
        for addresses in [&["10.0.0.10"][..], &[]] {
            net.apply(A, interface_of_a(addresses));
            net.check_claims(&others, false);
            net.check_claims(&[OWN_LINK_LOCAL, "fe80::91c3:5a0e:77d1:2b64"], true);
        }
        // A router behind the uplink may advertise any address.
        let uplink = format!("add element bridge drover uplinks {{ \"{}\" }}", tap_name(B, 0));
        net.runtime.block_on(nft(&uplink)).unwrap();
        let mut advertisement = icmpv6("fe80::91c3:5a0e:77d1:2b64", 134, "::");
        advertisement[6..12].copy_from_slice(&MAC_B);
        net.b.send(&advertisement);
        net.a.gets(&advertisement, &advertisement);
        net.check_claims(&["fe80::91c3:5a0e:77d1:2b64"], false);
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_guest_without_assigned_addresses_may_use_only_those_that_nobody_holds() {
    in_own_network(|mut net| {
        let held = ["10.0.0.1", "10.0.0.11", "10.0.0.99", "2001:db8::b"];
        let everywhere = ["10.0.0.2", "2001:db8:f::2", "203.0.113.9", "2001:db8:100::9"];
        let free = ["10.0.0.100", "10.7.0.5", "2001:db8::100"];
        let mut guard = interface_of_a(&[]);
        net.apply(A, guard.clone());
        net.check_claims(&[held, everywhere].concat(), true);
        net.set_hosts(&hosts());
        for _ in 0..2 {
            net.check_claims(&[held, everywhere].concat(), false);
            net.check_claims(&free, true);
            assert!(Program::new("nft").args(["flush", "ruleset"]).status().unwrap().success());
            net.runtime.block_on(net.firewalls.refresh());
        }

        let floating_addresses = vec!["10.0.0.99".into(), "2001:db8::b".into()];
        guard.assigned = vec![AssignedInterface { floating_addresses, ..Default::default() }];
        net.apply(A, guard.clone());
        net.check_claims(&held[..2], false);
        net.check_claims(&held[2..], true);

        guard.interfaces[0].vlan = 7;
        net.apply(A, guard);
        net.check_claims(&[&everywhere[..], &["10.7.0.5"]].concat(), false);
        net.check_claims(&held, true);
        net.runtime.block_on(net.firewalls.forget(A));
        let left = Program::new("nft").arg("list chain bridge drover segments").output().unwrap();
        assert!(!String::from_utf8(left.stdout).unwrap().contains("aaaaaaaa"));
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_guest_with_assigned_addresses_disputes_no_other() {
    in_own_network(|mut net| {
        net.apply(A, interface_of_a(&["10.0.0.10", "2001:db8::a"]));
        net.check_claims(&["10.0.0.10", "2001:db8::a"], true);
        net.check_claims(&["10.0.0.11", "2001:db8::b"], false);
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_machines_address_is_open_only_where_it_is_a_guests() {
    in_own_network(|mut net| {
        let mut hosts = Hosts { addresses: vec![IP_B.to_string()], ..hosts() };
        hosts.segments[1].repeated_addresses = vec![IP_B.to_string()];
        net.set_hosts(&hosts);
        for (vlan, is_open) in [(0, false), (7, true), (8, false)] {
            let mut guard = interface_of_a(&["10.0.0.10"]);
            guard.interfaces[0].vlan = vlan;
            net.apply(A, guard);
            assert_eq!(net.passes(&ipv4(TO_B, (IP_A, IP_B), 6, &tcp((1000, 22), SYN))), is_open);
        }
    });
}

/// Each source would take an entry in the neighbour table of every node and guest on the segment.
#[test]
#[ignore = "needs root, for network namespaces"]
fn a_guest_uses_few_source_addresses_at_once_and_its_neighbour_keeps_its_own() {
    in_own_network(|mut net| {
        let link_local = |n: u32| Ipv6Addr::from(0xfe80 << 112 | 1 << 40 | u128::from(n));
        let solicit = |n| icmpv6(&link_local(n).to_string(), 135, "fe80::f2");
        let request = |n| arp(MAC_A, MAC_A, Ipv4Addr::from(0x0a09_0000 + n));
        net.apply(B, guard("52:54:00:00:00:0b", &["10.0.0.11"], checked()));
        type Frame<'a> = &'a dyn Fn(u32) -> Vec<u8>;
        let floods: [(&[&str], Frame<'_>); 2] = [(&["10.0.0.10"], &solicit), (&[], &request)];
        for (addresses, frame) in floods {
            net.runtime.block_on(nft("flush set bridge drover new-sources")).unwrap();
            net.apply(A, interface_of_a(addresses));
            let (before, start) = (net.dropped(A).over, Instant::now());
            (0..900).for_each(|n| net.a.send(&frame(n)));
            let admitted = 900 - (net.dropped(A).over - before);
            assert!((30..=34 + start.elapsed().as_secs()).contains(&admitted), "{admitted}");
            assert!(net.passes(&frame(1)), "an address in use keeps working");

            let mut of_b = icmpv6("fe80::5054:ff:fe00:b", 135, "fe80::f2");
            of_b[6..12].copy_from_slice(&MAC_B);
            net.b.send(&of_b);
            net.a.gets(&of_b, &of_b);
        }
    });
}
