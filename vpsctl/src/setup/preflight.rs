//! Builds the plan and checks that this machine can carry it out. Changes nothing.

use std::{fs::File, io::ErrorKind, os::unix::fs::PermissionsExt, path::Path};

use drover_identity::JoinToken;
use drover_proto::cpu::paravirtual::check_host;
use drover_proto::v1::{Network, Verdict};
use drover_types::CONTROLLER_PORT;
use uuid::Uuid;

use super::{
    args::{MachineArgs, Role},
    disk::{Disk, DiskAction},
    host::{AGENT_ENV, Host, at, controller_user},
    network::{self, HostNetwork},
    plan::{AGENT_PORT, Defaults, Plan, Storage, Target, WEB_PORT, check_flags, check_ownership},
    prompt, routed, zfs,
};
use crate::{error::Error, login::Login};

/// Returns a plan that has passed all local checks except those of [`storage`], and the network
/// that `--routed` asks for.
pub(super) async fn plan(
    host: &Host,
    target: Target<'_>,
    role: Role,
    args: &MachineArgs,
    login: &str,
) -> Result<(Plan, Option<Network>), Error> {
    let (saved, installed) = (host.saved_plan()?, host.installed());
    check_flags(role, args)?;
    check_ownership(saved.as_ref(), &installed, target, role)?;
    if role.has_node() {
        check_kvm(host)?;
    }
    let host_network = match args.routed.is_given() {
        true => HostNetwork::inspect(host).await?,
        false => HostNetwork::default(),
    };
    let defaults = Defaults {
        uplinks: host_network.uplinks.clone(),
        address: match args.address {
            None => network::detect_address(target).await,
            given => given,
        },
        name: host.short_name(),
        // 244 random bits.
        secret: format!("{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple()),
    };
    let args = prompt::complete(args.clone(), role, saved.as_ref(), &defaults).await?;
    let plan = Plan::new(target, role, &args, saved.as_ref(), &installed, &defaults)?;

    network::check_address(plan.address, target)?;
    if plan.controller {
        controller_user().await?;
        check_login(&plan, login)?;
        if !installed.controller_env {
            network::check_port(plan.address, CONTROLLER_PORT)?;
            network::check_port(plan.address, WEB_PORT)?;
        }
    }
    let Some(node) = &plan.node else { return Ok((plan, None)) };
    let agent_env = if installed.agent_env {
        host.read(AGENT_ENV)?
    } else {
        network::check_port(plan.address, AGENT_PORT)?;
        network::check_bridge(
            host,
            &node.bridge,
            args.routed.is_given() || !node.uplinks.is_empty(),
        )?;
        node.uplinks.iter().try_for_each(|name| network::check_uplink(host, name))?;
        node.failover_hook.iter().try_for_each(|path| check_hook(host, path))?;
        plan.agent_env(node)
    };
    routed::check_agent_env(&args.routed, &host_network, &agent_env)?;
    let network = routed::network(&args.routed, &host_network, &node.name, plan.first)?;
    Ok((plan, network))
}

fn check_hook(host: &Host, path: &Path) -> Result<(), Error> {
    let file = host.path(path).metadata();
    if file.is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0) {
        return Ok(());
    }
    Err(Error::Usage(format!("--failover-hook: {} is not an executable file", path.display())))
}

/// Checks the disk or directory of a new pool. It is the last check, so that the operator confirms
/// a wipe only when everything else has passed.
pub(super) async fn storage(
    host: &Host,
    plan: &Plan,
    args: &MachineArgs,
) -> Result<Vec<(Disk, DiskAction)>, Error> {
    let Some(node) = plan.node.as_ref().filter(|_| !host.installed().agent_env) else {
        return Ok(Vec::new());
    };
    let saved = host.saved_plan()?.and_then(|plan| plan.node);
    let resumed = saved.is_some_and(|saved| saved.storage == node.storage);
    let path = match &node.storage {
        Storage::Directory(path) => return check_directory(host, path).map(|()| Vec::new()),
        Storage::ZfsDataset(name) => return zfs::check_dataset(name).await.map(|()| Vec::new()),
        Storage::ZfsMirror(paths) => return zfs::check_mirror(paths, resumed, args).await,
        Storage::Disk(path) => path,
    };
    let disk = Disk::inspect(path).await?;
    let action = disk.decide(resumed)?;
    if action == DiskAction::WipeAndCreate {
        prompt::confirm_wipe(args, path, &disk.contents)?;
    }
    Ok(vec![(disk, action)])
}

fn check_directory(host: &Host, path: &Path) -> Result<(), Error> {
    let entries = match host.path(path).read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(at(path))?,
    };
    if entries.flatten().any(|entry| entry.file_name() != "lost+found") {
        return Err(Error::Conflict(format!(
            "the pool directory {} is not empty: move its contents away, or set --pool-dir or --disk",
            path.display()
        )));
    }
    Ok(())
}

fn check_kvm(host: &Host) -> Result<(), Error> {
    File::options().read(true).write(true).open(host.path("/dev/kvm")).map_err(|error| {
        Error::Local(format!(
            "cannot open /dev/kvm: {error}. A node needs KVM: enable VT-x or AMD-V in the firmware, or \
             nested virtualization if this is a virtual machine. Without them, see paravirtual.md in \
             the manual"
        ))
    })?;
    if !host.path("/sys/module/kvm_pvm").exists() {
        return Ok(());
    }
    let found = check_host(&host.read("/proc/cpuinfo")?, &host.read("/proc/cmdline")?);
    match found.verdict() {
        Verdict::Ok => Ok(()),
        _ => Err(Error::Local(format!("{}: {}", found.message, found.advice))),
    }
}

/// A saved login may hold the only copy of another cluster's token.
fn check_login(plan: &Plan, context: &str) -> Result<(), Error> {
    let Some(login) = Login::all().remove(context) else { return Ok(()) };
    let roots = JoinToken::fingerprints(&login.ca).unwrap_or_default();
    if roots.iter().any(|root| plan.roots.contains(root)) {
        return Ok(());
    }
    Err(Error::Conflict(format!(
        "the context {context} is logged in to another cluster ({}): run vpsctl logout, or add \
         --context NAME to save the new login under another name",
        login.servers.join(", ")
    )))
}
