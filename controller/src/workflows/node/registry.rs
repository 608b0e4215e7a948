//! Node registration, leases, cordons and deletion.
//!
//! Heartbeats stay out of Raft: reports are kept in the leader's memory, and only changes of a
//! node's state are written. A new leader has no reports yet, so it waits a full lease before it
//! marks a node LOST.
//!
//! The domains of a lost node become LOST. They may still be running (I1), so only those with a lease
//! restart elsewhere (`failover`). The node's next report resolves the state of the others.

use std::collections::BTreeMap;

use drover_proto::agent::v1::Hello;
use drover_proto::v1::{DomainState, DrainState, EventSeverity, NodeState, PowerState};
use drover_types::{NodeId, Reason};

use super::{health, policy};
use crate::model::{
    AgentFeature, EventRecord, ImageRecord, NodeRecord, SnapshotRecord, VolumeRecord,
    is_paravirtual, node_cpu,
};
use crate::scheduler::listed;
use crate::store::{TXN_BYTES_ENOUGH, Txn, Versioned};
use crate::workflows::base::checks::{busy, check_etag, known_node, lost_node_hint};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::domain::power::starts;
use crate::workflows::routing::Forwarding;
use crate::workflows::storage::image_copies;

/// The maximum number of domains named in an error.
const NAMED_MAX: usize = 20;

