//! Faults in which the controllers lose data: all of it, or the rows of one domain.

use drover_fleet::node::Pool;
use drover_proto::agent::v1::{Hello, Welcome};
use drover_proto::v1::NetworkInterface;

use super::*;
use crate::model::{DomainRecord, MigrationStage};
use crate::workflows::base::ownership;
use crate::workflows::network::Addressing;
use crate::workflows::node::{cluster_identity, orphans};

/// Offers a host to a cluster; returns the identity that its agent would pin.
fn connect(sim: &mut SimCluster, name: &str, host: &Node) -> Result<String, Refusal> {
    let hello = Hello {
        cluster_uid: host.cluster_uid.clone(),
        has_domains: !host.records.is_empty(),
        ..hello(name, "boot")
    };
    let (view, node) = (sim.view(), NodeId::trusted(name));
    Ok(sim.with(|cx| cluster_identity::admit(cx, &view, &node, &hello, false))?.uid)
}

fn new_host() -> Node {
    Node::new(NodeSpec::new("any", 1, MIB))
}

impl Chaos {
    pub(super) fn pin_cluster(&mut self, host: usize) {
        let cluster_uid = connect(&mut self.sim, NODES[host], &self.hosts[host]).unwrap();
        self.hosts[host].begin_session(&Welcome { cluster_uid, ..Welcome::default() });
    }

    pub(super) fn release_unassigned(&mut self, host: usize) {
        let (sim, node) = (&self.sim, NodeId::trusted(NODES[host]));
        for uid in orphans::classify(&sim.world(), &sim.view(), &sim.observed, &node).released {
            self.hosts[host].release(&uid);
        }
    }

    /// The agent reaches a controller that was started on an empty data directory.
    pub(super) fn meet_empty_controller(&self, host: usize) {
        let (name, host) = (NODES[host], &self.hosts[host]);
        if !host.cluster_uid.is_empty() && connect(&mut SimCluster::new(), name, host).is_ok() {
            self.fail(&format!("an empty cluster has taken over {name}"));
        }
    }

    /// The rows of a running domain are lost, as after a rolled-back disk. Its guest runs on
    /// through restarts of agents, until the operator adopts or deletes it.
    pub(super) fn lose_a_record(&mut self) {
        let mut new = new_domain("forgotten", Some("c"));
        new.spec.disks = vec![Disk { size_bytes: MIB, ..Disk::default() }];
        let nic = NetworkInterface {
            mac: "52:54:00:00:00:01".into(),
            addresses: vec!["10.0.0.5".into()],
            ..NetworkInterface::default()
        };
        new.spec.interfaces = vec![nic.clone()];
        let node = NodeId::trusted("c");
        self.sim.with(|cx| registry::set_cordon(cx, &node, false)).unwrap();
        self.sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
        self.run_until("it starts", |chaos| {
            chaos.sim.domain("forgotten").state() == DomainState::Running
        });
        let uid = self.sim.domain("forgotten").uid;
        let reserved = self.sim.cluster_view().nodes[&node].reserved;
        let Vmm { guest_boot: life, root_volume: volume, .. } = self.hosts[2].vmms[&uid].clone();
        let guest = |chaos: &Self| chaos.hosts[2].vmms.get(&uid).map(|vmm| vmm.guest_boot);

        assert!(self.sim.commit(
            &Txn::new().delete::<DomainRecord>("forgotten").delete::<VolumeRecord>("forgotten-0")
        ));
        for _ in 0..=self.dice.below(2) {
            self.hosts[self.dice.below(3)].restart_agent();
            self.sim.another_leader(0);
            self.sim.forget_reports();
            self.sessions = vec![None; 3];
            self.run_until("it is reported", |chaos| {
                chaos.sim.observed.domain("c", &uid).is_some_and(|domain| domain.unassigned)
            });
            (0..3).for_each(|_| self.step());
            assert_eq!(guest(self), Some(life), "seed {}: the orphan was stopped", self.seed);
        }

        assert_eq!(self.sim.cluster_view().nodes[&node].reserved, reserved);
        let world = self.sim.world();
        for mut other in [
            NetworkInterface { mac: String::new(), ..nic.clone() },
            NetworkInterface { addresses: Vec::new(), ..nic },
        ] {
            let taken = Addressing::new(&self.sim.context(&world)).interface("nic", &mut other);
            assert!(taken.unwrap_err().to_string().contains("an orphan has"));
        }

        let others = self.sim.domain_count();
        let (view, discard) = (self.sim.view(), self.dice.once_in(2));
        self.sim.with(|cx| Ok((orphans::resolve(cx, &view, &node, &uid, discard)?, ()))).unwrap();
        self.run_until("it is resolved", |chaos| match discard {
            true => chaos.sim.domain_count() == others && !chaos.hosts[2].has_volume(&volume),
            false => chaos.sim.domain("forgotten").state() == DomainState::Running,
        });
        assert_eq!(guest(self), (!discard).then_some(life), "seed {}", self.seed);
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..60 {
            self.step();
            if is_done(self) {
                return;
            }
        }
        self.fail(&format!("the forgotten domain: waited in vain until {what}"));
    }
}

