//! Automatic restart under random faults, between the two nodes that share a pool.
//!
//! The leader's clock is the simulation's time. A host's clock runs up to 22 % faster or slower,
//! which is the worst case of two clocks that are each off by a tenth, and a host takes up to 15 s to
//! stop a guest whose lease has expired. A stopped agent, VMM or host is a host that is cut off.
//!
//! Besides the checks of all runs: a guest never continues after another has run in its place, and
//! none writes while a guest that merely stands still could also write to its disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_fleet::node::{Node, VmmState};
use drover_proto::agent::v1::{
    Assignment, JobState, ObservedDomain, ObservedJob, assignment::Role, job::Work,
};
use drover_proto::v1::{ClusterPolicy, DomainSpec, FailoverLimits, FailoverMode, FailoverPolicy};
use drover_types::{DomainId, NodeId};

use super::{Chaos, DOMAINS, NODES, number_from_env};
use crate::workflows::Settings;
use crate::workflows::domain::update::{Fields, update_domain};
use crate::workflows::node::failover::lease::may_grant;
use crate::workflows::node::policy::set_policy;

const STEPS: usize = 1500;
const SEEDS: u64 = 12;
const STOP_MS_MAX: f64 = 15_000.0;
const RATE_MIN: f64 = 0.9 / 1.1;

/// The lease file of one VMM.
#[derive(Clone, Copy, Debug)]
struct LeaseFile {
    /// On the host's clock.
    deadline_ms: f64,
    generation: u64,
    /// The storage has blocklisted the VMM's client.
    is_blocked: bool,
}

#[derive(Default)]
struct LeasedHost {
    clock_ms: f64,
    rate: f64,
    stop_ms: f64,
    /// When the agent sent the last report of this session.
    requested_ms: Option<f64>,
    files: BTreeMap<String, LeaseFile>,
    done_jobs: BTreeSet<String>,
}

pub(super) struct Leases {
    hosts: [LeasedHost; 3],
    /// The boots of each domain, in the order in which they first ran.
    lives: BTreeMap<String, Vec<u64>>,
}

impl Chaos {
    fn with_failover(number: u64, fence_wait_ms: Option<u64>) -> Self {
        let mut chaos = Self::new(2 * number);
        chaos.sim.supports_failover = true;
        let settings = &mut chaos.sim.settings;
        settings.fence_wait_ms = fence_wait_ms.unwrap_or(settings.fence_wait_ms);
        // The rule must not rely on the time that it takes to notice a loss.
        if number % 2 == 1 {
            settings.lease_ms = 3000;
        }
        let mut hosts: [LeasedHost; 3] = Default::default();
        for (index, host) in hosts.iter_mut().enumerate() {
            let share = [0.0, 0.0, 0.3, 0.45, 1.0][chaos.dice.below(5)];
            host.rate = RATE_MIN + share * (1.0 / RATE_MIN - RATE_MIN);
            host.stop_ms = STOP_MS_MAX * [1.0, 1.0, 0.5, 0.0][chaos.dice.below(4)];
            // This makes the identifiers of boots unique among hosts.
            chaos.hosts[index].boot += 1000 * index as u64;
        }
        for node in ["a", "b"] {
            chaos.sim.pools.get_mut(node).unwrap()[0].can_fence = true;
        }
        let failover = Some(FailoverLimits { lost_nodes_max: 3, ..FailoverLimits::default() });
        let policy = ClusterPolicy { failover, ..ClusterPolicy::default() };
        chaos.sim.with(|cx| Ok((set_policy(cx, &policy, "")?, ()))).unwrap();
        DOMAINS.into_iter().for_each(|domain| chaos.opt(domain, FailoverMode::Restart));
        (chaos.leases, chaos.faults) = (Some(Leases { hosts, lives: BTreeMap::new() }), false);
        // A creation that fails would delete its domain.
        while !chaos.sim.world().operations.is_empty() {
            chaos.step();
        }
        Self { faults: true, ..chaos }
    }

    fn opt(&mut self, domain: &str, mode: FailoverMode) {
        let failover = Some(FailoverPolicy { mode: mode.into(), priority: 0 });
        let (spec, id) =
            (DomainSpec { failover, ..DomainSpec::default() }, DomainId::trusted(domain));
        let fields = Fields { failover: true, ..Fields::default() };
        self.sim.with(|cx| Ok((update_domain(cx, &id, &spec, fields, "")?, ()))).unwrap();
    }

