//! Primary addresses, servers with only a private network, routes, aliases, and volumes in an order.

use super::ordering::token;
use super::*;

const ORDER: &str = "POST domains:order";
const CREATE: &str = "POST floatingAddresses";
const IP: &str = "floatingAddresses/acme--ip";
const SIX: &str = "floatingAddresses/acme--six";
const LAN: &str = "networks/acme--lan";

/// Two tenants that can order `plans/small`, in a routed dual-stack network. `acme` has [`LAN`].
struct Cloud {
    admin: Rest,
    acme: Rest,
    bob: Rest,
    hosts: Shared,
    agents: Vec<Agent>,
    controllers: Controllers,
}

impl Cloud {
    async fn start() -> Self {
        let controllers = Controllers::start(1).await;
        let (admin, hosts, agents) = shop_with_hot_add(&controllers).await;
        let network = json!({
            "name": "networks/public", "mode": "NETWORK_MODE_ROUTED", "routing": {"upstream": "UPSTREAM_BGP"},
            "subnet": "192.0.2.0/24", "ipv6Subnet": "2001:db8::/48",
        });
        admin.ok("POST networks", json!({"network": network})).await;
        admin
            .ok("PUT plans/small", plan(json!({"orderable": true, "network": "networks/public"})))
            .await;
        admin
            .ok(
                "PATCH tenants/acme",
                json!({"tenant": {"ordering": true}, "updateMask": "ordering"}),
            )
            .await;
        admin
            .ok("POST tenants", json!({"tenant": {"name": "tenants/bob", "ordering": true}}))
            .await;
        let (acme, bob) =
            (token(&admin, "acme", "acme", true).await, token(&admin, "bob", "bob", true).await);
        let private = json!({"name": LAN, "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.1.0.0/24"});
        acme.ok("POST networks", json!({"network": private})).await;
        Self { admin, acme, bob, hosts, agents: agents.into(), controllers }
    }

    async fn order(&self, id: &str, more: Value) -> Value {
        succeed(&self.acme, ORDER, server(id, more)).await;
        self.admin.get(&format!("domains/acme--{id}")).await
    }

    async fn interfaces(&self, id: &str) -> Value {
        self.admin.get(&format!("domains/acme--{id}")).await["spec"]["interfaces"].clone()
    }

    async fn used_ipv4(&self) -> String {
        text(&self.acme.get("tenants/acme").await["used"]["ipv4Addresses"])
    }

    async fn delete(&self, id: &str) {
        succeed(&self.acme, &format!("DELETE domains/acme--{id}?force=true"), json!({})).await;
    }

    async fn number(&self, collection: &str, name: &str) -> u64 {
        let all = self.acme.get(&format!("resources?collection={collection}")).await;
        let found = items(&all["resources"]).iter().find(|one| one["name"] == name).unwrap();
        text(&found["number"]).parse().unwrap()
    }
}

async fn succeed(who: &Rest, call: &str, body: Value) {
    let operation = who.run(call, body).await;
    assert_eq!(operation["state"], "OPERATION_STATE_SUCCEEDED", "{call}: {operation}");
}

fn server(id: &str, more: Value) -> Value {
    order(merged(json!({"name": format!("domains/acme--{id}")}), more))
}

fn primary(name: &str, more: Value) -> Value {
    json!({"floatingAddress": merged(json!({"name": name, "primary": true}), more)})
}

fn keep(name: &str, domain: &Value, index: usize) -> Value {
    primary(name, json!({"domain": domain["name"], "address": domain["addresses"][index]}))
}

fn change(field: &str, value: impl Into<Value>) -> Value {
    json!({"floatingAddress": {field: value.into()}, "updateMask": field})
}

