//! Tracks the nodes that have each image, and keeps two copies on nodes that are in service.

use std::collections::BTreeSet;

use drover_proto::agent::v1::KernelImage;
use drover_proto::v1::{NodeState, PoolState};
use drover_types::{NodeId, Reason, is_restored_disk};

use super::space::{PoolSpace, image_bytes};
use crate::model::{AgentFeature, ImageRecord, NodeRecord, World};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::work_queue::WorkQueue;

/// Orders then survive the loss of a node.
const COPIES: usize = 2;
/// A spare copy must leave a fifth of its pool free.
const POOL_PERCENT_MAX: u64 = 80;
/// After an import, the image has no node until the next report.
const REPORT_SECONDS: i64 = 5;
/// An agent tries no more sources than these.
const SOURCES_MAX: usize = 4;

/// Updates each image's list of nodes from the reported copies, and assigns missing copies.
pub(crate) fn steps(cx: &Context<'_>, queue: &WorkQueue) -> Vec<Step> {
    let step = |row: &Versioned<ImageRecord>| {
        let is_queued = queue.all || queue.images.contains(&row.value.id);
        let is_assigned = || !queue.time || copy_target(cx, &row.value) == row.value.copy_to;
        if !is_queued && queue.image_nodes.is_empty() && is_assigned() {
            return None;
        }
        let mut image = row.value.clone();
        list_copies(cx, &mut image, (!is_queued).then_some(&queue.image_nodes));
        image.copy_to = copy_target(cx, &image);
        (image != row.value).then(|| Step {
            subject: image.name(),
            txn: Txn::new().term_is(cx.term).unchanged(row).put(&image),
        })
    };
    let is_due =
        queue.all || queue.time || !queue.images.is_empty() || !queue.image_nodes.is_empty();
    cx.world.images.values().take_while(|_| is_due).filter_map(step).collect()
}

/// Updates an image's list of nodes from the reports of the nodes in `only`, or of all nodes. Nodes
/// that have not reported to this leader are left unchanged.
fn list_copies(cx: &Context<'_>, image: &mut ImageRecord, only: Option<&BTreeSet<NodeId>>) {
    image.nodes.retain(|node| cx.world.nodes.contains_key(&NodeId::trusted(node)));
    let all = only.is_none().then(|| cx.observed.nodes.iter()).into_iter().flatten();
    let some = only.into_iter().flatten().filter_map(|id| cx.observed.nodes.get_key_value(id));
    for (id, seen) in all.chain(some).filter(|(_, seen)| seen.reported) {
        let has = seen.images.iter().any(|copy| copy.digest == image.digest && !copy.damaged);
        let is_listed = image.nodes.iter().any(|node| node == id.as_str());
        match (has, is_listed) {
            (true, false) if cx.world.nodes.contains_key(id) => {
                image.nodes.push(id.as_str().to_owned());
            }
            (false, true) => image.nodes.retain(|node| node != id.as_str()),
            _ => {}
        }
    }
    image.nodes.sort();
}

fn is_ready(node: &NodeRecord) -> bool {
    node.state() == NodeState::Ready
}

fn is_in_service(node: &NodeRecord) -> bool {
    is_ready(node) && !node.cordoned && node.fault.is_empty()
}

fn holders<'a>(world: &'a World, image: &ImageRecord) -> impl Iterator<Item = &'a NodeRecord> {
    image.nodes.iter().filter_map(|id| Some(&world.nodes.get(&NodeId::trusted(id))?.value))
}

/// Whether a node that has the image is connected.
pub(crate) fn is_reachable(world: &World, image: &ImageRecord) -> bool {
    holders(world, image).any(is_ready)
}

/// Whether the image should have more copies. A disk that is being restored is deleted soon.
pub(crate) fn lacks_copies(world: &World, image: &ImageRecord) -> bool {
    let count = holders(world, image).filter(|node| is_in_service(node)).take(COPIES).count();
    count < COPIES && !is_restored_disk(&image.id())
}

