//! Isolation of hosts from guests, anti-spoofing and the domain's firewall.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::time::Duration;

use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result};

use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::{cloud_init, ensure};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(host_isolation_anti_spoofing_and_firewall).long()];

/// The address of host2 on the guests' network, outside the range that VPSes get.
const HOST_ADDRESS: &str = "10.78.0.202";
/// Prints each reachable port of the hosts. Linux accepts any local address on any interface, so
/// the management addresses are probed through the guests' network.
const TRY_HOSTS: &str = "nic=$(ls /sys/class/net | grep -v '^lo$' | head -n 1)
sudo ip route replace 10.77.0.0/24 dev $nic
for host in 101 102; do for port in 22 7401; do
  timeout 3 bash -c \"exec 3<>/dev/tcp/10.77.0.$host/$port\" 2>/dev/null && echo $host:$port
done; done
timeout 3 bash -c \"exec 3<>/dev/tcp/10.78.0.202/22\" 2>/dev/null && echo own:22
echo tried";
/// Connects from a spoofed address. The lab resets the connection if the packet arrives.
const CONNECT_AS_ANOTHER: &str = "nic=$(ls /sys/class/net | grep -v '^lo$' | head -n 1)
sudo ip address replace 10.78.0.200/32 dev $nic
sudo ip route replace 10.78.0.1/32 dev $nic src 10.78.0.200
timeout 4 bash -c 'exec 3<>/dev/tcp/10.78.0.1/9' 2>/dev/null
if [ $? = 124 ]; then echo silence; else echo answered; fi
sudo ip route delete 10.78.0.1/32 dev $nic";

fn host_isolation_anti_spoofing_and_firewall(world: &mut World) -> Result<()> {
    let vpsctl = world.vpsctl();
    let vps = cloud_init::seeded_vps(world, "vps1", "host1")?;

    // Add a return route, as on a host that routes for its guests. Otherwise it could never reply.
    let hosts = ["host1", "host2"];
    for host in hosts {
        world.lab().ssh(host)?.run("ip route replace 10.78.0.0/24 dev br0")?;
    }
    let set_address = |verb: &str| {
        let change = format!("ip address {verb} {HOST_ADDRESS}/24 dev br0");
        world.lab().ssh("host2")?.run(&change)
    };
    set_address("replace")?;
    let knows_it = || {
        wait_for("host1 to know the address of host2", TIMEOUT, || {
            let known = world.lab().ssh("host1")?.run("nft list set bridge drover hosts4")?;
            Ok(known.contains(HOST_ADDRESS).then_some(()))
        })
    };
    knows_it()?;
    let reached = vps.run(&world.cluster, TRY_HOSTS)?;
    ensure!(reached == "tried\n", "the VPS reaches hosts: {reached}");
    // Control: without rules and their guard, the ports are reachable. The agents then restore both.
    let remove = "systemctl stop drover-agent && echo quit >/run/drover/flush-guard && \
                  while nft list tables | grep -q drover_guard; do sleep 0.2; done && nft flush ruleset";
    for host in hosts {
        world.lab().ssh(host)?.run(remove)?;
    }
    let reached = vps.run(&world.cluster, TRY_HOSTS)?;
    for place in ["101:22", "own:22"] {
        ensure!(reached.contains(place), "without rules {place} should answer: {reached}");
    }
    for host in hosts {
        world.lab().ssh(host)?.run("systemctl start drover-agent")?;
        wait_for(&format!("the firewall of {host}"), TIMEOUT, || {
            let tables = world.lab().ssh(host)?.run("nft list tables")?;
            Ok(tables.contains("inet drover").then_some(()))
        })?;
    }
    knows_it()?;
    let reached = vps.run(&world.cluster, TRY_HOSTS)?;
    ensure!(reached == "tried\n", "the VPS reaches hosts again: {reached}");
    set_address("delete")?;

    let heard = vps.run(&world.cluster, CONNECT_AS_ANOTHER)?;
    ensure!(heard == "silence\n", "it speaks as 10.78.0.200: {heard}");
    wait_for("a count of what was dropped", TIMEOUT, || {
        let usage = vpsctl.json(&["domain", "show", "vps1"])?["usage"].clone();
        Ok((usage["net_foreign_source_frames"].as_u64() > Some(0)).then_some(()))
    })?;
    vpsctl.run(&["firewall", "set", "vps1", "--source-check", "off"])?;
    wait_for("an answer to the other address", TIMEOUT, || {
        Ok((vps.run(&world.cluster, CONNECT_AS_ANOTHER)? == "answered\n").then_some(()))
    })?;
    vpsctl.run(&["firewall", "set", "vps1", "--source-check", "on"])?;

    // An established connection survives both a rule change and a migration.
    let io = |e: std::io::Error| Error::other(format!("ssh: {e}"));
    let mut command = vps.command(&world.cluster, "cat")?;
    let mut session = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(io)?;
    let mut input = session.stdin.take().ok_or_else(|| Error::other("ssh has no stdin"))?;
    let output = session.stdout.take().ok_or_else(|| Error::other("ssh has no stdout"))?;
    let mut lines = BufReader::new(output).lines();
    let mut echo = |text: &str| -> Result<()> {
        writeln!(input, "{text}").map_err(io)?;
        let line = lines.next().transpose().map_err(io)?;
        ensure!(line.as_deref() == Some(text), "the open connection has ended: {line:?}");
        Ok(())
    };
    echo("before")?;
    vpsctl.run(&["firewall", "set", "vps1", "--incoming", "drop"])?;
    vpsctl.run(&["firewall", "allow", "vps1", "in", "icmp"])?;
    let netns = world.lab().netns();
    let address = vps.address(&vpsctl)?;
    let connects = || {
        netns.run(|| {
            let address = std::net::SocketAddr::from((address, 22));
            Ok(std::net::TcpStream::connect_timeout(&address, Duration::from_secs(2)).is_ok())
        })
    };
    wait_for("a refusal of new connections", TIMEOUT, || Ok((!connects()?).then_some(())))?;
    echo("closed")?;
    let operation = vpsctl.start(&["domain", "migrate", "vps1", "--to", "host2"])?;
    world.succeeds(&operation)?;
    echo("moved")?;
    ensure!(!connects()?, "its firewall has not moved with it");
    vpsctl.run(&["firewall", "allow", "vps1", "in", "tcp/22"])?;
    wait_for("new connections", TIMEOUT, || Ok(connects()?.then_some(())))?;
    drop(input);
    session.wait().map_err(io)?;

    // Errors for invalid input list the accepted values.
    world.refuses(&["firewall", "allow", "vps1", "in", "icmp/8"], 2, &["only tcp and udp"])?;
    world.refuses(&["firewall", "remove", "vps1", "9"], 2, &["its own rules are 1 to 2"])?;
    world.refuses(&["firewall", "set", "vps1", "--bandwidth", "1kbit"], 2, &["64000"])?;
    let operation = vpsctl.start(&["domain", "delete", "vps1", "--force"])?;
    world.succeeds(&operation)?;
    for host in hosts {
        wait_for("the end of its rules", TIMEOUT, || {
            let rules = world.lab().ssh(host)?.run("nft list table bridge drover")?;
            Ok((!rules.contains("from-dv") && !rules.contains("-0\"")).then_some(()))
        })?;
    }
    Ok(())
}
