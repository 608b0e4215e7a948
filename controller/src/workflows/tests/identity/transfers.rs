//! A buyer gets nothing of the seller's, and a copy no exceptions.

use drover_proto::v1::{
    Contract, DomainState, Firewall, FirewallAction, FirewallRule, Plan, ProviderRules,
    SourceCheck, Suspension, SuspensionCause,
};
use drover_types::PlanId;

use super::*;
use crate::model::{NodeRecord, content_of, tenant_in};
use crate::workflows::billing::{contract, plan};
use crate::workflows::domain::delete::delete_domain;
use crate::workflows::domain::media::insert_medium;
use crate::workflows::domain::rescue::{RescueImage, enter_rescue};
use crate::workflows::domain::stop::stop_domain;
use crate::workflows::domain::transfer::order_operations;
use crate::workflows::tests::obedient::{HOUR_MS, policy};

fn rule(action: FirewallAction, remote: Option<&str>) -> FirewallRule {
    let remotes = remote.map(str::to_owned).into_iter().collect();
    FirewallRule { action: action.into(), remotes, ..FirewallRule::default() }
}

/// `vm` has exceptions from its plan and its network's rules, and one restriction.
fn with_exceptions() -> Shop {
    let mut shop = Shop::new();
    shop.commit(&Txn::new().put(&NodeRecord { network_version: 2, ..shop.0.sim.node("a") }));
    let sold = Plan { name: "plans/p".into(), packets_per_second: Some(100), ..Plan::default() };
    shop.0.sim.with(|cx| plan::create(cx, &PlanId::trusted("p"), &sold)).unwrap();
    shop.edit(|vm| {
        let reverse_dns = [("192.0.2.1".to_owned(), "acme.example".to_owned())].into();
        let contract = Contract { plan: sold.name, plan_version: 1, reverse_dns, ..<_>::default() };
        vm.contract = Some(Box::new(contract));
        vm.password_hashes.insert("root".into(), "$6$acme".into());
        let spec = vm.spec.as_mut().unwrap();
        let rules = vec![rule(FirewallAction::Accept, None), rule(FirewallAction::Drop, None)];
        spec.provider_rules = Some(ProviderRules { rules });
        spec.firewall = Some(Firewall {
            source_check: SourceCheck::Off.into(),
            incoming: FirewallAction::Drop.into(),
            rules: vec![rule(FirewallAction::Accept, Some("198.51.100.7"))],
            ..Firewall::default()
        });
    });
    shop
}

#[track_caller]
fn assert_no_exceptions(spec: &DomainSpec) {
    let (own, firewall) = (spec.provider_rules.as_ref().unwrap(), spec.firewall.as_ref().unwrap());
    assert_eq!(own.rules, [rule(FirewallAction::Drop, None)]);
    assert_eq!((firewall.source_check(), firewall.packets_per_second), (SourceCheck::On, 100));
}

#[test]
fn a_transfer_leaves_nothing_of_the_seller() {
    let mut shop = with_exceptions();
    let [snapshot, _] = shop.save();
    let backup = shop.back_up();
    shop.add_image("iso", "", Firmware::Unspecified);
    shop.run(|cx| restore::attach_backup(cx, &backup, 0)).unwrap();
    shop.run(|cx| insert_medium(cx, &vm(), &ImageId::trusted("iso"), 1)).unwrap();
    let disk = shop.0.volume("vm-0");

    shop.transfer("bob").unwrap();
    shop.0.work();
    let (domain, spec, world) = (shop.vm(), shop.spec(), shop.0.sim.world());
    assert_no_exceptions(&spec);
    assert_eq!((spec.disks.len(), world.volumes.size(), shop.0.volume("vm-0")), (1, 1, disk));
    assert_eq!(spec.firewall.unwrap().incoming(), FirewallAction::Drop);
    assert_eq!((domain.state(), spec.cloud_init), (DomainState::Running, Some(<_>::default())));
    assert!(shop.0.sim.events().iter().any(|reason| reason == "REVERSE_DNS_CHANGED"));
    assert!(world.snapshots["s"].value.transferred);
    let text = format!("{domain:?} {:?}", world.snapshots["s"].value);
    assert!(!text.contains("acme") && !text.contains("198.51"), "{text}");

    assert_eq!(shop.run(|cx| restore::attach_backup(cx, &backup, 0)), Err(Reason::OwnerChanged));
    shop.reinstall(None, Reinstall { cloud_init: Some(seed("bob")), ..<_>::default() }).unwrap();
    shop.restore(&snapshot).unwrap();
    assert!(!format!("{:?}", shop.vm()).contains("acme"));
}

#[test]
fn a_transfer_waits_for_the_sellers_operations_and_rescue() {
    let mut shop = Shop::new();
    let image = ImageId::trusted("linux");
    let rescue = RescueImage::Chosen(&image);
    shop.begin(|cx| Ok(enter_rescue(cx, &vm(), rescue, "$6$acme")?.accepted)).unwrap();
    assert_eq!(shop.transfer("bob"), Err(Reason::OperationRunning));
    shop.0.work();
    assert_eq!(shop.transfer("bob"), Err(Reason::WrongState));
    shop.run(|cx| stop_domain(cx, &vm(), 0)).unwrap();
    shop.transfer("bob").unwrap();
    assert_eq!((shop.vm().rescue_image, shop.0.sim.world().volumes.size()), (String::new(), 1));
}