/// Marks the node READY when its agent reports, and LOST when its lease expires.
pub(crate) fn step(cx: &Context<'_>, id: &NodeId, row: &Versioned<NodeRecord>) -> Option<Step> {
    let observation = cx.observed.nodes.get(id);
    let last_contact_ms = observation.map_or(0, |o| health::contact_ms(o)).max(cx.leader_since_ms);
    let silent_ms = cx.now.mono_ms.saturating_sub(last_contact_ms);
    let reports = observation.is_some_and(|o| o.connected && o.reported);
    let is_silent = silent_ms > cx.settings.lease_ms;
    let is_rejecting = health::rejects_states(cx, &row.value);
    let is_lost = match row.value.state() {
        NodeState::Ready if is_silent || is_rejecting => true,
        NodeState::Lost if reports && !is_silent && !is_rejecting => false,
        // The common case, several times a second per node, so return before cloning the row.
        _ => return None,
    };
    let mut node = row.value.clone();
    let event = match is_lost {
        true => {
            let message = match is_silent {
                true => format!("no heartbeat from its agent for {} s", silent_ms / 1000),
                false => "its agent connects, but accepts no desired state: see its log".to_owned(),
            };
            node.set_state(NodeState::Lost);
            node.state_reason.clone_from(&message);
            cx.event(EventSeverity::Error, id.name(), Reason::NodeLost, message)
        }
        false => {
            node.set_state(NodeState::Ready);
            node.state_reason.clear();
            cx.event(
                EventSeverity::Info,
                id.name(),
                Reason::NodeReady,
                "the node is reachable again".into(),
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
        return Err(Refusal::precondition(
            id.name(),
            Reason::NodeUidMismatch,
            format!(
                "{} is registered with node_uid {}, but this agent has {}: another machine uses \
                 the name, or the agent's state directory was removed. Give this machine another \
                 name. If the node was reinstalled, keep its domains and disks with vpsctl node \
                 token {id} --replace, or remove the old registration with vpsctl node delete \
                 {id}",
                id.name(),
                row.value.uid,
                hello.node_uid
            ),
        ));
    }
    let now = Some(timestamp(cx.now.wall_ms));
    let stored = row.map(|row| row.value.clone()).unwrap_or_default();
    let is_dead = stored.state() == NodeState::Dead;
    // A dead node stays dead until an administrator readmits it.
    let keeps_state =
        is_dead || stored.boot_id == hello.boot_id && health::rejects_states(cx, &stored);
    let is_restored = cx.world.cluster.as_ref().is_some_and(|row| row.value.restored);
    if (stored.awaited || row.is_none() && is_restored) && !hello.can_recover {
        return Err(Refusal::precondition(
            id.name(),
            Reason::AgentTooOld,
            format!(
                "the cluster was restored from a backup, and drover-agent on {} is too old to \
                 report its domains for recovery: upgrade it; the domains keep running",
                id.name()
            ),
        ));
    }
    let mut node = NodeRecord {
        id: id.as_str().to_owned(),
        uid: hello.node_uid.clone(),
        address: hello.address.clone(),
        capacity: hello.capacity,
        cpu: hello.cpu.clone(),
        cpu_model: hello.cpu_model.clone(),
        cpu_name: drover_types::CpuName::parse(&hello.cpu_name)
            .map(String::from)
            .unwrap_or_default(),
        machine_version: hello.machine_version,
        supports_failover: hello.supports_failover,
        network_version: hello.network_version,
        import_version: hello.import_version,
        features: (drover_proto::AGENT_FEATURES.into_iter().map(String::from))
            .filter(|known| hello.features.contains(known))
            .collect(),
        tunnel: hello.tunnel.clone(),
        uplinks: hello.uplinks.clone(),
        uplink_addresses: (hello.uplink_addresses.iter())
            .filter(|text| text.parse::<std::net::Ipv4Addr>().is_ok())
            .take(drover_types::ADDRESSES_MAX)
            .cloned()
            .collect(),
        has_failover_hook: hello.has_failover_hook,
        default_bridge: hello.default_bridge.clone(),
        boot_id: hello.boot_id.clone(),
        agent_version: hello.agent_version.clone(),
        kernel_version: hello.kernel_version.clone(),
        state: if keeps_state { stored.state } else { NodeState::Ready.into() },
        state_reason: if keeps_state { stored.state_reason.clone() } else { String::new() },
        // The node may have domains that are not in the backup.
        awaited: stored.awaited || row.is_none() && is_restored,
        ..stored.clone()
    };
    if node == stored {
        return Ok(None);
    }
    let mut txn = Txn::new().term_is(cx.term);
    let rebooted = row.is_some() && stored.boot_id != node.boot_id;
    match row {
        None => {
            node.register_time = now;
            node.state_time = now;
            let message = format!("at {}", node.address);
            let event = cx.event(EventSeverity::Info, id.name(), Reason::NodeRegistered, message);
            txn = txn.absent::<NodeRecord>(id.as_str()).put(&event);
            txn = txn.and(policy::for_first_node(cx, &node).unwrap_or_default());
        }
        Some(row) => {
            txn = txn.unchanged(row);
            if stored.state() == NodeState::Lost && !keeps_state {
                node.state_time = now;
                let message = "the node is reachable again".into();
                txn =
                    txn.put(&cx.event(EventSeverity::Info, id.name(), Reason::NodeReady, message));
            }
            if rebooted {
                let message = "the node has rebooted".into();
                txn = txn.put(&cx.event(
                    EventSeverity::Warning,
                    id.name(),
                    Reason::NodeRebooted,
                    message,
                ));
            }
        }
    }
    if let Some(event) = lowers_baseline(cx, id, &node) {
        txn = txn.put(&event);
    }
    txn = txn.put(&node);
    Ok(Some(if rebooted && !is_dead && !node.awaited {
        restart_all(cx, id, &node, txn)
    } else {
        txn
    }))
}

/// An event if the node lowers its vendor's CPU baseline, which affects domains started later.
fn lowers_baseline(cx: &Context<'_>, id: &NodeId, node: &NodeRecord) -> Option<EventRecord> {
    let version = cx.world.machine_version().min(node.machine_version.into());
    let cpu = node_cpu(node, version).filter(|_| !is_paravirtual(node))?;
    let others =
        cx.world.nodes.iter().filter(|(other, row)| *other != id && !is_paravirtual(&row.value));
    let same =
        |row: &&NodeRecord| node_cpu(row, version).is_some_and(|other| other.vendor == cpu.vendor);
    others.map(|(_, row)| &row.value).find(same)?;
    let message = cx.world.effect_on_baselines(&cpu, version)?;
    Some(cx.event(EventSeverity::Warning, id.name(), Reason::CpuBaselineLowered, message))
}

/// Restarts the domains stopped by a node's reboot, as many as fit in one transaction. The agent
/// restarts any others under their current epoch.
fn restart_all(cx: &Context<'_>, id: &NodeId, node: &NodeRecord, mut txn: Txn) -> Txn {
    // A new kernel or microcode can change the CPU, and even make the node paravirtual.
    let registered = cx.world.after(&Txn::new().put(node));
    let cx = &Context { world: &registered, cached_view: None, ..*cx };
    for row in cx.world.owned(id) {
        let mut domain = row.value.clone();
        let ran = matches!(
            domain.state(),
            DomainState::Starting | DomainState::Running | DomainState::Lost
        );
        // Migrating domains are left to the migration workflow.
        let shall_run = domain.desired_power() == PowerState::Running;
        if !ran || !shall_run || domain.migration.is_some() || domain.failover.is_some() {
            continue;
        }
        if txn.bytes() > TXN_BYTES_ENOUGH {
            break;
        }
        starts(cx, &mut domain);
        domain.boot_id.clone_from(&node.boot_id);
        domain.state_reason = "the node has rebooted".into();
        let message =
            format!("{} has rebooted: restarting the domain, epoch {}", id.name(), domain.epoch);
        let subject = domain.name();
        let event = cx.event(EventSeverity::Warning, subject, Reason::DomainRestarted, message);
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
        // The operator's setting takes precedence when the node returns.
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
    let reason = if cordoned { Reason::NodeCordoned } else { Reason::NodeUncordoned };
    let event = cx.event(EventSeverity::Info, id.name(), reason, String::new());
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&node).put(&event);
    Ok((txn, node))
}

/// Replaces a node's labels.
///
/// # Errors
/// The node does not exist, or the etag is stale.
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
    Ok(Txn::new().term_is(cx.term).unchanged(row).put(&node))
}

/// Limits the bandwidth that the node's migrations and disk copies share; 0 removes the limit.
///
/// # Errors
/// The node does not exist, or its agent is too old.
pub fn set_bandwidth(
    cx: &Context<'_>,
    id: &NodeId,
    copy_bandwidth_max: u64,
) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    if row.value.copy_bandwidth_max == copy_bandwidth_max {
        return Ok(Txn::new());
    }
    if let Some(why) =
        AgentFeature::Bases.missing_on(&row.value).filter(|_| copy_bandwidth_max != 0)
    {
        return Err(Refusal::precondition(
            id.name(),
            Reason::AgentTooOld,
            format!("{} {why}", id.name()),
        ));
    }
    let node = NodeRecord { copy_bandwidth_max, ..row.value.clone() };
    Ok(Txn::new().term_is(cx.term).unchanged(row).put(&node))
}

