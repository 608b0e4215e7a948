//! Routed networks on rented servers, and floating addresses.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use drover_e2e::client::fetch;
use drover_e2e::guests::Guest;
use drover_e2e::process::{run, wait_for};
use drover_e2e::topology::{self, Block, CLIENT, Landlord, Mode, Topology, Uplink};
use drover_e2e::{Error, Result, speed};

use crate::ensure;
use crate::moves::{Steps, check_ipv6, configure_ipv6, operate, send_udp, shell};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(forwarding_outlasts_faults).long().changes_topology(),
    scenario!(an_on_link_address_follows_its_guest).long().changes_topology(),
    scenario!(a_failover_subnet_follows_a_drain).changes_topology(),
];

const BLOCK: Block = Block { index: 0, is_dual_stack: true };
/// For each subnet. Without forwarding, this would count as an outage.
const SWITCH_DELAY: Duration = Duration::from_secs(4);

fn a_failover_subnet_follows_a_drain(world: &mut World) -> Result<()> {
    let steps = Steps::begin_on(world, Topology::Rented)?;
    let (lab, landlord) = (world.lab(), Landlord::of(world.lab()));
    Topology::Rented.create_network(&world.cluster, BLOCK, "host1")?;
    world.vpsctl().run_line("tenant create herd")?;
    // In a routed subnet, the first and the last address are usable too.
    let (web1, web2) = (BLOCK.guest("web1", 0), BLOCK.guest("web2", 7));
    let owner = "--label tenant=herd";
    topology::boot(&world.cluster, &[(&web1, "host1", owner), (&web2, "host1", owner)])?;
    steps.done("both guests answer at their /32");
    let ipv6 = configure_ipv6(world, &web1, 64)?;
    check_ipv6(world, &web1, &ipv6)?;
    steps.done(&format!("{ipv6:?} answer"));
    reaches_only_the_client(world, &web1)?;
    cannot_spoof(world, &web1)?;
    steps.done("the nodes and the management network are unreachable, and spoofing fails");

    landlord.set(Mode::Work, SWITCH_DELAY)?;
    steps.without_outage(world, "drain", web1.address(), || {
        operate(world, "node drain host1")?;
        let host = world.cluster.domain("web1")?.host().to_owned();
        ensure!(host != "host1", "web1 is still on host1");
        ensure!(landlord.routes_to(BLOCK, &host)?, "drained before the subnets went to {host}");
        // A drained node may be switched off.
        lab.ssh("host1")?.run("ip link set eth1 down").map(drop)
    })?;
    check_ipv6(world, &web1, &ipv6)?;
    topology::wait_answer(lab, &web2)?;

    move_a_floating_address(world, [&web1, &web2])?;
    steps.done("the floating address has moved from web1 to web2");
    topology::check_no_mac_violations(lab)
}

/// The client's port shows that the guest's connection attempts work at all.
fn reaches_only_the_client(world: &World, guest: &Guest) -> Result<()> {
    let bind = || TcpListener::bind((CLIENT, 8022)).map_err(socket_error);
    let _listener = world.lab().netns().run(bind)?;
    let open = format!("{CLIENT}/8022");
    let mut targets = format!("{open} 10.77.0.11/7400 10.77.0.103/22 169.254.0.1/22");
    for host in ["host1", "host2"] {
        targets += &format!(" {}/22", Uplink::of(world.lab(), host)?.addresses().0);
    }
    let script = format!(
        "for t in {targets}; do nc -w 2 ${{t%/*}} ${{t#*/}} -e true && echo $t & done; wait"
    );
    wait_for("a connection to the client", TIMEOUT, || {
        let reached = shell(world, guest, &script)?;
        ensure!(reached.lines().all(|line| line == open), "the guest reaches {reached}");
        Ok(reached.contains(&open).then_some(()))
    })
}