#[test]
fn the_first_tenant_gets_the_domain_as_the_provider_has_prepared_it() {
    let mut shop = with_exceptions();
    let before = shop.vm();
    shop.edit(|vm| vm.spec.as_mut().unwrap().labels.clear());
    shop.transfer("acme").unwrap();
    assert_eq!(shop.vm(), before);
}

#[test]
fn a_copy_gets_no_exceptions_but_a_recreated_domain_does() {
    let mut shop = with_exceptions();
    let backup = shop.back_up();
    let copy = RestoreAsDomain { new_identity: true, ..RestoreAsDomain::default() };
    assert_no_exceptions(&shop.recreate(&backup, &copy).unwrap().spec.unwrap());
    let same = shop.recreate(&backup, &RestoreAsDomain::default()).unwrap();
    assert_eq!(same.spec.unwrap().provider_rules, shop.spec().provider_rules);
    assert_eq!(same.contract, shop.vm().contract);
}

#[test]
fn the_buyers_first_backup_waits_for_its_scheduled_time() {
    let mut shop = Shop::new();
    shop.edit(|vm| vm.spec.as_mut().unwrap().backup = policy(24));
    shop.0.wait(24 * HOUR_MS);
    assert_eq!(shop.0.backups().len(), 1);
    shop.transfer("bob").unwrap();
    shop.0.wait(0);
    assert_eq!(shop.0.backups().len(), 1);
    shop.0.wait(24 * HOUR_MS);
    assert_eq!(tenant_in(content_of(&shop.0.backups().pop().unwrap())), "bob");
}

#[test]
fn a_named_plan_replaces_the_limits_of_the_backups_plan() {
    let mut shop = with_exceptions();
    shop.edit(|vm| vm.spec.as_mut().unwrap().firewall.as_mut().unwrap().packets_per_second = 100);
    let backup = shop.back_up();
    let free =
        Plan { name: "plans/free".into(), vcpus: 1, memory_bytes: 48 * MIB, ..Plan::default() };
    shop.0.sim.with(|cx| plan::create(cx, &PlanId::trusted("free"), &free)).unwrap();
    let how = RestoreAsDomain { plan: free.name, ..RestoreAsDomain::default() };
    let spec = shop.recreate(&backup, &how).unwrap().spec.unwrap();
    assert_eq!(spec.firewall.unwrap().packets_per_second, 0);
}

#[test]
fn restrictions_stay_without_the_reasons_that_the_seller_was_given() {
    let mut shop = with_exceptions();
    shop.run(|cx| stop_domain(cx, &vm(), 0)).unwrap();
    let suspension = Suspension { reason: "acme owes 7".into(), ..Suspension::default() };
    shop.edit(|vm| vm.contract.as_mut().unwrap().suspension = Some(suspension));
    shop.transfer("bob").unwrap();
    assert!(!shop.vm().contract.unwrap().suspension.unwrap().reason.contains("acme"));
}

#[test]
fn the_sellers_operations_precede_the_transfer_after_the_clock_went_back() {
    let mut shop = Shop::new();
    let stop = shop.begin(|cx| stop_domain(cx, &vm(), 0)).unwrap().id;
    shop.0.work();
    let ended_ms = shop.0.sim.operation(&stop).finish_clock_ms;
    let (view, transfer_clock_ms) = (shop.0.sim.view(), ended_ms - 500);
    let transferred = Txn::new().put(&DomainRecord { transfer_clock_ms, ..shop.vm() });
    shop.call(|cx| Ok(order_operations(cx, &view, transferred))).unwrap();
    assert_eq!(shop.vm().transfer_clock_ms, ended_ms);
    assert!(shop.0.sim.world().clock_ms > ended_ms);
}

#[test]
fn a_suspension_for_abuse_passes_to_every_domain_from_a_backup() {
    let mut shop = Shop::new();
    let earlier = shop.back_up();
    let is_held = |shop: &Shop, backup: &BackupId| {
        [false, true].map(|new_identity| {
            let how = RestoreAsDomain { new_identity, ..RestoreAsDomain::default() };
            let new = shop.recreate(backup, &how).unwrap();
            let cause = new.contract.as_ref().and_then(|it| Some(it.suspension.as_ref()?.cause()));
            assert_eq!(new.state() == DomainState::Stopped && new.resumes, cause.is_some());
            cause.inspect(|cause| assert_eq!(*cause, SuspensionCause::Abuse)).is_some()
        })
    };
    shop.call(|cx| Ok(contract::suspend(cx, &vm(), "unpaid")?.0)).unwrap();
    assert_eq!(is_held(&shop, &earlier), [false; 2]);

    let suspend = |shop: &mut Shop| {
        shop.call(|cx| Ok(contract::suspend_for_abuse(cx, &vm(), "spam")?.0)).unwrap();
        shop.0.work();
    };
    suspend(&mut shop);
    assert_eq!(is_held(&shop, &earlier), [true; 2]);
    let later = shop.back_up();
    shop.call(|cx| Ok(contract::lift(cx, &vm(), SuspensionCause::Abuse)?.0)).unwrap();
    assert_eq!([is_held(&shop, &earlier), is_held(&shop, &later)], [[false; 2], [true; 2]]);

    suspend(&mut shop);
    shop.run(|cx| delete_domain(cx, &vm(), "", true)).unwrap();
    assert_eq!(is_held(&shop, &earlier), [true; 2]);
}
