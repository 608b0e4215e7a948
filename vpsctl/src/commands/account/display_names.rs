//! Lets a tenant that can order use display names in all commands that take an id.

use std::iter::successors;

use clap::{CommandFactory, FromArgMatches};

use super::Account;
use crate::{
    args::{BackupCommand, Cli, Command, ResourceKind},
    commands::Context,
    error::Error,
    out::human::short,
};

/// The ids of clap's arguments that name one resource.
const ARGUMENTS: [(&str, ResourceKind); 5] = [
    ("domain", ResourceKind::Domain),
    ("for_domain", ResourceKind::Domain),
    ("volume", ResourceKind::Volume),
    ("network", ResourceKind::Network),
    ("floating", ResourceKind::Floating),
];

/// Parses the process's arguments again, with resource names in place of display names.
pub(in crate::commands) async fn resolve(
    context: &Context,
    command: Command,
) -> Result<Command, Error> {
    // This command reads a directory, also while no controller is reachable.
    if matches!(&command, Command::Backup(BackupCommand::List { directory: Some(_), .. })) {
        return Ok(command);
    }
    // Shell completion runs a command that is not in the arguments.
    let Ok(matches) = Cli::command().try_get_matches() else { return Ok(command) };
    let levels = successors(Some(&matches), |outer| Some(outer.subcommand()?.1));
    let (innermost, mut parser) = (levels.last().unwrap_or(&matches), Cli::command());
    for (id, kind) in ARGUMENTS {
        let values = innermost.try_get_many::<String>(id).ok().flatten().into_iter().flatten();
        let [given] = values.filter(|value| !value.is_empty()).collect::<Vec<_>>()[..] else {
            continue;
        };
        let Some(account) = Account::of_caller(context).await? else { return Ok(command) };
        match account.find(kind, short(given)).await {
            // The argument may name a new resource, or one of the provider's.
            Err(Error::Missing(_)) => {}
            found => parser = with_value(parser, id, &found?.name),
        }
    }
    let cli = parser.try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches));
    Ok(cli.map_err(|error| Error::Usage(error.to_string()))?.command)
}

fn with_value(parser: clap::Command, id: &str, value: &str) -> clap::Command {
    let replace = |arg: clap::Arg| {
        let value = value.to_owned();
        match arg.get_id() == id && arg.get_action().takes_values() {
            true => arg.value_parser(move |_: &str| Ok::<_, String>(value.clone())),
            false => arg,
        }
    };
    parser.mut_args(replace).mut_subcommands(|inner| with_value(inner, id, value))
}
