//! Plan changes that do not fit the domain's node.

use std::time::Duration;

use drover_controller::workflows::Refusal;
use drover_controller::workflows::billing::change_plan::{PlanChange, change_plan};
use drover_controller::workflows::domain::delete::delete_domain;
use drover_controller::workflows::domain::stop::stop_domain;
use drover_controller::workflows::migration::interrupt::interrupt;
use drover_fleet::MigrationFault;
use drover_proto::v1::{OperationState, Plan};
use drover_types::{DomainId, OperationId};

use crate::virtual_cluster::{GIB, VirtualCluster};
use crate::{cluster, fill, guest};

/// Node `a` has no vCPU left, and `b` has this many of its 16.
fn full(free_on_b: usize) -> VirtualCluster {
    let mut cluster = cluster(2, 4, 10);
    fill(&mut cluster, "a", 8, &guest(100, 20));
    fill(&mut cluster, "b", (16 - free_on_b) / 2, &guest(100, 1));
    cluster
}

/// Gives `a0` four vCPUs and a disk of 60 GiB, and returns the operation's id.
fn upgrade(cluster: &mut VirtualCluster) -> Result<String, Refusal> {
    let (vcpus, memory_bytes, disk_bytes) = (4, 4 * GIB, 60 * GIB);
    let plan =
        Plan { name: "plans/large".into(), vcpus, memory_bytes, disk_bytes, ..Plan::default() };
    let change = PlanChange::to(&plan);
    let (txn, answer) =
        change_plan(&cluster.context(), &cluster.view(), &DomainId::trusted("a0"), change)?;
    assert!(answer.migrates_first);
    cluster.write(|_| Ok(txn))?;
    Ok(OperationId::bare(&answer.operation).to_owned())
}

fn place_and_size(cluster: &VirtualCluster) -> (&str, u32, u64) {
    let (domain, spec) = (cluster.domain("a0"), cluster.domain("a0").spec.as_ref().unwrap());
    (&domain.node, spec.vcpus.max(domain.next_vcpus), spec.disks[0].size_bytes / GIB)
}

#[test]
fn the_domain_moves_and_then_grows() {
    let mut cluster = full(4);
    cluster.fleet.faults.fail_next_migration("a0", MigrationFault::Timeout);
    let operation = upgrade(&mut cluster).unwrap();
    std::assert_matches!(upgrade(&mut cluster), Err(Refusal::Busy { .. }));
    cluster.step();
    assert_eq!(place_and_size(&cluster), ("a", 2, 40));
    assert_eq!(cluster.finish(&operation).state(), OperationState::Succeeded);
    assert_eq!(place_and_size(&cluster), ("b", 4, 60));
    assert_eq!(cluster.fleet.node_of("a0"), Some("b"));
}

#[test]
fn without_a_node_for_the_new_size_nothing_changes() {
    let mut cluster = full(2);
    std::assert_matches!(upgrade(&mut cluster), Err(Refusal::NoRoomThere { .. }));
    assert_eq!(cluster.domain("a0").contract, None);
}

#[test]
fn the_size_survives_a_stop_but_not_the_domain() {
    for deletes in [false, true] {
        let (mut cluster, id) = (full(4), DomainId::trusted("a0"));
        let operation = upgrade(&mut cluster).unwrap();
        cluster.run_for(Duration::from_mins(1));
        cluster.write(|cx| interrupt(cx, &id, "test", |_| Ok(()))).unwrap();
        cluster.step();
        let request = cluster.begin(|cx| match deletes {
            true => delete_domain(cx, &id, "", true),
            false => stop_domain(cx, &id, 0),
        });
        request.unwrap();
        let ended = cluster.finish(&operation);
        assert_eq!(ended.state() == OperationState::Succeeded, !deletes, "{ended:?}");
        assert!(deletes || place_and_size(&cluster) == ("b", 4, 60));
    }
}

#[test]
fn a_failure_is_reported_and_the_change_can_be_repeated() {
    let mut cluster = full(4);
    (0..5).for_each(|_| cluster.fleet.faults.fail_next_migration("a0", MigrationFault::Connection));
    let operation = upgrade(&mut cluster).unwrap();
    let message = cluster.finish(&operation).status_message;
    assert!(message.starts_with("the plan has changed, but not the size: nodes/a"), "{message}");
    let operation = upgrade(&mut cluster).unwrap();
    cluster.finish(&operation);
    assert_eq!(place_and_size(&cluster), ("b", 4, 60));
}
