//! Images: their rows, who may use them, and the nodes that have copies.
//!
//! A row lists the nodes that reported a copy last. When an image is deleted, each of them has to
//! remove its copy; a node that is away does so when it is back.

use std::collections::BTreeSet;

use drover_proto::v1::{EventSeverity, Image, ImageVisibility};
use drover_types::{ImageId, NodeId, Reason, TenantId, XenDisk, is_restored_disk};

use crate::model::{GarbageRecord, ImageRecord, TenantRecord, garbage};
use crate::store::{Txn, Versioned};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::{check_etag, known_tenant};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::base::work_queue::WorkQueue;

/// A change of who may use an image. `None` keeps the current value.
#[derive(Clone, Debug, Default)]
pub struct ImageAccess {
    /// Public or private.
    pub visibility: Option<ImageVisibility>,
    /// A tenant, or `Some(None)` for the provider.
    pub owner: Option<Option<TenantId>>,
}

/// The image's visibility. A row without one is private if its name is that of a customer's disk:
/// rows and clients of older releases mark these disks in no other way.
#[must_use]
pub fn visibility(image: &ImageRecord) -> ImageVisibility {
    if image.visibility() != ImageVisibility::Unspecified {
        return image.visibility();
    }
    let is_from_xen =
        image.id.rsplit_once('-').is_some_and(|(_, disk)| XenDisk::parse(disk).is_ok());
    match is_from_xen || is_restored_disk(&ImageId::trusted(&image.id)) {
        true => ImageVisibility::Private,
        false => ImageVisibility::Public,
    }
}

/// Whether a tenant may list and install the image.
#[must_use]
pub fn is_offered(image: &ImageRecord, tenant: &str) -> bool {
    visibility(image) == ImageVisibility::Public || (!tenant.is_empty() && image.owner == tenant)
}

impl ImageAccess {
    /// Changes the record, and returns the guards for writing it. A visibility that the name
    /// implies is not stored, so that it does not raise the cluster version.
    ///
    /// # Errors
    /// The owner does not exist, or a controller is too old.
    pub fn apply(&self, cx: &Context<'_>, image: &mut ImageRecord) -> Result<Txn, Refusal> {
        let mut txn = Txn::new().term_is(cx.term);
        if let Some(wanted) = self.visibility.filter(|wanted| *wanted != visibility(image)) {
            image.set_visibility(wanted);
        }
        match &self.owner {
            Some(Some(owner)) => {
                known_tenant(cx.world, owner)?;
                txn = txn.present::<TenantRecord>(owner.as_str());
                image.owner = owner.to_string();
            }
            Some(None) => image.owner.clear(),
            None => {}
        }
        match image.visibility() == ImageVisibility::Unspecified && image.owner.is_empty() {
            true => Ok(txn),
            false => require_version(cx, ClusterVersion::Recovery, txn),
        }
    }
}

/// Changes an image's visibility or owner.
///
/// # Errors
/// The image does not exist, the etag is stale, or [`ImageAccess::apply`] fails.
pub fn update(
    cx: &Context<'_>,
    id: &ImageId,
    access: &ImageAccess,
    etag: &str,
) -> Result<Txn, Refusal> {
    let row = cx.world.images.get(id.as_str());
    let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let mut image = row.value.clone();
    let txn = access.apply(cx, &mut image)?;
    if image == row.value {
        return Ok(Txn::new());
    }
    let message = match (visibility(&image), image.owner.as_str()) {
        (ImageVisibility::Public, _) => "available to all tenants".to_owned(),
        (_, "") => "not available to tenants".to_owned(),
        (_, owner) => format!("available only to tenants/{owner}"),
    };
    let event = cx.event(EventSeverity::Info, id.name(), Reason::ImageUpdated, message);
    Ok(txn.unchanged(row).put(&image).put(&event))
}

/// Passes a deleted tenant's images to the provider, so that a later tenant with the same id does
/// not get them.
pub(crate) fn disown(cx: &Context<'_>, txn: Txn, tenant: &TenantId) -> Txn {
    let owned = cx.world.images.values().filter(|row| row.value.owner == tenant.as_str());
    owned.fold(txn, |txn, row| {
        txn.unchanged(row).put(&ImageRecord { owner: String::new(), ..row.value.clone() })
    })
}

/// Checks that an image name is unused.
///
/// # Errors
/// Returns `AlreadyExists` otherwise.
pub fn absent(cx: &Context<'_>, id: &ImageId) -> Result<(), Refusal> {
    match cx.world.images.contains_key(id.as_str()) {
        true => Err(Refusal::AlreadyExists { name: id.name() }),
        false => Ok(()),
    }
}

