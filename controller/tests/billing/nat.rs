//! NAT plans: port ranges, forwards, stock, the address history and the diagnosis.

use super::*;

const SHARED: &str = "203.0.113.7";
const FORWARD: &str = "POST domains/acme:updatePortForwards";

/// A network with two ranges of 500 ports, which begin at 64500 and 65000.
fn network(more: Value) -> Value {
    let network = json!({
        "name": "networks/nat", "mode": "NETWORK_MODE_ROUTED", "routing": {"upstream": "UPSTREAM_BGP"},
        "subnet": "100.64.0.0/24", "nat": {"addresses": [SHARED], "firstPort": 64_500, "portsPerDomain": 500},
    });
    json!({"network": merged(network, more)})
}

/// Adds `networks/nat` with IPv6, and `plans/nat`.
pub(super) async fn add_plan(admin: &Rest) {
    admin.ok("POST networks", network(json!({"ipv6Subnet": "2001:db8::/48"}))).await;
    admin.ok("POST plans", plan(json!({"name": "plans/nat", "network": "networks/nat"}))).await;
    admin.until("networks/nat", |network| network["routing"]["node"].is_string()).await;
}

fn nat_order(more: Value) -> Value {
    order(merged(json!({"plan": "plans/nat"}), more))
}

fn addresses(all: &[&str]) -> Value {
    json!({"network": {"nat": {"addresses": all}}, "updateMask": "nat.addresses"})
}

/// An administrator, and the tenants `acme` and `bob` with a domain of that name in each range.
async fn start() -> ([Rest; 3], (Controllers, [Agent; 2])) {
    let controllers = Controllers::start(1).await;
    let (admin, _, agents) = shop(&controllers).await;
    add_plan(&admin).await;
    let bob = json!({"name": "tenants/bob", "quota": {"ipv4Addresses": 0}});
    admin.ok("POST tenants", json!({"tenant": bob})).await;
    let tenant = async |id: &str| {
        let names = json!({"name": format!("domains/{id}"), "tenant": format!("tenants/{id}")});
        admin.run("POST domains:order", nat_order(names)).await;
        let name = format!("tokens/{id}");
        admin.with(json!({"name": name, "role": "ROLE_TENANT", "tenant": id, "callsPerSecond": 10_000})).await
    };
    let (acme, bob) = (tenant("acme").await, tenant("bob").await);
    ([admin, acme, bob], (controllers, agents))
}

