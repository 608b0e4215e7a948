//! Agents that reach their desired state at once, for the tests of backups and automatic restart.

use std::collections::BTreeSet;

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    Job, JobState, ObservedDisk, ObservedDomain, ObservedJob, ObservedPool, ObservedReplica,
    ObservedSnapshot, ObservedState, ObservedVolume,
};
use drover_proto::v1::{
    BackupPolicy, BackupTarget, Disk, DomainSpec, PoolKind, PoolState, PowerState, SnapshotState,
    VolumeState,
};
use drover_types::{BackupTargetId, DomainId};

use super::harness::{MIB, SimCluster, new_domain, split};
use crate::model::{BackupRecord, OperationRecord, VolumeRecord};
use crate::workflows::backup::create::{Requester, create_backup};
use crate::workflows::backup::schedule::BackupScheduler;
use crate::workflows::backup::{jobs, target};
use crate::workflows::domain::create::create_domain;

pub(super) const HOUR_MS: u64 = 60 * 60_000;

/// Nodes with a local pool `ssd` and a shared pool `ceph`, and a backup target `s3`.
pub(super) struct Obedient {
    pub(super) sim: SimCluster,
    /// The nodes that report.
    pub(super) up: BTreeSet<&'static str>,
    /// The outcome of every job.
    pub(super) jobs: JobState,
    /// The outcome of filling a volume from a backup or replica, and of copying a snapshot.
    pub(super) copies: VolumeState,
    /// If not empty, every round of a replica fails with this error.
    pub(super) replica_error: &'static str,
    /// Every job that was reported, in order.
    pub(super) seen: Vec<Job>,
    scheduler: BackupScheduler,
}

