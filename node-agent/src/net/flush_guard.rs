//! Stops guests' traffic while the agent's nftables tables are missing.
//!
//! `nft flush ruleset` deletes every table except those that a running process owns. Debian's
//! `nftables.service` does that whenever it stops. The agent's tables cannot be owned, because they
//! must outlive it (I4). Two more tables therefore close the gap:
//!
//! - `drover_ready` is flushed with the others. It sets a bit in each packet's mark.
//! - `drover_guard` drops the packets without that bit, and clears it in the others. Its owner is an
//!   `nft` process that reads commands from a FIFO, and keeps running when the agent stops.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use netlink_sys::Socket;
use rustix::fs::{CWD, Mode, mkfifoat};
use tokio::sync::Notify;

use super::TAP_PREFIX;
use super::firewall::Firewalls;
use super::routing::Router;
use super::tools::{NFT, command, nft};

/// The table that survives a flush.
pub(super) const GUARD_TABLE: &str = "drover_guard";
const READY_TABLE: &str = "drover_ready";
const READY_BIT: u32 = 0x0400_0000;
/// Before every other chain of the agent.
const PRIORITY: i32 = -320;
/// Short, because guests may have no network until an attempt succeeds.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The guard's tables, and the process that owns one of them.
#[derive(Debug)]
pub struct FlushGuard {
    fifo: PathBuf,
    /// The forwarding interfaces that the tables were last installed for.
    armed_for: Option<Vec<String>>,
    /// The time and the reason of the last attempt, if it has failed.
    failure: Option<(Instant, String)>,
}

impl FlushGuard {
    /// The owner reads from `fifo`. The package's `prerm` ends it through that file.
    #[must_use]
    pub fn new(fifo: PathBuf) -> Self {
        Self { fifo, armed_for: None, failure: None }
    }

    /// Notes that `drover_ready` may have been deleted.
    pub(crate) fn invalidate(&mut self) {
        (self.armed_for, self.failure) = (None, None);
    }

    /// Lets traffic pass if all rules are in force, and makes sure that a flush stops it. This
    /// starts no process if nothing has changed. A failure that repeats is returned only once.
    pub(crate) async fn arm(
        &mut self,
        firewalls: &Firewalls,
        router: &Router,
    ) -> Result<(), String> {
        if self.failure.as_ref().is_some_and(|(time, _)| time.elapsed() < RETRY_INTERVAL) {
            return Ok(());
        }
        let earlier = self.failure.take().map(|(_, why)| why);
        let Err(why) = self.install(firewalls, router).await else { return Ok(()) };
        self.failure = Some((Instant::now(), why.clone()));
        if earlier.as_ref() == Some(&why) { Ok(()) } else { Err(why) }
    }

    async fn install(&mut self, firewalls: &Firewalls, router: &Router) -> Result<(), String> {
        let (Some(own), Some(routed)) = (firewalls.installed_tables(), router.installed_tables())
        else {
            return Ok(());
        };
        let forwarding = router.forwarding_interfaces();
        if self.armed_for.as_deref() == Some(forwarding) && self.connect().is_ok() {
            return Ok(());
        }
        // These lines fail the whole script if another flush has happened meanwhile.
        let mut script = String::new();
        for table in own.iter().chain(routed) {
            let _ = writeln!(script, "add chain {table} input");
        }
        let set_bit = format!("meta mark set meta mark or {READY_BIT:#x}");
        script += &tables(READY_TABLE, "", PRIORITY, forwarding, &[&set_bit]).join("\n");
        nft(&script).await?;

        let rules = [
            format!("meta mark and {READY_BIT:#x} == 0 counter drop"),
            format!("meta mark set meta mark and {:#x}", !READY_BIT),
        ];
        let rules = rules.each_ref().map(String::as_str);
        // One line is one transaction.
        let line = tables(GUARD_TABLE, "{ flags owner; }", PRIORITY + 1, forwarding, &rules);
        let owner = self.connect().or_else(|_| self.start_owner());
        owner
            .and_then(|mut owner| owner.write_all(format!("{}\n", line.join("; ")).as_bytes()))
            .map_err(|error| format!("{}: {error}", self.fifo.display()))?;
        self.armed_for = Some(forwarding.to_vec());
        Ok(())
    }

