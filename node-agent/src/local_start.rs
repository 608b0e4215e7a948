//! `drover-agent start-local`: starts domains from their last assignments, without a controller.
//!
//! The command leaves a request in the run directory, which the agent answers and removes.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use drover_atomic_file::AtomicFile;
use drover_proto::agent::v1::Assignment;
use drover_proto::agent::v1::assignment::Role;
use drover_proto::v1::PowerState;
use drover_types::DomainId;

use crate::error::Error;
use crate::state::assignment_cache::AssignmentCache;
use crate::state::records::AgentDirs;
use crate::state::state_entry::StateEntry;

/// The uids to start, one on each line.
const REQUEST: &str = "start-local";
/// The request gets this name if the agent has a controller.
const REFUSED: &str = "start-local.refused";
const POLL: Duration = Duration::from_millis(250);
/// The agent first inspects its domains and pools, for up to 20 s.
const POLLS_MAX: u32 = 160;
const RISK: &str = "The controllers may have stopped, suspended or deleted these domains, or restarted them on another \
                    node, after this node lost contact. A domain could then run twice, with the same address. Make \
                    sure that this node was not declared dead.";

/// Start this node's domains while the controllers have no quorum.
///
/// After a reboot, a node starts no guest until the controllers confirm that it still owns it. This
/// command skips that check, and uses each domain's last known settings. Without --yes, it only lists
/// the domains and explains the risk.
///
/// It leaves out domains that were migrating, are saved or in a shared pool, or have automatic restart.
/// Routed, NAT and private networks stay down. The controllers take over the running guests when they
/// return.
#[derive(Debug, Parser)]
#[command(
    name = "drover-agent start-local",
    bin_name = "drover-agent start-local",
    max_term_width = 100
)]
pub struct Options {
    /// The domains to start [default: all that should run]
    domains: Vec<String>,
    /// Accept the risk, and start the domains
    #[arg(long)]
    yes: bool,
    /// The agent's state directory
    #[arg(long, env = "DROVER_STATE_DIR", value_name = "DIR", default_value = "/var/lib/drover")]
    state_dir: PathBuf,
    /// The agent's runtime directory
    #[arg(long, env = "DROVER_RUN_DIR", value_name = "DIR", default_value = "/run/drover")]
    run_dir: PathBuf,
}

/// Why only the controllers may start this domain.
pub(crate) fn obstacle(assignment: &Assignment) -> Option<&'static str> {
    Some(match &assignment.role {
        Some(Role::Owner(owner)) if owner.power() != PowerState::Running => "it should not run",
        Some(Role::Owner(_)) if assignment.outgoing.is_some() => "it was migrating",
        Some(Role::Owner(_)) if assignment.lease_generation != 0 => "it has automatic restart",
        Some(Role::Owner(_)) if assignment.memory.is_some() => "it is saved",
        Some(Role::Owner(_)) => return None,
        _ => "it was migrating",
    })
}

/// Runs the command.
///
/// # Errors
/// A domain is unknown or cannot be started, `--yes` is missing, or the agent does not accept it.
pub async fn run(Options { domains, yes, state_dir, run_dir }: Options) -> Result<(), Error> {
    let dirs = AgentDirs { state: state_dir, run: run_dir };
    let (cache, uids) =
        (AssignmentCache::open(StateEntry::Assignments.path(&dirs.state))?, dirs.domains()?);
    let mut all: Vec<_> = uids.iter().filter_map(|uid| cache.of(uid)).collect();
    let is_named =
        |one: &Assignment, name: &String| DomainId::bare(&one.name) == DomainId::bare(name);
    if let Some(unknown) = domains.iter().find(|name| !all.iter().any(|one| is_named(one, name))) {
        return Err(Error::Domain(format!("this node has no settings of a domain {unknown:?}")));
    }
    all.retain(|one| domains.is_empty() || domains.iter().any(|name| is_named(one, name)));
    let (shared, mut request) = (StateEntry::SharedPools.path(&dirs.state), String::new());
    for one in all {
        let is_shared = one.disks.iter().any(|disk| shared.join(&disk.pool).exists());
        match obstacle(one).or_else(|| is_shared.then_some("it is in a shared pool")) {
            Some(why) => println!("{}: left out, because {why}", one.name),
            None => {
                println!("{}: {}", one.name, if yes { "starting" } else { "can be started" });
                request += &format!("{}\n", one.uid);
            }
        }
    }
    match (request.is_empty(), yes) {
        (true, _) => Err(Error::Domain("there is no domain to start".into())),
        (false, false) => Err(Error::Domain(format!("{RISK} Then repeat this command with --yes"))),
        (false, true) => send(&dirs, &request).await,
    }
}

async fn send(dirs: &AgentDirs, request: &str) -> Result<(), Error> {
    let (path, refused) = (dirs.run.join(REQUEST), dirs.run.join(REFUSED));
    AtomicFile::new(&path)
        .volatile()
        .write(request)
        .map_err(|error| Error::io("write", &path, error))?;
    for _ in 0..POLLS_MAX {
        tokio::time::sleep(POLL).await;
        match (path.exists(), std::fs::remove_file(&refused).is_ok()) {
            (_, true) => {
                let why = "nothing was started: the agent has reached the controllers, which decide what runs";
                return Err(Error::Domain(why.into()));
            }
            (false, _) => return Ok(()),
            (true, _) => {}
        }
    }
    drover_storage::remove(&path)?;
    Err(Error::Domain(
        "nothing was started: the agent does not respond; see systemctl status drover-agent".into(),
    ))
}

/// Takes a pending request, or refuses it if the agent `has_controller`.
pub(crate) fn take_request(dirs: &AgentDirs, has_controller: bool) -> Option<Vec<String>> {
    let path = dirs.run.join(REQUEST);
    let request = std::fs::read_to_string(&path).ok()?;
    if has_controller {
        // If this fails, the command times out.
        let _ = std::fs::rename(&path, dirs.run.join(REFUSED));
        return None;
    }
    std::fs::remove_file(&path).ok()?;
    Some(request.lines().map(str::to_owned).collect())
}
