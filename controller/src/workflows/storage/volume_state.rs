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
    // The volumes of a DELETING domain are removed with its row.
    let stays = |row: &Versioned<DomainRecord>| row.value.state() != DomainState::Deleting;
    let domains = queue.rows(&queue.domains, &cx.world.domains);
    let domains = domains.filter(|(id, row)| !busy.contains(id) && stays(row));
    for (_, row) in domains {
        let (node, subject) = (&row.value.node, format!("domains/{}", row.value.id));
        let volumes = cx.world.volumes_of(&row.value);
        // Volumes on a dead node recover only when it is readmitted: see `node/dead.rs`.
        let volumes = volumes.filter(|volume| !is_left_behind(&row.value, &volume.value));
        steps.extend(volumes.filter_map(|volume| follow(cx, node, &subject, volume)));
    }
    let left = queue.rows(&queue.volumes, &cx.world.volumes).map(|(_, row)| row);
    for row in left.filter(|row| !row.value.node.is_empty()) {
        let subject = format!("volumes/{}", row.value.id);
        steps.extend(follow(cx, &row.value.node, &subject, row));
    }
    steps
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
    Some(Step { subject: format!("volumes/{}", volume.id), txn })
}
