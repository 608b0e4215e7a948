//! Private networks on the bridged topology, where the client reaches each guest's first interface.

use std::net::Ipv4Addr;

use drover_guest::probe::Report;

use super::TIMEOUT;
use crate::client::fetch_slow;
use crate::guests::Guest;
use crate::process::wait_for;
use crate::{Cluster, Error, Lab, Result, tools};

/// The subnet of every private network.
pub const SUBNET: &str = "10.9.0.0/24";

/// An address in [`SUBNET`].
pub fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, 0, last)
}

/// The tunnel address of the host with this number. It is on the guests' segment.
pub fn tunnel_address(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, 0, 200 + number as u8)
}

/// Gives each host an address on its bridge, and makes its agent use that for tunnels.
pub fn add_tunnels(cluster: &Cluster) -> Result<()> {
    let lab = cluster.lab();
    lab.on_each_host(|number, host| {
        let address = tunnel_address(number);
        lab.ssh(host)?.run(&format!("ip address replace {address}/24 dev br0"))?;
        cluster.configure_agent(host, &format!("DROVER_TUNNEL_ADDRESS={address}\n"))
    })
}

/// Makes a guest configure its second interface by DHCP, and checks the address that it gets.
pub fn take_lease(lab: &Lab, guest: &Guest, expected: Ipv4Addr) -> Result<()> {
    const SCRIPT: &str = "ip link set eth1 up && \
        udhcpc -i eth1 -f -n -q -t 3 -T 2 -s /etc/use-lease >&2 && ip -4 address show dev eth1";
    let shown = lab.netns().run(|| {
        let what = format!("a lease for {}", guest.name);
        wait_for(&what, TIMEOUT, || Ok(tools::shell(guest.address(), SCRIPT).ok()))
    })?;
    match shown.contains(&format!("inet {expected}/24")) {
        true => Ok(()),
        false => Err(Error::other(format!("{} should have {expected}/24: {shown}", guest.name))),
    }
}

/// Makes a guest start a [`Probe`](drover_guest::probe::Probe) of an address.
pub fn start_probe(lab: &Lab, guest: &Guest, target: Ipv4Addr) -> Result<()> {
    ask(lab, guest, &format!("/probe?{target}")).map(drop)
}

/// Ends a guest's probe.
pub fn finish_probe(lab: &Lab, guest: &Guest) -> Result<Report> {
    let text = ask(lab, guest, "/probe")?;
    Report::decode(&text).ok_or_else(|| Error::other(format!("{}: {text:?}", guest.name)))
}

fn ask(lab: &Lab, guest: &Guest, path: &str) -> Result<String> {
    lab.netns().run(|| fetch_slow(guest.address(), path, TIMEOUT))
}
