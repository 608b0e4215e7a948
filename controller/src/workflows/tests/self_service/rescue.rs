//! The rescue system with a one-time password.

use drover_proto::agent::v1::ObservedDomain;
use drover_proto::v1::DiskLimits;

use super::*;
use crate::workflows::domain::reinstall::{Reinstall, reinstall_and_start};
use crate::workflows::domain::rescue::{
    RescueImage, end_rescue_and_start, enter_rescue, rescue_domain,
};

const HASH: &str = "$6$one-time";

fn enter(cluster: &mut Obedient, name: &str, hash: &str) -> Result<OperationRecord, Reason> {
    let image = image(name);
    cluster.begin(|cx, id| Ok(enter_rescue(cx, id, RescueImage::Chosen(&image), hash)?.accepted))
}

fn rescued(own: Option<CloudInit>) -> Obedient {
    let mut cluster = cluster();
    cluster.edit(|vm| {
        vm.spec.as_mut().unwrap().cloud_init = own;
        vm.password_hashes.insert("root".into(), "$6$own".into());
        vm.ignores_user_data_passwords = true;
    });
    let operation = enter(&mut cluster, "debian", HASH).unwrap();
    assert!(!format!("{:?}", cluster.assigned()).contains(HASH), "its own system still runs");
    cluster.assert_ends(&operation, SUCCEEDED);
    cluster
}

fn seed(cluster: &Obedient) -> Option<CloudInit> {
    cluster.assigned().spec.unwrap().cloud_init
}

#[track_caller]
fn assert_runs_its_own_system(cluster: &Obedient, own: Option<&CloudInit>) {
    let assigned = cluster.assigned();
    assert!(!assigned.rescue && !format!("{assigned:?}").contains(HASH), "{assigned:?}");
    assert_eq!((seed(cluster).as_ref(), cluster.vm().state()), (own, DomainState::Running));
    assert_eq!(cluster.volume_ids(), ["vm-0"]);
}

#[test]
fn the_password_and_the_keys_reach_only_the_rescue_system() {
    for own in [Some(own_seed()), None] {
        let mut cluster = rescued(own.clone());
        let (during, rescue_seed) = (cluster.assigned(), seed(&cluster).unwrap());
        assert!(during.rescue && during.password_hashes.is_empty());
        assert!(!during.ignores_user_data_passwords);
        assert!(rescue_seed.user_data.contains(HASH) && !rescue_seed.user_data.contains("mkfs"));
        let keys = own.clone().unwrap_or_default().ssh_authorized_keys;
        assert_eq!(rescue_seed.ssh_authorized_keys, keys);
        let parsed = drover_types::UserData::read(rescue_seed.user_data.as_bytes()).unwrap();
        assert!(parsed.parts().warnings(true).is_empty());

        cluster.run(end_rescue_and_start);
        assert_runs_its_own_system(&cluster, own.as_ref());
        let after = cluster.assigned();
        assert_eq!(
            (after.instance_id, &*after.password_hashes["root"]),
            (during.instance_id, "$6$own")
        );
        assert_eq!(cluster.begin(end_rescue_and_start), Err(Reason::NotRescued));

        cluster.stop();
        cluster.run(|cx, id| rescue_domain(cx, id, &image("debian")));
        assert_eq!(seed(&cluster), own, "a later rescue does not bring the password back");
    }
}

#[test]
fn a_second_rescue_replaces_the_disk_and_the_password() {
    let mut cluster = rescued(Some(own_seed()));
    let (old, generation) = (cluster.volume("vm-rescue"), cluster.vm().generation_id);
    let operation = enter(&mut cluster, "large", "$6$second").unwrap();
    cluster.assert_ends(&operation, SUCCEEDED);
    let (new, user_data) = (cluster.volume("vm-rescue"), seed(&cluster).unwrap().user_data);
    assert!(new.uid != old.uid && user_data.contains("$6$second") && !user_data.contains(HASH));
    assert_eq!((new.size_bytes, cluster.vm().generation_id), (16 * MIB, generation));
}

