//! Members on real disks and real sockets, on loopback.

#![allow(clippy::unwrap_used)]

mod damaged_store;
mod group;
mod incidents;
mod sick_machines;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_controller::raft::{Claim, Failure, IdentityError, StartError};
use drover_controller::store::{CommitError, Leadership, Txn};
use drover_proto::v1::network_service_client::NetworkServiceClient;
use drover_proto::v1::node_service_client::NodeServiceClient;
use drover_proto::v1::{
    AddMemberRequest, BackupClusterRequest, CreateNetworkRequest, GetNetworkRequest,
    ListNodesRequest, Member, Network, RemoveMemberRequest, ReplaceMemberRequest,
};
use group::process::{Processes, TRY_INTERVAL};
use group::{Group, Row, deadline, put, within};
use tokio::time::{sleep, timeout};
use tonic::Code;

/// A commit is visible to reads and watches on every member.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_seen_everywhere() {
    let mut group = Group::new(3);
    group.start_all().await;
    let leader = group.leader().await;
    let follower = leader % 3 + 1;

    let refused = group.store(follower).commit(put("a", 1), deadline()).await;
    let address = Some(group.address(leader).to_owned());
    assert_eq!(refused, Err(CommitError::NotLeader { leader_address: address }));

    let before = group.store(follower).view().revision();
    let revision = group.store(leader).commit(put("a", 2), deadline()).await.unwrap();
    for id in 1..=3 {
        let store = group.store(id);
        store.barrier(deadline()).await.unwrap();
        let row = store.view().get::<Row>("a").unwrap();
        assert_eq!((row.value.value, row.mod_revision), (2, revision), "member {id}");
    }
    let mut changes = group.store(follower).watch(before).unwrap();
    let set = within(async {
        loop {
            let set = changes.next().await.unwrap();
            if set.changes.iter().any(|change| change.is::<Row>()) {
                return set;
            }
        }
    })
    .await;
    assert_eq!(set.revision, revision);
    assert_eq!(set.changes[0].record::<Row>().unwrap().value, 2);

    // A row that was read, and has changed since, is not overwritten.
    let store = group.store(leader);
    let read = store.view().get::<Row>("a").unwrap();
    store.commit(put("a", 3), deadline()).await.unwrap();
    let stale = Txn::new().unchanged(&read).put(&Row { key: "a".into(), ..Row::default() });
    let refused = store.commit(stale, deadline()).await;
    let now = store.view().get::<Row>("a").unwrap();
    assert_eq!(refused, Err(CommitError::Guard { index: 0, mod_revision: now.mod_revision }));
    assert_eq!(now.value.value, 3);

    let term = store.leadership().borrow().term;
    store.commit(put("a", 4).term_is(term), deadline()).await.unwrap();
    let refused = store.commit(put("a", 5).term_is(term + 1), deadline()).await;
    assert_eq!(refused, Err(CommitError::Guard { index: 0, mod_revision: 0 }));

    let large = Row { key: "large".into(), filler: vec![0; 2 << 20], ..Row::default() };
    let refused = store.commit(Txn::new().put(&large), deadline()).await;
    std::assert_matches!(refused, Err(CommitError::TooLarge { .. }));
    group.stop_all().await;
}

/// A member that has fallen behind the compacted log catches up through a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_catches_up() {
    let mut group = Group::new(3);
    group.start_all().await;
    let leader = group.leader().await;
    let away = leader % 3 + 1;
    group.kill(away).await;
    for i in 0..60 {
        let filler = vec![i; 50_000];
        let row = Row { key: format!("row-{i}"), value: i.into(), filler };
        group.store(leader).commit(Txn::new().put(&row), deadline()).await.unwrap();
    }
    group.start(away).await;
    let expected = group.store(leader).view();
    let store = group.store(away).clone();
    within(group::reaches(&store, expected.revision())).await;
    assert_eq!(store.view().content_hash(), expected.content_hash());
    assert_eq!(store.view().all::<Row>().count(), 60);
    // Rows without change history prove that a snapshot was installed.
    assert!(store.watch(1).is_err());
    // The member then serves reads normally.
    store.barrier(deadline()).await.unwrap();
    group.stop_all().await;
}

