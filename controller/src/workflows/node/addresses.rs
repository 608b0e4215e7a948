//! Stores the machines' addresses, so that guests stay away from a machine whose daemon is down.

use std::collections::BTreeMap;

use drover_proto::store::v1::ControllerAddresses;
use drover_types::NodeId;

use crate::model::{CLUSTER_KEY, ClusterRecord, NodeRecord, machine_addresses};
use crate::store::{MemberId, Txn, Versioned};
use crate::workflows::base::context::{Context, Step};

/// Stores a change of the addresses that a node reports.
pub(crate) fn step(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<Step> {
    let reported = &cx.observed.nodes.get(id).filter(|seen| seen.reported)?.host_addresses;
    if *reported == row.value.host_addresses {
        return None;
    }
    let node = NodeRecord { host_addresses: reported.clone(), ..row.value.clone() };
    Some(Step { subject: id.name(), txn: Txn::new().term_is(cx.term).unchanged(row).put(&node) })
}

/// Stores the addresses of all controllers. One that has not answered keeps those that it had.
pub(crate) fn store_controllers(
    cx: &Context<'_>,
    answers: &BTreeMap<MemberId, Option<Vec<String>>>,
) -> Txn {
    let stored = cx.world.cluster.as_ref().map(|row| row.value.clone()).unwrap_or_default();
    let addresses_of = |(id, answer): (&MemberId, &Option<Vec<String>>)| {
        let reported = answer.as_deref().map(machine_addresses);
        let reported = reported.map(|addresses| ControllerAddresses { addresses });
        Some((*id, reported.or_else(|| stored.controller_addresses.get(id).cloned())?))
    };
    let controller_addresses = answers.iter().filter_map(addresses_of).collect();
    if controller_addresses == stored.controller_addresses {
        return Txn::new();
    }
    let txn = match &cx.world.cluster {
        Some(row) => Txn::new().unchanged(row),
        None => Txn::new().absent::<ClusterRecord>(CLUSTER_KEY),
    };
    txn.term_is(cx.term).put(&ClusterRecord { controller_addresses, ..stored })
}
