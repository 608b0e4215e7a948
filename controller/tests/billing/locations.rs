//! Locations, stock and add-ons, through the REST API.

use super::*;

/// Puts node `a` in the location `fra`, and `b` in `ams`, which has its own network.
async fn define_locations(admin: &Rest) {
    let network = json!({"name": "networks/ams", "subnet": "10.1.0.0/29"});
    admin.ok("POST networks", json!({"network": network})).await;
    for (node, id, network) in [("a", "fra", ""), ("b", "ams", "networks/ams")] {
        let labels = json!({"node": {"labels": {"location": id}}});
        admin.ok(&format!("PATCH nodes/{node}"), labels).await;
        let location =
            json!({"name": format!("locations/{id}"), "displayName": "Site", "network": network});
        assert_eq!(admin.ok("POST locations", json!({"location": location})).await["nodeCount"], 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vps_is_sold_in_a_location_with_add_ons() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    assert!(admin.get("stock").await["stock"][0]["location"].as_str().is_none_or(str::is_empty));
    define_locations(&admin).await;
    let billing = admin.with(json!({"name": "tokens/shop", "role": "ROLE_BILLING"})).await;
    let tenant =
        admin.with(json!({"name": "tokens/acme", "role": "ROLE_TENANT", "tenant": "acme"})).await;

    let path = "stock?plan=plans/small&location=locations/ams&addOns.ipv4Addresses=3";
    let stock = billing.get(path).await;
    assert_eq!(
        stock["stock"],
        json!([{"plan": "plans/small", "location": "locations/ams", "available": 1, "limitedBy": "addresses"}])
    );
    let add_ons = json!({"memoryBytes": 32 * MIB, "ipv4Addresses": 3});
    let wanted = order(json!({"location": "locations/ams", "addOns": add_ons}));
    billing.run("POST domains:order", merged(wanted.clone(), json!({"name": "domains/vps"}))).await;
    let trial = merged(wanted, json!({"validateOnly": true}));
    let sold_out = refusal(&billing.call("POST domains:order", trial).await);
    assert!(sold_out.contains("NO_ADDRESS networks/ams"), "{sold_out}");
    assert_eq!(admin.get("domains/vps").await["node"], "nodes/b");

    let seen = tenant.get("domains/vps").await;
    assert_eq!(seen["spec"]["location"], "locations/ams");
    assert_eq!(seen["contract"]["addOns"]["ipv4Addresses"], 3);
    assert_eq!(seen["addresses"], json!(["10.1.0.1", "10.1.0.2", "10.1.0.3", "10.1.0.4"]));
    let listed = tenant.get("locations").await;
    assert_eq!(listed["locations"][0]["displayName"], "Site");
    assert!(!listed.to_string().contains("networks/"), "{listed}");
    tenant.refuses("GET stock", json!({}), "403").await;

    let fewer =
        json!({"plan": "plans/small", "addOns": {"memoryBytes": 32 * MIB, "ipv4Addresses": 1}});
    for validates in [true, false] {
        let request = merged(fewer.clone(), json!({"validateOnly": validates}));
        let changed = billing.ok("POST domains/vps:changePlan", request).await;
        assert_eq!(changed["releasedAddresses"], json!(["10.1.0.4", "10.1.0.3"]));
    }
    let holders = admin.get("addressHolders?address=10.1.0.4").await;
    assert!(holders["holders"][0]["endTime"].is_string(), "{holders}");

    let moved =
        json!({"domain": {"spec": {"location": "locations/fra"}}, "updateMask": "spec.location"});
    admin.ok("PATCH domains/vps", moved).await;
    admin.refuses("DELETE locations/fra", json!({}), "400 LOCATION_IN_USE").await;
    admin.ok("DELETE locations/ams", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_locations_limits_and_add_ons_name_their_field() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    define_locations(&admin).await;
    let fra = "locations/fra";
    admin.ok("POST plans", plan(json!({"name": "plans/wide", "ipv6PrefixLength": 56}))).await;
    admin.ok("PUT plans/small", plan(json!({"locations": [fra]}))).await;
    let place = |more| ("POST domains:order", order(merged(json!({"validateOnly": true}), more)));
    let update = |more| ("PUT plans/small", plan(more));
    for ((call, body), expected) in [
        (("POST locations", json!({"location": {"name": "fra"}})), "location.name: "),
        (("POST locations", json!({"location": {"name": fra}})), "already exists"),
        (
            ("PUT locations/fra", json!({"location": {"network": "networks/no"}})),
            "networks/no does not",
        ),
        (("PUT locations/fra", json!({"location": {}, "etag": "0"})), "ETAG_MISMATCH"),
        (("DELETE locations/fra", json!({})), "still sells plans/small"),
        (("GET stock?location=locations/no", json!({})), "locations/no does not exist"),
        (("GET stock?plan=small", json!({})), "plan: "),
        (update(json!({"locations": [fra, fra]})), "plan.locations[1]: "),
        (update(json!({"locations": ["locations/no"]})), "locations/no does not exist"),
        (
            update(json!({"cpuCredits": {"baselinePercent": 20}})),
            "plan.cpu_credits.budget_seconds: ",
        ),
        (
            update(json!({"cpuCredits": {"budgetSeconds": 60}})),
            "plan.cpu_credits.baseline_percent: ",
        ),
        (update(json!({"cpuCapPercent": 1})), "plan.cpu_cap_percent: "),
        (update(json!({"packetsPerSecond": 1})), "plan.packets_per_second: "),
        (update(json!({"ipv6PrefixLength": 32})), "plan.ipv6_prefix_length: "),
        (place(json!({"location": "locations/ams"})), "location: "),
        (place(json!({"addOns": {"memoryBytes": 1000}})), "add_ons.memory_bytes: "),
        (
            place(json!({"addOns": {"diskBytes": (u64::MAX - MIB + 1).to_string()}})),
            "add_ons.disk_bytes: ",
        ),
        (place(json!({"addOns": {"ipv4Addresses": 15}})), "add_ons.ipv4_addresses: "),
        (place(json!({"plan": "plans/wide"})), "ipv6_prefix_length of 56"),
    ] {
        let found = refusal(&admin.call(call, body).await);
        assert!(found.contains(expected), "{call}: {found}");
    }
    let stock = admin.get("stock").await;
    let limits: Vec<_> = items(&stock["stock"]).iter().map(|one| text(&one["limitedBy"])).collect();
    assert_eq!(limits, ["vcpus", "addresses", "addresses"], "{stock}");
}
