//! Completion in shells. Their script calls `vpsctl` with the line so far, which asks the cluster for names.

use std::ffi::OsStr;

use clap::{Arg, Command, CommandFactory, Parser};
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate, Shell, env::Shells};

use crate::{
    args::{Cli, Output},
    commands,
    error::Error,
    out::{self, human::short},
};

/// Set by the script.
const VARIABLE: &str = "VPSCTL_COMPLETE";

/// Answers and ends the process, if a shell has called it.
pub(crate) fn answer_shell() {
    CompleteEnv::with_factory(|| with_names(Cli::command())).var(VARIABLE).complete();
}

pub(crate) fn print_script(shell: Shell) -> Result<(), Error> {
    let (shells, mut script) = (Shells::builtins(), Vec::new());
    let completer = shells
        .completer(&shell.to_string())
        .ok_or_else(|| Error::Usage(format!("{shell} has no completion")))?;
    let written = completer.write_registration(VARIABLE, "vpsctl", "vpsctl", "vpsctl", &mut script);
    written.map_err(|error| Error::Local(error.to_string()))?;
    out::print_bytes(&script)
}

fn with_names(command: Command) -> Command {
    let creates = command.get_name() == "create";
    let complete = |arg: Arg| {
        let noun = match (arg.get_id().as_str(), arg.get_value_names()) {
            // The name of what is to be made.
            _ if creates && arg.is_positional() => return arg,
            ("to", Some([value])) if value == "NODE" => "node",
            ("for_domain", _) => "domain",
            ("cdrom", Some(_)) => "image",
            ("chosen", _) => "context",
            (
                noun @ ("node" | "domain" | "image" | "volume" | "snapshot" | "network" | "token"),
                _,
            ) => noun,
            (noun @ ("operation" | "tenant" | "plan" | "webhook" | "context"), _) => noun,
            _ => return arg,
        }
        .to_owned();
        arg.add(ArgValueCompleter::new(move |typed: &OsStr| {
            names(&noun, &typed.to_string_lossy()).unwrap_or_default()
        }))
    };
    command.mut_args(complete).mut_subcommands(with_names)
}

/// What `vpsctl NOUN list` finds within a second, at the cluster that the line names.
fn names(noun: &str, typed: &str) -> Option<Vec<CompletionCandidate>> {
    // A word on stderr would land in the middle of the line.
    rustix::stdio::dup2_stderr(std::fs::File::create("/dev/null").ok()?).ok()?;
    let mut line =
        ["vpsctl", noun, "list", "--output=name", "--timeout=1s"].map(str::to_owned).to_vec();
    line.extend((noun == "domain").then(|| format!("--search={typed}")));
    let words: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let words: Vec<&str> =
        words.iter().flat_map(|word| word.splitn(2, '=')).filter(|word| !word.is_empty()).collect();
    let flags = words
        .windows(2)
        .filter(|pair| noun != "context" && matches!(pair[0], "--server" | "--ca" | "--context"));
    line.extend(flags.map(|pair| pair.join("=")));
    out::set_format(Output::Name);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let listed =
        runtime.block_on(out::captured(commands::run(Cli::try_parse_from(line).ok()?))).ok()?;
    Some(
        listed
            .lines()
            .map(short)
            .filter(|id| id.starts_with(typed))
            .map(CompletionCandidate::new)
            .collect(),
    )
}
