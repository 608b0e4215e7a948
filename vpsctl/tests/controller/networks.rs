//! Changes to networks, and provider rules.

use serde_json::json;

use super::Controller;

#[test]
fn a_network_is_changed() {
    let cluster = Controller::start();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let extra = run("network create extra --subnet 203.0.113.8/29 --gateway 192.0.2.1");
    assert!(extra.stdout.starts_with("extra is created: 8 addresses"), "{extra:#?}");
    run("network create lan --subnet 10.0.0.0/24 --range 10.0.0.10-10.0.0.19 --vlan 7").says(0, "");
    run("network set lan --add-range 10.0.0.64/28 --block 10.0.0.66,10.0.0.67 --dns 9.9.9.9")
        .says(0, "");
    run("network set lan --unblock 10.0.0.67 --reserve 10.0.0.10 --dhcp on").says(0, "");
    let lan = run("network show lan -o json").json();
    let settings = ["addresses_total", "blocked", "dhcp", "vlan", "name_servers"];
    assert_eq!(
        json!(settings.map(|key| &lan[key])),
        json!([24, ["10.0.0.66"], true, 7, ["9.9.9.9"]])
    );

    run("network set lan --add-range 10.0.1.0/28").says(2, "network.ranges[2]");
    run("network set lan --subnet 10.9.0.0/24").says(2, "subnet");
    run("network create bad --subnet 10.1.0.0/24 --vlan 4095").says(2, "4094");
    assert_eq!(run("network show lan -o json").json(), lan);
    assert_eq!(run("network history 10.0.0.10 -o json").json(), json!([]));

    run("firewall provider deny networks/lan out tcp/25").says(0, "");
    run("firewall provider deny networks/lan in gre").says(0, "");
    run("firewall provider remove networks/lan 1").says(0, "");
    let shown = run("firewall provider show networks/lan").stdout;
    assert!(shown.contains("gre") && !shown.contains("tcp/25"), "{shown}");
    run("firewall provider remove networks/lan 2").says(2, "");
}
