//! Decides who may take a pool's space. Without overcommit, every allocated byte can be written, and
//! backups still run.
//!
//! ```text
//! | headroom, foreign data, images | volumes, replicas, snapshots | free | reserve |
//!   reported by the agent            allocated at their full size
//! ```
//!
//! - Lasting data must fit into the free space. A guest can overwrite every block that a snapshot
//!   shares, so the kind of pool makes no difference.
//! - A tenant's snapshots and images leave as much of the pool free as they take.
//! - Temporary copies, for a backup or a restore, may also use the reserve, which has the size of the
//!   largest domain. In a pool that is over-allocated they take turns, and a backup ends before the pool
//!   is full.
//! - The snapshot that a finished backup keeps is removed before guests could need its space. The
//!   agents do the same with bases.

use drover_proto::agent::v1::ObservedPool;
use drover_proto::v1::{BackupState, Finding, ImportSpace, PoolKind};
use drover_types::{DomainId, NodeId, POOL_MARGIN_BYTES, Reason, TenantId, format_size};

use crate::model::{
    DomainRecord, ImageRecord, SnapshotPart, SnapshotRecord, VolumeRecord, World, tenant_of,
};
use crate::scheduler::{POOL_CLOSED_PERCENT, PoolNeeds, PoolView};
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// Agents stop their copies at this usage.
const POOL_FULL_PERCENT: u64 = 95;
const REMEDY: &str = "delete snapshots or images, migrate domains to other nodes, enlarge the pool, \
                      or raise its overcommit";

/// The purpose of a temporary copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Temporary {
    Backup,
    /// The new content of disks, beside the old one.
    Restore,
}

/// One pool of one node, with all tenants' data.
pub(crate) struct PoolSpace<'a> {
    world: &'a World,
    node: NodeId,
    report: &'a ObservedPool,
    view: PoolView,
}

impl<'a> PoolSpace<'a> {
    /// `None` until the node has reported the pool.
    pub(crate) fn of(cx: &Context<'a>, node: &str, pool: &str) -> Option<Self> {
        let (world, node) = (cx.world.whole(), NodeId::trusted(node));
        let report = cx.observed.nodes.get(&node)?.pools.get(pool)?;
        Some(Self { world, view: world.pool_view(&node, report), node, report })
    }

    fn name(&self) -> String {
        format!("pool {} of {}", self.report.id, self.node.name())
    }

    /// Whether this is that node's pool with that id.
    fn is(&self, node: &str, pool: &str) -> bool {
        match self.report.shared_uid.as_str() {
            "" => node == self.node.as_str() && pool == self.report.id,
            uid => self.world.shared_uid(node, pool) == uid,
        }
    }

    fn bytes_of(&self, snapshot: &SnapshotRecord) -> u64 {
        let parts = snapshot.parts.iter().filter(|part| self.is(&snapshot.node, &part.pool));
        parts.map(|part| part.size_bytes).sum()
    }

    fn percent(&self, percent: u64) -> u64 {
        self.report.size_bytes / 100 * percent
    }

    fn is_overcommitted(&self) -> bool {
        self.report.overcommit > 1.0
    }

    /// Whether guests could not fill the pool before `bytes` more have been removed again.
    fn has_margin(&self, bytes: u64) -> bool {
        let used = self.report.used_bytes.saturating_add(bytes);
        used <= self.percent(POOL_CLOSED_PERCENT)
            && self.report.size_bytes - used >= POOL_MARGIN_BYTES
    }

