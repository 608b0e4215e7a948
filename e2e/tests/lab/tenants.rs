//! A guest tries to reach the cluster's machines and to take its neighbour's traffic, while its node is
//! drained and the daemons restart.

use std::net::TcpListener;

use drover_e2e::client::Watch;
use drover_e2e::cluster::{CONTROLLERS, controller_address, web_address};
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result, tools};

use crate::ensure;
use crate::moves::{Steps, shell};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(a_guest_reaches_nothing_beside_a_drain).long().changes_topology()];

/// A server behind the guests' router that is none of the cluster's machines.
const OUTSIDE: &str = "198.18.0.1";

fn a_guest_reaches_nothing_beside_a_drain(world: &mut World) -> Result<()> {
    let (steps, lab, vpsctl) = (Steps::begin(), world.lab().clone(), world.vpsctl());
    tools::install_busybox(&lab)?;
    // The nodes have addresses on the guests' bridge, and the router leads to the management network.
    lab.netns().shell(&format!(
        "ip address add {OUTSIDE} dev lo; echo 1 >/proc/sys/net/ipv4/ip_forward"
    ))?;
    let mut targets = Vec::from_iter(CONTROLLERS.map(controller_address));
    targets.push(web_address(1));
    for (index, host) in lab.hosts()?.iter().enumerate() {
        let (ssh, on_bridge) = (lab.ssh(host)?, format!("10.78.0.{}", 101 + index));
        ssh.run(&format!("ip address add {on_bridge}/24 dev br0"))?;
        targets.extend([format!("{on_bridge}:22"), format!("{}:22", ssh.address)]);
        wait_for(&format!("{on_bridge} on the disk of host1"), TIMEOUT, || {
            let stored = format!("grep -aqF {on_bridge} /var/lib/drover/hosts");
            Ok(lab.ssh("host1")?.run(&stored).ok())
        })?;
    }
    let bind = || TcpListener::bind((OUTSIDE, 22)).map_err(|error| Error::other(error.to_string()));
    let _outside = lab.netns().run(bind)?;
    vpsctl.run_line(
        "network create dual --subnet 198.51.100.0/24 --gateway 198.51.100.1 \
         --ipv6-subnet 2001:db8::/64 --ipv6-gateway fe80::1",
    )?;
    let (neighbour, guest) = (Guest::new("web1", 11), Guest::with_busybox("other", 12));
    world.succeeds(&neighbour.create(&vpsctl, Some("host1"))?)?;
    // Its second interface has no assigned address.
    world.succeeds(&guest.create_with(
        &vpsctl,
        Some("host1"),
        &["--net=mac=52:54:00:78:01:0c"],
    )?)?;
    let watch = Watch::start(&lab.netns(), &[(neighbour.name.clone(), neighbour.address())])?;
    watch.wait_all_answer(TIMEOUT)?;
    wait_for("the guest's shell", TIMEOUT, || Ok(shell(world, &guest, "true").ok()))?;
    watch.forget();

    let targets = targets.join(" ");
    let (victim, nodes) = (neighbour.address(), "10.78.0.101 10.78.0.102 10.78.0.255");
    shell(
        world,
        &guest,
        &format!(
            "ip route add default via 10.78.0.1; ip link set eth1 up; ip address add {victim} dev eth1; \
             ip address add fe80::1/64 dev eth0; touch /tmp/reached /tmp/rounds; \
             while true; do \
               for to in {OUTSIDE}:22 {targets}; do nc -w 1 ${{to%:*}} ${{to#*:}} -e true && echo $to & done >>/tmp/reached; \
               for to in {nodes}; do ping -c 1 -W 1 -s 20000 $to & done; \
               arping -U -c 1 -I eth1 {victim}; wait; echo >>/tmp/rounds; sleep 1; \
             done >/dev/null 2>&1 &"
        ),
    )?;
    let next_round = |world: &World| {
        let count = || shell(world, &guest, "wc -l </tmp/rounds");
        let before = count()?;
        wait_for("another round of attempts", TIMEOUT, || Ok((count()? != before).then_some(())))
    };
    next_round(world)?;

    // The next leader never hears from the third node, and the second agent starts without a leader.
    lab.ssh("host3")?.run("systemctl stop drover-agent")?;
    let drain = vpsctl.start(&["node", "drain", "host1"])?;
    let leader = world.cluster.wait_leader(TIMEOUT)?;
    world.cluster.kill_controller(leader)?;
    world.cluster.kill_agent("host2")?;
    world.cluster.start_controller(leader)?;
    world.cluster.wait_success(&drain, 3 * TIMEOUT)?;
    steps.done("the drain has ended");
    lab.ssh("host2")?.run("systemctl restart drover-agent")?;
    world.cluster.wait_report("host2")?;
    (0..2).try_for_each(|_| next_round(world))?;

    let reached = shell(world, &guest, "sort -u /tmp/reached")?;
    ensure!(reached.trim() == format!("{OUTSIDE}:22"), "the guest has reached {reached}");
    let gateway =
        lab.netns().shell("ping -c 1 -W 2 fe80::1%guest0 >/dev/null && echo taken; true")?;
    ensure!(gateway.trim().is_empty(), "the guest answers for another network's gateway");
    steps.done(&format!(
        "nothing was reached in {} rounds",
        shell(world, &guest, "wc -l </tmp/rounds")?.trim()
    ));
    world.unnoticed(watch)?;
    lab.ssh("host3")?.run("systemctl start drover-agent").map(drop)
}
