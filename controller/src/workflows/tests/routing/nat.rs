//! The routes of shared addresses, and the moves of their ingress.

use drover_proto::v1::{DomainSpec, GuestSystem, NatSettings, PortForward};

use super::*;
use crate::model::{DomainRecord, nat};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::network::{Addressing, port_forwards};

const MOVABLE: [Upstream; 3] = [Upstream::Failover, Upstream::Bgp, Upstream::OnLink];

fn with_nat(stored: Network, ports_per_domain: u32) -> Network {
    let addresses = vec!["203.0.113.7".into(), "203.0.113.9".into()];
    Network {
        subnet: "100.64.0.0/16".into(),
        nat: Some(NatSettings { addresses, first_port: 10_000, ports_per_domain }),
        ..stored
    }
}

fn create(site: &mut Site, id: &str, node: &str) -> Result<(), Refusal> {
    let mut nic = NetworkInterface { network: "networks/net".into(), ..Default::default() };
    Addressing::new(&site.sim.context(&site.sim.world())).interface("", &mut nic)?;
    site.create_with(id, Some(node), nic)
}

/// The domains `p` on node `a`, which is the ingress, and `q` on `b` share an address.
fn shared(upstream: Upstream) -> Site {
    let mut site = Site::new(upstream);
    site.allow_forwarding();
    site.add_network("net", with_nat(site.network().network.unwrap(), 1000));
    site.until(|site| site.subnets_node() == "nodes/a");
    create(&mut site, "p", "a").unwrap();
    create(&mut site, "q", "b").unwrap();
    site
}

#[test]
fn ranges_follow_each_other_through_the_shared_addresses() {
    for size in [20, 1000, 55_536] {
        let network = with_nat(Network::default(), size);
        let private = (0..8000).map(|index| format!("100.64.{}.{}", index / 256, index % 256));
        let ranges: Vec<_> = private.filter_map(|own| nat::range_in(&network, &own)).collect();
        assert_eq!(ranges.len(), 2 * (55_536 / size) as usize);
        assert!(ranges.iter().all(|own| own.last_port <= 65_535 && nat::port_count(own) == size));
        assert!(ranges.is_sorted_by(|a, b| (&a.address, a.last_port) < (&b.address, b.first_port)));
    }
}

#[test]
fn forwards_follow_the_range_the_guest_system_and_rescue_mode() {
    let range = nat::range_in(&with_nat(Network::default(), 1000), "100.64.0.2");
    let tcp = |public_port, guest_port| PortForward { public_port, guest_port, udp: false };
    let mut spec = DomainSpec {
        interfaces: vec![NetworkInterface { nat: range.map(Box::new), ..Default::default() }],
        port_forwards: vec![tcp(15_005, 22), tcp(10_007, 3389)],
        ..DomainSpec::default()
    };
    let linux = [tcp(11_000, 22), tcp(11_007, 3389)];
    assert_eq!(nat::forwards(&spec), linux);
    spec.set_guest_system(GuestSystem::Windows);
    assert_eq!(nat::forwards(&spec), [tcp(11_000, 3389), tcp(11_005, 22)]);
    let rescued = DomainRecord { spec: Some(spec), rescue_image: "r".into(), ..Default::default() };
    assert_eq!(nat::forwards_in_force(&rescued), [tcp(11_000, 22)]);
}

#[test]
fn the_ingress_announces_the_shared_address_and_each_owner_its_ipv6_prefix() {
    let mut site = shared(Upstream::OnLink);
    change_network(&mut site, "net", |stored| Network {
        ipv6_subnet: "2001:db8::/64".into(),
        ..stored
    });
    create(&mut site, "r", "b").unwrap();
    assert_eq!(
        NODES.map(|node| shown(&site, node, "r")),
        ["Remote b 203.0.113.7/32 OnLink", "Local 203.0.113.7/32 via a 2001:db8::1/128 OnLink", ""]
    );
    site.sim.migrate("q", "c").unwrap();
    assert_eq!(shown(&site, "c", "q"), "Arriving b 203.0.113.7/32 via a");
    let mapping = only_route(&site, "c").nat.unwrap();
    assert_eq!((mapping.private_address.as_str(), mapping.last_port), ("100.64.0.2", 11_999));
    assert_eq!((mapping.forwards[0].public_port, mapping.forwards[0].guest_port), (11_000, 22));
    assert_eq!(mapping.source_agent_address, site.sim.node("b").address);
}

#[test]
fn guests_stay_reachable_while_their_ingress_is_drained() {
    for (upstream, seed) in MOVABLE.into_iter().cycle().zip(0..9) {
        let mut site = shared(upstream);
        site.seed = seed;
        let drain = site.drain("a");
        assert_eq!(site.finish(&drain).state(), OperationState::Succeeded, "{upstream:?}");
        assert_ne!(site.subnets_node(), "nodes/a");
        assert_eq!(site.sim.level("a").routes, []);
    }
    let mut site = shared(Upstream::Static);
    let drain = site.drain("a");
    assert!(site.finish(&drain).error.unwrap().message.contains("--node NODE"));
}

