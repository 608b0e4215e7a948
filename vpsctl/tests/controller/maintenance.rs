//! Rolling maintenance.

use serde_json::json;

use super::{Controller, agent, fake_nodes};

#[test]
fn rolling_maintenance_stops_at_a_failure_and_can_be_resumed() {
    let cluster = Controller::start();
    let _nodes = fake_nodes::start_empty(&cluster, &agent::Shared::default());
    let no_reboot = ["--between=false", "--reboots", "--back-within=0s"];
    for (flags, code, expected, in_maintenance) in [
        (&no_reboot[..], 4, "a has not rebooted", [true, false]),
        (&["--between=test $DROVER_NODE = a"][..], 1, "b: the command failed", [false, true]),
        (&["--between=test $DROVER_NODE = b"][..], 0, "1 node to maintain, 1 done", [false, false]),
    ] {
        let args = [&["cluster", "maintenance", "--all", "--run=kernel"][..], flags].concat();
        cluster.run(&args).says(code, expected);
        let nodes = cluster.json("node list");
        let found = json!([nodes[0]["in_maintenance"], nodes[1]["in_maintenance"]]);
        assert_eq!(found, json!(in_maintenance), "{flags:?}");
    }
}
