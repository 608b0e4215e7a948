//! A tenant's concurrent changes, the rules of each interface, and the objects that a suspended domain
//! shares with others.

use super::*;

const NETWORK: &str = "networks/acme--back";

fn shared_rules(port: &str) -> Value {
    json!([{"rule": rule(port)}])
}

async fn listed(who: &Rest, name: &str) -> Value {
    let collection = name.split('/').next().unwrap();
    who.get(&format!("resources?collection={collection}&name={name}")).await["resources"][0].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn of_concurrent_changes_with_one_etag_only_one_succeeds() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let [_, _, _, firewall, _] = &one_of_each(acme, "acme").await;
    acme.run(&format!("POST {WEB}:addInterface"), json!({"interface": {"network": NETWORK}})).await;
    type Change = fn(u8) -> Value;
    let changes: [(&str, String, Change); 5] = [
        (WEB, format!("POST {WEB}:setFirewall"), |n| json!({"rules": [rule(&n.to_string())]})),
        (firewall, format!("PATCH {firewall}"), |n| json!({"rules": shared_rules(&n.to_string())})),
        (WEB, SET_METADATA.into(), |n| metadata(WEB, "labels", json!({"n": n.to_string()}))),
        (
            WEB,
            format!("POST {WEB}:setAliasAddresses"),
            |n| json!({"network": NETWORK, "addresses": [format!("10.9.0.{n}")]}),
        ),
        (
            NETWORK,
            format!("PATCH {NETWORK}"),
            |n| json!({"network": {"reserved": [format!("10.9.0.1{n}")]}, "updateMask": "reserved"}),
        ),
    ];
    for (name, call, change) in changes {
        let etag = listed(acme, name).await["etag"].take();
        if name != firewall {
            assert_eq!(acme.get(name).await["etag"], etag, "{name}");
        }
        let calls = (21..25).map(|n| acme.call(&call, merged(change(n), json!({"etag": etag}))));
        let answers = join_all(calls).await;
        let refused: Vec<_> =
            answers.iter().filter(|one| !one["error"].is_null()).map(refusal).collect();
        let is_mismatch = |text: &String| text.starts_with("409 ETAG_MISMATCH");
        assert!(refused.len() == 3 && refused.iter().all(is_mismatch), "{call}: {refused:?}");
    }

    // The provider's changes are neither a conflict nor visible, and other calls accept the etag.
    let etag = text(&acme.get(WEB).await["etag"]);
    let spec = json!({"providerRules": {"rules": [rule("25")]}});
    let update = json!({"domain": {"spec": spec}, "updateMask": "spec.providerRules"});
    admin.ok(&format!("PATCH {WEB}"), update).await;
    acme.refuses(&format!("DELETE {WEB}?etag=h-0"), json!({}), "409 ETAG_MISMATCH").await;
    acme.run(&format!("DELETE {WEB}?etag={etag}"), json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_is_not_an_object_clears_no_firewall() {
    let Cloud { acme, .. } = &Cloud::start().await;
    acme.run(ORDER, order(json!({"name": WEB, "leaveStopped": true}))).await;
    let set = &format!("POST {WEB}:setFirewall");
    let etag = text(&acme.ok(set, json!({"rules": [rule("22")]})).await["etag"]);
    for call in [set, &format!("{set}?etag={etag}")] {
        for body in ["", "[]", " [ ] ", "[{}]", "null", "0", "true", "\"\""] {
            let answer = acme.lines(call, body.into()).await.remove(0);
            assert!(refusal(&answer).starts_with("400 INVALID_FIELD body"), "{body}: {answer}");
        }
    }
    assert_eq!(acme.get(WEB).await["spec"]["firewall"]["rules"], json!([rule("22")]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_interface_is_shown_without_the_shared_firewalls() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    create(acme, "networks", network("acme--back")).await;
    let firewall = create(acme, "sharedFirewalls", json!({"rules": shared_rules("22")})).await;
    let parts = json!({"name": WEB, "privateNetworks": [NETWORK], "sharedFirewalls": [firewall]});
    acme.run(ORDER, order(parts)).await;
    let provider = json!({"providerRules": {"rules": [rule("25")]}});
    admin
        .ok("PATCH networks/lan", json!({"network": provider, "updateMask": "providerRules"}))
        .await;

    let domain = acme.get(WEB).await;
    let mac = |index: usize| &domain["spec"]["interfaces"][index]["mac"];
    let public = json!({
        "mac": mac(0), "incoming": "FIREWALL_ACTION_DROP", "rules": [rule("22")], "sharedFirewalls": [firewall],
    });
    assert_eq!(domain["interfaceFirewalls"], json!([public, {"mac": mac(1)}]));
    assert_eq!(admin.get(WEB).await["interfaceFirewalls"][0]["providerRules"], json!([rule("25")]));
    for (source, verdict) in [("10.9.0.77", "VERDICT_OK"), ("198.51.100.1", "VERDICT_ERROR")] {
        let diagnosis = acme.get(&format!("{WEB}/diagnosis?port=5432&source={source}")).await;
        let check = items(&diagnosis["checks"]).iter().find(|check| check["check"] == "firewall");
        assert_eq!(check.unwrap()["verdict"], verdict, "{source}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_changes_a_suspended_domain_through_no_other_object() {
    const OTHER: &str = "domains/acme--other";
    const HELD: &str = "floatingAddresses/acme--held";
    const FREE: &str = "floatingAddresses/acme--free";
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let [_, data, _, applied, group] = &one_of_each(acme, "acme").await;
    acme.run(ORDER, order(json!({"name": OTHER, "leaveStopped": true}))).await;
    acme.run(&format!("POST {WEB}:addInterface"), json!({"interface": {"network": NETWORK}})).await;
    acme.ok(&format!("POST {WEB}:setPlacementGroup"), json!({"placementGroup": group})).await;
    acme.ok(&format!("PATCH {applied}"), json!({"applyTo": {"domains": [WEB, OTHER]}})).await;
    let floating = |name: &str, domain: &str| json!({"floatingAddress": {"name": name, "network": "networks/lan", "domain": domain}});
    acme.ok("POST floatingAddresses", floating(HELD, WEB)).await;
    acme.ok("POST floatingAddresses", floating(FREE, "")).await;
    admin.until(WEB, |domain| !domain["floatingAddresses"].is_null()).await;
    let unused = &create(acme, "sharedFirewalls", json!({})).await;
    admin.ok(&format!("POST {WEB}:suspend"), json!({"reason": "overdue"})).await;
    admin.until(WEB, |domain| domain["operation"].is_null()).await;

    let patch = |name: &str, key: &str, field: &str, value: Value| {
        (format!("PATCH {name}"), json!({key: {field: value}, "updateMask": field}))
    };
    let network = |field, value| patch(NETWORK, "network", field, value);
    let address = |name, field, value: &str| patch(name, "floatingAddress", field, value.into());
    let everyone = json!({"applyTo": {"labelSelectors": ["!exempt"]}});
    let refused = [
        (format!("PATCH {unused}"), json!({"applyTo": {"domains": [WEB]}})),
        (format!("PATCH {unused}"), everyone.clone()),
        ("POST sharedFirewalls".into(), everyone),
        (format!("PATCH {applied}"), json!({"rules": shared_rules("22")})),
        (format!("PATCH {applied}"), json!({"removeFrom": {"domains": [WEB]}})),
        (SET_METADATA.into(), metadata(WEB, "labels", json!({"role": "web"}))),
        (format!("DELETE {group}"), json!({})),
        (format!("POST {data}:attach"), json!({"domain": WEB})),
        network("routes", json!([{"destination": "0.0.0.0/0", "gateway": "10.9.0.9"}])),
        network("nameServers", json!(["10.9.0.53"])),
        network("mtu", 1300.into()),
        network("dhcp", true.into()),
        network("allowAnySource", true.into()),
        address(HELD, "reverseDns", "mail.example.org"),
        address(HELD, "domain", OTHER),
        address(FREE, "domain", WEB),
        ("POST floatingAddresses".into(), floating("floatingAddresses/acme--new", WEB)),
    ];
    for (call, body) in refused {
        acme.refuses(&call, body, "400 SUSPENDED").await;
    }
    // The other domain can still get other rules, and the network other members.
    for (call, body) in [
        (format!("PATCH {applied}"), json!({"removeFrom": {"domains": [OTHER]}})),
        (
            format!("PATCH {unused}"),
            json!({"rules": shared_rules("22"), "applyTo": {"domains": [OTHER]}}),
        ),
        (SET_METADATA.into(), metadata(applied, "displayName", "old".into())),
        network("reserved", json!(["10.9.0.200"])),
        address(FREE, "domain", OTHER),
        (format!("POST {OTHER}:addInterface"), json!({"interface": {"network": NETWORK}})),
    ] {
        acme.ok(&call, body).await;
    }
    admin.ok(&format!("PATCH {applied}"), json!({"rules": shared_rules("22")})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_provider_turns_the_encryption_of_a_private_network_off_and_on() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let settings = |network: Value| json!([network["encrypted"], network["mtu"]]);
    let unencrypted = |id| merged(network(id), json!({"unencrypted": true}));
    assert_eq!(settings(acme.ok("POST networks", network("acme--a")).await), json!([true, 1370]));
    assert_eq!(settings(admin.ok("POST networks", network("own")).await), json!([true, 1370]));
    acme.refuses("POST networks", unencrypted("acme--b"), "403 ROLE unencrypted").await;
    let mut request = unencrypted("acme--back");
    request["network"]["tenant"] = "tenants/acme".into();
    request["network"]["encrypted"] = true.into();
    admin.refuses("POST networks", request.clone(), "400 INVALID_FIELD unencrypted").await;
    request["network"]["encrypted"] = false.into();
    assert_eq!(settings(admin.ok("POST networks", request).await), json!([null, 1450]));

    acme.run(ORDER, order(json!({"name": WEB, "privateNetworks": [NETWORK]}))).await;
    let update = &format!("PATCH {NETWORK}");
    for (encrypted, expected) in [(true, json!([true, 1450])), (false, json!([null, 1450]))] {
        let change = json!({"network": {"encrypted": encrypted}, "updateMask": "encrypted"});
        acme.refuses(update, change.clone(), "403 ROLE network.encrypted").await;
        assert_eq!(settings(admin.ok(update, change).await), expected);
    }

    let set_policy = async |policy| admin.ok("PUT cluster/policy", json!({"policy": policy})).await;
    set_policy(json!({"encryptPrivateNetworks": false})).await;
    set_policy(json!({"addressHistoryDays": 30})).await;
    assert_eq!(settings(acme.ok("POST networks", network("acme--b")).await), json!([null, 1450]));
    let mut request = network("acme--c");
    request["network"]["encrypted"] = true.into();
    assert_eq!(settings(acme.ok("POST networks", request).await), json!([true, 1370]));
    set_policy(json!({"encryptPrivateNetworks": true})).await;
    assert_eq!(settings(acme.ok("POST networks", network("acme--d")).await), json!([true, 1370]));
}
