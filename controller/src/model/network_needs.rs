//! The networks and network features that a domain needs on a node.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{
    Contract, DomainSpec, FirewallProtocol, FirewallRule, Network, NetworkInterface, NetworkMode,
    Plan, ProviderRules, Upstream,
};
use drover_types::{DomainId, ManagedBridge, NetworkId, NodeId};

use super::agent_feature::AgentFeature;
use super::{
    AddressUser, DomainRecord, NodeObservation, NodeRecord, Observed, World, network_pools,
    private_mtu,
};

/// One segment that a node must be connected to.
#[derive(Clone, Debug, Default, PartialEq)]
struct Attachment<'a> {
    /// Empty for an interface without a network.
    network: &'a str,
    bridge: &'a str,
    has_vlan: bool,
    node_labels: &'a [String],
    encrypted: bool,
    /// The network's subnets follow its domains by the failover hook.
    needs_hook: bool,
    /// The only node that may run the domains of a STATIC network, as `nodes/{id}`.
    only_node: Option<&'a str>,
}

/// The networks that a domain requires of a node.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct NetworkNeeds<'a> {
    attachments: Vec<Attachment<'a>>,
    /// An agent without network version 1 would ignore a setting.
    newer_agent: bool,
    has_floating_addresses: bool,
    is_isolated: bool,
    has_nat: bool,
    has_routes: bool,
    has_metadata: bool,
    /// A private network may have been encrypted after its guests got their MTU. An older agent would
    /// drop their largest packets.
    may_be_converted: bool,
}

impl<'a> NetworkNeeds<'a> {
    /// The needs of a specification. A bridge that an interface names itself is not included: an
    /// operator may create it later.
    pub(crate) fn of_spec(world: &'a World, spec: &'a DomainSpec, plan: Option<&Plan>) -> Self {
        let newer_agent = has_newer_network_fields(spec)
            || has_rules(plan.and_then(|plan| plan.provider_rules.as_ref()));
        let mut needs =
            Self { newer_agent, has_nat: super::nat::range_of(spec).is_some(), ..Self::default() };
        needs.has_metadata =
            world.metadata_address.is_some() && spec.labels.contains_key(super::TENANT_LABEL);
        for nic in &spec.interfaces {
            if let Some(network) = world.network(&nic.network) {
                needs.add(network);
                needs.may_be_converted |= network.encrypted
                    && network.update_time.is_some()
                    && nic.mtu.max(network.mtu) > private_mtu(true);
            } else if nic.vlan != 0 {
                needs.add_bridge(nic);
            }
            let others = nic.from_other_networks.iter();
            let others = others.filter_map(|other| world.network(&other.network));
            others.for_each(|network| needs.add(network));
        }
        needs
    }

    /// Adds the needs of a domain's contract.
    pub(crate) fn with_contract(self, contract: Option<&Contract>) -> Self {
        Self { is_isolated: contract.is_some_and(|contract| contract.isolation.is_some()), ..self }
    }

    /// The needs of one network's domains.
    pub(crate) fn of_network(network: &'a Network) -> Self {
        let mut needs = Self::default();
        needs.add(network);
        needs
    }

    /// The needs of a domain that has a node. They include the bridges that it uses there.
    pub(crate) fn of(world: &'a World, observed: &Observed, domain: &'a DomainRecord) -> Self {
        let Some(spec) = &domain.spec else { return Self::default() };
        let mut needs = Self::of_spec(world, spec, world.sales.plan_of(domain));
        let seen = observed.nodes.get(&domain.node_id());
        for nic in spec.interfaces.iter().filter(|nic| nic.network.is_empty() && nic.vlan == 0) {
            if seen.is_some_and(|seen| seen.bridge_mtus.contains_key(&nic.bridge)) {
                needs.add_bridge(nic);
            }
        }
        needs.has_floating_addresses = !domain.floating_addresses.is_empty();
        let floating = domain.floating_addresses.iter();
        floating
            .filter_map(|stored| world.network(&stored.network))
            .for_each(|stored| needs.add(stored));
        needs.with_contract(domain.contract.as_deref())
    }

