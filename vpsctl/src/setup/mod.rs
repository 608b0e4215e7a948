//! `vpsctl setup` and `vpsctl join`: configure this machine as part of a cluster.
//!
//! Both commands work in two phases. The first changes nothing: it builds a [`plan`] from flags,
//! prompts and the plan of an earlier run, and checks the machine, the disk and the token. The
//! second saves the plan and applies it. Each step is idempotent, so the same command resumes after
//! an interruption. An environment file is written only after everything that it refers to exists,
//! and is never rewritten: from then on it belongs to the operator.
//!
//! - [`args`]: the flags; [`prompt`]: the questions on a terminal
//! - [`plan`]: the decisions and the environment files, without I/O
//! - [`routed`]: the network of routed mode, without I/O
//! - [`preflight`]: the checks of the first phase; [`apply`]: the steps of the second
//! - [`host`]: local files and tools; [`disk`]: disks and LVM; [`zfs`]: a ZFS pool
//! - [`network`]: address and ports
//! - [`host_firewall`]: the rules for ufw, firewalld and Docker
//! - [`remote`]: the calls to the controllers; [`report`]: the output

mod apply;
mod args;
mod disk;
mod host;
mod host_firewall;
mod network;
mod plan;
mod preflight;
mod prompt;
mod remote;
mod report;
mod routed;
mod zfs;

use std::time::Duration;

pub(crate) use self::args::{JoinArgs, JoinCommandArgs, SetupArgs};
use self::{
    args::Role,
    host::Host,
    plan::Target,
    remote::{JoinClient, TOKEN_LIFETIME},
};
use crate::{commands::Context, error::Error};

/// How long a service may take to become ready, unless `--timeout` is given.
const READY_TIMEOUT: Duration = Duration::from_secs(300);

/// Creates a cluster on this machine. `login` names the context in which the login is saved.
pub(crate) async fn setup(
    args: &SetupArgs,
    login: &str,
    json: bool,
    timeout: Option<Duration>,
) -> Result<(), Error> {
    let ready_timeout = timeout.unwrap_or(READY_TIMEOUT);
    let role = if args.controller_only { Role::Controller } else { Role::Both };
    let host = Host::lock(&args.machine.root, role)?;
    let target = Target::New(args.cluster_id.as_ref());
    let (mut plan, mut network) =
        preflight::plan(&host, target, role, &args.machine, login).await?;
    let firewall_fix = host_firewall::offer(&host, &plan, &args.machine).await?;
    let disks = preflight::storage(&host, &plan, &args.machine).await?;

    host.save_plan(&plan)?;
    host_firewall::apply(firewall_fix).await?;
    apply::create_pool(&host, &plan, disks).await?;
    apply::configure_first_controller(&host, &plan).await?;
    let admin = apply::start_controller(&host, &mut plan, login, ready_timeout).await?;
    let node_token = remote::create_token(&admin, Role::Node, TOKEN_LIFETIME, false).await?.token;
    let client = JoinClient::new(&node_token)?;
    apply::register(&host, &plan, &client).await?;
    apply::start_agent(&host, &plan, &client, ready_timeout).await?;
    plan.complete = true;
    host.save_plan(&plan)?;
    if let Some(network) = &mut network {
        *network = remote::ensure_network(&admin, network.clone()).await?;
    }

    let full_token = remote::create_token(&admin, Role::Both, TOKEN_LIFETIME, false).await?.token;
    report::created(&plan, network.as_ref(), &full_token, &node_token, json)
}

/// Adds this machine to the cluster that the token names.
pub(crate) async fn join(
    args: &JoinArgs,
    login: &str,
    json: bool,
    timeout: Option<Duration>,
) -> Result<(), Error> {
    let ready_timeout = timeout.unwrap_or(READY_TIMEOUT);
    let client = JoinClient::new(&args.read_token()?)?;
    let host = Host::lock(&args.machine.root, args.role)?;
    let target = Target::Existing(&client.token);
    let (mut plan, mut network) =
        preflight::plan(&host, target, args.role, &args.machine, login).await?;
    if !plan.complete {
        client.validate(plan.join_request(&host.installed())).await?;
    }
    let firewall_fix = host_firewall::offer(&host, &plan, &args.machine).await?;
    let disks = preflight::storage(&host, &plan, &args.machine).await?;

    host.save_plan(&plan)?;
    host_firewall::apply(firewall_fix).await?;
    apply::create_pool(&host, &plan, disks).await?;
    apply::register(&host, &plan, &client).await?;
    let (mut controllers, mut api) = (None, None);
    if plan.controller {
        let admin = apply::start_controller(&host, &mut plan, login, ready_timeout).await?;
        controllers = Some(remote::status(&admin).await?.members.len());
        api = Some(admin);
    }
    apply::start_agent(&host, &plan, &client, ready_timeout).await?;
    plan.complete = true;
    host.save_plan(&plan)?;
    // A node's token gives no access to the API, so the report asks the operator to create it.
    if let (Some(network), Some(admin)) = (&mut network, &api) {
        *network = remote::ensure_network(admin, network.clone()).await?;
    }
    report::joined(&plan, network.as_ref(), controllers, json)
}

/// Prints a `vpsctl join` command with a new token.
pub(crate) async fn join_command(context: &Context, args: &JoinCommandArgs) -> Result<(), Error> {
    let lifetime = args.expires.unwrap_or(TOKEN_LIFETIME);
    let token = remote::create_token(context, args.role, lifetime, args.revoke_others).await?;
    report::token(args.role, &token, context.json)
}
