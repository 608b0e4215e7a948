//! Updates each volume's state to READY or FAILED from its node's reports.
//!
//! An attached volume is on its domain's node; a detached one is on the node in its row. An agent
//! creates a volume only while the row is CREATING. A volume that goes missing later has lost its
//! data and must not be recreated blank.

use std::collections::BTreeSet;

use drover_proto::v1::{DomainState, EventSeverity, VolumeState};
use drover_types::{DomainId, Reason};

use crate::model::{DomainRecord, VolumeRecord};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::{Context, Step};
use crate::workflows::base::work_queue::WorkQueue;
use crate::workflows::storage::stranded::is_left_behind;

/// Updates volumes whose state has changed. Those of `busy` domains wait for the next pass.
pub(crate) fn steps(cx: &Context<'_>, queue: &WorkQueue, busy: &BTreeSet<&DomainId>) -> Vec<Step> {
    let mut steps = Vec::new();
    let domains = queue.rows(&queue.domains, &cx.world.domains);
    for (_, row) in domains.filter(|(id, _)| !busy.contains(id)) {
        let (node, subject) = (&row.value.node, row.value.name());
        let volumes = followed(cx, &row.value);
        steps.extend(volumes.filter_map(|volume| follow(cx, node, &subject, volume)));
    }
    let left = queue.rows(&queue.volumes, &cx.world.volumes).map(|(_, row)| row);
    for row in left.filter(|row| !row.value.node.is_empty()) {
        let subject = row.value.name();
        steps.extend(follow(cx, &row.value.node, &subject, row));
    }
    steps
}

/// Whether [`steps`] is about to write the row of this detached volume.
pub(crate) fn is_outdated(cx: &Context<'_>, row: &Versioned<VolumeRecord>) -> bool {
    follow(cx, &row.value.node, "", row).is_some()
}

/// Whether [`steps`] is about to mark a newly created volume of the domain READY.
pub(crate) fn has_new_volume(cx: &Context<'_>, domain: &DomainRecord) -> bool {
    followed(cx, domain)
        .filter(|row| row.value.state() == VolumeState::Creating)
        .filter_map(|row| cx.observed.volume(&domain.node, &row.value.uid))
        .any(|reported| reported.state() == VolumeState::Ready)
}

/// The domain's volumes whose state follows its node's reports. Those of a DELETING domain are
/// removed with its row. Those on a dead node recover only when it is readmitted: see
/// `node/dead.rs`.
fn followed<'a>(
    cx: &Context<'a>,
    domain: &'a DomainRecord,
) -> impl Iterator<Item = &'a Versioned<VolumeRecord>> {
    let stays = domain.state() != DomainState::Deleting;
    cx.world.volumes_of(domain).filter(move |row| stays && !is_left_behind(domain, &row.value))
}

/// Applies a node's report of a volume. `subject` names the resource for a failure event.
fn follow(
    cx: &Context<'_>,
    node: &str,
    subject: &str,
    row: &Versioned<VolumeRecord>,
) -> Option<Step> {
    let reported = cx.observed.volume(node, &row.value.uid)?;
    let mut volume = row.value.clone();
    match (reported.state(), volume.state()) {
        (VolumeState::Ready, VolumeState::Ready) => return None,
        (VolumeState::Ready, _) => {
            volume.set_state(VolumeState::Ready);
            volume.state_reason.clear();
        }
        // While the row is CREATING the agent keeps retrying.
        (VolumeState::Failed, VolumeState::Ready | VolumeState::Failed) => {
            volume.set_state(VolumeState::Failed);
            volume.state_reason.clone_from(&reported.state_reason);
        }
        _ => return None,
    }
    if volume == row.value {
        return None;
    }
    let mut txn = Txn::new().term_is(cx.term).unchanged(row).put(&volume);
    if volume.state() == VolumeState::Failed {
        let message = format!("volumes/{}: {}", volume.id, volume.state_reason);
        let subject = subject.to_owned();
        txn = txn.put(&cx.event(EventSeverity::Error, subject, Reason::VolumeFailed, message));
    }
    Some(Step { subject: volume.name(), txn })
}