    /// The space for new snapshots and images.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.view.free_bytes()
    }

    /// The size of the tenant's snapshots and images in the pool.
    fn held_by(&self, tenant: &str) -> u64 {
        let world = self.world;
        let snapshots = world.domains_of(tenant).flat_map(|row| world.snapshots_of(&row.value));
        let snapshots = snapshots.map(|row| &row.value).filter(|it| it.backup.is_empty());
        let images = world.images_of(tenant);
        let is_here =
            |it: &&ImageRecord| it.nodes.iter().any(|node| self.is(node, &self.report.id));
        let images = images.map(|row| &row.value).filter(is_here);
        snapshots.map(|it| self.bytes_of(it)).chain(images.map(image_bytes)).sum()
    }

    /// The bytes that a tenant with `held_bytes` can add while it leaves as much free as it holds.
    fn share_left(&self, held_bytes: u64) -> u64 {
        let real = self.percent(POOL_CLOSED_PERCENT).saturating_sub(self.report.used_bytes);
        let free = self.free_bytes().min(if self.is_overcommitted() { real } else { u64::MAX });
        free.saturating_sub(held_bytes) / 2
    }

    /// The space for an import, by staff or by this tenant.
    pub(crate) fn for_import(&self, tenant: Option<&str>) -> ImportSpace {
        let tenant_bytes = tenant.map(|tenant| self.share_left(self.held_by(tenant)));
        ImportSpace { pool_bytes: self.free_bytes(), tenant_bytes }
    }

    fn no_room(&self, subject: String, what: &str, bytes: u64) -> Refusal {
        let message = format!(
            "{what} needs {} in {}, which has {} free: {REMEDY}",
            format_size(bytes),
            self.name(),
            format_size(self.free_bytes())
        );
        let for_tenants = format!(
            "there is not enough storage for {what}: delete a snapshot or an image, or ask the provider"
        );
        Refusal::precondition(subject, Reason::NoRoom, message).for_tenants(for_tenants)
    }

    /// The temporary copies in the pool, each with its domain's tenant.
    fn temporary(&self) -> Vec<(&'a str, u64)> {
        let world = self.world;
        let tenant = |id: &DomainId| world.domains.get(id).map_or("", |row| tenant_of(&row.value));
        let running = world.backups.active().map(|row| &row.value);
        let running = running.filter(|backup| {
            let node = backup.job.as_ref().map_or("", |job| &job.node);
            backup.state() == BackupState::Creating
                && (node.is_empty() || self.is(node, &self.report.id))
        });
        let snapshots = running.filter_map(|it| world.snapshots.get(&backup_snapshot_id(&it.id)));
        let backups =
            snapshots.map(|row| (tenant(&row.value.domain_id()), self.bytes_of(&row.value)));
        let operations = world.operations.values().filter(|_| self.report.kind() == PoolKind::Dir);
        let restores = operations.filter_map(|row| {
            let volumes = &row.value.undo.as_ref()?.volumes;
            let domain = &world.domains.get(&volumes.first()?.domain_id())?.value;
            let here = volumes.iter().filter(|volume| self.is(&domain.node, &volume.pool));
            Some((tenant_of(domain), here.map(|volume| volume.size_bytes).sum()))
        });
        backups.chain(restores).filter(|(_, bytes)| *bytes > 0).collect()
    }

    fn check_temporary(
        &self,
        domain: &DomainRecord,
        bytes: u64,
        purpose: Temporary,
    ) -> Result<(), Refusal> {
        let is_filled = self.report.used_bytes >= self.percent(POOL_CLOSED_PERCENT);
        // A pool that is closed with little data lacks space for metadata.
        let is_closed = self.view.broken || self.view.closed.is_some() && !is_filled;
        if purpose == Temporary::Backup && (is_closed || self.is_full()) {
            let why = self.view.closed.as_deref().unwrap_or("is full");
            let message = format!("{} accepts no new volumes or snapshots: it {why}", self.name());
            return Err(Refusal::precondition(domain.name(), Reason::PoolClosed, message));
        }
        let others = self.temporary();
        let total = others.iter().map(|(_, bytes)| bytes).sum::<u64>() + bytes;
        // A tenant's further copies leave the reserve to its neighbours.
        let available =
            match others.iter().any(|(it, _)| !it.is_empty() && *it == tenant_of(domain)) {
                true => self.free_bytes(),
                false => self.view.unallocated_bytes(),
            };
        let fits = total <= available && !(self.is_overcommitted() && is_filled);
        if others.is_empty() || fits || self.has_margin(total) {
            return Ok(());
        }
        let next = "try again when that has finished";
        let message =
            format!("another backup or restore uses the spare space of {}: {next}", self.name());
        let refusal = Refusal::precondition(domain.name(), Reason::BackupInUse, message);
        Err(refusal.for_tenants(format!("the storage is busy with a backup or restore: {next}")))
    }

    fn is_full(&self) -> bool {
        self.report.used_bytes as f64 * 100.0
            > self.report.size_bytes as f64 * POOL_FULL_PERCENT as f64
    }

    /// Whether the snapshots that finished backups keep may hold space that guests need.
    fn is_crowded(&self) -> bool {
        if self.has_margin(0) || self.view.broken {
            return false;
        }
        let world = self.world;
        let nodes = match self.report.shared_uid.as_str() {
            "" => vec![&self.node],
            uid => world.sharers(uid).collect(),
        };
        let snapshots = nodes.into_iter().flat_map(|node| world.snapshots_on(node));
        let of_backups = snapshots.map(|row| &row.value).filter(|it| !it.backup.is_empty());
        self.is_overcommitted() && self.view.closed.is_some()
            || of_backups.map(|it| self.bytes_of(it)).sum::<u64>() > self.view.unallocated_bytes()
    }
}

