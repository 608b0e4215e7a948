//! Reads a daemon's flags from its command line and its environment.
//!
//! clap takes a variable's value literally, but environment files and templates have conventions of
//! their own, which this crate applies to every flag that has a variable:
//!
//! - An empty value is the same as an unset variable, except that an empty list has no entries.
//! - A switch accepts `1`, `yes`, `on` and `true`, or `0`, `no`, `off` and `false`.
//! - White space and quotes around a value are ignored: `docker --env-file` passes them on.
//! - An error about a flag also names its variable.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;

use clap::builder::{BoolishValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, CommandFactory, Parser};

/// Parses `args`, which begin with the program's name, and the environment. Like
/// [`Parser::parse_from`], it exits after printing help or an error.
pub fn parse<T: Parser>(args: impl Iterator<Item = OsString>) -> T {
    try_parse(args.collect(), |name| std::env::var(name).ok()).unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit();
        }
        let text = error.to_string();
        let (cause, usage) = text.split_once("\n\n").unwrap_or((&text, ""));
        eprint!("{}\n\n{usage}", explain::<T>(&cause));
        std::process::exit(error.exit_code())
    })
}

/// The error's message, followed by the variable of each flag that it mentions and that is not on
/// this process's command line.
pub fn explain<T: CommandFactory>(error: &impl Display) -> String {
    let (message, args) = (error.to_string(), Vec::from_iter(std::env::args_os()));
    let command = T::command();
    let variables: Vec<String> = command
        .get_arguments()
        .filter_map(|arg| flag_and_variable(arg, &args))
        .filter(|(flag, _)| {
            message.split(|c: char| !c.is_alphanumeric() && c != '-').any(|word| word == flag)
        })
        .map(|(flag, variable)| format!("{} sets {flag}", variable.display()))
        .collect();
    if variables.is_empty() { message } else { format!("{message} ({})", variables.join(", ")) }
}

/// A variable's value without the white space and quotes around it.
#[must_use]
pub fn trim(value: &str) -> &str {
    let value = value.trim();
    let unquote = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    unquote('"').or_else(|| unquote('\'')).unwrap_or(value).trim()
}

/// `None` if the flag has no variable, or the command line overrides it.
fn flag_and_variable<'a>(arg: &'a Arg, args: &[OsString]) -> Option<(String, &'a OsStr)> {
    let flag = format!("--{}", arg.get_long()?);
    let is_given = args.iter().any(|word| word.to_string_lossy().split('=').next() == Some(&flag));
    (!is_given).then_some((flag, arg.get_env()?))
}

/// Turns each variable that is set into flags, in this process's memory only.
fn try_parse<T: Parser>(
    mut args: Vec<OsString>,
    variable: impl Fn(&OsStr) -> Option<String>,
) -> Result<T, clap::Error> {
    if args.is_empty() || args.iter().any(|word| word == "--help" || word == "-h") {
        return T::try_parse_from(args);
    }
    let (declared, mut command, mut flags) = (T::command(), T::command(), Vec::new());
    for arg in declared.get_arguments() {
        let Some((flag, name)) = flag_and_variable(arg, &args) else { continue };
        let Some(value) = variable(name) else { continue };
        let value = trim(&value);
        command = command.mut_arg(arg.get_id(), |arg| arg.env(None));
        if let Some(delimiter) = arg.get_value_delimiter() {
            command = command.mut_arg(arg.get_id(), |arg| arg.default_value(None));
            let entries = value.split(delimiter).map(str::trim).filter(|entry| !entry.is_empty());
            flags.extend(entries.map(|entry| format!("{flag}={entry}")));
        } else if value.is_empty() {
            continue;
        } else if matches!(arg.get_action(), ArgAction::SetTrue) {
            let Ok(is_on) = BoolishValueParser::new().parse_ref(&declared, None, value.as_ref())
            else {
                let message =
                    format!("{flag} \"{value}\": expected true or false, 1 or 0, on or off");
                return Err(command.error(ErrorKind::InvalidValue, message));
            };
            flags.extend(is_on.then_some(flag));
        } else {
            flags.push(format!("{flag}={value}"));
        }
    }
    args.splice(1..1, flags.into_iter().map(OsString::from));
    T::from_arg_matches(&command.try_get_matches_from(args)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Parser)]
    struct Options {
        #[arg(long, env = "TEST_TLS")]
        tls: bool,
        #[arg(long, env = "TEST_LEASE", default_value_t = 15)]
        lease: u32,
        #[arg(long, env = "TEST_PORTS", value_delimiter = ',', default_value = "67")]
        port: Vec<u16>,
    }

    fn read(name: &str, value: &str, args: &[&str]) -> Result<Options, String> {
        let args = ["daemon"].iter().chain(args).map(OsString::from).collect();
        try_parse(args, |asked| (asked == name).then(|| value.to_owned()))
            .map_err(|error| explain::<Options>(&error))
    }

    #[test]
    fn values_follow_the_conventions_of_environment_files() {
        for (value, is_on) in
            [("0", false), ("", false), ("No", false), ("1", true), ("on\r", true)]
        {
            assert_eq!(read("TEST_TLS", value, &[]).unwrap().tls, is_on, "{value}");
        }
        for (value, lease) in [("", 15), ("\"\"", 15), (" '7' ", 7), ("0", 0)] {
            assert_eq!(read("TEST_LEASE", value, &[]).unwrap().lease, lease, "{value}");
        }
        assert_eq!(read("TEST_PORTS", "53, 80,", &[]).unwrap().port, [53, 80]);
        assert!(read("TEST_PORTS", "", &[]).unwrap().port.is_empty());
        assert_eq!(read("OTHER", "", &[]).unwrap().port, [67]);
    }

    #[test]
    fn the_command_line_overrides_a_variable() {
        assert_eq!(read("TEST_LEASE", "soon", &["--lease=3"]).unwrap().lease, 3);
        assert_eq!(read("TEST_PORTS", "53", &["--port", "1"]).unwrap().port, [1]);
    }

    #[test]
    fn errors_name_the_variable() {
        for name in ["TEST_TLS", "TEST_LEASE", "TEST_PORTS"] {
            let error = read(name, "maybe", &[]).unwrap_err();
            assert!(error.contains(name) && error.contains("maybe"), "{error}");
        }
    }
}
