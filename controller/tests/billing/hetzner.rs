//! Hetzner's unmodified clients against the compatible API. The checks are in
//! `e2e/clients/hetzner`.

use std::path::Path;

use drover_agent::history::{Histories, HistoryServer};
use drover_agent::state::records::AgentDirs;
use drover_identity::Dialer;
use drover_proto::agent::v1::agent_message::Message;
use drover_proto::agent::v1::agent_service_server::AgentServiceServer;
use drover_proto::agent::v1::history_service_server::HistoryServiceServer;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::session_service_server::{SessionService, SessionServiceServer};
use drover_proto::agent::v1::{AgentMessage, ControllerMessage, ObservedDisk};
use drover_types::MachineVersion;
use tokio::process::Command;
use tokio_stream::StreamExt;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Status, Streaming};

use super::*;
use crate::images::Receiver;

/// Relays the fake agents' sessions, and adds a BIOS and hot-plugged hardware to their reports.
struct HotPlugRelay(Channel, Shared);

#[tonic::async_trait]
impl SessionService for HotPlugRelay {
    type OpenSessionStream = Streaming<ControllerMessage>;

    async fn open_session(
        &self,
        request: tonic::Request<Streaming<AgentMessage>>,
    ) -> Result<tonic::Response<Self::OpenSessionStream>, Status> {
        let hosts = self.1.clone();
        let messages = request.into_inner().map_while(move |message| {
            let (mut message, hosts) = (message.ok()?, hosts.lock().unwrap());
            if let Some(Message::Hello(hello)) = &mut message.message {
                hello.capacity.get_or_insert_default().bios = true;
            }
            let Some(Message::Report(report)) = &mut message.message else { return Some(message) };
            for domain in &mut report.domains {
                let mut all = hosts.desired.values().flat_map(|desired| &desired.domains);
                let Some(assigned) = all.find(|it| it.uid == domain.uid) else { continue };
                let (spec, disks) =
                    (assigned.spec.clone().unwrap_or_default(), assigned.disks.iter().cloned());
                (domain.vcpus, domain.memory_bytes) = (spec.vcpus, spec.memory_bytes);
                domain.interface_count = spec.interfaces.len() as u32;
                domain.disks = disks
                    .map(|it| ObservedDisk { serial: it.serial, ..Default::default() })
                    .collect();
                domain.disks_known = true;
            }
            Some(message)
        });
        SessionServiceClient::new(self.0.clone()).open_session(messages).await
    }
}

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
    let relay = HotPlugRelay(controllers.client(leader).channel(), hosts.clone());
    let (relay, dir) =
        (serve(Routes::new(SessionServiceServer::new(relay))), tempfile::tempdir().unwrap());
    let mut agents = ["a", "b", "c"].map(|node| {
        agent::start_at(node, serve_agent(&dir.path().join(node)), vec![relay.clone()], &hosts)
    });
    for agent in &mut agents {
        within("a session", agent.sessions.wait_for(|count| *count > 0)).await.unwrap();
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
        hosts.lock().unwrap().hold = dir.path().join("hold").exists();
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
