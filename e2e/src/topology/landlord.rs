//! The router in front of rented servers, which `landlord.py` runs in the lab's namespace.
//!
//! It routes each subnet to one host, drops packets from sources that are not routed to their
//! sender, and moves a subnet when `integrations/failover/hetzner` asks.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::uplink::{self, Uplink};
use super::{Block, CLIENT, CLIENT_V6, TIMEOUT, add_client_addresses, integration};
use crate::client::fetch_path;
use crate::process::{run, start_detached, wait_for};
use crate::ssh::quote;
use crate::switch::{Segment, mac_text};
use crate::{Cluster, Error, Lab, Result, paths};

const PROGRAM: &str = include_str!("landlord.py");
const HOOK_FOLDER: &str = "/usr/local/lib/drover/failover";

/// The simulated provider's response to a request to move a subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Moves it after the delay, and then answers.
    Work,
    /// Answers with an error.
    Fail,
    /// Does not answer until the mode changes.
    Hang,
}

/// Controls a lab's landlord.
#[derive(Debug)]
pub struct Landlord {
    lab: Lab,
}

impl Landlord {
    /// The landlord of a lab with the rented topology.
    pub fn of(lab: &Lab) -> Self {
        Self { lab: lab.clone() }
    }

    pub(crate) fn start(lab: &Lab) -> Result<Self> {
        let (landlord, netns) = (Self::of(lab), lab.netns());
        let (tap, (ipv4, ipv6)) = (Segment::Guest.tap(), uplink::router(0));
        add_client_addresses(lab)?;
        // As a router would, it names its own address in ARP requests, and not the client's.
        netns.shell(&format!(
            "ip address add {ipv4}/24 dev {tap}; ip address add {ipv6}/64 dev {tap} nodad; \
             echo 2 > /proc/sys/net/ipv4/conf/{tap}/arp_announce"
        ))?;
        let [program, certificate, key] = ["py", "crt", "key"].map(|kind| landlord.file(kind));
        let request = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=landlord \
             -addext subjectAltName=IP:{ipv4} -addext keyUsage=digitalSignature,keyCertSign -out"
        );
        let mut openssl = Command::new("openssl");
        run(openssl.args(request.split(' ')).arg(&certificate).arg("-keyout").arg(&key))?;
        fs::write(&program, PROGRAM).map_err(Error::io("cannot write", &program))?;
        let mut command = netns.command("python3")?;
        command.arg(program).args([tap, &CLIENT.to_string(), &CLIENT_V6.to_string()]);
        command.arg(ipv4.to_string()).args([certificate, key]);
        start_detached(command, &landlord.file("log"))?;
        wait_for("the start of the landlord", TIMEOUT, || Ok(landlord.ask("/").ok()))?;
        Ok(landlord)
    }

    /// Makes the host with this number a rented server, and installs the failover hook on it.
    pub(crate) fn connect(&self, cluster: &Cluster, number: usize) -> Result<()> {
        let uplink = Uplink::rented(number);
        let (host, mac, (ipv4, ipv6)) = (uplink.host(), mac_text(uplink.mac()), uplink.addresses());
        let net = format!("2001:db8:0:{number}::");
        self.ask(&format!(
            "/connect?name={host}&mac={mac}&ipv4={ipv4}&ipv6={ipv6}&ipv6_net={net}"
        ))?;
        let ssh = self.lab.ssh(&host)?;
        for file in ["hetzner", "failover_hook.py"] {
            ssh.push(&integration(&format!("failover/{file}"))?, &format!("{HOOK_FOLDER}/{file}"))?;
        }
        // As the only certificate, because an emulated host takes seconds to load Debian's.
        ssh.push(&self.file("crt"), "/etc/ssl/certs/ca-certificates.crt")?;
        let settings = format!(
            "api_url = https://{}\nuser = lab\npassword = not-checked\n\
             server_ip = {ipv4}\nserver_ipv6_net = {net}\npoll_seconds = 1\n",
            uplink::router(0).0
        );
        ssh.run(&format!("umask 077; printf %s {} > /etc/drover/hetzner.conf", quote(&settings)))?;
        uplink.connect(cluster, &format!("DROVER_FAILOVER_HOOK={HOOK_FOLDER}/hetzner\n"))
    }

    /// Sets the handling of later requests, and the time that moving one subnet takes.
    pub fn set(&self, mode: Mode, delay: Duration) -> Result<()> {
        let mode = format!("{mode:?}").to_lowercase();
        self.ask(&format!("/set?mode={mode}&delay={}", delay.as_secs_f64())).map(drop)
    }

    /// Whether all subnets of a block are routed to this host.
    pub fn routes_to(&self, block: Block, host: &str) -> Result<bool> {
        let state = self.ask("/")?;
        Ok(block.subnets().iter().all(|subnet| state["routes"][subnet] == host))
    }

    /// Whether a request to move a subnet is waiting for its answer.
    pub fn is_switching(&self) -> Result<bool> {
        Ok(self.ask("/")?["is_switching"] == true)
    }

    /// Creates a block's network, whose addresses the landlord resolves by ARP and NDP.
    pub fn create_on_link_network(&self, cluster: &Cluster, block: Block) -> Result<()> {
        self.route(block, "on-link")?;
        block.create_network(cluster, "--upstream on-link")
    }

    pub(super) fn route(&self, block: Block, to: &str) -> Result<()> {
        block.subnets().iter().try_for_each(|subnet| self.route_subnet(subnet, to))
    }

    pub(super) fn route_subnet(&self, subnet: &str, to: &str) -> Result<()> {
        self.ask(&format!("/route?subnet={subnet}&to={to}")).map(drop)
    }

    fn ask(&self, path: &str) -> Result<Value> {
        let text = self.lab.netns().run(|| fetch_path(Ipv4Addr::LOCALHOST, path))?;
        serde_json::from_str(&text).map_err(|e| Error::other(format!("landlord: {e} in {text:?}")))
    }

    fn file(&self, extension: &str) -> PathBuf {
        paths::run_dir(self.lab.name()).join(format!("landlord.{extension}"))
    }
}