#[test]
fn a_cluster_restored_from_a_backup_without_identity_accepts_pinned_agents() {
    let restored = crate::model::ClusterRecord { restored: true, ..Default::default() };
    let mut pinned = new_host();
    pinned.cluster_uid = "pinned after the backup".into();
    for backup_has_identity in [false, true] {
        let mut sim = SimCluster::with_nodes(&["a", "b"]);
        if backup_has_identity {
            connect(&mut sim, "b", &new_host()).unwrap();
        }
        sim.raise_version();
        assert!(sim.commit(&Txn::new().put(&restored)));
        let uid = connect(&mut sim, "b", &new_host()).unwrap();
        assert_eq!(connect(&mut sim, "a", &pinned).ok(), (!backup_has_identity).then_some(uid));
        let mut foreign = new_host();
        foreign.cluster_uid = "a third cluster".into();
        assert!(connect(&mut sim, "c", &foreign).is_err());
    }
}

#[test]
fn a_guest_and_its_disk_survive_a_lost_migration() {
    let mut chaos = Chaos::new(1);
    chaos.heal();
    // The rows place it on `b`, as before a migration to `a`.
    let mut domain = chaos.sim.domain("one");
    let Vmm { guest_boot: life, root_volume: volume, .. } =
        chaos.hosts[0].vmms[&domain.uid].clone();
    ownership::assign(&mut domain, &NodeId::trusted("b"));
    assert!(chaos.sim.commit(&Txn::new().put(&domain)));
    chaos.sessions = vec![None; 3];
    (0..20).for_each(|_| chaos.step());
    let (view, node) = (chaos.sim.view(), NodeId::trusted("a"));
    chaos.sim.with(|cx| Ok((orphans::resolve(cx, &view, &node, &domain.uid, false)?, ()))).unwrap();
    chaos.heal();
    assert_eq!(chaos.sim.domain("one").node, "a");
    assert_eq!(chaos.hosts[0].vmms[&domain.uid].guest_boot, life);
    assert!(chaos.hosts[0].has_volume(&volume));
}

/// `two` is handed over from `b` to `c`, which is then declared dead. No node can take the domain.
/// Returns the uid of its volume.
fn lose_the_destination() -> (Chaos, String) {
    let mut chaos = Chaos::new(1);
    chaos.heal();
    let volume = chaos.sim.view().get::<VolumeRecord>("two-0").unwrap().value.uid;
    let (id, c) = (DomainId::trusted("two"), NodeId::trusted("c"));
    chaos.sim.with(|cx| migrate_domain(cx, &id, Some(&c), &limits()).map(split)).unwrap();
    chaos.run_until("it is copied", |chaos| chaos.sim.observed.holds("c", &volume));
    let mut domain = chaos.sim.domain("two");
    domain.migration.as_mut().unwrap().set_stage(MigrationStage::HandedOver);
    assert!(chaos.sim.commit(&Txn::new().put(&domain)));
    for node in ["a", "b"] {
        chaos.sim.with(|cx| registry::set_cordon(cx, &NodeId::trusted(node), true)).unwrap();
    }
    chaos.hosts[1..].iter_mut().for_each(Node::power_off);
    (0..20).for_each(|_| chaos.step());
    chaos.sim.with(|cx| Ok((dead::declare(cx, &c, true)?, ()))).unwrap();
    chaos.run_until("it has left b", |chaos| chaos.sim.domain("two").left_on == ["b"]);
    chaos.hosts[1].power_on();
    (0..20).for_each(|_| chaos.step());
    (chaos, volume)
}

