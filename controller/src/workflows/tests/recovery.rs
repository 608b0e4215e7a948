//! A restore from a backup that is older than the nodes' state.

use drover_proto::agent::v1::assignment::Role;
use drover_proto::agent::v1::{ObservedDomain, ObservedSnapshot, ObservedState as S};
use drover_proto::v1::{
    DomainState, NetworkInterface, NodeState, PowerState, SnapshotState, VolumeState,
};
use drover_types::{DomainId, SnapshotId, VolumeId};

use super::hosts::{declare, falls_silent, readmit};
use super::lab::{Lab, new_domain, split};
use super::{copies, disks};
use crate::model::{SnapshotRecord, ip_addresses, is_out_of_service, tenant_of};
use crate::store::{State, Txn};
use crate::workflows::billing::contract;
use crate::workflows::{create_domain, delete_domain, snapshot, stop_domain, volumes};

const NODES: [&str; 2] = ["a", "b"];

/// The report of a node that has reached its desired state.
fn report(lab: &Lab, node: &str) -> Vec<ObservedDomain> {
    let reports = lab.desired(node).into_iter().map(|assignment| {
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

fn converge(lab: &mut Lab) {
    for _ in 0..3 {
        for node in NODES {
            lab.report(node, report(lab, node));
        }
        lab.settle();
    }
}

fn restore(lab: &mut Lab, backup: State, has_old_agents: bool) {
    converge(lab);
    let mut reports = NODES.map(|node| report(lab, node));
    for assignment in reports.iter_mut().flatten().flat_map(|report| &mut report.assignment) {
        assignment.recovery.take_if(|_| has_old_agents);
    }
    lab.load(crate::restore::prepare(backup));
    lab.pass_time(3_600_000);
    for (node, report) in NODES.into_iter().zip(reports) {
        lab.hello(node, "boot-1");
        lab.report_knowing(node, 0, report);
    }
    lab.settle();
    converge(lab);
    assert_eq!(lab.world().awaited().count(), 0);
}

fn order(lab: &mut Lab, id: &str, tenant: &str, address: &str) {
    let mut new = new_domain(id, Some("a"));
    new.spec.labels.insert("tenant".into(), tenant.into());
    new.spec.interfaces =
        vec![NetworkInterface { addresses: vec![address.into()], ..Default::default() }];
    new.external_id = format!("order of {address}");
    lab.with(|cx| create_domain(cx, &new).map(split)).unwrap();
    converge(lab);
}

fn delete(lab: &mut Lab, id: &str) {
    lab.with(|cx| delete_domain(cx, &DomainId::trusted(id), "", true).map(split)).unwrap();
    converge(lab);
}

fn count(lab: &Lab, reason: &str) -> usize {
    lab.events().iter().filter(|event| *event == reason).count()
}

#[test]
fn the_backups_contracts_stop_and_delete_nothing() {
    for has_old_agents in [false, true] {
        let mut lab = Lab::with_nodes(&NODES);
        let [kept, paid, abusive, ended] = ["kept", "paid", "abusive", "ended"].map(|id| {
            lab.create(id, "a").unwrap();
            DomainId::trusted(id)
        });
        lab.with(|cx| contract::terminate(cx, &kept, 25_000)).unwrap();
        lab.with(|cx| contract::terminate(cx, &ended, 25_000)).unwrap();
        lab.with(|cx| contract::suspend(cx, &paid, "overdue")).unwrap();
        converge(&mut lab);
        let backup = lab.state.clone();
        lab.with(|cx| contract::undo_termination(cx, &kept)).unwrap();
        lab.with(|cx| contract::unsuspend(cx, &paid)).unwrap();
        lab.with(|cx| contract::suspend(cx, &abusive, "spam")).unwrap();
        restore(&mut lab, backup, has_old_agents);

        let states = ["kept", "paid", "abusive", "ended"].map(|id| lab.domain(id).state());
        assert_eq!(
            states,
            [
                DomainState::Running,
                DomainState::Running,
                DomainState::Stopped,
                DomainState::Stopped
            ]
        );
        assert_eq!(is_out_of_service(&lab.domain("abusive")), !has_old_agents);
        assert_eq!(count(&lab, "CONTRACT_RECOVERED"), if has_old_agents { 2 } else { 3 });
        assert_eq!(count(&lab, "DELETION_ON_HOLD"), 1);
        lab.with(|cx| contract::terminate(cx, &ended, 0)).unwrap();
        converge(&mut lab);
        assert_eq!(lab.domain_count(), 3);
    }
}

#[test]
fn a_found_domain_keeps_its_tenant_address_and_external_id() {
    let mut lab = Lab::with_nodes(&NODES);
    order(&mut lab, "gone", "bob", "10.0.0.5");
    let backup = lab.state.clone();
    delete(&mut lab, "gone");
    order(&mut lab, "new", "bob", "10.0.0.5");
    restore(&mut lab, backup, false);
    let (gone, new) = (lab.domain("gone"), lab.domain("new"));
    assert_eq!((tenant_of(&new), new.external_id.as_str()), ("bob", "order of 10.0.0.5"));
    assert!(ip_addresses(&new).eq(["10.0.0.5"]));
    assert_eq!((gone.external_id.as_str(), gone.spec.unwrap().interfaces), ("", vec![]));
    assert_eq!((count(&lab, "RESOURCES_REASSIGNED"), count(&lab, "ADDRESS_CONFLICT")), (1, 0));
}

#[test]
fn a_volume_stays_with_the_domain_that_got_it_after_the_backup() {
    for is_deleted in [false, true] {
        let mut lab = copies::stopped();
        let backup = lab.state.clone();
        let (volume, new) = (VolumeId::trusted("vm-0"), DomainId::trusted("new"));
        order(&mut lab, "new", "bob", "10.0.0.5");
        lab.with(|cx| stop_domain(cx, &new, 0).map(split)).unwrap();
        converge(&mut lab);
        lab.with(|cx| Ok((volumes::detach_volume(cx, &volume, "")?, ()))).unwrap();
        let how = volumes::Attached::default();
        lab.with(|cx| Ok((volumes::attach_volume(cx, &volume, &new, &how, "")?, ()))).unwrap();
        if is_deleted {
            delete(&mut lab, "vm");
        }
        restore(&mut lab, backup, false);
        delete(&mut lab, "vm");
        assert_eq!((disks::volume(&lab).domain.as_str(), disks::garbage(&lab)), ("new", vec![]));
    }
}

#[test]
fn a_volume_that_was_detached_after_the_backup_keeps_its_tenant() {
    let mut lab = copies::stopped();
    let mut vm = lab.domain("vm");
    vm.spec.as_mut().unwrap().labels.insert("tenant".into(), "bob".into());
    assert!(lab.commit(&Txn::new().put(&vm)));
    let backup = lab.state.clone();
    lab.with(|cx| Ok((volumes::detach_volume(cx, &VolumeId::trusted("vm-0"), "")?, ()))).unwrap();
    restore(&mut lab, backup, false);
    let volume = disks::volume(&lab);
    assert_eq!([volume.domain, volume.node, volume.last_tenant], ["", "a", "bob"]);
}

#[test]
fn a_snapshot_that_was_being_taken_is_kept() {
    let mut lab = disks::running();
    let (id, vm) = (SnapshotId::trusted("one"), DomainId::trusted("vm"));
    lab.with(|cx| snapshot::create_snapshot(cx, &id, &vm).map(split)).unwrap();
    let backup = lab.state.clone();
    let row = |lab: &Lab| lab.view().get::<SnapshotRecord>("one").unwrap().value;
    let (uid, state) = (row(&lab).parts.remove(0).uid, SnapshotState::Ready.into());
    lab.snapshots.insert("a".into(), vec![ObservedSnapshot { uid, state, ..Default::default() }]);
    restore(&mut lab, backup, false);
    assert_eq!(row(&lab).state(), SnapshotState::Ready);
}

#[test]
fn a_node_that_was_readmitted_after_the_backup_keeps_its_guests() {
    for is_readmitted in [false, true] {
        let mut lab = Lab::with_nodes(&NODES);
        falls_silent(&mut lab, "a");
        declare(&mut lab, "a", true).unwrap();
        let backup = lab.state.clone();
        if is_readmitted {
            lab.hello("a", "boot-1");
            readmit(&mut lab, "a").unwrap();
            lab.settle();
            order(&mut lab, "new", "bob", "10.0.0.5");
        }
        restore(&mut lab, backup, false);
        assert_eq!(lab.node("a").state() == NodeState::Ready, is_readmitted);
        assert_eq!(lab.assignment("a", "new").is_some(), is_readmitted);
    }
}

#[test]
fn the_only_copy_on_a_node_that_died_after_the_backup_is_kept() {
    let mut lab = disks::running();
    let backup = lab.state.clone();
    falls_silent(&mut lab, "a");
    declare(&mut lab, "a", true).unwrap();
    lab.settle();
    restore(&mut lab, backup, false);
    assert_eq!((disks::volume(&lab).state(), disks::garbage(&lab)), (VolumeState::Failed, vec![]));
}

#[test]
fn a_node_that_joins_later_does_not_stop_the_guests_of_an_unreachable_one() {
    let mut lab = Lab::with_nodes(&NODES);
    lab.running("vm", "a");
    let backup = lab.state.clone();
    restore(&mut lab, backup, false);
    lab.forget_reports();
    lab.hello("c", "boot-1");
    lab.settle();
    assert!(!lab.node("c").awaited);
    assert_eq!(lab.domain("vm").desired_power(), PowerState::Running);
}
