//! The private networks of two tenants, which use the same subnet.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use drover_e2e::cluster::list;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::switch::Segment;
use drover_e2e::topology::{self, private};
use drover_e2e::{Error, Result, tools};
use drover_types::ManagedBridge;

use crate::ensure;
use crate::moves::{Steps, eventually, operate, send_udp, shell};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(tenants_stay_isolated_through_a_drain).long().changes_topology()];

/// The last part of both servers' private address.
const SERVER: u8 = 11;
const VXLAN_PORT: u16 = 7410;
const ENCRYPTED_VXLAN_PORT: u16 = 7411;
/// Allowance for the scenario's own requests, which use the billed interface.
const OTHER_BYTES_MAX: u64 = 60_000;

/// A tenant and its network, which have the same name. The server starts on host1.
struct Tenant {
    name: &'static str,
    mtu: u32,
    server: Guest,
    /// The last part of its private address is its number.
    client: Guest,
}

fn tenants_stay_isolated_through_a_drain(world: &mut World) -> Result<()> {
    let (steps, lab) = (Steps::begin(), world.lab());
    let tenant = |name, mtu, [server, client]: [u8; 2]| Tenant {
        name,
        mtu,
        server: Guest::with_busybox(format!("{name}-server"), server),
        client: Guest::with_busybox(format!("{name}-client"), client),
    };
    let tenants = [tenant("plain", 1450, [11, 12]), tenant("secret", 1370, [13, 14])];
    let [plain, secret] = &tenants;
    create(world, &steps, plain, secret)?;
    let check_isolation = || {
        is_isolated(world, plain, secret).and_then(|()| is_isolated(world, secret, plain))?;
        steps.done("full-size packets pass, and each tenant reaches only its own guests");
        Ok::<_, Error>(())
    };
    check_isolation()?;

    ensure!(readable_frames(world, plain)? > 0, "the switch should see unencrypted traffic");
    let readable = readable_frames(world, secret)?;
    ensure!(readable == 0, "{readable} frames of the encrypted network were readable");
    steps.done("only the unencrypted network is readable on the wire");
    only_nodes_can_tunnel(world, plain, &secret.client)?;
    steps.done("a guest's VXLAN packets reach nobody");

    lab.set_timers_late(false)?;
    for tenant in &tenants {
        private::start_probe(lab, &tenant.client, private::address(SERVER))?;
    }
    operate(world, "node drain host1")?;
    // A drained node may be switched off.
    lab.set_cut("host1", &[Segment::Guest], true)?;
    std::thread::sleep(Duration::from_secs(2));
    let report = private::finish_probe(lab, &plain.client)?;
    let checked = steps.check("drain, unencrypted", &report);
    steps.check("drain, encrypted", &private::finish_probe(lab, &secret.client)?).and(checked)?;
    lab.set_timers_late(true)?;
    check_isolation()?;
    convert(world, &steps, plain)?;
    check_isolation()?;

    ensure!(report.echoed_bytes > OTHER_BYTES_MAX, "too little traffic to show in the usage");
    only_public_traffic_is_billed(world, &plain.server)?;
    steps.done("private traffic is not billed");
    for guest in tenants.iter().flat_map(|tenant| [&tenant.server, &tenant.client]) {
        operate(world, &format!("domain delete {} --force", guest.name))?;
    }
    lab.on_each_host(|_, host| {
        wait_for(&format!("{host} without private bridges"), TIMEOUT, || {
            Ok((!lab.ssh(host)?.run("ls /sys/class/net")?.contains("dvp")).then_some(()))
        })
    })
}