/// A graceful shutdown transfers leadership first.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_hands_over() {
    let mut group = Group::new(3);
    group.start_all().await;
    let leader = group.leader().await;
    let other = leader % 3 + 1;
    let mut seen = group.store(other).leadership();
    let term = seen.borrow().term;
    group.stop(leader).await;
    let gone = |now: &Leadership| now.leader.is_some_and(|id| id != leader);
    let now = within(seen.wait_for(gone)).await.unwrap().clone();
    assert_eq!(now.term, term + 1, "it took one election");
    let leader = group.leader().await;
    group.store(leader).commit(put("a", 1), deadline()).await.unwrap();
    group.stop_all().await;
}

/// Without a quorum, nothing is acknowledged and every call times out.
#[tokio::test(flavor = "multi_thread")]
async fn calls_fail_without_a_quorum() {
    let mut group = Group::new(3);
    group.start_all().await;
    let leader = group.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        group.kill(id).await;
    }
    let store = group.store(leader).clone();
    let soon = || std::time::Instant::now() + Duration::from_millis(300);
    let result = store.commit(put("a", 1), soon()).await;
    assert_eq!(result, Err(CommitError::Unknown));
    assert!(store.barrier(soon()).await.is_err());
    // The leader steps down.
    let mut leadership = store.leadership();
    within(leadership.wait_for(|now| now.leader.is_none())).await.unwrap();
    let refused = store.commit(put("a", 1), soon()).await;
    assert_eq!(refused, Err(CommitError::NotLeader { leader_address: None }));
    group.stop_all().await;
}

/// A controller with a duplicate member id or another cluster id exits with a clear error, without
/// disturbing the cluster.
#[tokio::test(flavor = "multi_thread")]
async fn duplicate_and_foreign_members_are_rejected() {
    let mut group = Group::new(3);
    group.start_all().await;
    let leader = group.leader().await;
    within(group::all_recorded(group.store(leader), 3)).await;
    let term = group.store(leader).leadership().borrow().term;

    let claim = group.claim(3);
    let other = Claim { cluster_id: "other".into(), ..claim.clone() };
    for (claim, expected) in [
        (claim, "--id 3: member 3 of cluster \"group\" has another data directory"),
        (other, "--cluster-id \"other\": this is cluster \"group\""),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut stranger = group::start_member(claim, dir.path()).unwrap();
        let failure = within(stranger.failed()).await;
        assert!(matches!(failure, Failure::PeerRejection(_)), "{failure}");
        assert!(failure.to_string().contains(expected), "{failure}");
        stranger.abandon().await;
    }
    assert_eq!(group.store(leader).leadership().borrow().term, term);
    group.store(leader).commit(put("a", 1), deadline()).await.unwrap();
    group.stop_all().await;
}

/// A member with the wrong cluster id does not make the others exit.
#[tokio::test(flavor = "multi_thread")]
async fn misconfigured_member_does_not_affect_others() {
    let mut group = Group::new(3);
    group.start(1).await;
    group.start(2).await;
    let wrong = Claim { cluster_id: "wrong".into(), ..group.claim(3) };
    group.start_as(3, wrong);
    let failure = within(group.running(3).failed()).await;
    assert!(failure.to_string().contains("--cluster-id \"wrong\""), "{failure}");
    let leader = group.leader().await;
    assert_ne!(leader, 3);
    group.store(leader).commit(put("a", 1), deadline()).await.unwrap();
    group.kill(3).await;
    group.stop_all().await;
}

/// A data directory belongs to one member of one cluster.
#[tokio::test(flavor = "multi_thread")]
async fn data_directory_is_bound_to_one_member() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::new(3);
    let claim = group.claim(1);
    let running = group::start_member(claim.clone(), dir.path()).unwrap();
    let error = group::start_member(claim.clone(), dir.path()).err().unwrap();
    assert!(matches!(error, StartError::Open(_)), "{error}");
    running.abandon().await;

    for (claim, expected) in [
        (Claim { cluster_id: "other".into(), ..claim.clone() }, "--cluster-id \"other\""),
        (Claim { member: 2, ..claim.clone() }, "--id 2"),
    ] {
        let error = group::start_member(claim, dir.path()).err().unwrap();
        assert!(
            matches!(
                error,
                StartError::Identity(IdentityError::Cluster { .. } | IdentityError::Member { .. })
            ),
            "{error}"
        );
        assert!(error.to_string().starts_with(expected), "{error}");
    }
    // The flags may list different peers, because membership changes.
    let mut fewer = claim;
    fewer.members.remove(&3);
    let running = group::start_member(fewer, dir.path()).unwrap();
    running.abandon().await;
}