impl Obedient {
    pub(super) fn new(nodes: &[&'static str]) -> Self {
        let mut sim = SimCluster::new();
        sim.supports_failover = true;
        let pool = |id: &str, kind: PoolKind| ObservedPool {
            id: id.into(),
            kind: kind.into(),
            state: PoolState::Ready.into(),
            size_bytes: 4096 * MIB,
            overcommit: 1.0,
            shared_uid: if kind == PoolKind::Rbd { "rbd".into() } else { String::new() },
            can_fence: kind == PoolKind::Rbd,
            ..ObservedPool::default()
        };
        for node in nodes {
            sim.pools.insert(
                (*node).into(),
                vec![pool("ceph", PoolKind::Rbd), pool("ssd", PoolKind::Lvm)],
            );
            sim.hello(node, "boot-1");
        }
        sim.settle();
        let given = BackupTarget {
            name: "backupTargets/s3".into(),
            directory: "/backups".into(),
            verify_interval: Some(crate::workflows::duration(7 * 86_400_000)),
            ..Default::default()
        };
        sim.with(|cx| Ok((target::create(cx, &BackupTargetId::trusted("s3"), &given)?, ())))
            .unwrap();
        let (up, scheduler) = (nodes.iter().copied().collect(), BackupScheduler::default());
        Self {
            sim,
            up,
            jobs: JobState::Succeeded,
            copies: VolumeState::Ready,
            replica_error: "",
            seen: Vec::new(),
            scheduler,
        }
    }

    /// Creates a running domain with one disk.
    pub(super) fn domain(
        &mut self,
        id: &str,
        node: &str,
        pool: &str,
        change: impl FnOnce(&mut DomainSpec),
    ) {
        let mut new = new_domain(id, Some(node));
        new.spec.disks = vec![Disk { pool: pool.into(), size_bytes: 8 * MIB, ..Disk::default() }];
        change(&mut new.spec);
        self.sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
        self.work();
    }

    /// Lets agents and workflows run until nothing changes. No time passes.
    pub(super) fn work(&mut self) {
        for _ in 0..100 {
            let before = self.sim.state.revision();
            self.round();
            if before == self.sim.state.revision() {
                return;
            }
        }
        panic!("the cluster does not come to rest");
    }

    /// One report from each node, and the workflows' reaction.
    pub(super) fn round(&mut self) {
        self.up.clone().into_iter().for_each(|node| self.report(node));
        for backup in jobs::of_leader(&self.sim.world()) {
            let result = ObservedJob { state: self.jobs.into(), ..ObservedJob::default() };
            self.sim.with(|cx| Ok((jobs::conclude(cx, &backup, &result), ()))).unwrap();
        }
        self.sim.settle();
    }

    /// Lets time pass, and then runs the schedules until nothing is due.
    pub(super) fn wait(&mut self, ms: u64) {
        self.sim.pass_time(ms);
        self.work();
        for _ in 0..100 {
            let world = self.sim.world();
            let steps = self.scheduler.steps(&self.sim.context(&world));
            if steps.is_empty() {
                return;
            }
            steps.iter().for_each(|step| assert!(self.sim.commit(&step.txn), "{}", step.subject));
            self.work();
        }
        panic!("the schedules do not come to rest");
    }

    pub(super) fn lose(&mut self, node: &'static str) {
        self.up.remove(node);
        self.sim.observe(node, |seen| seen.connected = false);
        self.wait(16_000);
    }

    pub(super) fn reconnect(&mut self, node: &'static str) {
        self.up.insert(node);
        self.sim.hello(node, "boot-1");
        self.work();
    }

    /// Pulls the rounds that are due, and deletes replicas as an agent does.
    fn replicate(&mut self, node: &str) {
        let (level, now) = (self.sim.level(node), self.sim.now.wall_ms / 1000);
        let held = self.sim.replicas.entry(node.into()).or_default();
        held.retain(|one| {
            level.garbage.iter().all(|gone| gone.replica_domain_uid != one.domain_uid)
        });
        for wanted in level.replicas {
            let stored = held.extract_if(.., |one| one.domain_uid == wanted.domain_uid).next();
            let (domain_uid, pool, error) =
                (wanted.domain_uid, wanted.pool, self.replica_error.into());
            let mut replica =
                ObservedReplica { domain_uid, pool, error, ..stored.unwrap_or_default() };
            let is_due = replica.volume_uids != wanted.volume_uids
                || now >= replica.wall_seconds + i64::from(wanted.interval_seconds);
            let is_served = self.up.contains(wanted.peer_address.trim_end_matches(":7401"));
            if is_due && is_served && replica.error.is_empty() {
                (replica.volume_uids, replica.wall_seconds) = (wanted.volume_uids, now);
            }
            held.extend((!wanted.is_source).then_some(replica));
        }
    }

    fn report(&mut self, node: &str) {
        self.replicate(node);
        let level = self.sim.level(node);
        let volumes = level.volumes.iter().map(|wanted| ObservedVolume {
            uid: wanted.uid.clone(),
            pool: wanted.pool.clone(),
            size_bytes: wanted.size_bytes,
            state: if wanted.backup.is_some() || wanted.replica.is_some() {
                self.copies
            } else {
                VolumeState::Ready
            }
            .into(),
            ..ObservedVolume::default()
        });
        // Volumes that were left on a lost node do not exist on the domain's new one.
        let world = self.sim.world();
        let is_here = |volume: &ObservedVolume| {
            let row = world.volume_by_uid(&volume.uid).map(|row| &row.value);
            row.is_none_or(|row| row.state() != VolumeState::Failed || row.domain.is_empty())
        };
        let copied = match self.copies {
            VolumeState::Ready => SnapshotState::Ready,
            VolumeState::Failed => SnapshotState::Failed,
            _ => SnapshotState::Creating,
        };
        let parts =
            level.snapshots.iter().flat_map(|wanted| &wanted.parts).map(|part| ObservedSnapshot {
                uid: part.uid.clone(),
                pool: part.pool.clone(),
                state: if part.copy_from.is_some() { copied } else { SnapshotState::Ready }.into(),
                ..ObservedSnapshot::default()
            });
        let jobs = level.jobs.iter().map(|job| ObservedJob {
            id: job.id.clone(),
            state: self.jobs.into(),
            error: "the bucket is full".into(),
            ..ObservedJob::default()
        });
        self.sim.volumes.insert(node.into(), volumes.filter(is_here).collect());
        self.sim.snapshots.insert(node.into(), parts.collect());
        self.sim.jobs.insert(node.into(), jobs.collect());
        for job in level.jobs {
            if self.seen.iter().all(|seen| seen.id != job.id) {
                self.seen.push(job);
            }
        }
        let domains = level.domains.iter().map(|one| {
            let runs = matches!(&one.role, Some(Role::Owner(owner)) if owner.power() == PowerState::Running);
            ObservedDomain {
                uid: one.uid.clone(),
                name: one.name.clone(),
                epoch: one.epoch,
                state: if runs { ObservedState::Running } else { ObservedState::Stopped }.into(),
                lease_generation: one.lease_generation,
                disks_known: true,
                disks: one.disks.iter().map(|disk| ObservedDisk { serial: disk.serial.clone(), ..Default::default() }).collect(),
                supports_pool_change: true,
                supports_password_hashes: true,
                ..ObservedDomain::default()
            }
        });
        self.sim.report(node, domains.collect());
    }

    /// Begins a backup, and lets it run.
    pub(super) fn back_up(&mut self, domain: &str) -> OperationRecord {
        self.sim.pass_time(1000);
        let id = DomainId::trusted(domain);
        let begun =
            self.sim.with(|cx| create_backup(cx, &id, "", Requester::Provider).map(split)).unwrap();
        self.work();
        self.sim.operation(&begun.id)
    }

    pub(super) fn backups(&self) -> Vec<BackupRecord> {
        self.sim.world().backups.all().map(|row| row.read().value).collect()
    }

    pub(super) fn volume(&self, id: &str) -> VolumeRecord {
        self.sim.view().get::<VolumeRecord>(id).unwrap().value
    }
}

/// A policy for the target `s3`, with a schedule unless `hours` is 0.
pub(super) fn policy(hours: u64) -> Option<Box<BackupPolicy>> {
    let interval = (hours > 0).then(|| crate::workflows::duration(hours * HOUR_MS));
    Some(Box::new(BackupPolicy {
        target: "backupTargets/s3".into(),
        interval,
        keep_daily: 3,
        ..Default::default()
    }))
}
