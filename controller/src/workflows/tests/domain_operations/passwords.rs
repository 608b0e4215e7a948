//! Passwords in the seed: resets without a guest agent, and reinstalls.

use drover_proto::v1::{Contract, Suspension};
use drover_types::Reason;

use super::*;
use crate::version::ClusterVersion;
use crate::workflows::domain::password;

const ORDER: &str = "#cloud-config\nchpasswd: {list: 'root:first'}\ntimezone: UTC\n";
const WITHOUT_PASSWORD: &str = "#cloud-config\ntimezone: UTC\n";

/// A domain with the order's user data, on a node with a current agent.
fn ordered(state: S) -> SimCluster {
    let mut sim = if state == S::Running { running() } else { stopped() };
    let mut domain = sim.domain("vm");
    domain.spec.as_mut().unwrap().cloud_init =
        Some(CloudInit { user_data: ORDER.into(), ..CloudInit::default() });
    assert!(sim.commit(&Txn::new().put(&domain)));
    let seen = ObservedDomain { supports_password_hashes: true, ..sim.observed("vm", 1, state) };
    report(&mut sim, seen);
    sim
}

/// Returns the id of the restart, if any.
fn reset(sim: &mut SimCluster, user: &str) -> Result<String, Refusal> {
    let response = sim.with(|cx| password::reset(cx, &DomainId::trusted("vm"), user, "second"))?;
    sim.settle();
    Ok(response.operation.replace("operations/", ""))
}

/// The user data and root's hash that the node receives.
fn seed(sim: &SimCluster) -> (String, Option<String>) {
    let mut assignment = sim.assignment("a", "vm").unwrap();
    (
        assignment.spec.unwrap().cloud_init.unwrap().user_data,
        assignment.password_hashes.remove("root"),
    )
}

#[test]
fn a_reset_restarts_the_same_instance_across_a_leader_change() {
    let mut sim = ordered(S::Running);
    let instance = sim.domain("vm").instance_id;
    let restart = reset(&mut sim, "root").unwrap();
    assert_eq!(
        (sim.domain("vm").state(), sim.world().version()),
        (DomainState::Stopping, ClusterVersion::Recovery)
    );
    sim.another_leader(0);
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(sim.domain("vm").state(), DomainState::Starting);
    assert_eq!(sim.operation(&restart).state(), OperationState::Running);
    says(&mut sim, S::Running, ExitReason::Unspecified);
    assert_eq!(sim.operation(&restart).state(), OperationState::Succeeded);
    assert_eq!((seed(&sim).1, sim.domain("vm").instance_id), (Some("second".into()), instance));
}

#[test]
fn a_domain_that_is_suspended_during_the_restart_stays_stopped() {
    let mut sim = ordered(S::Running);
    let restart = reset(&mut sim, "root").unwrap();
    let mut domain = sim.domain("vm");
    domain.contract =
        Some(Box::new(Contract { suspension: Some(Suspension::default()), ..Contract::default() }));
    assert!(sim.commit(&Txn::new().put(&domain)));
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(sim.operation(&restart).state(), OperationState::Failed);
    assert_eq!((sim.domain("vm").state(), sim.domain("vm").resumes), (DomainState::Stopped, true));
    std::assert_matches!(
        reset(&mut sim, "root"),
        Err(Refusal::Precondition { reason: Reason::Suspended, .. })
    );
}

#[test]
fn a_reset_that_cannot_work_is_refused() {
    let reason = |sim: &mut SimCluster| match reset(sim, "ann") {
        Err(Refusal::Precondition { reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    assert_eq!(reason(&mut running()), "NO_CLOUD_INIT");
    let mut sim = ordered(S::Stopped);
    for number in 0..16 {
        reset(&mut sim, &format!("user{number}")).unwrap();
    }
    assert_eq!(reason(&mut sim), "TOO_MANY_USERS");
    assert_eq!(reset(&mut sim, "root").unwrap(), "", "a stopped domain is not started");
    says(&mut sim, S::Stopped, ExitReason::Shutdown);
    assert_eq!(reason(&mut sim), "AGENT_TOO_OLD");
}

#[test]
fn a_reinstall_brings_back_no_earlier_password() {
    let given_again = Some(CloudInit { user_data: ORDER.into(), ..CloudInit::default() });
    let plain = Reinstall::default;
    for (reinstall, user_data, hash) in [
        (plain(), WITHOUT_PASSWORD, None),
        (
            Reinstall { root_password_hash: Some("third".into()), ..plain() },
            WITHOUT_PASSWORD,
            Some("third"),
        ),
        (Reinstall { cloud_init: given_again, ..plain() }, ORDER, None),
        // Restoring a backup does not count as a new installation.
        (Reinstall { keep_image: true, ..plain() }, ORDER, Some("second")),
    ] {
        let mut sim = ordered(S::Stopped);
        reset(&mut sim, "root").unwrap();
        ask(&mut sim, |cx, id| reinstall_domain(cx, id, &reinstall)).unwrap();
        assert_eq!(seed(&sim), (user_data.into(), hash.map(str::to_owned)), "{reinstall:?}");
    }
}

#[test]
fn the_guest_ignores_the_passwords_of_kept_user_data() {
    let given = |user_data: &str| {
        Some(CloudInit { host_name: "new".into(), user_data: user_data.into(), ..<_>::default() })
    };
    let plain = Reinstall::default;
    for (reinstall, ignores) in [
        (plain(), true),
        (Reinstall { cloud_init: given(""), ..plain() }, true),
        (Reinstall { cloud_init: given(ORDER), ..plain() }, false),
        (Reinstall { clear_user_data: true, ..plain() }, false),
        (Reinstall { keep_image: true, ..plain() }, false),
    ] {
        let mut sim = ordered(S::Stopped);
        ask(&mut sim, |cx, id| reinstall_domain(cx, id, &reinstall)).unwrap();
        let assignment = sim.assignment("a", "vm").unwrap();
        assert_eq!(assignment.ignores_user_data_passwords, ignores, "{reinstall:?}");
    }
}

#[test]
fn user_data_that_cloud_init_ignores_causes_a_warning() {
    for (user_data, reason) in [
        ("hello", "USER_DATA_IGNORED"),
        ("#cloud-config-archive\n- 'a: b: c'\n", "USER_DATA_INVALID"),
    ] {
        let mut sim = ordered(S::Stopped);
        let cloud_init = Some(CloudInit { user_data: user_data.into(), ..CloudInit::default() });
        let reinstall = Reinstall { cloud_init, ..Reinstall::default() };
        ask(&mut sim, |cx, id| reinstall_domain(cx, id, &reinstall)).unwrap();
        let operation = sim.operation(&sim.domain("vm").operation);
        assert_eq!(operation.warnings.len(), 1);
        assert!(sim.events().iter().any(|event| event == reason), "{:?}", sim.events());
    }
}

#[test]
fn a_change_by_the_guest_agent_removes_earlier_passwords_from_the_seed() {
    let mut sim = ordered(S::Stopped);
    reset(&mut sim, "root").unwrap();
    sim.with(|cx| Ok((password::forget_previous(cx, &DomainId::trusted("vm"), "root")?, ())))
        .unwrap();
    assert_eq!(seed(&sim), (WITHOUT_PASSWORD.into(), None));
}