/// No acknowledged write is lost when the leader is killed, and then all members at once.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_kill_9() {
    let mut processes = Processes::new(3);
    for id in 1..=3 {
        processes.start(id);
    }
    let mut acknowledged = Vec::new();
    let leader = processes.leader().await;
    for i in 0..20 {
        processes.register(&format!("before-{i}")).await;
        acknowledged.push(format!("nodes/before-{i}"));
    }
    processes.kill(leader);
    let killed = std::time::Instant::now();
    for i in 20..40 {
        processes.register(&format!("after-{i}")).await;
        acknowledged.push(format!("nodes/after-{i}"));
        if i == 20 {
            // 10 to 14 ticks of silence and an election; the rest is for a busy machine.
            let waited = killed.elapsed();
            println!("written again {waited:?} after the leader was killed");
            assert!(waited < Duration::from_secs(20), "{waited:?}");
        }
    }
    let next = processes.leader().await;
    assert_ne!(next, leader);

    // The killed member restarts and has all writes.
    processes.start(leader);
    acknowledged.sort();
    assert_eq!(processes.nodes(leader).await, acknowledged);

    // The whole rack loses power.
    for id in 1..=3 {
        processes.kill(id);
    }
    for id in 1..=3 {
        processes.start(id);
    }
    for id in 1..=3 {
        assert_eq!(processes.nodes(id).await, acknowledged, "member {id}");
    }

    // On SIGTERM the leader exits cleanly and another member takes over.
    let leader = processes.leader().await;
    let status = processes.terminate(leader).await;
    assert!(status.success(), "{status}");
    assert_ne!(processes.leader().await, leader);
    assert_eq!(processes.nodes(leader % 3 + 1).await, acknowledged);
}

/// Startup errors are reported in one line, with the matching exit status.
#[tokio::test(flavor = "multi_thread")]
async fn startup_errors_name_their_cause() {
    let mut processes = Processes::new(3);
    let dir = tempfile::tempdir().unwrap();
    let nonsense = processes.command_as(4, dir.path(), "127.0.0.1:0", "c");
    let (code, line) = Processes::ends(nonsense).await;
    assert_eq!(code, Some(2), "{line}");
    assert!(line.contains("--id \"4\": --member names [1, 2, 3]"), "{line}");

    for id in 1..=3 {
        processes.start(id);
    }
    // The first leader's initial writes record each member's storage id.
    processes.leader().await;
    processes.register("n-1").await;
    processes.shows(3, 3, |member| member.is_some()).await;
    let (code, line) = Processes::ends(processes.command(3)).await;
    assert_eq!(code, Some(1), "{line}");
    assert!(line.contains("--listen") && line.contains("Address already in use"), "{line}");

    let locked = processes.command_as(3, &processes.data_dir(3), "127.0.0.1:0", "process-test");
    let (code, line) = Processes::ends(locked).await;
    assert_eq!(code, Some(1), "{line}");
    assert!(line.contains("--data-dir") && line.contains("in use by another process"), "{line}");

    let taken = processes.command_as(3, &dir.path().join("taken"), "127.0.0.1:0", "process-test");
    let (code, line) = Processes::ends(taken).await;
    assert_eq!(code, Some(1), "{line}");
    assert!(line.starts_with("drover-controller: member "), "{line}");
    assert!(line.contains("--id 3: member 3 of cluster"), "{line}");

    let stranger = processes.command_as(3, &dir.path().join("stranger"), "127.0.0.1:0", "else");
    let (code, line) = Processes::ends(stranger).await;
    assert_eq!(code, Some(1), "{line}");
    assert!(line.contains("--cluster-id \"else\": this is cluster \"process-test\""), "{line}");
}

fn follows(member: Option<&Member>) -> bool {
    member.is_some_and(|member| member.role == "follower")
}

