//! Simulated nodes and their backup target. Every volume, snapshot and backup holds a mark in
//! place of its data, and each copy carries that mark along.
//!
//! The nodes have no tasks of their own: they work when the test polls them, so nothing changes
//! between two steps.

mod target;

use std::collections::{BTreeMap, BTreeSet};

use drover_fleet::node::{DesiredState, Replica, Source, Volume};
use drover_fleet::{Fleet, NodeSpec, Outcome, PoolSpec, Session, SharedFleet};
use drover_proto::agent::v1::{AssignedDisk, Assignment, Report, job::Work};
use drover_proto::v1::{CpuFeatures, Disk, DomainSpec, NodeUsage, PoolKind, PoolState};
use tonic::Code;
use tonic::transport::Channel;

use super::invariants::{Invariant, ensure};
use crate::service::CLUSTER;

pub(super) use drover_fleet::node::BLANK;
pub(super) use target::{Target, TargetState};

/// The mark that stands for the data of a disk. That of an image is its digest.
pub(super) type Content = String;

/// A node of a fleet, with a copy of its state after the last poll.
#[derive(Default)]
pub(super) struct Node {
    pub(super) id: &'static str,
    pub(super) is_off: bool,
    /// Its pool is above the usage threshold.
    pub(super) is_filling: bool,
    /// The number of reports that it has sent.
    pub(super) reports: u64,
    /// By the domain's uid.
    pub(super) guests: BTreeMap<String, Guest>,
    /// By uid.
    pub(super) volumes: BTreeMap<String, Volume>,
    /// By the domain's uid.
    pub(super) replicas: BTreeMap<String, Replica>,
    /// The uids of the volumes of which it has bases.
    pub(super) bases: Vec<String>,
    desired: DesiredState,
    /// The uids of all domains that it has ever been assigned.
    hosted: BTreeSet<String>,
    fleet: Option<(SharedFleet, NodeSpec)>,
    /// The session, and its last report.
    session: Option<(Session, Option<Report>)>,
}

pub(super) struct Guest {
    pub(super) assignment: Assignment,
    runs: bool,
}

impl Guest {
    pub(super) fn runs(&self) -> bool {
        self.runs
    }

    pub(super) fn spec(&self) -> &DomainSpec {
        self.assignment.spec.as_ref().unwrap()
    }

    /// The disks of its specification, each with its volume.
    pub(super) fn disks(&self) -> impl Iterator<Item = (&Disk, &AssignedDisk)> {
        self.spec().disks.iter().zip(&self.assignment.disks[self.assignment.rescue.into()..])
    }
}

