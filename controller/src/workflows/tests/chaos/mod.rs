//! Random fault injection against the real workflows, with three simulated nodes.
//!
//! A seed determines all faults: lost messages, host crashes, stopped agents, full system disks, cloned
//! nodes, leader changes and interrupted migration switchovers. After each step:
//!
//! - No domain runs twice (I1).
//! - A running guest sees every disk write acknowledged since its last snapshot restore.
//! - No saved guest is lost.
//!
//! Once the faults stop, every operation ends (I3), every domain that should run does, and no node
//! has a stray volume or snapshot.
//!
//! The controllers' wall clocks differ by hours and jump. No operation may time out early.
//!
//! In every other run, nodes `a` and `b` share their pool. `failover` adds leases to such runs.

mod failover;
mod lost_data;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use drover_fleet::node::{SaveOutcome, Source, Vmm, VmmState, Volume};
use drover_fleet::{Dice, Node, NodeSpec, PoolSpec};
use drover_proto::agent::v1::{Desired, MigrationProgress as P, MigrationRole, ObservedPool};
use drover_proto::v1::{
    Disk, DiskResize, DomainState, ExitReason, OperationKind, OperationState, PoolState,
    PowerState, VolumeState,
};
use drover_types::{DomainId, ImageId, NodeId, OperationId, SnapshotId, VolumeId};

use super::harness::{MIB, SimCluster, ended, hello, limits, new_domain, split};
use crate::model::{
    ImageRecord, NodeObservation, OperationRecord, SnapshotRecord, VolumeRecord, World, is_at_rest,
};
use crate::store::Txn;
use crate::workflows::base::clock::ClusterClock;
use crate::workflows::base::context::Now;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::millis;
use crate::workflows::base::work_queue::WorkQueue;
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_and_start, reinstall_domain};
use crate::workflows::domain::rescue::{
    RescueImage, end_rescue, end_rescue_and_start, enter_rescue, rescue_domain,
};
use crate::workflows::domain::resize::{Resize, resize_domain};
use crate::workflows::domain::restart::restart_domain;
use crate::workflows::domain::save::save_domain;
use crate::workflows::domain::snapshot::{create_snapshot, delete_snapshot, restore_snapshot};
use crate::workflows::domain::start::start_domain;
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::engine::batch::into_batches;
use crate::workflows::engine::reconcile::reconcile;
use crate::workflows::migration::migrate_domain;
use crate::workflows::node::health::may_be_duplicate;
use crate::workflows::node::{dead, drain, registry};
use crate::workflows::storage::volumes::{NewVolume, create_volume, delete_volume};

const NODES: [&str; 3] = ["a", "b", "c"];
const SNAPSHOTS: [&str; 3] = ["s1", "s2", "s3"];
const DOMAINS: [&str; 3] = ["one", "two", "three"];
/// Each seed takes about a second. `DROVER_CHAOS_SEEDS` sets the count; `DROVER_CHAOS_SEED` selects
/// one.
const SEEDS: u64 = 100;
/// The seeds of `make test`.
const SHORT_SEEDS: u64 = 5;

/// How many operations of a kind, cold or not, have succeeded and failed.
type Outcomes = BTreeMap<(OperationKind, bool), (usize, usize)>;
const STEPS: usize = 400;

/// A controller's clocks.
#[derive(Clone, Copy, Default)]
struct Member {
    /// The offset of its wall clock from true time.
    ahead_ms: i64,
    clock: ClusterClock,
}

struct Chaos {
    seed: u64,
    /// The domains' uids, in the order of `DOMAINS`. No domains are created or deleted.
    uids: [String; 3],
    sim: SimCluster,
    hosts: Vec<Node>,
    /// Each agent's acknowledged revision, or `None` if it has no session.
    sessions: Vec<Option<u64>>,
    /// The time until which each host is partitioned from the controller.
    cut_until: [u64; 3],
    /// The time until which each agent is stopped, while its connection stays open.
    hung_until: [u64; 3],
    /// The time until which the hosts are partitioned from each other.
    wire_until: u64,
    dice: Dice,
    members: [Member; 3],
    leader: usize,
    /// The true start time and the timeout of each active operation.
    running: BTreeMap<OperationId, (u64, i64)>,
    faults: bool,
    log: Vec<String>,
    /// How many writes each disk has seen, by the volume's uid.
    writes: BTreeMap<String, u64>,
    /// Volume uids of saved states that were deliberately discarded.
    unwanted: BTreeSet<String>,
    /// How often a host was declared dead.
    deaths: usize,
    /// The rows as last logged.
    last: BTreeMap<String, String>,
    /// Present in runs with automatic restart.
    leases: Option<failover::Leases>,
}

