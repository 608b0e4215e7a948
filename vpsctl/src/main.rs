//! `vpsctl`, the Drover command-line client.
//!
//! - [`args`] defines every command and flag with its help, and [`parse`] validates values.
//! - [`commands`] turns them into calls of the API, and answers into text through [`out`]: tables and
//!   sentences, or JSON.
//! - [`client`] sends API calls and fails over between controllers.
//! - [`login`] resolves the controller addresses and the token.
//! - [`wait`] waits for a long-running operation, with [`progress`] on stderr; [`transfer`]
//!   shows the progress of an import or a backup there.
//! - [`setup`] creates a cluster on this machine, or joins it to one.
//! - [`backup`] reads and writes a directory of backups.
//! - [`guest_import`] translates the guests of other platforms, and [`disk_copy`] copies their disks.
//! - [`watch`] repeats a command, and [`complete`] provides shell completion.
//! - [`error`] maps every failure to one line and an exit code.
//!
//! It uses only the public API (`drover-proto`), which is equally available to other clients.

// First, because it replaces `eprintln!` in the modules that follow.
#[macro_use]
mod out;

mod args;
mod backup;
mod client;
mod commands;
mod complete;
mod disk_copy;
mod error;
mod guest_import;
mod login;
mod parse;
mod progress;
mod setup;
mod synonyms;
mod transfer;
mod wait;
mod watch;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use tracing::Instrument;

use crate::{
    args::{Cli, Command},
    error::{Error, Exit},
};

fn main() -> ExitCode {
    complete::answer_shell();
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage(&error),
    };
    out::set_format(cli.global.output);
    end(match &cli.command {
        Command::Completions { shell } => complete::print_script(*shell),
        Command::Man { directory } => std::fs::create_dir_all(directory)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), directory))
            .map_err(|error| Error::Local(format!("{}: {error}", directory.display()))),
        _ => run(cli),
    })
}

/// Prints clap's help or error. The error names the flag even if the value came from its variable.
fn usage(error: &clap::Error) -> ExitCode {
    let _ = error.print();
    if !error.use_stderr() {
        return ExitCode::SUCCESS;
    }
    let arguments: Vec<_> = std::env::args_os().map(|word| word.display().to_string()).collect();
    for hint in synonyms::hints(error, &arguments) {
        eprintln!("hint: {hint}");
    }
    for name in ["DROVER_SERVER", "DROVER_CA", "DROVER_CONTEXT"] {
        if std::env::var_os(name).is_some_and(|value| value.is_empty()) {
            eprintln!("hint: {name} is set but empty: give it a value, or unset it");
        }
    }
    ExitCode::from(Exit::Usage as u8)
}

/// Prints the error, if there is one, and returns the exit code.
fn end(result: Result<(), Error>) -> ExitCode {
    let code = match result {
        Ok(()) => Exit::Ok,
        Err(error) => {
            let code = error.exit();
            if !matches!(error, Error::PipeClosed) {
                eprintln!("error: {error}");
                if let Some(hint) = error.hint() {
                    eprintln!("hint: {hint}");
                }
            }
            code
        }
    };
    ExitCode::from(code as u8)
}

fn run(cli: Cli) -> Result<(), Error> {
    let local = |e: std::io::Error| Error::Local(format!("cannot start: {e}"));
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(local)?;
    let _telemetry = telemetry()?;
    runtime.block_on(watch::run(cli).instrument(tracing::info_span!("vpsctl")))
}

/// Enables logs and traces only if the environment requests them, to keep stderr readable.
fn telemetry() -> Result<Option<drover_telemetry::Guard>, Error> {
    if !drover_telemetry::is_requested() {
        return Ok(None);
    }
    drover_telemetry::init("vpsctl", None).map(Some).map_err(|e| Error::Local(e.to_string()))
}
