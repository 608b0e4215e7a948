//! Starts a VMM process with its command line, log, cgroup and CPU placement.

use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use drover_vmm_api::config::DomainConfig;

use super::{NodeContext, cgroup, files, jail};
use crate::error::Error;
use crate::host::core_scheduling;
use crate::host::numa::NumaNode;
use crate::state::records::DomainFiles;

/// Where a new VMM's guest comes from.
#[derive(Debug, Clone, Copy)]
pub(super) enum LaunchMode {
    /// From its disks or its saved state.
    Boot,
    /// From a live migration.
    Incoming,
    /// From the running VMM, which has this many interfaces.
    Successor { interfaces: u32 },
}

/// Starts the process. `stdin` is the domain's lock file, or a successor's socket. With
/// `needs_lease`, a VMM that is too old to enforce the lease file refuses to start.
pub(super) fn spawn(
    context: &NodeContext,
    files: &DomainFiles,
    config: &DomainConfig,
    mode: LaunchMode,
    needs_lease: bool,
    stdin: OwnedFd,
    numa: Option<NumaNode>,
) -> Result<Child, Error> {
    files::write_config(&files.config, config)?;
    let log = files::open_log(&files.log)?;
    let copy =
        log.try_clone().map_err(|source| Error::Process { action: "share its log", source })?;
    let vmm = &context.vmm;
    let mut command = Command::new(vmm);
    command.arg("run").arg("--config").arg(&files.config);
    command.arg("--socket").arg(&files.socket).arg("--state-dir").arg(&files.out);
    command.args(match mode {
        LaunchMode::Boot => None,
        LaunchMode::Incoming => Some("--incoming".to_owned()),
        LaunchMode::Successor { interfaces } => Some(format!("--successor={interfaces}")),
    });
    if let Some(user) = jail::user(&config.uid) {
        command.arg("--jail-user").arg(user.to_string());
        command.arg("--socket-receiver").arg(&files.socket_receiver);
        if let Some(network) = jail::empty_network() {
            command.arg("--jail-network").arg(network);
        }
        if let Some(violation) = std::env::var_os(jail::VIOLATION) {
            command.arg("--jail-violation").arg(violation);
        }
    }
    command.stdin(Stdio::from(stdin)).stdout(Stdio::from(copy)).stderr(Stdio::from(log));
    command.current_dir("/").env_clear().env(drover_vmm_api::lease::VARIABLE, &files.lease);
    if needs_lease {
        command.arg("--lease").arg(&files.lease);
    }
    // No RUST_BACKTRACE: printing a backtrace opens files that do not exist in the jail.
    for name in ["PATH", "DROVER_LOG", "DROVER_LOG_FORMAT"] {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }
    let group = cgroup::make(&config.uid, config.memory_bytes);
    let isolates = context.smt.uses_core_scheduling();
    // SAFETY: the closure only makes system calls, and neither allocates nor locks.
    unsafe {
        command.pre_exec(move || {
            rustix::process::setsid()?;
            // Writing 0 moves the calling process into the cgroup.
            group.as_ref().map_or(Ok(0), |group| rustix::io::write(group, b"0"))?;
            // The node's CPUs may have been taken offline, which must not prevent the start.
            let _ = numa.as_ref().map(NumaNode::bind_caller);
            if isolates { core_scheduling::isolate_caller() } else { Ok(()) }
        });
    }
    let child = jail::spawn(&mut command).map_err(|source| Error::Process {
        action: "start --vmm",
        source: std::io::Error::new(source.kind(), format!("{}: {source}", vmm.display())),
    })?;
    // The agent may be protected from the kernel's out-of-memory killer; guests are not.
    let adjust = format!("/proc/{}/oom_score_adj", child.id());
    if let Err(err) = std::fs::write(adjust, "0") {
        tracing::debug!(%err, "cannot reset oom_score_adj");
    }
    Ok(child)
}