#[test]
fn the_ingress_leaves_a_lost_node_and_restarted_guests_keep_their_ports() {
    for upstream in MOVABLE {
        let mut site = shared(upstream);
        let before = site.sim.domain("p").spec.unwrap().interfaces;
        site.lose("a");
        site.until(|site| site.subnets_node() == "nodes/b");
        assert_eq!(findings(&site, "b").contains("answer ARP"), upstream == Upstream::OnLink);
        site.declare_dead("a");
        site.until(|site| site.sim.domain("p").node != "a" && site.network().forwarders.is_empty());
        assert_eq!(site.sim.domain("p").spec.unwrap().interfaces, before);
        let routes = site.sim.level("b").routes.into_iter();
        let mut ports: Vec<_> = routes.map(|route| route.nat.unwrap().first_port).collect();
        ports.sort_unstable();
        assert_eq!(ports, [10_000, 11_000], "{upstream:?}");
    }
}

#[test]
fn an_operator_moves_the_ingress_without_a_gap() {
    let mut site = shared(Upstream::Bgp);
    change_network(&mut site, "net", |mut stored| {
        stored.routing.as_mut().unwrap().node = "nodes/c".into();
        stored
    });
    let [old, new] = ["a", "c"].map(|node| site.sim.level(node).routes[0].prefixes[0].clone());
    assert!(old.announce == new.announce && old.held_since_seconds < new.held_since_seconds);
    site.until(|site| site.network().forwarders.is_empty());
    assert_eq!(shown(&site, "a", "p"), "Local 203.0.113.7/32 via c");
}

#[test]
fn the_hook_brings_an_added_address_to_the_ingress() {
    let mut site = shared(Upstream::Failover);
    change_network(&mut site, "net", |mut stored| {
        stored.nat.as_mut().unwrap().addresses.push("203.0.113.1".into());
        stored
    });
    site.until(|site| site.calls.len() == 1);
    let moved = crate::model::subnets(&site.network());
    assert_eq!(moved, ["203.0.113.7/32", "203.0.113.9/32", "203.0.113.1/32"]);
}

#[test]
fn an_older_agent_gets_neither_a_guest_nor_the_ingress() {
    let mut site = shared(Upstream::OnLink);
    site.register("c", |hello| hello.features.clear());
    let refused = create(&mut site, "r", "c").unwrap_err().to_string();
    assert!(refused.contains("upgrade its agent"), "{refused}");
    site.lose("b");
    site.lose("a");
    site.wait(5);
    assert_eq!(site.subnets_node(), "nodes/a");
    assert!(findings(&site, "c").contains("which is not READY"));
}

#[test]
fn a_network_that_a_restore_has_lost_returns_only_with_the_same_ranges() {
    let mut site = shared(Upstream::Bgp);
    let (id, stored) = (NetworkId::trusted("net"), site.network().network.unwrap());
    assert!(site.sim.commit(&Txn::new().delete::<NetworkRecord>("net")));
    assert_eq!(only_route(&site, "b").nat.unwrap().first_port, 11_000);
    let mut create = |size| {
        site.sim.with(|cx| Ok((network::create(cx, &id, &with_nat(stored.clone(), size))?, ())))
    };
    assert!(create(500).unwrap_err().to_string().contains("domains/p has its ports 10000-10999"));
    create(1000).unwrap();
}

#[test]
fn a_shared_address_is_not_allocated_after_a_restore_has_lost_its_network() {
    let mut site = shared(Upstream::Bgp);
    let stored = site.network().network.unwrap();
    assert!(site.sim.commit(&Txn::new().delete::<NetworkRecord>("net")));
    site.add_network("old", Network { subnet: "203.0.113.0/24".into(), nat: None, ..stored });
    let world = site.sim.world();
    let cx = site.sim.context(&world);
    let mut addressing = Addressing::new(&cx);
    let mut allocate = |addresses| {
        let mut nic =
            NetworkInterface { network: "networks/old".into(), addresses, ..Default::default() };
        addressing.interface("", &mut nic).map(|()| nic.addresses)
    };
    assert!((0..9).all(|_| allocate(Vec::new()).unwrap() != ["203.0.113.7"]));
    assert!(allocate(vec!["203.0.113.7".into()]).unwrap_err().to_string().contains("behind NAT"));
}

#[test]
fn the_address_of_an_uplink_cannot_be_shared() {
    let mut site = Site::new(Upstream::OnLink);
    site.register("c", |hello| hello.uplink_addresses = vec!["203.0.113.7".into()]);
    let new = with_nat(site.network().network.unwrap(), 1000);
    assert!(site.sim.commit(&Txn::new().delete::<NetworkRecord>("net")));
    let created =
        site.sim.with(|cx| Ok((network::create(cx, &NetworkId::trusted("net"), &new)?, ())));
    assert!(created.unwrap_err().to_string().contains("an uplink of nodes/c"));
}

#[test]
fn doctor_names_a_guest_at_its_connection_limit() {
    let mut site = shared(Upstream::Bgp);
    let uid = site.sim.domain("q").uid;
    site.sim.observe("b", |seen| seen.nat_limited_domains = [uid].into());
    assert!(findings(&site, "b").contains("outgoing connections of domains/q"));
    site.wait(1);
    assert_eq!(findings(&site, "b"), "");
}

#[test]
fn a_port_of_the_range_is_forwarded_under_its_own_number() {
    let mut site = shared(Upstream::OnLink);
    let add =
        [11_500, 80].map(|guest_port| PortForward { guest_port, ..Default::default() }).into();
    let request = drover_proto::v1::UpdatePortForwardsRequest { add, ..Default::default() };
    let id = drover_types::DomainId::trusted("q");
    let added = site.sim.with(|cx| port_forwards::update(cx, &id, &request)).unwrap().added;
    assert_eq!([added[0].public_port, added[1].public_port], [11_500, 11_001]);
}