/// While nodes register, a member with a lost disk is replaced, one is added, and the leader is
/// removed.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_outlives_its_members() {
    let mut processes = Processes::with_more(3, 1);
    for id in 1..=3 {
        processes.start(id);
    }
    let leader = processes.leader().await;
    processes.register("n-1").await;
    let lost = leader % 3 + 1;
    let other = (1..=3).find(|id| ![lost, leader].contains(id)).unwrap();
    let id_of = |member: usize| u64::try_from(member).unwrap();

    // Changes that would lose the quorum or replace a running member are rejected.
    let replace = |id| ReplaceMemberRequest { id, address: String::new() };
    let runs = processes.cluster(other).replace_member(replace(id_of(lost))).await.unwrap_err();
    assert!(runs.message().contains("is running and still has its data directory"), "{runs}");
    processes.kill(lost);
    std::fs::remove_dir_all(processes.data_dir(lost)).unwrap();

    // With an empty directory, the member is rejected until it is replaced.
    processes.start(lost);
    let (code, line) = processes.has_ended(lost).await;
    assert_eq!(code, Some(1), "{line}");
    assert!(line.contains(&format!("vpsctl cluster member replace {lost}")), "{line}");
    let remove = |id| RemoveMemberRequest { id };
    let last = processes.cluster(leader).remove_member(remove(id_of(other))).await.unwrap_err();
    assert!(last.message().contains("would lose the quorum"), "{last}");
    let is_gone = |member: Option<&Member>| member.is_some_and(|member| !member.reachable);
    processes.shows(leader, id_of(lost), is_gone).await;
    processes.cluster(other).replace_member(replace(id_of(lost))).await.unwrap();
    processes.cluster(other).replace_member(replace(id_of(lost))).await.unwrap();
    processes.register("n-2").await;
    processes.start(lost);
    processes.shows(leader, id_of(lost), follows).await;

    // A new member needs only some peers in its flags, and need not appear in theirs.
    let address = processes.address(4).to_owned();
    let add = AddMemberRequest { id: 4, address: address.clone() };
    processes.start_with(4, &["--join"]);
    processes.cluster(other).add_member(add.clone()).await.unwrap();
    processes.shows(leader, 4, follows).await;
    for (request, expected) in [
        (AddMemberRequest { id: 0, ..add.clone() }, "id: "),
        (AddMemberRequest { id: 5, ..add.clone() }, "address: "),
        (AddMemberRequest { id: 5, address: "nowhere".into() }, "address: "),
    ] {
        let refused = processes.cluster(other).add_member(request).await.unwrap_err();
        assert!(refused.message().starts_with(expected), "{refused}");
    }

    // A removed leader hands over and exits with the reason.
    processes.cluster(other).remove_member(remove(id_of(leader))).await.unwrap();
    let (code, line) = processes.has_ended(leader).await;
    assert_eq!(code, Some(1), "{line}");
    assert!(line.contains(&format!("member {leader} was removed")), "{line}");
    processes.register("n-3").await;
    processes.shows(other, id_of(leader), |member| member.is_none()).await;
    assert_eq!(processes.nodes(4).await, ["nodes/n-1", "nodes/n-2", "nodes/n-3"]);
    let gone = processes.cluster(other).remove_member(remove(id_of(leader))).await.unwrap_err();
    assert_eq!(gone.code(), tonic::Code::NotFound, "{gone}");
}

