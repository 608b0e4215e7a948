//! Builds a node's reports.

use std::collections::BTreeSet;

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    Assignment, Job, JobState, MigrationProgress, MigrationRole, ObservedDisk, ObservedDomain,
    ObservedImage, ObservedJob, ObservedMigration, ObservedSnapshot, ObservedState, ObservedVolume,
    Report,
};
use drover_proto::v1::{ExitReason, PowerState, SnapshotState, VolumeState};

use super::migration::scale;
use super::storage::Missing;
use super::{Node, Record, Source, Vmm, VmmState, select};

impl Node {
    /// The complete report, without `sequence` and `wall_seconds`.
    pub fn report(&self) -> Report {
        self.report_of(None)
    }

    /// A report of what has changed since the last call, which is complete if `is_complete`. With
    /// `with_usage` it lists every object, for the sake of its measurements.
    pub(crate) fn report_changes(&mut self, is_complete: bool, with_usage: bool) -> Report {
        let changed = self.unreported.replace(BTreeSet::new());
        let Some(mut gone) = changed.filter(|_| !is_complete) else { return self.report() };
        let report = self.report_of((!with_usage).then_some(&gone));
        let domains = report.domains.iter().map(|domain| &domain.uid);
        let volumes = report.volumes.iter().map(|volume| &volume.uid);
        for uid in domains.chain(volumes).chain(report.snapshots.iter().map(|part| &part.uid)) {
            gone.remove(uid);
        }
        let gone = gone.into_iter().collect();
        Report { only_changes: true, same_images: true, images: Vec::new(), gone, ..report }
    }

    /// The assignment under which the node has the domain with this uid.
    pub fn assignment(&self, uid: &str) -> Option<&Assignment> {
        self.desired.domains.get(uid).or_else(|| self.records.get(uid)?.assignment.as_deref())
    }

    fn report_of(&self, only: Option<&BTreeSet<String>>) -> Report {
        let idle = self.desired.routes().filter(|route| route.quiet_seconds != 0);
        let mut report = Report {
            desired_sequence: self.desired.sequence,
            usage: Some(self.report_usage()),
            domains: select(&self.records, only)
                .map(|(uid, one)| self.report_domain(uid, one))
                .collect(),
            pools: self.pools.values().map(|pool| self.report_pool(pool)).collect(),
            jobs: self.desired.jobs().map(|job| self.report_job(job)).collect(),
            wants_lease: self.desired.domains.values().any(|one| one.lease_generation != 0),
            quiet_domains: idle.map(|route| route.domain_uid.clone()).collect(),
            replicas: self.report_replicas(),
            bases: self.report_bases(),
            fault: self.fault.clone(),
            seals_migrations: true,
            has_kernel_tls: true,
            ..Report::default()
        };
        self.report_contents(only, &mut report);
        let missing = self.missing.iter().filter(|(uid, missing)| !missing.is_spare_image(uid));
        missing.for_each(|(uid, missing)| report_missing(uid, missing, &mut report));
        report
    }

    fn report_job(&self, job: &Job) -> ObservedJob {
        let has_failed = matches!(self.job_state, JobState::Failed | JobState::Damaged);
        self.job_results.get(&job.id).cloned().unwrap_or_else(|| ObservedJob {
            id: job.id.clone(),
            state: self.job_state.into(),
            error: if has_failed { "the bucket is full" } else { "" }.into(),
            ..ObservedJob::default()
        })
    }

    /// The uids of the volumes and snapshot parts that the desired state refers to.
    fn named_objects(&self) -> impl Iterator<Item = &String> {
        let parts = self.desired.snapshots().flat_map(|snapshot| &snapshot.parts);
        let garbage = self.desired.garbage().flat_map(|one| [&one.volume_uid, &one.snapshot_uid]);
        self.desired.volumes.keys().chain(parts.map(|part| &part.uid)).chain(garbage)
    }

