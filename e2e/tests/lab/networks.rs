//! Dual-stack addresses with gateways outside their subnets, and a small MTU.

use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use drover_e2e::process::wait_for;
use drover_e2e::switch::Segment;
use drover_e2e::vps::{self, BOOT_TIMEOUT, Vps};
use drover_e2e::{Error, Result};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType, ipproto};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(a_vps_has_both_ip_versions_and_a_small_mtu).long()];

const NETWORK: &str = "routed";
const SUBNETS: [&str; 2] = ["203.0.113.8/29", "2001:db8:78::/64"];
/// The lab namespace's addresses on the guest network, outside both subnets.
const GATEWAYS: [&str; 2] = ["10.78.0.1", "fd78::1"];

/// Each address is routed individually, as is common at hosting providers, so the gateways are
/// outside the VPS's subnets.
fn a_vps_has_both_ip_versions_and_a_small_mtu(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let netns = world.lab().netns();
    let tap = Segment::Guest.tap();
    netns.ip(&["address", "replace", &format!("{}/64", GATEWAYS[1]), "dev", tap, "nodad"])?;
    for subnet in SUBNETS {
        netns.ip(&["route", "replace", subnet, "dev", tap])?;
    }
    let vpsctl = world.vpsctl();
    let [subnet, ipv6_subnet] = SUBNETS;
    let [gateway, ipv6_gateway] = GATEWAYS;
    let ipv4 = ["--subnet", subnet, "--gateway", gateway];
    let ipv6 = ["--ipv6-subnet", ipv6_subnet, "--ipv6-gateway", ipv6_gateway];
    let create = |name| [&["network", "create", name, "--mtu", "1450"][..], &ipv4, &ipv6].concat();
    vpsctl.run(&create(NETWORK))?;
    world.refuses(&create("twin"), 2, &["networks/routed"])?;

    set_mtus(world, [1450, 1450, 1400])?;
    let begin = Instant::now();
    let mut vps = Vps::new(&world.cluster, "vps1");
    vps.network = NETWORK.to_owned();
    let operation = vps.create(&vpsctl, Some("host1"))?;
    world.succeeds(&operation)?;
    let domain = vpsctl.json(&["domain", "show", "vps1"])?;
    ensure!(
        domain["addresses"] == serde_json::json!(["203.0.113.8", "2001:db8:78::1"]),
        "it should have the first address of each subnet: {domain:#}"
    );
    for address in ["203.0.113.8", "2001:db8:78::1"] {
        let address: IpAddr = address.parse().map_err(|e| Error::other(format!("{e}")))?;
        wait_for(&format!("an answer from {address}"), BOOT_TIMEOUT, || {
            Ok(netns.run(|| answers(address))?.then_some(()))
        })?;
    }
    println!("  both addresses answer after {:.0} s", begin.elapsed().as_secs_f64());

    vps.wait_ssh(&world.cluster)?;
    let routes = vps.run(&world.cluster, "ip -4 route show default; ip -6 route show default")?;
    for gateway in GATEWAYS {
        ensure!(routes.contains(&format!("default via {gateway} ")), "no {gateway}: {routes}");
    }
    check_mtu(world, &vps)?;
    let operation = vpsctl.start(&["domain", "delete", "vps1", "--force"])?;
    world.succeeds(&operation)?;
    vpsctl.run(&["network", "delete", NETWORK])?;
    set_mtus(world, [1500; 3])
}

fn set_mtus(world: &World, mtus: [u32; 3]) -> Result<()> {
    ["host1", "host2", "host3"].into_iter().zip(mtus).try_for_each(|(host, mtu)| {
        world.lab().ssh(host)?.run(&format!("ip link set br0 mtu {mtu}")).map(drop)
    })
}

/// The guest uses its network's MTU, and migrates only to bridges that carry it.
fn check_mtu(world: &World, vps: &Vps) -> Result<()> {
    let vpsctl = world.vpsctl();
    wait_for("doctor's warning", TIMEOUT, || {
        let doctor = vpsctl.call(&["doctor", "--node", "host3"])?;
        Ok(doctor.out.contains("MTU 1400, but guests in networks/routed use 1450").then_some(()))
    })?;
    let refused = vpsctl.call(&["domain", "migrate", "vps1", "--to", "host3"])?;
    ensure!(refused.err.contains("MTU 1400, but the domain needs 1450"), "{refused:?}");
    run_operation(world, &["domain", "migrate", "vps1", "--to", "host2"])?;
    // Only the device can set the maximum. The zeros fill packets of the largest size.
    let link = vps.run(&world.cluster, "ip -details link; head -c 100k /dev/zero")?;
    let link = link.trim_end_matches('\0');
    ensure!(link.contains(" mtu 1450 ") && link.contains("maxmtu 1450"), "{link}");
    Ok(())
}

/// Pings the address once, from the namespace that the calling thread is in.
fn answers(address: IpAddr) -> Result<bool> {
    const TIMEOUT: Duration = Duration::from_secs(1);
    const MARK: &[u8] = b"drover-networks";
    let (family, protocol, request, reply) = match address {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, 8, 0),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, 128, 129),
    };
    let os = |e| Error::other(format!("cannot ping {address}: {e}"));
    let socket = rustix::net::socket(family, SocketType::RAW, Some(protocol)).map_err(os)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT)).map_err(os)?;
    let mut packet = [&[request, 0, 0, 0, 0, 0, 0, 0][..], MARK].concat();
    // The kernel fills in the checksum only for ICMPv6.
    let sum = packet.chunks(2).fold(0_u32, |sum, pair| {
        sum + u32::from(pair[0]) * 256 + pair.get(1).copied().map_or(0, u32::from)
    });
    let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
    packet[2..4].copy_from_slice(&sum.to_be_bytes());
    let to = SocketAddr::new(address, 0);
    // No route or ARP reply means that the guest is not up yet.
    if rustix::net::sendto(&socket, &packet, SendFlags::empty(), &to).is_err() {
        return Ok(false);
    }
    let begin = Instant::now();
    while begin.elapsed() < TIMEOUT {
        let mut buffer = [MaybeUninit::uninit(); 256];
        let Ok(((received, _), _, _)) =
            rustix::net::recvfrom(&socket, &mut buffer, RecvFlags::empty())
        else {
            return Ok(false);
        };
        // A raw IPv4 socket includes the IP header.
        let header = if address.is_ipv4() { usize::from(received[0] & 15) * 4 } else { 0 };
        if received.get(header) == Some(&reply) && received.ends_with(MARK) {
            return Ok(true);
        }
    }
    Ok(false)
}
