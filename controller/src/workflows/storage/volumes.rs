//! Creates and deletes detached volumes. `domain/attach.rs` attaches them to domains.
//!
//! An attached volume is on its domain's node, and its row names no node. A detached volume's row
//! names its node, where it is part of the desired state and counts as allocated. It is only
//! deleted on explicit request.

use drover_proto::v1::{
    DomainState, EventSeverity, OperationError, OperationKind, OperationState, VolumeState,
};
use drover_types::{DomainId, NodeId, Reason, Rejection, VolumeId};

use super::content;
use super::space;
use crate::model::{DomainRecord, ImageRecord, OperationRecord, VolumeRecord, serial};
use crate::scheduler::{ClusterView, PlaceOptions, PoolNeeds, Resources, place};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{busy, check_etag, known_domain, known_node, wrong_state};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::deadline;
use crate::workflows::base::operation::{
    AcceptedOperation, FILL_WAIT_MS, end, error, is_overdue, new_operation, state_after,
};
use crate::workflows::base::placement::reserve;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;

/// The parameters of a new volume.
#[derive(Clone, Debug)]
pub struct NewVolume {
    /// Its id.
    pub id: VolumeId,
    /// The pool id. Empty selects the node's first pool.
    pub pool: String,
    /// The size, or 0 for the image's size.
    pub size_bytes: u64,
    /// The source image's name, or empty for a blank volume.
    pub image: String,
    /// The node; by default the one with the most free space.
    pub node: Option<NodeId>,
    /// Places the volume on this domain's node, so that it can be attached to the domain.
    pub domain: Option<DomainId>,
}

/// Places a volume on a node and creates its row.
///
/// # Errors
/// The name is taken; the image, node or domain does not exist; the image is too large; no node has
/// capacity; or the domain is migrating or on a different or lost node.
pub fn create_volume(cx: &Context<'_>, new: &NewVolume) -> Result<AcceptedOperation, Refusal> {
    create_volume_in(cx, new, None)
}

/// Like [`create_volume`], on a node of the location with this id.
pub(crate) fn create_volume_in(
    cx: &Context<'_>,
    new: &NewVolume,
    location: Option<&str>,
) -> Result<AcceptedOperation, Refusal> {
    let NewVolume { id, pool, .. } = new;
    if cx.world.volumes.contains_key(id.as_str()) {
        return Err(Refusal::AlreadyExists { name: id.name() });
    }
    if let Some(node) = &new.node {
        known_node(cx, node)?;
    }
    let home = new.domain.as_ref().map(|domain| home(cx, domain, new.node.as_ref())).transpose()?;
    let only = home.as_ref().map(|(node, _)| node).or(new.node.as_ref());
    let field = |name: &str| format!("volume.{name}");
    let (image, size_bytes) = content::source(cx, field, &new.image, new.size_bytes)?;
    let disks = PoolNeeds::from([(pool.clone(), size_bytes)]);
    let mut view = cx.cluster_view();
    if location.is_some() {
        view.to_mut().nodes.retain(|_, node| node.location() == location);
    }
    let only = most_free_space(&view, only, pool, &disks).or_else(|| only.cloned());
    let images = image.map(|image| (pool.clone(), space::image_bytes(image))).into_iter().collect();
    let with_image = image.iter().flat_map(|image| image.nodes.iter().cloned()).collect();
    let options = PlaceOptions { only, disks, images, with_image, ..PlaceOptions::default() };
    let needs = Resources::default();
    let decision =
        place(&view, needs, &options).map_err(|no_room| Refusal::NoRoom { needs, no_room })?;
    let node = known_node(cx, &decision.node)?;
    let pool = view.nodes.get(&decision.node).and_then(|node| node.pool_id(pool));

    let uid = cx.ids.uuid();
    let volume = VolumeRecord {
        id: id.as_str().to_owned(),
        serial: serial(&uid),
        uid,
        state: VolumeState::Creating.into(),
        pool: pool.unwrap_or_default(),
        size_bytes,
        image: image.map(|image| image.id.clone()).unwrap_or_default(),
        image_digest: image.map(|image| image.digest.clone()).unwrap_or_default(),
        origin_digest: image.map(|image| image.digest.clone()).unwrap_or_default(),
        image_size_bytes: image.map_or(0, |image| image.size_bytes),
        create_time: Some(timestamp(cx.now.wall_ms)),
        node: decision.node.as_str().to_owned(),
        ..VolumeRecord::default()
    };
    let mut operation = new_operation(cx, OperationKind::CreateVolume, id.name(), FILL_WAIT_MS);
    operation.status_message =
        format!("creating the volume on {} in pool {}", decision.node.name(), volume.pool);
    let message = format!("on {}, pool {}", decision.node.name(), volume.pool);
    let event = cx.event(EventSeverity::Info, id.name(), Reason::VolumeCreated, message);
    let mut txn = Txn::new().term_is(cx.term).absent::<VolumeRecord>(id.as_str());
    if let Some(image) = image {
        txn = txn.present::<ImageRecord>(image.id.clone());
    }
    if let Some((_, domain)) = home {
        txn = txn.unchanged(domain);
    }
    let txn = reserve(txn.put(&volume).put(&operation).put(&event), node);
    Ok(AcceptedOperation { txn, operation })
}

