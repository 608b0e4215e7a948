//! A restore from a backup that is older than the nodes' state.

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{ObservedDomain, ObservedSnapshot, ObservedState as S};
use drover_proto::v1::{
    DomainState, NetworkInterface, NodeState, PowerState, SnapshotState, VolumeState,
};
use drover_types::{DomainId, SnapshotId, VolumeId};

use super::harness::{SimCluster, new_domain, split};
use super::node_management::{declare, falls_silent, readmit};
use super::{cold_migrations, disks};
use crate::model::{SnapshotRecord, ip_addresses, is_out_of_service, tenant_of};
use crate::store::{State, Txn};
use crate::workflows::billing::contract;
use crate::workflows::domain::attach::{AttachOptions, attach_volume, detach_volume};
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::snapshot;
use crate::workflows::domain::stop::stop_domain;

const NODES: [&str; 2] = ["a", "b"];

/// The report of a node that has reached its desired state.
fn report(sim: &SimCluster, node: &str) -> Vec<ObservedDomain> {
    let reports = sim.desired(node).into_iter().map(|assignment| {
        let runs = matches!(&assignment.role, Some(Role::Owner(owner)) if owner.power() == PowerState::Running);
        ObservedDomain {
            uid: assignment.uid.clone(),
            name: assignment.name.clone(),
            epoch: assignment.epoch,
            state: if runs { S::Running } else { S::Stopped }.into(),
            assignment: Some(Box::new(assignment)),
            ..ObservedDomain::default()
        }
    });
    reports.collect()
}

pub(super) fn converge(sim: &mut SimCluster) {
    for _ in 0..3 {
        for node in NODES {
            sim.report(node, report(sim, node));
        }
        sim.settle();
    }
}

pub(super) fn restore(sim: &mut SimCluster, backup: State, has_old_agents: bool) {
    converge(sim);
    let mut reports = NODES.map(|node| report(sim, node));
    for assignment in reports.iter_mut().flatten().flat_map(|report| &mut report.assignment) {
        assignment.recovery.take_if(|_| has_old_agents);
    }
    sim.load(crate::restore::prepare(backup));
    sim.pass_time(3_600_000);
    for (node, report) in NODES.into_iter().zip(reports) {
        sim.hello(node, "boot-1");
        sim.report_knowing(node, 0, report);
    }
    sim.settle();
    converge(sim);
    assert_eq!(sim.world().awaited().count(), 0);
}

fn order(sim: &mut SimCluster, id: &str, tenant: &str, address: &str) {
    let mut new = new_domain(id, Some("a"));
    new.spec.labels.insert("tenant".into(), tenant.into());
    new.spec.interfaces =
        vec![NetworkInterface { addresses: vec![address.into()], ..Default::default() }];
    new.external_id = format!("order of {address}");
    sim.raise_version();
    sim.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    converge(sim);
}

pub(super) fn delete(sim: &mut SimCluster, id: &str) {
    sim.with(|cx| delete_domain(cx, &DomainId::trusted(id), "", true).map(split)).unwrap();
    converge(sim);
}

fn count(sim: &SimCluster, reason: &str) -> usize {
    sim.events().iter().filter(|event| *event == reason).count()
}

#[test]
fn the_backups_contracts_stop_and_delete_nothing() {
    for has_old_agents in [false, true] {
        let mut sim = SimCluster::with_nodes(&NODES);
        let [kept, paid, abusive, ended] = ["kept", "paid", "abusive", "ended"].map(|id| {
            sim.create(id, "a").unwrap();
            DomainId::trusted(id)
        });
        sim.with(|cx| contract::terminate(cx, &kept, 25_000)).unwrap();
        sim.with(|cx| contract::terminate(cx, &ended, 25_000)).unwrap();
        sim.with(|cx| contract::suspend(cx, &paid, "overdue")).unwrap();
        converge(&mut sim);
        let backup = sim.state.clone();
        sim.with(|cx| contract::undo_termination(cx, &kept)).unwrap();
        sim.with(|cx| contract::unsuspend(cx, &paid)).unwrap();
        sim.with(|cx| contract::suspend(cx, &abusive, "spam")).unwrap();
        restore(&mut sim, backup, has_old_agents);

        let states = ["kept", "paid", "abusive", "ended"].map(|id| sim.domain(id).state());
        assert_eq!(
            states,
            [
                DomainState::Running,
                DomainState::Running,
                DomainState::Stopped,
                DomainState::Stopped
            ]
        );
        assert_eq!(is_out_of_service(&sim.domain("abusive")), !has_old_agents);
        assert_eq!(count(&sim, "CONTRACT_RECOVERED"), if has_old_agents { 2 } else { 3 });
        assert_eq!(count(&sim, "DELETION_ON_HOLD"), 1);
        sim.with(|cx| contract::terminate(cx, &ended, 0)).unwrap();
        converge(&mut sim);
        assert_eq!(sim.domain_count(), 3);
    }
}

#[test]
fn a_found_domain_keeps_its_tenant_address_and_external_id() {
    let mut sim = SimCluster::with_nodes(&NODES);
    order(&mut sim, "gone", "bob", "10.0.0.5");
    let backup = sim.state.clone();
    delete(&mut sim, "gone");
    order(&mut sim, "new", "bob", "10.0.0.5");
    restore(&mut sim, backup, false);
    let (gone, new) = (sim.domain("gone"), sim.domain("new"));
    assert_eq!((tenant_of(&new), new.external_id.as_str()), ("bob", "order of 10.0.0.5"));
    assert!(ip_addresses(&new).eq(["10.0.0.5"]));
    assert_eq!((gone.external_id.as_str(), gone.spec.unwrap().interfaces), ("", vec![]));
    assert_eq!((count(&sim, "RESOURCES_REASSIGNED"), count(&sim, "ADDRESS_CONFLICT")), (1, 0));
}

