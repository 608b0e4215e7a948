//! A running domain whose bridge is recreated, in a network namespace of the test's own.

use std::path::Path;
use std::process::Command;

use super::*;
use crate::net::{ensure_bridge, tap_name, tests::own_network};

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_restarted_agent_reports_and_reattaches_without_a_controller() {
    let test = || {
        own_network();
        ensure_bridge("br0").unwrap();
        let host = Host::new();
        let agent = host.agent();
        let mut assignment = host.run(1);
        let interface = drover_proto::v1::NetworkInterface {
            mac: "52:54:00:00:00:01".into(),
            ..Default::default()
        };
        assignment.spec.as_mut().unwrap().interfaces.push(interface);
        agent.wish(&host, vec![assignment]);
        agent.until_state(ObservedState::Running);
        drop(agent);

        let agent = host.agent();
        assert!(Command::new("ip").args(["link", "del", "br0"]).status().unwrap().success());
        agent.until("the fault", |domains| domains[0].network_error == "bridge br0 does not exist");
        ensure_bridge("br0").unwrap();
        agent.until("the repair", |domains| domains[0].network_error.is_empty());
        assert!(Path::new("/sys/class/net/br0/brif").join(tap_name(UID, 0)).exists());
    };
    std::thread::spawn(test).join().unwrap();
}