/// The node that should make another copy now; empty if there is none.
fn copy_target(cx: &Context<'_>, image: &ImageRecord) -> String {
    if !lacks_copies(cx.world, image) || !is_reachable(cx.world, image) {
        return String::new();
    }
    let is_eligible = |node: &&NodeRecord| {
        is_in_service(node)
            && AgentFeature::ImageCopies.is_on(node)
            && !image.nodes.contains(&node.id)
    };
    let current = cx.node(&image.copy_to).map(|row| &row.value).filter(is_eligible);
    // A new leader has no reports yet.
    if current.is_some_and(|node| room(cx, node, image).is_none_or(|bytes| bytes > 0)) {
        return image.copy_to.clone();
    }
    let nodes = cx.world.nodes.values().map(|row| &row.value).filter(is_eligible);
    let best = nodes.filter_map(|node| Some((room(cx, node, image)?, &node.id))).max();
    best.filter(|(bytes, _)| *bytes >= image_bytes(image))
        .map(|(_, id)| id.clone())
        .unwrap_or_default()
}

/// The bytes that a copy may take in the pool that the agent would choose; `None` without a report.
fn room(cx: &Context<'_>, node: &NodeRecord, image: &ImageRecord) -> Option<u64> {
    let seen = cx.observed.nodes.get(&node.id()).filter(|seen| seen.reported)?;
    let usable = seen.pools.values().filter(|pool| pool.state() == PoolState::Ready);
    let pool = usable.min_by_key(|pool| (!pool.shared_uid.is_empty(), &pool.id));
    Some(pool.map_or(0, |pool| {
        let owner = Some(image.owner.as_str()).filter(|owner| !owner.is_empty());
        let space = PoolSpace::of(cx, &node.id, &pool.id).map(|space| space.for_import(owner));
        let free = space.map_or(0, |space| space.tenant_bytes.unwrap_or(space.pool_bytes));
        (pool.size_bytes / 100 * POOL_PERCENT_MAX).saturating_sub(pool.used_bytes).min(free)
    }))
}

/// The copies that the node has to make.
pub(crate) fn wanted(world: &World, node: &NodeId) -> Vec<KernelImage> {
    let images = world.images.values().map(|row| &row.value);
    let copy = |image: &ImageRecord| KernelImage {
        digest: image.digest.clone(),
        size_bytes: image.size_bytes,
        sources: holders(world, image).take(SOURCES_MAX).map(|node| node.address.clone()).collect(),
    };
    images.filter(|image| image.copy_to == node.as_str()).map(copy).collect()
}

/// The images that no other node has.
pub(crate) fn only_on<'a>(
    cx: &Context<'a>,
    node: &'a NodeId,
) -> impl Iterator<Item = &'a ImageRecord> {
    let images = cx.world.images.values().map(|row| &row.value);
    images.filter(move |image| image.nodes == [node.as_str()])
}

/// The images for which a drain of the node waits: its own that are being copied, and those that it may be
/// about to report.
pub(crate) fn awaited<'a>(
    cx: &'a Context<'a>,
    node: &'a NodeId,
) -> impl Iterator<Item = &'a ImageRecord> {
    let now = cx.now.wall_ms / 1000;
    let unreported = cx.world.images.values().map(|row| &row.value).filter(move |image| {
        let age = image.create_time.map(|time| now - time.seconds);
        image.nodes.is_empty() && age.is_some_and(|age| (0..REPORT_SECONDS).contains(&age))
    });
    only_on(cx, node).filter(|image| !copy_target(cx, image).is_empty()).chain(unreported)
}

/// Refuses an image that is known to be only on unreachable nodes.
pub(crate) fn check_reachable(world: &World, image: &ImageRecord) -> Result<(), Refusal> {
    let mut same = world.images_with(&image.digest).filter_map(|id| world.images.get(id));
    if image.nodes.is_empty() || same.any(|row| is_reachable(world, &row.value)) {
        return Ok(());
    }
    let message = format!("no node that has {} is reachable: try again later", image.name());
    Err(Refusal::precondition(image.name(), Reason::NodeLost, message))
}
