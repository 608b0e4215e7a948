//! Hetzner's unmodified clients against the compatible API. The checks are in
//! `e2e/clients/hetzner`.

use std::path::Path;

use drover_agent::history::{Histories, HistoryServer};
use drover_agent::state::records::AgentDirs;
use drover_identity::Dialer;
use drover_proto::agent::v1::agent_service_server::AgentServiceServer;
use drover_proto::agent::v1::history_service_server::HistoryServiceServer;
use drover_test_skip::{Requirement, skip};
use drover_types::MachineVersion;
use tokio::process::Command;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::*;
use crate::images::Receiver;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/clients/hetzner");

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

/// Runs a script against three simulated nodes. Migrations do not finish while it has a file called `hold`.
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
    let mut command = Command::new(format!("{SCRIPTS}/isolated"));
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

/// Runs a script against the built controller and three real agents.
async fn run_with_agents(script: &str) {
    let programs = Path::new(env!("CARGO_BIN_EXE_drover-controller")).parent().unwrap();
    assert!(programs.join("drover-agent").exists(), "drover-agent is missing: run make build");
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(format!("{SCRIPTS}/with-agents"));
    command.arg(programs).arg(stand_in_vmm::install(dir.path())).arg(script).current_dir(&dir);
    assert!(command.kill_on_drop(true).status().await.unwrap().success(), "{script} has failed");
}

#[tokio::test]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn each_hcloud_command_works_or_is_refused() {
    run_with_agents("commands.py").await;
}

#[tokio::test]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn the_python_library_works() {
    run_with_agents("library.py").await;
}

#[tokio::test]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn terraforms_calls_leave_no_drift() {
    run_with_agents("terraform.py").await;
}

#[tokio::test]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn every_sold_byte_can_be_written_and_backups_still_run() {
    run_with_agents("space.py").await;
}

#[tokio::test]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn packer_builds_an_image() {
    if !Path::new("/usr/bin/packer").exists() {
        return skip(Requirement::Packer);
    }
    run_with_agents("packer.py").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and e2e/clients/hetzner/setup"]
async fn a_reset_interrupts_a_migration_and_other_changes_wait() {
    run("migration.py", 1).await;
}

#[tokio::test]
#[ignore = "needs root and e2e/clients/hetzner/setup ansible; scripts/test-long runs it"]
async fn ansible_modules_are_idempotent() {
    run_with_agents("modules.py").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and e2e/clients/hetzner/setup ansible; scripts/test-long runs it"]
async fn ansible_runs_the_labs_playbook_without_guests() {
    run("drain.py", 3).await;
}
