//! Isolation of the guest A.

use std::net::UdpSocket;

use drover_proto::agent::v1::{Assignment, Owner, assignment::Role};
use drover_proto::v1::DomainSpec;
use drover_types::MacAddress;
use drover_vmm_api::announce::address_frame;

use super::*;
use crate::net::floating::FloatingAnnouncer;

const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 200);

fn usual() -> DomainFirewall {
    let rules = vec![outgoing(FirewallAction::Drop, FirewallProtocol::Tcp, &["25"])];
    let floating_addresses = vec![FLOATING.to_string()];
    let assigned = AssignedInterface { floating_addresses, ..AssignedInterface::default() };
    guard_of_a(Firewall { rules, ..checked() }, assigned)
}

fn sh(script: &str) {
    assert!(Program::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

/// Whether a frame reaches the other guest. The sentinel follows when A is no longer isolated.
fn crosses(net: &mut Net, is_from_a: bool, frame: &[u8]) -> bool {
    if is_from_a { &mut net.a } else { &mut net.b }.send(frame);
    net.apply(A, usual());
    let (from, to, mac) =
        if is_from_a { (&mut net.a, &mut net.b, MAC_A) } else { (&mut net.b, &mut net.a, MAC_B) };
    let mark = arp(mac, mac, Ipv4Addr::UNSPECIFIED);
    from.send(&mark);
    to.gets(frame, &mark)
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn no_frame_passes_in_either_direction() {
    in_own_network(|mut net| {
        let to_a = |ip, protocol, body: &[u8]| ipv4((MAC_B, MAC_A), (IP_B, ip), protocol, body);
        net.apply(A, usual());
        for (is_from_a, frame) in [
            (true, ipv4(TO_B, (IP_A, IP_B), 6, &tcp((1000, 80), ACK))),
            (true, ipv4(TO_B, (FLOATING, IP_B), 17, &udp((1000, 53)))),
            (true, ipv4(TO_B, (IP_A, IP_B), 1, &[0, 0, 0, 7])),
            (true, arp(MAC_A, MAC_A, IP_A)),
            (true, icmpv6("fe80::a", 136, "fe80::a")),
            (false, to_a(IP_A, 6, &tcp((80, 1000), ACK))),
            (false, to_a(FLOATING, 17, &udp((53, 1000)))),
            (false, arp(MAC_B, MAC_B, IP_B)),
            (false, frame(MAC_A, MAC_B, 0x88b5, &[1, 2, 3])),
        ] {
            assert!(crosses(&mut net, is_from_a, &frame), "not isolated: {frame:x?}");
            net.apply(A, DomainFirewall::isolated());
            assert!(!crosses(&mut net, is_from_a, &frame), "isolated: {frame:x?}");
        }
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn the_node_receives_nothing() {
    in_own_network(|mut net| {
        sh("ip address add 10.0.0.1/24 dev br0
            for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$file; done");
        let text = std::fs::read_to_string("/sys/class/net/br0/address").unwrap();
        let bridge = text.trim().parse::<drover_types::MacAddress>().unwrap().bytes();
        let socket = UdpSocket::bind("0.0.0.0:67").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        net.apply(A, DomainFirewall::isolated());
        net.a.send(&ipv4((MAC_A, bridge), (IP_A, HOST), 17, &udp((1, 67))));
        // Frames for link-local addresses skip the prerouting hook, with or without isolation.
        for guard in [DomainFirewall::isolated(), usual()] {
            net.apply(A, guard);
            for last in 0..16 {
                let macs = (MAC_B, [0x01, 0x80, 0xc2, 0, 0, last]);
                net.a.send(&ipv4(macs, (IP_A, HOST), 17, &udp((1, 67))));
            }
        }
        let to_b = ipv4(TO_B, (IP_A, IP_B), 17, &udp((1, 2)));
        assert!(net.passes(&to_b), "the bridge has learned B's address on A's tap");
        net.a.send(&ipv4((MAC_A, bridge), (IP_A, HOST), 17, &udp((2, 67))));
        assert_eq!(socket.recv_from(&mut [0; 9]).unwrap().1.port(), 2);
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_restarted_agent_restores_it_without_a_controller() {
    in_own_network(|mut net| {
        let frame = ipv4(TO_B, (IP_A, IP_B), 6, &tcp((1000, 80), ACK));
        for is_flushed in [false, true] {
            net.apply(A, DomainFirewall::isolated());
            if is_flushed {
                sh("nft flush ruleset");
            }
            net.firewalls = Firewalls::new("br0", &[], true);
            net.firewalls.keep_isolated([A.to_owned()].into_iter());
            net.runtime.block_on(net.firewalls.refresh());
            // The rules of another domain rebuild the tables too.
            net.a.send(&frame);
            net.apply(B, guard("", &[], Firewall::default()));
            assert!(!crosses(&mut net, true, &frame));
        }
    });
}

/// Taps are created after their rules, at a start, a migration and when an interface is added.
#[test]
#[ignore = "needs root, for network namespaces"]
fn it_covers_taps_that_are_created_later_and_ends_with_the_domain() {
    in_own_network(|mut net| {
        const C: &str = "cccccccc-6c6f-4d3b-8f1e-0c6f7a9b2d33";
        let mac = [0x52, 0x54, 0, 0, 0, 0xc];
        net.apply(C, DomainFirewall::isolated());
        ensure_taps(C, &vec![NetworkInterface::default(); 4], "br0", "host1", &[]).unwrap();
        let mut last = End(open_tap(&tap_name(C, 3)));
        let state = format!("/sys/class/net/{}/brport/state", tap_name(C, 3));
        sh(&format!("timeout 10 sh -c 'until grep -qx 3 {state}; do sleep 0.02; done'"));
        let (frame, mark) = (arp(mac, mac, HOST), arp(mac, mac, Ipv4Addr::UNSPECIFIED));
        last.send(&frame);
        net.runtime.block_on(net.firewalls.forget(C));
        last.send(&mark);
        assert!(!net.b.gets(&frame, &mark));
        sh("nft list ruleset | grep -c cccccccc | grep -qx 0");
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn addresses_are_announced_only_when_it_ends() {
    in_own_network(|mut net| {
        let DomainFirewall { interfaces, assigned, .. } = usual();
        let mut assignment = Assignment {
            uid: A.into(),
            role: Some(Role::Owner(Owner::default())),
            spec: Some(DomainSpec { interfaces, ..DomainSpec::default() }),
            interfaces: assigned,
            isolated: true,
            ..Assignment::default()
        };
        let mut announcer = FloatingAnnouncer::default();
        let mut update = |assignment: &Assignment| {
            let _runtime = net.runtime.enter();
            announcer.update(std::slice::from_ref(assignment), "br0");
            announcer.addresses()
        };
        assert!(update(&assignment).is_empty());
        // As after a migration, the bridge has learned the address on another port.
        let (own, other) = (tap_name(A, 0), tap_name(B, 0));
        sh(&format!("bridge fdb replace 52:54:00:00:00:0a dev {other} master dynamic"));
        assignment.isolated = false;
        assert_eq!(update(&assignment), [IP_A, FLOATING]);

        let announcement = address_frame(MacAddress::from_bytes(MAC_A), IP_A.into());
        let mut buffer = [0; 2048];
        let arrives = async {
            while !net.b.0.read(&mut buffer).is_ok_and(|length| buffer[10..length] == announcement)
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let limit = Duration::from_secs(10);
        net.runtime.block_on(async { tokio::time::timeout(limit, arrives).await }).unwrap();
        sh(&format!("bridge fdb show br br0 brport {own} dynamic | grep -q 52:54:00:00:00:0a"));
    });
}
