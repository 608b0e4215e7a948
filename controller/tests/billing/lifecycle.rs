//! Orders, quotas, suspension, addresses, links and webhooks.

use futures::future::join_all;
use tokio::net::TcpListener;

use super::*;

/// The call that `vpsctl backup restore` makes for a deleted VPS.
#[tokio::test(flavor = "multi_thread")]
async fn a_domain_is_created_with_its_former_plan() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let request = |version: u32| {
        let spec = json!({
            "vcpus": 1, "memoryBytes": 32 * MIB, "labels": {"tenant": "acme"},
            "disks": [{"sizeBytes": 8 * MIB, "image": "images/debian"}],
        });
        let contract = json!({"plan": "plans/small", "planVersion": version, "trafficPercent": 80});
        json!({"domain": {"name": "domains/z1", "externalId": "42", "contract": contract, "spec": spec}})
    };
    admin.refuses("POST domains", request(7), "404").await;
    admin.run("POST domains", request(1)).await;
    let domain = admin.get("domains/z1").await;
    assert_eq!(domain["externalId"], "42");
    assert_eq!(domain["contract"]["plan"], "plans/small");
    assert_eq!(domain["contract"]["planVersion"], 1);
    assert_ne!(domain["contract"]["trafficPercent"], 80);
}

#[tokio::test(flavor = "multi_thread")]
async fn orders_at_the_same_moment_make_one_vps_and_keep_the_quota() {
    let controllers = Controllers::start(3).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let quota = json!({"tenant": {"quota": {"domains": 5, "vcpus": 6}}, "updateMask": "quota", "etag": "1"});
    admin.ok("PATCH tenants/acme", quota.clone()).await;
    admin.refuses("PATCH tenants/acme", quota, "409 ETAG_MISMATCH").await;
    let clients: Vec<_> = (0..12)
        .map(|n| Rest { address: controllers.web_address(n % 3 + 1), ..admin.clone() })
        .collect();
    let all = async |more: Value| {
        join_all(
            clients.iter().map(|client| client.call("POST domains:order", order(more.clone()))),
        )
        .await
    };
    let count = |answers: Vec<Value>, why| {
        answers.iter().filter(|answer| refusal(answer).starts_with(why)).count()
    };

    let same = all(json!({"requestId": ID})).await;
    assert!(
        same.iter().all(|answer| answer["name"].is_string() && answer["name"] == same[0]["name"]),
        "{same:?}"
    );
    admin
        .refuses(
            "POST domains:order",
            order(json!({"requestId": ID, "externalId": "x"})),
            "400 INVALID_FIELD request_id",
        )
        .await;
    assert_eq!(count(all(json!({"externalId": "42"})).await, "409 EXTERNAL_ID_TAKEN"), 11);
    assert_eq!(count(all(json!({})).await, "429 QUOTA_EXCEEDED quota.domains"), 9);
    assert_eq!(items(&admin.get("domains").await["domains"]).len(), 5);
    admin
        .refuses("POST domains:order", order(json!({"validateOnly": true})), "429 QUOTA_EXCEEDED")
        .await;

    // The quota also applies to calls outside the billing API.
    let vps = text(
        &admin.get("externalIds:find?collection=domains&tenant=tenants/acme&externalId=42").await["name"],
    );
    admin.becomes(&vps, "RUNNING").await;
    admin
        .refuses(
            &format!("POST {vps}:resize"),
            json!({"vcpus": 3}),
            "429 QUOTA_EXCEEDED quota.vcpus",
        )
        .await;
    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/other"}})).await;
    admin
        .run(
            "POST domains:order",
            order(json!({"tenant": "tenants/other", "externalId": "42", "name": "domains/x"})),
        )
        .await;
    let relabel =
        json!({"domain": {"spec": {"labels": {"tenant": "acme"}}}, "updateMask": "spec.labels"});
    admin.refuses("PATCH domains/x", relabel.clone(), "429 QUOTA_EXCEEDED").await;
    admin
        .ok(&format!("POST {}:terminate", text(&same[0]["target"])), json!({"undoPeriod": "0s"}))
        .await;
    admin.until("tenants/acme", |tenant| tenant["used"]["domains"] == "4").await;
    admin.refuses("PATCH domains/x", relabel, "409 EXTERNAL_ID_TAKEN").await;
    admin.refuses("DELETE tenants/acme", json!({}), "400 TENANT_IN_USE").await;
    admin.refuses("DELETE plans/small", json!({}), "400 PLAN_IN_USE").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_vps_stays_stopped_wherever_it_goes() {
    let controllers = Controllers::start(1).await;
    let (admin, hosts, _agents) = shop(&controllers).await;
    let owner =
        admin.with(json!({"name": "tokens/acme", "role": "ROLE_TENANT", "tenant": "acme"})).await;
    admin.run("POST domains:order", order(json!({"name": "domains/web"}))).await;
    hosts.lock().unwrap().hold(true);
    admin.ok("POST domains/web:migrate", json!({})).await;
    let suspend = json!({"requestId": ID, "reason": "overdue"});
    let first = admin.ok("POST domains/web:suspend", suspend.clone()).await;
    hosts.lock().unwrap().hold(false);
    let node = text(&admin.becomes("domains/web", "STOPPED").await["node"]);

    owner
        .refuses(
            "POST domains/web:start",
            json!({}),
            "400 SUSPENDED domains/web is suspended (overdue)",
        )
        .await;
    owner.refuses("POST domains/web:reinstall", json!({}), "400 SUSPENDED").await;
    owner.refuses("POST domains/web:unsuspend", json!({}), "403 ROLE").await;
    admin
        .refuses("POST domains/web:rescue", json!({"image": "images/debian"}), "400 SUSPENDED")
        .await;
    admin.run(&format!("POST {node}:drain"), json!({})).await;
    let moved = admin.get("domains/web").await;
    assert!(moved["node"] != node && moved["desiredPower"] == "POWER_STATE_STOPPED", "{moved}");

    admin.ok("POST domains/web:terminate", json!({})).await;
    admin.ok("POST domains/web:unsuspend", json!({})).await;
    admin.refuses("POST domains/web:start", json!({}), "400 TERMINATED").await;
    admin.ok("POST domains/web:undoTermination", json!({})).await;
    admin.becomes("domains/web", "RUNNING").await;
    // A late retry of the first call does not suspend the domain again.
    assert_eq!(admin.ok("POST domains/web:suspend", suspend).await, first);
    assert!(admin.get("domains/web").await["contract"]["suspension"].is_null());
    admin.ok("POST domains/web:terminate", json!({"undoPeriod": "0.5s"})).await;
    admin.until("domains/web", |answer| answer["error"]["code"] == 404).await;
    admin.ok("DELETE tenants/acme", json!({})).await;
    owner.refuses("GET domains", json!({}), "401 TOKEN_REVOKED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vps_keeps_its_plan_until_it_is_changed_and_gets_addresses() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    admin
        .ok(
            "POST webhooks",
            json!({"webhook": {"name": "webhooks/dns", "reasons": ["reverse_dns_changed"],
        "url": format!("http://{}/nowhere", admin.address)}}),
        )
        .await;
    admin.run("POST domains:order", order(json!({"name": "domains/web"}))).await;
    admin.ok("PUT plans/small", plan(json!({"vcpus": 2, "diskBytes": 16 * MIB}))).await;
    admin
        .ok("POST domains/web:changePlan", json!({"plan": "plans/small", "validateOnly": true}))
        .await;
    assert_eq!(admin.get("domains/web").await["contract"]["planVersion"], 1);
    let changed = admin.ok("POST domains/web:changePlan", json!({"plan": "plans/small"})).await;
    assert_eq!(
        [&changed["changedNow"], &changed["changedAtRestart"]],
        [&json!(["disk_bytes"]), &json!(["vcpus"])]
    );
    admin.get(&format!("{}:wait", text(&changed["operation"]))).await;
    admin.ok("PUT plans/small", plan(json!({}))).await;
    admin
        .refuses(
            "POST domains/web:changePlan",
            json!({"plan": "plans/small"}),
            "400 INVALID_FIELD plan",
        )
        .await;
    admin.ok("POST domains/web:changePlan", json!({"plan": "plans/small", "keepDisk": true})).await;

    let six = json!({"name": "networks/six", "ipv6Subnet": "2001:db8::/64", "ipv6Gateway": "2001:db8:1::1"});
    admin.ok("POST networks", json!({"network": six})).await;
    let add = json!({"network": "networks/six", "ipv6": true, "requestId": ID});
    for _ in 0..2 {
        let added = admin.ok("POST domains/web:addAddress", add.clone()).await;
        assert_eq!(
            [&added["address"], &added["prefixLength"]],
            [&json!("2001:db8::1"), &json!(128)]
        );
    }
    admin.refuses("DELETE networks/six", json!({}), "400 NETWORK_IN_USE").await;
    admin
        .refuses(
            "POST domains/web:addAddress",
            json!({"address": "10.0.0.1"}),
            "400 INVALID_FIELD address",
        )
        .await;
    admin
        .refuses(
            "POST domains/web:removeAddress",
            json!({"address": "10.0.0.1"}),
            "400 LAST_ADDRESS",
        )
        .await;
    admin
        .ok(
            "POST domains/web:setReverseDns",
            json!({"address": "2001:DB8:0::1", "hostName": "a.example"}),
        )
        .await;
    admin.ok("POST domains/web:removeAddress", json!({"address": "2001:db8::1"})).await;
    assert!(admin.get("domains/web").await["spec"]["interfaces"][0]["ipv6Gateway"].is_null());

    let failed = |delivery: &&Value| delivery["error"] == "the receiver returned 404 Not Found";
    let listed = admin
        .until("webhooks/dns/deliveries", |list| {
            items(&list["deliveries"]).iter().filter(failed).count() == 2
        })
        .await;
    let mut names: Vec<_> = items(&listed["deliveries"])
        .iter()
        .map(|one| text(&one["event"]["data"]["host_name"]))
        .collect();
    names.sort();
    assert_eq!(names, ["", "a.example"]);

    admin.run("POST snapshots", json!({"name": "snapshots/s", "domain": "domains/web"})).await;
    let own = ["domains/web", "volumes/web-0", "snapshots/s"].map(|name| (name, "tenants/acme"));
    let providers = ["tenants/acme", "plans/small", "images/debian", "networks/lan", "nodes/a"]
        .map(|name| (name, ""));
    for (name, tenant) in own.into_iter().chain(providers) {
        admin.ok("POST externalIds:set", json!({"name": name, "externalId": "a&b ü"})).await;
        let query = format!(
            "collection={}&tenant={tenant}&externalId=a%26b+%C3%BC",
            name.split('/').next().unwrap()
        );
        assert_eq!(admin.get(&format!("externalIds:find?{query}")).await["name"], name);
        assert_eq!(admin.get(name).await["externalId"], "a&b ü");
    }
    admin
        .refuses(
            "POST externalIds:set",
            json!({"name": "nodes/b", "externalId": "a&b ü"}),
            "409 EXTERNAL_ID_TAKEN",
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_webhook_is_served_while_events_never_stop() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    admin.run("POST domains:order", order(json!({"name": "domains/web"}))).await;
    let rename = async || {
        loop {
            let name = json!({"address": "10.0.0.1", "hostName": "a.example"});
            admin.ok("POST domains/web:setReverseDns", name).await;
        }
    };
    let mut receivers = Vec::new();
    let tried = async {
        for name in ["webhooks/first", "webhooks/second"] {
            let receiver = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/", receiver.local_addr().unwrap());
            admin.ok("POST webhooks", json!({"webhook": {"name": name, "url": url}})).await;
            within(name, receiver.accept()).await.unwrap();
            receivers.push(receiver);
        }
    };
    tokio::select! {
        () = tried => {}
        _ = join_all((0..16).map(|_| rename())) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_opens_one_vps_once() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    admin.ok("PUT plans/small", plan(json!({"snapshots": 0}))).await;
    for name in ["domains/web", "domains/db"] {
        admin
            .run("POST domains:order", order(json!({"name": name, "labels": {"note": "fraud"}})))
            .await;
    }
    let billing = admin.with(json!({"name": "tokens/billing", "role": "ROLE_BILLING"})).await;
    let path = text(&billing.ok("POST domains/web:createConsoleLink", json!({})).await["path"]);
    let secret = path.trim_start_matches("/#link=");
    Rest { token: secret.into(), ..admin.clone() }
        .refuses("GET domains", json!({}), "401 TOKEN_UNKNOWN")
        .await;
    let nobody = Rest { token: String::new(), ..admin.clone() };
    let answers = join_all(
        (0..8).map(|_| nobody.call("POST consoleLinks:redeem", json!({"secret": secret}))),
    )
    .await;
    let tokens: Vec<_> = answers.iter().filter_map(|answer| answer["token"].as_str()).collect();
    assert_eq!(tokens.len(), 1);
    nobody
        .refuses("POST consoleLinks:redeem", json!({"secret": tokens[0]}), "401 LINK_ENDED")
        .await;

    let customer = Rest { token: tokens[0].into(), ..admin.clone() };
    assert_eq!(items(&customer.get("domains").await["domains"]).len(), 1);
    assert_eq!(items(&customer.get("operations").await["operations"]).len(), 1);
    assert_eq!(customer.get("domains?search=fraud").await, json!({}));
    assert_eq!(items(&admin.get("domains?search=FRAUD").await["domains"]).len(), 2);
    for call in
        ["GET domains/db", "GET domains/db/usage", "POST domains/db:stop", "GET tenants/other"]
    {
        customer.refuses(call, json!({}), "404 NOT_FOUND").await;
    }
    customer.refuses("POST domains/web:createConsoleLink", json!({}), "403 ROLE").await;
    customer
        .refuses(
            "POST snapshots",
            json!({"name": "snapshots/acme--a", "domain": "domains/web"}),
            "429 QUOTA_EXCEEDED",
        )
        .await;
    customer.run("POST domains/web:stop", json!({})).await;
    admin.ok("POST tokens/billing:revoke", json!({})).await;
    customer.refuses("GET domains", json!({}), "401 LINK_ENDED").await;
}