async fn forwards(client: &Rest) -> String {
    let domain = client.get("domains/acme").await;
    let each = items(&domain["portForwards"]).iter().map(|one| {
        let udp = if one["udp"] == true { "/udp" } else { "" };
        format!("{}>{}{udp}", one["publicPort"], one["guestPort"])
    });
    each.collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_forwards_only_the_ports_of_its_own_range() {
    let ([admin, acme, bob], _cluster) = &start().await;
    let range = json!({"address": SHARED, "firstPort": 65_000, "lastPort": 65_499, "privateAddress": "100.64.0.2"});
    assert_eq!(bob.get("domains/bob").await["nat"], range);
    let web = json!({"add": [{"guestPort": 80}, {"guestPort": 80, "udp": true}], "requestId": ID});
    bob.refuses(FORWARD, web.clone(), "404").await;
    for _ in 0..2 {
        assert_eq!(acme.ok(FORWARD, web.clone()).await["added"][0]["publicPort"], 64_501);
    }
    for (second, field) in [
        (json!({"publicPort": 65_000, "guestPort": 81}), "public_port"),
        (json!({"publicPort": 64_501, "guestPort": 81}), "public_port"),
        (json!({"guestPort": 22}), "guest_port"),
        (json!({"guestPort": 443}), "guest_port"),
        (json!({"guestPort": 65_536}), "guest_port"),
        (json!({}), "guest_port"),
    ] {
        let body = json!({"add": [{"guestPort": 443}, second]});
        acme.refuses(FORWARD, body, &format!("400 INVALID_FIELD add[1].{field}")).await;
    }
    let first = json!([{"publicPort": 64_500, "guestPort": 2222}]);
    acme.refuses(FORWARD, json!({"remove": first}), "400 INVALID_FIELD remove[0]").await;
    assert_eq!(forwards(acme).await, "64500>22 64501>80 64501>80/udp");
    acme.ok(FORWARD, json!({"add": first, "remove": [{"publicPort": 64_501}]})).await;
    assert_eq!(forwards(acme).await, "64500>2222 64501>80/udp");
    let ssh = json!([{"publicPort": 64_505, "guestPort": 22}]);
    acme.ok(FORWARD, json!({"add": ssh})).await;
    acme.refuses(FORWARD, json!({"remove": first}), "400 INVALID_FIELD remove").await;
    acme.ok(FORWARD, json!({"remove": ssh})).await;
    let many: Vec<_> = (100..163).map(|port| json!({"guestPort": port})).collect();
    acme.refuses(FORWARD, json!({"add": many}), "429 QUOTA_EXCEEDED").await;
    acme.ok(FORWARD, json!({"add": many[1..]})).await;

    admin.ok("POST domains/bob:suspend", json!({"reason": "overdue"})).await;
    bob.refuses("POST domains/bob:updatePortForwards", json!({"add": many[..1]}), "400 SUSPENDED")
        .await;
    let transfer =
        json!({"domain": {"spec": {"labels": {"tenant": "bob"}}}, "updateMask": "spec.labels"});
    admin.ok("PATCH domains/acme", transfer).await;
    assert_eq!(forwards(bob).await, "64500>22");
}

#[tokio::test(flavor = "multi_thread")]
async fn stock_counts_ranges_and_a_plan_keeps_its_kind_of_address() {
    let ([admin, acme, _], _cluster) = &start().await;
    let stock = async || admin.get("stock?plan=plans/nat").await["stock"][0].clone();
    assert_eq!(stock().await, json!({"plan": "plans/nat", "limitedBy": "addresses"}));
    admin.refuses("POST domains:order", nat_order(json!({})), "400 NO_ADDRESS").await;
    admin.ok("PATCH networks/nat", addresses(&[SHARED, "203.0.113.1"])).await;
    assert_eq!(stock().await["available"], 2);
    admin.run("POST domains:order", order(json!({"name": "domains/own"}))).await;
    let floating = json!({"name": "floatingAddresses/ip", "network": "networks/nat"});
    let location = |network| json!({"location": {"name": "locations/fra", "network": network}});
    let name = |address| json!({"address": address, "hostName": "a.example"});
    for (call, body, field) in [
        ("domains:order", nat_order(json!({"addOns": {"ipv4Addresses": 1}})), "add_ons.ipv4"),
        ("domains/acme:addAddress", json!({}), "network"),
        ("domains/acme:changePlan", json!({"plan": "plans/small"}), "plan"),
        ("domains/own:changePlan", json!({"plan": "plans/nat"}), "plan"),
        ("domains/own:updatePortForwards", json!({}), "name"),
        ("domains/acme:setReverseDns", name(SHARED), "address"),
        ("domains/acme:setReverseDns", name("100.64.0.1"), "address"),
        ("floatingAddresses", json!({"floatingAddress": floating}), "floating_address.network"),
        ("locations", location("networks/nat"), "location.network"),
    ] {
        admin.refuses(&format!("POST {call}"), body, &format!("400 INVALID_FIELD {field}")).await;
    }
    acme.ok("POST domains/acme:setReverseDns", name("2001:db8::1")).await;
    admin.ok("POST locations", location("networks/lan")).await;
    admin.ok("PATCH nodes/a", json!({"node": {"labels": {"location": "fra"}}})).await;
    let in_fra = nat_order(json!({"name": "domains/new", "location": "locations/fra"}));
    admin.run("POST domains:order", in_fra).await;
    assert_eq!(
        admin.get("domains?search=203.0.113.1").await["domains"][0]["nat"]["firstPort"],
        64_500
    );
    let larger = json!({"name": "plans/larger", "network": "networks/nat", "vcpus": 2});
    assert_eq!(admin.ok("POST plans", plan(larger)).await["natPorts"], 500);
    admin.ok("POST domains/new:changePlan", json!({"plan": "plans/larger"})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_cannot_work_or_would_give_a_port_twice_are_refused() {
    let ([admin, ..], _cluster) = &start().await;
    let free = ["198.51.100.1", "198.51.100.2"];
    let sharing = |all: &[&str]| json!({"nat": {"addresses": all}});
    let second =
        |more| network(merged(json!({"name": "networks/two", "subnet": "100.65.0.0/27"}), more));
    assert_eq!(admin.get("networks/nat").await["mtu"], 1430);
    let failover = |subnet, blocked| {
        let routing = json!({"upstream": "UPSTREAM_FAILOVER", "node": "nodes/a"});
        json!({"nat": null, "subnet": subnet, "blocked": [blocked], "routing": routing})
    };
    let rented = merged(failover("192.0.2.8/29", "192.0.2.9"), json!({"name": "networks/rented"}));
    admin.ok("POST networks", network(rented)).await;
    for (more, field) in [
        (sharing(&["192.0.2.9"]), "nat.addresses[0]"),
        (failover("203.0.113.0/24", SHARED), "subnet"),
        (json!({"mode": "NETWORK_MODE_BRIDGED", "routing": null}), "nat:"),
        (json!({"subnet": "11.0.0.0/24"}), "subnet"),
        (json!({"subnet": "2001:db8:1::/48"}), "subnet"),
        (json!({"nat": {"addresses": free, "firstPort": 80}}), "nat.first_port"),
        (json!({"nat": {"addresses": free, "portsPerDomain": 19}}), "nat.ports_per_domain"),
        (json!({"nat": {"addresses": free, "portsPerDomain": u32::MAX}}), "nat.ports_per_domain"),
        (sharing(&[]), "nat.addresses:"),
        (sharing(&free), "nat.addresses:"),
        (sharing(&[free[0], free[0]]), "nat.addresses[1]"),
        (sharing(&["2001:db8::1"]), "nat.addresses[0]"),
        (sharing(&["100.65.0.1"]), "nat.addresses[0]"),
        (sharing(&[SHARED]), "nat.addresses[0]"),
        (sharing(&["10.0.0.9"]), "nat.addresses[0]"),
        (json!({"nat": null, "subnet": "203.0.113.0/24"}), "blocked"),
    ] {
        admin
            .refuses("POST networks", second(more), &format!("400 INVALID_FIELD network.{field}"))
            .await;
    }
    let block = |all: &[&str]| json!({"network": {"blocked": all}, "updateMask": "blocked"});
    admin.ok("PATCH networks/lan", block(&["10.0.0.9"])).await;
    admin.ok("POST networks", second(sharing(&["10.0.0.9"]))).await;
    admin.refuses("PATCH networks/lan", block(&[]), "400 INVALID_FIELD network.blocked").await;
    for call in ["PATCH networks/nat", "PATCH networks/lan"] {
        admin
            .refuses(call, addresses(&[free[0], SHARED]), "400 INVALID_FIELD network.nat.addresses")
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_is_traced_after_its_domain_and_network_are_deleted() {
    let ([admin, acme, _], _cluster) = &start().await;
    let path = |query: &str| format!("addressHolders?address={SHARED}{query}");
    let holders = async |query| {
        let all = admin.get(&path(query)).await;
        items(&all["holders"]).iter().map(|one| text(&one["domain"])).collect::<Vec<_>>()
    };
    assert_eq!(holders("").await, ["domains/bob", "domains/acme"]);
    assert_eq!(holders("&port=64999").await, ["domains/acme"]);
    assert!(holders("&port=22").await.is_empty());
    acme.refuses(&format!("GET {}", path("")), json!({}), "403").await;
    admin
        .refuses(&format!("GET {}", path("&port=65536")), json!({}), "400 INVALID_FIELD port")
        .await;
    let delete = async |id| admin.run(&format!("DELETE domains/{id}?force=true"), json!({})).await;
    delete("bob").await;
    admin.run("POST domains:order", nat_order(json!({"name": "domains/next"}))).await;
    let since = text(&admin.get("domains/next").await["createTime"]);
    delete("next").await;
    delete("acme").await;
    admin.ok("DELETE networks/nat", json!({})).await;
    assert_eq!(holders("&port=65000").await, ["domains/next", "domains/bob"]);
    let found = admin.get(&format!("abuse:find?address={SHARED}&port=65499&time={since}")).await;
    let [source] = items(&found["sources"]) else { panic!("{found}") };
    assert_eq!(source["holder"]["domain"], "domains/next");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_diagnosis_follows_a_forward_to_the_firewall() {
    let ([_, acme, _], _cluster) = &start().await;
    acme.ok("POST domains/acme:setFirewall", json!({"incoming": "FIREWALL_ACTION_DROP"})).await;
    acme.run("POST domains/acme:stop", json!({"force": true})).await;
    for (query, check, expected) in [
        ("", "shared_address", "the ports 64500 to 64999 of 203.0.113.7"),
        ("", "port_forward", "Port 64500 of 203.0.113.7 leads to"),
        ("port=64500", "firewall", "port 22"),
        ("port=80", "port_forward", "REMEDY_EDIT_PORT_FORWARDS"),
        ("protocol=FIREWALL_PROTOCOL_ICMP", "port_forward", "does not answer ping"),
        ("port=64500&source=2001:db8:9::1", "firewall", "port 64500"),
    ] {
        let all = acme.get(&format!("domains/acme/diagnosis?{query}")).await;
        let found = items(&all["checks"]).iter().find(|one| one["check"] == check).unwrap();
        assert!(found.to_string().contains(expected), "{query}: {found}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hetzners_clients_see_a_server_with_only_ipv6() {
    let ([admin, ..], _cluster) = &start().await;
    admin
        .ok("PATCH tenants/acme", json!({"tenant": {"ordering": true}, "updateMask": "ordering"}))
        .await;
    let acme = ordering::token(admin, "orders", "acme", true).await;
    let compatible = Rest { address: format!("{}/hetzner", acme.address), ..acme };
    let public = &compatible.get("servers").await["servers"][0]["public_net"];
    assert_eq!((&public["ipv4"], &public["ipv6"]["ip"]), (&Value::Null, &json!("2001:db8::/64")));
}
