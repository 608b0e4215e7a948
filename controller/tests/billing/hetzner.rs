//! Hetzner's unmodified clients against the compatible API. The checks are in
//! `e2e/clients/hetzner`.

use std::path::Path;

use drover_agent::history::{Histories, HistoryServer};
use drover_agent::state::records::AgentDirs;
use drover_identity::Dialer;
use drover_proto::agent::v1::agent_service_server::AgentServiceServer;
use drover_proto::agent::v1::history_service_server::HistoryServiceServer;
use drover_types::MachineVersion;
use tokio::process::Command;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::*;
use crate::images::Receiver;

/// Returns the address.
fn serve(routes: Routes) -> String {
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = incoming.local_addr().unwrap().to_string();
    tokio::spawn(
        Server::builder().add_routes(routes).serve_with_incoming(incoming.with_nodelay(Some(true))),
    );
    address
}

fn serve_agent(state: &Path) -> String {
    let dirs = AgentDirs { state: state.into(), run: state.into() };
    let history = HistoryServer { histories: Histories::new(state), dirs, dialer: Dialer::plain() };
    let routes = Routes::new(AgentServiceServer::new(Receiver::default()));
    serve(routes.add_service(HistoryServiceServer::new(history)))
}

/// Runs a script against three nodes. Migrations do not finish while it has a file called `hold`.
async fn run(script: &str, controller_count: u64) {
    let controllers = Controllers::start(controller_count).await;
    let leader = controllers.leader().await;
    let (admin, hosts, _) = shop(&controllers).await;
    hosts.lock().unwrap().machine_version = MachineVersion::LATEST.number();
    hosts.lock().unwrap().has_firmware = true;
    hosts.lock().unwrap().has_hot_plug = true;
    let dir = tempfile::tempdir().unwrap();
    let mut agents = ["a", "b", "c"].map(|node| {
        agent::start_at(node, serve_agent(&dir.path().join(node)), controllers.addresses(), &hosts)
    });
    for agent in &mut agents {
        within("a session", agent.status.wait_for(|status| status.sessions > 0)).await.unwrap();
    }
    admin.until("pools", |answer| items(&answer["pools"]).len() == 3).await;
    let policy = json!({"policy": {"machineVersion": MachineVersion::LATEST.number()}});
    admin.ok("PUT cluster/policy", policy).await;
    let mut command =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/clients/hetzner/isolated"));
    // A follower, if there is one.
    let address = controllers.web_address(leader % controller_count + 1);
    command.env("DROVER_URL", format!("http://{address}"));
    command.env("DROVER_TOKEN", &admin.token).arg(script).current_dir(&dir);
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    while child.try_wait().unwrap().is_none() {
        hosts.lock().unwrap().hold(dir.path().join("hold").exists());
        sleep(Duration::from_millis(10)).await;
    }
    assert!(child.wait().await.unwrap().success(), "{script} has failed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn each_hcloud_command_works_or_is_refused() {
    run("commands.py", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn the_python_library_works() {
    run("library.py", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn terraforms_calls_leave_no_drift() {
    run("terraform.py", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and e2e/clients/hetzner/setup ansible; scripts/test-long runs it"]
async fn ansible_modules_are_idempotent() {
    run("modules.py", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and e2e/clients/hetzner/setup ansible; scripts/test-long runs it"]
async fn ansible_runs_the_labs_playbook_without_guests() {
    run("drain.py", 3).await;
}
