//! Images: their rows, and who may use them.
//!
//! A row lists the nodes that reported a copy last. When an image is deleted, each of them has to
//! remove its copy; a node that is away does so when it is back.

use std::collections::BTreeSet;

use drover_proto::v1::{EventSeverity, Image, ImageDetails, ImageVisibility};
use drover_types::{ImageId, NodeId, Reason, TenantId, XenDisk, is_restored_disk};

use super::image_versions;
use crate::model::{Amounts, GarbageRecord, ImageRecord, ImageVersion, TenantRecord, garbage};
use crate::store::{Txn, Versioned};
use crate::workflows::base::checks::{check_etag, known_tenant};
use crate::workflows::base::context::Context;
use crate::workflows::base::quota;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::base::version_gate::require_row_versions;

/// A change of who may use an image. `None` keeps the current value.
#[derive(Clone, Debug, Default)]
pub struct ImageAccess {
    /// Public or private.
    pub visibility: Option<ImageVisibility>,
    /// A tenant, or `Some(None)` for the provider.
    pub owner: Option<Option<TenantId>>,
}

/// The image's visibility. Every new row stores it. Releases up to 0.5 stored none if the image was
/// public, or private and named like a customer's disk.
#[must_use]
pub fn visibility(image: &ImageRecord) -> ImageVisibility {
    if image.visibility() != ImageVisibility::Unspecified {
        return image.visibility();
    }
    let is_from_xen =
        image.id.rsplit_once('-').is_some_and(|(_, disk)| XenDisk::parse(disk).is_ok());
    match is_from_xen || is_restored_disk(&image.id()) {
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
    /// Changes the record, and returns the guards for writing all of it.
    fn apply(&self, cx: &Context<'_>, image: &mut ImageRecord) -> Result<Txn, Refusal> {
        let mut txn = Txn::new().term_is(cx.term);
        if let Some(wanted) = self.visibility.filter(|wanted| *wanted != visibility(image)) {
            image.set_visibility(wanted);
        }
        let previous_owner = image.owner.clone();
        match &self.owner {
            Some(Some(owner)) => {
                known_tenant(cx.world, owner)?;
                txn = txn.present::<TenantRecord>(owner.as_str());
                image.owner = owner.to_string();
            }
            Some(None) => image.owner.clear(),
            None => {}
        }
        // Other tenants must not read the owner's labels, or the name of its domain.
        if image.owner != previous_owner || visibility(image) == ImageVisibility::Public {
            (image.metadata, image.origin) = (None, None);
        }
        image.details.take_if(|details| *details == ImageDetails::default());
        // An import must be refused before its upload.
        require_row_versions(cx, Txn::new().put(image)).map(|_| txn)
    }
}

/// Looks up an image for a change, which a stable name cannot select: its target may be replaced at
/// any time.
///
/// # Errors
/// The image does not exist.
pub fn known<'a>(cx: &Context<'a>, id: &ImageId) -> Result<&'a Versioned<ImageRecord>, Refusal> {
    cx.world.images.get(id.as_str()).ok_or_else(|| {
        match image_versions::current(cx.world, id.as_str()) {
            None => Refusal::NotFound { name: id.name() },
            Some(current) => Refusal::Invalid {
                field: "name".into(),
                value: id.name(),
                expected: format!(
                    "a version instead of a stable name, such as images/{}",
                    current.id
                ),
            },
        }
    })
}