/// Creates the networks and guests. The interface of `plain`'s server is added while it runs.
fn create(world: &World, steps: &Steps, plain: &Tenant, secret: &Tenant) -> Result<()> {
    let (lab, vpsctl) = (world.lab(), world.vpsctl());
    private::add_tunnels(&world.cluster)?;
    tools::install_busybox(lab)?;
    for (Tenant { name, .. }, flag) in [(plain, "--unencrypted"), (secret, "")] {
        vpsctl.run_line(&format!("tenant create {name}"))?;
        vpsctl.run_line(&format!(
            "network create {name} --subnet {} --mode private --tenant {name} --dhcp on {flag}",
            private::SUBNET
        ))?;
    }
    steps.done("created the networks");
    let owner = |tenant: &Tenant| format!("--label tenant={}", tenant.name);
    let interface = |tenant: &Tenant, last| {
        format!("network={},address={}", tenant.name, private::address(last))
    };
    let flags = |tenant, last| format!("{} --net {}", owner(tenant), interface(tenant, last));
    topology::boot(
        &world.cluster,
        &[
            (&plain.server, "host1", &owner(plain)),
            (&secret.server, "host1", &flags(secret, SERVER)),
            (&plain.client, "host2", &flags(plain, plain.client.number)),
            (&secret.client, "host3", &flags(secret, secret.client.number)),
        ],
    )?;
    steps.done("four guests answer");
    let name = &plain.server.name;
    operate(world, &format!("domain add-interface {name} {}", interface(plain, SERVER)))?;
    for Tenant { server, client, .. } in [plain, secret] {
        private::take_lease(lab, server, private::address(SERVER))?;
        private::take_lease(lab, client, private::address(client.number))?;
    }
    steps.done("all have their private addresses by DHCP");
    Ok(())
}

/// Encrypts a network whose guests run on different nodes. They keep their connection and their MTU.
fn convert(world: &World, steps: &Steps, tenant: &Tenant) -> Result<()> {
    let (lab, Tenant { name, mtu, server, client }) = (world.lab(), tenant);
    let node = |guest: &Guest| {
        Ok::<_, Error>(world.vpsctl().json(&["domain", "show", &guest.name])?["node"].take())
    };
    // The client runs on host2.
    if node(server)? == node(client)? {
        operate(world, &format!("domain migrate {} --to host3", server.name))?;
    }
    let address = private::address(SERVER);
    private::start_probe(lab, client, address)?;
    world.vpsctl().run_line(&format!("network set {name} --encrypted"))?;
    let network = world.vpsctl().json(&["network", "show", name])?;
    let tunnel = network["bridge"].as_str().unwrap_or_default().replace("dvp", "dvx");
    for host in ["host2", "host3"] {
        wait_for(&format!("an encrypted tunnel on {host}"), TIMEOUT, || {
            let alias =
                lab.ssh(host)?.run(&format!("cat /sys/class/net/{tunnel}/ifalias || true"))?;
            Ok(alias.trim().ends_with(&format!(" {ENCRYPTED_VXLAN_PORT}")).then_some(()))
        })?;
    }
    // These fill the guests' MTU, as one packet and as fragments, and exceed it with WireGuard's header.
    for bytes in [mtu - 28, 4000] {
        eventually(world, client, &format!("ping -c 1 -W 2 -s {bytes} {address}"))?;
    }
    let routes = shell(world, client, &format!("ip route get {address}"))?;
    ensure!(!routes.contains(" mtu "), "the guest had to lower its path MTU: {routes}");
    let report = private::finish_probe(lab, client)?;
    ensure!(report.tcp_error.is_none(), "the conversion broke a connection: {report}");
    let readable = readable_frames(world, tenant)?;
    ensure!(readable == 0, "{readable} frames of the converted network were readable");
    steps.done(&format!("encrypted a network under its guests: {report}"));
    Ok(())
}

fn is_isolated(world: &World, tenant: &Tenant, other: &Tenant) -> Result<()> {
    let (server, stranger) = (private::address(SERVER), private::address(other.client.number));
    let Tenant { name, mtu, client, .. } = tenant;
    let script = format!(
        "ping -c 1 -W 2 -s {} {server} >&2 && cat /sys/class/net/eth1/mtu && \
         wget -q -O - http://{server}/ && {{ ping -c 1 -W 2 {stranger} >&2 || echo silence; }}",
        mtu - 28
    );
    let seen = eventually(world, client, &script)?;
    ensure!(seen.starts_with(&format!("{mtu}\n")), "{name}: the MTU should be {mtu}: {seen}");
    let boot_id = world.lab().netns().run(|| tenant.server.boot_id())?;
    ensure!(seen.contains(&boot_id), "{name}: another guest answers at {server}: {seen}");
    ensure!(seen.ends_with("silence\n"), "{name} reaches {}", other.client.name);
    Ok(())
}

