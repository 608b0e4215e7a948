//! Asks on a terminal for the settings that neither a flag nor an earlier run gives.

use std::{
    io::{IsTerminal, stderr, stdin},
    net::IpAddr,
    path::Path,
};

use dialoguer::Input;

use super::{
    args::{MachineArgs, Role, bridge_name, node_name, plain_path},
    disk::device_number,
    host::run,
    plan::{DEFAULT_BRIDGE, DEFAULT_POOL_DIR, Defaults, Plan, storage_flag},
};
use crate::error::Error;

fn is_interactive(args: &MachineArgs) -> bool {
    !args.yes && stdin().is_terminal() && stderr().is_terminal()
}

/// Returns the flags with the answers filled in.
pub(super) async fn complete(
    mut args: MachineArgs,
    role: Role,
    saved: Option<&Plan>,
    defaults: &Defaults,
) -> Result<MachineArgs, Error> {
    if !is_interactive(&args) {
        return Ok(args);
    }
    if args.address.is_none() && saved.is_none() {
        let default = defaults.address.map(|address| address.to_string());
        let parse = |text: &str| text.parse::<IpAddr>().map_err(|error| error.to_string());
        args.address = Some(ask("IP address for cluster traffic", default.as_deref(), parse)?);
    }
    if !role.has_node() || saved.is_some_and(|plan| plan.node.is_some()) {
        return Ok(args);
    }
    if args.name.is_none() {
        args.name = Some(ask("Node name", Some(&defaults.name), node_name)?);
    }
    if args.bridge.is_none() && !args.routed.is_given() {
        args.bridge = Some(ask("Bridge for guests", Some(DEFAULT_BRIDGE), bridge_name)?);
    }
    if storage_flag(&args).is_none() {
        let disks = run("lsblk", &["--paths", "--output=NAME,SIZE,FSTYPE,MOUNTPOINT"]).await;
        eprint!("{}", disks.unwrap_or_default());
        let parse = |text: &str| match device_number(text) {
            Some(_) => Ok((Some(text.into()), None)),
            None if text.starts_with("/dev/") => Err(format!("{text} is not a block device")),
            None => plain_path(text).map(|dir| (None, Some(dir))),
        };
        (args.disk, args.pool_dir) =
            ask("Disk or directory for guests' volumes", Some(DEFAULT_POOL_DIR), parse)?;
    }
    Ok(args)
}

/// Succeeds only if the operator names the disk again, in `--wipe-disk` or at a prompt.
pub(super) fn confirm_wipe(
    args: &MachineArgs,
    disk: &Path,
    contents: &[String],
) -> Result<(), Error> {
    let name = disk.display();
    let found = format!("{name} is not empty ({})", contents.join(", "));
    let mut confirmed = args.wipe_disk.clone();
    if confirmed.is_empty() && is_interactive(args) {
        eprintln!("{found}.");
        let question = format!("Type {name} to destroy all data on it");
        confirmed.push(ask(&question, Some("cancel"), |text| Ok(text.into()))?);
    }
    if confirmed.iter().filter_map(device_number).any(|number| Some(number) == device_number(disk))
    {
        return Ok(());
    }
    let flags = if args.zfs_mirror.is_some() { "add".into() } else { format!("use --disk {name}") };
    Err(Error::Conflict(format!(
        "{found}; nothing was changed. To destroy all data on it, {flags} --wipe-disk {name}"
    )))
}

/// Asks for yes or no. Without a terminal, the answer is no.
pub(super) fn agrees(args: &MachineArgs, question: &str) -> Result<bool, Error> {
    let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(true),
        "n" | "no" => Ok(false),
        _ => Err("expected yes or no".to_owned()),
    };
    Ok(is_interactive(args) && ask(question, Some("yes"), parse)?)
}

/// Repeats the question until `parse` accepts the answer.
fn ask<T>(
    question: &str,
    default: Option<&str>,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, Error> {
    let mut input = Input::<String>::new().with_prompt(question);
    if let Some(default) = default {
        input = input.default(default.to_owned());
    }
    let answer = input.validate_with(|text: &String| parse(text.trim()).map(drop)).interact_text();
    let answer =
        answer.map_err(|error| Error::Local(format!("cannot read the terminal: {error}")))?;
    parse(answer.trim()).map_err(Error::Usage)
}
