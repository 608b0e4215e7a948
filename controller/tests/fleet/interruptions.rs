//! Requests that interrupt a drain's copy.

use std::time::Duration;

use drover_controller::workflows::billing::contract::{suspend, terminate};
use drover_controller::workflows::domain::delete::delete_domain;
use drover_controller::workflows::domain::restart::restart_domain;
use drover_controller::workflows::domain::stop::stop_domain;
use drover_controller::workflows::migration::interrupt::interrupt;
use drover_controller::workflows::{AcceptedOperation, Context, Refusal};
use drover_proto::v1::{DomainState, OperationState};
use drover_types::DomainId;

use crate::virtual_cluster::VirtualCluster;
use crate::{cluster, drain, fill, guest};

type Request = fn(&Context<'_>, &DomainId) -> Result<AcceptedOperation, Refusal>;

/// A drain whose only copy takes five minutes, after one of them.
fn copying() -> (VirtualCluster, String, DomainId) {
    let mut cluster = cluster(2, 8, 10);
    fill(&mut cluster, "a", 1, &guest(100, 35));
    let operation = drain(&mut cluster, "a", false);
    cluster.run_for(Duration::from_mins(1));
    assert_eq!(cluster.domain("a0").state(), DomainState::Migrating);
    (cluster, operation, DomainId::trusted("a0"))
}

/// The domain's state once the drain has succeeded.
fn after_drain(mut cluster: VirtualCluster, drain: &str) -> Option<DomainState> {
    assert_eq!(cluster.finish(drain).state(), OperationState::Succeeded);
    cluster.world.domains.values().next().map(|row| row.value.state())
}

#[test]
fn a_stop_restart_or_deletion_ends_the_copy_and_the_drain_continues() {
    let requests: [(Request, _); 3] = [
        (|cx, id| stop_domain(cx, id, 0), Some(DomainState::Stopped)),
        (|cx, id| restart_domain(cx, id, 0, false), Some(DomainState::Running)),
        (|cx, id| delete_domain(cx, id, "", true), None),
    ];
    for (request, state) in requests {
        let (mut cluster, drain, id) = copying();
        cluster
            .write(|cx| interrupt(cx, &id, "test", |idle| request(idle, &id).map(drop)))
            .unwrap();
        cluster.step();
        let operation = cluster.begin(|cx| request(cx, &id)).unwrap();
        assert_eq!(cluster.finish(&operation).state(), OperationState::Succeeded);
        assert_eq!(after_drain(cluster, &drain), state);
    }
}

#[test]
fn a_request_that_would_be_refused_costs_no_copy() {
    let (mut cluster, _, id) = copying();
    let delete = |idle: &Context<'_>| delete_domain(idle, &id, "", false).map(drop);
    let refusal = cluster.write(|cx| interrupt(cx, &id, "deletion", delete)).unwrap_err();
    assert!(refusal.to_string().ends_with("delete it with force"), "{refusal}");
}

#[test]
fn a_suspension_or_termination_does_not_wait_for_the_copy() {
    for terminates in [false, true] {
        let (mut cluster, drain, id) = copying();
        let written = cluster.write(|cx| {
            Ok(if terminates { terminate(cx, &id, 0)? } else { suspend(cx, &id, "unpaid")? }.0)
        });
        written.unwrap();
        cluster.run_for(Duration::from_secs(20));
        assert_eq!(cluster.fleet.node_of("a0"), None);
        assert_eq!(after_drain(cluster, &drain), (!terminates).then_some(DomainState::Stopped));
    }
}
