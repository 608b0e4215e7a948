//! Nodes: registration, leases, cordons, deletion.
//!
//! Heartbeats stay out of Raft: reports are in the leader's memory, and only a change of a node's
//! state is written. A new leader has not heard any agent yet, so it waits a full lease before it
//! calls a node lost.
//!
//! The domains of a lost node are LOST, not restarted elsewhere. Without fencing nobody can know
//! whether they still run (I1). When the node is back, its report settles it.

use std::collections::BTreeMap;

use drover_proto::agent::v1::Hello;
use drover_proto::v1::{DomainState, DrainState, EventSeverity, NodeState, PowerState};

use super::checks::{busy, check_etag, known_node};
use super::context::{Context, Step, timestamp};
use super::power::starts;
use super::refusal::Refusal;
use super::version;
use crate::model::{
    EventRecord, NodeRecord, SnapshotRecord, VolumeRecord, cpu_feature_names, cpu_missing,
};
use crate::scheduler::listed;
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use drover_types::NodeId;

/// A refusal names so many of the domains that are in the way.
const NAMED_MAX: usize = 20;

/// READY when the node's agent reports, LOST when it has been silent for a lease.
pub(super) fn step(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<Step> {
    let observation = cx.observed.nodes.get(id);
    let heard = observation.map_or(0, |o| o.heard_ms).max(cx.leader_since_ms);
    let silent_ms = cx.now.mono_ms.saturating_sub(heard);
    let reports = observation.is_some_and(|o| o.connected && o.reported);
    let is_silent = silent_ms > cx.settings.lease_ms;
    let is_lost = match row.value.state() {
        NodeState::Ready if is_silent => true,
        NodeState::Lost if reports && !is_silent => false,
        // Nearly always, and for each node several times a second: so the row is copied below.
        _ => return None,
    };
    let mut node = row.value.clone();
    let event = match is_lost {
        true => {
            let message = format!("its agent has not been heard for {} s", silent_ms / 1000);
            node.set_state(NodeState::Lost);
            node.state_reason.clone_from(&message);
            cx.event(EventSeverity::Error, id.name(), "NODE_LOST", message)
        }
        false => {
            node.set_state(NodeState::Ready);
            node.state_reason.clear();
            cx.event(
                EventSeverity::Info,
                id.name(),
                "NODE_READY",
                "its agent is heard again".into(),
            )
        }
    };
    node.state_time = Some(timestamp(cx.now.wall_ms));
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&node).put(&event);
    Some(Step { subject: id.name(), txn })
}

