//! The encryption of a private network whose guests run.

use drover_proto::agent::v1::Hello;
use drover_proto::v1::{Network, NetworkInterface, NetworkMode, Upstream};
use drover_types::{NetworkId, NodeId};

use super::site::{NODES, Site};
use crate::workflows::network;

/// The unencrypted network `inner`, with `p` on node `a` and `q` on `b`.
fn site() -> Site {
    let mut site = Site::new(Upstream::Bgp);
    let (bridge, mode) = (String::from("dvp7"), NetworkMode::Private.into());
    let (subnet, mtu) = ("10.7.0.0/24".into(), 1450);
    site.add_network(
        "inner",
        Network { bridge: bridge.clone(), mode, subnet, mtu, ..Network::default() },
    );
    for (id, node, address) in [("p", "a", "10.7.0.1"), ("q", "b", "10.7.0.2")] {
        let (network, addresses) = ("networks/inner".into(), vec![address.into()]);
        let nic = NetworkInterface {
            network,
            addresses,
            mtu,
            bridge: bridge.clone(),
            ..Default::default()
        };
        site.create_with(id, Some(node), nic).unwrap();
    }
    site
}

fn convert(site: &mut Site, encrypted: bool) -> Result<(), String> {
    let change = |stored: &Network| Ok(Network { encrypted, ..stored.clone() });
    let id = NetworkId::trusted("inner");
    site.sim
        .with(|cx| Ok((network::update(cx, &id, "", change)?, ())))
        .map_err(|why| why.to_string())
}

/// The encryption of the overlay on each node that has one.
fn overlays(site: &Site) -> Vec<bool> {
    let world = site.sim.world();
    let all = NODES.into_iter().flat_map(|node| world.overlays(&NodeId::trusted(node)).overlays);
    all.map(|overlay| overlay.encrypted).collect()
}

type Change = fn(&mut Hello);

/// The ways in which a node cannot carry the converted network, each with the words of its refusal.
const UNFIT: [(Change, &str); 2] = [
    (|hello| hello.tunnel.as_mut().unwrap().wireguard_key.clear(), "wireguard-tools"),
    (|hello| hello.features.retain(|name| name != "network-conversion"), "upgrade its agent"),
];

#[test]
fn a_network_is_converted_only_if_all_nodes_of_its_members_can_follow() {
    let mut site = site();
    site.copies_slowly = true;
    for node in ["b", "c"] {
        if node == "c" {
            site.sim.migrate("q", "c").unwrap();
        }
        for (change, words) in UNFIT {
            site.register(node, change);
            let refused = convert(&mut site, true).unwrap_err();
            assert!(
                refused.contains(&format!("nodes/{node} has domains/q")) && refused.contains(words),
                "{refused}"
            );
        }
        site.register(node, |_| {});
        site.sim.observe(node, |seen| seen.connected = false);
        assert!(convert(&mut site, true).unwrap_err().contains("is unreachable"));
        site.sim.observe(node, |seen| seen.connected = true);
    }
    assert_eq!(overlays(&site), [false; 3]);
    for encrypted in [true, false] {
        convert(&mut site, encrypted).unwrap();
        assert_eq!(overlays(&site), [encrypted; 3]);
    }
}

#[test]
fn the_guests_of_a_converted_network_avoid_nodes_that_cannot_carry_it() {
    let mut site = site();
    site.register("c", UNFIT[0].0);
    convert(&mut site, true).unwrap();
    for (change, words) in UNFIT {
        site.register("c", change);
        let refused = site.sim.migrate("q", "c").unwrap_err().to_string();
        assert!(refused.contains(words), "{refused}");
    }
    site.register("c", |_| {});
    site.sim.migrate("q", "c").unwrap();
}