    /// Fails if no process reads the FIFO.
    fn connect(&self) -> io::Result<File> {
        File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&self.fifo)
    }

    fn start_owner(&self) -> io::Result<File> {
        match mkfifoat(CWD, &self.fifo, Mode::RUSR | Mode::WUSR) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        // As a writer of its own input, the owner never reads the end of it.
        let input = File::options().read(true).write(true).open(&self.fifo)?;
        // tokio reaps the process if it exits.
        tokio::process::Command::from(command(NFT))
            .arg("--interactive")
            // It would keep a history there.
            .env("HOME", "/nonexistent")
            .stdin(input)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        self.connect()
    }
}

/// The commands that give a table these rules for all packets of guests.
fn tables(
    table: &str,
    flags: &str,
    priority: i32,
    forwarding_interfaces: &[String],
    rules: &[&str],
) -> Vec<String> {
    let from = |name: &str| format!("iifname \"{name}\"");
    let all = format!("{TAP_PREFIX}*");
    let hooks = [
        ("bridge", "prerouting", vec![from(&all)]),
        ("bridge", "postrouting", vec![format!("oifname \"{all}\"")]),
        // Link-local frames reach the node without passing a bridge's prerouting hook.
        ("inet", "input", vec![from(&all)]),
        // Without the routing tables, the node would forward from its uplinks to any network.
        ("inet", "forward", forwarding_interfaces.iter().map(|name| from(name)).collect()),
    ];
    // Deleting the tables instead would look like a flush to `watch_deletions`.
    let reset =
        |family| format!("add table {family} {table} {flags}; flush table {family} {table}");
    let mut commands = Vec::from(["bridge", "inet"].map(reset));
    for (family, hook, matches) in hooks.iter().filter(|(.., matches)| !matches.is_empty()) {
        let chain = format!("{family} {table} {hook}");
        commands
            .push(format!("add chain {chain} {{ type filter hook {hook} priority {priority}; }}"));
        for test in matches {
            commands.extend(rules.iter().map(|rule| format!("add rule {chain} {test} {rule}")));
        }
    }
    commands
}

/// Returns a signal for each time that a table may have been deleted.
pub(crate) fn watch_deletions() -> io::Result<Arc<Notify>> {
    let socket = Socket::new(libc::NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.add_membership(libc::NFNLGRP_NFTABLES.unsigned_abs())?;
    let deleted = Arc::new(Notify::new());
    let receiver = Arc::downgrade(&deleted);
    drover_telemetry::tasks::thread(
        "nft events",
        move || while relay(&socket, &receiver).is_some() {},
    )?;
    Ok(deleted)
}

/// Waits for one datagram. Returns `None` when the thread should end.
fn relay(socket: &Socket, receiver: &Weak<Notify>) -> Option<()> {
    let is_deleted = match socket.recv_from_full() {
        Ok((datagram, _)) => deletes_a_table(&datagram),
        // Events were lost, as in the flush of a large ruleset.
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => true,
        Err(error) => return (error.kind() == io::ErrorKind::Interrupted).then_some(()),
    };
    let receiver = receiver.upgrade()?;
    if is_deleted {
        receiver.notify_one();
    }
    Some(())
}

/// Each netlink message begins with its length in 32 bits and its type in 16.
fn deletes_a_table(mut messages: &[u8]) -> bool {
    while let Some(&[a, b, c, d, low, high]) = messages.first_chunk() {
        let kind = i32::from(u16::from_ne_bytes([low, high]));
        if kind == libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_DELTABLE {
            return true;
        }
        let length = (u32::from_ne_bytes([a, b, c, d]) as usize).max(1).next_multiple_of(4);
        messages = messages.get(length..).unwrap_or_default();
    }
    false
}
