//! RecreateDomain: the domain of a local backup.

use super::*;

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl";

/// Orders `domains/web` with an address of a second network, and isolates it. Returns the request
/// for a backup that is made now.
async fn back_up(admin: &Rest) -> Value {
    let extra = json!({"name": "networks/extra", "subnet": "10.9.0.0/24"});
    admin.ok("POST networks", json!({"network": extra})).await;
    let seed = json!({"sshAuthorizedKeys": [KEY]});
    let vps = order(json!({"name": "domains/web", "externalId": "42", "cloudInit": seed}));
    admin.run("POST domains:order", vps).await;
    admin.ok("POST domains/web:addAddress", json!({"network": "networks/extra"})).await;
    admin.ok("POST domains/web:isolate", json!({"reason": "spam"})).await;
    let accept =
        json!({"direction": "FIREWALL_DIRECTION_OUTGOING", "action": "FIREWALL_ACTION_ACCEPT"});
    let rules = json!({"providerRules": {"rules": [accept]}});
    let update = json!({"domain": {"spec": rules}, "updateMask": "spec.providerRules"});
    admin.ok("PATCH domains/web", update).await;
    let time = prost_types::Timestamp::from(std::time::SystemTime::now()).to_string();
    json!({"domain": admin.get("domains/web").await, "backupTime": time})
}

async fn recreate(admin: &Rest, backup: &Value, more: Value) -> Value {
    let operation = admin.run("POST domains:recreate", merged(backup.clone(), more)).await;
    admin.get(&text(&operation["target"])).await
}

async fn delete(admin: &Rest, name: &str) {
    admin.run(&format!("DELETE {name}?force=true"), json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_domain_returns_whole_and_a_copy_gets_no_plan_or_exceptions() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let backup = back_up(&admin).await;
    let old = &backup["domain"];
    admin.refuses("POST domains:recreate", backup.clone(), "409").await;

    let copy = recreate(&admin, &backup, json!({"newDomain": {"name": "domains/copy"}})).await;
    assert_eq!(copy["addresses"], json!(["10.0.0.2"]));
    assert_ne!(copy["spec"]["interfaces"][0]["mac"], old["spec"]["interfaces"][0]["mac"]);
    assert_eq!(copy["contract"]["isolation"]["reason"], "spam");
    for field in ["/contract/plan", "/externalId", "/spec/providerRules"] {
        assert!(old.pointer(field).is_some() && copy.pointer(field).is_none(), "{field}: {copy}");
    }

    delete(&admin, "domains/web").await;
    let new = recreate(&admin, &backup, json!({})).await;
    assert_eq!(new["state"], "DOMAIN_STATE_STOPPED");
    for field in ["/spec", "/externalId", "/contract/plan", "/contract/isolation/reason"] {
        assert_eq!(new.pointer(field), old.pointer(field), "{field}");
    }
    // A client that was killed now must not leave a domain that starts without its data.
    admin.refuses("POST domains/web:start", json!({}), "400").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_cluster_lacks_is_omitted_except_a_network() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let mut backup = back_up(&admin).await;
    delete(&admin, "domains/web").await;
    let heir = order(json!({"name": "domains/heir", "externalId": "42"}));
    admin.run("POST domains:order", heir).await;
    admin.ok("POST domains/heir:addAddress", json!({"address": "10.0.0.1"})).await;
    let domain = &mut backup["domain"];
    domain["contract"]["plan"] = "plans/gone".into();
    domain["spec"]["location"] = "locations/gone".into();
    domain["spec"]["backup"] = json!({"target": "backupTargets/gone"});
    domain["spec"]["disks"][0]["image"] = "images/gone".into();

    let new = recreate(&admin, &backup, json!({})).await;
    let omitted = ["/contract/plan", "/externalId", "/spec/location", "/spec/backup"];
    for field in omitted.into_iter().chain(["/spec/disks/0/image"]) {
        assert_eq!(new.pointer(field), None, "{field}");
    }
    // The heir has the first address. The MAC address and the other network's address are free.
    assert_eq!(new["addresses"], json!(["10.0.0.3", "10.9.0.1"]));
    let mac = "/spec/interfaces/0/mac";
    assert_eq!(new.pointer(mac), backup["domain"].pointer(mac));

    delete(&admin, "domains/web").await;
    backup["domain"]["spec"]["interfaces"][0]["network"] = "networks/gone".into();
    admin.refuses("POST domains:recreate", backup.clone(), "404").await;
    let new =
        recreate(&admin, &backup, json!({"interfaces": [{"network": "networks/extra"}]})).await;
    assert_eq!(new["addresses"], json!(["10.9.0.2"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_tenant_with_the_same_name_is_another_customer() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let backup = back_up(&admin).await;
    delete(&admin, "domains/web").await;
    admin.ok("DELETE tenants/acme", json!({})).await;
    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/acme"}})).await;
    admin.refuses("POST domains:recreate", backup.clone(), "400 OWNER_CHANGED").await;

    let more = json!({"newDomain": {"tenant": "tenants/acme"}, "cloudInit": {"hostName": "new"}});
    let new = recreate(&admin, &backup, more).await;
    assert_eq!(new["spec"]["cloudInit"], json!({"hostName": "new"}));
    assert!(new["spec"]["providerRules"].is_null(), "{new}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_description_is_refused() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let backup = back_up(&admin).await;
    delete(&admin, "domains/web").await;
    for (path, value, field) in [
        ("/name", json!("web"), "domain.name"),
        ("/spec", Value::Null, "domain.spec"),
        ("/spec/vcpus", json!(0), "domain.spec.vcpus"),
        ("/spec/interfaces", json!(vec![json!({}); 100]), "domain.spec.interfaces"),
        ("/contract", json!({"trafficResetDay": 32}), "domain.contract.traffic_reset_day"),
        ("/contract/isolation/reason", json!("a\nb"), "domain.contract.isolation.reason"),
    ] {
        let mut request = backup.clone();
        *request["domain"].pointer_mut(path).unwrap() = value;
        admin
            .refuses("POST domains:recreate", request, &format!("400 INVALID_FIELD {field}"))
            .await;
    }
    let billing = admin.with(json!({"name": "tokens/shop", "role": "ROLE_BILLING"})).await;
    billing.refuses("POST domains:recreate", backup, "403").await;
}