impl Node {
    /// Two nodes that reach each other.
    pub(super) fn pair(ids: [&'static str; 2], is_paravirtual: bool) -> [Self; 2] {
        let fleet = SharedFleet::new(Fleet::new(0));
        // The test reads backups from the real target.
        fleet.lock().faults.restores = Outcome::Held;
        ids.map(|id| {
            let pool = PoolSpec { kind: PoolKind::Zfs, ..PoolSpec::new("ssd", 10 << 30) };
            let mut spec = NodeSpec::new(id, 16, 2 << 30).with_pool(pool);
            spec.reports_uptime = false;
            let hello = &mut spec.hello;
            (hello.cluster_id, hello.takes_changes) = (CLUSTER.into(), false);
            hello.address = crate::images::Receiver::default().serve();
            hello.cpu_model = is_paravirtual.then(|| CpuFeatures {
                paravirtual: Some(Default::default()),
                ..Default::default()
            });
            fleet.lock().add_node(spec.clone());
            Self { id, fleet: Some((fleet.clone(), spec)), ..Self::default() }
        })
    }

    /// A node that a cluster knows, but cannot reach.
    pub(super) fn absent(id: &'static str) -> Self {
        Self { id, is_off: true, ..Self::default() }
    }

    pub(super) fn name(&self) -> String {
        format!("nodes/{}", self.id)
    }

    fn fleet(&self) -> SharedFleet {
        self.fleet.as_ref().unwrap().0.clone()
    }

    /// Cuts the power. The disks survive.
    pub(super) fn power_off(&mut self) {
        (self.is_off, self.session) = (true, None);
        self.fleet().lock().power_off(self.id);
        self.copy_state();
    }

    /// Replaces the disks of a host that is off with empty ones.
    pub(super) fn wipe(&mut self) {
        let (fleet, spec) = self.fleet.clone().unwrap();
        fleet.lock().add_node(spec);
        self.hosted.clear();
        self.power_off();
    }

    /// Whether the volumes of all of a guest's disks are here.
    pub(super) fn has_disks_of(&self, guest: &Guest) -> bool {
        guest.assignment.disks.iter().all(|disk| self.volumes.contains_key(&disk.volume_uid))
    }

    /// The content of the volume with this uid.
    pub(super) fn content(&self, uid: &str) -> Option<Content> {
        self.volumes.get(uid).map(|volume| volume.content.clone())
    }

    /// Writes to a volume as its guest does. `volumes` shows it after [`Self::copy_state`].
    pub(super) fn write(&self, uid: &str, content: &Content) {
        assert!(self.volumes.contains_key(uid), "{} has no volume {uid}", self.id);
        self.fleet()
            .lock()
            .node(self.id)
            .update_volume(uid, |volume| volume.content.clone_from(content));
    }

    /// The uids of the volumes of which it should hold replicas.
    pub(super) fn replicated_volumes(&self) -> impl Iterator<Item = &String> {
        self.desired.replicas().filter(|one| !one.is_source).flat_map(|one| &one.volume_uids)
    }

    /// Opens a session, unless the node has one or the controller is not ready.
    pub(super) async fn connect(&mut self, controller: Channel) {
        if self.session.is_some() {
            return;
        }
        let fleet = self.fleet();
        if !fleet.lock().node(self.id).is_on {
            fleet.lock().power_on(self.id);
        }
        match Session::open(&fleet, self.id, controller).await {
            Ok(session) => self.session = Some((session, None)),
            Err(status) => assert_ne!(status.code(), Code::FailedPrecondition, "{status}"),
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.session = None;
    }

    /// Applies the controller's messages, and reports if anything has changed, the time included.
    /// Returns false if the node has no session, or nothing to act on yet.
    pub(super) async fn poll(&mut self, target: &Target, wall_seconds: u64) -> bool {
        let Some((mut session, mut last_report)) = self.session.take() else { return false };
        if session.receive_pending().is_err() {
            return false;
        }
        let expects_report = session.expects_report();
        if expects_report {
            Box::pin(self.work(target, wall_seconds * 1000)).await;
            let report = Report { usage: None, ..session.report(true) };
            if last_report.replace(report.clone()).as_ref() != Some(&report) {
                self.reports += 1;
                // The controller stores the usage, which shows the test which report it has seen.
                let usage =
                    Some(NodeUsage { memory_used_bytes: self.reports, ..Default::default() });
                if session.send(Report { usage, ..report }).await.is_err() {
                    return false;
                }
            }
        }
        self.session = Some((session, last_report));
        expects_report
    }

    /// Does the work that needs the backup target, and checks what the node has received.
    async fn work(&mut self, target: &Target, now_ms: u64) {
        let (fleet, id) = (self.fleet(), self.id);
        let (copies, mut failures) = (fleet.lock().node(id).copies(), Vec::new());
        for (uid, source) in copies {
            let Source::Backup { location, disk } = source else { continue };
            match Box::pin(target::read(&location, &disk)).await {
                Ok(mark) => fleet.lock().node_mut(id).complete_copy(&uid, Volume::filled(&mark, 0)),
                Err(error) => failures.push((uid, error)),
            }
        }
        let parts = {
            let mut fleet = fleet.lock();
            fleet.advance(now_ms);
            assert_eq!(fleet.violations(), [""; 0]);
            let node = fleet.node_mut(id);
            failures.into_iter().for_each(|(uid, error)| node.set_copy_error(&uid, Some(error), 0));
            let forced_state = self.is_filling.then_some(PoolState::Filling);
            node.pools.values_mut().for_each(|pool| pool.spec.forced_state = forced_state);
            let parts = node.snapshots();
            // The digest that the agents' service gives to an image of a part.
            let images = parts.iter().map(|(uid, part)| {
                (format!("{:0>64}", uid.replace('-', "")), part.content.clone())
            });
            fleet.image_contents.extend(images);
            parts
        };
        self.copy_state();
        self.check_desired();
        for job in self.desired.jobs() {
            if !fleet.lock().node(id).job_results.contains_key(&job.id) {
                let result = Box::pin(target.run(job, &parts)).await;
                fleet.lock().node_mut(id).job_results.insert(job.id.clone(), result);
            }
        }
    }

    /// Updates the public fields from the fleet.
    pub(super) fn copy_state(&mut self) {
        let Some((fleet, _)) = &self.fleet else { return };
        let fleet = fleet.lock();
        let node = fleet.node(self.id);
        let guest = |uid: &String| {
            Some((
                uid.clone(),
                Guest { assignment: node.assignment(uid)?.clone(), runs: node.runs(uid) },
            ))
        };
        // A dead node that returns keeps the records of its former domains until their release.
        let assigned = node.report().domains.into_iter().filter(|domain| !domain.unassigned);
        self.guests = assigned.filter_map(|domain| guest(&domain.uid)).collect();
        (self.volumes, self.replicas) = (node.volumes(), node.replicas.clone());
        (self.bases, self.desired) = (node.bases(), node.desired.clone());
        self.hosted.extend(self.guests.keys().cloned());
    }

    fn check_desired(&self) {
        let is_paravirtual = self.fleet.iter().any(|(_, spec)| spec.hello.cpu_model.is_some());
        for domain in self.desired.domains.values().filter(|_| is_paravirtual) {
            let spec = domain.spec.clone().unwrap_or_default();
            let is_direct = spec.guest_system == 0 && spec.boot.unwrap_or_default().firmware == 0;
            let can_boot = spec.paravirtual && is_direct && self.desired.kernel().is_some();
            ensure!(Invariant::Content, can_boot, "a paravirtual node has got {domain:?}");
        }
        for job in self.desired.jobs() {
            if let Some(Work::VerifyBackup(backup) | Work::DeleteBackup(backup)) = &job.work {
                let (id, uid) = (self.id, &backup.domain_uid);
                ensure!(Invariant::Keys, self.hosted.contains(uid), "{id} got the key of {uid}");
            }
        }
    }
}