    fn report_contents(&self, only: Option<&BTreeSet<String>>, report: &mut Report) {
        for (id, pool) in &self.pools {
            // Other nodes report the rest of a shared pool.
            let named = pool.is_shared().then(|| {
                let named =
                    self.named_objects().filter(|uid| only.is_none_or(|only| only.contains(*uid)));
                named.cloned().collect()
            });
            let (only, contents) = (named.as_ref().or(only), pool.contents.lock());
            let volumes = select(&contents.volumes.by_uid, only);
            report.volumes.extend(volumes.map(|(uid, volume)| ObservedVolume {
                uid: uid.clone(),
                pool: id.clone(),
                state: VolumeState::Ready.into(),
                state_reason: String::new(),
                size_bytes: volume.size_bytes,
                allocated_bytes: volume.allocated_bytes,
                copy: None,
            }));
            let parts = select(&contents.snapshots.by_uid, only);
            report.snapshots.extend(parts.map(|(uid, part)| ObservedSnapshot {
                uid: uid.clone(),
                volume_uid: part.volume_uid.clone(),
                pool: id.clone(),
                state: SnapshotState::Ready.into(),
                allocated_bytes: part.allocated_bytes,
                quiesced: true,
                ..ObservedSnapshot::default()
            }));
            report.images.extend(contents.images.iter().map(|(digest, image)| ObservedImage {
                digest: digest.clone(),
                pool: id.clone(),
                size_bytes: image.size_bytes,
                damaged: false,
            }));
        }
    }

    fn report_domain(&self, uid: &str, record: &Record) -> ObservedDomain {
        let mut domain = ObservedDomain { uid: uid.into(), ..ObservedDomain::default() };
        if !self.has_inspected {
            return domain;
        }
        let assignment = self.desired.domains.get(uid);
        (domain.name, domain.epoch) = (record.name.clone(), record.epoch);
        domain.lease_generation = self.assignment(uid).map_or(0, |one| one.lease_generation);
        domain.supports_password_hashes = true;
        if self.unassigned.contains(uid) {
            (domain.unassigned, domain.assignment) = (true, record.assignment.clone());
        }
        match self.vmms.get(uid) {
            Some(vmm) => self.report_vmm(vmm, record, &mut domain),
            None => report_end(record, assignment, &mut domain),
        }
        let Some(assignment) = assignment else { return domain };
        if let Some(reason) = self.refusal(assignment) {
            domain.state_reason = reason;
        }
        // Like the real agent, report an assigned migration that no longer exists as failed.
        if let Some(outgoing) = &assignment.outgoing
            && domain.migration.as_ref().is_none_or(|one| one.id != outgoing.migration_id)
            && (self.vmms.contains_key(uid)
                || record.end.is_some() && domain.state() != ObservedState::HandedOver)
            && (outgoing.cancel || record.begun.as_ref() == Some(&outgoing.migration_id))
        {
            let error = if outgoing.cancel {
                "cancelled"
            } else {
                "the source VMM exited during the migration"
            };
            let (role, progress) = (MigrationRole::Source, MigrationProgress::Failed);
            domain.migration = Some(migration(&outgoing.migration_id, role, progress, error));
        }
        domain
    }

    fn report_vmm(&self, vmm: &Vmm, record: &Record, domain: &mut ObservedDomain) {
        (domain.epoch, domain.seals_migrations) = (vmm.epoch, true);
        domain.set_state(match vmm.state {
            VmmState::Running | VmmState::Saving { is_observed: false } => ObservedState::Running,
            VmmState::Saving { is_observed: true } => ObservedState::Paused,
            VmmState::Incoming => ObservedState::Incoming,
            VmmState::HandedOver => ObservedState::HandedOver,
        });
        domain.usage = vmm.is_alive().then(|| vmm.load.report(self.spec.reports_uptime));
        domain.migration = vmm.migration.as_ref().map(|one| {
            let mut observed = migration(&one.id, one.role, one.progress, &one.error);
            observed.report = one.report(self.spec.compressed_percent);
            if vmm.state == VmmState::Incoming {
                observed.listen_address = format!("{}:7402", self.spec.id);
            }
            observed
        });
        if record.save_failed {
            domain.save_error = "no space".into();
        }
        let Some(assignment) = self.assignment(&domain.uid) else { return };
        let Some(spec) = &assignment.spec else { return };
        domain.firmware = spec.boot.as_ref().map_or(0, |boot| boot.firmware);
        if self.spec.supports_hot_plug {
            let attached = assignment.disks.iter().filter(|disk| vmm.has_open(&disk.volume_uid));
            let serials = attached.map(|disk| disk.serial.clone());
            domain.disks =
                serials.map(|serial| ObservedDisk { serial, ..Default::default() }).collect();
            domain.disks_known = vmm.state == VmmState::Running;
            domain.supports_pool_change = true;
        }
        // A running guest gets added hardware at once.
        if self.spec.supports_hot_add {
            (domain.vcpus, domain.memory_bytes) = (spec.vcpus, spec.memory_bytes);
            domain.interface_count = spec.interfaces.len() as u32;
        }
    }
}

