//! Previews, events and audit entries show the whole change, and the shown price is the charged one.

use super::*;

const CHANGE: &str = "POST domains/acme--web:changePlan";

/// The old and new value of a field in a message's `changes`.
fn change_of(message: &Value, field: &str) -> Option<[String; 2]> {
    let change = items(&message["changes"]).iter().find(|change| change["field"] == field)?;
    Some([text(&change["oldValue"]), text(&change["newValue"])])
}

async fn raise_price(admin: &Rest) {
    let price = json!({"hourly": "0.01", "monthly": "12"});
    admin.ok("PUT plans/small", plan(json!({"price": price}))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_price_is_shown_and_recorded_and_can_be_kept_or_undone() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    acme.run(ORDER, order(json!({"name": WEB, "leaveStopped": true}))).await;
    raise_price(admin).await;
    let rise = Some(["1.10".to_owned(), "12.00".to_owned()]);
    let preview = acme.ok(CHANGE, json!({"plan": "plans/small", "validateOnly": true})).await;
    assert_eq!(change_of(&preview, "price.monthly"), rise);
    assert_eq!(preview["changedNow"], json!(["price"]));

    for option in [json!({"keepPrice": true}), json!({"version": 1})] {
        acme.refuses(CHANGE, merged(json!({"plan": "plans/small"}), option), "403").await;
    }
    let kept = admin.ok(CHANGE, json!({"plan": "plans/small", "keepPrice": true})).await;
    assert_eq!(change_of(&kept, "price.monthly"), None);
    let statement = acme.get("tenants/acme/statement").await;
    assert!(items(&statement["lines"]).iter().all(|line| line["price"]["monthly"] == "1.10"));

    admin.ok(CHANGE, json!({"plan": "plans/small"})).await;
    let (events, audit) = (admin.get("events").await, admin.get("audit").await);
    let has_rise = |one: &Value| change_of(one, "price.monthly") == rise;
    assert!(items(&events["events"]).iter().any(has_rise), "{events}");
    for method in ["UpdatePlan", "ChangePlan"] {
        let entries = items(&audit["entries"]);
        assert!(entries.iter().any(|it| it["method"] == method && has_rise(it)), "{audit}");
    }
    let undone = admin.ok(CHANGE, json!({"plan": "plans/small", "version": 2})).await;
    assert_eq!(undone["price"]["monthly"], "1.10");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_with_an_outdated_price_is_refused() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let shown = json!({"expectedPrice": {"hourly": "0.010", "monthly": "1.1"}});
    acme.run(ORDER, order(merged(json!({"name": WEB}), shown.clone()))).await;
    raise_price(admin).await;
    acme.refuses(ORDER, order(shown.clone()), "400 PRICE_CHANGED").await;
    acme.refuses(ORDER, order(json!({"expectedPrice": {}})), "400 PRICE_CHANGED").await;
    acme.refuses(CHANGE, merged(json!({"plan": "plans/small"}), shown), "400 PRICE_CHANGED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_preview_omits_the_fields_that_are_hidden_from_it() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    acme.run(ORDER, order(json!({"name": WEB, "leaveStopped": true}))).await;
    admin.ok("PUT plans/small", plan(json!({"trafficResetsOnOrderDay": true}))).await;
    for (caller, is_shown) in [(admin, true), (acme, false)] {
        let preview = caller.ok(CHANGE, json!({"plan": "plans/small", "validateOnly": true})).await;
        assert_eq!(change_of(&preview, "traffic_resets_on_order_day").is_some(), is_shown);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lower_machine_version_needs_a_confirmation() {
    let Cloud { admin, .. } = &Cloud::start().await;
    let version = |number: u32| json!({"policy": {"machineVersion": number}});
    admin.ok("PUT cluster/policy", version(3)).await;
    admin.refuses("PUT cluster/policy", version(2), "400 MACHINE_VERSION_LOWER").await;
    assert_eq!(admin.ok("PUT cluster/policy", version(0)).await["machineVersion"], 3);
    let confirmed = merged(version(2), json!({"allowLowerMachineVersion": true}));
    assert_eq!(admin.ok("PUT cluster/policy", confirmed).await["machineVersion"], 2);
}
