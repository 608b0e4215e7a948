//! Tenants' private networks and floating addresses.

use super::*;

/// The running domains `acme` and `bob` of the tenants with these ids, in `networks/lan`.
struct Provider {
    admin: Rest,
    acme: Rest,
    bob: Rest,
    _cluster: (Controllers, [Agent; 2]),
}

impl Provider {
    async fn start() -> Self {
        let controllers = Controllers::start(1).await;
        let (admin, _, agents) = shop_with_hot_add(&controllers).await;
        admin.ok("POST tenants", json!({"tenant": {"name": "tenants/bob"}})).await;
        let tenant = async |id: &str| {
            let names = json!({"name": format!("domains/{id}"), "tenant": format!("tenants/{id}")});
            admin.run("POST domains:order", order(names)).await;
            let token = json!({"name": format!("tokens/{id}"), "role": "ROLE_TENANT", "tenant": id, "callsPerSecond": 10_000});
            admin.with(token).await
        };
        let (acme, bob) = (tenant("acme").await, tenant("bob").await);
        Self { admin, acme, bob, _cluster: (controllers, agents) }
    }
}

fn private(more: Value) -> Value {
    let network = json!({"name": "networks/acme--lan", "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.1.0.0/24"});
    json!({"network": merged(network, more)})
}

fn floating(more: Value) -> Value {
    json!({"floatingAddress": merged(json!({"name": "floatingAddresses/acme--ip", "network": "networks/lan"}), more)})
}

