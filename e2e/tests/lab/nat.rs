//! Guests that share a public address.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use drover_e2e::client::fetch_from;
use drover_e2e::process::wait_for;
use drover_e2e::topology::nat::{self, PUBLIC};
use drover_e2e::topology::{self, CLIENT, Topology};
use drover_e2e::{Error, Result, speed};
use drover_guest::probe::ECHO_PORT;

use crate::ensure;
use crate::moves::{Steps, operate};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(nat_connections_survive_migrations).long().changes_topology()];

const ECHO_INTERVAL: Duration = Duration::from_millis(100);
/// Several full packets, which must fit into the tunnel.
const ECHO_BYTES: usize = 4000;

fn nat_connections_survive_migrations(world: &mut World) -> Result<()> {
    let steps = Steps::begin_on(world, Topology::Rented)?;
    let (cluster, lab) = (&world.cluster, world.lab());
    nat::create_network(cluster, "host1")?;
    for (name, number) in [("web1", 1), ("web2", 2)] {
        world.succeeds(&nat::guest(name, number).create(&world.vpsctl(), Some("host1"))?)?;
    }
    let (web1, web2) =
        (nat::forward(cluster, "web1", 1, 80)?, nat::forward(cluster, "web2", 1, 80)?);
    for (port, address) in [(web1, "100.64.0.1/"), (web2, "100.64.0.2/")] {
        let shown = eventually(world, port, "ip address")?;
        ensure!(shown.contains(address), "{port} leads to {shown}");
    }
    steps.done(&format!("the guests answer at {web1} and {web2}"));

    // The router's private address, and a node's.
    let attempts = "for to in '10.80.0.1 443' '10.80.0.102 22'; do nc -w 1 $to -e true && echo $to & done; wait";
    let reached = eventually(world, web1, attempts)?;
    ensure!(reached.is_empty(), "the guest has reached {reached}");

    let mut streams = vec![connect_from(world, web1)?, connect_from(world, web1)?];
    // Another forward changes the choice of ports, so a node cannot find these two by itself.
    let echo = nat::forward(cluster, "web1", 2, ECHO_PORT)?;
    let connect = || Ok(TcpStream::connect_timeout(&echo, Duration::from_secs(2)).ok());
    streams.push(lab.netns().run(|| wait_for("the forwarded echo port", TIMEOUT, connect))?);

    let mut survive = |step: &str, work: &dyn Fn() -> Result<()>| {
        let gap = while_echoing(&streams, work)?;
        streams.push(connect_from(world, web1)?);
        let neighbour = format!("nc -w 5 {PUBLIC} {} -e true", web2.port());
        eventually(world, web1, &format!("ping -c 1 -W 2 -s 3000 {CLIENT} && {neighbour}"))?;
        steps.done(&format!("{step}: all connections are open; the slowest round took {gap:.1?}"));
        Ok::<_, Error>(())
    };
    survive("away from the ingress node", &|| operate(world, "domain migrate web1 --to host2"))?;
    survive("the agent is killed", &|| {
        let pid = cluster.agent_pid("host2")?;
        cluster.kill_agent("host2")?;
        cluster.wait_agent("host2", pid).map(drop)
    })?;
    survive("to a third node", &|| operate(world, "domain migrate web1 --to host3"))?;
    survive("the ingress node is drained and unplugged", &|| {
        operate(world, "node drain host1")?;
        lab.ssh("host1")?.run("ip link set eth1 down").map(drop)
    })?;

    lab.ssh("host3")?.run("nft flush ruleset")?;
    eventually(world, web1, &format!("ping -c 1 -W 2 {CLIENT}"))?;
    while_echoing(&streams[2..3], &|| Ok(()))?;
    steps.done("the incoming connection has survived a flush of the rules");
    topology::check_no_mac_violations(lab)
}

/// Repeats a script in the guest whose web server is at `port` until it succeeds.
fn eventually(world: &World, port: SocketAddr, script: &str) -> Result<String> {
    let path = format!("/sh?{}", script.replace(' ', "%20"));
    let attempt = || Ok(fetch_from(port, &path, speed::scaled(Duration::from_secs(20))).ok());
    world.lab().netns().run(|| wait_for(&format!("`{script}` at {port}"), TIMEOUT, attempt))
}

/// Makes a guest connect to the client, and echo what it receives.
fn connect_from(world: &World, guest: SocketAddr) -> Result<TcpStream> {
    let listener = world.lab().netns().run(|| TcpListener::bind((CLIENT, 0)).map_err(failed))?;
    listener.set_nonblocking(true).map_err(failed)?;
    let port = listener.local_addr().map_err(failed)?.port();
    eventually(world, guest, &format!("nc {CLIENT} {port} -e cat >/dev/null 2>&1 &"))?;
    let (stream, from) =
        wait_for("the guest's connection", TIMEOUT, || Ok(listener.accept().ok()))?;
    let is_own = from.ip() == PUBLIC && from.port() / 1000 == guest.port() / 1000;
    ensure!(is_own, "the guest at {guest} has connected from {from}");
    Ok(stream)
}

/// Uses all connections in rounds, during `work` and once after it. Returns the longest round's time.
fn while_echoing(streams: &[TcpStream], work: &dyn Fn() -> Result<()>) -> Result<Duration> {
    let is_done = AtomicBool::new(false);
    let rounds = || {
        let mut longest = Duration::ZERO;
        loop {
            let (is_last, start) = (is_done.load(Ordering::Relaxed), Instant::now());
            for stream in streams {
                echo(stream).map_err(|error| Error::other(format!("{stream:?}: {error}")))?;
            }
            longest = longest.max(start.elapsed());
            if is_last {
                return Ok(longest);
            }
            std::thread::sleep(speed::scaled(ECHO_INTERVAL));
        }
    };
    std::thread::scope(|scope| {
        let (rounds, worked) = (scope.spawn(rounds), work());
        is_done.store(true, Ordering::Relaxed);
        worked.and(rounds.join().map_err(|_| Error::other("the client has panicked"))?)
    })
}

fn echo(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(speed::scaled(Duration::from_secs(30))))?;
    stream.write_all(&[7; ECHO_BYTES])?;
    stream.read_exact(&mut [0; ECHO_BYTES])
}

fn failed(error: io::Error) -> Error {
    Error::other(format!("the client's socket: {error}"))
}