/// Changes who may use an image, and applies `describe` to its details and flags.
///
/// # Errors
/// The image or the owner does not exist, the etag is stale, or a controller is too old.
pub fn update(
    cx: &Context<'_>,
    id: &ImageId,
    access: &ImageAccess,
    etag: &str,
    describe: impl FnOnce(&mut ImageRecord),
) -> Result<Txn, Refusal> {
    let row = known(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let mut image = row.value.clone();
    describe(&mut image);
    let txn = access.apply(cx, &mut image)?;
    if image == row.value {
        return Ok(Txn::new());
    }
    check_not_kernel(cx, id)?;
    let message = match (visibility(&image), image.owner.as_str()) {
        _ if image.retired => "retired".to_owned(),
        (ImageVisibility::Public, _) if image.hidden => "hidden from tenants' lists".to_owned(),
        (ImageVisibility::Public, _) => "available to all tenants".to_owned(),
        (_, "") => "not available to tenants".to_owned(),
        (_, owner) => format!("available only to tenants/{owner}"),
    };
    let event = cx.event(EventSeverity::Info, id.name(), Reason::ImageUpdated, message);
    Ok(txn.unchanged(row).put(&image).put(&event))
}

/// The kernel of paravirtual guests must exist, and stay private.
fn check_not_kernel(cx: &Context<'_>, id: &ImageId) -> Result<(), Refusal> {
    if cx.world.paravirtual_kernel_id() == Some(id.as_str()) {
        let message =
            format!("{} is the paravirtual-kernel: change the cluster's policy first", id.name());
        return Err(Refusal::precondition(id.name(), Reason::WrongState, message));
    }
    Ok(())
}

/// Passes a deleted tenant's images to the provider, so that a later tenant with the same id does
/// not get them.
pub(crate) fn disown(cx: &Context<'_>, txn: Txn, tenant: &TenantId) -> Txn {
    let owned = cx.world.images.values().filter(|row| row.value.owner == tenant.as_str());
    owned.fold(txn, |txn, row| {
        txn.unchanged(row).put(&ImageRecord {
            owner: String::new(),
            metadata: None,
            origin: None,
            ..row.value.clone()
        })
    })
}

/// An image that is to be imported.
#[derive(Clone, Debug)]
pub struct NewImage {
    /// Its id.
    pub id: ImageId,
    /// The tenants that may use the image.
    pub access: ImageAccess,
    /// The validated details.
    pub details: Option<ImageDetails>,
    /// Omit it from tenants' lists.
    pub hidden: bool,
    /// Set if it is pulled from the catalogue.
    pub version: Option<ImageVersion>,
    /// Enforce the owner's quota. Staff may exceed it, for example to restore a customer's disk.
    pub within_quota: bool,
}

impl NewImage {
    /// An image of the provider, private and without details.
    #[must_use]
    pub fn new(id: ImageId) -> Self {
        let access = ImageAccess::default();
        Self { id, access, details: None, hidden: false, version: None, within_quota: false }
    }

    /// Makes the checks of [`register`] for an image of at least `size_bytes`, before an import that
    /// may take hours. Returns the size that the owner's quota still allows, if it applies.
    ///
    /// # Errors
    /// As for [`register`].
    pub fn check(&self, cx: &Context<'_>, size_bytes: u64) -> Result<Option<u64>, Refusal> {
        let (_, ImageRecord { owner, .. }) = self.record(cx, size_bytes.max(1))?;
        let (allowed, used) = (quota::allowed(cx.world, &owner), cx.world.sales.used_by(&owner));
        Ok(self.within_quota.then(|| allowed.image_bytes().saturating_sub(used.image_bytes())))
    }

    /// The row without its content, and the guards for writing it.
    pub(crate) fn record(
        &self,
        cx: &Context<'_>,
        size_bytes: u64,
    ) -> Result<(Txn, ImageRecord), Refusal> {
        let id = self.id.as_str();
        if cx.world.images.contains_key(id) || image_versions::of(cx.world, id).next().is_some() {
            return Err(Refusal::AlreadyExists { name: self.id.name() });
        }
        let mut record = ImageRecord {
            id: id.to_owned(),
            size_bytes,
            create_time: Some(timestamp(cx.now.wall_ms)),
            details: self.details.clone(),
            visibility: ImageVisibility::Private.into(),
            hidden: self.hidden,
            version: self.version.clone(),
            ..ImageRecord::default()
        };
        let mut txn = self.access.apply(cx, &mut record)?.absent::<ImageRecord>(id);
        if self.within_quota {
            let owner = TenantId::name_of(&record.owner);
            txn = quota::claim(cx, txn, &owner, Amounts::image(size_bytes))?;
        }
        Ok((txn, record))
    }
}

/// Registers an image that `node` has imported.
///
/// # Errors
/// The name is taken, the owner does not exist or exceeds its quota, a controller is too old, or a
/// pending removal of identical content would also remove this image.
pub fn register(
    cx: &Context<'_>,
    new: &NewImage,
    node: &NodeId,
    imported: &Image,
) -> Result<Txn, Refusal> {
    let (txn, mut record) = new.record(cx, imported.size_bytes)?;
    add_content(cx, txn, &mut record, node, imported)
}

/// Writes an image's row with the content that `node` has stored.
///
/// # Errors
/// A pending removal of identical content would also remove this image.
pub(crate) fn add_content(
    cx: &Context<'_>,
    mut txn: Txn,
    record: &mut ImageRecord,
    node: &NodeId,
    imported: &Image,
) -> Result<Txn, Refusal> {
    let shared = cx.node(node.as_str()).into_iter().flat_map(|row| row.value.shared_pools.values());
    let mut removers: BTreeSet<&NodeId> = shared.flat_map(|uid| cx.world.sharers(uid)).collect();
    removers.insert(node);
    for remover in removers {
        let key = garbage(remover.as_str(), ("", ""), "", &imported.digest).id;
        txn = match cx.world.garbage.get(&key) {
            None => txn.absent::<GarbageRecord>(key),
            // It would get the order when it is readmitted.
            Some(row) if cx.is_dead(remover.as_str()) => {
                txn.unchanged(row).delete::<GarbageRecord>(key)
            }
            Some(_) => return Err(being_removed(&record.id(), remover)),
        };
    }
    record.digest.clone_from(&imported.digest);
    record.kind = imported.kind().into();
    // A detected system must not raise the cluster version.
    if let Some(found) = imported
        .details
        .as_ref()
        .filter(|_| cx.world.version() >= crate::version::ClusterVersion::Imports)
    {
        let family = &mut record.details.get_or_insert_default().os_family;
        if family.is_empty() {
            family.clone_from(&found.os_family);
        }
    }
    record.nodes = vec![node.as_str().to_owned()];
    let message = format!("on {}, {}", node.name(), imported.digest);
    let event = cx.event(EventSeverity::Info, record.name(), Reason::ImageImported, message);
    Ok(txn.put(&*record).put(&event))
}

fn being_removed(id: &ImageId, node: &NodeId) -> Refusal {
    Refusal::precondition(
        id.name(),
        Reason::ImageBeingRemoved,
        format!(
            "{} is still removing a deleted image with the same content: retry the import",
            node.name()
        ),
    )
}

/// Removes what `node` has imported, if the import was cancelled or [`register`] failed.
pub fn discard(cx: &Context<'_>, node: &NodeId, digest: &str) -> Txn {
    match cx.world.images_with(digest).next() {
        Some(_) => Txn::new(),
        None => Txn::new().term_is(cx.term).put(&garbage(node.as_str(), ("", ""), "", digest)),
    }
}

/// Deletes an image. All its copies become garbage, unless another image has the same content.
///
/// # Errors
/// The image does not exist or is the kernel of paravirtual guests, or the etag is stale.
pub fn delete(cx: &Context<'_>, id: &ImageId, given: &str) -> Result<Txn, Refusal> {
    let row = known(cx, id)?;
    check_etag(&id.name(), given, row.mod_revision)?;
    check_not_kernel(cx, id)?;
    let event = cx.event(EventSeverity::Info, id.name(), Reason::ImageDeleted, String::new());
    let txn = Txn::new().term_is(cx.term).unchanged(row).put(&event);
    let txn = txn.delete::<ImageRecord>(id.as_str());
    let digest = &row.value.digest;
    // A capture has no content yet, and ends when its image is gone.
    if digest.is_empty() || cx.world.images_with(digest).any(|other| *other != row.value.id) {
        return Ok(txn);
    }
    // The row covers unreachable nodes, and the reports cover newer copies.
    let mut holders: BTreeSet<NodeId> = row
        .value
        .nodes
        .iter()
        .chain([&row.value.copy_to])
        .map(|node| NodeId::trusted(node))
        .collect();
    let holds = cx
        .observed
        .nodes
        .iter()
        .filter(|(_, seen)| seen.images.iter().any(|image| image.digest == *digest));
    holders.extend(holds.map(|(node, _)| node.clone()));
    let known = holders.iter().filter(|node| cx.world.nodes.contains_key(node));
    Ok(known.fold(txn, |txn, node| txn.put(&garbage(node.as_str(), ("", ""), "", digest))))
}
