//! `drover-agent shutdown`, which handles domains when the node shuts down. systemd runs it when
//! stopping `drover-guests.service`, before it stops the agent, the network and storage.
//!
//! ```text
//!  drover-agent shutdown ──RUN/shutdown──► the agent ──SetShutdown──► leader: cordon, migrate, save
//!          │             ◄─RUN/shutdown.answer──┘
//!          └──► the VMMs that are left: power button, and at the deadline Quit
//! ```
//!
//! The last step needs neither the agent nor a controller. The agent starts no VMM while the notice
//! file exists. Once a reboot or a start of the unit has removed the file, the agent asks the
//! leader to undo its steps.
//!
//! The unit is separate because the agent's unit restarts at every upgrade. The last step stands
//! alone because a UPS also shuts down the controllers.

mod guests;
pub mod mounts;
mod relay;
mod volumes;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use drover_proto::agent::v1::{SetShutdownRequest, ShutdownPolicy};
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::state::records::AgentDirs;
pub(crate) use relay::ShutdownRelay;

/// The file in the run directory that holds a `SetShutdownRequest`.
const NOTICE: &str = "shutdown";
/// The file in the run directory that is rewritten on each leader response: [`DONE`] or empty.
const ANSWER: &str = "shutdown.answer";
const DONE: &str = "done";
const POLL: Duration = Duration::from_millis(500);
/// After this long without a response, the agent or the controllers count as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time reserved for guests to shut down, capped at half of the total.
const STOP_TIME: Duration = Duration::from_secs(120);
const POLICY_VARIABLE: &str = "DROVER_SHUTDOWN_POLICY";
const TIME_VARIABLE: &str = "DROVER_SHUTDOWN_TIME";
const TIME_MIN: Duration = Duration::from_secs(10);
/// systemd forces a reboot that takes 30 minutes.
const TIME_MAX: Duration = Duration::from_secs(25 * 60);

/// Migrate, save or stop all domains on this node, and wait until none is running.
///
/// This command runs at every node shutdown and on `systemctl stop drover-guests`. The domains
/// return after the next boot, or on `systemctl start drover-guests`.
#[derive(Debug, Parser)]
#[command(name = "drover-agent shutdown", bin_name = "drover-agent shutdown", max_term_width = 100)]
pub struct Options {
    /// Action for running domains. Domains that cannot be migrated or saved are shut down
    #[arg(long, env = POLICY_VARIABLE, default_value = "stop", ignore_case = true)]
    policy: Policy,
    /// Time limit, after which remaining domains are forcibly powered off (10s to 25m)
    #[arg(long, env = TIME_VARIABLE, value_name = "DURATION", default_value = "10m", value_parser = parse_time)]
    time: Duration,
    /// Cancel the shutdown and bring the domains back
    #[arg(long)]
    cancel: bool,
    /// The agent's state directory
    #[arg(long, env = "DROVER_STATE_DIR", value_name = "DIR", default_value = "/var/lib/drover")]
    state_dir: PathBuf,
    /// The agent's runtime directory
    #[arg(long, env = "DROVER_RUN_DIR", value_name = "DIR", default_value = "/run/drover")]
    run_dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum Policy {
    /// Live-migrate domains to other nodes, and migrate them back afterwards
    Migrate,
    /// Save each domain's memory to its pool, and resume it afterwards
    Save,
    /// Shut guests down with the ACPI power button, and boot them afterwards
    #[value(alias = "shutdown")]
    Stop,
}

fn parse_time(text: &str) -> Result<Duration, &'static str> {
    let time = humantime::parse_duration(text).ok();
    time.filter(|time| (TIME_MIN..=TIME_MAX).contains(time)).ok_or("expected 10s to 25m")
}

