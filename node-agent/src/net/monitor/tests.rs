//! Real taps and bridges, in a network namespace of the test's own.

use std::process::Command;

use drover_proto::v1::{DomainSpec, NetworkInterface, Verdict};
use drover_test_skip::{Requirement, skip};

use super::*;
use crate::net::tests::{open_tap, own_network};
use crate::net::{bridge_checks, ensure_bridge, ensure_taps};

const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";
const TAPS: [&str; 2] = ["dv4d8e0f0e-0", "dv4d8e0f0e-1"];

/// Runs a test with a running domain that has interfaces on the default bridge br0 and on br1.
fn with_domain(test: fn(&TapMonitor, watch::Sender<DomainView>)) {
    let run = move || {
        own_network();
        ensure_bridge("br0").unwrap();
        ensure_bridge("br1").unwrap();
        let interfaces = ["", "br1"]
            .map(|bridge| NetworkInterface { bridge: bridge.into(), ..Default::default() });
        ensure_taps(UID, &interfaces, "br0", "host1", &[]).unwrap();
        let _held_by_vmm = TAPS.map(open_tap);
        let spec = Some(DomainSpec { interfaces: interfaces.into(), ..Default::default() });
        let assignment =
            Assignment { uid: UID.into(), name: "domains/web".into(), spec, ..Default::default() };
        let (task, view) = watch::channel(DomainView { pid: Some(1), ..Default::default() });
        let monitor = TapMonitor::default();
        monitor.watch(&assignment, "br0", &view);
        test(&monitor, task);
    };
    std::thread::spawn(run).join().unwrap();
}

fn ip_link(arguments: &str) -> bool {
    Command::new("ip").arg("link").args(arguments.split(' ')).status().unwrap().success()
}

fn lasting_error(monitor: &TapMonitor) -> String {
    for _ in 0..PASSES_BEFORE_REPORT {
        monitor.reconcile();
    }
    monitor.error_of(UID)
}

fn verdict(monitor: &TapMonitor, check: &str) -> Option<Verdict> {
    bridge_checks::check("br0", monitor, false)
        .iter()
        .filter(|found| found.check == check)
        .map(Finding::verdict)
        .max()
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn one_pass_reattaches_a_tap_to_a_recreated_bridge() {
    with_domain(|monitor, _task| {
        assert!(ip_link("del br0") && ip_link(&format!("set {} down", TAPS[0])));
        assert!(!monitor.reconcile(), "a short outage is not reported");
        assert!(ip_link("add br0 up type bridge"));
        assert_eq!(bridge_of(TAPS[0]), None);
        assert!(!monitor.reconcile());
        assert_eq!(TAPS.map(|tap| bridge_of(tap).unwrap()), ["br0", "br1"]);
        assert!(is_up(TAPS[0]));
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn faults_that_cannot_be_repaired_are_reported_until_they_end() {
    with_domain(|monitor, task| {
        assert!(ip_link("del br0") && ip_link(&format!("set {} nomaster", TAPS[1])));
        assert_eq!(lasting_error(monitor), "bridge br0 does not exist");
        assert_eq!(verdict(monitor, "tap"), Some(Verdict::Error));
        assert!(bridge_of(TAPS[1]).is_some(), "the other interface is repaired");
        assert!(ip_link("add br0 type bridge"));
        assert_eq!(lasting_error(monitor), "bridge br0 is down");
        assert!(ip_link("set br0 up") && monitor.reconcile());
        assert_eq!((monitor.error_of(UID), verdict(monitor, "tap")), (String::new(), None));

        assert!(ip_link(&format!("del {}", TAPS[1])));
        assert_eq!(lasting_error(monitor), "tap dv4d8e0f0e-1 was deleted or replaced");
        task.send_modify(|view| view.pid = None);
        assert_eq!(lasting_error(monitor), "", "a stopped domain needs no tap");
        drop(task);
        monitor.reconcile();
        assert!(monitor.lock().is_empty());
    });
}

/// The lab's `vlans` scenario covers bridges that filter, which not every kernel supports.
#[test]
#[ignore = "needs root, for network namespaces"]
fn a_tap_with_a_vlan_stays_down_on_a_bridge_that_does_not_filter() {
    with_domain(|monitor, task| {
        let interfaces = vec![NetworkInterface { vlan: 100, ..Default::default() }];
        let refused = ensure_taps(UID, &interfaces, "br0", "host1", &[]).unwrap_err().to_string();
        assert!(refused.ends_with("br0 on node host1 does not filter VLANs"), "{refused}");
        let spec = Some(DomainSpec { interfaces, ..Default::default() });
        let assignment = Assignment { uid: UID.into(), spec, ..Default::default() };
        monitor.watch(&assignment, "br0", &task.subscribe());
        assert_eq!(lasting_error(monitor), "bridge br0 does not filter VLANs");
        assert!(!is_up(TAPS[0]));
        assert_eq!(verdict(monitor, "bridge-vlan"), Some(Verdict::Warning));
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn doctor_checks_the_forward_chains_for_bridges_with_br_netfilter() {
    with_domain(|monitor, _task| {
        let set = |tables, value| {
            std::fs::write(format!("/proc/sys/net/bridge/bridge-nf-call-{tables}"), value)
        };
        if set("iptables", "1").is_ok() {
            assert_eq!(
                Vec::from_iter(bridge_checks::filtered_bridges("br0", monitor)),
                ["br0", "br1"]
            );
            set("iptables", "0").and_then(|()| set("ip6tables", "0")).unwrap();
        } else {
            skip(Requirement::BridgeNetfilter);
        }
        assert!(bridge_checks::filtered_bridges("br0", monitor).is_empty());
    });
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_port_that_stp_blocks_is_noticed_until_it_forwards() {
    with_domain(|monitor, _task| {
        let taps = TAPS.map(str::to_owned);
        assert_eq!(
            (verdict(monitor, "bridge-stp"), crate::net::blocked_by_stp(&taps)),
            (None, None)
        );
        // The shortest delay that Linux accepts.
        assert!(ip_link("set br0 type bridge forward_delay 200 stp_state 1"));
        assert_eq!(verdict(monitor, "bridge-stp"), Some(Verdict::Warning));
        let opened = std::time::Instant::now();
        assert!(["down", "up"].iter().all(|state| ip_link(&format!("set {} {state}", TAPS[0]))));
        assert_eq!(crate::net::blocked_by_stp(&taps), Some((TAPS[0], "br0".into())));
        while crate::net::blocked_by_stp(&taps).is_some() {
            assert!(opened.elapsed().as_secs() < 30, "the port never forwards");
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        assert!(opened.elapsed().as_secs() >= 3);
    });
}
