//! Two nodes and a customer's client in network namespaces, on a switch with 1 Gbit/s ports.

use std::process::Command;

use crate::process::run;
use crate::{Error, Result};

/// A machine on the switch.
#[derive(Clone, Copy)]
pub(super) struct Host {
    pub(super) namespace: &'static str,
    pub(super) address: &'static str,
}

pub(super) const SOURCE: Host = Host { namespace: "drover-bench-source", address: "192.0.2.1" };
pub(super) const DESTINATION: Host =
    Host { namespace: "drover-bench-destination", address: "192.0.2.2" };
pub(super) const CLIENT: Host = Host { namespace: "drover-bench-client", address: "192.0.2.3" };
const SWITCH: &str = "drover-bench-switch";
const SHAPER: &str = "root tbf rate 1gbit burst 256kb latency 20ms";

impl Host {
    /// The command under which a program runs on it.
    pub(super) fn enter(self) -> String {
        format!("ip netns exec {}", self.namespace)
    }

    /// The counter of its interface.
    pub(super) fn sent_mib(self) -> Result<f64> {
        let bytes =
            shell(&format!("{} cat /sys/class/net/eth0/statistics/tx_bytes", self.enter()))?;
        let bytes: f64 = bytes.trim().parse().map_err(|_| Error::other(bytes.clone()))?;
        Ok(bytes / f64::from(1 << 20))
    }
}

/// The namespaces exist until this is dropped.
pub(super) struct Switch(());

impl Switch {
    pub(super) fn new() -> Result<Self> {
        // A run that was killed has left them.
        drop(Self(()));
        let switch = Self(());
        shell(&format!("ip netns add {SWITCH}; ip -n {SWITCH} link add br0 up type bridge"))?;
        for (port, Host { namespace, address }) in
            [SOURCE, DESTINATION, CLIENT].into_iter().enumerate()
        {
            shell(&format!(
                "ip netns add {namespace}
                 ip -n {SWITCH} link add p{port} up master br0 type veth peer name eth0 netns {namespace}
                 ip -n {namespace} link set eth0 up
                 ip -n {namespace} address add {address}/24 dev eth0 noprefixroute
                 ip -n {namespace} route add 192.0.2.0/24 dev eth0 congctl cubic
                 tc -n {namespace} qdisc add dev eth0 {SHAPER}
                 tc -n {SWITCH} qdisc add dev p{port} {SHAPER}"
            ))?;
        }
        Ok(switch)
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        for namespace in [SOURCE.namespace, DESTINATION.namespace, CLIENT.namespace, SWITCH] {
            let _ = run(Command::new("ip").args(["netns", "delete", namespace]));
        }
    }
}

/// The Mbit/s of one TCP stream between two hosts.
pub(super) fn stream(from: Host, to: Host, seconds: u32) -> Result<f64> {
    let (client, server) = (from.enter(), to.enter());
    let output = shell(&format!(
        "{server} timeout 60 iperf3 --server --one-off >/dev/null &
         timeout 10 sh -c 'until {server} ss -ltn | grep -q :5201; do sleep 0.02; done'
         {client} timeout 60 iperf3 --client {} --time {seconds} --json; wait",
        to.address
    ))?;
    let result: serde_json::Value = serde_json::from_str(&output).unwrap_or_default();
    let bits = result["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.map(|bits| bits / 1e6).ok_or_else(|| Error::other(format!("iperf3: {output}")))
}

fn shell(script: &str) -> Result<String> {
    run(Command::new("sh").args(["-ec", script]))
}
