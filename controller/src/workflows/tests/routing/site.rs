//! Nodes that install their routes one at a time, behind a model of the upstream router.
//!
//! After every action of an agent, a packet for each running guest is followed from the node that
//! the upstream router chooses. The test fails unless it reaches the guest.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{
    Assignment, Hello, JobState, MigrationProgress, MigrationRole, ObservedDomain, ObservedJob,
    ObservedState, Route, RoutePlace, TunnelEndpoint,
};
use drover_proto::v1::{Network, NetworkInterface, NetworkMode, PowerState, Routing, Upstream};
use drover_types::NodeId;

use super::super::harness::{Observe, SimCluster, hello, limits, new_domain, split};
use crate::model::{NetworkRecord, OperationRecord, has_routes, is_active};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::create::create_domain;
use crate::workflows::node::{dead, drain, registry};

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];
/// The quiet period of the network `net`.
pub(super) const FORWARD_SECONDS: u32 = 4;

pub(super) struct Site {
    pub(super) sim: SimCluster,
    /// The nodes whose agents act and report.
    pub(super) up: BTreeSet<&'static str>,
    /// The node to which the upstream router sends the subnets; empty with BGP and ON_LINK.
    pub(super) upstream: String,
    /// The result of the hook's calls.
    pub(super) hook: JobState,
    /// A failing call has moved the subnets nevertheless.
    pub(super) hook_moves_anyway: bool,
    /// The node and job id of each call, and when it began.
    pub(super) calls: Vec<(String, String, u64)>,
    /// Sources do not hand their guests over yet.
    pub(super) copies_slowly: bool,
    /// The error that each node reports.
    pub(super) errors: BTreeMap<&'static str, String>,
    /// The node on which each guest runs, by uid.
    guests: BTreeMap<String, String>,
    /// The routes in force on each node, each with the time since which it has been idle.
    routes: BTreeMap<String, Vec<(Route, u64)>>,
    /// The node that announced each domain last, by uid.
    last_answers: BTreeMap<String, &'static str>,
    /// The state of the generator that orders the agents' actions.
    pub(super) seed: u64,
}

impl Site {
    /// Three nodes, and the routed network `net`, whose subnets arrive at `a` if they arrive at one.
    pub(super) fn new(upstream: Upstream) -> Self {
        let mut sim = SimCluster::with_nodes(&NODES);
        sim.raise_version();
        let has_node = matches!(upstream, Upstream::Static | Upstream::Failover);
        let mut site = Self {
            sim,
            up: NODES.into(),
            upstream: if has_node { "a".into() } else { String::new() },
            hook: JobState::Succeeded,
            hook_moves_anyway: false,
            calls: Vec::new(),
            copies_slowly: false,
            errors: BTreeMap::new(),
            guests: BTreeMap::new(),
            routes: BTreeMap::new(),
            last_answers: BTreeMap::new(),
            seed: 0,
        };
        NODES.into_iter().for_each(|node| site.register(node, |_| {}));
        let routing = Routing {
            upstream: upstream.into(),
            node: if has_node { "nodes/a".into() } else { String::new() },
            forward_seconds: FORWARD_SECONDS,
            ..Routing::default()
        };
        let network = Network {
            subnet: "192.0.2.0/24".into(),
            bridge: "dvrouted".into(),
            mode: NetworkMode::Routed.into(),
            routing: Some(routing),
            ..Network::default()
        };
        site.add_network("net", network);
        site
    }

    /// Registers a current agent with an uplink and a hook, unless `change` takes them away.
    pub(super) fn register(&mut self, node: &str, change: impl FnOnce(&mut Hello)) {
        let address = format!("10.9.0.{}", node.as_bytes()[0]);
        let mut hello = Hello {
            network_version: 2,
            tunnel: Some(TunnelEndpoint { address, wireguard_key: "key".into() }),
            uplinks: vec!["eth0".into()],
            has_failover_hook: true,
            features: drover_proto::AGENT_FEATURES.map(String::from).into(),
            ..hello(node, "boot-1")
        };
        change(&mut hello);
        let id = NodeId::trusted(node);
        self.sim
            .with(|cx| Ok((registry::register(cx, &id, &hello)?.unwrap_or_default(), ())))
            .unwrap();
    }

    pub(super) fn add_network(&mut self, id: &str, network: Network) {
        let network = Some(Network { name: format!("networks/{id}"), ..network });
        let record = NetworkRecord { id: id.into(), network, ..NetworkRecord::default() };
        assert!(self.sim.commit(&Txn::new().put(&record)));
    }