    /// Advances the hosts' clocks, and injects faults that are rare and long enough for a restart.
    pub(super) fn step_leases(&mut self, ms: u64) {
        for host in self.leases.iter_mut().flat_map(|leases| &mut leases.hosts) {
            host.clock_ms += host.rate * ms as f64;
        }
        (0..3).for_each(|host| self.run_fence_jobs(host));
        if !self.faults {
            return;
        }
        let (host, now) = (self.dice.below(2), self.sim.now.mono_ms);
        let migrates = self.sim.world().domains.values().any(|row| row.value.migration.is_some());
        if self.dice.once_in(if migrates { 25 } else { 150 })
            && self.cut_until.iter().all(|until| *until < now)
        {
            self.note(format!("{} is cut off", NODES[host]));
            self.cut_until[host] = now + 1000 * (30 + self.dice.below(90)) as u64;
            if self.dice.once_in(2) {
                self.wire_until = self.cut_until[host];
            }
        }
        if self.dice.once_in(8) {
            self.fault();
            self.forget_killed_vmms();
        }
        if self.dice.once_in(4) {
            self.operator();
        }
        if self.dice.once_in(20) {
            let mode = if self.dice.once_in(6) {
                FailoverMode::Unspecified
            } else {
                FailoverMode::Restart
            };
            let domain = DOMAINS[self.dice.below(3)];
            self.opt(domain, mode);
        }
    }

    /// A VMM that replaces a killed one has a new lease file and a new storage client.
    fn forget_killed_vmms(&mut self) {
        let Some(leases) = &mut self.leases else { return };
        for (leased, host) in leases.hosts.iter_mut().zip(&self.hosts) {
            leased.files.retain(|uid, _| host.vmms.contains_key(uid));
        }
    }

    fn run_fence_jobs(&mut self, host: usize) {
        let Some(leases) = self.leases.as_mut().filter(|_| self.hosts[host].is_on) else { return };
        let mut reports = Vec::new();
        for job in self.hosts[host].desired.jobs() {
            let Some(Work::Fence(fence)) = &job.work else { continue };
            let is_due =
                self.dice.once_in(3) && leases.hosts[host].done_jobs.insert(job.id.clone());
            for old in
                (0..3).filter(|old| is_due && fence.nodes.iter().any(|node| node == NODES[*old]))
            {
                for (uid, vmm) in &self.hosts[old].vmms {
                    let file = leases.hosts[old].files.get_mut(uid);
                    let is_named = fence.volumes.iter().any(|volume| volume.uid == vmm.root_volume);
                    file.into_iter().for_each(|file| file.is_blocked |= is_named);
                }
            }
            let is_done = leases.hosts[host].done_jobs.contains(&job.id);
            let state = if is_done { JobState::Succeeded } else { JobState::Running };
            reports.push(ObservedJob {
                id: job.id.clone(),
                state: state.into(),
                ..Default::default()
            });
        }
        self.sim.jobs.insert(NODES[host].into(), reports);
    }

    /// Gives new VMMs their lease files, and lifts the leases of domains that have opted out.
    pub(super) fn follow_vmms(&mut self, index: usize) {
        let Some(leases) = &mut self.leases else { return };
        let (host, LeasedHost { files, clock_ms, .. }) =
            (&mut self.hosts[index], &mut leases.hosts[index]);
        // The agent kills a guest whose lease has expired if the domain migrates back to it.
        for one in
            host.desired.domains.values().filter(|one| matches!(one.role, Some(Role::Incoming(_))))
        {
            let is_expired = files.get(&one.uid).is_some_and(|file| file.deadline_ms < *clock_ms);
            if is_expired && host.vmms.get(&one.uid).is_some_and(|vmm| vmm.epoch < one.epoch) {
                host.vmms.remove(&one.uid);
            }
        }
        files.retain(|uid, _| host.vmms.contains_key(uid));
        for assignment in with_own_vmm(host) {
            let generation = assignment.lease_generation;
            let new = LeaseFile { deadline_ms: f64::NEG_INFINITY, generation, is_blocked: false };
            let file = files.entry(assignment.uid.clone()).or_insert(new);
            if generation == 0 {
                (file.deadline_ms, file.generation) = (f64::INFINITY, 0);
            }
        }
    }

    pub(super) fn forget_lease_requests(&mut self, host: usize) {
        self.leases.iter_mut().for_each(|leases| leases.hosts[host].requested_ms = None);
    }

    /// Completes a report as the agent does.
    pub(super) fn request_lease(&mut self, index: usize, report: &mut [ObservedDomain]) {
        let Some(leases) = &mut self.leases else { return };
        let (host, leased) = (&self.hosts[index], &mut leases.hosts[index]);
        leased.requested_ms = Some(leased.clock_ms);
        for domain in report {
            let assigned = host.desired.domains.get(&domain.uid);
            domain.lease_generation = match leased.files.get(&domain.uid) {
                Some(file) if host.vmms.contains_key(&domain.uid) => file.generation,
                _ => assigned.map_or(0, |one| one.lease_generation),
            };
        }
    }