/// The landlord accepts the foreign address, which is in the guest's subnet.
fn cannot_spoof(world: &World, guest: &Guest) -> Result<()> {
    let (socket, client) = listen(world)?;
    let (foreign, own) = (BLOCK.address(5), guest.address());
    shell(world, guest, &format!("ip address add {foreign}/32 dev eth0"))?;
    for from in [foreign, own] {
        send_udp(world, guest, (from, client), from.to_string().as_bytes(), 3)?;
    }
    shell(world, guest, &format!("ip address del {foreign}/32 dev eth0"))?;
    let first = receive(&socket)?;
    ensure!(first == own.to_string(), "a datagram from {first} has arrived");
    Ok(())
}

/// Both guests configure the address and send from it all the time, but only one is ever heard.
fn move_a_floating_address(world: &World, [old, new]: [&Guest; 2]) -> Result<()> {
    let (vpsctl, address, network) = (world.vpsctl(), BLOCK.address(3), BLOCK.network());
    vpsctl.run_line(&format!(
        "floating create front --network {network} --address {address} --tenant herd"
    ))?;
    let token = vpsctl.run_line("token create herd --role tenant --tenant herd")?;
    let assign = |guest: &Guest| {
        let line = ["--timeout", "120s", "floating", "assign", "front", &guest.name];
        run(vpsctl.command(&line)?.env("DROVER_TOKEN", token.trim()))?;
        is_served_by(world, address, guest)
    };
    let (socket, client) = listen(world)?;
    for guest in [old, new] {
        // Anti-spoofing would drop an ARP request that names the address.
        let announce = "echo 2 > /proc/sys/net/ipv4/conf/eth0/arp_announce";
        shell(world, guest, &format!("{announce} && ip address add {address}/32 dev eth0"))?;
        send_udp(world, guest, (address, client), guest.name.as_bytes(), u32::MAX)?;
    }
    let mut heard: Vec<String> = Vec::new();
    for guest in [old, new] {
        assign(guest)?;
        // Enough datagrams for the other guest to have sent some too.
        while heard.iter().filter(|name| **name == guest.name).count() < 4 {
            heard.push(receive(&socket)?);
            ensure!(heard.len() < 1000, "no datagrams arrive from {}", guest.name);
        }
    }
    heard.dedup();
    ensure!(heard == [old.name.as_str(), &new.name], "{address} was used by {heard:?} in turn");
    Ok(())
}

fn is_served_by(world: &World, address: Ipv4Addr, guest: &Guest) -> Result<()> {
    world.lab().netns().run(|| {
        let what = format!("an answer from {address}");
        let page = wait_for(&what, TIMEOUT, || Ok(fetch(address).ok()))?;
        ensure!(page.boot_id == guest.boot_id()?, "{address} is not served by {}", guest.name);
        Ok(())
    })
}

/// A UDP socket of the client, and its address.
fn listen(world: &World) -> Result<(UdpSocket, SocketAddr)> {
    let socket = world.lab().netns().run(|| UdpSocket::bind((CLIENT, 0)).map_err(socket_error))?;
    socket.set_read_timeout(Some(speed::scaled(Duration::from_secs(30)))).map_err(socket_error)?;
    let address = socket.local_addr().map_err(socket_error)?;
    Ok((socket, address))
}

