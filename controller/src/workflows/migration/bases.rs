//! Bases: earlier copies of a domain's disks on other nodes, from which a migration starts.
//!
//! An entry in the domain's row lets one node keep bases of the domain's current local disks. The
//! node deletes all others. So a base goes when its domain is deleted, reinstalled or restored, as
//! those end its volume's uid, and when it is transferred. No step relies on a base's content or
//! existence: each copy compares it with the disk block by block.
//!
//! | origin | is added when | lasts |
//! | --- | --- | --- |
//! | `PARTIAL` | a migration or a copy in advance does not finish | a day |
//! | `LEFT_BEHIND` | the domain leaves its home node for maintenance | a week, while that is its home |
//! | `PREPARED` | `node/drain/prepare.rs` has copied the disks | a week |

use drover_proto::agent::v1::{BaseUpdate, CopyCounters, WantedBase};
use drover_proto::store::v1::Base;
use drover_proto::v1::{BaseOrigin, DomainState};
use drover_types::NodeId;

use crate::model::bases::base_on;
use crate::model::{AgentFeature, DomainRecord, Migration, VolumeRecord, World, tenant_of};
use crate::workflows::base::context::Context;
use crate::workflows::domain::changes::DomainUpdate;

const DAY_MS: i64 = 24 * 3_600_000;
/// The most nodes that keep bases of one domain.
const BASES_MAX: usize = 3;

/// Lets the node keep bases. `Partial` leaves the origin of an existing entry as it is.
pub(crate) fn allow<'a>(
    cx: &Context<'_>,
    domain: &'a mut DomainRecord,
    node: &str,
    origin: BaseOrigin,
) -> &'a mut Base {
    let mut base = base_on(domain, node).cloned().unwrap_or_else(|| Base {
        node: node.to_owned(),
        origin: origin.into(),
        tenant: tenant_of(domain).to_owned(),
        ..Base::default()
    });
    let days = if origin == BaseOrigin::Partial { 1 } else { 7 };
    if origin != BaseOrigin::Partial {
        base.set_origin(origin);
    }
    base.expire_clock_ms = base.expire_clock_ms.max(cx.clock_ms() + days * DAY_MS);
    domain.bases.retain(|other| other.node != node);
    domain.bases.sort_by_key(|other| std::cmp::Reverse(other.expire_clock_ms));
    domain.bases.truncate(BASES_MAX - 1);
    domain.bases.insert(0, base);
    &mut domain.bases[0]
}

/// Lets the node that loses its copies at the end of a migration keep them as bases.
pub(super) fn keep(update: &mut DomainUpdate<'_>, m: &Migration, node: &str, origin: BaseOrigin) {
    let (cx, domain) = (update.cx, &update.row.value);
    let has_disks = cx.world.based_disks(domain, node).next().is_some();
    if has_disks && m.new_uids.is_empty() && cx.world.supports(node, AgentFeature::Bases) {
        allow(&cx, &mut update.domain, node, origin);
    }
}

/// Removes the entries that have expired or lost their purpose.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    if update.domain.bases.is_empty() {
        return;
    }
    let (cx, mut bases) = (update.cx, std::mem::take(&mut update.domain.bases));
    let domain = &update.domain;
    // A migration takes over from a copy in advance.
    bases.iter_mut().filter(|_| domain.migration.is_some()).for_each(|base| base.operation.clear());
    bases.retain(|base| {
        let is_used = domain.migration.as_ref().is_some_and(|m| m.to == base.node);
        let is_wanted = base.expire_clock_ms > cx.clock_ms()
            && (base.origin() != BaseOrigin::LeftBehind || domain.home == base.node);
        (is_used || is_wanted && base.node != domain.node)
            && base.tenant == tenant_of(domain)
            && cx.node(&base.node).is_some()
            && !cx.is_dead(&base.node)
    });
    update.domain.bases = bases;
}

/// The bases of the domain's disks that the node may keep.
pub(crate) fn wanted(world: &World, node: &NodeId, domain: &DomainRecord) -> Vec<WantedBase> {
    let base = base_on(domain, node.as_str()).filter(|_| domain.state() != DomainState::Deleting);
    let Some(base) = base else { return Vec::new() };
    let is_updated = !base.operation.is_empty() && domain.migration.is_none();
    let source = world.nodes.get(&domain.node_id()).filter(|_| is_updated);
    let wanted = |volume: &VolumeRecord| WantedBase {
        volume_uid: volume.uid.clone(),
        pool: volume.pool.clone(),
        update: source.map(|source| BaseUpdate {
            id: base.operation.clone(),
            address: source.value.address.clone(),
            size_bytes: volume.size_bytes,
            similar_image: similar_image(volume),
        }),
    };
    world.based_disks(domain, node.as_str()).map(wanted).collect()
}

/// The digest of the image that the volume was cloned from; empty if there is none.
pub(crate) fn similar_image(volume: &VolumeRecord) -> String {
    if volume.origin_digest.is_empty() { &volume.image_digest } else { &volume.origin_digest }
        .clone()
}

/// The sum of several copies' counters.
pub(crate) fn total(copies: impl Iterator<Item = CopyCounters>) -> CopyCounters {
    copies.fold(CopyCounters::default(), |sum, one| CopyCounters {
        done_bytes: sum.done_bytes.saturating_add(one.done_bytes),
        sent_bytes: sum.sent_bytes.saturating_add(one.sent_bytes),
        reused_bytes: sum.reused_bytes.saturating_add(one.reused_bytes),
        compression_saved_bytes: sum
            .compression_saved_bytes
            .saturating_add(one.compression_saved_bytes),
    })
}
