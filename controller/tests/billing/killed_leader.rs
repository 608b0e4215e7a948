//! Orders through the Hetzner-compatible API of a follower, while the leader's process is killed.

#[allow(dead_code)] // shared with the tests of the Raft group
#[path = "../group/process.rs"]
mod process;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use self::process::{ADMIN_TOKEN, Processes, TRY_INTERVAL};
use super::*;
use crate::images::Receiver;
use crate::service::{CLUSTER, address};

/// As many as the node has vCPUs.
const SERVERS: usize = 8;

async fn within<T>(future: impl Future<Output = T>) -> T {
    crate::service::within("the group", future).await
}

async fn hetzner(who: &Rest, method: &str, path: &str, body: String) -> Value {
    let request = Request::builder()
        .method(method)
        .uri(format!("http://{}/hetzner/v1/{path}", who.address))
        .header("authorization", format!("Bearer {}", who.token));
    let response = within(who.client.request(request.body(body.into()).unwrap())).await.unwrap();
    serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).unwrap()
}

/// Starts three members. Returns the leader, and an administrator's client of a follower.
async fn start(processes: &mut Processes) -> (usize, Rest) {
    let ports = [1, 2, 3].map(|id| {
        let (web, data_dir) = (address::reserve().to_string(), processes.data_dir(id));
        let mut command = processes.command_as(id, &data_dir, processes.address(id), CLUSTER);
        command.args(["--web-listen", &web, "--hetzner-api"]);
        processes.spawn(id, command);
        web
    });
    for id in 1..=3 {
        processes.shows(id, 1, |member| member.is_some()).await;
    }
    let (leader, client) =
        (processes.leader().await, Client::builder(TokioExecutor::new()).build_http());
    (leader, Rest { client, address: ports[leader % 3].clone(), token: ADMIN_TOKEN.into() })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_leaves_one_server_for_each_create() {
    let (mut processes, hosts) = (Processes::new(3), Shared::default());
    let (leader, admin) = start(&mut processes).await;
    hosts.lock().unwrap().has_pool = true;
    let members = Vec::from_iter((1..=3).map(|id| processes.address(id).to_owned()));
    let _agent = agent::start_at("a", Receiver::default().serve(), members, &hosts);
    admin.until("pools", |answer| items(&answer["pools"]).len() == 1).await;
    admin
        .last("POST images/debian:upload?visibility=IMAGE_VISIBILITY_PUBLIC", json!("a disk"))
        .await;
    let network = json!({"name": "networks/lan", "subnet": "10.0.0.0/24"});
    admin.ok("POST networks", json!({"network": network})).await;
    admin.ok("POST plans", plan(json!({"orderable": true, "price": {"hourly": "0.01"}}))).await;
    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/acme", "ordering": true}})).await;
    let acme = ordering::token(&admin, "acme", "acme", true).await;

    // At the first response, that server is still being created, and the other requests are at any
    // stage before their own responses. The follower repeats them, so none may fail.
    let create = |index| {
        let server =
            json!({"name": format!("web{index}"), "server_type": "small", "image": "debian"});
        hetzner(&acme, "POST", "servers", server.to_string())
    };
    let mut creates: FuturesUnordered<_> = (0..SERVERS).map(create).collect();
    let mut answers = Vec::from_iter(creates.next().await);
    processes.kill(leader);
    answers.extend(creates.collect::<Vec<_>>().await);

    let get = async |path: String| hetzner(&acme, "GET", &path, String::new()).await;
    for answer in &answers {
        let mut action = answer["action"].clone();
        within(async {
            while action["status"] == "running" {
                sleep(TRY_INTERVAL).await;
                action = get(format!("actions/{}", action["id"])).await["action"].take();
            }
        })
        .await;
        assert_eq!(action["status"], "success", "{action}, after {answer}");
        let found = get(format!("servers?name={}", text(&answer["server"]["name"]))).await;
        let found = Vec::from_iter(
            items(&found["servers"]).iter().map(|it| (&it["id"], text(&it["status"]))),
        );
        assert_eq!(found, [(&answer["server"]["id"], "running".into())]);
    }
    for collection in ["domains", "volumes"] {
        assert_eq!(items(&admin.get(collection).await[collection]).len(), SERVERS);
    }
    assert_eq!(acme.get("tenants/acme/statement").await["total"], "0.08");
}
