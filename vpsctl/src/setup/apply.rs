//! The steps that change this machine. Each one is idempotent.

use std::{collections::BTreeMap, fs, time::Duration};

use drover_identity::JoinToken;
use drover_proto::agent::v1::JoinRequest;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{
    disk::{Disk, DiskAction},
    host::{AGENT_ENV, CA_DIR, CONTROLLER_DIR, CONTROLLER_ENV, Host, JOIN_TOKEN, at, run},
    plan::{Plan, Storage},
    remote::{self, JoinClient},
    zfs,
};
use crate::{
    commands::{Context, identity::create_ca},
    error::{Error, Exit},
    login::Login,
    out::human,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn create_pool(
    host: &Host,
    plan: &Plan,
    disks: Vec<(Disk, DiskAction)>,
) -> Result<(), Error> {
    let Some(node) = plan.node.as_ref().filter(|_| !host.exists(AGENT_ENV)) else { return Ok(()) };
    eprintln!("creating pool {} ({})", node.pool_name, node.storage);
    match &node.storage {
        Storage::Directory(path) => host.create_dir(path),
        Storage::ZfsMirror(_) => zfs::create(zfs::MIRROR_DATASET, &disks).await,
        Storage::ZfsDataset(name) => zfs::create(name, &[]).await,
        Storage::Disk(_) => {
            for (disk, action) in disks {
                disk.create_pool(action).await?;
            }
            Ok(())
        }
    }
}

pub(super) async fn configure_first_controller(host: &Host, plan: &Plan) -> Result<(), Error> {
    if host.exists(CONTROLLER_ENV) {
        return Ok(());
    }
    eprintln!("creating the CA and the admin token");
    if !host.exists(CA_DIR) {
        let draft = format!("{CA_DIR}.new");
        let path = host.path(&draft);
        if path.exists() {
            fs::remove_dir_all(&path).map_err(at(&path))?;
        }
        create_ca(&path, &plan.cluster_id, false)?;
        host.rename(&draft, CA_DIR)?;
    }
    if !host.exists(CONTROLLER_DIR) {
        host.rename(&format!("{CA_DIR}/controller"), CONTROLLER_DIR)?;
    }
    host.chown_controller_dir().await?;
    host.write(CONTROLLER_ENV, &plan.controller_env(1, &BTreeMap::new()))
}

/// Registers the new roles with the cluster, and writes their credentials and environment files.
pub(super) async fn register(host: &Host, plan: &Plan, client: &JoinClient) -> Result<(), Error> {
    let request = plan.join_request(&host.installed());
    if request == JoinRequest::default() {
        return Ok(());
    }
    let node = plan.node.as_ref().filter(|_| !request.node.is_empty());
    let response = client.join(request).await?;
    let members = BTreeMap::from_iter(response.members);
    if let Some(secrets) = response.secrets {
        host.create_dir(CONTROLLER_DIR)?;
        for (name, text) in [
            ("ca.crt", secrets.roots),
            ("tls.crt", secrets.chain),
            ("tls.key", secrets.key),
            ("admin-token", secrets.admin_token),
        ] {
            host.write(&format!("{CONTROLLER_DIR}/{name}"), &text)?;
        }
        host.chown_controller_dir().await?;
        host.write(CONTROLLER_ENV, &plan.controller_env(response.member_id, &members))?;
    }
    if let Some(node) = node {
        let token = JoinToken {
            node: node.name.clone(),
            secret: node.secret.clone(),
            controllers: members.into_values().collect(),
            ..client.token.clone()
        };
        host.write(JOIN_TOKEN, &token.encode())?;
        if !host.exists(AGENT_ENV) {
            host.write(AGENT_ENV, &plan.agent_env(node))?;
        }
    }
    Ok(())
}

/// Starts the controller, waits until it is a voting member, and saves a login under `context`.
/// Returns an administrator's connection to it.
pub(super) async fn start_controller(
    host: &Host,
    plan: &mut Plan,
    context: &str,
    time_max: Duration,
) -> Result<Context, Error> {
    let own = plan.controller_address();
    let mut login = Login {
        servers: vec![own.clone()],
        token: host.read(&format!("{CONTROLLER_DIR}/admin-token"))?.trim().to_owned(),
        ca: host.read(&format!("{CONTROLLER_DIR}/ca.crt"))?,
    };
    let admin = remote::connect(&login)?;
    start("drover-controller", time_max, async || remote::controller_pending(&admin).await).await?;
    plan.roots = JoinToken::fingerprints(&login.ca).map_err(at(&host.path(CONTROLLER_DIR)))?;
    host.save_plan(plan)?;

    // The preflight check has shown that an existing login is for this cluster.
    login = Login::all().remove(context).unwrap_or(login);
    for member in remote::status(&admin).await?.members {
        if !login.servers.contains(&member.address) {
            login.servers.push(member.address);
        }
    }
    if let Err(error) = login.save(context) {
        // For example under cloud-init, which sets no HOME.
        eprintln!(
            "warning: cannot save the login: {error}. Log in with: vpsctl login --server {own} \
             --ca {CONTROLLER_DIR}/ca.crt --token-file {CONTROLLER_DIR}/admin-token"
        );
    }
    Ok(admin)
}

/// Starts the agent, and waits until a new node can run domains.
pub(super) async fn start_agent(
    host: &Host,
    plan: &Plan,
    client: &JoinClient,
    time_max: Duration,
) -> Result<(), Error> {
    let Some(node) = &plan.node else { return Ok(()) };
    // A finished join can be repeated after its token has expired.
    let finished = plan.complete && host.installed().node_certificate;
    let pending = async || if finished { Ok(None) } else { client.node_pending(&node.name).await };
    start("drover-agent", time_max, pending).await
}

/// Starts a systemd unit, and waits until `pending` returns no reason to wait.
async fn start(
    unit: &str,
    time_max: Duration,
    pending: impl AsyncFn() -> Result<Option<String>, Error>,
) -> Result<(), Error> {
    eprintln!("starting {unit}");
    run("systemctl", &["start", unit]).await?;
    let advice = format!("Check `journalctl -u {unit}`, then run this command again");
    let mut reason = "no controller responds".to_owned();
    let poll = async {
        loop {
            reason = match pending().await {
                Ok(None) => return Ok(()),
                Ok(Some(reason)) => reason,
                Err(error) if error.exit() == Exit::Unavailable => error.to_string(),
                Err(error) => return Err(error),
            };
            if run("systemctl", &["is-failed", unit]).await.is_ok() {
                return Err(Error::Local(format!("{unit} failed to start. {advice}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = timeout(time_max, poll).await;
    result.unwrap_or_else(|_| {
        let message =
            format!("{unit} is not ready after {}: {reason}. {advice}", human::time(time_max));
        Err(Status::deadline_exceeded(message).into())
    })
}
