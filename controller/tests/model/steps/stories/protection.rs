//! Schedules, retention, failures of targets, nodes and clocks, and restores of the cluster.

use drover_proto::Method as M;
use serde_json::json;

use super::Story;
use crate::model::events::Event::{
    BystanderStops, ClockAhead, ClusterRestored, ClusterRestoredWithoutNode, KeyRemoved,
    ManifestDamaged, NodeReturns, PoolsFilling, Rehearsal, StateSaved, Target,
};
use crate::model::sim::TargetState::{Full, Unmounted, Works};
use crate::model::steps::Step::Event;
use crate::model::steps::calls::{call, hours, named};
use crate::model::steps::{Action, daily, plan};

/// Undoes the single steps that would keep a story from getting anywhere.
pub(in crate::model) const REPAIRS: &[Action] = &[
    |_| Event(NodeReturns),
    |c| c.on_failed_node(M::ReadmitNode),
    |_| Event(PoolsFilling(false)),
    |_| Event(Target(Works)),
    |_| named("operator", M::UncordonNode, "nodes/a"),
    |_| named("operator", M::UncordonNode, "nodes/b"),
    |_| super::ordering::limit_spending(json!(null)),
    |c| {
        let tenant = json!({"name": format!("tenants/{}", c.focus.tenant), "quota": {}});
        call("billing", M::UpdateTenant, json!({"tenant": tenant, "updateMask": "quota"}))
    },
];

pub(super) const STORIES: &[Story] = &[
    (
        "scheduled backups meet a full pool and a failing target",
        &[
            |c| c.order("safe"),
            |_| Event(PoolsFilling(true)),
            |_| hours(26),
            |_| Event(PoolsFilling(false)),
            |c| Event(Target(c.pick(&[Full, Unmounted]))),
            |_| hours(26),
            |_| Event(Target(Works)),
            |_| hours(24),
            |c| c.delete(),
            |_| hours(50),
        ],
    ),
    (
        "a policy changes to keep fewer backups",
        &[
            |c| c.order("small"),
            |c| c.update("backup", daily(4)),
            |_| hours(24),
            |_| hours(24),
            |_| hours(24),
            |c| c.update("backup", daily(1)),
            |_| hours(24),
            |_| hours(8 * 24),
            |c| c.delete(),
        ],
    ),
    (
        "the controller's clock is ahead for one scheduled backup",
        &[
            |c| c.order("safe"),
            |_| hours(24),
            |c| Event(ClockAhead(c.pick(&[365, 200]))),
            |_| hours(1),
            |_| Event(ClockAhead(0)),
            |_| hours(26),
            |c| c.node_fails(),
            |_| Event(NodeReturns),
            |c| c.delete(),
        ],
    ),
    (
        "a damaged manifest blocks a deletion",
        &[
            |c| c.order("small"),
            |c| c.back_up("operator"),
            |c| c.back_up("operator"),
            |c| Event(KeyRemoved(c.backup(1))),
            |c| named("operator", M::VerifyBackup, c.backup(1)),
            |c| Event(ManifestDamaged(c.backup(0))),
            |c| named("operator", M::DeleteBackup, c.backup(1)),
            |c| c.restore_in_place(),
            |c| named("operator", M::DeleteBackup, c.backup(0)),
            |_| hours(1),
        ],
    ),
    (
        "a node fails after a transfer",
        &[
            |c| c.order("safe"),
            |c| c.back_up("operator"),
            |c| c.reinstall("images/debian"),
            |c| c.transfer(),
            |c| c.node_fails(),
            |_| Event(NodeReturns),
            |c| c.delete(),
        ],
    ),
    (
        "a node fails when the newest backup is old",
        &[
            |c| c.order("safe"),
            |c| c.back_up("operator"),
            |_| Event(Target(Full)),
            |_| hours(3 * 24),
            |c| c.node_fails(),
            |c| c.on_failed_node(M::DeclareNodeDead),
            |c| c.on_failed_node(M::RebuildNode),
            |_| Event(Target(Works)),
            |_| Event(NodeReturns),
            |c| c.on_failed_node(M::ReadmitNode),
            |c| c.delete(),
        ],
    ),
    (
        "a node fails when the newest backup is damaged, and returns",
        &[
            |c| c.order("safe"),
            |c| c.back_up("operator"),
            |c| Event(ManifestDamaged(c.backup(0))),
            |c| c.node_fails(),
            |_| Event(NodeReturns),
            |c| named("operator", M::DeleteBackup, c.backup(0)),
            |c| c.delete(),
        ],
    ),
    (
        "a node fails after a reinstall with other firmware",
        &[
            |c| c.order("small"),
            |c| c.back_up(c.caller()),
            |c| c.reinstall("images/windows"),
            |c| c.node_fails(),
            |c| c.on_failed_node(M::DeclareNodeDead),
            |c| {
                let ways = [c.restore_in_place(), c.on_failed_node(M::RebuildNode)];
                ways.into_iter().nth(c.pick(&[0, 1])).unwrap()
            },
            |c| c.start(),
            |_| Event(NodeReturns),
            |c| c.on_failed_node(M::ReadmitNode),
        ],
    ),
    (
        "a restore of the cluster is rehearsed",
        &[
            |c| c.order("safe"),
            |_| hours(24),
            |_| Event(StateSaved),
            |_| hours(24),
            |c| Event(Rehearsal { is_declared: c.pick(&[false, true]) }),
            |_| hours(24),
            |_| hours(24),
            |_| Event(BystanderStops),
            |c| c.delete(),
        ],
    ),
    (
        "the cluster is restored after orders and plan changes",
        &[
            |c| c.order("safe"),
            |c| c.order_second("small"),
            |_| Event(StateSaved),
            |_| call("billing", M::UpdatePlan, json!({"plan": plan("safe")})),
            |c| c.change_plan("safe"),
            |c| {
                call(
                    "billing",
                    M::DeleteDomain,
                    json!({"name": c.focus.second_domain, "force": true}),
                )
            },
            |c| c.order_as(c.focus.second_domain, c.other_tenant(), "small", "linux"),
            |c| c.migrate(),
            |c| c.reinstall("images/windows"),
            |_| Event(ClusterRestored),
            |_| hours(26),
            |_| call("admin", M::TakeOverCluster, json!({})),
            |_| hours(26),
            |_| Event(BystanderStops),
            |c| c.delete(),
        ],
    ),
    (
        "the cluster is restored after the loss of a host",
        &[
            |c| c.order("safe"),
            |c| c.back_up("operator"),
            |_| Event(StateSaved),
            |c| c.back_up("operator"),
            |c| Event(ClusterRestoredWithoutNode(c.focus.domain.into())),
            |c| c.on_failed_node(M::RebuildNode),
            |_| call("admin", M::TakeOverCluster, json!({})),
            |_| Event(BystanderStops),
            |_| Event(NodeReturns),
            |c| c.on_failed_node(M::ReadmitNode),
            |c| c.delete(),
        ],
    ),
];