#[test]
fn a_volume_stays_with_the_domain_that_got_it_after_the_backup() {
    for is_deleted in [false, true] {
        let mut sim = cold_migrations::stopped();
        let backup = sim.state.clone();
        let (volume, new) = (VolumeId::trusted("vm-0"), DomainId::trusted("new"));
        order(&mut sim, "new", "bob", "10.0.0.5");
        sim.with(|cx| stop_domain(cx, &new, 0).map(split)).unwrap();
        converge(&mut sim);
        sim.with(|cx| Ok((detach_volume(cx, &volume, "")?, ()))).unwrap();
        let how = AttachOptions::default();
        sim.with(|cx| Ok((attach_volume(cx, &volume, &new, &how, "")?, ()))).unwrap();
        if is_deleted {
            delete(&mut sim, "vm");
        }
        restore(&mut sim, backup, false);
        delete(&mut sim, "vm");
        assert_eq!((disks::volume(&sim).domain.as_str(), disks::garbage(&sim)), ("new", vec![]));
    }
}

#[test]
fn a_volume_that_was_detached_after_the_backup_keeps_its_tenant() {
    let mut sim = cold_migrations::stopped();
    let mut vm = sim.domain("vm");
    vm.spec.as_mut().unwrap().labels.insert("tenant".into(), "bob".into());
    assert!(sim.commit(&Txn::new().put(&vm)));
    let backup = sim.state.clone();
    sim.with(|cx| Ok((detach_volume(cx, &VolumeId::trusted("vm-0"), "")?, ()))).unwrap();
    restore(&mut sim, backup, false);
    let volume = disks::volume(&sim);
    assert_eq!([volume.domain, volume.node, volume.last_tenant], ["", "a", "bob"]);
}

#[test]
fn a_snapshot_that_was_being_taken_is_kept() {
    let mut sim = disks::running();
    let (id, vm) = (SnapshotId::trusted("one"), DomainId::trusted("vm"));
    sim.with(|cx| snapshot::create_snapshot(cx, &id, &vm).map(split)).unwrap();
    let backup = sim.state.clone();
    let row = |sim: &SimCluster| sim.view().get::<SnapshotRecord>("one").unwrap().value;
    let (uid, state) = (row(&sim).parts.remove(0).uid, SnapshotState::Ready.into());
    sim.snapshots.insert("a".into(), vec![ObservedSnapshot { uid, state, ..Default::default() }]);
    restore(&mut sim, backup, false);
    assert_eq!(row(&sim).state(), SnapshotState::Ready);
}

#[test]
fn a_node_that_was_readmitted_after_the_backup_keeps_its_guests() {
    for is_readmitted in [false, true] {
        let mut sim = SimCluster::with_nodes(&NODES);
        falls_silent(&mut sim, "a");
        declare(&mut sim, "a", true).unwrap();
        let backup = sim.state.clone();
        if is_readmitted {
            sim.hello("a", "boot-1");
            readmit(&mut sim, "a").unwrap();
            sim.settle();
            order(&mut sim, "new", "bob", "10.0.0.5");
        }
        restore(&mut sim, backup, false);
        assert_eq!(sim.node("a").state() == NodeState::Ready, is_readmitted);
        assert_eq!(sim.assignment("a", "new").is_some(), is_readmitted);
    }
}

#[test]
fn the_only_copy_on_a_node_that_died_after_the_backup_is_kept() {
    let mut sim = disks::running();
    let backup = sim.state.clone();
    falls_silent(&mut sim, "a");
    declare(&mut sim, "a", true).unwrap();
    sim.settle();
    restore(&mut sim, backup, false);
    assert_eq!((disks::volume(&sim).state(), disks::garbage(&sim)), (VolumeState::Failed, vec![]));
}

#[test]
fn a_node_that_joins_later_does_not_stop_the_guests_of_an_unreachable_one() {
    let mut sim = SimCluster::with_nodes(&NODES);
    sim.running("vm", "a");
    let backup = sim.state.clone();
    restore(&mut sim, backup, false);
    sim.forget_reports();
    sim.hello("c", "boot-1");
    sim.settle();
    assert!(!sim.node("c").awaited);
    assert_eq!(sim.domain("vm").desired_power(), PowerState::Running);
}

#[test]
fn shared_firewalls_stay_separate_unless_no_one_has_stored_them() {
    use drover_proto::v1::{FirewallAction, SharedFirewall};

    for (is_in_backup, has_old_agents) in [(true, false), (false, false), (false, true)] {
        let own = if has_old_agents { FirewallAction::Drop } else { FirewallAction::Unspecified };
        let mut sim = SimCluster::with_nodes(&NODES);
        order(&mut sim, "vm", "acme", "10.0.0.1");
        let earlier = State::from(sim.view());
        let firewall =
            Some(SharedFirewall { label_selectors: vec!["!open".into()], ..Default::default() });
        let row = crate::model::SharedFirewallRecord {
            id: "acme--web".into(),
            firewall,
            ..Default::default()
        };
        assert!(sim.commit(&crate::store::Txn::new().put(&row)));
        let backup = if is_in_backup { sim.view().into() } else { earlier };
        restore(&mut sim, backup, has_old_agents);
        let specs = [sim.domain("vm").spec, sim.assignment("a", "vm").unwrap().spec];
        let actions = specs.map(|spec| spec.unwrap().firewall.unwrap_or_default().incoming());
        assert_eq!(actions, [own, FirewallAction::Drop]);
    }
}
