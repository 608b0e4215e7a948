//! Locations, stock and the limits of plans, as far as a cluster without nodes allows.

use serde_json::json;

use super::Controller;

#[test]
fn a_plan_is_sold_in_a_location_with_its_limits() {
    let cluster = Controller::start();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    run("network create lan --subnet 10.0.0.0/24").says(0, "");
    run("location create fra --display-name Frankfurt").says(0, "--label location=fra");
    let changed = run("location set fra --network lan -o json").json();
    assert_eq!([&changed["display_name"], &changed["network"]], ["Frankfurt", "networks/lan"]);
    run("location set ams --network lan").says(3, "vpsctl location list");

    let limits = "--cpu-cap 50 --disk-limits iops=500 --packets 9000 --block-mail true";
    run(&format!("plan create small --memory 1GiB --disk 9GiB --location fra {limits}"))
        .says(0, "");
    let plan = run("plan set small --cpu-cap 0 --block-mail true -o json").json();
    assert_eq!(plan["provider_rules"]["rules"].as_array().unwrap().len(), 1, "{plan}");
    assert_eq!(
        json!([
            plan["locations"],
            plan["packets_per_second"],
            plan["disk_limits"]["requests_per_second"]
        ]),
        json!([["locations/fra"], 9000, 500])
    );
    assert!(!run("plan show small").stdout.contains("CPU cap"));
    run("plan set small --cpu-credits budget=2h,baseline=20%").says(0, "");
    assert!(run("plan show small").stdout.contains("20 % of one CPU, budget 7200 CPU seconds"));
    run("plan set small --cpu-credits baseline=20").says(2, "baseline=20,budget=2h");
    run("plan set small --cpu-credits baseline=20,budget=31d").says(2, "30 days");
    run("plan set small --cpu-credits none").says(0, "");
    assert!(!run("plan show small").stdout.contains("CPU credits"));
    run("plan set small --ipv6-prefix /32").says(2, "48 to 128");

    let stock = run("stock --extra-memory 1GiB --extra-ipv4 1 -o json").json();
    assert_eq!(
        stock,
        json!([{"plan": "plans/small", "location": "locations/fra", "available": 0, "limited_by": "nodes"}])
    );
    run("stock --extra-ipv4 15").says(2, "at most 14");

    run("location delete fra").says(4, "plans/small");
    let plan = run("plan set small --all-locations --block-mail false -o json").json();
    assert_eq!(json!([plan["locations"], plan["provider_rules"]]), json!([[], null]));
    assert_eq!(run("location delete fra").stdout, "fra is deleted\n");
}