    /// Answers the last report. The host has just received the current desired state.
    pub(super) fn grant_lease(&mut self, index: usize) {
        let Some(leases) = &mut self.leases else { return };
        let leased = &mut leases.hosts[index];
        let is_granted = may_grant(&self.sim.world(), &NodeId::trusted(NODES[index]));
        let Some(requested_ms) = leased.requested_ms.take().filter(|_| is_granted) else { return };
        for assignment in with_own_vmm(&self.hosts[index]).filter(|one| one.lease_generation != 0) {
            if let Some(file) = leased.files.get_mut(&assignment.uid) {
                file.deadline_ms = requested_ms + self.sim.settings.guest_lease_ms as f64;
                file.generation = assignment.lease_generation;
            }
        }
    }

    /// The uids of the host's guests that stand still.
    pub(super) fn paused(&self, host: usize) -> BTreeSet<String> {
        let Some(host) = self.leases.as_ref().map(|leases| &leases.hosts[host]) else {
            return BTreeSet::new();
        };
        let files =
            host.files.iter().filter(|(_, file)| host.clock_ms > file.deadline_ms + host.stop_ms);
        files.map(|(uid, _)| uid.clone()).collect()
    }

    pub(super) fn check_writers(&mut self) {
        let paused = [0, 1, 2].map(|host| self.paused(host));
        let Some(leases) = &mut self.leases else { return };
        let mut wrong = None;
        for (uid, id) in self.uids.iter().zip(DOMAINS) {
            let guest = |host: usize| {
                let vmm =
                    self.hosts[host].vmms.get(uid).filter(|vmm| vmm.state == VmmState::Running)?;
                Some((host, vmm.guest_boot, leases.hosts[host].files.get(uid)?.is_blocked))
            };
            let guests: Vec<_> = (0..3).filter_map(guest).collect();
            let Some((host, life, is_blocked)) =
                guests.iter().find(|(host, ..)| !paused[*host].contains(uid))
            else {
                continue;
            };
            let lives = leases.lives.entry(uid.clone()).or_default();
            if !lives.contains(life) {
                lives.push(*life);
            }
            // With a shortened wait, the run continues until it shows the worse consequence.
            let is_sound = self.sim.settings.fence_wait_ms == Settings::default().fence_wait_ms;
            if lives.last() != Some(life) || *is_blocked && is_sound {
                wrong = Some(format!(
                    "{id} runs on {}, after it was replaced or blocklisted",
                    NODES[*host]
                ));
            } else if is_sound
                && guests.iter().any(|(other, _, is_blocked)| other != host && !is_blocked)
            {
                wrong = Some(format!("{id} writes while its old node is not blocklisted"));
            }
        }
        if let Some(what) = wrong {
            self.fail(&what);
        }
    }
}

/// The assignments whose VMM runs under their epoch. The agent changes no other VMM's lease.
fn with_own_vmm(host: &Node) -> impl Iterator<Item = &Assignment> {
    let all = host.desired.domains.values();
    all.filter(|one| host.vmms.get(&one.uid).is_some_and(|vmm| vmm.epoch == one.epoch))
}

/// Returns the number of domains that were taken from a fenced or dead node.
fn run(number: u64, fence_wait_ms: Option<u64>) -> usize {
    let mut chaos = Chaos::with_failover(number, fence_wait_ms);
    (0..STEPS).for_each(|_| chaos.step());
    chaos.heal();
    chaos.sim.events().iter().filter(|reason| *reason == "FAILOVER_STARTED").count()
}

/// `DROVER_FAILOVER_SECONDS` runs new seeds for that long, from `DROVER_FAILOVER_SEED` on.
#[test]
#[ignore = "takes a minute"]
fn with_drifting_clocks_a_restarted_domain_never_runs_twice() {
    let first = number_from_env("DROVER_FAILOVER_SEED").unwrap_or(1);
    let until = number_from_env("DROVER_FAILOVER_SECONDS")
        .map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let (mut seeds, mut restarts) = (0, 0);
    while until.map_or(seeds < SEEDS, |until| seeds == 0 || Instant::now() < until) {
        restarts += run(first + seeds, None);
        seeds += 1;
    }
    println!("{seeds} seeds from {first}, {restarts} restarts");
    assert!(seeds < SEEDS || 2 * restarts as u64 >= seeds, "{restarts} restarts in {seeds} seeds");
}

/// Each of these once left a domain down, lost or leaked data, or migrated a domain back to its
/// paused copy.
#[test]
#[ignore = "takes over a minute"]
fn seeds_with_rare_orders_of_faults_pass() {
    for seed in [78, 134, 1005, 1032, 1110, 1233, 1374, 1387] {
        run(seed, None);
    }
}

#[test]
#[should_panic(expected = "runs on [\"a\", \"b\"]")]
fn a_wait_of_40_seconds_lets_a_domain_run_twice() {
    // Few seeds show it, and each takes seconds. The search begins with one that does.
    for number in (83..400).step_by(2) {
        run(number, Some(40_000));
    }
}
