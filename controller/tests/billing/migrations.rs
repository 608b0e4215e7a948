//! Customers and billing systems while their servers are being copied.

use super::*;

const WEB: &str = "domains/web";

async fn customer(admin: &Rest, id: &str) -> Rest {
    admin.with(json!({"name": format!("tokens/{id}"), "role": "ROLE_TENANT", "tenant": id})).await
}

/// Begins a migration that stalls, and returns its name.
async fn copy(admin: &Rest) -> String {
    text(&admin.ok("POST domains/web:migrate", json!({})).await["name"])
}

async fn is_cancelled(admin: &Rest, operation: &str) -> bool {
    admin.call(&format!("GET {operation}"), json!({})).await["cancelRequested"] == true
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_acceptable_request_of_its_owner_interrupts_a_copy() {
    let controllers = Controllers::start(1).await;
    let (admin, hosts, _agents) = shop(&controllers).await;
    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/bob"}})).await;
    let (acme, bob) = (customer(&admin, "acme").await, customer(&admin, "bob").await);
    admin.run("POST domains:order", order(json!({"name": WEB}))).await;
    hosts.lock().unwrap().hold(true);

    let migration = copy(&admin).await;
    bob.refuses("POST domains/web:stop", json!({}), "404").await;
    acme.refuses("POST domains/web:start", json!({}), "400 WRONG_STATE").await;
    admin.refuses("DELETE domains/web", json!({}), "400 WRONG_STATE").await;
    admin.refuses("DELETE domains/web?force=true&etag=1", json!({}), "409 ETAG_MISMATCH").await;
    assert!(!is_cancelled(&admin, &migration).await);
    acme.run("POST domains/web:restart", json!({})).await;
    assert!(is_cancelled(&admin, &migration).await);

    // The second copy is a cold one.
    for call in ["POST domains/web:stop", "POST domains/web:start"] {
        let migration = copy(&admin).await;
        acme.run(call, json!({})).await;
        assert!(is_cancelled(&admin, &migration).await);
    }
    copy(&admin).await;
    admin.run("DELETE domains/web?force=true", json!({})).await;
    hosts.lock().unwrap().check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_larger_plan_moves_its_domain_within_the_quota() {
    let controllers = Controllers::start(1).await;
    let (admin, hosts, _agents) = shop(&controllers).await;
    for (name, vcpus) in [("plans/large", 6), ("plans/half", 4)] {
        admin.ok("POST plans", plan(json!({"name": name, "vcpus": vcpus}))).await;
    }
    admin.run("POST domains:order", order(json!({"name": WEB}))).await;
    admin.run("POST domains:order", order(json!({"plan": "plans/half"}))).await;
    let quota = |vcpus| json!({"tenant": {"quota": {"vcpus": vcpus}}, "updateMask": "quota"});
    let change = json!({"plan": "plans/large"});
    admin.ok("PATCH tenants/acme", quota(9)).await;
    admin.refuses("POST domains/web:changePlan", change.clone(), "429 QUOTA_EXCEEDED").await;
    admin.ok("PATCH tenants/acme", quota(10)).await;

    let changed = admin.ok("POST domains/web:changePlan", change).await;
    assert_eq!(changed["migratesFirst"], true, "{changed}");
    let succeeded = |operation: &Value| operation["state"] == "OPERATION_STATE_SUCCEEDED";
    admin.until(&text(&changed["operation"]), succeeded).await;
    admin.run("POST domains/web:restart", json!({})).await;
    let web = admin.get(WEB).await;
    assert_eq!((&web["node"], &web["spec"]["vcpus"]), (&json!("nodes/b"), &json!(6)), "{web}");
    let estimates = admin.get("drainEstimates?pageSize=1").await;
    assert_eq!(estimates["estimates"][0]["blockedCount"], 1, "{estimates}");
    let rest =
        admin.get(&format!("drainEstimates?pageToken={}", text(&estimates["nextPageToken"]))).await;
    assert_eq!(rest["estimates"][0]["node"], "nodes/b", "{rest}");
    hosts.lock().unwrap().check();
}