/// The id of a backup's snapshot. It is not a valid id, so no API call can name it.
pub(crate) fn backup_snapshot_id(backup: &str) -> String {
    format!("backup.{backup}")
}

/// An image's data, or else its size.
pub(crate) fn image_bytes(image: &ImageRecord) -> u64 {
    if image.allocated_bytes == 0 { image.size_bytes } else { image.allocated_bytes }
}

/// Adds up sizes by pool.
pub(crate) fn by_pool<'a>(sizes: impl Iterator<Item = (&'a String, u64)>) -> PoolNeeds {
    let mut needs = PoolNeeds::new();
    sizes.for_each(|(pool, bytes)| *needs.entry(pool.clone()).or_default() += bytes);
    needs
}

/// The sizes of a snapshot's parts.
pub(crate) fn part_needs<'a>(parts: impl IntoIterator<Item = &'a SnapshotPart>) -> PoolNeeds {
    by_pool(parts.into_iter().map(|part| (&part.pool, part.size_bytes)))
}

/// The space for copies of the images from which these new volumes are filled.
pub(crate) fn image_needs(world: &World, volumes: &[VolumeRecord]) -> PoolNeeds {
    let image = |volume: &VolumeRecord| Some(image_bytes(&world.images.get(&volume.image)?.value));
    by_pool(volumes.iter().filter_map(|volume| Some((&volume.pool, image(volume)?))))
}

/// Admits a snapshot or an image on a node. `tenant` is set if its share applies. A tenant that holds
/// nothing in a pool can exceed its share, so that a large domain can have one snapshot.
///
/// # Errors
/// A pool lacks the space, or the tenant has used its share.
pub(crate) fn check_lasting(
    cx: &Context<'_>,
    (subject, what): (String, &str),
    node: &str,
    needs: &PoolNeeds,
    tenant: Option<&str>,
) -> Result<(), Refusal> {
    for (pool, &bytes) in needs {
        let Some(space) = PoolSpace::of(cx, node, pool) else {
            let (node, reason) = (NodeId::name_of(node), format!("has not reported pool {pool}"));
            return Err(Refusal::NoRoomThere { name: subject, node, reason });
        };
        if space.free_bytes() < bytes {
            return Err(space.no_room(subject, what, bytes));
        }
        if let Some(tenant) = tenant
            && let held @ 1.. = space.held_by(tenant)
            && space.share_left(held) < bytes
        {
            return Err(share_is_used(tenant, what));
        }
    }
    Ok(())
}

/// The refusal of a tenant that has used its share of a pool.
pub(crate) fn share_is_used(tenant: &str, what: &str) -> Refusal {
    let subject = TenantId::name_of(tenant);
    let message = format!(
        "{what} exceeds the share of {subject} in the storage: delete a snapshot or an image, or ask \
         the provider"
    );
    Refusal::Quota { subject, message }
}

/// Admits a temporary copy of the domain's disks on its node.
///
/// # Errors
/// It must wait for another one, or the pool of a backup is full or has failed.
pub(crate) fn check_temporary(
    cx: &Context<'_>,
    domain: &DomainRecord,
    needs: &PoolNeeds,
    purpose: Temporary,
) -> Result<(), Refusal> {
    needs.iter().try_for_each(|(pool, &bytes)| match PoolSpace::of(cx, &domain.node, pool) {
        // A clone takes no space while its domain is stopped, but a directory may have no reflinks.
        Some(space) if purpose == Temporary::Backup || space.report.kind() == PoolKind::Dir => {
            space.check_temporary(domain, bytes, purpose)
        }
        _ => Ok(()),
    })
}

/// Admits the node's copy of an image, if it has none. `more` is allocated at the same time. With
/// overcommit, only the pool's real usage limits such copies.
///
/// # Errors
/// The pool lacks the space.
pub(crate) fn check_image(
    cx: &Context<'_>,
    domain: &DomainRecord,
    (pool, more): (&str, u64),
    image: &ImageRecord,
) -> Result<(), Refusal> {
    let space = PoolSpace::of(cx, &domain.node, pool);
    let Some(space) = space.filter(|space| !space.is_overcommitted()) else { return Ok(()) };
    let mut copies = cx.observed.nodes.get(&space.node).into_iter().flat_map(|seen| &seen.images);
    // A new image is in its row before it is in a report.
    let is_there = match copies.clone().any(|copy| copy.digest == image.digest) {
        true => copies.any(|copy| copy.digest == image.digest && copy.pool == pool),
        false => image.nodes.contains(&domain.node),
    };
    let bytes = image_bytes(image) + more;
    match is_there || bytes <= space.free_bytes() {
        true => Ok(()),
        false => Err(space.no_room(domain.name(), &format!("a copy of {}", image.name()), bytes)),
    }
}