/// Deletes an empty node. A dead node's volume and snapshot records are deleted with it.
///
/// # Errors
/// The node does not exist, the etag is stale, its agent is connected, or a domain, volume or
/// snapshot is on the node or migrating to it, or the node forwards traffic to other nodes.
pub fn delete_node(cx: &Context<'_>, id: &NodeId, etag: &str) -> Result<Txn, Refusal> {
    let row = known_node(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let refuse = |reason, message| Refusal::precondition(id.name(), reason, message);
    let stored: Vec<String> = cx.world.concerning(id).map(|row| row.value.name()).collect();
    if !stored.is_empty() {
        // Neither a drain nor a deletion completes on an unreachable node.
        let hint = match row.value.state() {
            NodeState::Lost => format!("First {}", lost_node_hint(id.as_str())),
            NodeState::Dead => "Free capacity for them on other nodes, or delete them".to_owned(),
            _ => "Drain it first, or delete them".to_owned(),
        };
        let message = format!(
            "{} still has {} domains: {}. {hint}. To keep them on a reinstalled node, run vpsctl \
             node token {id} --replace",
            id.name(),
            stored.len(),
            listed(stored.iter().cloned(), NAMED_MAX, ", ")
        );
        return Err(refuse(Reason::NodeNotEmpty, message));
    }
    // A tenant's volume in a shared pool needs no particular node.
    let heir = |volume: &VolumeRecord| {
        let mut sharers = cx.world.sharers(cx.world.shared_uid(id.as_str(), &volume.pool));
        sharers
            .find(|node| *node != id && !cx.is_dead(node.as_str()))
            .filter(|_| volume.owner.is_some())
    };
    let volumes =
        cx.world.left_on(id).filter(|row| heir(&row.value).is_none()).map(|row| row.value.name());
    let snapshots = cx.world.snapshots_on(id).map(|row| row.value.name());
    let left = listed(volumes.chain(snapshots), NAMED_MAX, ", ");
    let is_dead = row.value.state() == NodeState::Dead;
    if !left.is_empty() && !is_dead {
        let message = format!(
            "{} still has {left}: drain the node while its agent runs, or delete them",
            id.name()
        );
        return Err(refuse(Reason::NodeNotEmpty, message));
    }
    let images = image_copies::only_on(cx, id).map(ImageRecord::name);
    let images = listed(images, NAMED_MAX, ", ");
    if !images.is_empty() && !is_dead {
        let message = format!(
            "{} has the only copy of {images}: drain the node while its agent runs, delete the \
             images, or declare the node dead",
            id.name()
        );
        return Err(refuse(Reason::NodeNotEmpty, message));
    }
    let left = [left, images].into_iter().filter(|part| !part.is_empty());
    let left = Vec::from_iter(left).join(", ");
    let forwarding = Forwarding::of(cx.world, cx.observed, id);
    if !forwarding.is_empty() && !is_dead {
        let waits = forwarding.waits.iter().map(|wait| format!("waiting {wait}"));
        let reasons = listed(forwarding.permanent.into_iter().chain(waits), NAMED_MAX, "; ");
        let message = format!(
            "{} still forwards traffic: {reasons}. If it is permanently off, first run vpsctl node \
             declare-dead {id}",
            id.name()
        );
        return Err(refuse(Reason::NodeNotEmpty, message));
    }
    if cx.observed.nodes.get(id).is_some_and(|node| node.connected) {
        let message = format!("{}'s agent is connected: stop drover-agent there first", id.name());
        return Err(refuse(Reason::NodeConnected, message));
    }
    if !row.value.drain_operation.is_empty() {
        return Err(busy(cx, id.name(), &row.value.drain_operation));
    }
    let event = cx.event(EventSeverity::Info, id.name(), Reason::NodeDeleted, left);
    let mut txn = Txn::new().term_is(cx.term).unchanged(row).delete::<NodeRecord>(id.as_str());
    for volume in cx.world.left_on(id) {
        txn = match heir(&volume.value) {
            Some(node) => txn
                .unchanged(volume)
                .put(&VolumeRecord { node: node.to_string(), ..volume.value.clone() }),
            None => txn.unchanged(volume).delete::<VolumeRecord>(volume.value.id.clone()),
        };
    }
    for snapshot in cx.world.snapshots_on(id) {
        txn = txn.unchanged(snapshot).delete::<SnapshotRecord>(snapshot.value.id.clone());
    }
    Ok(txn.put(&event))
}
