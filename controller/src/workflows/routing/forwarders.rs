//! The source of a live migration forwards traffic until the upstream router has followed.
//!
//! | `announces` | `confirmed_clock_ms` | the source | next |
//! | --- | --- | --- | --- |
//! | true | 0 | forwards, and announces BGP prefixes | the new owner confirms its routes |
//! | true | set | the same | [`OVERLAP_MS`] pass |
//! | false | set | forwards | it reports the domain as quiet, and the entry is removed |
//!
//! Forwarding ends when it has been idle, not after a fixed time, because no upstream reports when
//! all of its routers have switched.

use drover_proto::store::v1::Forwarder;
use drover_proto::v1::DomainState;

use super::{has_confirmed, is_gone, is_quiet};
use crate::model::{DomainRecord, MigrationStage, has_routes};
use crate::version::ClusterVersion;
use crate::workflows::base::context::Context;
use crate::workflows::domain::changes::DomainUpdate;

/// How long both nodes announce a prefix: the time for a BGP daemon to export the new route.
pub(super) const OVERLAP_MS: i64 = 5_000;
/// The maximum number of forwarders of a domain. The oldest is dropped first.
const FORWARDERS_MAX: usize = 8;

/// Adds the source in the transaction that changes the owner, and advances the other entries.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    let (cx, row, domain) = (update.cx, update.row, &mut update.domain);
    if domain.state() == DomainState::Deleting || !has_routes(domain) {
        return domain.forwarders.clear();
    }
    let mut forwarders = std::mem::take(&mut domain.forwarders);
    if domain.node == row.value.node {
        forwarders.retain_mut(|current| advance(&cx, domain, row.mod_revision, current));
    } else {
        // The previous owner's confirmation no longer counts.
        let announcing = forwarders.iter_mut().filter(|forwarder| forwarder.announces);
        announcing.for_each(|announcing| announcing.confirmed_clock_ms = 0);
        let live = row.value.migration.iter().filter(|m| m.stage() != MigrationStage::ColdCopying);
        for m in live.filter(|_| cx.world.version() >= ClusterVersion::Routing) {
            forwarders.retain(|forwarder| forwarder.node != m.from);
            let (node, epoch) = (m.from.clone(), m.from_epoch);
            forwarders.push(Forwarder { node, epoch, announces: true, confirmed_clock_ms: 0 });
        }
    }
    forwarders.retain(|forwarder| forwarder.node != domain.node && !is_gone(&cx, &forwarder.node));
    forwarders.drain(..forwarders.len().saturating_sub(FORWARDERS_MAX));
    domain.forwarders = forwarders;
}

/// Advances one entry. Returns whether it remains.
fn advance(
    cx: &Context<'_>,
    domain: &DomainRecord,
    revision: u64,
    current: &mut Forwarder,
) -> bool {
    if current.confirmed_clock_ms == 0 {
        if has_confirmed(cx, &domain.node, revision) {
            current.confirmed_clock_ms = cx.clock_ms().max(1);
        }
        return true;
    }
    let withdrawn_ms = current.confirmed_clock_ms + OVERLAP_MS;
    if current.announces {
        current.announces = cx.clock_ms() < withdrawn_ms;
        return true;
    }
    !is_quiet(cx, &current.node, domain, revision, withdrawn_ms)
}