/// Admits the attachment of existing volumes. They are allocated already, but a larger domain needs a
/// larger reserve.
///
/// # Errors
/// A pool could then not hold a backup's copy of the domain.
pub(crate) fn check_attachment(
    cx: &Context<'_>,
    domain: &DomainRecord,
    more: &PoolNeeds,
) -> Result<(), Refusal> {
    let held = cx.world.pool_needs(domain);
    for (pool, more) in more {
        let Some(space) = PoolSpace::of(cx, &domain.node, pool) else { continue };
        let (bytes, view) = (held.get(pool).copied().unwrap_or_default() + more, &space.view);
        if view.reserve_for(bytes) > view.reserve_bytes.max(view.unallocated_bytes()) {
            let (name, size) = (domain.name(), format_size(bytes));
            let message =
                format!("{name} then needs {size} in {} for its backups: {REMEDY}", space.name());
            let refusal = Refusal::precondition(name, Reason::NoRoom, message);
            let text = "there is not enough storage to back up a server with this volume";
            return Err(refusal.for_tenants(format!("{text}: ask the provider")));
        }
    }
    Ok(())
}

/// Whether the volumes of a restore fit if they also use the reserve.
pub(crate) fn fits_reserve(cx: &Context<'_>, domain: &DomainRecord, needs: &PoolNeeds) -> bool {
    needs.iter().all(|(pool, &bytes)| {
        PoolSpace::of(cx, &domain.node, pool).is_some_and(|space| {
            let others: u64 = space.temporary().iter().map(|(_, bytes)| bytes).sum();
            !space.view.broken
                && !space.is_overcommitted()
                && others + bytes <= space.view.unallocated_bytes()
        })
    })
}

fn pools_of<'a>(cx: &Context<'a>, snapshot: &SnapshotRecord) -> Vec<PoolSpace<'a>> {
    let needs = part_needs(&snapshot.parts);
    needs.keys().filter_map(|pool| PoolSpace::of(cx, &snapshot.node, pool)).collect()
}

/// The name of a pool that needs the space of a running backup's snapshot for its guests.
pub(crate) fn full_pool(cx: &Context<'_>, snapshot: &SnapshotRecord) -> Option<String> {
    pools_of(cx, snapshot).iter().find(|space| space.is_full()).map(PoolSpace::name)
}

/// Whether the snapshot that a finished backup has kept must be removed.
pub(crate) fn must_give_way(cx: &Context<'_>, snapshot: &SnapshotRecord) -> bool {
    pools_of(cx, snapshot).iter().any(PoolSpace::is_crowded)
}

/// The domain's pools in which temporary copies may have to take turns, each with a unique key.
pub(crate) fn scarce_pools(cx: &Context<'_>, domain: &DomainRecord) -> Vec<String> {
    let needs = cx.world.pool_needs(domain);
    let spaces = needs.keys().filter_map(|pool| PoolSpace::of(cx, &domain.node, pool));
    let scarce = spaces.filter(|space| !space.has_margin(0));
    let key = |space: PoolSpace<'_>| match space.report.shared_uid.as_str() {
        "" => space.name(),
        uid => uid.to_owned(),
    };
    scarce.map(key).collect()
}

/// Whether each of the node's pools holds what is allocated in it.
pub(crate) fn findings(cx: &Context<'_>, node: &NodeId) -> Vec<Finding> {
    let pools = cx.observed.nodes.get(node).into_iter().flat_map(|seen| seen.pools.values());
    let views = pools.map(|pool| (&pool.id, cx.world.pool_view(node, pool)));
    let finding = |(id, view): (&String, PoolView)| {
        let allocatable = view.capacity_bytes.saturating_sub(view.reserve_bytes);
        let [allocated, of] = [view.allocated_bytes, allocatable].map(format_size);
        let advice = format!("it accepts no new volumes, snapshots or images: {REMEDY}");
        Finding::new("pool-allocation", format!("pool {id} has allocated {allocated} of {of}"))
            .warn_if(view.allocated_bytes > allocatable, &advice)
    };
    views.filter(|(_, view)| !view.broken).map(finding).collect()
}
