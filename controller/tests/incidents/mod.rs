//! Operators' mistakes and lost disks, with controllers as processes.

use std::process::Command;

use drover_proto::agent::v1::controller_message::Message;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{AgentMessage, Hello, agent_message};

use super::*;

async fn add(processes: &mut Processes, id: usize) {
    processes.start_with(id, &["--join"]);
    let request = AddMemberRequest { id: id as u64, address: processes.address(id).to_owned() };
    processes.cluster(1).add_member(request).await.unwrap();
    processes.shows(1, id as u64, follows).await;
}

/// Connects to member 1 as an agent with a pinned identity; returns the cluster's.
async fn connect(processes: &Processes, pinned: &str) -> Result<String, tonic::Status> {
    processes.nodes(1).await;
    let hello = Hello { cluster_uid: pinned.into(), ..group::process::hello("n-1") };
    let first =
        tokio_stream::once(AgentMessage { message: Some(agent_message::Message::Hello(hello)) });
    let mut answers = SessionServiceClient::new(processes.channel(1)).open_session(first).await?;
    match answers.get_mut().message().await?.unwrap().message {
        Some(Message::Welcome(welcome)) => Ok(welcome.cluster_uid),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_an_addition_elects_the_new_member() {
    let mut processes = Processes::with_more(3, 1);
    (1..=3).for_each(|id| processes.start(id));
    processes.register("n-1").await;
    processes.shows(3, 3, |member| member.is_some_and(|member| member.version > 0)).await;
    processes.kill(3);
    processes.register("n-2").await;
    add(&mut processes, 4).await;
    processes.cluster(2).remove_member(RemoveMemberRequest { id: 1 }).await.unwrap();
    processes.shows(4, 1, |member| member.is_none()).await;
    (1..=2).for_each(|id| processes.kill(id));
    processes.start(3);
    processes.register("n-3").await;
    assert_eq!(processes.nodes(3).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_second_cluster_takes_over_and_a_survivor_restores_the_first() {
    let mut processes = Processes::with_more(1, 2);
    let wipe = |processes: &Processes, id| std::fs::remove_dir_all(processes.data_dir(id)).unwrap();
    processes.start(1);
    let uid = connect(&processes, "").await.unwrap();
    assert_eq!(processes.status(1).await.unwrap().version, 0, "a rollback stays possible");

    // A new member without --join, and then the first one on an empty disk.
    processes.start_naming(2, &[3]);
    assert!(processes.has_ended(2).await.1.contains("--join"));
    wipe(&processes, 2);
    add(&mut processes, 2).await;
    processes.register("n-2").await;
    processes.kill(1);
    wipe(&processes, 1);
    processes.start(1);
    assert!(processes.has_ended(1).await.1.contains("second cluster"));

    // With no other member running, only the agents' pinned identity reveals the new cluster.
    processes.kill(2);
    processes.start(1);
    let refused = connect(&processes, &uid).await.unwrap_err();
    assert!(refused.message().contains("belongs to another cluster"), "{refused}");
    processes.kill(1);
    wipe(&processes, 1);

    let file = processes.data_dir(2).with_extension("bak");
    for (arguments, id) in [(&["backup"][..], 2), (&["restore", "--id=1"], 1)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_drover-controller"));
        command.args(arguments).arg(&file).arg("--data-dir").arg(processes.data_dir(id));
        let (code, line) = Processes::ends(command).await;
        assert_eq!(code, Some(0), "{line}");
    }
    processes.start(1);
    assert_eq!(connect(&processes, &uid).await.unwrap(), uid);
    assert_eq!(processes.nodes(1).await, ["nodes/n-1", "nodes/n-2"]);
}
