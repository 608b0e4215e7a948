//! Passwords in the seed: resets without a guest agent, and reinstalls.

use drover_proto::v1::{Contract, Suspension};

use super::*;
use crate::workflows::password;

const ORDER: &str = "#cloud-config\nchpasswd: {list: 'root:first'}\ntimezone: UTC\n";
const WITHOUT_PASSWORD: &str = "#cloud-config\ntimezone: UTC\n";

/// A domain with the order's user data, on a node with a current agent.
fn ordered(state: S) -> Lab {
    let mut lab = if state == S::Running { running() } else { stopped() };
    let mut domain = lab.domain("vm");
    domain.spec.as_mut().unwrap().cloud_init =
        Some(CloudInit { user_data: ORDER.into(), ..CloudInit::default() });
    assert!(lab.commit(&Txn::new().put(&domain)));
    let seen = ObservedDomain { supports_password_hashes: true, ..lab.observed("vm", 1, state) };
    report(&mut lab, seen);
    lab
}

/// Returns the id of the restart, if any.
fn reset(lab: &mut Lab, user: &str) -> Result<String, Refusal> {
    let response = lab.with(|cx| password::reset(cx, &DomainId::trusted("vm"), user, "second"))?;
    lab.settle();
    Ok(response.operation.replace("operations/", ""))
}

/// The user data and root's hash that the node receives.
fn seed(lab: &Lab) -> (String, Option<String>) {
    let mut assignment = lab.assignment("a", "vm").unwrap();
    (
        assignment.spec.unwrap().cloud_init.unwrap().user_data,
        assignment.password_hashes.remove("root"),
    )
}

#[test]
fn a_reset_restarts_the_same_instance_across_a_leader_change() {
    let mut lab = ordered(S::Running);
    let instance = lab.domain("vm").instance_id;
    let restart = reset(&mut lab, "root").unwrap();
    assert_eq!((lab.domain("vm").state(), lab.world().version()), (DomainState::Stopping, 6));
    lab.another_leader(0);
    says(&mut lab, S::Stopped, ExitReason::Shutdown);
    assert_eq!(lab.domain("vm").state(), DomainState::Starting);
    assert_eq!(lab.operation(&restart).state(), OperationState::Running);
    says(&mut lab, S::Running, ExitReason::Unspecified);
    assert_eq!(lab.operation(&restart).state(), OperationState::Succeeded);
    assert_eq!((seed(&lab).1, lab.domain("vm").instance_id), (Some("second".into()), instance));
}

#[test]
fn a_domain_that_is_suspended_during_the_restart_stays_stopped() {
    let mut lab = ordered(S::Running);
    let restart = reset(&mut lab, "root").unwrap();
    let mut domain = lab.domain("vm");
    domain.contract =
        Some(Box::new(Contract { suspension: Some(Suspension::default()), ..Contract::default() }));
    assert!(lab.commit(&Txn::new().put(&domain)));
    says(&mut lab, S::Stopped, ExitReason::Shutdown);
    assert_eq!(lab.operation(&restart).state(), OperationState::Failed);
    assert_eq!((lab.domain("vm").state(), lab.domain("vm").resumes), (DomainState::Stopped, true));
    assert!(matches!(
        reset(&mut lab, "root"),
        Err(Refusal::Precondition { reason: "SUSPENDED", .. })
    ));
}

#[test]
fn a_reset_that_cannot_work_is_refused() {
    let reason = |lab: &mut Lab| match reset(lab, "ann") {
        Err(Refusal::Precondition { reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    assert_eq!(reason(&mut running()), "NO_CLOUD_INIT");
    let mut lab = ordered(S::Stopped);
    for number in 0..16 {
        reset(&mut lab, &format!("user{number}")).unwrap();
    }
    assert_eq!(reason(&mut lab), "TOO_MANY_USERS");
    assert_eq!(reset(&mut lab, "root").unwrap(), "", "a stopped domain is not started");
    says(&mut lab, S::Stopped, ExitReason::Shutdown);
    assert_eq!(reason(&mut lab), "AGENT_TOO_OLD");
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
        // Restoring a backup is no new system.
        (Reinstall { keep_image: true, ..plain() }, ORDER, Some("second")),
    ] {
        let mut lab = ordered(S::Stopped);
        reset(&mut lab, "root").unwrap();
        ask(&mut lab, |cx, id| reinstall_domain(cx, id, &reinstall)).unwrap();
        assert_eq!(seed(&lab), (user_data.into(), hash.map(str::to_owned)), "{reinstall:?}");
    }
}

#[test]
fn a_change_by_the_guest_agent_removes_earlier_passwords_from_the_seed() {
    let mut lab = ordered(S::Stopped);
    reset(&mut lab, "root").unwrap();
    lab.with(|cx| Ok((password::forget_previous(cx, &DomainId::trusted("vm"), "root")?, ())))
        .unwrap();
    assert_eq!(seed(&lab), (WITHOUT_PASSWORD.into(), None));
}
