//! The placement flags of `domain create` and `domain set`.

use clap::Args;
use drover_proto::v1::{GroupRule, PlacementRules};

use crate::parse;

#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Placement")]
pub(crate) struct PlacementArgs {
    /// Only nodes with this label, KEY=VALUE; may be repeated, and all must match
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::node_label)]
    pub(crate) node_label: Vec<String>,
    /// Anti-affinity: avoid nodes with other domains of this group. May be
    /// repeated
    ///
    /// by=rack spreads the group over different values of the node label rack. soft makes the rule
    /// a preference instead of a requirement.
    #[arg(long, value_name = "GROUP[,by=LABEL][,soft]", value_parser = parse::group_apart)]
    pub(crate) apart: Vec<GroupRule>,
    /// Affinity: place with the other domains of this group. May be
    /// repeated
    #[arg(long, value_name = "GROUP[,by=LABEL][,soft]", value_parser = parse::group_together)]
    pub(crate) together: Vec<GroupRule>,
}

impl PlacementArgs {
    pub(crate) fn is_given(&self) -> bool {
        !(self.node_label.is_empty() && self.apart.is_empty() && self.together.is_empty())
    }

    /// Adds the flags' rules, in place of those for the same labels and groups. `None` if no rule results.
    pub(crate) fn applied_to(&self, mut rules: PlacementRules) -> Option<PlacementRules> {
        parse::change_node_labels(&mut rules.node_labels, &self.node_label, &[]);
        let given = self.apart.iter().chain(&self.together);
        rules.groups.retain(|rule| given.clone().all(|new| new.group != rule.group));
        rules.groups.extend(given.cloned());
        (rules != PlacementRules::default()).then_some(rules)
    }
}
