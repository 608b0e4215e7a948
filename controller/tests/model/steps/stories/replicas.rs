//! Replicas meet migrations, new content, new owners, and the loss of a node or of the cluster.

use drover_proto::Method as M;
use serde_json::json;

use super::Story;
use crate::model::events::Event::{BystanderStops, ClusterRestored, NodeReturns, StateSaved};
use crate::model::steps::Step::Event;
use crate::model::steps::calls::{call, hours, named};

pub(super) const STORIES: &[Story] = &[
    (
        "a replicated VPS moves, and each of its nodes fails",
        &[
            |c| c.order("mirrored"),
            |c| c.migrate(),
            |c| c.reinstall("images/windows"),
            |c| c.node_fails(),
            |_| Event(NodeReturns),
            |c| named("operator", M::DrainNode, c.focus.node),
            |c| c.node_fails(),
            |_| Event(NodeReturns),
            |c| named("operator", M::UncordonNode, c.focus.node),
            |c| c.delete(),
        ],
    ),
    (
        "a replicated VPS is transferred just before its node fails",
        &[
            |c| c.order("mirrored"),
            |c| c.transfer(),
            |c| c.node_fails(),
            |_| Event(NodeReturns),
            |_| hours(1),
            |c| c.change_plan("small"),
        ],
    ),
    (
        "the cluster is restored after replication has reversed",
        &[
            |c| c.order("mirrored"),
            |_| Event(StateSaved),
            |c| c.migrate(),
            |_| Event(ClusterRestored),
            |_| call("admin", M::TakeOverCluster, json!({})),
            |_| Event(BystanderStops),
            |c| c.node_fails(),
            |_| Event(NodeReturns),
            |c| c.delete(),
        ],
    ),
];
