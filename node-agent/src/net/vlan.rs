//! The VLANs of bridge ports, through netlink. All calls block.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use drover_types::Vlan;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::link::{
    AfSpecBridge, BridgeVlanInfo, BridgeVlanInfoFlags as Flags, LinkAttribute, LinkExtentMask,
    LinkMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use super::{index_of, read_attribute};

const TIMEOUT: Duration = Duration::from_secs(10);
const ACCESS: Flags = Flags::Pvid.union(Flags::Untagged);

/// A port's VLANs, as the kernel lists them: single ones, and the two ends of each range.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Membership(Vec<BridgeVlanInfo>);

impl Membership {
    /// The VLAN that a port is given when it joins this bridge.
    pub(super) fn initial(bridge: &str) -> Self {
        let vid =
            read_attribute(bridge, "bridge/default_pvid").parse().ok().filter(|vid| *vid != 0);
        Self(Vec::from_iter(vid.map(|vid| BridgeVlanInfo { flags: ACCESS, vid })))
    }

    /// Whether the port is an untagged member of this VLAN, and of no other.
    pub(super) fn is_only(&self, vlan: Vlan) -> bool {
        matches!(self.0[..], [only] if only.vid == vlan.id() && only.flags.contains(ACCESS))
    }

    pub(super) fn contains(&self, vlan: Vlan) -> bool {
        let spans = |ends: &[BridgeVlanInfo]| {
            ends[0].flags.contains(Flags::RangeBegin)
                && (ends[0].vid..=ends[1].vid).contains(&vlan.id())
        };
        self.0.iter().any(|info| info.vid == vlan.id()) || self.0.windows(2).any(spans)
    }
}

/// The VLANs of all bridges and their ports, by interface name.
pub(super) fn memberships() -> io::Result<BTreeMap<String, Membership>> {
    let filter = LinkAttribute::ExtMask(vec![LinkExtentMask::BrvlanCompressed]);
    let links = request(RouteNetlinkMessage::GetLink(link(0, filter)), NLM_F_DUMP)?;
    let entry = |link: LinkMessage| {
        let (mut name, mut vlans) = (String::new(), Vec::new());
        for attribute in link.attributes {
            match attribute {
                LinkAttribute::IfName(own) => name = own,
                LinkAttribute::AfSpecBridge(items) => {
                    vlans.extend(items.into_iter().filter_map(|item| match item {
                        AfSpecBridge::VlanInfo(info) => Some(info),
                        _ => None,
                    }));
                }
                _ => {}
            }
        }
        (name, Membership(vlans))
    };
    // A driver with a switch of its own lists its port a second time, without VLANs.
    Ok(links.into_iter().map(entry).filter(|(_, vlans)| !vlans.0.is_empty()).collect())
}

/// Takes a port out of its `current` VLANs, and makes it an untagged member of `vlan`.
pub(super) fn isolate(port: &str, current: &Membership, vlan: Vlan) -> io::Result<()> {
    let index = index_of(port)?;
    let with = |infos: &[BridgeVlanInfo]| {
        let infos = infos.iter().copied().map(AfSpecBridge::VlanInfo);
        link(index, LinkAttribute::AfSpecBridge(infos.collect()))
    };
    if !current.0.is_empty() {
        request(RouteNetlinkMessage::DelLink(with(&current.0)), NLM_F_ACK)?;
    }
    let access = BridgeVlanInfo { flags: ACCESS, vid: vlan.id() };
    request(RouteNetlinkMessage::SetLink(with(&[access])), NLM_F_ACK).map(drop)
}

fn link(index: u32, attribute: LinkAttribute) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.interface_family = AddressFamily::Bridge;
    message.header.index = index;
    message.attributes.push(attribute);
    message
}

/// Sends a request, and returns the links in its response.
fn request(message: RouteNetlinkMessage, flags: u16) -> io::Result<Vec<LinkMessage>> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send_to(&bytes, &SocketAddr::new(0, 0), 0)?;
    let mut links = Vec::new();
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while !rest.is_empty() {
            let answer = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest)
                .map_err(io::Error::other)?;
            rest =
                rest.get((answer.header.length as usize).next_multiple_of(4)..).unwrap_or_default();
            match answer.payload {
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(links),
                NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)) => {
                    links.push(link)
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trunk_contains_its_ranges() {
        let infos =
            [(1, ACCESS), (100, Flags::RangeBegin), (199, Flags::RangeEnd), (300, Flags::empty())];
        let trunk = Membership(infos.map(|(vid, flags)| BridgeVlanInfo { flags, vid }).into());
        let vlan = |id| Vlan::optional(id).unwrap().unwrap();
        assert!([1, 100, 150, 199, 300].into_iter().all(|id| trunk.contains(vlan(id))));
        assert!([2, 99, 200, 301].into_iter().all(|id| !trunk.contains(vlan(id))));
        assert!(!trunk.is_only(vlan(1)) && Membership(trunk.0[..1].into()).is_only(vlan(1)));
    }
}
