//! Announces a floating address that an interface in a bridged network has just got, so that the
//! router and other guests stop sending it to the previous holder.
//!
//! When a domain's isolation ends, all of its addresses are announced: it may have migrated while
//! its own announcements were dropped. The node's own bridge learns nothing from frames that the
//! node sends, so its forwarding entry is moved through netlink.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use drover_proto::agent::v1::{Assignment, assignment};
use drover_types::{MacAddress, ManagedBridge, Vlan};
use drover_vmm_api::announce::address_frame;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use tokio::task::JoinHandle;

use super::netlink::Netlink;
use super::{bridge_for, index_of, packet, tap_name, vlan};

/// Linux ignores an announcement that follows another change of the entry too closely.
const ROUNDS: u32 = 3;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HeldAddress {
    address: IpAddr,
    mac: [u8; 6],
    tap: String,
    bridge: String,
    vlan: Option<Vlan>,
}

/// The floating addresses of the node's domains, each with the task that announces it.
#[derive(Debug, Default)]
pub(crate) struct FloatingAnnouncer {
    tasks: BTreeMap<HeldAddress, JoinHandle<()>>,
    /// The uids of the domains that are or were isolated on this node.
    isolated: BTreeSet<String>,
}

impl FloatingAnnouncer {
    /// Announces the new addresses, and stops announcing those that are gone.
    pub(crate) fn update(&mut self, assignments: &[Assignment], default_bridge: &str) {
        let (was_isolated, mut current) = (std::mem::take(&mut self.isolated), BTreeSet::new());
        for domain in assignments {
            let includes_own = domain.isolated || was_isolated.contains(&domain.uid);
            self.isolated.extend(includes_own.then(|| domain.uid.clone()));
            current.extend(held_addresses(domain, includes_own, default_bridge));
        }
        self.tasks
            .extract_if(.., |known, _| !current.contains(known))
            .for_each(|(_, task)| task.abort());
        for address in current {
            self.tasks.entry(address.clone()).or_insert_with(|| tokio::spawn(announce(address)));
        }
    }

    /// The addresses that are or were announced.
    #[cfg(test)]
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.tasks.keys().map(|current| current.address).collect()
    }
}

/// During a migration, an announcement could draw the guest's traffic to the wrong node.
fn held_addresses(
    domain: &Assignment,
    includes_own: bool,
    default_bridge: &str,
) -> Vec<HeldAddress> {
    let is_owner = matches!(domain.role, Some(assignment::Role::Owner(_)));
    let spec =
        domain.spec.iter().filter(|_| is_owner && domain.outgoing.is_none() && !domain.isolated);
    let mut current = Vec::new();
    for (index, nic) in spec.flat_map(|spec| &spec.interfaces).enumerate() {
        let mac = nic.mac.parse::<MacAddress>().ok();
        let Some(mac) = mac.filter(|_| !ManagedBridge::is_routed(&nic.bridge)) else { continue };
        let floating = domain
            .interfaces
            .get(index)
            .into_iter()
            .flat_map(|current| &current.floating_addresses);
        let own = nic.addresses.iter().filter(|_| includes_own);
        let addresses = own.chain(floating).filter_map(|text| text.parse().ok());
        current.extend(addresses.map(|address| HeldAddress {
            address,
            mac: mac.bytes(),
            tap: tap_name(&domain.uid, index),
            bridge: bridge_for(nic, default_bridge).to_owned(),
            vlan: Vlan::optional(nic.vlan).unwrap_or_default(),
        }));
    }
    current
}

async fn announce(current: HeldAddress) {
    for _ in 0..ROUNDS {
        let own = current.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || send(&own)).await {
            tracing::warn!(address = %current.address, %error, "cannot announce an address");
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Makes the bridge learn the MAC address on the tap, as if the guest had sent a frame. After a
/// migration, the entry points to the uplink, and the bridge discards the frames that arrive there.
fn learn(current: &HeldAddress) -> io::Result<()> {
    // The tap may not exist yet.
    let Ok(index) = index_of(&current.tap) else { return Ok(()) };
    let mut entry = NeighbourMessage::default();
    let header = &mut entry.header;
    (header.family, header.ifindex) = (AddressFamily::Bridge, index);
    header.state = NeighbourState::Reachable;
    header.flags = NeighbourFlags::Controller | NeighbourFlags::Use;
    entry.attributes.push(NeighbourAttribute::LinkLayerAddress(current.mac.to_vec()));
    let message = RouteNetlinkMessage::NewNeighbour(entry);
    Netlink::open()?.request(message, NLM_F_ACK | NLM_F_CREATE).map(drop)
}

fn send(current: &HeldAddress) -> io::Result<()> {
    if let Err(error) = learn(current) {
        tracing::warn!(tap = %current.tap, %error, "cannot update the bridge's forwarding entry");
    }
    let frame = address_frame(MacAddress::from_bytes(current.mac), current.address);
    let Some(vlan) = current.vlan else { return packet::send(&current.bridge, &frame) };
    // The bridge itself is not a member of the VLAN, so each port gets its own copy.
    let tagged = [&frame[..12], &[0x81, 0], &vlan.id().to_be_bytes(), &frame[12..]].concat();
    let memberships = vlan::memberships()?;
    for port in super::ports_of(&current.bridge) {
        if let Some(vlans) = memberships.get(&port).filter(|vlans| vlans.contains(vlan)) {
            // The tap of a stopped domain is down.
            let _ = packet::send(&port, if vlans.is_untagged(vlan) { &frame } else { &tagged });
        }
    }
    Ok(())
}
