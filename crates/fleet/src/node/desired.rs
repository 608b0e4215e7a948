//! A node's desired state, indexed so that the cost of a delta is proportional to its size.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::{
    Assignment, Desired, DesiredPart, Garbage, Job, KernelImage, Route, WantedBase, WantedReplica,
    WantedSnapshot, WantedVolume,
};

/// The union of the parts that a node has received.
#[derive(Clone, Debug, Default)]
pub struct DesiredState {
    /// The `sequence` of the last message.
    pub sequence: u64,
    /// The assignments, by uid.
    pub domains: BTreeMap<String, Assignment>,
    /// The volumes, by uid.
    pub volumes: BTreeMap<String, WantedVolume>,
    /// The parts that have other content, without their domains and volumes.
    rest: BTreeMap<String, DesiredPart>,
    /// The uids that each part names.
    members: BTreeMap<String, Vec<String>>,
}

/// The effects of one message.
#[derive(Default)]
pub(super) struct Changes {
    /// The uids that the replaced and the new parts name.
    pub(super) uids: BTreeSet<String>,
    /// The uids of new or changed assignments.
    pub(super) assignments: Vec<String>,
    pub(super) removed: Vec<Assignment>,
}

impl DesiredState {
    /// Applies a message. A complete one replaces all parts.
    pub(super) fn merge(&mut self, desired: Desired, is_complete: bool) -> Changes {
        let Desired { mut parts, domains, volumes, garbage, snapshots, jobs, routes, .. } = desired;
        if is_complete && parts.is_empty() {
            let (key, kernel, replicas) = (String::new(), desired.kernel, desired.replicas);
            parts.push(DesiredPart {
                key,
                domains,
                volumes,
                garbage,
                snapshots,
                jobs,
                routes,
                kernel,
                replicas,
                bases: desired.bases,
                images: desired.images,
                copy_bandwidth_max: desired.copy_bandwidth_max,
            });
        }
        self.sequence = desired.sequence;
        let replaced: Vec<String> = match is_complete {
            true => self.members.keys().cloned().collect(),
            false => parts.iter().map(|part| part.key.clone()).collect(),
        };
        let (mut changes, mut before) = (Changes::default(), BTreeMap::new());
        for key in replaced {
            self.rest.remove(&key);
            for uid in self.members.remove(&key).unwrap_or_default() {
                before.extend(self.domains.remove_entry(&uid));
                self.volumes.remove(&uid);
                changes.uids.insert(uid);
            }
        }
        for mut part in parts {
            let mut members = Vec::new();
            for assignment in std::mem::take(&mut part.domains) {
                if before.remove(&assignment.uid).as_ref() != Some(&assignment) {
                    changes.assignments.push(assignment.uid.clone());
                }
                members.push(assignment.uid.clone());
                self.domains.insert(assignment.uid.clone(), assignment);
            }
            for volume in std::mem::take(&mut part.volumes) {
                members.push(volume.uid.clone());
                self.volumes.insert(volume.uid.clone(), volume);
            }
            let snapshots = part.snapshots.iter().flat_map(|snapshot| &snapshot.parts);
            members.extend(snapshots.map(|part| part.uid.clone()));
            changes.uids.extend(members.iter().cloned());
            let (key, has_rest) = (std::mem::take(&mut part.key), part != DesiredPart::default());
            if has_rest || !members.is_empty() {
                self.members.insert(key.clone(), members);
            }
            if has_rest {
                self.rest.insert(key, part);
            }
        }
        changes.removed = before.into_values().collect();
        changes
    }

    /// The objects to delete.
    pub fn garbage(&self) -> impl Iterator<Item = &Garbage> {
        self.rest.values().flat_map(|part| &part.garbage)
    }

    /// The snapshots that should exist.
    pub fn snapshots(&self) -> impl Iterator<Item = &WantedSnapshot> {
        self.rest.values().flat_map(|part| &part.snapshots)
    }

    /// The jobs to run.
    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.rest.values().flat_map(|part| &part.jobs)
    }

    /// The routes to install.
    pub fn routes(&self) -> impl Iterator<Item = &Route> {
        self.rest.values().flat_map(|part| &part.routes)
    }

    /// The replicas to serve or to hold.
    pub fn replicas(&self) -> impl Iterator<Item = &WantedReplica> {
        self.rest.values().flat_map(|part| &part.replicas)
    }

    /// The bases that it may keep.
    pub fn bases(&self) -> impl Iterator<Item = &WantedBase> {
        self.rest.values().flat_map(|part| &part.bases)
    }

    /// The bytes per second that its copies share; `None` without a limit.
    pub fn copy_bandwidth_max(&self) -> Option<u64> {
        self.rest.get("").map(|part| part.copy_bandwidth_max).filter(|limit| *limit != 0)
    }

    /// The images of which it keeps a spare copy.
    pub fn images(&self) -> impl Iterator<Item = &KernelImage> {
        self.rest.get("").into_iter().flat_map(|part| &part.images)
    }

    /// The kernel of paravirtual guests.
    pub fn kernel(&self) -> Option<&KernelImage> {
        self.rest.values().find_map(|part| part.kernel.as_ref())
    }
}
