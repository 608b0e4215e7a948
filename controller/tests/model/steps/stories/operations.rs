//! The operator's routine work, which must change nothing that customers have.

use drover_proto::Method as M;
use serde_json::json;

use super::Story;
use crate::model::sim::Target;
use crate::model::steps::calls::{call, named};

pub(super) const STORIES: &[Story] = &[
    (
        "a node is drained and maintained",
        &[
            |c| c.order("small"),
            |c| c.snapshot(),
            |c| named("operator", M::CordonNode, c.focus.node),
            |c| named("operator", M::PlanDrain, c.focus.node),
            |_| call("operator", M::ListDrainEstimates, json!({})),
            |_| {
                let policy = json!({"placement": "PLACEMENT_STRATEGY_SPREAD"});
                call("operator", M::SetPolicy, json!({"policy": policy}))
            },
            |c| named("operator", M::DrainNode, c.focus.node),
            |c| named("operator", M::UncordonNode, c.focus.node),
            |c| c.migrate(),
            |c| named("operator", M::PrepareMaintenance, c.focus.node),
            |c| named("operator", M::StartMaintenance, c.focus.node),
            |c| named("operator", M::ListBases, c.focus.node),
            |c| named("operator", M::GetNode, c.focus.node),
            |c| named("operator", M::EndMaintenance, c.focus.node),
            |_| call("operator", M::PlanBalance, json!({})),
            |_| call("operator", M::BalanceCluster, json!({})),
            |c| c.restore_snapshot(),
        ],
    ),
    (
        "domains stay away after a maintenance, and their old node is drained",
        &[
            |c| c.order("small"),
            |c| c.snapshot(),
            |c| named("operator", M::StartMaintenance, c.focus.node),
            |c| {
                let request = json!({"name": c.focus.node, "leaveDomains": true});
                call("operator", M::EndMaintenance, request)
            },
            |c| named("operator", M::DrainNode, c.focus.node),
            |c| named("operator", M::UncordonNode, c.focus.node),
            |c| c.restore_snapshot(),
        ],
    ),
    (
        "staff change settings, and read the cluster's lists",
        &[
            |c| {
                let node = json!({"name": c.focus.node, "labels": {"rack": c.pick(&["1", "2"])}});
                call("operator", M::UpdateNode, json!({"node": node}))
            },
            |c| {
                let request = json!({"name": c.focus.node, "copyBandwidthMax": c.pick(&["0", "1000000000000"])});
                call("operator", M::SetNodeBandwidth, request)
            },
            |c| named("operator", M::PrepareMaintenance, c.focus.node),
            |c| {
                let policy = json!({"backups": {"jobsPerNode": c.pick(&[1, 8])}});
                call("operator", M::SetPolicy, json!({"policy": policy}))
            },
            |c| {
                let target =
                    json!({"name": Target::NAME, "verifyInterval": c.pick(&["3600s", "864000s"])});
                call(
                    "admin",
                    M::UpdateBackupTarget,
                    json!({"target": target, "updateMask": "verifyInterval"}),
                )
            },
            |_| call("operator", M::CreateLocation, json!({"location": {"name": "locations/lab"}})),
            |_| {
                let location = json!({"name": "locations/lab", "displayName": "Lab"});
                call("operator", M::UpdateLocation, json!({"location": location}))
            },
            |_| named("operator", M::DeleteLocation, "locations/lab"),
            |_| call("operator", M::GetPolicy, json!({})),
            |_| call("operator", M::ListBackupTargets, json!({})),
            |_| call("operator", M::ListCatalog, json!({})),
            |_| call("operator", M::ListNodes, json!({})),
            |_| call("operator", M::ListAddressHolders, json!({"address": "10.0.0.1"})),
            |_| call("operator", M::ListTopSenders, json!({})),
            |_| call("billing", M::ListPlans, json!({})),
            |_| call("billing", M::ListStock, json!({})),
            |_| call("billing", M::ListWebhooks, json!({})),
        ],
    ),
];
