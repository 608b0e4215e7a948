//! `DomainActionService` and `allow_restart`, as tenants and staff call them.

use drover_controller::model::{OperationRecord, RequestRecord, VolumeRecord};

use super::roles::Provider;
use super::*;

/// Makes the call, and checks that its operation succeeds.
async fn succeeds(who: &Rest, call: &str, body: Value) {
    let answer = who.ok(call, body).await;
    let name = text(answer.get("operation").unwrap_or_else(|| &answer["name"]));
    let done = who.get(&format!("{name}:wait")).await;
    assert_eq!(done["state"], "OPERATION_STATE_SUCCEEDED", "{call}: {done}");
}

async fn upload(who: &Rest, id: &str, file: &[u8]) -> Value {
    let query = if id.contains("--") { "" } else { "visibility=IMAGE_VISIBILITY_PUBLIC" };
    let image = who.lines(&format!("POST images/{id}:upload?{query}"), file.into()).await.remove(0);
    assert!(image["error"].is_null(), "{image}");
    json!({"image": image["name"]})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_restarts_reinstalls_and_restores_a_running_domain() {
    let Provider { admin, billing, acme, bob, .. } = &Provider::start().await;
    let restart = json!({"allowRestart": true});
    succeeds(
        acme,
        "POST snapshots",
        json!({"name": "snapshots/acme--a", "domain": "domains/acme"}),
    )
    .await;
    for (call, body) in [
        ("POST domains/acme:restart", json!({"gracePeriod": "5s"})),
        ("POST domains/acme:restart", json!({"force": true})),
        ("POST snapshots/acme--a:restore", restart.clone()),
        ("POST domains/acme:reinstall", merged(restart.clone(), json!({"rootPassword": "secret"}))),
    ] {
        bob.refuses(call, body.clone(), "404").await;
        let before = admin.get("domains/acme").await;
        succeeds(acme, call, body).await;
        let after = admin.get("domains/acme").await;
        assert!(after["state"] == "DOMAIN_STATE_RUNNING" && after["epoch"] != before["epoch"]);
    }

    let before = admin.get("domains/acme").await;
    let foreign = merged(upload(bob, "bob--own", b"disk").await, restart);
    acme.refuses("POST domains/acme:reinstall", foreign.clone(), "404").await;
    billing.refuses("POST domains/acme:reinstall", foreign, "403").await;
    for (body, field) in [
        (json!({"gracePeriod": "7200s"}), "grace_period"),
        (json!({"bootFromCd": true}), "boot_from_cd"),
    ] {
        acme.refuses("POST domains/acme:restart", body, &format!("400 INVALID_FIELD {field}"))
            .await;
    }
    assert_eq!(admin.get("domains/acme").await["etag"], before["etag"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rescue_password_is_returned_once_and_stored_nowhere() {
    let Provider { world, admin, support, acme, bob, .. } = &Provider::start().await;
    const ENTER: &str = "POST domains/acme:enterRescue";
    let no_default = "400 NO_RESCUE_IMAGE there is no default rescue image";
    acme.refuses(ENTER, json!({}), no_default).await;
    let foreign = upload(bob, "bob--own", b"disk").await;
    acme.refuses(ENTER, foreign.clone(), "404").await;
    support.refuses(ENTER, foreign, "403").await;
    let settings =
        json!({"settings": {"rescueImage": "images/debian"}, "updateMask": "rescueImage"});
    admin.ok("PATCH settings", settings).await;
    bob.refuses(ENTER, json!({}), "404").await;

    let first = acme.ok(ENTER, json!({"requestId": ID})).await;
    let password = text(&first["password"]);
    assert_eq!((password.len(), &first["user"]), (16, &json!("root")));
    let again = acme.ok(ENTER, json!({"requestId": ID})).await;
    assert_eq!(again, json!({"operation": first["operation"], "user": "root"}));
    acme.get(&format!("{}:wait", text(&first["operation"]))).await;
    let domain = acme.becomes("domains/acme", "RUNNING").await;
    assert_eq!(domain["rescueImage"], "images/debian");
    assert!(!admin.get("domains/acme").await.to_string().contains("$6$"));

    let view = world.controllers.store(1).view();
    let volume = view.get::<VolumeRecord>("acme-rescue").unwrap().value;
    assert!(volume.rescue_password_hash.starts_with("$6$"));
    let requests: Vec<_> = view.all::<RequestRecord>().collect();
    let operations: Vec<_> = view.all::<OperationRecord>().collect();
    let (audit, events) = (admin.get("audit").await, admin.get("events").await);
    assert!(!format!("{requests:?} {operations:?} {audit} {events}").contains(&password));

    succeeds(acme, "POST domains/acme:endRescue", json!({"allowRestart": true})).await;
    let after = acme.get("domains/acme").await;
    assert_eq!((&after["rescueImage"], &after["spec"]), (&Value::Null, &domain["spec"]));
    let not_rescued = "400 NOT_RESCUED domains/acme is not in rescue mode";
    acme.refuses("POST domains/acme:endRescue", json!({"allowRestart": true}), not_rescued).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_mounts_public_isos_and_its_own() {
    let Provider { admin, support, acme, bob, .. } = &Provider::start().await;
    const INSERT: &str = "POST domains/acme:insertMedium";
    // The fake agent does not report hot-plugged disks.
    succeeds(acme, "POST domains/acme:stop", json!({})).await;
    let (public, own) = (upload(admin, "cd", b"ISO").await, upload(acme, "acme--cd", b"ISO").await);
    let foreign = upload(bob, "bob--cd", b"ISO").await;
    acme.refuses(INSERT, foreign.clone(), "404").await;
    support.refuses(INSERT, foreign, "403").await;
    bob.refuses(INSERT, public.clone(), "404").await;
    let third = merged(public.clone(), json!({"drive": 3}));
    acme.refuses(INSERT, third, "400 INVALID_FIELD drive").await;

    succeeds(acme, INSERT, public).await;
    succeeds(acme, INSERT, merged(own, json!({"drive": 2}))).await;
    let domain = acme.get("domains/acme").await;
    let media =
        json!([{"drive": 1, "image": "images/cd"}, {"drive": 2, "image": "images/acme--cd"}]);
    assert_eq!(domain["media"], media);

    bob.refuses("POST domains/acme:ejectMedium", json!({}), "404").await;
    succeeds(acme, "POST domains/acme:ejectMedium", json!({})).await;
    // As `vpsctl domain cdrom --eject` does for staff.
    let second = text(&domain["spec"]["disks"][2]["volume"]);
    admin.ok(&format!("POST {second}:detach"), json!({})).await;
    assert!(acme.get("domains/acme").await["media"].is_null());
    assert!(!admin.get("volumes").await.to_string().contains("medium-"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_changes_its_rules_and_host_name_but_not_the_providers_settings() {
    let Provider { admin, billing, acme, bob, .. } = &Provider::start().await;
    const SET: &str = "POST domains/acme:setFirewall";
    let rule = |port: &str| {
        json!({"direction": "FIREWALL_DIRECTION_INCOMING", "action": "FIREWALL_ACTION_DROP",
            "protocol": "FIREWALL_PROTOCOL_TCP", "ports": [port]})
    };
    let _target = backup_target(admin).await;
    let limits = json!({"sourceCheck": "SOURCE_CHECK_ON", "bitsPerSecond": "1000000", "packetsPerSecond": "500"});
    let spec = json!({"firewall": limits, "providerRules": {"rules": [rule("25")]},
        "backup": {"target": "backupTargets/nas", "keepDaily": 7}});
    let mask = "spec.firewall,spec.providerRules,spec.backup";
    admin.ok("PATCH domains/acme", json!({"domain": {"spec": spec}, "updateMask": mask})).await;

    let own = json!({"outgoing": "FIREWALL_ACTION_DROP", "rules": [rule("22")]});
    let seen = acme.ok(SET, own.clone()).await["spec"].take();
    assert_eq!(seen["firewall"], merged(limits.clone(), own.clone()));
    assert_eq!((&seen["backup"], &seen["providerRules"]), (&json!({"keepDaily": 7}), &Value::Null));
    assert_eq!(seen["interfaces"][0]["prefixLength"], 24);
    let empty = acme.lines(SET, "\n".into()).await.remove(0);
    assert!(refusal(&empty).starts_with("400 INVALID_FIELD body"), "{empty}");
    assert_eq!(acme.ok(SET, json!({})).await["spec"]["firewall"], limits);
    assert_eq!(admin.get("domains/acme").await["spec"]["providerRules"], spec["providerRules"]);
    acme.refuses(SET, json!({"rules": [rule("0-")]}), "400 INVALID_FIELD rules[0].ports[0]").await;
    admin.refuses(SET, json!({"etag": "1"}), "409 ETAG_MISMATCH").await;

    const RENAME: &str = "POST domains/acme:setHostName";
    let name = json!({"hostName": "WWW.example.org"});
    assert_eq!(acme.ok(RENAME, name.clone()).await["hostName"], "www.example.org");
    assert_eq!(acme.get("domains/acme").await["spec"]["cloudInit"]["hostName"], "www.example.org");
    for bad in ["", "a..b", "$(reboot)"] {
        acme.refuses(RENAME, json!({"hostName": bad}), "400 INVALID_FIELD host_name").await;
    }

    billing.ok("POST domains/acme:suspend", json!({"reason": "unpaid"})).await;
    let other = json!({"hostName": "other"});
    for (call, body) in [(SET, own), (RENAME, other), ("POST domains/acme:restart", json!({}))] {
        bob.refuses(call, body.clone(), "404").await;
        acme.refuses(call, body, "400 SUSPENDED").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_changes_the_system_only_where_the_plan_allows_it() {
    const CALL: &str = "POST domains/acme:setSystem";
    let Provider { admin, billing, acme, bob, .. } = &Provider::start().await;
    let linux = json!({"system": {}});
    acme.refuses(CALL, linux.clone(), "403").await;
    let devices =
        |system: &str| json!({"system": {"diskBus": "DISK_BUS_VIRTIO", "guestSystem": system}});
    acme.refuses(CALL, devices("GUEST_SYSTEM_WINDOWS"), "403").await;
    succeeds(acme, CALL, devices("GUEST_SYSTEM_UNSPECIFIED")).await;
    admin.ok("POST plans", plan(json!({"name": "plans/any", "allowsSystemChange": true}))).await;
    succeeds(billing, "POST domains/acme:changePlan", json!({"plan": "plans/any"})).await;
    assert_eq!(acme.get("domains/acme").await["allowsSystemChange"], true);
    bob.refuses(CALL, linux.clone(), "404").await;
    acme.refuses(CALL, json!({"system": {"tpm": true}}), "400 INVALID_FIELD system.tpm").await;
    succeeds(acme, CALL, linux).await;
}
