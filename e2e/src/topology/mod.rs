//! The networks between a lab's hosts and its client, for routed and private networks.
//!
//! ```text
//!   bridged   client ── guest0 ── br0 of each host
//!   rented    client, landlord ── guest0 10.80.0.1 ── eth1 10.80.0.101, .102, .103
//!   racks     client ── spine ─┬─ rack1 10.80.1.1 ── eth1 10.80.1.101
//!                              └─ rack2 10.80.2.1 ── eth1 10.80.2.102, .103
//! ```
//!
//! Tunnels use `eth1` with its MTU of 1500, because the management network's large MTU would hide
//! faults. A topology stays until the lab is taken down.

mod landlord;
pub mod nat;
pub mod private;
mod racks;
mod report;
mod uplink;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use clap::ValueEnum;

use crate::cluster::list;
use crate::guests::Guest;
use crate::process::wait_for;
use crate::{Cluster, Error, Lab, Result};

pub use landlord::{Landlord, Mode};
pub use racks::rack_in_use;
pub use report::describe;
pub use uplink::Uplink;

/// The client's address, as routed guests see it.
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Its IPv6 address.
pub const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);
/// The IPv4 and IPv6 subnets that contain every [`Block`].
const ALL_BLOCKS: [&str; 2] = ["203.0.113.64/26", "2001:db8:7400::/48"];
/// Shortens the default of 30 s, for which every drain would wait.
const FORWARD_SECONDS: u32 = 2;
const TIMEOUT: Duration = Duration::from_secs(120);

/// How guests' traffic reaches the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Topology {
    /// One Ethernet segment.
    Bridged,
    /// Rented servers: one MAC address per port, and failover subnets that a hook moves.
    Rented,
    /// Two racks and a spine, with BGP.
    Racks,
}

impl Topology {
    /// Starts the routers, connects the hosts, and restarts their agents with new settings.
    pub fn build(self, cluster: &Cluster) -> Result<()> {
        match self {
            Self::Bridged => Ok(()),
            Self::Rented => {
                let landlord = Landlord::start(cluster.lab())?;
                cluster.lab().on_each_host(|number, _| landlord.connect(cluster, number))
            }
            Self::Racks => racks::build(cluster),
        }
    }

    /// Creates the routed network of a block, for guests that start on `node`.
    pub fn create_network(self, cluster: &Cluster, block: Block, node: &str) -> Result<()> {
        match self {
            Self::Bridged => Err(Error::other("the bridged topology has no router")),
            Self::Rented => {
                Landlord::of(cluster.lab()).route(block, node)?;
                block.create_network(cluster, &format!("--upstream failover --node {node}"))
            }
            Self::Racks => block.create_network(cluster, "--upstream bgp"),
        }
    }
}

/// The subnets of one routed network.
#[derive(Debug, Clone, Copy)]
pub struct Block {
    /// 0 to 7.
    pub index: u8,
    /// Whether it has an IPv6 subnet too.
    pub is_dual_stack: bool,
}

impl Block {
    /// The id of its network.
    pub fn network(self) -> String {
        format!("block{}", self.index)
    }

    /// One of its eight IPv4 addresses.
    pub fn address(self, offset: u8) -> Ipv4Addr {
        Ipv4Addr::new(203, 0, 113, 64 + 8 * self.index + offset)
    }

    /// A guest with busybox that has the address at `offset`.
    pub fn guest(self, name: &str, offset: u8) -> Guest {
        let address = self.address(offset);
        let routed = Some((self.network(), address));
        Guest { routed, ..Guest::with_busybox(name, address.octets()[3]) }
    }

    fn subnets(self) -> Vec<String> {
        let mut subnets = vec![format!("{}/29", self.address(0))];
        let ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 0x7400, u16::from(self.index) << 8, 0, 0, 0, 0);
        subnets.extend(self.is_dual_stack.then(|| format!("{ipv6}/56")));
        subnets
    }

    fn create_network(self, cluster: &Cluster, upstream: &str) -> Result<()> {
        let (network, subnets) = (self.network(), self.subnets().join(" --ipv6-subnet "));
        let line = format!(
            "network create {network} --subnet {subnets} --mode routed {upstream} \
             --forward-seconds {FORWARD_SECONDS}"
        );
        cluster.vpsctl().run_line(&line).map(drop)
    }
}

/// Creates guests, each on its host and with its extra flags, and waits until they all answer.
pub fn boot(cluster: &Cluster, guests: &[(&Guest, &str, &str)]) -> Result<()> {
    let mut operations = Vec::new();
    for (guest, host, flags) in guests {
        let flags: Vec<&str> = flags.split_whitespace().collect();
        operations.push(guest.create_with(&cluster.vpsctl(), Some(host), &flags)?);
    }
    for operation in operations {
        cluster.wait_success(&operation, TIMEOUT)?;
    }
    guests.iter().try_for_each(|(guest, ..)| wait_answer(cluster.lab(), guest))
}

/// Waits until a guest serves its page to the client.
pub fn wait_answer(lab: &Lab, guest: &Guest) -> Result<()> {
    let what = format!("an answer from {} at {}", guest.name, guest.address());
    lab.netns().run(|| wait_for(&what, TIMEOUT, || Ok(guest.boot_id().ok()))).map(drop)
}

/// Waits until no other node forwards traffic to a domain.
pub fn wait_unforwarded(cluster: &Cluster, domain: &str) -> Result<()> {
    wait_for(&format!("the end of forwarding to {domain}"), TIMEOUT, || {
        let shown = cluster.vpsctl().json(&["domain", "show", domain])?;
        Ok(list(&shown["forwarding_nodes"]).next().is_none().then_some(()))
    })
}

/// Fails if a host has sent a frame from another MAC address than its uplink's.
pub fn check_no_mac_violations(lab: &Lab) -> Result<()> {
    match lab.links()?.iter().find(|link| link.mac_violations > 0) {
        None => Ok(()),
        Some(link) => Err(Error::other(format!(
            "{} sent {} frames from foreign MAC addresses: see switch.log",
            link.port, link.mac_violations
        ))),
    }
}

fn add_client_addresses(lab: &Lab) -> Result<()> {
    let script = format!("ip address add {CLIENT} dev lo; ip address add {CLIENT_V6} dev lo");
    lab.netns().shell(&script).map(drop)
}

/// A file in the source tree's `integrations`.
fn integration(path: &str) -> Result<std::path::PathBuf> {
    Ok(crate::paths::source_dir()?.join("integrations").join(path))
}