/// Registers the node whose agent has connected; None when its row is up to date.
///
/// A new boot id means that everything that ran on the host has ended. Domains that should run are
/// started again under a new epoch in the same transaction, so that it is in the first desired
/// state that the agent is sent.
///
/// # Errors
/// Another machine is registered under the node's name.
pub fn register(cx: &Context<'_>, id: &NodeId, hello: &Hello) -> Result<Option<Txn>, Refusal> {
    let row = cx.world.nodes.get(id);
    if let Some(row) = row.filter(|row| row.value.uid != hello.node_uid) {
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: "NODE_UID_MISMATCH",
            message: format!(
                "{} is registered with node_uid {}, this agent has {}: another machine uses the \
                 name, or the agent's state directory was removed. Give this machine another \
                 name; or, if the host was reinstalled, keep its domains and disks: vpsctl node token {id} \
                 --replace; or forget the old one: vpsctl node delete {id}",
                id.name(),
                row.value.uid,
                hello.node_uid
            ),
        });
    }
    let now = Some(timestamp(cx.now.wall_ms));
    let held = row.map(|row| row.value.clone()).unwrap_or_default();
    let is_dead = held.state() == NodeState::Dead;
    let is_restored = cx.world.cluster.as_ref().is_some_and(|row| row.value.restored);
    if (held.awaited || row.is_none() && is_restored) && !hello.can_recover {
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: "AGENT_TOO_OLD",
            message: format!(
                "the cluster was restored from a backup, and this drover-agent is too old to say what runs on \
                 {}: run the newer one; its domains run on meanwhile",
                id.name()
            ),
        });
    }
    let mut node = NodeRecord {
        id: id.as_str().to_owned(),
        uid: hello.node_uid.clone(),
        address: hello.address.clone(),
        capacity: hello.capacity,
        cpu: hello.cpu.clone(),
        default_bridge: hello.default_bridge.clone(),
        boot_id: hello.boot_id.clone(),
        agent_version: hello.agent_version.clone(),
        kernel_version: hello.kernel_version.clone(),
        // One that was declared dead stays so until a person readmits it.
        state: if is_dead { held.state } else { NodeState::Ready.into() },
        state_reason: if is_dead { held.state_reason.clone() } else { String::new() },
        // It may have what the backup does not know.
        awaited: held.awaited || row.is_none() && is_restored,
        ..held.clone()
    };
    if node == held {
        return Ok(None);
    }
    let mut txn = Txn::new().term_is(cx.term);
    let rebooted = row.is_some() && held.boot_id != node.boot_id;
    match row {
        None => {
            node.register_time = now;
            node.state_time = now;
            let message = format!("at {}", node.address);
            let event = cx.event(EventSeverity::Info, id.name(), "NODE_REGISTERED", message);
            txn = txn.absent::<NodeRecord>(id.as_str()).put(&event);
        }
        Some(row) => {
            txn = txn.unchanged(row);
            if held.state() == NodeState::Lost {
                node.state_time = now;
                let message = "its agent is heard again".into();
                txn = txn.put(&cx.event(EventSeverity::Info, id.name(), "NODE_READY", message));
            }
            if rebooted {
                let message = "its host has rebooted".into();
                txn =
                    txn.put(&cx.event(EventSeverity::Warning, id.name(), "NODE_REBOOTED", message));
            }
        }
    }
    if let Some(event) = lowers_baseline(cx, id, &node) {
        txn = txn.put(&event);
    }
    txn = txn.put(&node);
    Ok(Some(if rebooted && !is_dead && !node.awaited {
        restart_all(cx, id, &node.boot_id, txn)
    } else {
        txn
    }))
}

/// Tells that the node's CPU lacks what all others of its vendor have: domains that start from now on
/// are not shown it.
fn lowers_baseline(cx: &Context<'_>, id: &NodeId, node: &NodeRecord) -> Option<EventRecord> {
    let cpu = node.cpu.as_ref()?;
    let others = cx.world.nodes.iter().filter(|(other, _)| *other != id);
    let same = |row: &&NodeRecord| row.cpu.as_ref().is_some_and(|other| other.vendor == cpu.vendor);
    let other = others.map(|(_, row)| &row.value).find(same)?;
    // What it was before, if the node was there.
    let before = cx.world.cpu_baseline(&other.id)?;
    let lost = cpu_missing(cpu, &before);
    let message = format!(
        "its CPU lacks {}: domains that start from now on are not shown that, so that they can move \
         here; those that run were, and cannot",
        cpu_feature_names(&lost)
    );
    let severity = EventSeverity::Warning;
    (!lost.is_empty()).then(|| cx.event(severity, id.name(), "CPU_BASELINE_LOWERED", message))
}

/// Starts the domains that the host's reboot has ended: as many as one transaction holds. The rest
/// needs no new epoch: the agent starts what the reboot ended under the present one.
fn restart_all(cx: &Context<'_>, id: &NodeId, boot_id: &str, mut txn: Txn) -> Txn {
    for row in cx.world.owned(id) {
        let mut domain = row.value.clone();
        let ran = matches!(
            domain.state(),
            DomainState::Starting | DomainState::Running | DomainState::Lost
        );
        // The migration decides about a domain that is between two nodes.
        let shall_run = domain.desired_power() == PowerState::Running;
        if !ran || !shall_run || domain.migration.is_some() {
            continue;
        }
        if txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
        starts(cx, &mut domain);
        domain.boot_id = boot_id.to_owned();
        domain.state_reason = "its host has rebooted".into();
        let message = format!("{} has rebooted: started again, epoch {}", id.name(), domain.epoch);
        let subject = format!("domains/{}", domain.id);
        let event = cx.event(EventSeverity::Warning, subject, "DOMAIN_RESTARTED", message);
        txn = txn.unchanged(row).put(&domain).put(&event);
    }
    txn
}

