//! Tests of guest agent calls.

use super::*;

use drover_proto::agent::v1::{CallGuestRequest, call_guest_request::Call};
use drover_proto::v1::{GetGuestRequest, GuestInterface, SetGuestPasswordRequest};
use tonic::Code;

use crate::domain::guest::Guests;

fn call(
    host: &Host,
    agent: &Agent,
    call: Call,
) -> Result<Option<drover_proto::v1::Guest>, tonic::Status> {
    let guests = Guests::new(host.dirs(), "host1".into());
    let request = CallGuestRequest { domain_uid: UID.into(), call: Some(call) };
    agent.block_on(guests.call(request)).map(|answer| answer.guest)
}

fn get() -> Call {
    Call::Get(GetGuestRequest::default())
}

fn password() -> Call {
    let (user, password) = ("root".into(), "secret".into());
    Call::SetPassword(SetGuestPasswordRequest { user, password, ..Default::default() })
}

/// Guest agent responses are sanitised and returned. Unavailable fields stay empty.
#[test]
fn guest_info_is_read_and_a_password_is_set() {
    let host = Host::new();
    let agent = host.agent();
    let error = call(&host, &agent, get()).unwrap_err();
    assert_eq!(error.code(), Code::Unavailable);
    assert!(error.message().contains("is not running on node host1"), "{}", error.message());

    let spec = Some(host.spec("agent"));
    agent.wish(&host, vec![Assignment { spec, ..host.run(1) }]);
    agent.until_state(ObservedState::Running);
    let guest = call(&host, &agent, get()).unwrap().unwrap();
    assert_eq!((guest.host_name.as_str(), guest.operating_system.as_str()), ("web -1", ""));
    let eth0 = GuestInterface {
        name: "eth0".into(),
        mac: "52:54:00:00:00:01".into(),
        addresses: vec!["10.78.0.11/24".into()],
    };
    assert_eq!(guest.interfaces[0], eth0);
    assert_eq!(guest.interfaces[1].addresses, Vec::<String>::new());
    assert!(call(&host, &agent, password()).unwrap().is_none());
}

#[test]
fn a_missing_guest_agent_is_reported() {
    for (behaviour, words) in
        [("no agent", "install and start qemu-guest-agent"), ("agent-old", "refused")]
    {
        let host = Host::new();
        let agent = host.agent();
        let spec = Some(host.spec(behaviour));
        agent.wish(&host, vec![Assignment { spec, ..host.run(1) }]);
        agent.until_state(ObservedState::Running);
        let error = call(&host, &agent, get()).unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        assert!(error.message().contains(words), "{}", error.message());
        assert!(error.message().starts_with("no agent"), "controllers match this: {error}");
        let error = call(&host, &agent, password()).unwrap_err();
        assert!(!error.message().contains("secret"), "{}", error.message());
    }
}

#[test]
fn set_password_waits_for_a_slow_guest_and_warns_on_timeout() {
    let set_in = |behaviour| {
        let host = Host::new();
        let agent = host.agent();
        let spec = Some(host.spec(behaviour));
        agent.wish(&host, vec![Assignment { spec, ..host.run(1) }]);
        agent.until_state(ObservedState::Running);
        call(&host, &agent, password())
    };
    set_in("agent-slow").unwrap();
    let error = set_in("agent-hangs").unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);
    assert!(error.message().ends_with("may still set the password"), "{}", error.message());
}
