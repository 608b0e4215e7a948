//! The rules in force on each interface of a domain.
//!
//! A node's desired state, the API's responses and the diagnosis all come from
//! [`World::interface_firewalls`], so what is shown is what is enforced.

use drover_proto::agent::v1::{AssignedInterface, ClosedRanges};
use drover_proto::v1::{Firewall, FirewallRule, InterfaceFirewall, Network, NetworkInterface};
use drover_types::{ManagedBridge, SharedFirewallId};

use super::open_ranges::open_ranges;
use super::{DomainRecord, World};

impl World {
    /// The rules of each interface, in the order of the specification.
    pub(crate) fn interface_firewalls(&self, domain: &DomainRecord) -> Vec<InterfaceFirewall> {
        let Some(spec) = &domain.spec else { return Vec::new() };
        let shared = self.firewalls_of(domain);
        let of_interface = |(nic, index): (&NetworkInterface, u32)| {
            let (mut firewall, mut shared_firewalls) = (spec.firewall.clone(), Vec::new());
            if !shared.is_empty() && !ManagedBridge::is_private(&nic.bridge) {
                self.merge_firewalls(domain, &mut firewall);
                shared_firewalls
                    .extend(shared.iter().map(|row| SharedFirewallId::name_of(&row.value.id)));
            }
            let Firewall { incoming, outgoing, rules, .. } = firewall.unwrap_or_default();
            // An address from another network does not escape that network's rules.
            let networks = self.networks_of(domain, nic, index);
            let provider_rules = self.provider_rules(domain, &networks);
            let exceptions = open_ranges(nic, &networks, &provider_rules);
            InterfaceFirewall {
                mac: nic.mac.clone(),
                incoming,
                outgoing,
                rules,
                shared_firewalls,
                provider_rules,
                allow_any_source: self
                    .network(&nic.network)
                    .is_some_and(|own| own.allow_any_source),
                private_ranges_closed: exceptions.is_some(),
                private_range_exceptions: exceptions.unwrap_or_default(),
            }
        };
        spec.interfaces.iter().zip(0..).map(of_interface).collect()
    }

    /// The networks from which the interface has addresses, its own first.
    fn networks_of(
        &self,
        domain: &DomainRecord,
        nic: &NetworkInterface,
        index: u32,
    ) -> Vec<&Network> {
        let floating = domain.floating_addresses.iter().filter(|held| held.interface == index);
        let others = nic.from_other_networks.iter().map(|other| &other.network);
        let others = others.chain(floating.map(|held| &held.network));
        let mut networks = Vec::from_iter(self.network(&nic.network));
        for other in others.filter_map(|name| self.network(name)) {
            if networks.iter().all(|known| known.name != other.name) {
                networks.push(other);
            }
        }
        networks
    }

    /// The rules of the domain, its plan and the interface's networks, in this order.
    fn provider_rules(&self, domain: &DomainRecord, networks: &[&Network]) -> Vec<FirewallRule> {
        let own = domain.spec.iter().flat_map(|spec| &spec.provider_rules);
        let of_plan = self.sales.plan_of(domain).and_then(|plan| plan.provider_rules.as_ref());
        let of_networks = networks.iter().flat_map(|network| &network.provider_rules);
        own.chain(of_plan)
            .chain(of_networks)
            .flat_map(|layer| layer.rules.iter().cloned())
            .collect()
    }

    /// The settings that the domain's interfaces get from their networks, its plan and its firewalls.
    pub(crate) fn assigned_interfaces(&self, domain: &DomainRecord) -> Vec<AssignedInterface> {
        let Some(spec) = &domain.spec else { return Vec::new() };
        // The assignment's specification has this firewall, so only a different one is sent.
        let mut common = spec.firewall.clone();
        self.merge_firewalls(domain, &mut common);
        let common = common.unwrap_or_default();
        let assigned = |((nic, applied), index): ((&NetworkInterface, InterfaceFirewall), u32)| {
            let InterfaceFirewall { incoming, outgoing, rules, provider_rules, .. } = applied;
            let is_common =
                (incoming, outgoing, &rules) == (common.incoming, common.outgoing, &common.rules);
            let network = self.network(&nic.network);
            let floating = domain.floating_addresses.iter().filter(|held| held.interface == index);
            let exceptions = applied.private_range_exceptions;
            AssignedInterface {
                closed_ranges: applied.private_ranges_closed.then_some(ClosedRanges { exceptions }),
                dhcp: network.is_some_and(|network| network.dhcp),
                provider_rules,
                floating_addresses: floating.map(|held| held.address.clone()).collect(),
                allow_any_source: applied.allow_any_source,
                firewall: (!is_common).then_some(Firewall { incoming, outgoing, rules, ..common }),
            }
        };
        let interfaces = spec.interfaces.iter().zip(self.interface_firewalls(domain));
        let all: Vec<_> = interfaces.zip(0..).map(assigned).collect();
        if all.iter().all(|nic| *nic == AssignedInterface::default()) { Vec::new() } else { all }
    }
}
