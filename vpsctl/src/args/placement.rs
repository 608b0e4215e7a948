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
    /// Converts the rules to their API message; `None` if there are none.
    pub(crate) fn message(self) -> Option<PlacementRules> {
        let groups = self.apart.into_iter().chain(self.together).collect();
        let rules = PlacementRules { node_labels: self.node_label, groups };
        (rules != PlacementRules::default()).then_some(rules)
    }
}