#[test]
fn the_last_report_of_a_dead_node_does_not_make_another_copy_garbage() {
    let (chaos, volume) = lose_the_destination();
    assert!(chaos.hosts[1].has_volume(&volume));
}

#[test]
fn a_domain_does_not_return_to_a_node_that_reports_its_disk_as_missing() {
    let (mut chaos, volume) = lose_the_destination();
    let lost = crate::model::garbage("b", ("ssd", ""), &volume, "");
    assert!(chaos.sim.commit(&Txn::new().put(&lost)));
    chaos.run_until("b has lost its copy", |chaos| chaos.sim.world().garbage.is_empty());
    chaos.sim.with(|cx| registry::set_cordon(cx, &NodeId::trusted("b"), false)).unwrap();
    chaos.run_until("b reports it", |chaos| chaos.sim.observed.volume("b", &volume).is_some());
    chaos.readmit(1);
    (0..20).for_each(|_| chaos.step());
    chaos.heal();
    assert!(chaos.sim.domain("two").node == "c" && chaos.hosts[2].has_volume(&volume));
}

/// As above, but `b` is declared dead too, and the domain waits on `a`. Both have a copy of its disk.
fn lose_both_ends() -> (Chaos, String) {
    let (mut chaos, volume) = lose_the_destination();
    chaos.hosts[1].power_off();
    (0..20).for_each(|_| chaos.step());
    chaos.sim.with(|cx| Ok((dead::declare(cx, &NodeId::trusted("b"), true)?, ()))).unwrap();
    chaos.sim.with(|cx| registry::set_cordon(cx, &NodeId::trusted("a"), false)).unwrap();
    chaos.run_until("it has left both", |chaos| chaos.sim.domain("two").left_on == ["b", "c"]);
    (chaos, volume)
}

impl Chaos {
    /// Returns the pool as it was.
    fn empty_the_pool(&mut self, host: usize) -> Pool {
        let pool = self.hosts[host].pools.get_mut("ssd").unwrap();
        let empty = Pool::new(pool.spec.clone());
        std::mem::replace(pool, empty)
    }

    fn bring_back(&mut self, host: usize) {
        self.hosts[host].power_on();
        (0..20).for_each(|_| self.step());
        self.readmit(host);
        (0..20).for_each(|_| self.step());
    }
}

#[test]
fn a_domain_returns_only_to_its_newest_disk() {
    let (mut chaos, volume) = lose_both_ends();
    chaos.bring_back(1);
    assert_eq!(chaos.sim.domain("two").node, "a");
    assert!(chaos.hosts[1].has_volume(&volume));
    chaos.bring_back(2);
    assert!(chaos.sim.domain("two").node == "c" && chaos.hosts[2].has_volume(&volume));
    assert!(!chaos.hosts[1].has_volume(&volume));
}

#[test]
fn a_domain_returns_to_an_older_disk_once_the_newest_is_known_to_be_gone() {
    let (mut chaos, volume) = lose_both_ends();
    chaos.bring_back(1);
    chaos.empty_the_pool(2);
    chaos.bring_back(2);
    assert_eq!(chaos.sim.domain("two").left_on, ["b"]);
    chaos.bring_back(1);
    assert!(chaos.sim.domain("two").node == "b" && chaos.hosts[1].has_volume(&volume));
}

#[test]
fn a_failed_pool_does_not_count_as_empty() {
    let (mut chaos, volume) = lose_both_ends();
    let pool = chaos.empty_the_pool(2);
    chaos.sim.pools.get_mut("c").unwrap()[0].set_state(PoolState::Failed);
    chaos.bring_back(2);
    chaos.bring_back(1);
    assert_eq!(chaos.sim.domain("two").node, "a");
    chaos.hosts[2].pools.insert("ssd".into(), pool);
    chaos.sim.pools.get_mut("c").unwrap()[0].set_state(PoolState::Ready);
    chaos.bring_back(2);
    assert!(chaos.sim.domain("two").node == "c" && chaos.hosts[2].has_volume(&volume));
}
