//! An update changes only what it names.

use serde_json::json;

use super::fake_nodes::Cluster;

#[test]
fn a_quota_keeps_the_limits_that_are_not_named() {
    let cluster = Cluster::start();
    cluster.ok("tenant create acme --quota domains=5,vcpus=20");
    let limits = |given: &str| {
        let quota = &cluster.json(&format!("tenant set acme --quota {given}"))["quota"];
        ["domains", "vcpus", "images"].map(|key| quota[key].as_u64())
    };
    assert_eq!(limits("images=10"), [Some(5), Some(20), Some(10)]);
    assert_eq!(limits("vcpus=none"), [Some(5), None, Some(10)]);
    assert_eq!(limits("none,vcpus=2"), [None, Some(2), None]);
}

#[test]
fn a_plan_keeps_the_settings_that_are_not_named() {
    let cluster = Cluster::start();
    cluster
        .ok("plan create small --memory 1GiB --disk 9GiB --disk-limits iops=500 --traffic 1TiB \
         --threshold 80 --threshold 90 --metadata a=1 --metadata b=2");
    let plan = cluster.json(
        "plan set small --disk-limits bps=1MiB --threshold 100=10Mbit --unset-threshold 90 \
         --unset-metadata a",
    );
    let thresholds = plan["thresholds"].as_array().unwrap();
    let percents: Vec<_> = thresholds.iter().map(|threshold| &threshold["percent"]).collect();
    assert_eq!(
        json!([plan["disk_limits"]["requests_per_second"], percents, plan["metadata"]]),
        json!([500, [80, 100], { "b": "2" }])
    );
}

#[test]
fn a_domain_keeps_the_placement_rules_that_are_not_named() {
    let cluster = Cluster::with_domain();
    let rules = |flags: &str| {
        let rules = &cluster.json(&format!("domain set web1 {flags}"))["spec"]["placement"];
        json!([rules["node_labels"], rules["groups"].as_array().map(Vec::len)])
    };
    rules("--node-label class=nvme --node-label rack=a");
    assert_eq!(rules("--apart web --node-label rack=b"), json!([["class=nvme", "rack=b"], 1]));
    assert_eq!(rules("--unset-node-label rack --leave-group web"), json!([["class=nvme"], 0]));
    assert_eq!(rules("--anywhere --apart db"), json!([[], 1]));
}

#[test]
fn a_network_keeps_the_node_labels_that_are_not_named() {
    let cluster = Cluster::start();
    cluster.ok("network create lan --subnet 10.0.0.0/24 --node-label class=nvme");
    let labels =
        |flags: &str| cluster.json(&format!("network set lan {flags}"))["node_labels"].take();
    assert_eq!(labels("--node-label rack=a"), json!(["class=nvme", "rack=a"]));
    assert_eq!(labels("--unset-node-label class"), json!(["rack=a"]));
    assert_eq!(labels("--node-label none"), json!([]));
}