impl Chaos {
    fn new(seed: u64) -> Self {
        let mut sim = SimCluster::new();
        let shared = seed.is_multiple_of(2);
        let (mut hosts, digest) = (Vec::<Node>::new(), "0".repeat(64));
        for name in NODES {
            let (id, size_bytes) = ("ssd".to_owned(), 4096 * MIB);
            let state = PoolState::Ready.into();
            let shared_uid = if shared && name != "c" { "one pool" } else { "" }.to_owned();
            let pool =
                PoolSpec { shared_uid: shared_uid.clone(), ..PoolSpec::new(&id, size_bytes) };
            let spec = NodeSpec::new(name, 4, 4096 * MIB).with_pool(pool);
            let mut host =
                Node::new(NodeSpec { supports_hot_add: false, supports_hot_plug: false, ..spec });
            hosts.iter().for_each(|other| host.share_pools_with(other));
            host.add_image(&digest, &Volume::filled("image", MIB));
            hosts.push(host);
            let pool = ObservedPool {
                id,
                state,
                size_bytes,
                overcommit: 1.0,
                shared_uid,
                ..Default::default()
            };
            sim.pools.insert(name.into(), vec![pool]);
            sim.hello(name, "boot-1");
        }
        sim.settle();
        let image =
            ImageRecord { id: "image".into(), digest, size_bytes: MIB, ..ImageRecord::default() };
        assert!(sim.commit(&Txn::new().put(&image)));
        for (domain, node) in DOMAINS.iter().zip(NODES) {
            let mut new = new_domain(domain, Some(node));
            new.spec.disks = vec![Disk { size_bytes: MIB, ..Disk::default() }];
            sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
        }
        let uids = DOMAINS.map(|id| sim.domain(id).uid);
        Self {
            seed,
            uids,
            sim,
            hosts,
            sessions: vec![None; 3],
            cut_until: [0; 3],
            hung_until: [0; 3],
            wire_until: 0,
            dice: Dice(seed),
            members: [Member::default(); 3],
            leader: 0,
            running: BTreeMap::new(),
            faults: true,
            log: Vec::new(),
            writes: BTreeMap::new(),
            unwanted: BTreeSet::new(),
            deaths: 0,
            last: BTreeMap::new(),
            leases: None,
        }
    }

    fn note(&mut self, text: String) {
        self.log.push(format!("{:>8} {text}", self.sim.now.mono_ms - 1_000_000));
    }

    fn reached(&self, host: usize) -> bool {
        self.hosts[host].is_on && self.sim.now.mono_ms >= self.cut_until[host]
    }

    fn is_hung(&self, host: usize) -> bool {
        self.sim.now.mono_ms < self.hung_until[host]
    }

    fn step(&mut self) {
        let ms = if self.faults { 50 + self.dice.below(800) } else { 1000 } as u64;
        self.sim.pass_time(ms);
        self.update_clocks();
        if self.leases.is_some() {
            self.step_leases(ms);
        } else if self.faults {
            self.fault();
            self.operator();
        }
        for host in 0..3 {
            self.session(host);
        }
        self.switch_over();
        self.update_locks();
        self.copy();
        for host in 0..3 {
            if self.hosts[host].is_on && !self.is_hung(host) && !self.dice.once_in(4) {
                self.hosts[host].save_outcome = match self.dice.below(4) {
                    0 => SaveOutcome::Fails,
                    1 => SaveOutcome::Continues,
                    _ => SaveOutcome::Completes,
                };
                self.hosts[host].work();
                self.update_locks();
                self.follow_vmms(host);
                self.clear_false_losses(host);
                self.check();
            }
        }
        self.leader();
        self.check();
        self.check_writers();
        self.guests_write();
    }

    /// Updates each member's cluster clock from the store, and applies the leader's wall clock
    /// offset.
    fn update_clocks(&mut self) {
        let (mono_ms, stored_ms) = (self.sim.now.mono_ms, self.sim.world().clock_ms);
        for (id, member) in self.members.iter_mut().enumerate() {
            if id == self.leader || !self.dice.once_in(3) {
                member.clock.see(stored_ms, mono_ms);
            }
        }
        let leader = &self.members[self.leader];
        self.sim.now = Now {
            wall_ms: 1_700_000_000_000_i64.saturating_add_unsigned(mono_ms) + leader.ahead_ms,
            mono_ms,
            clock_ms: leader.clock.now_ms(mono_ms),
        };
    }

