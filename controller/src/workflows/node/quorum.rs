//! Refuses a maintenance that would cost the controllers their quorum.
//!
//! A controller runs on the node with which it shares an address.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::NodeState;
use drover_types::{HostPort, NodeId, Reason};

use crate::model::{NodeRecord, World};
use crate::store::{MemberId, MemberStatus, Role, Txn, Versioned};
use crate::workflows::base::refusal::Refusal;

/// Checks that a quorum remains while the node is down. Returns the guards that keep another
/// controller's node from entering maintenance at the same time.
///
/// # Errors
/// Too many other controllers are unreachable, or on nodes in maintenance.
pub(crate) fn check(world: &World, id: &NodeId, members: &[MemberStatus]) -> Result<Txn, Refusal> {
    let voters = Vec::from_iter(members.iter().filter(|member| member.role != Role::Learner));
    let hosts = hosts(world, members);
    let host = |member: &MemberStatus| hosts.get(&member.id).map(|row| &row.value);
    let (own, others): (Vec<&MemberStatus>, Vec<&MemberStatus>) = voters
        .iter()
        .copied()
        .partition(|member| host(member).is_some_and(|node| node.id == id.as_str()));
    let quorum = voters.len() / 2 + 1;
    // One or two controllers tolerate no failure, and their nodes still need maintenance.
    if own.iter().all(|member| !member.reachable) || others.len() < quorum {
        return Ok(Txn::new());
    }
    let absence = |member: &&MemberStatus| match host(member).filter(|node| node.in_maintenance) {
        Some(node) => {
            Some(format!("controller {} is on {}, which is in maintenance", member.id, node.name()))
        }
        None => (!member.reachable).then(|| format!("controller {} is unreachable", member.id)),
    };
    let absent = Vec::from_iter(others.iter().filter_map(absence));
    if others.len() - absent.len() >= quorum {
        return Ok(hosts.values().fold(Txn::new(), |txn, row| txn.unchanged(*row)));
    }
    let message = format!(
        "{} runs a controller that the quorum needs now: {}. Start the unreachable controllers, or end \
         the other maintenance, and try again",
        id.name(),
        absent.join("; ")
    );
    Err(Refusal::precondition(id.name(), Reason::QuorumAtRisk, message))
}

/// The node of each controller that runs on one. An address of several nodes or controllers, such as
/// that of Docker's bridge, identifies no machine.
fn hosts<'a>(
    world: &'a World,
    members: &[MemberStatus],
) -> BTreeMap<MemberId, &'a Versioned<NodeRecord>> {
    let reported = |id: MemberId| world.cluster.as_ref()?.value.controller_addresses.get(&id);
    let mut users: BTreeMap<String, (Vec<MemberId>, Vec<&Versioned<NodeRecord>>)> = BTreeMap::new();
    for member in members {
        let own = reported(member.id).map_or(&[][..], |own| own.addresses.as_slice());
        for address in addresses(&member.address, own) {
            users.entry(address).or_default().0.push(member.id);
        }
    }
    // A dead node's address may have passed to its replacement.
    for row in world.nodes.values().filter(|row| row.value.state() != NodeState::Dead) {
        for address in addresses(&row.value.address, &row.value.host_addresses) {
            users.entry(address).and_modify(|(_, nodes)| nodes.push(row));
        }
    }
    let unique = users.into_values().filter(|(ids, nodes)| ids.len() == 1 && nodes.len() == 1);
    unique.map(|(ids, nodes)| (ids[0], nodes[0])).collect()
}

/// The host in a machine's advertised `host:port`, and the addresses that it has reported.
fn addresses(advertised: &str, reported: &[String]) -> BTreeSet<String> {
    let host = advertised.parse::<HostPort>().ok().map(|address| address.host().to_owned());
    reported.iter().cloned().chain(host).collect()
}