/// A group restored from a backup rejects the old members.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_becomes_a_new_group() {
    let mut processes = Processes::new(3);
    for id in 1..=3 {
        processes.start(id);
    }
    processes.leader().await;
    processes.register("n-1").await;
    let mut parts =
        processes.cluster(1).backup_cluster(BackupClusterRequest {}).await.unwrap().into_inner();
    let mut content = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        content.extend_from_slice(&part.data);
    }
    processes.register("n-2").await;
    for id in 1..=3 {
        processes.kill(id);
    }

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.bak");
    let restore = |content: &[u8], data_dir: &std::path::Path| {
        std::fs::write(&file, content).unwrap();
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_drover-controller"));
        command.arg("restore").arg(&file).args(["--id", "1", "--data-dir"]).arg(data_dir);
        let done = command.output().unwrap();
        let text = [done.stdout, done.stderr].concat();
        (done.status.code(), String::from_utf8(text).unwrap())
    };
    let new = dir.path().join("new");
    for (content, expected) in [
        (&content[..content.len() - 9], "is truncated or damaged"),
        (&content[..content.len() / 2], "is truncated or damaged"),
        (&content[..5], "not a cluster backup"),
        (b"PK\x03\x04 something else, and more of it", "not a cluster backup"),
    ] {
        let (code, text) = restore(content, &new);
        assert!(code == Some(1) && text.contains(expected), "{expected}: {code:?} {text}");
        assert!(!new.exists(), "{text}");
    }
    let (code, text) = restore(&content, &processes.data_dir(1));
    assert!(code == Some(1) && text.contains("not empty"), "{text}");
    std::fs::remove_dir_all(processes.data_dir(1)).unwrap();
    let (code, text) = restore(&content, &processes.data_dir(1));
    assert!(code == Some(0) && text.contains("1 nodes, 0 domains"), "{text}");

    processes.start(1);
    assert_eq!(processes.leader().await, 1);
    assert_eq!(processes.nodes(1).await, ["nodes/n-1"]);
    assert_eq!(processes.status(1).await.unwrap().nodes_awaited, ["nodes/n-1"]);
    // One of the old members, started by mistake, is kept out, and the new group does not notice.
    processes.start(2);
    processes.register("n-3").await;
    let (_, members) = (processes.leader().await, processes.status(1).await.unwrap().members);
    assert_eq!(members.len(), 1);
    processes.kill(2);
    std::fs::remove_dir_all(processes.data_dir(2)).unwrap();
    processes.start_with(2, &["--join"]);
    let add = AddMemberRequest { id: 2, address: processes.address(2).to_owned() };
    processes.cluster(1).add_member(add).await.unwrap();
    processes.shows(1, 2, follows).await;
    assert_eq!(processes.nodes(2).await, ["nodes/n-1", "nodes/n-3"]);
}

/// A leader that is paused for longer than an election resumes as a follower.
#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_leader_wakes() {
    let mut processes = Processes::new(3);
    for id in 1..=3 {
        processes.start(id);
    }
    let frozen = processes.leader().await;
    processes.register("n-1").await;
    processes.signal(frozen, "STOP");
    let others = [frozen % 3 + 1, (frozen + 1) % 3 + 1];
    let forwarded = tokio::spawn({
        let mut client = NodeServiceClient::new(processes.channel(others[0]));
        async move { client.list_nodes(ListNodesRequest::default()).await }
    });
    within(async {
        while processes.status(others[0]).await.map_or(0, |status| status.leader_id)
            == u64::try_from(frozen).unwrap()
            || processes.status(others[0]).await.map_or(0, |status| status.leader_id) == 0
        {
            sleep(TRY_INTERVAL).await;
        }
    })
    .await;
    let status = within(forwarded).await.unwrap().unwrap_err();
    assert!(status.message().contains("the leader changed before responding"), "{status}");
    processes.register("n-2").await;
    // After resuming, it must not serve this request from its stale state.
    let asked = tokio::spawn({
        let mut client = NodeServiceClient::new(processes.channel(frozen));
        async move { client.list_nodes(ListNodesRequest::default()).await }
    });
    // A fixed sleep, so that the call is in flight while the leader is paused.
    sleep(Duration::from_millis(200)).await;
    processes.signal(frozen, "CONT");
    match within(asked).await.unwrap() {
        Ok(answer) => assert_eq!(answer.get_ref().nodes.len(), 2),
        Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
    }
    processes.register("n-3").await;
    assert_eq!(processes.nodes(frozen).await, ["nodes/n-1", "nodes/n-2", "nodes/n-3"]);
    processes.shows(frozen, u64::try_from(frozen).unwrap(), follows).await;
}

/// One client opens ten thousand calls at once. Each is answered or clearly refused, and others are
/// served meanwhile.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute"]
async fn call_flood_does_not_starve_other_clients() {
    let mut processes = Processes::new(1);
    processes.start(1);
    processes.leader().await;
    let greedy = NetworkServiceClient::new(processes.channel(1));
    let calls = (0..10_000_u32).map(|n| {
        let mut client = greedy.clone();
        let subnet = format!("10.{}.{}.0/24", n / 256, n % 256);
        let network = Network { name: format!("networks/n{n}"), subnet, ..Network::default() };
        let request = CreateNetworkRequest { network: Some(network), ..Default::default() };
        tokio::spawn(async move { client.create_network(request).await.map(drop) })
    });
    let calls: Vec<_> = calls.collect();
    processes.register("n-1").await;
    let (mut made, mut refused) = (0, std::collections::BTreeMap::new());
    for call in calls {
        match call.await.unwrap() {
            Ok(()) => made += 1,
            Err(status) => {
                let text = format!("{:?}: {}", status.code(), status.message());
                *refused.entry(text).or_insert(0) += 1;
            }
        }
    }
    println!("{made} made, refused by code: {refused:?}");
    let is_clear = |text: &String| {
        text.starts_with("ResourceExhausted: ") || text.starts_with("Unavailable: ")
    };
    assert!(refused.keys().all(is_clear), "{refused:?}");
    assert!(made > 1000, "{made}");
    let status = processes.status(1).await.unwrap();
    assert_eq!((status.leader_id, status.nodes_ready + status.nodes_lost), (1, 1));
}