    /// Checks deadlines against true time, regardless of the leaders' clocks.
    fn check_deadlines(&mut self, world: &World) {
        let now = self.sim.now.mono_ms;
        for (id, row) in &world.operations {
            let times = row.value.create_time.as_ref().zip(row.value.deadline.as_ref());
            let wait_ms = times.map_or(0, |(create, deadline)| millis(deadline) - millis(create));
            self.running.entry(id.clone()).or_insert((now, wait_ms));
        }
        let is_over = |id: &OperationId| !world.operations.contains_key(id);
        let over: Vec<_> = self.running.extract_if(.., |id, _| is_over(id)).collect();
        for (id, (since, wait_ms)) in over {
            let (_, reason) = ended(&self.sim.operation(id.as_str()));
            let took_ms = i64::try_from(now - since).unwrap();
            // The operation may have been created up to one step before it was first observed.
            if reason == "DEADLINE_EXCEEDED" && took_ms + 1_000 < wait_ms {
                self.fail(&format!("{id} was overdue after {took_ms} of {wait_ms} ms"));
            }
        }
    }

    fn guests_write(&mut self) {
        for host in 0..3 {
            let paused = self.paused(host);
            let host = &mut self.hosts[host];
            let vmms = host.vmms.iter_mut().filter(|(uid, _)| !paused.contains(*uid));
            let mut written = Vec::new();
            for vmm in vmms.map(|(_, vmm)| vmm).filter(|vmm| vmm.state == VmmState::Running) {
                let writes = self.writes.entry(vmm.root_volume.clone()).or_default();
                *writes += 1;
                vmm.known_writes = *writes;
                written.push((vmm.root_volume.clone(), *writes));
            }
            for (uid, writes) in written {
                host.update_volume(&uid, |volume| volume.writes = writes);
            }
        }
    }

    /// Runs one reconcile pass, whose steps may be outdated or delayed.
    fn leader(&mut self) {
        let world = self.sim.world();
        self.check_deadlines(&world);
        for row in world.domains.values() {
            let d = &row.value;
            let m = d.migration.as_ref();
            let text = format!(
                "  {}: {} on {} epoch {} {}",
                d.id,
                d.state().as_str_name(),
                d.node,
                d.epoch,
                m.map(|m| format!(
                    "{} {}→{} {}",
                    m.stage().as_str_name(),
                    m.from,
                    m.to,
                    m.to_epoch
                ))
                .unwrap_or_default()
            );
            if self.last.insert(d.id.clone(), text.clone()).as_ref() != Some(&text) {
                self.note(text);
            }
        }
        self.sim.observed.desired_revisions = Some(world.desired_revisions().clone());
        for batch in into_batches(self.sim.pass()) {
            if self.faults && self.dice.once_in(12) || !self.sim.commit_batch(batch) {
                self.sim.look_again();
            }
        }
    }

