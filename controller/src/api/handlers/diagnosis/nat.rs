//! The checks of a domain that shares its IPv4 address.

use drover_proto::v1::{FirewallProtocol, NatRange, NodeState, Remedy};
use drover_types::{NetworkId, NodeId};

use super::network::entrances;
use super::rules::Probe;
use super::{ASK_PROVIDER, Facts, Outcome, error, passed, warning};
use crate::model::{DomainRecord, Observed, World, nat, subnets_node};

/// Whether the domain's shared address arrives at no working node.
pub(super) fn is_ingress_down(world: &World, observed: &Observed, domain: &DomainRecord) -> bool {
    let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    nics.filter(|nic| nic.nat.is_some()).any(|nic| {
        let row = world.networks.get(NetworkId::bare(&nic.network));
        row.and_then(|row| subnets_node(&row.value)).is_none_or(|id| {
            let seen = observed.nodes.get(&NodeId::trusted(id));
            world.node_state(id) != NodeState::Ready
                || seen.is_some_and(|seen| !seen.routing_error.is_empty())
        })
    })
}

pub(super) fn shared_address(facts: &Facts) -> Outcome {
    let NatRange { address, first_port, last_port, .. } =
        nat::range_of(facts.domain.spec.as_ref()?)?;
    if facts.is_ingress_down {
        let message = format!("The host that receives the shared address {address} has a fault.");
        return error(&message, ASK_PROVIDER);
    }
    if facts.is_nat_limited {
        let message = "In the last five minutes, new outgoing IPv4 connections were dropped because \
                       the server had too many.";
        let advice = "Look for programs that open many connections, or use IPv6 for them.";
        return warning(message, (advice, Remedy::OpenConsole));
    }
    passed(&format!("The server has the ports {first_port} to {last_port} of {address}."))
}

/// Looks for a forward from or to the probe's port. Also returns the probe as the firewalls see it.
pub(super) fn port_forward(facts: &Facts, probe: Probe) -> (Outcome, Probe) {
    let is_translated = probe.source.is_none_or(|ip| ip.is_ipv4())
        && entrances(facts, probe.source).iter().any(|(_, nic)| nic.nat.is_some());
    let spec = facts.domain.spec.as_ref().filter(|_| is_translated);
    let Some((spec, range)) = spec.zip(spec.and_then(nat::range_of)) else { return (None, probe) };
    let (address, port) = (&range.address, u32::from(probe.port));
    if probe.protocol == FirewallProtocol::Icmp {
        let message = format!("The shared address {address} does not answer ping.");
        return (warning(&message, ("Check a TCP port instead.", Remedy::Unspecified)), probe);
    }
    let mut all = nat::forwards_in_force(&facts.domain);
    all.retain(|forward| forward.udp == (probe.protocol == FirewallProtocol::Udp));
    let from = all.iter().find(|forward| forward.public_port == port);
    let Some(forward) = from.or_else(|| all.iter().find(|forward| forward.guest_port == port))
    else {
        let message = format!("The shared address {address} has no forward for {probe}.");
        let advice = "Add a port forward, and connect to its public port.";
        // The customer may be connecting to another of the server's addresses.
        let has_others = spec.interfaces.iter().flat_map(|nic| &nic.addresses).count() > 1
            || !facts.domain.floating_addresses.is_empty();
        let report = if has_others { warning } else { error };
        return (report(&message, (advice, Remedy::EditPortForwards)), probe);
    };
    let inside = Probe { port: forward.guest_port.try_into().unwrap_or_default(), ..probe };
    let message =
        format!("Port {} of {address} leads to the server's {inside}.", forward.public_port);
    (passed(&message), inside)
}
