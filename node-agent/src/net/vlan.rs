//! The VLANs of bridge ports, through netlink. All calls block.

use std::collections::BTreeMap;
use std::io;

use drover_types::Vlan;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_route::link::{
    AfSpecBridge, BridgeVlanInfo, BridgeVlanInfoFlags as Flags, LinkAttribute, LinkExtMask,
    LinkMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::netlink::Netlink;
use super::{index_of, read_attribute};

const ACCESS: Flags = Flags::Pvid.union(Flags::Untagged);

/// A port's VLANs, as the kernel lists them: single ones, and the two ends of each range.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Membership(Vec<BridgeVlanInfo>);

impl Membership {
    /// The VLAN that a port is given when it joins this bridge.
    pub(super) fn initial(bridge: &str) -> Self {
        let vid =
            read_attribute(bridge, "bridge/default_pvid").parse().ok().filter(|vid| *vid != 0);
        Self(Vec::from_iter(vid.map(|vid| BridgeVlanInfo::new(ACCESS, vid))))
    }

    /// Whether the port is an untagged member of this VLAN, and of no other.
    pub(super) fn is_only(&self, vlan: Vlan) -> bool {
        matches!(self.0[..], [only] if only.vid == vlan.id() && only.flags.contains(ACCESS))
    }

    /// Whether the port receives this VLAN's frames without a tag.
    pub(super) fn is_untagged(&self, vlan: Vlan) -> bool {
        self.0.iter().any(|info| info.vid == vlan.id() && info.flags.contains(Flags::Untagged))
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
    let filter = LinkAttribute::ExtMask(LinkExtMask::BrVlanCompressed);
    let links =
        Netlink::open()?.request(RouteNetlinkMessage::GetLink(link(0, filter)), NLM_F_DUMP)?;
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
    let links = links.into_iter().filter_map(|message| match message {
        RouteNetlinkMessage::NewLink(link) => Some(link),
        _ => None,
    });
    // A driver with a switch of its own lists its port a second time, without VLANs.
    Ok(links.map(entry).filter(|(_, vlans)| !vlans.0.is_empty()).collect())
}

/// Takes a port out of its `current` VLANs, and makes it an untagged member of `vlan`.
pub(super) fn isolate(port: &str, current: &Membership, vlan: Vlan) -> io::Result<()> {
    let (netlink, index) = (Netlink::open()?, index_of(port)?);
    let with = |infos: &[BridgeVlanInfo]| {
        let infos = infos.iter().copied().map(AfSpecBridge::VlanInfo);
        link(index, LinkAttribute::AfSpecBridge(infos.collect()))
    };
    if !current.0.is_empty() {
        netlink.request(RouteNetlinkMessage::DelLink(with(&current.0)), NLM_F_ACK)?;
    }
    let access = BridgeVlanInfo::new(ACCESS, vlan.id());
    netlink.request(RouteNetlinkMessage::SetLink(with(&[access])), NLM_F_ACK).map(drop)
}

fn link(index: u32, attribute: LinkAttribute) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.interface_family = AddressFamily::Bridge;
    message.header.index = index;
    message.attributes.push(attribute);
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trunk_contains_its_ranges() {
        let infos =
            [(1, ACCESS), (100, Flags::RangeBegin), (199, Flags::RangeEnd), (300, Flags::empty())];
        let trunk = Membership(infos.map(|(vid, flags)| BridgeVlanInfo::new(flags, vid)).into());
        let vlan = |id| Vlan::optional(id).unwrap().unwrap();
        assert!([1, 100, 150, 199, 300].into_iter().all(|id| trunk.contains(vlan(id))));
        assert!([2, 99, 200, 301].into_iter().all(|id| !trunk.contains(vlan(id))));
        assert!(!trunk.is_only(vlan(1)) && Membership(trunk.0[..1].into()).is_only(vlan(1)));
    }
}