/// Creates networks through each member in turn until stopped. Returns the acknowledged ones.
async fn make_networks(members: Vec<group::process::Rpc>, stop: Arc<AtomicBool>) -> Vec<String> {
    let mut made = Vec::new();
    let mut clients: Vec<_> = members.into_iter().map(NetworkServiceClient::new).collect();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("networks/n{}", made.len());
        let subnet = format!("10.{}.{}.0/24", made.len() / 256, made.len() % 256);
        let network = Network { name: name.clone(), subnet, ..Network::default() };
        let request = CreateNetworkRequest { network: Some(network), ..Default::default() };
        for at in (0..clients.len()).cycle() {
            let client = &mut clients[at];
            match timeout(Duration::from_secs(2), client.create_network(request.clone())).await {
                Ok(Ok(_)) => break,
                // An earlier attempt succeeded, but its response was lost.
                Ok(Err(status)) if status.code() == Code::AlreadyExists => break,
                Ok(Err(_)) | Err(_) => sleep(TRY_INTERVAL).await,
            }
        }
        made.push(name);
    }
    made
}

/// A rolling upgrade from a released version, under write load. New features are rejected until all
/// members support them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: scripts/test upgrade"]
async fn a_group_is_upgraded_while_it_works() {
    let released = std::env::var_os("DROVER_RELEASED").expect("names the programs' folder");
    let is_first_release = std::path::Path::new(&released).ends_with("ebf75c0");
    let released = std::path::Path::new(&released).join("drover-controller");
    let mut processes = Processes::with_more(3, 1);
    for id in 1..=3 {
        processes.start_program(id, released.as_ref());
    }
    processes.leader().await;
    processes.register("n-1").await;
    let stop = Arc::new(AtomicBool::new(false));
    let channels = (1..=3).map(|id| processes.channel(id)).collect();
    let making = tokio::spawn(make_networks(channels, stop.clone()));

    let add = AddMemberRequest { id: 4, address: processes.address(4).to_owned() };
    for id in 1..=3 {
        assert!(processes.terminate(id).await.success());
        processes.register(&format!("n-{}", id + 1)).await;
        processes.start(id);
        processes
            .shows(id, u64::try_from(id).unwrap(), |member| {
                member.is_some_and(|member| ["follower", "leader"].contains(&member.role.as_str()))
            })
            .await;
        processes.leader().await;
        if id < 3 && is_first_release {
            // An old leader lacks the method; a new one rejects it because of the old members.
            let refused = processes.cluster(id).add_member(add.clone()).await.unwrap_err();
            assert!(
                refused.code() != Code::FailedPrecondition || refused.message().contains("upgrade"),
                "{refused}"
            );
        }
        assert_eq!(processes.status(id).await.unwrap().version, 0, "a rollback is still possible");
    }
    processes.start_with(4, &["--join"]);
    within(async {
        while processes.cluster(1).add_member(add.clone()).await.is_err() {
            sleep(TRY_INTERVAL).await;
        }
    })
    .await;
    processes.shows(1, 4, follows).await;
    assert_eq!(processes.status(1).await.unwrap().version, 1);

    stop.store(true, Ordering::Relaxed);
    let made = making.await.unwrap();
    println!("{} networks were made meanwhile", made.len());
    assert!(made.len() > 50, "{}", made.len());
    for id in 1..=4 {
        assert_eq!(processes.nodes(id).await, ["nodes/n-1", "nodes/n-2", "nodes/n-3", "nodes/n-4"]);
        let mut client = NetworkServiceClient::new(processes.channel(id));
        for name in &made {
            let request = GetNetworkRequest { name: name.clone() };
            client.get_network(request).await.unwrap();
        }
    }
}