    fn session(&mut self, host: usize) {
        let name = NODES[host];
        if !self.reached(host) {
            if self.sessions[host].take().is_some() {
                self.disconnect(host);
            }
            return;
        }
        if self.is_hung(host) {
            return;
        }
        if self.sessions[host].is_none() {
            if self.faults && self.dice.once_in(3) {
                return;
            }
            let boot = format!("boot-{}", self.hosts[host].boot);
            let (id, mut hello) = (NodeId::trusted(name), hello(name, &boot));
            hello.supports_failover = self.sim.supports_failover;
            let registered = self
                .sim
                .with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ())));
            registered.unwrap();
            let last_seen_ms = self.sim.now.mono_ms;
            let fresh = NodeObservation { connected: true, last_seen_ms, ..Default::default() };
            self.sim.observe(name, |seen| *seen = fresh);
            self.pin_cluster(host);
            self.sessions[host] = Some(0);
            self.forget_lease_requests(host);
        }
        // Deliver the desired state and send a report. Either may be delayed.
        if !self.faults || !self.dice.once_in(3) {
            let desired = Desired { term: self.sim.term, ..self.sim.level(name) };
            if self.hosts[host].receive(desired) {
                self.sessions[host] = Some(self.sim.state.revision());
                self.release_unassigned(host);
                self.grant_lease(host);
            }
        }
        if !self.faults || !self.dice.once_in(3) {
            let acked_revision = self.sessions[host].unwrap_or(0);
            let mut report = self.hosts[host].report();
            self.request_lease(host, &mut report.domains);
            self.sim.volumes.insert(name.into(), report.volumes);
            self.sim.snapshots.insert(name.into(), report.snapshots);
            self.sim.report_knowing(name, acked_revision, report.domains);
            self.sim.observe(name, |seen| seen.fault = report.fault);
        }
    }

    fn disconnect(&mut self, host: usize) {
        self.sim.observe(NODES[host], |seen| seen.connected = false);
    }

    fn fault(&mut self) {
        let host = self.dice.below(3);
        let now = self.sim.now.mono_ms;
        match self.dice.below(60) {
            0 if self.hosts[host].is_on => {
                self.note(format!("host {} crashes", NODES[host]));
                self.hosts[host].power_off();
            }
            1..=6 if !self.hosts[host].is_on => {
                self.note(format!("host {} boots", NODES[host]));
                self.hosts[host].power_on();
                self.sessions[host] = None;
            }
            7 => {
                self.note(format!("agent {} restarts", NODES[host]));
                self.hosts[host].restart_agent();
                self.sessions[host] = None;
                self.disconnect(host);
            }
            8 => {
                self.note(format!("no packets to {}", NODES[host]));
                self.cut_until[host] = now + 1000 * self.dice.below(40) as u64;
            }
            9 | 10 => self.wire_until = now + 500 * self.dice.below(30) as u64,
            11 => {
                self.leader = self.dice.below(3);
                self.note(format!("member {} leads", self.leader));
                self.update_clocks();
                self.sim.term += 1;
                self.sim.leader_since_ms = now;
                self.sim.forget_reports();
                self.sessions = vec![None; 3];
            }
            12 => {
                let uids: Vec<String> = self.hosts[host].vmms.keys().cloned().collect();
                if !uids.is_empty() {
                    let uid = uids[self.dice.below(uids.len())].clone();
                    self.note(format!("a VMM on {} is killed", NODES[host]));
                    self.hosts[host].end_vmm(&uid, ExitReason::Killed);
                }
            }
            13 | 14 => {
                let member = self.dice.below(3);
                // Up to six hours either way.
                self.members[member].ahead_ms = 1000 * (self.dice.below(43_200) as i64 - 21_600);
            }
            // A follower restarts, and loses its cluster clock until it next reads the store.
            15 => {
                let member = self.dice.below(3);
                if member != self.leader {
                    self.members[member].clock = ClusterClock::default();
                }
            }
            // An operator confirms that the host is off. It may still return.
            16..=18 if !self.hosts[host].is_on => {
                let id = NodeId::trusted(NODES[host]);
                let declared =
                    self.sim.with(|cx| dead::declare(cx, &id, true).map(|txn| (txn, ())));
                if declared.is_ok() {
                    self.deaths += 1;
                    // An unreported save counts as incomplete.
                    let world = self.sim.world();
                    let memories = world.owned(&id).filter_map(|row| world.memory_of(&row.value));
                    let open = memories.filter(|row| row.value.state() == VolumeState::Creating);
                    self.unwanted.extend(open.map(|row| row.value.uid.clone()));
                    self.note(format!("{} is declared dead", NODES[host]));
                }
            }
            19 => self.readmit(host),
            20..=24 => self.sicken(host),
            59 => self.meet_empty_controller(host),
            _ => {}
        }
    }

    /// Causes a fault that leaves the host's connection open, or ends one.
    fn sicken(&mut self, host: usize) {
        let name = NODES[host];
        match self.dice.below(10) {
            0 => {
                self.note(format!("agent {name} is stopped"));
                self.hung_until[host] = self.sim.now.mono_ms + 1000 * self.dice.below(30) as u64;
            }
            1 => {
                self.note(format!("the system disk of {name} is full"));
                self.hosts[host].fault = "the system disk is full".into();
            }
            2 if self.sessions[host].is_some() => {
                let (world, copy) = (self.sim.world(), hello(name, "a clone's boot"));
                if !may_be_duplicate(&self.sim.context(&world), &NodeId::trusted(name), &copy) {
                    self.fail(&format!("a clone of {name} is admitted"));
                }
            }
            _ => self.hosts[host].fault.clear(),
        }
    }

    /// Readmits a dead host if it is reachable.
    fn readmit(&mut self, host: usize) {
        let id = NodeId::trusted(NODES[host]);
        if self.sim.with(|cx| dead::readmit(cx, &id).map(|txn| (txn, ()))).is_ok() {
            self.note(format!("{} is readmitted", NODES[host]));
        }
    }

    /// Makes a random API request. Most are expected to be rejected.
    fn operator(&mut self) {
        let domain = DomainId::trusted(DOMAINS[self.dice.below(3)]);
        let node = NodeId::trusted(NODES[self.dice.below(3)]);
        let done = match self.dice.below(40) {
            0..=5 => self
                .sim
                .with(|cx| migrate_domain(cx, &domain, Some(&node), &limits()).map(split))
                .map(|_| format!("migrate {domain} to {node}")),
            6 => self
                .sim
                .with(|cx| start_domain(cx, &domain, false).map(split))
                .map(|_| format!("start {domain}")),
            8 => {
                let wait = 120_000;
                self.sim
                    .with(|cx| {
                        drain::begin_drain(cx, &node, &limits(), Some(wait), false).map(split)
                    })
                    .map(|_| format!("drain {node}"))
            }
            9 => self
                .sim
                .with(|cx| registry::set_cordon(cx, &node, false))
                .map(|_| format!("uncordon {node}")),
            10..=12 => {
                let world = self.sim.world();
                let ids: Vec<_> = world.operations.keys().cloned().collect();
                if ids.is_empty() {
                    return;
                }
                let id = ids[self.dice.below(ids.len())].clone();
                self.sim.cancel(id.as_str()).map(|()| format!("cancel {id}"))
            }
            7 | 13..=19 => self.verb(&domain),
            20..=27 => self.keep(&domain, &node),
            _ => return,
        };
        if let Ok(text) = done {
            self.note(text);
        }
    }

    /// Makes a random request on a snapshot or detached volume.
    fn keep(&mut self, domain: &DomainId, node: &NodeId) -> Result<String, Refusal> {
        let id = SnapshotId::trusted(SNAPSHOTS[self.dice.below(3)]);
        let spare = VolumeId::trusted("spare");
        match self.dice.below(8) {
            0..=2 => self
                .sim
                .with(|cx| create_snapshot(cx, &id, domain).map(split))
                .map(|_| format!("take {id} of {domain}")),
            3 => self
                .sim
                .with(|cx| delete_snapshot(cx, &id, "").map(|txn| (txn, ())))
                .map(|()| format!("delete {id}")),
            4 | 5 => {
                let before = self.sim.world();
                let operation = self.sim.with(|cx| restore_snapshot(cx, &id, &[]).map(split))?;
                // A restore discards saved memory on a dead host.
                let domain = &before.domains[&DomainId::from_name(&operation.target).unwrap()];
                let left = before
                    .memory_of(&domain.value)
                    .filter(|row| row.value.state() == VolumeState::Failed);
                self.unwanted.extend(left.map(|row| row.value.uid.clone()));
                Ok(self.restored(&id))
            }
            6 => {
                let (pool, image) = (String::new(), String::new());
                let only = Some(node.clone());
                let new =
                    NewVolume { id: spare, pool, size_bytes: MIB, image, node: only, domain: None };
                self.sim
                    .with(|cx| create_volume(cx, &new).map(split))
                    .map(|_| "make the spare volume".to_owned())
            }
            _ => self
                .sim
                .with(|cx| delete_volume(cx, &spare, "").map(|txn| (txn, ())))
                .map(|()| "delete the spare volume".to_owned()),
        }
    }

    /// Records that the domain's new disk has the snapshot's content.
    fn restored(&mut self, id: &SnapshotId) -> String {
        let view = self.sim.view();
        let row = view.get::<SnapshotRecord>(id.as_str()).unwrap().value;
        let host = NODES.iter().position(|name| *name == row.node).unwrap();
        let Some(writes) = self.hosts[host].snapshot(&row.parts[0].uid).map(|part| part.writes)
        else {
            self.fail(&format!("{id} is READY and not there"));
        };
        let volume = view.get::<VolumeRecord>(&row.parts[0].volume).unwrap().value;
        let clone = row.transfer.and_then(|transfer| transfer.clones.into_values().next());
        self.writes.insert(clone.unwrap_or(volume.uid), writes);
        format!("put {} back to {id}, {writes} writes", row.domain)
    }

    fn verb(&mut self, domain: &DomainId) -> Result<String, Refusal> {
        let id = domain.as_str();
        let image = ImageId::trusted("image");
        let memory = self.sim.view().get::<VolumeRecord>(&format!("{id}-memory"));
        let verb = self.dice.below(7);
        let size_bytes = MIB * (1 + self.dice.below(8) as u64);
        let disks = vec![DiskResize { size_bytes, ..DiskResize::default() }];
        let resize = Resize { vcpus: 1 + self.dice.below(2) as u32, disks, ..Resize::default() };
        let reinstall = Reinstall { image: Some(image.clone()), ..Reinstall::default() };
        let restarts = self.dice.once_in(3);
        let begun = self.sim.with(|cx| {
            let begun = match verb {
                0 => resize_domain(cx, domain, &resize),
                1 if restarts => reinstall_and_start(cx, domain, &reinstall).map(|it| it.accepted),
                2 if restarts => enter_rescue(cx, domain, RescueImage::Chosen(&image), "$6$hash")
                    .map(|it| it.accepted),
                3 if restarts => end_rescue_and_start(cx, domain),
                5 if restarts => restart_domain(cx, domain, 0, false),
                1 => reinstall_domain(cx, domain, &reinstall),
                2 => rescue_domain(cx, domain, &image),
                3 => end_rescue(cx, domain),
                4 => save_domain(cx, domain),
                5 => start_domain(cx, domain, true),
                _ => stop_domain(cx, domain, 0),
            };
            begun.map(split)
        })?;
        // A reinstall discards saved memory on a dead host.
        let is_left = memory.as_ref().is_some_and(|row| row.value.state() == VolumeState::Failed);
        // So does any request that stops a guest whose save was cancelled too late.
        if verb > 4 || verb == 1 && is_left || begun.awaits_stop {
            self.unwanted.extend(memory.map(|row| row.value.uid));
        }
        Ok(format!("{} {domain}", begun.kind().as_str_name()))
    }

    /// Shows each of the hosts that share a pool which volumes the other's guests have open.
    fn update_locks(&mut self) {
        for host in 0..2 {
            self.hosts[host].locked = self.hosts[1 - host].locked_shared_volumes().collect();
        }
    }

    /// Copies snapshots, and the volumes of stopped domains, between agents, each atomically.
    fn copy(&mut self) {
        for to in 0..3 {
            for (uid, source) in self.hosts[to].copies() {
                let Source::Peer { address, source } = source else { continue };
                let is_snapshot = !source.snapshot_uid.is_empty();
                let wire = self.hosts[to].is_on
                    && (is_snapshot || self.sim.now.mono_ms >= self.wire_until);
                let from = self.hosts.iter().find(|from| from.spec.hello.address == address);
                let data = from
                    .filter(|from| wire && from.is_on)
                    .and_then(|from| from.read(&source).ok()?);
                // Snapshots take longer.
                if let Some(data) = data.filter(|_| self.dice.once_in(3) == is_snapshot) {
                    self.hosts[to].complete_copy(&uid, data);
                }
            }
        }
    }

    /// Stops counting a removed saved state as lost if another host has it.
    fn clear_false_losses(&mut self, host: usize) {
        let lost = std::mem::take(&mut self.hosts[host].discarded_saves);
        let nowhere = |uid: &String| !self.hosts.iter().any(|host| host.has_saved_guest(uid));
        let lost = lost.into_iter().filter(nowhere).collect();
        self.hosts[host].discarded_saves = lost;
    }

    /// Advances each live migration by one protocol step, which may fail.
    fn switch_over(&mut self) {
        for from in 0..3 {
            let uids: Vec<String> = self.hosts[from].vmms.keys().cloned().collect();
            for uid in uids {
                self.send(from, &uid);
            }
        }
    }

    fn send(&mut self, from: usize, uid: &str) {
        let Some(source) = self.hosts[from].vmms.get(uid) else { return };
        let Some(m) = source.migration.clone().filter(|m| m.role == MigrationRole::Source) else {
            return;
        };
        let ends = matches!(m.progress, P::Failed | P::Succeeded);
        if ends || self.dice.once_in(3) {
            return;
        }
        let wire = self.hosts[from].is_on && self.sim.now.mono_ms >= self.wire_until;
        let to = self.hosts.iter().position(|to| to.is_on && to.awaits(uid, &m.id));
        let broken = !wire || to.is_none() || (self.faults && self.dice.once_in(15));
        if source.state == VmmState::HandedOver {
            return;
        }
        let Some(to) = to.filter(|_| !broken) else {
            return self.hosts[from].fail_migration(uid, "the connection broke");
        };
        let [source, destination] = self.hosts.get_disjoint_mut([from, to]).unwrap();
        match destination.vmms[uid].migration.as_ref().unwrap().progress {
            P::Listening => destination.set_progress(uid, P::Copying),
            P::Copying => source.send_state(destination, uid),
            P::Ready => {
                source.hand_over(destination, uid);
                if self.faults && self.dice.once_in(3) {
                    return self.note(format!("COMMIT of {} is lost", m.id));
                }
                destination.commit(uid);
                if !self.faults || !self.dice.once_in(4) {
                    source.set_progress(uid, P::Succeeded);
                }
            }
            _ => source.fail_migration(uid, "the destination has failed"),
        }
    }

    /// Checks the safety invariants, including I1.
    fn check(&self) {
        for host in &self.hosts {
            let lost = host.discarded_saves.iter().find(|uid| !self.unwanted.contains(*uid));
            if let Some(lost) = lost.or_else(|| host.violations.first()) {
                self.fail(&format!("a guest that was saved or handed over: {lost}"));
            }
        }
        for (id, uid) in DOMAINS.iter().zip(&self.uids) {
            let runs: Vec<&str> = (0..3)
                .filter(|host| {
                    let vmm: Option<&Vmm> = self.hosts[*host].vmms.get(uid);
                    vmm.is_some_and(Vmm::is_alive) && !self.paused(*host).contains(uid)
                })
                .map(|host| NODES[host])
                .collect();
            if runs.len() > 1 {
                self.fail(&format!("{id} runs on {runs:?}"));
            }
            for (index, host) in self.hosts.iter().enumerate() {
                let vmm = host.vmms.get(uid).filter(|_| !self.paused(index).contains(uid));
                let Some(vmm) = vmm else { continue };
                let written = self.writes.get(&vmm.root_volume).copied().unwrap_or_default();
                let current = host.volume(&vmm.root_volume).map(|volume| volume.writes);
                if vmm.is_alive() && current != Some(written) {
                    self.fail(&format!("{id} runs with {current:?} of {written} writes"));
                }
                let row = self.sim.view().get::<VolumeRecord>(&format!("{id}-0"));
                if vmm.is_alive() && row.is_none_or(|row| row.value.uid != vmm.root_volume) {
                    self.fail(&format!("{id} runs with a disk that was replaced"));
                }
            }
        }
    }

    /// Stops injecting faults and waits for the cluster to converge.
    fn heal(&mut self) {
        self.faults = false;
        (self.cut_until, self.hung_until, self.wire_until) = ([0; 3], [0; 3], 0);
        self.hosts.iter_mut().for_each(|host| host.fault.clear());
        for host in 0..3 {
            if !self.hosts[host].is_on {
                self.hosts[host].power_on();
                self.sessions[host] = None;
            }
        }
        // Longer than any deadline that is set here.
        let until = self.sim.now.mono_ms + 900_000;
        loop {
            for _ in 0..60 {
                self.step();
            }
            (0..3).for_each(|host| self.readmit(host));
            if self.is_quiescent() || self.sim.now.mono_ms > until {
                break;
            }
        }
        if let Some(row) = self.sim.world().operations.values().next() {
            self.fail(&format!("an operation hangs: {:?}", row.value));
        }
        if let Some(row) = self.sim.world().nodes.values().find(|row| !row.value.fault.is_empty()) {
            self.fail(&format!("a fault has outlived its cause: {:?}", row.value));
        }
        for (host, node) in self.hosts.iter().zip(NODES) {
            let (volumes, snapshots) = (host.volumes(), host.snapshots());
            let current: Vec<&String> = volumes.keys().collect();
            let mut level = self.sim.level(node);
            if !host.pools["ssd"].spec.shared_uid.is_empty() {
                // Data in the shared pool may belong to either node.
                let other = self.sim.level(if node == "a" { "b" } else { "a" });
                level.volumes.extend(other.volumes);
                level.snapshots.extend(other.snapshots);
                level.garbage.extend(other.garbage);
            }
            // Volumes that were being created when their host was declared dead do not exist.
            let view = self.sim.view();
            let unfilled = view.all::<VolumeRecord>().filter(|row| row.value.unfilled);
            let unfilled: BTreeSet<String> = unfilled.map(|row| row.value.uid).collect();
            let wanted = level.volumes.iter().map(|wanted| &wanted.uid);
            let own: BTreeSet<&String> = wanted.filter(|uid| !unfilled.contains(*uid)).collect();
            if current != own.into_iter().collect::<Vec<_>>() || !level.garbage.is_empty() {
                self.fail(&format!("{node} holds {current:?}, should {level:?}"));
            }
            let parts = level.snapshots.iter().flat_map(|wanted| &wanted.parts);
            let parts: BTreeSet<&String> = parts.map(|part| &part.uid).collect();
            if snapshots.keys().collect::<BTreeSet<_>>() != parts {
                self.fail(&format!("{node} holds {snapshots:?}, should {level:?}"));
            }
        }
        for row in self.sim.world().domains.values() {
            let domain = &row.value;
            let state = domain.state();
            let runs = self
                .hosts
                .iter()
                .zip(NODES)
                .filter(|(host, _)| host.vmms.contains_key(&domain.uid))
                .map(|(_, node)| node)
                .collect::<Vec<_>>();
            let fine = match domain.desired_power() {
                PowerState::Running => {
                    state == DomainState::Running && runs == [domain.node.as_str()]
                }
                _ => is_at_rest(domain) && runs.is_empty(),
            };
            if !fine || domain.migration.is_some() || !domain.operation.is_empty() {
                self.fail(&format!("VMMs on {runs:?}, row {domain:?}"));
            }
        }
    }

    /// Whether no work is in progress, so that any remaining inconsistency is permanent.
    fn is_quiescent(&self) -> bool {
        let world = self.sim.world();
        world.operations.is_empty()
            && world.garbage.is_empty()
            && world.relocating().next().is_none()
            && world.failing_over().next().is_none()
            && world.domains.values().all(|row| row.value.migration.is_none())
            && reconcile(&self.sim.context(&world), WorkQueue::everything()).steps.is_empty()
    }

    fn fail(&self, what: &str) -> ! {
        let hosts = self.hosts.iter().zip(NODES).map(|(host, name)| {
            format!("{name} up {}: {:#?} {:#?}", host.is_on, host.records, host.vmms)
        });
        let hosts = hosts.collect::<Vec<_>>().join("\n");
        let world = self.sim.world();
        let nodes = world.nodes.values().map(|row| {
            let node = &row.value;
            format!("{}: {} readmitted {}", node.id, node.state().as_str_name(), node.readmitted)
        });
        let domains = world.domains.values().map(|row| {
            let domain = &row.value;
            let volumes =
                world.volumes_of(domain).map(|volume| (&volume.value.uid, volume.value.state()));
            let volumes = volumes.collect::<Vec<_>>();
            format!("{}: left on {:?}, {volumes:?}", domain.id, domain.left_on)
        });
        let rows = nodes.chain(domains).collect::<Vec<_>>().join("\n");
        panic!("seed {}: {what}\n{}\n{hosts}\n{rows}", self.seed, self.log.join("\n"));
    }

    /// Counts successful and unsuccessful operations by kind. The key's flag marks cold migrations.
    fn count(&self, sums: &mut Outcomes) {
        for row in self.sim.view().all::<OperationRecord>() {
            let stopped = row.value.migration.as_ref().is_some_and(|m| m.disk_bytes_total > 0);
            let (good, bad) = sums.entry((row.value.kind(), stopped)).or_default();
            match row.value.state() {
                OperationState::Succeeded => *good += 1,
                _ => *bad += 1,
            }
        }
    }
}