/// Describes the first invalid shutdown variable, if any, and its accepted values.
pub(crate) fn wrong_setting(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let wrong = |name, parse: fn(&str) -> Option<&'static str>| {
        let value = variable(name)?;
        let value = Some(drover_flags::trim(&value)).filter(|value| !value.is_empty())?;
        parse(value).map(|accepted| format!("{name} is {value:?} ({accepted})"))
    };
    wrong(POLICY_VARIABLE, |text| {
        Policy::from_str(text, true).err().map(|_| "expected migrate, save or stop")
    })
    .or_else(|| wrong(TIME_VARIABLE, |text| parse_time(text).err()))
}

/// Runs the command.
///
/// # Errors
/// The agent's directories cannot be used.
pub async fn run(options: Options) -> Result<(), Error> {
    let dirs = AgentDirs { state: options.state_dir, run: options.run_dir };
    if options.cancel {
        return if is_under_way(&dirs) {
            Ok(drover_storage::remove(&dirs.run.join(NOTICE))?)
        } else {
            Ok(())
        };
    }
    let (began, first_part) = (Instant::now(), options.time - STOP_TIME.min(options.time / 2));
    tracing::info!(policy = ?options.policy, time = ?options.time, "the node is shutting down; applying the shutdown policy");
    let policy = match options.policy {
        Policy::Migrate => ShutdownPolicy::Migrate,
        Policy::Save => ShutdownPolicy::Save,
        Policy::Stop => ShutdownPolicy::Stop,
    };
    let notice = SetShutdownRequest {
        policy: policy.into(),
        seconds: first_part.as_secs() as u32,
        ..Default::default()
    };
    // Remove any response left by an earlier shutdown.
    let _ = fs::remove_file(dirs.run.join(ANSWER));
    let outcome = match drover_storage::write(&dirs.run.join(NOTICE), 1, &notice.encode_to_vec()) {
        Err(error) => Err(error.to_string()),
        Ok(()) if options.policy == Policy::Stop || dirs.domains()?.is_empty() => Ok(()),
        Ok(()) => wait_for_leader(&dirs, began + first_part).await.map_err(str::to_owned),
    };
    if let Err(reason) = outcome {
        tracing::warn!(reason, "shutting down the remaining guests");
        // The leader must begin no further saves. The domains' tasks refuse them too.
        let notice = SetShutdownRequest { policy: ShutdownPolicy::Stop.into(), ..notice };
        let _ = drover_storage::write(&dirs.run.join(NOTICE), 1, &notice.encode_to_vec());
    }
    guests::shut_down(&dirs, began + options.time).await?;
    volumes::unmap(&dirs).await
}

async fn wait_for_leader(dirs: &AgentDirs, deadline: Instant) -> Result<(), &'static str> {
    let (path, mut last_update) = (dirs.run.join(ANSWER), (None, Instant::now()));
    while !fs::read_to_string(&path).is_ok_and(|answer| answer == DONE) {
        let written = fs::metadata(&path).and_then(|file| file.modified()).ok();
        if written != last_update.0 {
            last_update = (written, Instant::now());
        }
        if last_update.1.elapsed() > RESPONSE_TIMEOUT {
            return Err("the agent or the controllers are not responding");
        }
        if Instant::now() >= deadline {
            return Err("DROVER_SHUTDOWN_TIME is too short to migrate or save all domains");
        }
        sleep(POLL).await;
    }
    Ok(())
}

/// Whether a host shutdown is in progress.
pub(crate) fn is_under_way(dirs: &AgentDirs) -> bool {
    dirs.run.join(NOTICE).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_named_exactly_when_the_command_refuses_it() {
        let values = ["stop", "Migrate", "shutdown", "sotp", "", "10m", "600", "9s", "26m"];
        for (name, flag) in [(POLICY_VARIABLE, "--policy"), (TIME_VARIABLE, "--time")] {
            for value in values {
                let named = wrong_setting(|asked| (asked == name).then(|| value.to_owned()));
                let is_refused = !value.is_empty()
                    && Options::try_parse_from(["shutdown", flag, value]).is_err();
                assert_eq!(named.is_some(), is_refused, "{name}={value}");
                assert!(named.is_none_or(|words| words.starts_with(name)));
            }
        }
    }
}
