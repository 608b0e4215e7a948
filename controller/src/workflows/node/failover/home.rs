//! Returns a domain that could not be rebuilt to the node that has its disks, once that is back.
//!
//! A node that was declared dead is readmitted by an operator instead (`node/dead.rs`).

use drover_proto::v1::{DomainState, EventSeverity, FailoverMode, VolumeState};
use drover_types::{NodeId, Reason};

use super::rebuild::stranded;
use crate::model::{DomainRecord, VolumeRecord, has_memory, is_out_of_service};
use crate::scheduler::Decision;
use crate::store::{Txn, Versioned};
use crate::workflows::backup::{source, takeover};
use crate::workflows::base::context::Context;
use crate::workflows::base::ownership;
use crate::workflows::base::placement::{placement, reserve};
use crate::workflows::domain::power::starts;

type Row = Versioned<DomainRecord>;

/// Whether the domain has left its disks on another node, and nothing is replacing them.
pub(super) fn is_stranded(domain: &DomainRecord) -> bool {
    !domain.left_on.is_empty()
        && domain.state() == DomainState::Failed
        && !domain.rebuild
        && domain.operation.is_empty()
        && domain.failover.is_none()
        && domain.migration.is_none()
}

/// Returns the domain to its node, or corrects its reason, which may still promise a rebuild.
pub(super) fn step(cx: &Context<'_>, row: &Row) -> Option<Txn> {
    let domain = &row.value;
    if !is_stranded(domain) || cx.world.failover_policy(domain).mode() != FailoverMode::Rebuild {
        return None;
    }
    // Earlier entries have older copies.
    let home = NodeId::trusted(domain.left_on.last()?);
    let txn = take_back(cx, row, &home).or_else(|| explain(cx, domain, &home))?;
    Some(txn.term_is(cx.term).unchanged(row))
}

/// Whether the node has all of the domain's data, and no longer its old guest. A domain that has got
/// a new local disk meanwhile stays where it is.
fn can_take_back(cx: &Context<'_>, domain: &DomainRecord, home: &NodeId) -> bool {
    let is_there = |row: &Versioned<VolumeRecord>| match row.value.state() {
        VolumeState::Failed => {
            !row.value.unfilled && cx.observed.holds(home.as_str(), &row.value.uid)
        }
        _ => cx.world.is_shared(&row.value.pool, &domain.node, home.as_str()),
    };
    !cx.is_lost(home.as_str())
        && cx.observed.nodes.get(home).is_some_and(|seen| seen.connected && seen.reported)
        && cx.observed.domain(home.as_str(), &domain.uid).is_none()
        && cx.world.volumes_of(domain).all(is_there)
}

fn take_back(cx: &Context<'_>, row: &Row, home: &NodeId) -> Option<Txn> {
    let node = cx.world.nodes.get(home).filter(|_| can_take_back(cx, &row.value, home))?;
    let mut txn = reserve(Txn::new(), node);
    for volume in cx.world.volumes_of(&row.value) {
        let (state, state_reason) = (VolumeState::Ready.into(), String::new());
        txn = txn.unchanged(volume).put(&VolumeRecord {
            state,
            state_reason,
            ..volume.value.clone()
        });
    }
    for snapshot in cx.world.goes_along(&row.value, &row.value.node, home.as_str()) {
        let mut record = snapshot.value.clone();
        home.as_str().clone_into(&mut record.node);
        txn = txn.unchanged(snapshot).put(&record);
    }
    let mut domain = DomainRecord {
        left_on: Vec::new(),
        was_running: false,
        state_reason: String::new(),
        ..row.value.clone()
    };
    let decision = Decision::fixed(home.clone());
    domain.placement = Some(placement(cx, &decision));
    ownership::assign(&mut domain, home);
    domain.set_state(if has_memory(&domain) { DomainState::Saved } else { DomainState::Stopped });
    if row.value.was_running && is_out_of_service(&domain) {
        domain.resumes = true;
    } else if row.value.was_running {
        starts(cx, &mut domain);
    }
    let message = format!("{} is back: the domain returns to its disks there", home.name());
    let event = cx.event(EventSeverity::Info, domain.id().name(), Reason::DomainFound, message);
    Some(txn.put(&domain).put(&event))
}

fn explain(cx: &Context<'_>, domain: &DomainRecord, home: &NodeId) -> Option<Txn> {
    // A restored cluster must import the newest backups first, as the reason already states.
    if !takeover::may_rebuild(cx, home.as_str()) {
        return None;
    }
    let why = match source::recent(cx, domain, &stranded(cx.world, domain)) {
        Err(why) if source::replica(cx, domain).is_none() => why,
        _ => "no rebuild has succeeded (see vpsctl events)".to_owned(),
    };
    let remedy = match cx.is_dead(home.as_str()) {
        true => format!("run vpsctl node rebuild {home}, readmit the node"),
        false if cx.is_lost(home.as_str()) => "wait until that node is back".to_owned(),
        false => "restore a snapshot".to_owned(),
    };
    let state_reason = format!(
        "its data was left on {}, and {why}: {remedy}, restore a backup onto it, reinstall it, or \
         delete it",
        home.name()
    );
    (state_reason != domain.state_reason)
        .then(|| Txn::new().put(&DomainRecord { state_reason, ..domain.clone() }))
}