/// Registers an image that `node` has imported.
///
/// # Errors
/// The name is taken, or the node has a pending removal of identical content, which would also
/// remove this image.
pub fn register(
    cx: &Context<'_>,
    id: &ImageId,
    node: &NodeId,
    imported: &Image,
    access: &ImageAccess,
) -> Result<Txn, Refusal> {
    absent(cx, id)?;
    let listed = garbage(node.as_str(), ("", ""), "", &imported.digest).id;
    if cx.world.garbage.contains_key(&listed) {
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: Reason::ImageBeingRemoved,
            message: format!(
                "{} is still removing a deleted image with the same content: retry the import",
                node.name()
            ),
        });
    }
    let mut record = ImageRecord {
        id: id.as_str().to_owned(),
        digest: imported.digest.clone(),
        size_bytes: imported.size_bytes,
        create_time: Some(timestamp(cx.now.wall_ms)),
        nodes: vec![node.as_str().to_owned()],
        ..ImageRecord::default()
    };
    let event = cx.event(
        EventSeverity::Info,
        id.name(),
        Reason::ImageImported,
        format!("on {}, {}", node.name(), imported.digest),
    );
    let txn = access.apply(cx, &mut record)?.absent::<ImageRecord>(id.as_str());
    Ok(txn.absent::<GarbageRecord>(listed).put(&record).put(&event))
}

/// Deletes an image. All its copies become garbage, unless another image has the same content.
///
/// # Errors
/// The image does not exist, or the etag is stale.
pub fn delete(cx: &Context<'_>, id: &ImageId, given: &str) -> Result<Txn, Refusal> {
    let row = cx.world.images.get(id.as_str());
    let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    check_etag(&id.name(), given, row.mod_revision)?;
    let event = cx.event(EventSeverity::Info, id.name(), Reason::ImageDeleted, String::new());
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&event);
    let txn = txn.delete::<ImageRecord>(id.as_str());
    let digest = &row.value.digest;
    let same = |other: &&Versioned<ImageRecord>| {
        other.value.digest == *digest && other.value.id != row.value.id
    };
    if cx.world.images.values().any(|other| same(&other)) {
        return Ok(txn);
    }
    // The row covers unreachable nodes, and the reports cover newer copies.
    let mut holders: BTreeSet<NodeId> =
        row.value.nodes.iter().map(|node| NodeId::trusted(node)).collect();
    let holds = cx
        .observed
        .nodes
        .iter()
        .filter(|(_, seen)| seen.images.iter().any(|held| held.digest == *digest));
    holders.extend(holds.map(|(node, _)| node.clone()));
    let known = holders.iter().filter(|node| cx.world.nodes.contains_key(node));
    Ok(known.fold(txn, |txn, node| txn.put(&garbage(node.as_str(), ("", ""), "", digest))))
}

/// Updates each image's list of nodes from the reported copies.
pub(crate) fn steps(cx: &Context<'_>, queue: &WorkQueue) -> Vec<Step> {
    let images = cx.world.images.iter();
    let all = |id: &String| queue.all || queue.images.contains(id);
    let images = images.filter(|(id, _)| all(id) || !queue.image_nodes.is_empty());
    let only = |id: &String| (!all(id)).then_some(&queue.image_nodes);
    images.filter_map(|(id, row)| list_copies(cx, row, only(id))).collect()
}

/// Updates an image's list of nodes from the reports of the nodes in `only`, or of all nodes. Nodes
/// that have not reported to this leader are left unchanged.
fn list_copies(
    cx: &Context<'_>,
    row: &Versioned<ImageRecord>,
    only: Option<&BTreeSet<NodeId>>,
) -> Option<Step> {
    let mut image = row.value.clone();
    image.nodes.retain(|node| cx.world.nodes.contains_key(&NodeId::trusted(node)));
    let all = only.is_none().then(|| cx.observed.nodes.iter()).into_iter().flatten();
    let some = only.into_iter().flatten().filter_map(|id| cx.observed.nodes.get_key_value(id));
    for (id, seen) in all.chain(some).filter(|(_, seen)| seen.reported) {
        let has = seen.images.iter().any(|held| held.digest == image.digest);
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
    (image != row.value).then(|| Step {
        subject: format!("images/{}", image.id),
        txn: Txn::new().term_is(cx.term).unchanged(row).put(&image),
    })
}
