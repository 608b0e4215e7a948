//! Helpers for scenarios that move guests in routed and private networks.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use drover_e2e::client::fetch_path;
use drover_e2e::cluster::list;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::topology::{CLIENT_V6, Topology};
use drover_e2e::{Error, Result, speed, tools};
use drover_guest::probe::{Probe, Report};

use crate::ensure;
use crate::world::{TIMEOUT, World};

/// A longer gap is an outage.
const GAP_MAX: Duration = Duration::from_secs(3);
/// On a slow machine, a ping every 10 ms takes all of an emulated host's core, and starves the guest's
/// programs.
const PING_INTERVAL: Duration = Duration::from_millis(30);

/// Prints each completed step with the time since the scenario began.
pub(crate) struct Steps(Instant);

impl Steps {
    pub(crate) fn begin() -> Self {
        Self(Instant::now())
    }

    /// Begins a scenario by building a topology for guests with busybox.
    pub(crate) fn begin_on(world: &World, topology: Topology) -> Result<Self> {
        let steps = Self::begin();
        topology.build(&world.cluster)?;
        tools::install_busybox(world.lab())?;
        steps.done(&format!("built the topology {topology:?}"));
        Ok(steps)
    }

    pub(crate) fn done(&self, step: &str) {
        println!("  [{:5.1} s] {step}", self.0.elapsed().as_secs_f64());
    }

    /// Runs `work` while the client probes an address, and fails after an outage.
    pub(crate) fn without_outage(
        &self,
        world: &World,
        step: &str,
        address: Ipv4Addr,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        world.lab().set_timers_late(false)?;
        let start = || Probe::with_ping_interval(address, speed::scaled(PING_INTERVAL));
        let probe = world.lab().netns().run(|| start().map_err(Error::probe))?;
        let worked = work();
        let checked = self.check(step, &probe.finish().map_err(Error::probe)?);
        worked.and(checked)?;
        world.lab().set_timers_late(true)
    }

    /// Prints a probe's report, and fails if it shows an outage.
    pub(crate) fn check(&self, step: &str, report: &Report) -> Result<()> {
        self.done(&format!("{step}: {report}"));
        let is_good = report.tcp_error.is_none() && report.longest_gap < speed::scaled(GAP_MAX);
        ensure!(is_good, "{step}: an outage: {report}");
        Ok(())
    }
}

/// Runs a vpsctl command that starts an operation, and waits for its success.
pub(crate) fn operate(world: &World, line: &str) -> Result<()> {
    let arguments: Vec<&str> = line.split_whitespace().collect();
    world.succeeds(&world.vpsctl().start(&arguments)?).map(drop)
}

pub(crate) fn shell(world: &World, guest: &Guest, script: &str) -> Result<String> {
    world.lab().netns().run(|| tools::shell(guest.address(), script))
}

/// Makes a guest send `count` datagrams from one of its addresses, ten a second. Returns after the
/// first.
pub(crate) fn send_udp(
    world: &World,
    guest: &Guest,
    (from, to): (Ipv4Addr, SocketAddr),
    payload: &[u8],
    count: u32,
) -> Result<()> {
    let hex: Vec<String> = payload.iter().map(|byte| format!("{byte:02x}")).collect();
    let path = format!("/udp?{from}&{to}&{}&{count}", hex.concat());
    world.lab().netns().run(|| fetch_path(guest.address(), &path)).map(drop)
}

/// Repeats a script in a guest until it succeeds, and returns its output.
pub(crate) fn eventually(world: &World, guest: &Guest, script: &str) -> Result<String> {
    let mut last = None;
    wait_for(&format!("the success of `{script}` in {}", guest.name), TIMEOUT, || {
        Ok(shell(world, guest, script).map_err(|error| last = Some(error.to_string())).ok())
    })
    .map_err(|error| Error::other(format!("{error}: {}", last.unwrap_or_default())))
}

/// Configures a routed guest's IPv6 address, and a second one if its prefix has room. Returns them.
pub(crate) fn configure_ipv6(world: &World, guest: &Guest, length: u8) -> Result<Vec<Ipv6Addr>> {
    let domain = world.vpsctl().json(&["domain", "show", &guest.name])?;
    let parse = |text: &str| text.split('/').next()?.parse::<Ipv6Addr>().ok();
    let first = list(&domain["addresses"]).find_map(|address| parse(address.as_str()?));
    let first = first.ok_or_else(|| Error::other(format!("no IPv6 address: {domain:#}")))?;
    let mut addresses = vec![first];
    addresses.extend((length < 128).then(|| Ipv6Addr::from(first.to_bits() | (0xbeef << 32))));
    let mut script = "set -e; echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad; ".to_owned();
    script.extend(addresses.iter().map(|one| format!("ip address add {one}/{length} dev eth0; ")));
    script.push_str("ip -6 route replace default via fe80::1 dev eth0");
    shell(world, guest, &script).map(|_| addresses)
}

/// Waits until full-size IPv6 packets pass between the client and each of these addresses.
pub(crate) fn check_ipv6(world: &World, guest: &Guest, addresses: &[Ipv6Addr]) -> Result<()> {
    let ping = |address| format!("ping6 -c 1 -W 2 -s 1452 -I {address} {CLIENT_V6}");
    eventually(world, guest, &Vec::from_iter(addresses.iter().map(ping)).join(" && ")).map(drop)
}