    pub(super) fn network(&self) -> NetworkRecord {
        self.sim.view().get::<NetworkRecord>("net").unwrap().value
    }

    /// The stored `routing.node`.
    pub(super) fn subnets_node(&self) -> String {
        self.network().network.unwrap().routing.unwrap().node
    }

    pub(super) fn allow_forwarding(&mut self) {
        let mut record = self.network();
        record.network.as_mut().unwrap().routing.as_mut().unwrap().allow_forwarding = true;
        assert!(self.sim.commit(&Txn::new().put(&record)));
    }

    /// Creates a domain with the next address of `net`, and lets it start.
    pub(super) fn create(&mut self, id: &str, node: Option<&str>) -> Result<(), Refusal> {
        let addresses = vec![format!("192.0.2.{}", self.sim.domain_count() + 1)];
        let (network, bridge) = ("networks/net".into(), "dvrouted".into());
        self.create_with(
            id,
            node,
            NetworkInterface { network, bridge, addresses, ..Default::default() },
        )
    }

    pub(super) fn create_with(
        &mut self,
        id: &str,
        node: Option<&str>,
        nic: NetworkInterface,
    ) -> Result<(), Refusal> {
        let mut new = new_domain(id, node);
        new.spec.interfaces = vec![nic];
        self.sim.with(|cx| create_domain(cx, &new).map(split))?;
        // The guest is not expected to be reachable before all nodes have its routes.
        let uid = self.sim.domain(id).uid;
        self.up.clone().into_iter().for_each(|node| self.act(node));
        self.guests.insert(uid, self.sim.domain(id).node);
        self.wait(1);
        Ok(())
    }

    pub(super) fn drain(&mut self, node: &str) -> String {
        let id = NodeId::trusted(node);
        let begin =
            |cx: &Context<'_>| drain::begin_drain(cx, &id, &limits(), None, false).map(split);
        self.sim.with(begin).unwrap().id
    }

    /// Waits for an operation to end.
    pub(super) fn finish(&mut self, operation: &str) -> OperationRecord {
        self.until(|site| !is_active(&site.sim.operation(operation)));
        self.sim.operation(operation)
    }

    /// Stops a node's agent. Its routes stay in force.
    pub(super) fn lose(&mut self, node: &'static str) {
        self.up.remove(node);
        self.sim.observe(node, |seen| seen.connected = false);
        self.wait(16);
    }

