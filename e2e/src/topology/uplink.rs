//! Turns a host's `eth1` from a port of its bridge into a routed uplink.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::TIMEOUT;
use crate::cluster::list;
use crate::process::wait_for;
use crate::switch::Segment;
use crate::{Cluster, Error, Lab, Result, host};

/// The index of `eth1` among a host's NICs.
const NIC: usize = 1;

/// A host's uplink.
#[derive(Debug, Clone, Copy)]
pub struct Uplink {
    /// 1 for host1.
    pub(super) number: usize,
    /// 1 or 2, or 0 for a rented server.
    pub(super) rack: u8,
}

impl Uplink {
    /// The uplink that a host has in this lab's topology.
    pub fn of(lab: &Lab, host: &str) -> Result<Self> {
        let index = lab.hosts()?.iter().position(|name| name == host);
        let number = 1 + index.ok_or_else(|| Error::other(format!("no host {host:?}")))?;
        Ok(if lab.router("spine").exists() { Self::in_rack(number) } else { Self::rented(number) })
    }

    pub(super) fn rented(number: usize) -> Self {
        Self { number, rack: 0 }
    }

    /// Only host1 is in the first rack, so its guests always move to the other one.
    pub(super) fn in_rack(number: usize) -> Self {
        Self { number, rack: if number == 1 { 1 } else { 2 } }
    }

    pub(super) fn host(self) -> String {
        format!("host{}", self.number)
    }

    pub(super) fn mac(self) -> [u8; 6] {
        host::mac(self.number, NIC)
    }

    /// The host's IPv4 and IPv6 addresses.
    pub fn addresses(self) -> (Ipv4Addr, Ipv6Addr) {
        addresses(self.rack, 100 + self.number as u8)
    }

    /// Takes the link down for a second, and configures it again as `ifup` would.
    pub fn flap(self, lab: &Lab) -> Result<()> {
        let script = format!("ip link set eth1 down; sleep 1; {}", self.script());
        lab.ssh(&self.host())?.run(&script).map(drop)
    }

    /// Configures the host, its switch port and its agent, which also gets `settings`.
    pub(super) fn connect(self, cluster: &Cluster, settings: &str) -> Result<()> {
        let (lab, host) = (cluster.lab(), self.host());
        lab.ssh(&host)?.run(&self.script())?;
        lab.set_link(&host, &[Segment::Guest], |link| {
            link.only_mac = Some(self.mac());
            link.moved_to = self.rack.checked_sub(1).map(|rack| Segment::RACKS[usize::from(rack)]);
        })?;
        let tunnel = self.addresses().0;
        let settings = format!("DROVER_UPLINKS=eth1\nDROVER_TUNNEL_ADDRESS={tunnel}\n{settings}");
        cluster.configure_agent(&host, &settings)?;
        wait_for(&format!("the report of {host}'s uplink"), TIMEOUT, || {
            let node = cluster.vpsctl().json(&["node", "show", &host])?;
            let has_uplink = list(&node["uplinks"]).next().is_some();
            Ok((has_uplink && node["state"] == "ready").then_some(()))
        })
    }

    fn script(self) -> String {
        let ((ipv4, ipv6), (router, router_v6)) = (self.addresses(), router(self.rack));
        format!(
            "ip -batch - <<END\n\
             link set eth1 nomaster up\n\
             address replace {ipv4}/24 dev eth1\n\
             address replace {ipv6}/64 dev eth1 nodad\n\
             route replace 0.0.0.0/0 via {router}\n\
             route replace ::/0 via {router_v6}\n\
             END"
        )
    }
}

/// The addresses of the hosts' default gateway in a rack.
pub(super) fn router(rack: u8) -> (Ipv4Addr, Ipv6Addr) {
    addresses(rack, 1)
}

fn addresses(rack: u8, last: u8) -> (Ipv4Addr, Ipv6Addr) {
    (
        Ipv4Addr::new(10, 80, rack, last),
        Ipv6Addr::new(0xfd80, rack.into(), 0, 0, 0, 0, 0, last.into()),
    )
}
