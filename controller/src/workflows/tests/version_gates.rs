//! Each gated feature waits for all members, and then raises the cluster version just far enough.

use std::collections::BTreeMap;

use drover_proto::agent::v1::{ObservedDomain, ObservedPool, ObservedState};
use drover_proto::v1::{
    ClusterPolicy, Disk, DomainSpec, ExitReason, Firewall, ImageVisibility, Network,
    PlacementRules, Plan, Platform, PoolState, Role, Tenant, Webhook,
};
use drover_types::{
    DomainId, ImageId, NetworkId, NodeId, PlanId, Reason, TenantId, TokenId, WebhookId,
};

use super::harness::{Observe as _, SimCluster, new_domain};
use crate::model::{Collection, ImageRecord, MemberRecord, NodeRecord};
use crate::store::{Txn, View};
use crate::version::ClusterVersion::{
    self, Billing, ClusterManagement, HotAdd, Recovery, Security, XenPlatform,
};
use crate::workflows::billing::{admission, contract, external_id, plan, tenant};
use crate::workflows::domain::create::create_domain;
use crate::workflows::domain::hot_add::add_interface;
use crate::workflows::domain::update::{Fields, update_domain};
use crate::workflows::node::{orphans, policy, registry};
use crate::workflows::storage::image::{self, ImageAccess};
use crate::workflows::tokens::{self, NewToken};
use crate::workflows::{Context, Refusal, network, webhook};

/// A cluster at version 0 with the domain `vm` on node `a`.
fn cluster() -> SimCluster {
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.running("vm", "a");
    assert_eq!(sim.world().version(), ClusterVersion::Initial);
    sim
}