    /// Declares a lost node dead. Traffic is lost until the cluster has reacted, and not checked.
    pub(super) fn declare_dead(&mut self, node: &str) {
        self.guests.clear();
        self.routes.remove(node);
        self.sim.with(|cx| Ok((dead::declare(cx, &NodeId::trusted(node), true)?, ()))).unwrap();
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.second());
    }

    pub(super) fn until(&mut self, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..120 {
            if is_done(self) {
                return;
            }
            self.second();
        }
        panic!("the condition did not occur within two minutes: {:?}", self.network());
    }

    /// Each agent acts once, in a random order.
    fn second(&mut self) {
        self.sim.pass_time(1000);
        let mut nodes = Vec::from_iter(self.up.clone());
        while !nodes.is_empty() {
            self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let node = nodes.remove(usize::try_from(self.seed >> 40).unwrap() % nodes.len());
            self.act(node);
            self.follow_packets();
            self.sim.settle();
        }
    }

    /// The agent applies its desired state and reports.
    fn act(&mut self, node: &'static str) {
        let (level, now_ms) = (self.sim.level(node), self.sim.now.mono_ms);
        let stored = self.routes.remove(node).unwrap_or_default();
        let since = |route: &Route| stored.iter().find(|(old, _)| old == route).map(|(_, at)| *at);
        let routes = level.routes.iter().map(|one| (one.clone(), since(one).unwrap_or(now_ms)));
        let routes: Vec<_> = routes.collect();
        let quiet = routes.iter().filter(|(route, since_ms)| {
            route.quiet_seconds != 0 && now_ms - since_ms >= u64::from(route.quiet_seconds) * 1000
        });
        let quiet = quiet.map(|(route, _)| route.domain_uid.clone()).collect();
        self.routes.insert(node.into(), routes);

        let mut jobs = Vec::new();
        for job in level.jobs {
            if self.calls.iter().all(|(_, id, _)| *id != job.id) {
                self.calls.push((node.into(), job.id.clone(), now_ms));
            }
            if self.hook == JobState::Succeeded || self.hook_moves_anyway {
                self.upstream = node.into();
            }
            let (state, error) = (self.hook.into(), "the token has expired".into());
            jobs.push(ObservedJob { id: job.id, state, error, ..ObservedJob::default() });
        }
        self.sim.jobs.insert(node.into(), jobs);
        let domains = level.domains.iter().map(|one| self.run(node, one)).collect();
        self.sim.report(node, domains);
        let error = self.errors.get(node).cloned().unwrap_or_default();
        self.sim.observe(node, |seen| (seen.quiet_domains, seen.routing_error) = (quiet, error));
    }

    fn run(&mut self, node: &str, one: &Assignment) -> ObservedDomain {
        use MigrationProgress as P;
        let id = one.name.trim_start_matches("domains/");
        let seen = |site: &Self, state| site.sim.observed(id, one.epoch, state);
        let is_here = self.guests.get(&one.uid).is_some_and(|at| at == node);
        match (&one.role, &one.outgoing) {
            (Some(Role::Incoming(incoming)), _) => {
                let (state, progress) = match is_here {
                    true => (ObservedState::Running, P::Succeeded),
                    false => (ObservedState::Incoming, P::Listening),
                };
                let id = &incoming.migration_id;
                seen(self, state).migrating(id, MigrationRole::Destination, progress)
            }
            (_, Some(outgoing)) => {
                let (state, progress) = match (is_here, outgoing.cancel, self.copies_slowly) {
                    (true, true, _) => (ObservedState::Running, P::Failed),
                    (true, false, true) => (ObservedState::Running, P::Copying),
                    (true, false, false) => {
                        let to = self.sim.domain(id).migration.unwrap().to;
                        self.guests.insert(one.uid.clone(), to);
                        (ObservedState::HandedOver, P::HandedOver)
                    }
                    (false, ..) => (ObservedState::HandedOver, P::Succeeded),
                };
                seen(self, state).migrating(&outgoing.migration_id, MigrationRole::Source, progress)
            }
            (Some(Role::Owner(owner)), None) if owner.power() == PowerState::Running => {
                seen(self, ObservedState::Running)
            }
            _ => {
                self.guests.remove(&one.uid);
                seen(self, ObservedState::Stopped)
            }
        }
    }

    /// The route that is in force.
    fn route(&self, node: &str, uid: &str) -> Option<&Route> {
        self.routes.get(node)?.iter().map(|(route, _)| route).find(|route| route.domain_uid == uid)
    }

    fn follow_packets(&mut self) {
        for (uid, guest) in self.guests.clone() {
            if !self.is_routed(&uid) {
                continue;
            }
            let entry = self.entry(&uid);
            let mut at = entry.clone();
            let arrives = (0..NODES.len()).any(|_| match self.route(&at, &uid) {
                Some(route) if at == guest => route.place() != RoutePlace::Remote,
                Some(route) => {
                    at = route.peer.clone();
                    false
                }
                None => false,
            });
            assert!(arrives, "no path from {entry} to {uid} on {guest}: {:#?}", self.routes);
            let used = self.routes.get_mut(&entry).into_iter().flatten();
            for (_, since_ms) in used.filter(|(route, _)| route.domain_uid == uid) {
                *since_ms = self.sim.now.mono_ms;
            }
        }
    }

    fn is_routed(&self, uid: &str) -> bool {
        let world = self.sim.world();
        world.domains.values().any(|row| row.value.uid == uid && has_routes(&row.value))
    }

    /// The node to which the upstream router sends the domain's packets.
    fn entry(&mut self, uid: &str) -> String {
        if !self.upstream.is_empty() {
            return self.upstream.clone();
        }
        let announced = NODES.into_iter().filter_map(|node| {
            let route = self.route(node, uid)?;
            let prefix = &route.prefixes[0];
            let rank = route.nat.as_ref().map_or(route.epoch, |_| prefix.held_since_seconds.into());
            (prefix.announce() != Upstream::Unspecified).then_some((rank, node))
        });
        let Some((_, node)) = announced.max() else {
            // With ON_LINK, the router's ARP cache still names the last node that answered.
            let upstream = self.network().network.unwrap().routing.unwrap().upstream();
            assert_eq!(upstream, Upstream::OnLink, "no node announces {uid}: {:#?}", self.routes);
            return self.last_answers[uid].into();
        };
        self.last_answers.insert(uid.into(), node);
        node.into()
    }
}
