//! Placement rules: a location, required node labels, and affinity or anti-affinity within groups of
//! domains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use drover_proto::v1::{DomainSpec, GroupRule, PlacementRules};
use drover_types::StablePhrase::OutsideLocation;
use drover_types::{DomainId, LocationId, NodeId};

use super::view::{ClusterView, NodeView};

/// The current and destination nodes of each domain in a group.
pub type Group = BTreeMap<DomainId, BTreeSet<NodeId>>;

/// The rules of one domain.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rules {
    /// The domain itself, which is ignored when its groups are checked.
    pub domain: Option<DomainId>,
    /// The rules.
    pub rules: PlacementRules,
    /// The id of the location that the domain must be in.
    pub location: Option<String>,
    /// The members of its hard affinity groups on this node are leaving it too, and do not bind it.
    pub leaves: Option<NodeId>,
}

impl Rules {
    /// The rules of a domain; `None` if it can be on any node.
    #[must_use]
    pub fn new(
        domain: &DomainId,
        rules: Option<&PlacementRules>,
        location: Option<&str>,
    ) -> Option<Arc<Self>> {
        (rules.is_some() || location.is_some()).then(|| {
            Arc::new(Self {
                domain: Some(domain.clone()),
                rules: rules.cloned().unwrap_or_default(),
                location: location.map(str::to_owned),
                leaves: None,
            })
        })
    }

    /// The rules that a domain's specification states.
    #[must_use]
    pub fn of_spec(domain: &DomainId, spec: &DomainSpec) -> Option<Arc<Self>> {
        Self::new(domain, spec.placement.as_ref(), LocationId::in_name(&spec.location))
    }

    /// These rules for a move from `node` that the domain's affinity groups make together.
    #[must_use]
    pub fn leaving(&self, node: &NodeId) -> Arc<Self> {
        Arc::new(Self { leaves: Some(node.clone()), ..self.clone() })
    }

    /// The groups whose members must stay together.
    pub fn affinity_groups(&self) -> impl Iterator<Item = &String> {
        self.rules.groups.iter().filter(|rule| rule.together && !rule.soft).map(|rule| &rule.group)
    }

    /// The id of the required location, if the node is outside it.
    #[must_use]
    pub fn missed_location(&self, node: &NodeView) -> Option<&str> {
        self.location.as_deref().filter(|id| node.location() != Some(id))
    }

    /// Describes the first hard rule that this node would violate, if any.
    #[must_use]
    pub fn forbid(&self, view: &ClusterView, id: &NodeId, node: &NodeView) -> Option<String> {
        if let Some(location) = self.missed_location(node) {
            return Some(format!("{OutsideLocation}{location}"));
        }
        let lacks = |label: &&String| {
            let (key, value) = label.split_once('=').unwrap_or((label, ""));
            node.labels.get(key).is_none_or(|current| current != value)
        };
        if let Some(label) = self.rules.node_labels.iter().find(lacks) {
            return Some(format!("has no label {label}"));
        }
        let hard = self.rules.groups.iter().filter(|rule| !rule.soft);
        hard.filter_map(|rule| self.breaks(rule, view, id, node)).next()
    }

    /// Describes each soft rule that this node would violate.
    #[must_use]
    pub fn violated(&self, view: &ClusterView, id: &NodeId, node: &NodeView) -> Vec<String> {
        let soft = self.rules.groups.iter().filter(|rule| rule.soft);
        soft.filter_map(|rule| self.breaks(rule, view, id, node)).collect()
    }

    fn breaks(
        &self,
        rule: &GroupRule,
        view: &ClusterView,
        id: &NodeId,
        node: &NodeView,
    ) -> Option<String> {
        let zone = |id: &NodeId, node: &NodeView| match rule.node_label.as_str() {
            "" => Some(id.as_str().to_owned()),
            label => node.labels.get(label).cloned(),
        };
        let Some(here) = zone(id, node) else {
            return Some(format!(
                "has no label {}, which group {} requires",
                rule.node_label, rule.group
            ));
        };
        let others = view.groups.get(&rule.group).into_iter().flatten();
        let mut others = others.filter(|(domain, _)| Some(*domain) != self.domain.as_ref());
        let is_here = |at: &BTreeSet<NodeId>| {
            at.iter().any(|at| {
                view.nodes.get(at).and_then(|node| zone(at, node)).as_ref() == Some(&here)
            })
        };
        let place = match rule.node_label.as_str() {
            "" => "on this node".to_owned(),
            label => format!("on a node with {label}={here}"),
        };
        match rule.together {
            false => {
                let (other, _) = others.find(|(_, at)| is_here(at))?;
                Some(format!("anti-affinity: {} of group {} is {place}", other.name(), rule.group))
            }
            true => {
                let leaves = self.leaves.as_ref().filter(|_| !rule.soft);
                let binds = |at: &BTreeSet<NodeId>| at.iter().any(|at| Some(at) != leaves);
                let (other, _) = others.find(|(_, at)| binds(at) && !is_here(at))?;
                Some(format!("affinity: {} of group {} is not {place}", other.name(), rule.group))
            }
        }
    }

    /// Records the domain's new node in its groups.
    pub(super) fn note(&self, groups: &mut BTreeMap<String, Group>, to: &NodeId) {
        let Some(domain) = &self.domain else { return };
        for rule in &self.rules.groups {
            let group = groups.entry(rule.group.clone()).or_default();
            group.insert(domain.clone(), BTreeSet::from([to.clone()]));
        }
    }
}