/// Exchanges marked data in a tenant's network, and counts the frames that show it to the switch.
fn readable_frames(world: &World, tenant: &Tenant) -> Result<u64> {
    let lab = world.lab();
    let count = || -> Result<u64> {
        let links = lab.links()?.into_iter();
        Ok(links.filter(|l| l.port.segment() == Segment::Guest).map(|l| l.frames_marked).sum())
    };
    let before = count()?;
    private::start_probe(lab, &tenant.client, private::address(SERVER))?;
    std::thread::sleep(Duration::from_secs(1));
    let report = private::finish_probe(lab, &tenant.client)?;
    ensure!(report.tcp_error.is_none(), "{}: {report}", tenant.name);
    Ok(count()? - before)
}

/// A guest and then host1 send an ARP request in VXLAN to host2, where the tenant's client runs.
fn only_nodes_can_tunnel(world: &World, tenant: &Tenant, outsider: &Guest) -> Result<()> {
    let network = world.vpsctl().json(&["network", "show", tenant.name])?;
    let bridge = network["bridge"].as_str().and_then(ManagedBridge::from_name);
    let Some(ManagedBridge::Private(vni)) = bridge else {
        return Err(Error::other(format!("no VNI: {network:#}")));
    };
    let packet = |sender| vxlan_arp(vni, sender, private::address(tenant.client.number));
    let (node, forged, genuine) =
        (private::tunnel_address(2), private::address(99), private::address(98));
    shell(world, outsider, &format!("ping -c 1 -W 10 {node}"))?;
    send_udp(world, outsider, (outsider.address(), (node, VXLAN_PORT).into()), &packet(forged), 1)?;
    let send = format!("cat > /dev/udp/{node}/{VXLAN_PORT}");
    let sent = world.lab().ssh("host1")?.run_with_input(&send, &packet(genuine))?;
    ensure!(sent.status.success(), "host1 cannot send: {sent:?}");
    let script = format!("grep -q '^{genuine} ' /proc/net/arp && cat /proc/net/arp");
    let neighbours = eventually(world, &tenant.client, &script)?;
    ensure!(!neighbours.contains(&format!("{forged} ")), "a forged packet arrived: {neighbours}");
    Ok(())
}

/// A VXLAN packet with an ARP request.
fn vxlan_arp(vni: u32, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let mac = [2, 0, 0, 0, 0, sender.octets()[3]];
    let vxlan = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
    let ethernet = [&[0xff; 6][..], &mac, &[8, 6]].concat();
    let request = [0, 1, 8, 0, 6, 4, 0, 1];
    let arp = [&request[..], &mac, &sender.octets(), &[0; 6], &target.octets()].concat();
    [vxlan, ethernet, arp].concat()
}

/// Sends a known amount to the billed interface, and expects little more than that in the usage.
fn only_public_traffic_is_billed(world: &World, guest: &Guest) -> Result<()> {
    const DATAGRAMS: u64 = 100;
    const SENT: u64 = DATAGRAMS * 1400;
    world.lab().netns().run(|| {
        let failed = |error| Error::other(format!("a datagram: {error}"));
        let socket = UdpSocket::bind("0.0.0.0:0").map_err(failed)?;
        for _ in 0..DATAGRAMS {
            socket.send_to(&[0; 1400], (guest.address(), 9)).map_err(failed)?;
        }
        // This request arrives after the datagrams.
        guest.check_memory()
    })?;
    // Stopping books the usage.
    operate(world, &format!("domain stop {} --force", guest.name))?;
    let counted = wait_for("the usage of the billed interface", TIMEOUT, || {
        let hours = world.vpsctl().json(&["usage", "show", &guest.name])?;
        let bytes = list(&hours).filter_map(|hour| hour["consumed"]["net_in_bytes"].as_u64());
        Ok(Some(bytes.sum::<u64>()).filter(|counted| *counted >= SENT))
    })?;
    ensure!(counted < SENT + OTHER_BYTES_MAX, "{counted} bytes were billed for {SENT} public ones");
    Ok(())
}
