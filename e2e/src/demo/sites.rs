//! The demo's guests, each of which serves a website.

use std::net::Ipv4Addr;
use std::time::Duration;

use clap::ValueEnum;

use super::{FIRST, SECOND};
use crate::guests::Guest;
use crate::process::wait_for;
use crate::progress::Progress;
use crate::topology::{Block, Landlord, Mode, Topology};
use crate::vps::{self, BOOT_TIMEOUT, Vps};
use crate::{Cluster, Result, tools, website};

const CREATE_TIMEOUT: Duration = Duration::from_secs(240);
/// The time that the landlord of rented servers takes to move a subnet.
const SWITCH_DELAY: Duration = Duration::from_secs(5);

/// The operating system of the guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum GuestKind {
    /// Three guests with Debian's kernel, a small web server as init, and 64 MiB of disk.
    Small,
    /// Two VPSes from a Debian cloud image, set up by cloud-init. Takes several times as long, and
    /// without KVM their migrations are not encrypted.
    Debian,
}

impl GuestKind {
    /// The initial host of each guest. Debian guests boot at the same time, so each gets its own.
    fn hosts(self) -> &'static [&'static str] {
        match self {
            Self::Small => &[FIRST; 3],
            Self::Debian => &[FIRST, SECOND],
        }
    }
}

/// A customer's website.
pub(super) struct Site {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) mac: String,
    pub(super) first_host: &'static str,
    small_guest: Option<Guest>,
}

impl Site {
    /// Makes the guest verify its memory and disk. The calling thread must be in the lab's
    /// namespace.
    pub(super) fn check_data(&self) -> Result<()> {
        match &self.small_guest {
            Some(guest) => guest.check_memory().and_then(|()| guest.check_disk()),
            None => website::check(&self.name, self.address),
        }
    }
}

/// Builds the topology, and creates the guests. Debian guests are still booting on return.
pub(super) fn create(
    cluster: &Cluster,
    kind: GuestKind,
    topology: Topology,
    progress: &Progress,
) -> Result<Vec<Site>> {
    let vpsctl = cluster.vpsctl();
    vps::wait_pools(cluster)?;
    if kind == GuestKind::Debian {
        progress.begin("importing the Debian image");
        vps::prepare(cluster, FIRST, |line| progress.say(line))?;
        vpsctl.run(&["image", "set", vps::IMAGE, "--default-user", "debian"])?;
    }
    build_topology(cluster, kind, topology, progress)?;
    let mut created = Vec::new();
    for (index, host) in (0..).zip(kind.hosts()) {
        let name = format!("web{}", index + 1);
        progress.begin(&format!("creating {name} on {host}, with a local disk"));
        let block = (topology != Topology::Bridged).then(|| block(index));
        let small_guest = (kind == GuestKind::Small).then(|| small_guest(&name, index, block));
        let mut vps = Vps::new(cluster, &name);
        let operation = match &small_guest {
            Some(guest) => guest.create(&vpsctl, Some(host))?,
            None => {
                vps.user_data = Some(website::user_data(cluster.lab().name())?);
                vps.network = block.map_or(vps.network, Block::network);
                vps.create(&vpsctl, Some(host))?
            }
        };
        // The guests share one emulated core, so they boot in turn.
        if let Some(guest) = &small_guest {
            cluster.wait_success(&operation, CREATE_TIMEOUT)?;
            wait_for(&format!("the website of {name}"), BOOT_TIMEOUT, || {
                Ok(cluster.lab().netns().run(|| guest.boot_id()).ok())
            })?;
        }
        created.push((operation, vps, small_guest, *host));
    }
    let site = |(operation, vps, small_guest, first_host): (String, Vps, _, _)| {
        cluster.wait_success(&operation, CREATE_TIMEOUT)?;
        let (address, mac) = (vps.address(&vpsctl)?, vps.mac(&vpsctl)?);
        Ok(Site { name: vps.name, address, mac, first_host, small_guest })
    };
    created.into_iter().map(site).collect()
}

fn small_guest(name: &str, index: u8, block: Option<Block>) -> Guest {
    let mut guest = Guest::new(name, 11 + index);
    if let Some(block) = block {
        let Guest { number, routed, initramfs, .. } = block.guest(name, 0);
        guest = Guest { number, routed, initramfs, ..guest };
    }
    Guest { disk: Some(format!("size=64MiB,pool={}", vps::POOL)), disk_kib: 256, ..guest }
}

/// The subnets of a site. Each has its own, because the guests of a failover subnet stay on one node.
fn block(index: u8) -> Block {
    Block { index, is_dual_stack: true }
}

fn build_topology(
    cluster: &Cluster,
    kind: GuestKind,
    topology: Topology,
    progress: &Progress,
) -> Result<()> {
    progress.begin(match topology {
        Topology::Bridged => return Ok(()),
        Topology::Rented => "wiring rented servers: one MAC address per port, and failover subnets",
        Topology::Racks => "wiring two racks and a spine: the nodes announce their guests by BGP",
    });
    topology.build(cluster)?;
    if kind == GuestKind::Small {
        tools::install_busybox(cluster.lab())?;
    }
    for (index, host) in (0..).zip(kind.hosts()) {
        topology.create_network(cluster, block(index), host)?;
    }
    if topology == Topology::Rented {
        Landlord::of(cluster.lab()).set(Mode::Work, SWITCH_DELAY)?;
        progress.say(&format!("the landlord takes {SWITCH_DELAY:?} to move each subnet"));
    }
    Ok(())
}