/// The domain's node, if a volume can be created there. `asked` is the node in the request.
fn home<'a>(
    cx: &Context<'a>,
    domain: &DomainId,
    asked: Option<&NodeId>,
) -> Result<(NodeId, &'a Versioned<DomainRecord>), Refusal> {
    let row = known_domain(cx, domain)?;
    let node = row.value.node_id();
    if row.value.state() == DomainState::Deleting {
        return Err(wrong_state(domain, &row.value, "volumes cannot be added to it"));
    }
    if row.value.migration.is_some() {
        return Err(busy(cx, domain.name(), &row.value.operation));
    }
    if let Some(asked) = asked.filter(|asked| **asked != node) {
        let accepted = format!("{} (the node of {}), or empty", node.name(), domain.name());
        return Err(Rejection::new(asked.name(), accepted).at("node").into());
    }
    if cx.is_lost(node.as_str()) {
        return Err(Refusal::precondition(
            domain.name(),
            Reason::NodeLost,
            format!(
                "{} is on {}, which is unreachable: create the volume when the node is READY",
                domain.name(),
                node.name()
            ),
        ));
    }
    Ok((node, row))
}

/// The eligible node with the most free space in the pool.
pub(crate) fn most_free_space(
    view: &ClusterView,
    only: Option<&NodeId>,
    pool: &str,
    disks: &PoolNeeds,
) -> Option<NodeId> {
    let asked = view.nodes.keys().filter(|id| only.is_none_or(|only| only == *id));
    let fits = asked.filter_map(|id| {
        let this = PlaceOptions {
            only: Some(id.clone()),
            disks: disks.clone(),
            ..PlaceOptions::default()
        };
        place(view, Resources::default(), &this).ok()?;
        let node = view.nodes.get(id)?;
        let pool = node.pools.get(&node.pool_id(pool)?)?;
        Some((pool.free_bytes(), id))
    });
    // Ties go to the lowest id.
    let best = fits.max_by(|(a, a_id), (b, b_id)| a.cmp(b).then_with(|| b_id.cmp(a_id)));
    best.map(|(_, id)| id.clone())
}

/// Deletes a detached volume.
///
/// # Errors
/// The volume does not exist, is being created or is attached, or the etag is stale.
pub fn delete_volume(cx: &Context<'_>, id: &VolumeId, etag: &str) -> Result<Txn, Refusal> {
    let row = known_volume(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    check_unused(cx, id, row)?;
    let event = cx.event(EventSeverity::Info, id.name(), Reason::VolumeDeleted, String::new());
    let txn = Txn::new().term_is(cx.term).put(&event);
    let node = &row.value.node;
    if cx.node(node).is_none() {
        return Ok(txn.unchanged(row).delete::<VolumeRecord>(id.as_str()));
    }
    Ok(content::discard(cx, txn, node, row))
}

/// Looks up a volume's row.
pub(crate) fn known_volume<'a>(
    cx: &Context<'a>,
    id: &VolumeId,
) -> Result<&'a Versioned<VolumeRecord>, Refusal> {
    let row = cx.world.volumes.get(id.as_str());
    row.ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// Checks that the volume is neither attached nor used by an operation.
