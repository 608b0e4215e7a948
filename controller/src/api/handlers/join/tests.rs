//! The rules for reusable join tokens. `vpsctl/tests/setup.rs` tests them with real controllers.

use super::decide::RESERVATION_MS;
use super::*;
use crate::model::{MemberRecord, NodeRecord, Observed, World};
use crate::store::{MemberStatus, Outcome, State, View};
use crate::workflows::{Context, Now, Settings};

const HOUR_MS: i64 = 3_600_000;

#[derive(Default)]
struct Cluster {
    state: State,
    clock_ms: i64,
}

impl Cluster {
    fn with_token(allow_controller: bool) -> Self {
        let mut cluster = Self::default();
        let request = CreateJoinTokenRequest { allow_controller, ..Default::default() };
        cluster
            .commit(|cx, view| {
                Ok((decide::create_token(cx, view, &request, &secret("token"), HOUR_MS)?, ()))
            })
            .unwrap();
        cluster
    }

    fn commit<T>(
        &mut self,
        decide: impl FnOnce(&Context<'_>, &View) -> Result<(Txn, T), Refusal>,
    ) -> Result<T, String> {
        let view = View::from(self.state.clone());
        let cx = Context {
            world: &World::load(&view),
            observed: &Observed::default(),
            cached_view: None,
            now: Now { clock_ms: self.clock_ms, ..Now::default() },
            term: 1,
            leader_since_ms: 0,
            settings: &Settings::default(),
            ids: &RandomIds,
        };
        let (txn, result) = decide(&cx, &view).map_err(|refusal| refusal.to_string())?;
        std::assert_matches!(self.state.apply(1, &txn, |_, _| {}), Outcome::Committed { .. });
        Ok(result)
    }

    fn join(&mut self, request: &JoinRequest) -> Result<Option<u64>, String> {
        let members = [MemberStatus { id: 1, address: "a:7400".into(), ..MemberStatus::default() }];
        self.commit(|cx, view| decide::join(cx, view, &NewMachine::parse(request)?, &members))
    }

    #[track_caller]
    fn rejects(&mut self, request: &JoinRequest, expected: &str) {
        let error = self.join(request).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

fn secret(name: &str) -> String {
    format!("{name:-<32}")
}

fn node(name: &str, machine: &str) -> JoinRequest {
    JoinRequest { node: format!("nodes/{name}"), node_secret: secret(machine), ..controller("") }
}

fn controller(address: &str) -> JoinRequest {
    JoinRequest {
        secret: secret("token"),
        controller_address: address.into(),
        ..Default::default()
    }
}

#[test]
fn a_node_token_adds_only_new_nodes_until_it_expires() {
    let mut cluster = Cluster::with_token(false);
    let existing = NodeRecord { id: "host1".into(), ..NodeRecord::default() };
    cluster.commit(|_, _| Ok((Txn::new().put(&existing), ()))).unwrap();
    cluster.rejects(&node("host1", "a"), "already exists");
    cluster.rejects(&controller("b:7400"), "only nodes");
    cluster.rejects(&node("host2", "token"), "node_secret");
    cluster.join(&node("host2", "b")).unwrap();
    cluster.rejects(&JoinRequest { secret: secret("b"), ..node("host3", "c") }, "is unknown");
    cluster.join(&node("host3", "c")).unwrap();
    cluster.clock_ms += HOUR_MS + 1;
    cluster.rejects(&node("host4", "d"), "has expired");
}

#[test]
fn a_name_is_reserved_for_one_machine_for_a_limited_time() {
    let mut cluster = Cluster::with_token(false);
    cluster.join(&node("debian", "a")).unwrap();
    cluster.join(&node("debian", "a")).unwrap();
    cluster.rejects(&node("debian", "b"), "is reserved");
    cluster.clock_ms += RESERVATION_MS + 1;
    cluster.join(&node("debian", "b")).unwrap();
}

#[test]
fn member_ids_are_stable_across_retries_and_never_reused() {
    let mut cluster = Cluster::with_token(true);
    let removed =
        MemberRecord { id: 2, address: "b:7400".into(), removed: true, ..Default::default() };
    cluster.commit(|_, _| Ok((Txn::new().put(&removed), ()))).unwrap();
    for (address, id) in [("b:7400", 3), ("c:7400", 4), ("b:7400", 3)] {
        assert_eq!(cluster.join(&controller(address)), Ok(Some(id)));
    }
    cluster.rejects(&controller("a:7400"), "member replace 1");
    cluster.rejects(&controller("0.0.0.0:7400"), "controller_address");
}