    /// Why the domain cannot leave its node, with the remedy, if a STATIC network keeps it there.
    pub(crate) fn pinned_to(&self, node: &str) -> Option<String> {
        let is_here = |stored: &&Attachment<'_>| {
            stored.only_node.and_then(|name| NodeId::in_name(name)) == Some(node)
        };
        let network = self.attachments.iter().find(is_here)?.network;
        Some(format!(
            "the upstream router sends the subnets of the STATIC network {network} only to this \
             node: let it forward to other nodes with vpsctl network set {} --allow-forwarding true",
            NetworkId::bare(network)
        ))
    }

    fn add(&mut self, network: &'a Network) {
        self.newer_agent |=
            network.dhcp || network.vlan != 0 || has_rules(network.provider_rules.as_ref());
        self.has_nat |= network.nat.is_some();
        self.has_routes |= !network.routes.is_empty();
        self.attachments.push(Attachment::of(network));
    }

    fn add_bridge(&mut self, nic: &'a NetworkInterface) {
        let has_vlan = nic.vlan != 0;
        self.attachments.push(Attachment {
            bridge: &nic.bridge,
            has_vlan,
            ..Attachment::default()
        });
    }

    /// The needs that `before` does not have.
    pub(crate) fn beyond(mut self, before: &Self) -> Self {
        self.attachments.retain(|attachment| !before.attachments.contains(attachment));
        self.newer_agent &= !before.newer_agent;
        self.has_floating_addresses &= !before.has_floating_addresses;
        self.has_nat &= !before.has_nat;
        self.has_metadata &= !before.has_metadata;
        self.has_routes &= !before.has_routes;
        self.may_be_converted &= !before.may_be_converted;
        self.is_isolated &= !before.is_isolated;
        self
    }

    /// The nodes that do not meet the needs, each with the reason.
    pub(crate) fn excluded(&self, world: &World, observed: &Observed) -> BTreeMap<NodeId, String> {
        let nodes = world.nodes.iter().take_while(|_| *self != Self::default());
        nodes
            .filter_map(|(id, row)| Some((id.clone(), self.unmet_by(&row.value, observed)?)))
            .collect()
    }

    /// Why the node does not meet the needs.
    pub(crate) fn unmet_by(&self, node: &NodeRecord, observed: &Observed) -> Option<String> {
        if self.is_isolated && !AgentFeature::Isolation.is_on(node) {
            return Some(AgentFeature::Isolation.missing());
        }
        if self.has_nat && !AgentFeature::Nat.is_on(node) {
            return Some(AgentFeature::Nat.missing());
        }
        if self.has_metadata && !AgentFeature::Metadata.is_on(node) {
            return Some(AgentFeature::Metadata.missing());
        }
        if self.has_routes && !AgentFeature::GuestRoutes.is_on(node) {
            return Some(AgentFeature::GuestRoutes.missing());
        }
        if self.may_be_converted && !AgentFeature::NetworkConversion.is_on(node) {
            return Some(AgentFeature::NetworkConversion.missing());
        }
        if self.newer_agent && !AgentFeature::NetworkSettings.is_on(node) {
            return Some(AgentFeature::NetworkSettings.missing());
        }
        if self.has_floating_addresses && !AgentFeature::FloatingAddresses.is_on(node) {
            return Some(AgentFeature::FloatingAddresses.missing());
        }
        let seen = observed.nodes.get(&node.id()).map(AsRef::as_ref);
        self.attachments.iter().find_map(|attachment| {
            let why = attachment.unmet_by(node, seen)?;
            Some(match attachment.network {
                "" => why,
                network => format!("is not in {network}: it {why}"),
            })
        })
    }
}

impl<'a> Attachment<'a> {
    fn of(network: &'a Network) -> Self {
        let Network { name, bridge, vlan, node_labels, encrypted, .. } = network;
        let routing = network.routing.as_ref().filter(|_| network.mode() == NetworkMode::Routed);
        let fixed = routing.filter(|routing| {
            matches!(routing.upstream(), Upstream::Static | Upstream::Unspecified)
                && !routing.allow_forwarding
        });
        Self {
            network: name,
            bridge,
            has_vlan: *vlan != 0,
            node_labels,
            encrypted: *encrypted,
            needs_hook: routing.is_some_and(|routing| routing.upstream() == Upstream::Failover),
            only_node: fixed.map(|stored| stored.node.as_str()),
        }
    }