#[track_caller]
pub(super) fn assert_gate(
    mut sim: SimCluster,
    version: ClusterVersion,
    request: impl Fn(&Context<'_>, &View) -> Result<Txn, Refusal>,
) {
    let mut with_member_at = |version| {
        let member =
            MemberRecord { id: 2, storage_id: "disk".into(), version, ..Default::default() };
        assert!(sim.commit(&Txn::new().put(&member)));
        let view = sim.view();
        sim.with(|cx| Ok((request(cx, &view)?, ())))
    };
    let refused = with_member_at(version.number() - 1);
    std::assert_matches!(
        refused,
        Err(Refusal::Precondition { reason: Reason::ClusterVersion, .. })
    );
    with_member_at(ClusterVersion::LATEST.number() + 1).unwrap();
    assert_eq!(sim.world().version(), version);
}

#[test]
#[should_panic(expected = "NodeRecord.in_maintenance was written without the gate")]
fn the_harness_rejects_a_transaction_without_its_gate() {
    let mut sim = cluster();
    let node = NodeRecord { in_maintenance: true, ..sim.node("a") };
    sim.commit(&Txn::new().put(&node));
}

#[test]
fn domain_settings_are_gated_on_create_and_update() {
    let base = new_domain("new", None).spec;
    let firewall = Some(Firewall { bits_per_second: 1_000_000, ..Default::default() });
    for (version, spec) in [
        (
            ClusterManagement,
            DomainSpec { placement: Some(PlacementRules::default()), ..base.clone() },
        ),
        (Security, DomainSpec { firewall, ..base.clone() }),
        (XenPlatform, DomainSpec { platform: Platform::Xen.into(), ..base }),
    ] {
        let mut new = new_domain("new", None);
        new.spec = spec;
        assert_gate(cluster(), version, |cx, _| Ok(create_domain(cx, &new)?.txn));
        // The platform cannot be updated.
        if version != XenPlatform {
            let fields = Fields { placement: true, firewall: true, ..Default::default() };
            assert_gate(cluster(), version, |cx, _| {
                update_domain(cx, &DomainId::trusted("vm"), &new.spec, fields, "")
            });
        }
    }
}

#[test]
fn xen_disk_names_are_gated() {
    let mut sim = SimCluster::with_nodes(&["a"]);
    let pool = ObservedPool {
        id: "ssd".into(),
        size_bytes: 1 << 30,
        overcommit: 1.0,
        state: PoolState::Ready.into(),
        ..Default::default()
    };
    sim.pools.insert("a".into(), vec![pool]);
    sim.report("a", vec![]);
    let mut new = new_domain("new", None);
    new.spec.set_platform(Platform::Xen);
    new.spec.disks =
        vec![Disk { size_bytes: 1 << 20, xen_device: "xvda1".into(), ..Default::default() }];
    assert_gate(sim, ClusterVersion::XenDiskNames, |cx, _| Ok(create_domain(cx, &new)?.txn));
}

#[test]
fn node_labels_and_the_balance_policy_are_gated() {
    let labels = BTreeMap::from([("rack".into(), "1".into())]);
    assert_gate(cluster(), ClusterManagement, |cx, _| {
        registry::set_labels(cx, &NodeId::trusted("a"), &labels, "")
    });
    assert_gate(cluster(), ClusterManagement, |cx, _| {
        policy::set_policy(cx, &ClusterPolicy::default(), "")
    });
}

#[test]
fn each_machine_version_has_its_gate() {
    for (machine_version, version) in [
        (1, ClusterManagement),
        (2, ClusterVersion::MachineVersions),
        (3, HotAdd),
        (4, ClusterVersion::Imports),
    ] {
        let policy = ClusterPolicy { machine_version, ..Default::default() };
        assert_gate(cluster(), version, |cx, _| policy::set_policy(cx, &policy, ""));
    }
}

#[test]
fn the_mtu_of_a_network_is_gated() {
    let network = Network { mtu: 1450, ..Default::default() };
    assert_gate(cluster(), ClusterVersion::MachineVersions, |cx, _| {
        network::create(cx, &NetworkId::trusted("lan"), &network)
    });
}

#[test]
fn billing_data_is_gated() {
    assert_gate(cluster(), Billing, |cx, _| {
        Ok(tenant::create(cx, &TenantId::trusted("t"), &Tenant::default())?.0)
    });
    assert_gate(cluster(), Billing, |cx, _| {
        Ok(plan::create(cx, &PlanId::trusted("p"), &Plan::default())?.0)
    });
    assert_gate(cluster(), Billing, |cx, _| {
        Ok(contract::suspend(cx, &DomainId::trusted("vm"), "unpaid")?.0)
    });
    assert_gate(cluster(), Billing, |cx, view| {
        external_id::set(cx, view, (Collection::Domains, "vm"), "42")
    });
    let mut new = new_domain("new", None);
    new.external_id = "42".into();
    assert_gate(cluster(), Billing, |cx, _| admission::admit(cx, create_domain(cx, &new)?.txn));
    let token = NewToken {
        creator: String::new(),
        made_by: String::new(),
        may_order: false,
        id: TokenId::trusted("ci"),
        hash: "hash".into(),
        role: Role::Support,
        tenant: None,
        lifetime_ms: None,
        calls_per_second: 5,
    };
    assert_gate(cluster(), Billing, |cx, view| Ok(tokens::create(cx, view, &token)?.0));
}

#[test]
fn settings_and_the_identity_provider_are_gated() {
    use crate::workflows::{sessions, settings};
    let version = ClusterVersion::SelfService;
    assert_gate(cluster(), version, |cx, view| Ok(settings::update(cx, view, |_| {})));
    assert_gate(cluster(), version, |cx, view| {
        Ok(sessions::set_provider(cx, view, &Default::default()))
    });
}

#[test]
fn cpu_caps_and_added_interfaces_are_gated() {
    let upgraded = || {
        let mut sim = cluster();
        super::hot_add::register(&mut sim, "a");
        let stopped = sim.observed("vm", 1, ObservedState::Stopped);
        sim.report("a", vec![stopped.because(ExitReason::Shutdown, "")]);
        sim.settle();
        sim
    };
    let (mut new, id) = (new_domain("new", None), DomainId::trusted("vm"));
    new.spec.cpu_cap_percent = 50;
    let fields = Fields { cpu_cap: true, ..Default::default() };
    assert_gate(upgraded(), HotAdd, |cx, _| Ok(create_domain(cx, &new)?.txn));
    assert_gate(upgraded(), HotAdd, |cx, _| update_domain(cx, &id, &new.spec, fields, ""));
    assert_gate(upgraded(), HotAdd, |cx, _| Ok(add_interface(cx, &id, &Default::default())?.txn));
}

#[test]
fn image_visibility_is_gated() {
    let mut sim = cluster();
    sim.commit(&Txn::new().put(&ImageRecord { id: "debian".into(), ..Default::default() }));
    let access = ImageAccess { visibility: Some(ImageVisibility::Private), owner: None };
    assert_gate(sim, Recovery, |cx, _| {
        image::update(cx, &ImageId::trusted("debian"), &access, "", |_| {})
    });
}

#[test]
fn webhook_secret_rotation_is_gated() {
    let (mut sim, id) = (cluster(), WebhookId::trusted("hook"));
    let view = sim.view();
    sim.with(|cx| webhook::create(cx, &view, &id, &Webhook::default(), b"old")).unwrap();
    assert_gate(sim, Recovery, |cx, view| {
        webhook::update(cx, &webhook::known(view, &id)?, Webhook::default(), Some(b"new"))
    });
}

#[test]
fn adopting_an_orphan_is_gated_by_the_features_that_it_uses() {
    let previous = cluster();
    let mut assignment = previous.assignment("a", "vm").unwrap();
    assignment.spec.as_mut().unwrap().set_platform(Platform::Xen);
    let uid = assignment.uid.clone();
    let orphan = ObservedDomain {
        unassigned: true,
        assignment: Some(Box::new(assignment)),
        ..previous.observed("vm", 1, ObservedState::Running)
    };
    let mut sim = SimCluster::with_nodes(&["a"]);
    sim.report("a", vec![orphan]);
    assert_gate(sim, XenPlatform, |cx, view| {
        orphans::resolve(cx, view, &NodeId::trusted("a"), &uid, false)
    });
}