#[test]
fn whatever_happens_a_domain_runs_once_and_every_operation_ends() {
    let only = number_from_env("DROVER_CHAOS_SEED");
    run_seeds(only.map_or(1..=SHORT_SEEDS, |seed| seed..=seed));
}

fn number_from_env(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Also returns the number of hosts that were declared dead.
fn run_seeds(seeds: RangeInclusive<u64>) -> (Outcomes, usize) {
    let (mut sums, mut deaths) = (BTreeMap::new(), 0);
    for seed in seeds {
        let mut chaos = Chaos::new(seed);
        for _ in 0..STEPS {
            chaos.step();
        }
        chaos.heal();
        chaos.count(&mut sums);
        deaths += chaos.deaths;
        chaos.lose_a_record();
    }
    println!("succeeded, did not: {sums:?}; hosts declared dead: {deaths}");
    (sums, deaths)
}

#[test]
#[ignore = "takes minutes"]
fn many_seeds_exercise_successes_and_failures_of_every_operation() {
    let (sums, deaths) = run_seeds(1..=number_from_env("DROVER_CHAOS_SEEDS").unwrap_or(SEEDS));
    assert!(deaths >= 20, "{deaths}");
    for (kind, good_min, bad_min) in [
        ((OperationKind::MigrateDomain, false), 100, 100),
        ((OperationKind::MigrateDomain, true), 50, 50),
        ((OperationKind::ResizeDomain, false), 100, 0),
        ((OperationKind::ReinstallDomain, false), 100, 0),
        ((OperationKind::RescueDomain, false), 50, 10),
        ((OperationKind::SaveDomain, false), 50, 50),
        ((OperationKind::CreateSnapshot, false), 100, 10),
        ((OperationKind::RestoreSnapshot, false), 20, 0),
        ((OperationKind::CreateVolume, false), 20, 0),
    ] {
        let (good, bad) = sums.get(&kind).copied().unwrap_or_default();
        assert!(good >= good_min && bad >= bad_min, "{kind:?}: {good}, {bad}");
    }
}