    /// The checks for a bridge that the agent creates when it is needed.
    fn managed_unmet_by(&self, node: &NodeRecord) -> Option<String> {
        if let Some(only) = self.only_node.filter(|only| NodeId::in_name(only) != Some(&node.id)) {
            let id = NetworkId::bare(self.network);
            return Some(format!(
                "does not receive the subnets, which arrive at {only}: allow other nodes with vpsctl \
                 network set {id} --allow-forwarding true"
            ));
        }
        let why = if !AgentFeature::Routing.is_on(node) {
            &AgentFeature::Routing.missing()
        } else if ManagedBridge::is_routed(self.bridge) && node.uplinks.is_empty() {
            "has no uplink: start its agent with --uplink"
        } else if self.needs_hook && !node.has_failover_hook {
            "has no failover hook: start its agent with --failover-hook"
        } else if self.encrypted
            && node.tunnel.as_ref().is_none_or(|end| end.wireguard_key.is_empty())
        {
            "cannot use WireGuard: install the wireguard-tools package on a kernel with WireGuard, and \
             restart its agent, or run vpsctl network set with --unencrypted"
        } else {
            return None;
        };
        Some(why.into())
    }

    fn unmet_by(&self, node: &NodeRecord, seen: Option<&NodeObservation>) -> Option<String> {
        let lacks = |label: &&String| {
            let (key, value) = label.split_once('=').unwrap_or((label, ""));
            node.labels.get(key).is_none_or(|stored| stored != value)
        };
        if let Some(label) = self.node_labels.iter().find(lacks) {
            return Some(format!("lacks the label {label}"));
        }
        if ManagedBridge::from_name(self.bridge).is_some() {
            return self.managed_unmet_by(node);
        }
        // Older agents report no bridges.
        let seen = seen.filter(|seen| !seen.bridge_mtus.is_empty())?;
        let bridge = if self.bridge.is_empty() { &node.default_bridge } else { self.bridge };
        if !bridge.is_empty() && !seen.bridge_mtus.contains_key(bridge) {
            return Some(format!("has no bridge {bridge}"));
        }
        let is_unfiltered = self.has_vlan && !seen.vlan_bridges.iter().any(|name| name == bridge);
        is_unfiltered.then(|| format!("does not filter VLANs on bridge {bridge}"))
    }
}

/// Whether the specification has fields of cluster version 11.
fn has_newer_network_fields(spec: &DomainSpec) -> bool {
    spec.provider_rules.is_some()
        || spec.interfaces.iter().any(|nic| nic.vlan != 0)
        || spec.firewall.iter().flat_map(|firewall| &firewall.rules).any(names_other_protocol)
}

/// Whether the rule has an `ip_protocol`. An older agent would apply it to all protocols.
fn names_other_protocol(rule: &FirewallRule) -> bool {
    rule.protocol() == FirewallProtocol::Other
}

fn has_rules(rules: Option<&ProviderRules>) -> bool {
    rules.is_some_and(|rules| !rules.rules.is_empty())
}

impl World {
    /// The network named `networks/{id}`.
    #[must_use]
    pub fn network(&self, name: &str) -> Option<&Network> {
        self.networks.get(NetworkId::in_name(name)?)?.value.network.as_ref()
    }

    /// The domains with an interface in the network: each has an address of its subnets.
    #[must_use]
    pub fn domains_in(&self, network: &Network) -> BTreeSet<&DomainId> {
        let numbers = network_pools(network).into_iter().map(|pool| pool.pool.subnet().addresses());
        let users =
            numbers.flat_map(|numbers| self.addresses.users_within(network.into(), numbers));
        let is_inside = |id: &&DomainId| {
            let spec = self.domains.get(*id).and_then(|row| row.value.spec.as_ref());
            spec.iter().flat_map(|spec| &spec.interfaces).any(|nic| {
                let mut others = nic.from_other_networks.iter();
                nic.network == network.name || others.any(|other| other.network == network.name)
            })
        };
        users.flatten().filter_map(AddressUser::domain).filter(is_inside).collect()
    }
}