/// Reports a domain without a VMM.
fn report_end(record: &Record, assignment: Option<&Assignment>, domain: &mut ObservedDomain) {
    domain.set_state(ObservedState::Stopped);
    let Some(end) = &record.end else { return };
    if let Some((id, _)) = record.handover.as_ref().filter(|_| !record.is_reassigned(end)) {
        domain.set_state(ObservedState::HandedOver);
        domain.migration =
            Some(migration(id, MigrationRole::Source, MigrationProgress::HandedOver, ""));
        return;
    }
    let role = assignment.and_then(|assignment| assignment.role.as_ref());
    let should_rest =
        matches!(role, Some(Role::Owner(owner)) if owner.power() != PowerState::Running);
    if matches!(end.reason, ExitReason::Killed | ExitReason::Crash | ExitReason::Error)
        && !should_rest
    {
        domain.set_state(ObservedState::Failed);
    }
    domain.set_exit_reason(end.reason);
    domain.is_temporary_failure = end.is_temporary;
    domain.state_reason.clone_from(&end.detail);
    if let Some(id) = &end.incoming {
        let progress =
            if end.has_run { MigrationProgress::Succeeded } else { MigrationProgress::Failed };
        domain.migration = Some(migration(id, MigrationRole::Destination, progress, &end.detail));
    }
}

fn migration(
    id: &str,
    role: MigrationRole,
    progress: MigrationProgress,
    error: &str,
) -> Box<ObservedMigration> {
    let (id, role, progress, error) = (id.into(), role.into(), progress.into(), error.into());
    Box::new(ObservedMigration { id, role, progress, error, ..ObservedMigration::default() })
}

fn report_missing(uid: &str, missing: &Missing, report: &mut Report) {
    let state_reason = match (&missing.error, &missing.source, missing.progress) {
        (Some(error), ..) => error.clone(),
        // The controller recognises progress by a changing percentage.
        (None, Some(source), Some(progress)) => {
            let percent = scale(100, progress.done_bytes, progress.total_bytes);
            match source {
                Source::Peer { address, .. } => format!("copying from {address}, {percent} %"),
                _ => format!("copying the image, {percent} %"),
            }
        }
        (None, Some(_), None) => "the copy is queued".into(),
        (None, None, _) => missing.reason.clone(),
    };
    let (uid, pool, has_failed) = (uid.to_owned(), missing.pool.clone(), missing.error.is_some());
    match &missing.part_of {
        None => {
            let state = if has_failed { VolumeState::Failed } else { VolumeState::Creating }.into();
            report.volumes.push(ObservedVolume {
                uid,
                pool,
                state,
                state_reason,
                ..Default::default()
            });
        }
        Some(volume_uid) => report.snapshots.push(ObservedSnapshot {
            uid,
            volume_uid: volume_uid.clone(),
            pool,
            state: if has_failed { SnapshotState::Failed } else { SnapshotState::Creating }.into(),
            state_reason,
            copied_bytes: missing.progress.map_or(0, |progress| progress.done_bytes),
            ..ObservedSnapshot::default()
        }),
    }
}
