//! Simulated nodes that reach their desired state at once, for the tests of backups and automatic
//! restart.

use std::collections::BTreeSet;

use drover_fleet::{Fleet, NodeSpec, Outcome, PoolSpec};
use drover_proto::agent::v1::{Job, JobState, ObservedJob, ObservedPool};
use drover_proto::v1::{
    BackupPolicy, BackupTarget, Disk, DomainSpec, PoolKind, PoolState, VolumeState,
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
    pub(super) fleet: Fleet,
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
            fleet: Fleet::new(0),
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
        self.update_fleet();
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

    /// Applies the test's settings, and gives the nodes that are up their desired state.
    fn update_fleet(&mut self) {
        for (id, pools) in &self.sim.pools {
            if self.fleet.nodes().iter().all(|node| node.spec.id != *id) {
                let spec = |pool: &ObservedPool| PoolSpec {
                    shared_uid: pool.shared_uid.clone(),
                    ..PoolSpec::new(&pool.id, pool.size_bytes)
                };
                let pools = pools.iter().map(spec).collect();
                self.fleet.add_node(NodeSpec {
                    pools,
                    supports_hot_add: false,
                    ..NodeSpec::new(id, 4, 4096 * MIB)
                });
            }
            let node = self.fleet.node_mut(id);
            (node.job_state, node.is_cut_off) = (self.jobs, !self.up.contains(id.as_str()));
        }
        let copies = match self.copies {
            VolumeState::Ready => Outcome::Proceeds,
            VolumeState::Failed => Outcome::Fails,
            _ => Outcome::Held,
        };
        let faults = &mut self.fleet.faults;
        (faults.restores, faults.replica_restores, faults.snapshot_copies) =
            (copies, copies, copies);
        faults.replica_error = self.replica_error.into();
        // A round that falls due must see the nodes' new instructions.
        self.up.iter().for_each(|node| self.fleet.apply(node, self.sim.level(node)));
        self.fleet.advance(self.sim.now.wall_ms.cast_unsigned());
    }

    fn report(&mut self, node: &str) {
        for job in self.fleet.node(node).desired.jobs() {
            if self.seen.iter().all(|seen| seen.id != job.id) {
                self.seen.push(job.clone());
            }
        }
        let mut report = self.fleet.report(node);
        // With it, the controller would add a disk for the variables of UEFI guests.
        report.domains.iter_mut().for_each(|domain| domain.firmware = 0);
        self.sim.volumes.insert(node.into(), report.volumes);
        self.sim.snapshots.insert(node.into(), report.snapshots);
        self.sim.jobs.insert(node.into(), report.jobs);
        self.sim.replicas.insert(node.into(), report.replicas);
        self.sim.report(node, report.domains);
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
