//! Dynamic shell completion. The shell's script runs `vpsctl` with the partial command line, and
//! `vpsctl` queries the cluster for resource names.

use std::ffi::OsStr;

use clap::{Arg, Command, CommandFactory, Parser};
use clap_complete::{
    ArgValueCompleter, CompleteEnv, CompletionCandidate, PathCompleter, Shell,
    engine::ValueCompleter, env::Shells,
};

use crate::{
    args::{Cli, Output},
    commands,
    error::Error,
    out::{self, human::short},
};

/// Set by the script.
const VARIABLE: &str = "VPSCTL_COMPLETE";

/// Prints completions and exits if the process was started by a completion script.
pub(crate) fn answer_shell() {
    CompleteEnv::with_factory(|| with_names(Cli::command())).var(VARIABLE).complete();
}

pub(crate) fn print_script(shell: Shell) -> Result<(), Error> {
    let (shells, mut script) = (Shells::builtins(), Vec::new());
    let completer = shells
        .completer(&shell.to_string())
        .ok_or_else(|| Error::Usage(format!("completion is not supported for {shell}")))?;
    let written = completer.write_registration(VARIABLE, "vpsctl", "vpsctl", "vpsctl", &mut script);
    written.map_err(|error| Error::Local(error.to_string()))?;
    out::print_bytes(&script)
}

fn with_names(command: Command) -> Command {
    let creates = command.get_name() == "create";
    let complete = |arg: Arg| {
        let noun = match (arg.get_id().as_str(), arg.get_value_names()) {
            // A new resource's name cannot be completed.
            _ if creates && arg.is_positional() => return arg,
            ("to", Some([value])) if value == "NODE" => "node",
            ("for_domain", _) => "domain",
            ("cdrom", Some(_)) => "image",
            ("chosen", _) => "context",
            ("backup_target", _) => "backup target",
            ("backup", Some([value])) if value == "BACKUP" => "backup",
            ("backup_or_directory", _) => {
                return arg.add(ArgValueCompleter::new(backups_and_directories));
            }
            (
                noun @ ("node" | "domain" | "image" | "volume" | "snapshot" | "network" | "token"),
                _,
            ) => noun,
            (noun @ ("operation" | "tenant" | "plan" | "webhook" | "context" | "floating"), _) => {
                noun
            }
            ("location", _) => "location",
            _ => return arg,
        }
        .to_owned();
        arg.add(ArgValueCompleter::new(move |typed: &OsStr| {
            names(&noun, &typed.to_string_lossy()).unwrap_or_default()
        }))
    };
    command.mut_args(complete).mut_subcommands(with_names)
}

fn backups_and_directories(typed: &OsStr) -> Vec<CompletionCandidate> {
    let text = typed.to_string_lossy();
    // Completing a path must not wait for a controller.
    let may_be_uuid = text.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    let mut all = may_be_uuid.then(|| names("backup", &text)).flatten().unwrap_or_default();
    all.extend(PathCompleter::dir().complete(typed));
    all
}

/// The names from `vpsctl NOUN list`, using the connection flags typed so far and a 1 s timeout.
fn names(noun: &str, typed: &str) -> Option<Vec<CompletionCandidate>> {
    // Output on stderr would corrupt the line being edited.
    rustix::stdio::dup2_stderr(std::fs::File::options().write(true).open("/dev/null").ok()?)
        .ok()?;
    let line = format!("vpsctl {noun} list --output=name --timeout=1s");
    let mut line: Vec<_> = line.split(' ').map(str::to_owned).collect();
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