fn receive(socket: &UdpSocket) -> Result<String> {
    let mut buffer = [0; 1500];
    let length = socket.recv(&mut buffer).map_err(socket_error)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

fn socket_error(error: std::io::Error) -> Error {
    Error::other(format!("the client's socket: {error}"))
}

fn forwarding_outlasts_faults(world: &mut World) -> Result<()> {
    let steps = Steps::begin_on(world, Topology::Rented)?;
    let (cluster, lab, landlord) = (&world.cluster, world.lab(), Landlord::of(world.lab()));
    Topology::Rented.create_network(cluster, BLOCK, "host1")?;
    let guest = BLOCK.guest("web1", 1);
    topology::boot(cluster, &[(&guest, "host1", "")])?;
    let ipv6 = configure_ipv6(world, &guest, 64)?;
    let wait_routing = |what: &str, is_so: &dyn Fn(&serde_json::Value) -> bool| {
        wait_for(what, 3 * TIMEOUT, || {
            let network = world.vpsctl().json(&["network", "show", &BLOCK.network()])?;
            Ok(is_so(&network["routing"]).then_some(()))
        })
    };

    landlord.set(Mode::Fail, Duration::ZERO)?;
    steps.without_outage(world, "migration with a failing hook", guest.address(), || {
        operate(world, "domain migrate web1 --to host2")?;
        wait_routing("the hook's error", &|routing| {
            routing["hook_error"].as_str().is_some_and(|error| !error.is_empty())
        })
    })?;
    check_ipv6(world, &guest, &ipv6)?;
    landlord.set(Mode::Hang, Duration::ZERO)?;
    steps.without_outage(
        world,
        "both agents killed while the hook hangs",
        guest.address(),
        || {
            wait_for("a call of the hook", TIMEOUT, || Ok(landlord.is_switching()?.then_some(())))?;
            let hosts = ["host1", "host2"];
            let agents = [cluster.agent_pid(hosts[0])?, cluster.agent_pid(hosts[1])?];
            hosts.into_iter().try_for_each(|host| cluster.kill_agent(host))?;
            hosts
                .into_iter()
                .zip(agents)
                .try_for_each(|(host, pid)| cluster.wait_agent(host, pid).map(drop))
        },
    )?;
    steps.without_outage(world, "the hook works again", guest.address(), || {
        landlord.set(Mode::Work, Duration::ZERO)?;
        wait_routing("the switch to host2", &|routing| {
            routing["node"] == "nodes/host2" && routing["hook_error"] == ""
        })?;
        ensure!(landlord.routes_to(BLOCK, "host2")?, "the subnets are not routed to host2");
        topology::wait_unforwarded(cluster, "web1")
    })?;

    let recovers = |fault: &str| {
        topology::wait_answer(lab, &guest)?;
        check_ipv6(world, &guest, &ipv6).map(|()| steps.done(&format!("recovered from {fault}")))
    };
    let host = lab.ssh("host2")?;
    host.run("ip link delete dvrouted")?;
    recovers("a deleted bridge")?;
    let tables = || host.run("nft list tables | sort");
    let before = tables()?;
    host.run("nft flush ruleset")?;
    wait_for("the agent's rules", TIMEOUT, || Ok((tables()? == before).then_some(())))?;
    recovers("a flushed rule set")?;
    reaches_only_the_client(world, &guest)?;
    cannot_spoof(world, &guest)?;
    Uplink::of(lab, "host2")?.flap(lab)?;
    recovers("an uplink flap")?;
    topology::check_no_mac_violations(lab)
}

fn an_on_link_address_follows_its_guest(world: &mut World) -> Result<()> {
    let steps = Steps::begin_on(world, Topology::Rented)?;
    let (cluster, lab) = (&world.cluster, world.lab());
    Landlord::of(lab).create_on_link_network(cluster, BLOCK)?;
    let guest = BLOCK.guest("web1", 1);
    topology::boot(cluster, &[(&guest, "host1", "")])?;
    let ipv6 = configure_ipv6(world, &guest, 128)?;
    check_ipv6(world, &guest, &ipv6)?;
    steps.done("both addresses answer");
    steps.without_outage(world, "drain", guest.address(), || {
        operate(world, "node drain host1")?;
        lab.ssh("host1")?.run("ip link set eth1 down").map(drop)
    })?;
    check_ipv6(world, &guest, &ipv6)?;

    // The flap removes the host's proxy entries, and the router must resolve the addresses again.
    Uplink::of(lab, cluster.domain("web1")?.host())?.flap(lab)?;
    lab.netns().ip(&["neighbour", "flush", "dev", "guest0"])?;
    topology::wait_answer(lab, &guest)?;
    check_ipv6(world, &guest, &ipv6)?;
    steps.done("recovered from an uplink flap");
    topology::check_no_mac_violations(lab)
}