pub(crate) fn check_unused(
    cx: &Context<'_>,
    id: &VolumeId,
    row: &Versioned<VolumeRecord>,
) -> Result<(), Refusal> {
    if !row.value.domain.is_empty() {
        return Err(Refusal::precondition(
            id.name(),
            Reason::VolumeInUse,
            format!("{} is attached to domains/{}: detach it first", id.name(), row.value.domain),
        ));
    }
    let name = id.name();
    let mut makes = cx.world.operations.values().map(|row| &row.value);
    let makes_it = |op: &&OperationRecord| {
        op.kind() == OperationKind::CreateVolume && op.target == name
            || op.attachments.iter().any(|pending| pending.volume == id.as_str())
            || op.staged.iter().any(|(new, old)| new == id.as_str() || old == id.as_str())
    };
    match makes.find(makes_it) {
        Some(stored) => Err(busy(cx, name, &stored.id)),
        None => Ok(()),
    }
}

/// The volume that the operation creates, if any.
pub(crate) fn made_by<'a>(
    cx: &Context<'a>,
    operation: &OperationRecord,
) -> Option<&'a Versioned<VolumeRecord>> {
    let id = VolumeId::from_name(&operation.target).ok()?;
    cx.world.volumes.get(id.as_str())
}

/// Advances the operations that create volumes.
pub(crate) fn steps(cx: &Context<'_>) -> Vec<Step> {
    let rows = cx.world.operations.values();
    let makes = rows.filter(|row| row.value.kind() == OperationKind::CreateVolume);
    makes.filter_map(|row| step_create(cx, row)).collect()
}

fn step_create(cx: &Context<'_>, row: &Versioned<OperationRecord>) -> Option<Step> {
    let volume = made_by(cx, &row.value)?;
    let node = &volume.value.node;
    let mut operation = row.value.clone();
    let txn = Txn::new().term_is(cx.term).unchanged(row);
    let put = |txn, operation: &OperationRecord| {
        Some(Step { subject: operation.target.clone(), txn: Txn::put(txn, operation) })
    };
    if volume.value.state() != VolumeState::Creating {
        // `account::volume` continues with the attachment.
        if !operation.attachments.is_empty() {
            return None;
        }
        end(&mut operation, OperationState::Succeeded, None, cx.now);
        return put(txn, &operation);
    }
    deadline::follow_volume(cx, &mut operation, node, &volume.value.uid);
    let reported = cx.observed.volume(node, &volume.value.uid);
    let why = match reported.map(|reported| reported.state()) {
        // `volume_state` is about to update the row.
        Some(VolumeState::Ready) => return None,
        _ if operation.cancel_requested => error(Reason::Cancelled, "cancelled on request"),
        Some(VolumeState::Failed) if cx.observed.knows(node, volume.mod_revision) => {
            let why = reported.map_or("", |reported| reported.state_reason.as_str());
            error(Reason::VolumeFailed, format!("nodes/{node}: {why}"))
        }
        _ if cx.is_lost(node) => error(Reason::NodeLost, format!("nodes/{node} is unreachable")),
        _ if is_overdue(&operation, cx.now, 0) => error(
            Reason::DeadlineExceeded,
            format!("nodes/{node} did not create the volume in time"),
        ),
        _ if operation != row.value => return put(txn, &operation),
        _ => return None,
    };
    Some(fail_creation(cx, row, volume, why))
}

/// Ends the operation that creates a detached volume, and deletes the volume.
pub(crate) fn fail_creation(
    cx: &Context<'_>,
    row: &Versioned<OperationRecord>,
    volume: &Versioned<VolumeRecord>,
    why: OperationError,
) -> Step {
    let (mut operation, subject, node) =
        (row.value.clone(), volume.value.name(), &volume.value.node);
    let event = cx.event(
        EventSeverity::Warning,
        subject.clone(),
        Reason::VolumeFailed,
        why.message.clone(),
    );
    end(&mut operation, state_after(&why), Some(why), cx.now);
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&operation).put(&event);
    let txn = match cx.node(node) {
        Some(_) => content::discard(cx, txn, node, volume),
        None => txn.unchanged(volume).delete::<VolumeRecord>(volume.value.id.clone()),
    };
    Step { subject, txn }
}
