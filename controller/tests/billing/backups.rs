//! Backups and automatic restart through the API.

use drover_backup::{Location, Target};

use super::*;

async fn tenant(admin: &Rest, id: &str) -> Rest {
    admin.call("POST tenants", json!({"tenant": {"name": format!("tenants/{id}")}})).await;
    let order = order(json!({"name": format!("domains/{id}"), "tenant": format!("tenants/{id}")}));
    admin.run("POST domains:order", order).await;
    admin.with(json!({"name": format!("tokens/{id}"), "role": "ROLE_TENANT", "tenant": id})).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_is_tested_and_receives_a_state_that_restores() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let (directory, key) = backup_target(&admin).await;
    let other = MasterSecretKey::generate();
    let target = |more| {
        let given = json!({"name": "backupTargets/b", "directory": directory.path(), "masterPublicKey": other.public().to_string()});
        json!({"target": merged(given, more)})
    };
    let no_secret = json!({"endpoint": "http://127.0.0.1:1", "bucket": "b", "accessKeyId": "id"});
    for (more, expected) in [
        (json!({}), "400 BACKUP_TARGET_UNUSABLE"),
        (json!({"directory": directory.path().join("missing")}), "400 BACKUP_TARGET_UNUSABLE"),
        (json!({"directory": "relative"}), "400 INVALID_FIELD target.directory"),
        (json!({"directory": "", "s3": no_secret}), "400 INVALID_FIELD target.s3"),
        (
            json!({"masterPublicKey": other.to_file_text()}),
            "400 INVALID_FIELD target.master_public_key: \"\"",
        ),
        (json!({"keepDeleted": "1s"}), "400 INVALID_FIELD target.keep_deleted"),
    ] {
        admin.refuses("POST backupTargets", target(more), expected).await;
    }

    admin.until("backupTargets", |list| list["targets"][0]["clusterStateTime"].is_string()).await;
    let stored = Target::new(&Location::Directory(directory.path().into()), key.public()).unwrap();
    let mut file = Vec::new();
    stored.get_state(&stored.states().await.unwrap()[0], &key, &mut file).await.unwrap();
    assert!(file.starts_with(drover_controller::raft::BACKUP_MAGIC));

    // An unmounted target is an error, not an empty place to write to.
    std::fs::remove_dir_all(directory.path()).unwrap();
    std::fs::create_dir(directory.path()).unwrap();
    admin.ok("PATCH backupTargets/nas", json!({"updateMask": "keepDeleted"})).await;
    admin.until("backupTargets", |list| list["targets"][0]["clusterStateError"].is_string()).await;
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_use_only_their_own_backups_within_their_plan() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let _target = backup_target(&admin).await;
    let bob = tenant(&admin, "bob").await;
    let policy = json!({"backups": 2, "backup": {"target": "backupTargets/nas", "keepManual": 1}});
    admin.ok("PUT plans/small", plan(policy)).await;
    let kept = admin.ok("PUT plans/small", plan(json!({"backups": 2}))).await;
    assert_eq!(kept["backup"]["keepManual"], 1, "an older client does not remove the policy");
    let acme = tenant(&admin, "acme").await;
    let create = json!({"domain": "domains/acme"});
    bob.refuses(
        "POST backups",
        json!({"domain": "domains/bob"}),
        "429 QUOTA_EXCEEDED backups are not",
    )
    .await;
    bob.refuses("POST backups", create.clone(), "404").await;
    acme.refuses(
        "POST backups",
        merged(create.clone(), json!({"target": "backupTargets/nas"})),
        "403",
    )
    .await;

    let first = text(&acme.run("POST backups", create.clone()).await["backup"]);
    let seen = acme.get(&first).await;
    assert!(seen["state"] == "BACKUP_STATE_READY" && seen["target"].is_null(), "{seen}");
    assert_eq!((acme.get("snapshots").await, admin.get("snapshots").await), (json!({}), json!({})));
    assert_eq!(bob.get("backups").await, json!({}));
    for call in [format!("GET {first}"), format!("DELETE {first}"), format!("POST {first}:restore")]
    {
        bob.refuses(&call, json!({}), "404").await;
    }
    let restore = format!("POST {first}:restore");
    acme.refuses(&restore, json!({"newDomain": {"name": "domains/free"}}), "403").await;
    acme.run(&restore, json!({"allowRestart": true})).await;
    acme.becomes("domains/acme", "RUNNING").await;

    acme.refuses("POST backups", create.clone(), "429 QUOTA_EXCEEDED domains/acme may keep 1")
        .await;
    acme.ok(&format!("DELETE {first}"), json!({})).await;
    // The provider's backup is safe from the tenant, and leaves its allowance alone.
    let providers = text(&admin.run("POST backups", create.clone()).await["backup"]);
    acme.refuses(&format!("DELETE {providers}"), json!({}), "403").await;
    let second = text(&acme.run("POST backups", create.clone()).await["backup"]);
    acme.refuses("POST backups", create, "429 QUOTA_EXCEEDED the plan").await;

    admin.ok("POST domains/acme:suspend", json!({"reason": "spam"})).await;
    acme.refuses(&format!("DELETE {second}"), json!({}), "400 SUSPENDED").await;
    // The domain's next tenant gets none of its earlier backups.
    let labels =
        json!({"domain": {"spec": {"labels": {"tenant": "bob"}}}, "updateMask": "spec.labels"});
    admin.ok("PATCH domains/acme", labels).await;
    assert_eq!((acme.get("backups").await, bob.get("backups").await), (json!({}), json!({})));
    let seen = bob.get("operations").await;
    assert!(items(&seen["operations"]).iter().all(|one| one["target"] == "domains/bob"), "{seen}");
    let usage = bob.get("domains/acme/usage").await;
    let counts_backups = |of: &Value| !of["consumed"]["backups"].is_null();
    assert!(
        !items(&usage["records"]).iter().chain([&usage["month"]]).any(counts_backups),
        "{usage}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_domain_gets_the_plan_and_all_addresses_of_the_backup() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let _target = backup_target(&admin).await;
    tenant(&admin, "acme").await;
    admin
        .ok(
            "POST networks",
            json!({"network": {"name": "networks/extra", "subnet": "10.9.0.0/24"}}),
        )
        .await;
    admin.ok("POST domains/acme:addAddress", json!({"network": "networks/extra"})).await;
    let old = admin.get("domains/acme").await;
    let backup =
        text(&admin.run("POST backups", json!({"domain": "domains/acme"})).await["backup"]);
    let restore = format!("POST {backup}:restore");
    admin.refuses(&restore, json!({"newDomain": {}}), "409").await;
    admin.refuses(&restore, json!({"newDomain": {"name": "domains/copy"}}), "400").await;
    admin.run(&restore, json!({"newDomain": {"name": "domains/copy", "newIdentity": true}})).await;
    assert_eq!(admin.get("domains/copy").await["addresses"], json!(["10.0.0.2"]));

    admin.run("DELETE domains/acme?force=true", json!({})).await;
    admin.run(&restore, json!({"newDomain": {}})).await;
    let new = admin.get("domains/acme").await;
    for field in ["/spec/interfaces", "/spec/labels", "/contract", "/state"] {
        assert_eq!(new.pointer(field), old.pointer(field), "{field}");
    }
    admin.run("POST backups", json!({"domain": "domains/acme"})).await;
    let page = admin.get("backups?pageSize=1").await;
    let next =
        admin.get(&format!("backups?pageSize=1&pageToken={}", text(&page["nextPageToken"]))).await;
    assert_eq!(
        (&page["backups"][0]["domainUid"], &next["backups"][0]["domainUid"]),
        (&old["uid"], &new["uid"])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_granted_only_while_a_quorum_confirms_them() {
    let mut controllers = Controllers::start(3).await;
    let (admin, hosts, _agents) = shop(&controllers).await;
    let spec = json!({"vcpus": 1, "memoryBytes": 32 * MIB, "boot": {"kernel": "/k"}, "failover": {"mode": "FAILOVER_MODE_RESTART"}});
    admin
        .run(
            "POST domains",
            json!({"node": "nodes/a", "domain": {"name": "domains/web", "spec": spec}}),
        )
        .await;
    admin.until("domains/web", |domain| domain["failoverReady"] == true).await;
    let leases = |node: &str| hosts.lock().unwrap().fleet.lock().node(node).leases;
    admin.until("domains/web", |_| leases("a") > 1).await;
    assert_eq!(leases("b"), 0);

    let leader = controllers.leader().await;
    for follower in (1..=3).filter(|id| *id != leader) {
        controllers.kill(follower).await;
    }
    let before = leases("a");
    let mut leadership = controllers.store(leader).leadership();
    within("the leader to step down", leadership.wait_for(|now| !now.is_leader)).await.unwrap();
    // The agent has reported dozens of times since, and two answers may have been under way.
    assert!(leases("a") <= before + 2, "{} after {before}", leases("a"));
    hosts.lock().unwrap().check();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_domain_is_created_with_the_traffic_reset_day_of_its_local_backup() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let request = |day: u32| {
        let spec = json!({"vcpus": 1, "memoryBytes": 32 * MIB, "boot": {"kernel": "/k"}});
        let contract = json!({"plan": "plans/small", "trafficResetDay": day});
        json!({"domain": {"name": "domains/web", "spec": spec, "contract": contract}})
    };
    let invalid = "400 INVALID_FIELD domain.contract.traffic_reset_day";
    admin.refuses("POST domains", request(32), invalid).await;
    admin.run("POST domains", request(31)).await;
    assert_eq!(admin.get("domains/web").await["contract"]["trafficResetDay"], 31);
}