fn assign(domain: &str) -> Value {
    json!({"floatingAddress": {"domain": domain}, "updateMask": "domain"})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_manages_only_its_own_private_networks() {
    let Provider { admin, acme, bob, _cluster } = &Provider::start().await;
    for (more, refusal) in [
        (json!({"name": "networks/lan"}), "400 INVALID_FIELD network.name"),
        (json!({"mode": "NETWORK_MODE_BRIDGED"}), "403 ROLE network.mode"),
        (json!({"tenant": "tenants/bob"}), "403 ROLE network.tenant"),
        (json!({"nodeLabels": ["rack=1"]}), "403 ROLE network.node_labels"),
        (json!({"providerRules": {}}), "403 ROLE network.provider_rules"),
        (json!({"externalId": "7"}), "403 ROLE network.external_id"),
        (json!({"subnet": "172.0.0.0/8"}), "400 INVALID_FIELD network.subnet"),
        (json!({"ipv6Subnet": "2001:db8::/64"}), "400 INVALID_FIELD network.ipv6_subnet"),
        (json!({"mtu": 9000}), "400 INVALID_FIELD network.mtu"),
        (json!({"bridge": "br0"}), "400 INVALID_FIELD network.bridge"),
    ] {
        acme.refuses("POST networks", private(more), refusal).await;
    }
    let made = acme.ok("POST networks", private(json!({"ipv6Subnet": "fd00::/64"}))).await;
    assert_eq!((&made["tenant"], &made["bridge"]), (&json!("tenants/acme"), &Value::Null));
    assert_eq!(acme.get("networks").await["networks"], json!([made]));
    assert_eq!(bob.get("networks").await, json!({}));
    let change = |mask: &str| json!({"network": {"allowAnySource": true}, "updateMask": mask});
    let join = |network: &str| json!({"interface": {"network": network}});
    for (who, domain, name) in [(bob, "bob", "networks/acme--lan"), (acme, "acme", "networks/lan")]
    {
        who.refuses(&format!("GET {name}"), json!({}), "404").await;
        who.refuses(&format!("PATCH {name}"), change("allowAnySource"), "404").await;
        who.refuses(&format!("DELETE {name}"), json!({}), "404").await;
        who.refuses(&format!("POST domains/{domain}:addInterface"), join(name), "404").await;
    }
    let update = "PATCH networks/acme--lan";
    acme.refuses(update, change("providerRules"), "403 ROLE network.provider_rules").await;
    assert_eq!(acme.ok(update, change("allowAnySource")).await["allowAnySource"], true);

    let add = "POST domains/acme:addInterface";
    acme.run("POST domains/acme:stop", json!({})).await;
    bob.run("POST domains/bob:stop", json!({})).await;
    acme.refuses(add, json!({"interface": {}}), "400 INVALID_FIELD interface.network").await;
    let with_mac =
        json!({"interface": {"network": "networks/acme--lan", "mac": "02:00:00:00:00:01"}});
    acme.refuses(add, with_mac, "403 ROLE interface.mac").await;
    acme.run(add, join("networks/acme--lan")).await;
    assert_eq!(
        acme.get("domains/acme").await["addresses"],
        json!(["10.0.0.1", "10.1.0.1", "fd00::1"])
    );
    let used = &acme.get("tenants/acme").await["used"];
    assert_eq!((&used["ipv4Addresses"], &used["privateNetworks"]), (&json!("1"), &json!("1")));
    acme.refuses("DELETE networks/acme--lan", json!({}), "400 NETWORK_IN_USE").await;

    let like_public = json!({"name": "networks/acme--twin", "subnet": "10.0.0.0/24"});
    acme.ok("POST networks", private(like_public)).await;
    acme.refuses(add, join("networks/acme--twin"), "400 INVALID_FIELD interface.network").await;

    // Not even an administrator lets another tenant in.
    let bridge = admin.get("networks/acme--lan").await["bridge"].clone();
    let into_acme =
        json!({"tenant": "tenants/bob", "network": "networks/acme--lan", "validateOnly": true});
    for (call, body, field) in [
        ("POST domains/bob:addInterface", join("networks/acme--lan"), "interface.network"),
        (
            "POST domains/bob:addInterface",
            json!({"interface": {"bridge": bridge}}),
            "interface.bridge",
        ),
        ("POST domains:order", order(into_acme), "domain.spec.interfaces[0].network"),
        ("PUT plans/small", plan(json!({"network": "networks/acme--lan"})), "plan.network"),
    ] {
        admin.refuses(call, body, &format!("400 INVALID_FIELD {field}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_routed_domain_can_be_created_again_from_its_interfaces() {
    let Provider { admin, acme, _cluster, .. } = &Provider::start().await;
    let network = json!({
        "name": "networks/wan", "mode": "NETWORK_MODE_ROUTED", "subnet": "192.0.2.7/32", "ipv6Subnet": "2001:db8::/56",
        "routing": {"node": "nodes/b"},
    });
    admin.ok("POST networks", json!({"network": network})).await;
    let change = json!({"network": {"routing": {"allowForwarding": true}}, "updateMask": "routing.allowForwarding"});
    assert_eq!(admin.ok("PATCH networks/wan", change).await["routing"]["node"], "nodes/b");
    let create = |interfaces: &Value| {
        let spec = json!({
            "vcpus": 1, "memoryBytes": 32 * MIB, "disks": [{"image": "images/debian"}], "labels": {"tenant": "acme"},
            "interfaces": interfaces,
        });
        json!({"node": "nodes/a", "domain": {"name": "domains/web", "spec": spec}})
    };
    let raw = create(&json!([{"bridge": "dvrouted"}]));
    admin.refuses("POST domains", raw, "400 INVALID_FIELD domain.spec.interfaces[0].bridge").await;
    admin.run("POST domains", create(&json!([{"network": "networks/wan"}]))).await;
    let (full, own) = (admin.get("domains/web").await, acme.get("domains/web").await);
    assert_eq!(
        (&full["forwardingNodes"], &own["forwardingNodes"]),
        (&json!(["nodes/b"]), &Value::Null)
    );
    assert_eq!(own["spec"]["interfaces"][0]["ipv6Prefixes"], json!(["2001:db8::/64"]));

    admin.run("DELETE domains/web?force=true", json!({})).await;
    admin.run("POST domains", create(&full["spec"]["interfaces"])).await;
    assert_eq!(admin.get("domains/web").await["spec"]["interfaces"], full["spec"]["interfaces"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_moves_only_its_own_floating_addresses() {
    const NAME: &str = "floatingAddresses/acme--ip";
    let Provider { admin, acme, bob, _cluster } = &Provider::start().await;
    let (create, update, delete) =
        ("POST floatingAddresses", &format!("PATCH {NAME}"), &format!("DELETE {NAME}"));
    admin.run("POST domains:order", order(json!({"name": "domains/spare"}))).await;
    admin
        .ok("POST networks", json!({"network": {"name": "networks/vip", "subnet": "10.0.1.0/24"}}))
        .await;
    for (more, refusal) in [
        (json!({"name": "floatingAddresses/ip"}), "400 INVALID_FIELD floating_address.name"),
        (json!({"network": "networks/vip"}), "400 INVALID_FIELD floating_address.network"),
        (json!({"address": "10.0.0.2"}), "403 ROLE floating_address.address"),
        (json!({"reverseDns": "no name"}), "400 INVALID_FIELD floating_address.reverse_dns"),
        (json!({"domain": "domains/bob"}), "404"),
    ] {
        acme.refuses(create, floating(more), refusal).await;
    }
    let request = merged(floating(json!({"domain": "domains/acme"})), json!({"requestId": ID}));
    let made = acme.ok(create, request.clone()).await;
    assert_eq!(
        (&made["address"], &made["state"]),
        (&json!("10.0.0.4"), &json!("FLOATING_ADDRESS_STATE_ASSIGNED"))
    );
    assert_eq!(acme.ok(create, request).await, made);
    assert_eq!(acme.get("floatingAddresses").await["floatingAddresses"], json!([made]));

    let path = text(&acme.ok("POST domains/acme:createConsoleLink", json!({})).await["path"]);
    let link = acme
        .ok("POST consoleLinks:redeem", json!({"secret": path.trim_start_matches("/#link=")}))
        .await;
    let link = Rest { token: text(&link["token"]), ..acme.clone() };
    link.refuses("POST networks", private(json!({})), "403").await;
    for (who, refusal) in [(bob, "404"), (&link, "403")] {
        assert_eq!(who.get("floatingAddresses").await, json!({}));
        who.refuses(&format!("GET {NAME}"), json!({}), "404").await;
        who.refuses(update, assign(""), refusal).await;
        who.refuses(delete, json!({}), refusal).await;
    }
    admin.refuses(update, assign("domains/bob"), "400 INVALID_FIELD floating_address.domain").await;
    admin.refuses(update, merged(assign(""), json!({"etag": "1"})), "409 ETAG_MISMATCH").await;

    let becomes = async |state: &str| {
        acme.until(NAME, |current| current["state"] == format!("FLOATING_ADDRESS_STATE_{state}"))
            .await
    };
    let moving = acme.ok(update, assign("domains/spare")).await;
    assert!(!moving.to_string().contains("nodes/"), "{moving}");
    becomes("ASSIGNED").await;
    assert_eq!(acme.get("domains/spare").await["floatingAddresses"], json!(["10.0.0.4"]));
    assert_eq!(items(&admin.get("addressHolders?address=10.0.0.4").await["holders"]).len(), 2);
    let named =
        json!({"floatingAddress": {"reverseDns": "mail.example.org"}, "updateMask": "reverseDns"});
    assert_eq!(acme.ok(update, named).await["domain"], "domains/spare");
    let audit = admin.get("audit").await;
    let is_move = |entry: &Value| {
        entry["method"] == "UpdateFloatingAddress"
            && entry["outcome"] == "OK"
            && entry["target"] == NAME
    };
    assert_eq!(
        items(&audit["entries"]).iter().filter(|entry| is_move(entry)).count(),
        2,
        "{audit}"
    );

    acme.refuses(delete, json!({}), "400 WRONG_STATE").await;
    admin.run("DELETE domains/spare?force=true", json!({})).await;
    becomes("UNASSIGNED").await;
    acme.ok(delete, json!({})).await;

    // Without a quota there is still a limit.
    let numbered = |index: u32| floating(json!({"name": format!("{NAME}{index}")}));
    for index in 0..16 {
        acme.ok(create, numbered(index)).await;
    }
    acme.refuses(create, numbered(16), "429 QUOTA_EXCEEDED").await;
    bob.ok(create, floating(json!({"name": "floatingAddresses/bob--ip"}))).await;
    admin
        .ok(
            "PATCH tenants/acme",
            json!({"tenant": {"quota": {"ipv4Addresses": 18}}, "updateMask": "quota"}),
        )
        .await;
    acme.ok(create, numbered(16)).await;
    acme.refuses(create, numbered(17), "429 QUOTA_EXCEEDED quota.ipv4_addresses").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_leaves_a_terminated_domain_which_entitles_to_no_more() {
    const NAME: &str = "floatingAddresses/acme--ip";
    let Provider { admin, acme, _cluster, .. } = &Provider::start().await;
    let (create, update) = ("POST floatingAddresses", &format!("PATCH {NAME}"));
    let another = || floating(json!({"name": "floatingAddresses/acme--more"}));
    acme.ok(create, floating(json!({"domain": "domains/acme"}))).await;
    admin.ok("POST domains/acme:suspend", json!({"reason": "overdue"})).await;
    acme.refuses(create, another(), "400 SUSPENDED").await;
    acme.refuses(update, assign(""), "400 SUSPENDED").await;
    admin.ok("POST domains/acme:terminate", json!({})).await;
    acme.refuses(create, another(), "400 TERMINATED").await;

    admin.run("POST domains:order", order(json!({"name": "domains/new"}))).await;
    acme.ok(update, assign("domains/new")).await;
    acme.refuses(update, assign("domains/acme"), "400 TERMINATED").await;
    acme.until("domains/new", |domain| domain["floatingAddresses"].is_array()).await;
    acme.ok(create, another()).await;
    let pages = admin.lines("GET usage:export?includeOpen=true&tenant=tenants/acme", vec![]).await;
    let last = pages.iter().flat_map(|page| items(&page["tenantRecords"])).last().unwrap();
    assert_eq!(last["unassignedIpv4Addresses"], 1, "{last}");
}