#[test]
fn an_unusable_image_does_not_stop_the_guest() {
    let mut cluster = cluster();
    let before = cluster.vm();
    for (name, why) in
        [("installer", Reason::InvalidField), ("none", Reason::NotFound), ("huge", Reason::NoRoom)]
    {
        assert_eq!(enter(&mut cluster, name, HASH), Err(why));
    }
    for default in ["", "images/none", "images/installer"].map(RescueImage::Default) {
        let refused = cluster.begin(|cx, id| Ok(enter_rescue(cx, id, default, HASH)?.accepted));
        assert_eq!(refused, Err(Reason::NoRescueImage));
    }
    assert_eq!(cluster.vm(), before);
}

#[test]
fn a_guest_runs_again_if_its_rescue_system_does_not() {
    for (state, why) in
        [(ObservedState::Starting, "VOLUME_FAILED"), (ObservedState::Failed, "START_FAILED")]
    {
        let mut cluster = cluster();
        let operation = enter(&mut cluster, "debian", HASH).unwrap();
        cluster.round();
        assert!(cluster.assigned().rescue);
        cluster.fail_new_volumes(state);
        cluster.assert_ends(&operation, (OperationState::Failed, why));
        assert_runs_its_own_system(&cluster, Some(&own_seed()));
    }
}

#[test]
fn a_reinstall_ends_the_rescue() {
    let mut cluster = rescued(Some(own_seed()));
    cluster.run(|cx, id| Ok(reinstall_and_start(cx, id, &Reinstall::default())?.accepted));
    assert_runs_its_own_system(&cluster, Some(&own_seed()));
}

#[test]
fn a_cluster_restore_does_not_adopt_the_seed_of_the_rescue_system() {
    for is_old_agent in [false, true] {
        let mut cluster = cluster();
        let backup = cluster.sim.state.clone();
        let operation = enter(&mut cluster, "debian", HASH).unwrap();
        cluster.assert_ends(&operation, SUCCEEDED);
        let mut assignment = cluster.assigned();
        assignment.recovery.as_mut().unwrap().rescue.take_if(|_| is_old_agent);
        let seen = cluster.sim.observed("vm", assignment.epoch, ObservedState::Running);
        let report = ObservedDomain { assignment: Some(Box::new(assignment)), ..seen };

        cluster.sim.load(crate::restore::prepare(backup));
        cluster.sim.pass_time(3_600_000);
        for (node, reports) in [("a", vec![report]), ("b", vec![])] {
            cluster.sim.hello(node, "boot-1");
            cluster.sim.report_knowing(node, 0, reports);
        }
        cluster.sim.settle();
        assert_eq!(seed(&cluster).unwrap().user_data.contains(HASH), !is_old_agent);
        cluster.run(end_rescue_and_start);
        assert_runs_its_own_system(&cluster, Some(&own_seed()));
    }
}

#[test]
fn a_rescue_disk_stays_within_the_size_and_limits_of_the_plan() {
    let mut cluster = cluster();
    let limits = Some(DiskLimits { requests_per_second: 100, ..DiskLimits::default() });
    cluster.edit(|vm| vm.spec.as_mut().unwrap().disks[0].limits = limits);
    let own = ImageRecord {
        id: "acme--large".into(),
        owner: "acme".into(),
        size_bytes: 16 * MIB,
        ..ImageRecord::default()
    };
    assert!(cluster.sim.commit(&Txn::new().put(&own)));
    let as_tenant = |cluster: &mut Obedient, name| {
        let image = image(name);
        cluster
            .begin(|cx, id| Ok(enter_rescue(cx, id, RescueImage::OfTenant(&image), HASH)?.accepted))
    };
    assert_eq!(as_tenant(&mut cluster, "acme--large"), Err(Reason::InvalidField));
    let operation = as_tenant(&mut cluster, "large").unwrap();
    cluster.assert_ends(&operation, SUCCEEDED);
    let disks = cluster.assigned().disks;
    assert_eq!(disks.iter().map(|disk| disk.limits).collect::<Vec<_>>(), [limits, limits]);
}
