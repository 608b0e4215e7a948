//! Each port of the shared address has one holder (I9), whom the history names, and no VPS has the
//! forwards of another tenant (I8).

use std::collections::BTreeMap;

use drover_proto::Method as M;
use serde_json::{Value, json};

use super::Invariant::Isolation;
use super::{ensure, find_guest};
use crate::billing::items;
use crate::model::cluster::Cluster;
use crate::model::expected::{Customer, Model};

/// A request for the NAT network. It has four ranges, so they are soon reused.
pub(in crate::model) fn network() -> Value {
    json!({"network": {
        "name": "networks/nat",
        "mode": "NETWORK_MODE_ROUTED",
        "routing": {"upstream": "UPSTREAM_ON_LINK", "forwardSeconds": 1},
        "subnet": "100.64.0.0/24",
        "nat": {"addresses": ["203.0.113.7"], "firstPort": 61_000},
    }})
}

/// The port to which this customer, and no other, forwards.
pub(in crate::model) fn guest_port(customer: &Customer) -> u32 {
    8000 + customer.serial
}

pub(in crate::model) async fn check(cluster: &Cluster, model: &Model) {
    let mut holders = BTreeMap::new();
    for (name, vps) in &model.vpses {
        let Some((_, guest)) = find_guest(cluster, &vps.uid) else { continue };
        let spec = guest.spec();
        let Some(nic) = spec.interfaces.iter().find(|nic| nic.network == "networks/nat") else {
            continue;
        };
        let range = nic.nat.as_ref().unwrap();
        ensure!(Isolation, nic.addresses.contains(&range.private_address), "{name} has {range:?}");
        let ports = range.first_port..=range.last_port;
        for port in ports.clone() {
            let other = holders.insert(port, name);
            ensure!(Isolation, other.is_none(), "{name} and {other:?} both hold port {port}");
        }
        for forward in &spec.port_forwards {
            let is_own = forward.guest_port == guest_port(&vps.owner);
            ensure!(
                Isolation,
                is_own && ports.contains(&forward.public_port),
                "{name} has {forward:?}"
            );
        }
        let request = json!({"address": range.address, "port": range.last_port});
        let history = cluster.ok("admin", M::ListAddressHolders, request).await;
        let open = items(&history["holders"]).iter().filter(|one| one["endTime"].is_null());
        let is_named = open.map(|one| one["domainUid"].as_str()).eq([Some(vps.uid.as_str())]);
        ensure!(Isolation, is_named, "the ports of {name} have the history {history}");
    }
}
