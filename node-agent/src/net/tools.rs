//! Runs `nft` and `wg`.

use std::io::ErrorKind;
use std::process::{Command, Stdio};
use std::time::Duration;

use drover_distribution::Distribution;
use drover_process::{Limits, Process};
use serde_json::Value;

/// The programs are fast, but `nft` may wait for a concurrent ruleset update.
const TIME_MAX: Duration = Duration::from_secs(10);
/// A script gets another second for this many bytes. The rules of 1,000 domains take several seconds.
const BYTES_PER_SECOND: usize = 64 << 10;
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
/// The largest output is the list of all NAT connections.
const STDOUT_BYTES_MAX: usize = 1 << 30;
/// Error output is truncated to this length.
const STDERR_CHARS_MAX: usize = 300;

/// A program, and the Debian package that has it.
#[derive(Clone, Copy)]
pub(super) struct Tool {
    name: &'static str,
    package: &'static str,
}

pub(super) const NFT: Tool = Tool { name: "nft", package: "nftables" };
pub(super) const WG: Tool = Tool { name: "wg", package: "wireguard-tools" };

/// Applies a script atomically.
pub(super) async fn nft(script: &str) -> Result<(), String> {
    run(NFT, &["-f", "-"], script).await.map(drop)
}

/// A command for a program, with a fixed environment.
pub(super) fn command(tool: Tool) -> Command {
    let mut command = Command::new(tool.name);
    command.env_clear().envs([("PATH", PATH), ("LC_ALL", "C")]);
    command
}

/// Runs a program, and returns its output.
pub(super) async fn run(tool: Tool, arguments: &[&str], input: &str) -> Result<Vec<u8>, String> {
    let Tool { name, package } = tool;
    let time = TIME_MAX + Duration::from_secs((input.len() / BYTES_PER_SECOND) as u64);
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::NotFound => {
            format!("{name} is not installed: {}", Distribution::of_host().install(&[package]))
        }
        ErrorKind::TimedOut => format!("{name} timed out after {} s", time.as_secs()),
        _ => format!("{name} cannot be run: {error}"),
    };
    let mut command = command(tool);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let process = Process::start(&mut command).map_err(failed)?;
    let limits = Limits { time, grace: Duration::ZERO, stdout_bytes: STDOUT_BYTES_MAX };
    let output = process.finish_async(input.into(), limits).await.map_err(failed)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(format!("{name}: {:.STDERR_CHARS_MAX$}", output.message()))
}

/// The elements of a set in a bridge table that have a counter or a timeout, in the JSON of `nft`.
pub(super) async fn set_elements(table: &str, set: &str) -> Result<Vec<Value>, String> {
    let elements = elements("set", table, set).await?.into_iter();
    Ok(elements.filter_map(|mut element| element.get_mut("elem").map(Value::take)).collect())
}

/// All elements of a `set` or `map` in a bridge table, in the JSON of `nft`.
pub(super) async fn elements(kind: &str, table: &str, name: &str) -> Result<Vec<Value>, String> {
    let text = run(NFT, &["-j", "list", kind, "bridge", table, name], "").await?;
    let mut answer: Value = serde_json::from_slice(&text)
        .map_err(|error| format!("cannot parse the JSON output of nft: {error}"))?;
    let items = answer.get_mut("nftables").and_then(Value::as_array_mut).into_iter().flatten();
    let lists = items.filter_map(|item| item.get_mut(kind)?.get_mut("elem")?.as_array_mut());
    Ok(lists.flat_map(std::mem::take).collect())
}
