//! Domains that move to the same node, and are placed as one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use drover_types::{DomainId, NodeId};

use super::place::PlaceOptions;
use super::rules::Rules;
use super::view::{ClusterView, DomainView, PoolNeeds, Resources};

/// A domain and its id.
pub type Member<'a> = (&'a DomainId, &'a DomainView);

/// One or more domains of one node.
#[derive(Clone, Debug)]
pub struct Unit<'a>(pub Vec<Member<'a>>);

impl<'a> Unit<'a> {
    /// The domain, followed by those that hard affinity rules tie to it. `projected` tells which
    /// members of a group are still on its node only.
    #[must_use]
    pub fn of(
        domains: &'a BTreeMap<DomainId, DomainView>,
        projected: &ClusterView,
        first: Member<'a>,
    ) -> Self {
        let mut unit = Self(vec![first]);
        unit.add_affinity_groups(domains, projected);
        unit
    }

    pub(super) fn add_affinity_groups(
        &mut self,
        domains: &'a BTreeMap<DomainId, DomainView>,
        projected: &ClusterView,
    ) {
        let (mut next, mut seen) = (0, BTreeSet::new());
        while let Some(&(_, domain)) = self.0.get(next) {
            next += 1;
            let groups = domain.rules.iter().flat_map(|rules| rules.affinity_groups());
            let groups = groups.filter(|group| seen.insert(*group));
            for (id, at) in groups.filter_map(|group| projected.groups.get(group)).flatten() {
                if at.iter().eq(&domain.node) && self.0.iter().all(|(known, _)| *known != id) {
                    self.0.extend(domains.get_key_value(id));
                }
            }
        }
    }

    /// The sum of the members' vCPUs and memory.
    #[must_use]
    pub fn needs(&self) -> Resources {
        self.0.iter().fold(Resources::default(), |sum, (_, domain)| sum.plus(domain.needs))
    }

    /// The options that find a node for all members.
    #[must_use]
    pub fn place_options(&self, projected: &ClusterView) -> PlaceOptions {
        let mut each = self.0.iter().map(|(_, domain)| member_options(domain));
        let mut all = each.next().unwrap_or_default();
        if self.0.len() == 1 {
            return all;
        }
        let add = |sum: &mut PoolNeeds, more: PoolNeeds| {
            more.into_iter().for_each(|(pool, bytes)| *sum.entry(pool).or_default() += bytes);
        };
        let mut origin = all.origin.take().unwrap_or_default();
        let mut rules = Vec::from_iter(all.rules.take());
        for other in each {
            add(&mut all.disks, other.disks);
            add(&mut all.data, other.data);
            all.load += other.load;
            all.excluded.extend(other.excluded);
            origin.live |= other.origin.as_ref().is_some_and(|other| other.live);
            origin.shared.extend(other.origin.into_iter().flat_map(|other| other.shared));
            rules.extend(other.rules);
        }
        origin.replica = None;
        for (id, node) in &projected.nodes {
            if let Some(why) = rules.iter().find_map(|rules| rules.forbid(projected, id, node)) {
                all.excluded.entry(id.clone()).or_insert(why);
            }
        }
        let location = rules.iter().find_map(|rules| rules.location.clone());
        let rules = Some(Arc::new(Rules { location, ..Rules::default() }));
        PlaceOptions { origin: Some(origin), rules, ..all }
    }

    /// Counts the members on their new node, and takes their load from the old one. Their capacity
    /// there stays allocated, because it is free only after the migrations.
    pub(super) fn allocate(&self, projected: &mut ClusterView, to: &NodeId) {
        for (_, domain) in &self.0 {
            projected.allocate(to, domain.needs, &member_options(domain));
            if let Some(from) = domain.node.as_ref().and_then(|id| projected.nodes.get_mut(id)) {
                from.load.measured -= domain.load;
            }
        }
    }

    /// A message suffix that names the members other than `id`; empty if there are none.
    #[must_use]
    pub fn companions_of(&self, id: &DomainId) -> String {
        let others = self.0.iter().filter(|(other, _)| *other != id).map(|(id, _)| id.name());
        match super::listed(others, 3, ", ") {
            names if names.is_empty() => names,
            names => format!("; moves together with {names}"),
        }
    }
}

/// The options for one member of a unit, whom the other members do not hold back.
#[must_use]
pub fn member_options(domain: &DomainView) -> PlaceOptions {
    let mut options = domain.place_options();
    if let (Some(rules), Some(from)) = (&mut options.rules, &domain.node) {
        *rules = rules.leaving(from);
    }
    options
}

/// Splits a node's domains into the units that an optional move keeps intact: affinity groups, and
/// the domains of each network whose subnets arrive at one node.
pub(super) fn units<'a>(view: &'a ClusterView, on_node: &[Member<'a>]) -> Vec<Unit<'a>> {
    let network = |domain: &'a DomainView| domain.subnets.as_ref().map(|one| &one.network);
    let mut taken: BTreeSet<&DomainId> = BTreeSet::new();
    let mut units = Vec::new();
    for &first in on_node {
        if taken.contains(first.0) {
            continue;
        }
        let (mut unit, mut size) = (Unit(vec![first]), 0);
        while size < unit.0.len() {
            size = unit.0.len();
            unit.add_affinity_groups(&view.domains, view);
            taken.extend(unit.0.iter().map(|(id, _)| *id));
            let networks: BTreeSet<_> = unit.0.iter().filter_map(|one| network(one.1)).collect();
            let same =
                on_node.iter().take_while(|_| !networks.is_empty()).filter(|(id, domain)| {
                    !taken.contains(id) && network(domain).is_some_and(|id| networks.contains(id))
                });
            unit.0.extend(same);
        }
        units.push(unit);
    }
    units
}