fn patch(name: &str) -> String {
    format!("PATCH {name}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_gets_the_addresses_names_and_numbers_of_a_deleted_server() {
    let cloud = Cloud::start().await;
    let Cloud { admin, acme, bob, .. } = &cloud;
    admin
        .ok(
            "PATCH tenants/acme",
            json!({"tenant": {"quota": {"ipv4Addresses": 1}}, "updateMask": "quota"}),
        )
        .await;
    let old = cloud.order("old", json!({})).await;
    let ipv4 = text(&old["addresses"][0]);
    acme.ok(CREATE, keep(IP, &old, 0)).await;
    acme.ok(CREATE, keep(SIX, &old, 1)).await;
    acme.refuses(CREATE, keep("floatingAddresses/acme--twice", &old, 0), "400 INVALID_FIELD").await;
    let chosen = json!({"domain": old["name"], "address": "192.0.2.99"});
    acme.refuses(
        CREATE,
        primary("floatingAddresses/acme--x", chosen),
        "403 ROLE floating_address.address",
    )
    .await;
    bob.refuses(
        CREATE,
        keep("floatingAddresses/bob--ip", &old, 0),
        "403 ROLE floating_address.address",
    )
    .await;
    let number = cloud.number("domains", "domains/acme--old").await;
    assert_eq!(cloud.number("floatingAddresses", IP).await, number);
    assert_eq!(cloud.number("floatingAddresses", SIX).await, number ^ 1);
    assert_eq!(cloud.used_ipv4().await, "1");

    acme.ok(
        "POST domains/acme--old:setReverseDns",
        json!({"address": ipv4, "hostName": "a.example"}),
    )
    .await;
    assert_eq!(acme.get(IP).await["reverseDns"], "a.example");
    acme.ok(&patch(IP), change("reverseDns", "b.example")).await;
    assert_eq!(acme.get("domains/acme--old").await["contract"]["reverseDns"][&ipv4], "b.example");
    acme.refuses(&patch(IP), change("domain", ""), "400 WRONG_STATE").await;
    admin
        .refuses(
            "POST domains/acme--old:removeAddress",
            json!({"address": ipv4}),
            "400 WRONG_STATE",
        )
        .await;
    let both = json!({"primaryAddresses": [IP, SIX]});
    acme.refuses(ORDER, server("new", both.clone()), "400 WRONG_STATE").await;

    cloud.delete("old").await;
    assert_eq!(acme.get(IP).await["state"], "FLOATING_ADDRESS_STATE_UNASSIGNED");
    assert_eq!(cloud.used_ipv4().await, "1");
    let events = admin.get("events?pageSize=1000").await.to_string();
    assert!(
        events.contains("b.example") && !events.contains("removed the reverse DNS"),
        "{events}"
    );
    bob.refuses(ORDER, order(merged(both.clone(), json!({"tenant": "tenants/bob"}))), "404").await;
    succeed(bob, ORDER, order(json!({"tenant": "tenants/bob", "name": "domains/bob--web"}))).await;
    let other = bob.get("domains/bob--web").await;
    assert!(items(&other["addresses"]).iter().all(|own| !items(&old["addresses"]).contains(own)));

    // The name of the deleted server is used again.
    let new = cloud.order("old", both).await;
    assert_eq!(new["addresses"], old["addresses"]);
    for field in ["ipv6Prefixes", "gateway", "ipv6Gateway", "prefixLength"] {
        assert_eq!(new["spec"]["interfaces"][0][field], old["spec"]["interfaces"][0][field]);
    }
    assert_eq!(new["contract"]["reverseDns"][&ipv4], "b.example");
    assert_eq!(
        (cloud.used_ipv4().await, cloud.number("floatingAddresses", IP).await),
        ("1".into(), number)
    );
    succeed(admin, "POST domains/acme--old:migrate", json!({})).await;
    assert_eq!(acme.get(IP).await["state"], "FLOATING_ADDRESS_STATE_ASSIGNED");

    acme.ok(&patch(IP), change("deleteWithDomain", true)).await;
    acme.ok(&patch(SIX), change("deleteWithDomain", true)).await;
    let protect = json!({"name": SIX, "metadata": {"deleteProtection": true}, "updateMask": "deleteProtection"});
    acme.ok("POST resources:setMetadata", protect).await;
    cloud.delete("old").await;
    acme.refuses(&format!("GET {IP}"), json!({}), "404").await;
    assert_eq!(acme.get(SIX).await["state"], "FLOATING_ADDRESS_STATE_UNASSIGNED");
    assert_eq!(cloud.used_ipv4().await, "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_server_loses_its_interface_with_its_last_primary_address() {
    let cloud = Cloud::start().await;
    let Cloud { admin, acme, .. } = &cloud;
    let made = acme.ok(CREATE, primary(IP, json!({}))).await;
    acme.ok(CREATE, primary(SIX, json!({"ipv6": true}))).await;
    let conflict = json!({"primaryAddresses": [IP], "withoutIpv4": true});
    acme.refuses(ORDER, server("web", conflict), "400 INVALID_FIELD primary_addresses").await;
    let web = cloud.order("web", json!({"primaryAddresses": [IP], "withoutIpv6": true})).await;
    assert_eq!(web["addresses"], json!([made["address"]]));
    assert!(web["spec"]["interfaces"][0]["ipv6Gateway"].is_null());
    assert!(web["floatingAddresses"].is_null());
    let to_web = change("domain", "domains/acme--web");
    acme.refuses(&patch(SIX), to_web.clone(), "400 WRONG_STATE").await;

    succeed(acme, "POST domains/acme--web:stop", json!({})).await;
    acme.ok(&patch(SIX), to_web.clone()).await;
    let second = primary("floatingAddresses/acme--second", json!({"domain": web["name"]}));
    acme.refuses(CREATE, second, "400 INVALID_FIELD floating_address.domain").await;
    acme.ok(&patch(IP), change("domain", "")).await;
    let nic = &cloud.interfaces("web").await[0];
    assert_eq!((items(&nic["ipv6Prefixes"]).len(), &nic["gateway"]), (1, &Value::Null));
    acme.ok(&patch(SIX), change("domain", "")).await;
    assert!(cloud.interfaces("web").await.is_null());
    assert_eq!(cloud.used_ipv4().await, "1");

    // The address of a bridged network gets an interface there.
    let bridged =
        json!({"tenant": "tenants/acme", "network": "networks/lan", "domain": web["name"]});
    admin.ok(CREATE, primary("floatingAddresses/acme--lan", bridged)).await;
    assert_eq!(cloud.interfaces("web").await[0]["addresses"], json!(["10.0.0.1"]));
    acme.refuses(&patch(SIX), to_web.clone(), "400 INVALID_FIELD floating_address.domain").await;
    acme.ok("PATCH floatingAddresses/acme--lan", change("domain", "")).await;
    acme.ok(&patch(IP), to_web).await;
    succeed(acme, "POST domains/acme--web:start", json!({})).await;
    let assigned = cloud.hosts.lock().unwrap().assignments().remove(0).spec.unwrap();
    assert_eq!(assigned.interfaces[0].addresses, [text(&made["address"])]);

    let labels =
        json!({"domain": {"spec": {"labels": {"tenant": "bob"}}}, "updateMask": "spec.labels"});
    admin.refuses("PATCH domains/acme--web", labels.clone(), "400 WRONG_STATE").await;
    acme.ok(&patch(IP), change("deleteWithDomain", true)).await;
    assert_eq!(admin.ok("PATCH domains/acme--web", labels).await["addresses"], web["addresses"]);
    admin.refuses(&format!("GET {IP}"), json!({}), "404").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interface_returns_with_its_mac_address_and_slot() {
    let cloud = Cloud::start().await;
    let acme = &cloud.acme;
    acme.ok(CREATE, primary(IP, json!({}))).await;
    let order = json!({"primaryAddresses": [IP], "withoutIpv6": true, "privateNetworks": [LAN]});
    cloud.order("web", order).await;
    succeed(acme, "POST domains/acme--web:stop", json!({})).await;
    let devices = async || {
        let device =
            |nic: &Value| ["mac", "slot", "slotGap", "addresses"].map(|key| nic[key].clone());
        Vec::from_iter(items(&cloud.interfaces("web").await).iter().map(device))
    };
    let before = devices().await;
    acme.ok(&patch(IP), change("domain", "")).await;
    assert_eq!((before.len(), devices().await.len()), (2, 1));
    acme.ok(&patch(IP), change("domain", "domains/acme--web")).await;
    assert_eq!(devices().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_address_stays_with_a_deleted_server_until_its_node_confirms() {
    let mut cloud = Cloud::start().await;
    let old = cloud.order("old", json!({})).await;
    cloud.acme.ok(CREATE, keep(IP, &old, 0)).await;
    let node = text(&old["node"]).replace("nodes/", "");
    drop(cloud.agents.remove(usize::from(node == "b")));
    cloud.acme.ok("DELETE domains/acme--old?force=true", json!({})).await;
    let wanted = json!({"primaryAddresses": [IP]});
    cloud.acme.refuses(ORDER, server("new", wanted.clone()), "400 WRONG_STATE").await;
    assert!(cloud.acme.call(&patch(IP), change("domain", "")).await["error"].is_object());

    cloud.agents.push(agent::start(&node, cloud.controllers.addresses(), &cloud.hosts));
    cloud.acme.until(IP, |ip| ip["state"] == "FLOATING_ADDRESS_STATE_UNASSIGNED").await;
    assert_eq!(cloud.order("new", wanted).await["addresses"][0], old["addresses"][0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_server_gets_routes_through_a_gateway_with_an_alias() {
    let cloud = Cloud::start().await;
    let Cloud { admin, acme, bob, .. } = &cloud;
    let hidden = json!({"withoutIpv4": true, "withoutIpv6": true});
    acme.refuses(ORDER, server("db", hidden.clone()), "400 INVALID_FIELD private_networks").await;
    let inside = json!({"privateNetworks": [LAN]});
    cloud.order("gateway", inside.clone()).await;
    let db = cloud.order("db", merged(hidden, inside)).await;
    assert_eq!((&db["addresses"], cloud.used_ipv4().await), (&json!(["10.1.0.2"]), "1".into()));
    let larger = json!({"name": "plans/big", "orderable": true, "network": "networks/public", "ipv6PrefixLength": 64});
    admin.ok("POST plans", plan(larger)).await;
    let changed = acme.ok("POST domains/acme--db:changePlan", json!({"plan": "plans/big"})).await;
    acme.get(&format!("{}:wait", text(&changed["operation"]))).await;
    assert_eq!(acme.get("domains/acme--db").await["addresses"], db["addresses"]);

    let route =
        |destination: &str, gateway: &str| json!({"destination": destination, "gateway": gateway});
    let routes = |all: Value| json!({"network": {"routes": all}, "updateMask": "routes"});
    let default = route("0.0.0.0/0", "10.1.0.100");
    for (wrong, field) in [
        (json!([route("10.9.0.1/16", "10.1.0.1")]), "[0].destination"),
        (json!([route("10.9.0.0/33", "10.1.0.1")]), "[0].destination"),
        (json!([route("10.1.0.0/25", "10.1.0.1")]), "[0].destination"),
        (json!([route("0.0.0.0/0", "10.2.0.1")]), "[0].gateway"),
        (json!([route("::/0", "10.1.0.1")]), "[0].gateway"),
        (json!([default, default]), "[1].destination"),
        (vec![default.clone(); 101].into(), ":"),
    ] {
        acme.refuses(
            &patch(LAN),
            routes(wrong),
            &format!("400 INVALID_FIELD network.routes{field}"),
        )
        .await;
    }
    admin
        .refuses("PATCH networks/lan", routes(json!([default])), "400 INVALID_FIELD network.routes")
        .await;
    acme.ok(&patch(LAN), routes(json!([default]))).await;
    acme.until("domains/acme--db", |db| db["spec"]["interfaces"][0]["routes"] == json!([default]))
        .await;

    let assignments = || cloud.hosts.lock().unwrap().assignments();
    let has_route = |one: &drover_proto::agent::v1::Assignment| {
        one.name == "domains/acme--db"
            && one.spec.iter().any(|it| it.interfaces[0].routes.len() == 1)
    };
    within("the route on the node", async {
        while !assignments().iter().any(has_route) {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;

    let set = "POST domains/acme--gateway:setAliasAddresses";
    let aliases = |all: &[&str]| json!({"network": LAN, "addresses": all});
    for wrong in
        [&["10.1.0.2"][..], &["10.1.0.1"], &["10.2.0.1"], &["10.1.0.7", "10.1.0.7"], &["x"]]
    {
        acme.refuses(set, aliases(wrong), "400 INVALID_FIELD addresses").await;
    }
    acme.refuses(set, json!({"network": "networks/public"}), "400 INVALID_FIELD network").await;
    bob.refuses(set, aliases(&[]), "404").await;
    let nic = |domain: Value| domain["spec"]["interfaces"][1].clone();
    let with = nic(acme.ok(set, aliases(&["10.1.0.100", "10.1.0.7"])).await);
    assert_eq!(with["addresses"], json!(["10.1.0.1", "10.1.0.100", "10.1.0.7"]));
    assert!(with["routes"].is_null(), "a gateway has no route through itself");
    let without = nic(acme.ok(set, aliases(&["10.1.0.7"])).await);
    assert_eq!(
        (&without["addresses"], &without["routes"]),
        (&json!(["10.1.0.1", "10.1.0.7"]), &json!([default]))
    );
    acme.ok("POST domains/acme--db:setAliasAddresses", aliases(&["10.1.0.100"])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unassigned_floating_address_comes_from_the_network_of_the_tenants_servers() {
    let cloud = Cloud::start().await;
    cloud.admin.ok("POST plans", plan(json!({"name": "plans/a-first", "orderable": true}))).await;
    let floating = |name: &str| json!({"floatingAddress": {"name": name}});
    assert_eq!(
        cloud.bob.ok(CREATE, floating("floatingAddresses/bob--ip")).await["network"],
        "networks/lan"
    );
    let web = cloud.order("web", json!({"withoutIpv4": true})).await;
    assert!(web["spec"]["interfaces"][0]["gateway"].is_null());
    assert_eq!(cloud.acme.ok(CREATE, floating(IP)).await["network"], "networks/public");
    cloud.acme.ok(&patch(IP), change("domain", "domains/acme--web")).await;
    cloud.acme.refuses(&patch(IP), change("deleteWithDomain", true), "400 INVALID_FIELD").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interface_follows_its_remaining_primary_address_into_another_network() {
    let cloud = Cloud::start().await;
    let Cloud { admin, acme, .. } = &cloud;
    let network = json!({
        "name": "networks/prefixes", "mode": "NETWORK_MODE_ROUTED", "ipv6Subnet": "2001:db8:7::/48",
        "routing": {"upstream": "UPSTREAM_BGP", "ipv6PrefixLength": 60},
    });
    admin.ok("POST networks", json!({"network": network})).await;
    let sold = json!({"orderable": true, "network": "networks/public", "ipv6PrefixLength": 60});
    admin.ok("PUT plans/small", plan(sold)).await;
    assert_eq!(
        acme.ok(CREATE, primary(SIX, json!({"ipv6": true}))).await["network"],
        "networks/prefixes"
    );
    acme.ok(CREATE, primary(IP, json!({}))).await;
    let web = cloud.order("web", json!({"primaryAddresses": [SIX, IP]})).await;
    let before = &web["spec"]["interfaces"][0];
    assert_eq!(items(&before["addresses"]).len(), 2);

    succeed(acme, "POST domains/acme--web:stop", json!({})).await;
    admin.ok("POST domains/acme--web:suspend", json!({"reason": "unpaid"})).await;
    acme.refuses(&patch(IP), change("domain", ""), "400 SUSPENDED").await;
    admin.ok(&patch(IP), change("domain", "")).await;
    let after = &cloud.interfaces("web").await[0];
    assert_eq!(
        (&after["network"], &after["fromOtherNetworks"]),
        (&json!("networks/prefixes"), &Value::Null)
    );
    assert_eq!((&after["mac"], &after["ipv6Prefixes"]), (&before["mac"], &before["ipv6Prefixes"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_checks_its_volumes_first_and_joins_them_on_their_node() {
    let cloud = Cloud::start().await;
    let Cloud { admin, acme, bob, .. } = &cloud;
    let data = "volumes/acme--data";
    for (who, name) in [(acme, data), (bob, "volumes/bob--data")] {
        succeed(who, "POST volumes", json!({"volume": {"name": name, "sizeBytes": 1024 * MIB}}))
            .await;
    }
    let many = Vec::from_iter((0..40).map(|number| format!("volumes/acme--{number}")));
    for (volumes, expected) in [
        (json!(many), "400 INVALID_FIELD volumes"),
        (json!([data, data]), "400 INVALID_FIELD volumes"),
        (json!([data, "volumes/bob--data"]), "404"),
    ] {
        acme.refuses(ORDER, server("web", json!({"volumes": volumes})), expected).await;
    }
    assert_eq!(admin.get("domains").await, json!({}));

    // Without the preference, the second server would go to the emptier node.
    let node = text(&admin.get(data).await["node"]);
    if cloud.order("first", json!({})).await["node"] != node {
        succeed(admin, "POST domains/acme--first:migrate", json!({})).await;
    }
    let web = cloud.order("web", json!({"volumes": [data]})).await;
    assert_eq!(web["node"], node);
    assert_eq!(web["spec"]["disks"][1]["volume"], data);
    acme.refuses(ORDER, server("other", json!({"volumes": [data]})), "400 VOLUME_IN_USE").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_order_returns_its_address_and_volume_in_their_location() {
    let mut cloud = Cloud::start().await;
    let (admin, acme, data) = (cloud.admin.clone(), cloud.acme.clone(), "volumes/acme--data");
    for (node, id) in [("a", "ams"), ("b", "fra")] {
        admin.ok("POST locations", json!({"location": {"name": format!("locations/{id}")}})).await;
        admin
            .ok(&format!("PATCH nodes/{node}"), json!({"node": {"labels": {"location": id}}}))
            .await;
    }
    let in_fra = json!({"location": "locations/fra"});
    let volume = json!({"volume": {"name": data, "sizeBytes": 1024 * MIB}});
    succeed(&acme, "POST volumes", merged(volume, in_fra.clone())).await;
    acme.ok(CREATE, merged(primary(IP, json!({"deleteWithDomain": true})), in_fra)).await;
    for (field, name, expected) in
        [("volumes", data, "volumes"), ("primaryAddresses", IP, "primary_addresses")]
    {
        let elsewhere = server("web", json!({"location": "locations/ams", field: [name]}));
        acme.refuses(ORDER, elsewhere, &format!("400 INVALID_FIELD {expected}")).await;
    }

    // The order cannot finish while its node's agent is down.
    cloud.agents.clear();
    let both = json!({"volumes": [data], "primaryAddresses": [IP]});
    let operation = text(&acme.ok(ORDER, server("web", both.clone())).await["name"]);
    admin.cancel(&operation).await;
    cloud.agents.push(agent::start("b", cloud.controllers.addresses(), &cloud.hosts));
    admin.until("domains", |all| all["domains"].is_null()).await;
    assert_eq!(acme.get(IP).await["state"], "FLOATING_ADDRESS_STATE_UNASSIGNED");
    let web = cloud.order("web", both).await;
    assert_eq!(
        (&web["node"], &web["spec"]["disks"][1]["volume"]),
        (&json!("nodes/b"), &json!(data))
    );
}
