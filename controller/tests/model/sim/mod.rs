//! Simulated nodes and their backup target. Every volume, snapshot and backup holds a mark in
//! place of its data, and each copy carries that mark along.
//!
//! The nodes have no tasks of their own: they work when the test polls them, so nothing changes
//! between two steps.

mod guests;
mod replicas;
mod session;
mod storage;
mod target;

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::{Desired, ObservedJob, job::Work};

use super::invariants::{Invariant, ensure};

pub(super) use guests::Guest;
pub(super) use storage::BLANK;
pub(super) use target::{Target, TargetState};

/// The mark that stands for the data of a disk.
pub(super) type Content = String;

/// A host with its agent.
#[derive(Default)]
pub(super) struct Node {
    pub(super) id: &'static str,
    /// The address of its `AgentService`.
    address: String,
    pub(super) is_off: bool,
    is_paravirtual: bool,
    /// Its pool is above the usage threshold.
    pub(super) is_filling: bool,
    boots: u32,
    session: Option<session::Session>,
    /// The number of reports that it has sent.
    pub(super) reports: u64,
    desired: Desired,
    /// By the domain's uid.
    pub(super) guests: BTreeMap<String, Guest>,
    /// The uids of all domains that it has ever been assigned.
    hosted: BTreeSet<String>,
    /// By uid.
    pub(super) volumes: BTreeMap<String, storage::Volume>,
    /// Why a desired volume does not exist, by uid.
    failures: BTreeMap<String, String>,
    /// Snapshot parts, by uid.
    parts: BTreeMap<String, Content>,
    /// The content of the image that each part would become, by digest.
    images: BTreeMap<String, Content>,
    /// By the domain's uid.
    pub(super) replicas: BTreeMap<String, replicas::Round>,
    jobs: BTreeMap<String, ObservedJob>,
}

impl Node {
    pub(super) fn new(id: &'static str) -> Self {
        Self { id, address: crate::images::Receiver::default().serve(), ..Self::default() }
    }

    pub(super) fn paravirtual(id: &'static str) -> Self {
        Self { is_paravirtual: true, ..Self::new(id) }
    }

    /// A node that a cluster knows, but cannot reach.
    pub(super) fn absent(id: &'static str) -> Self {
        Self { id, is_off: true, ..Self::default() }
    }

    pub(super) fn name(&self) -> String {
        format!("nodes/{}", self.id)
    }

    /// Cuts the power. The disks survive.
    pub(super) fn power_off(&mut self) {
        (self.is_off, self.session) = (true, None);
        self.boots += 1;
        self.jobs.clear();
        self.guests.values_mut().for_each(Guest::lose_power);
    }

    /// Replaces the disks of a host that is off with empty ones.
    pub(super) fn wipe(&mut self) {
        let address = std::mem::take(&mut self.address);
        let Self { boots, reports, is_paravirtual, .. } = *self;
        *self = Self { address, boots, reports, is_paravirtual, ..Self::absent(self.id) };
    }

    /// Applies the desired state.
    async fn work(&mut self, peer: &mut Self, target: &Target) {
        let desired = self.desired.clone();
        for domain in desired.domains.iter().filter(|_| self.is_paravirtual) {
            let spec = domain.spec.clone().unwrap_or_default();
            let is_direct = spec.guest_system == 0 && spec.boot.unwrap_or_default().firmware == 0;
            let can_boot = spec.paravirtual && is_direct && desired.kernel.is_some();
            ensure!(Invariant::Content, can_boot, "a paravirtual node has got {domain:?}");
        }
        self.work_on_storage(&desired, peer).await;
        self.work_on_guests(&desired, peer);
        self.remove_garbage(&desired);
        self.jobs.retain(|id, _| desired.jobs.iter().any(|job| job.id == *id));
        self.hosted.extend(desired.domains.iter().map(|domain| domain.uid.clone()));
        for job in &desired.jobs {
            if let Some(Work::VerifyBackup(backup) | Work::DeleteBackup(backup)) = &job.work {
                let (id, uid) = (self.id, &backup.domain_uid);
                ensure!(Invariant::Keys, self.hosted.contains(uid), "{id} got the key of {uid}");
            }
            if !self.jobs.contains_key(&job.id) {
                self.jobs.insert(job.id.clone(), Box::pin(target.run(job, &self.parts)).await);
            }
        }
    }
}