/// Cordons a node, or uncordons it, which also ends its state DRAINED or INCOMPLETE.
///
/// # Errors
/// It does not exist, or a drain that is under way needs the cordon.
pub fn set_cordon(
    cx: &Context<'_>,
    id: &NodeId,
    cordoned: bool,
) -> Result<(Txn, NodeRecord), Refusal> {
    let row = known_node(cx, id)?;
    let mut node = row.value.clone();
    node.cordoned = cordoned;
    if let Some(shutdown) = &mut node.shutdown {
        // The operator's word holds when the host is back.
        (shutdown.cordoned, shutdown.began_maintenance) =
            (false, shutdown.began_maintenance && !cordoned);
    }
    if !cordoned {
        if !node.drain_operation.is_empty() {
            return Err(busy(cx, id.name(), &node.drain_operation));
        }
        node.set_drain_state(DrainState::Unspecified);
    }
    if node == row.value {
        return Ok((Txn::new(), node));
    }
    let reason = if cordoned { "NODE_CORDONED" } else { "NODE_UNCORDONED" };
    let event = cx.event(EventSeverity::Info, id.name(), reason, String::new());
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&node).put(&event);
    Ok((txn, node))
}

/// Gives a node other labels.
///
/// # Errors
/// It does not exist, has changed, or a controller is too old.
pub fn set_labels(
    cx: &Context<'_>,
    id: &NodeId,
    labels: &BTreeMap<String, String>,
    etag: &str,
) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let node = NodeRecord { labels: labels.clone(), ..row.value.clone() };
    if node == row.value {
        return Ok(Txn::new());
    }
    version::needs(cx, 1, Txn::new().term_is(cx.term).unchanged(row).put(&node))
}

/// Deletes a node that has nothing on it. What a dead one had is forgotten with it.
///
/// # Errors
/// It does not exist, it has changed, its agent is connected, or a domain, a volume or a snapshot
/// is on it or on its way there.
pub fn delete_node(cx: &Context<'_>, id: &NodeId, etag: &str) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let refuse = |reason, message| Refusal::Precondition { subject: id.name(), reason, message };
    let held: Vec<String> =
        cx.world.concerning(id).map(|row| format!("domains/{}", row.value.id)).collect();
    if !held.is_empty() {
        // Neither a drain nor a deletion completes on an unreachable node.
        let hint = match row.value.state() {
            NodeState::Lost => format!("First {}", super::checks::lost_node_hint(id.as_str())),
            NodeState::Dead => "Free capacity for them on other nodes, or delete them".to_owned(),
            _ => "Drain it first, or delete them".to_owned(),
        };
        let message = format!(
            "{} holds {} domains: {}. {hint}. A reinstalled host gets them back with: vpsctl node token {id} \
             --replace",
            id.name(),
            held.len(),
            listed(held.iter().cloned(), NAMED_MAX, ", ")
        );
        return Err(refuse("NODE_NOT_EMPTY", message));
    }
    let volumes = cx.world.left_on(id).map(|row| format!("volumes/{}", row.value.id));
    let snapshots = cx.world.snapshots_on(id).map(|row| format!("snapshots/{}", row.value.id));
    let left = listed(volumes.chain(snapshots), NAMED_MAX, ", ");
    let is_dead = row.value.state() == NodeState::Dead;
    if !left.is_empty() && !is_dead {
        let message = format!("{} holds {left}: delete them first", id.name());
        return Err(refuse("NODE_NOT_EMPTY", message));
    }
    if cx.observed.nodes.get(id).is_some_and(|node| node.connected) {
        let message = format!("{}'s agent is connected: stop drover-agent there first", id.name());
        return Err(refuse("NODE_CONNECTED", message));
    }
    if !row.value.drain_operation.is_empty() {
        return Err(busy(cx, id.name(), &row.value.drain_operation));
    }
    let event = cx.event(EventSeverity::Info, id.name(), "NODE_DELETED", left);
    let mut txn = Txn::new().term_is(cx.term).unchanged(row).delete::<NodeRecord>(id.as_str());
    for volume in cx.world.left_on(id) {
        txn = txn.unchanged(volume).delete::<VolumeRecord>(volume.value.id.clone());
    }
    for snapshot in cx.world.snapshots_on(id) {
        txn = txn.unchanged(snapshot).delete::<SnapshotRecord>(snapshot.value.id.clone());
    }
    Ok(txn.put(&event))
}
