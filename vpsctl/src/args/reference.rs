//! Generates the command list and exit codes in `docs/vpsctl.md`, and the global options in
//! `docs/configuration.md`.

#[path = "../../../controller/tests/configuration/markdown.rs"]
mod markdown;

use clap::{Command, CommandFactory};

use self::markdown::{expect_sections, flag_table, row};
use super::{Cli, EXIT_CODES};

#[test]
fn generated_pages_match_the_help() {
    let commands =
        row(&["Command", "Description"]) + &row(&["---"; 2]) + &command_rows("", &Cli::command());
    expect_sections("vpsctl.md", &[("exit codes", exit_codes()), ("commands", commands)]);
    expect_sections("configuration.md", &[("vpsctl", flag_table(Cli::command()))]);
}

fn command_rows(prefix: &str, parent: &Command) -> String {
    let rows = |command: &Command| {
        let name = format!("{prefix}{}", command.get_name());
        if command.has_subcommands() {
            return command_rows(&format!("{name} "), command);
        }
        row(&[&format!("`{name}`"), &command.get_about().unwrap().to_string()])
    };
    parent.get_subcommands().filter(|command| !command.is_hide_set()).map(rows).collect()
}

fn exit_codes() -> String {
    let mut table = row(&["Code", "Meaning"]) + &row(&["---"; 2]);
    for line in EXIT_CODES.lines().skip(1).take_while(|line| !line.is_empty()) {
        let (code, meaning) = line.trim().split_once(' ').unwrap();
        table += &row(&[code, meaning]);
    }
    table
}
