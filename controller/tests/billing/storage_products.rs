//! Captured images, requests of several steps, optional backups, and the plans in ListResources.

use drover_controller::model::SnapshotRecord;
use drover_fleet::Outcome;

use super::ordering::token;
use super::*;

const GIB: u64 = 1 << 30;
const ORDER: &str = "POST domains:order";
const WEB: &str = "domains/acme--web";

/// Two nodes whose agents answer calls, an orderable plan, and two tenants that can order.
struct Cloud {
    controllers: Controllers,
    hosts: Shared,
    admin: Rest,
    acme: Rest,
    bob: Rest,
    _agents: Vec<Agent>,
}

impl Cloud {
    async fn start(members: u64) -> Self {
        let controllers = Controllers::start(members).await;
        let (admin, hosts, _) = shop(&controllers).await;
        hosts.lock().unwrap().has_hot_plug = true;
        let mut agents = Vec::new();
        for node in ["a", "b"] {
            let mut agent = {
                let hosts = hosts.lock().unwrap();
                hosts.add(node, String::new());
                drover_fleet::serve(&hosts.fleet, node).unwrap();
                hosts.connect(node, controllers.addresses())
            };
            within("a session", agent.status.wait_for(|status| status.sessions > 0)).await.unwrap();
            agents.push(agent);
        }
        admin.until("pools", |answer| items(&answer["pools"]).len() == 2).await;
        admin.ok("PUT plans/small", plan(json!({"orderable": true, "snapshots": 0}))).await;
        set_tenant(&admin, "ordering", json!(true)).await;
        admin
            .ok("POST tenants", json!({"tenant": {"name": "tenants/bob", "ordering": true}}))
            .await;
        let (acme, bob) =
            (token(&admin, "acme", "acme", true).await, token(&admin, "bob", "bob", true).await);
        Self { controllers, hosts, admin, acme, bob, _agents: agents }
    }

    fn copies(&self, outcome: Outcome) {
        self.hosts.lock().unwrap().fleet.lock().faults.image_copies = outcome;
    }

    async fn snapshots(&self) -> Vec<SnapshotRecord> {
        let view = self.controllers.store(self.controllers.leader().await).view();
        view.all::<SnapshotRecord>().map(|row| row.value).collect()
    }

    async fn until_no_snapshot_is_left(&self) {
        within("the removal of the snapshots", async {
            while !self.snapshots().await.is_empty() {
                sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }

    /// Begins a capture, and returns its operation once it has released the domain.
    async fn capture(&self, id: &str, domain: &str) -> String {
        let call = format!("POST images/acme--{id}:capture");
        let operation = text(&self.acme.ok(&call, json!({"domain": domain})).await["name"]);
        self.admin.until(domain, |domain| domain["operation"].is_null()).await;
        operation
    }
}

async fn set_tenant(admin: &Rest, field: &str, value: Value) {
    admin.ok("PATCH tenants/acme", json!({"tenant": {field: value}, "updateMask": field})).await;
}

/// The state of an operation that has ended, and the reason of its error.
async fn outcome(who: &Rest, operation: &str) -> String {
    let ended = who.until(operation, |operation| operation["finishTime"].is_string()).await;
    let state = text(&ended["state"]).replace("OPERATION_STATE_", "");
    format!("{state} {}", text(&ended["error"]["reason"])).trim().to_owned()
}

fn attached(id: &str) -> Value {
    let volume = json!({"name": format!("volumes/{id}"), "sizeBytes": GIB});
    json!({"volume": volume, "domain": WEB, "attach": true})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_capture_survives_its_leader_and_counts_only_its_data() {
    let mut cloud = Cloud::start(3).await;
    let (admin, acme, bob) = (cloud.admin.clone(), cloud.acme.clone(), cloud.bob.clone());
    set_tenant(&admin, "quota", json!({"imageBytes": 4 * MIB})).await;
    acme.run(ORDER, order(json!({"name": WEB, "metadata": {"displayName": "shop"}}))).await;
    acme.run("POST volumes", attached("acme--data")).await;
    bob.refuses("POST images/bob--copy:capture", json!({"domain": WEB}), "404").await;
    acme.refuses("POST images/gold:capture", json!({"domain": WEB}), "400 INVALID_FIELD name")
        .await;

    cloud.copies(Outcome::Held);
    let operation = cloud.capture("gold", WEB).await;
    let listed = async |who: &Rest| {
        who.get("resources?collection=images&displayName=gold").await["resources"][0].clone()
    };
    let early = listed(&acme).await;
    assert_eq!(early["image"]["creating"], true, "{early}");
    assert_eq!(early["image"]["origin"]["displayName"], "shop");
    assert_eq!(early["image"]["origin"]["domain"]["name"], WEB);
    assert!(listed(&bob).await.is_null());
    assert_eq!(cloud.snapshots().await[0].parts.len(), 1);
    assert!(items(&admin.get("snapshots").await["snapshots"]).is_empty());
    let from_image = order(json!({"image": "images/acme--gold"}));
    acme.refuses(ORDER, from_image.clone(), "400 WRONG_STATE images/acme--gold is still").await;
    // The domain is free, except for what would lose the image or repeat it.
    acme.run(&format!("POST {WEB}:stop"), json!({})).await;
    for (call, body) in [
        (format!("DELETE {WEB}"), json!({})),
        ("POST images/acme--again:capture".into(), json!({"domain": WEB})),
    ] {
        acme.refuses(&call, body, "409 OPERATION_RUNNING").await;
    }

    cloud.controllers.replace_leader().await;
    cloud.copies(Outcome::Proceeds);
    let acme =
        Rest { address: cloud.controllers.web_address(cloud.controllers.leader().await), ..acme };
    assert_eq!(outcome(&acme, &operation).await, "SUCCEEDED");
    let ready = listed(&acme).await;
    assert!(ready["image"]["creating"].is_null() && ready["number"] == early["number"], "{ready}");
    assert_eq!(ready["image"]["sizeBytes"], (8 * MIB).to_string());
    assert_eq!(
        acme.get("tenants/acme").await["used"]["imageBytes"],
        ready["image"]["allocatedBytes"]
    );
    cloud.until_no_snapshot_is_left().await;
    acme.until("resources?collection=plans", |list| list["resources"][0]["inStock"] == json!([""]))
        .await;
    acme.run(ORDER, from_image).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_lists_the_locations_that_lack_an_ip_version() {
    let cloud = Cloud::start(1).await;
    let list = cloud.acme.get("resources?collection=plans").await;
    let plan = &list["resources"][0];
    assert!(plan["withoutIpv4In"].is_null(), "{plan}");
    assert_eq!(plan["withoutIpv6In"], json!([""]));
}

#[tokio::test(flavor = "multi_thread")]
async fn captures_are_bounded_and_leave_nothing_behind() {
    let cloud = Cloud::start(1).await;
    let Cloud { admin, acme, .. } = &cloud;
    set_tenant(admin, "quota", json!({"images": 9})).await;
    let domains = [0, 1, 2, 3, 4, 5].map(|index| format!("domains/acme--{index}"));
    for name in &domains {
        acme.run(ORDER, order(json!({"name": name}))).await;
    }
    cloud.copies(Outcome::Held);
    let mut operations = Vec::new();
    for (index, domain) in domains[..5].iter().enumerate() {
        operations.push(cloud.capture(&index.to_string(), domain).await);
    }
    let sixth = json!({"domain": domains[5]});
    acme.refuses("POST images/acme--5:capture", sixth, "429 QUOTA_EXCEEDED an account can").await;
    admin.cancel(&operations[0]).await;
    acme.ok("DELETE images/acme--1", json!({})).await;
    for operation in &operations[..2] {
        assert_eq!(outcome(acme, operation).await, "CANCELLED CANCELLED");
    }
    // The rest share two nodes, so at least one waits for its turn.
    cloud.copies(Outcome::Proceeds);
    for operation in &operations[2..] {
        assert_eq!(outcome(acme, operation).await, "SUCCEEDED");
    }
    cloud.copies(Outcome::Fails);
    let failed = cloud.capture("5", &domains[5]).await;
    assert_eq!(outcome(acme, &failed).await, "FAILED SNAPSHOT_FAILED");
    cloud.until_no_snapshot_is_left().await;
    assert_eq!(acme.get("tenants/acme").await["used"]["images"], "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_capture_follows_a_migration_and_a_suspension() {
    let cloud = Cloud::start(1).await;
    let Cloud { admin, acme, .. } = &cloud;
    // The disk of a stopped order is ready when its operation ends.
    acme.run(ORDER, order(json!({"name": WEB, "leaveStopped": true}))).await;
    assert_eq!(admin.get("volumes/acme--web-0").await["state"], "VOLUME_STATE_READY");
    cloud.copies(Outcome::Held);
    let operation = cloud.capture("gold", WEB).await;
    let transfer =
        json!({"domain": {"spec": {"labels": {"tenant": "bob"}}}, "updateMask": "spec.labels"});
    let refused = refusal(&admin.call(&format!("PATCH {WEB}"), transfer).await);
    assert!(refused.contains(&operation), "{refused}");
    admin.run(&format!("POST {WEB}:migrate"), json!({})).await;
    admin.ok(&format!("POST {WEB}:suspend"), json!({"reason": "unpaid"})).await;
    cloud.copies(Outcome::Proceeds);
    assert_eq!(outcome(acme, &operation).await, "SUCCEEDED");
    acme.refuses("POST images/acme--more:capture", json!({"domain": WEB}), "400 SUSPENDED").await;
    let public =
        json!({"image": {"visibility": "IMAGE_VISIBILITY_PUBLIC"}, "updateMask": "visibility"});
    assert!(admin.ok("PATCH images/acme--gold", public).await["origin"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_created_and_attached_in_one_operation() {
    let Cloud { admin, acme, bob, .. } = &Cloud::start(1).await;
    acme.run(ORDER, order(json!({"name": WEB}))).await;
    let without = merged(attached("acme--none"), json!({"domain": ""}));
    acme.refuses("POST volumes", without, "400 INVALID_FIELD domain").await;
    bob.refuses("POST volumes", attached("bob--data"), "404").await;
    tokio::join!(
        acme.run("POST volumes", attached("acme--one")),
        acme.run("POST volumes", attached("acme--two"))
    );
    assert_eq!(items(&acme.get(WEB).await["spec"]["disks"]).len(), 3);
    admin.ok(&format!("POST {WEB}:suspend"), json!({"reason": "unpaid"})).await;
    acme.refuses("POST volumes", attached("acme--three"), "400 SUSPENDED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_server_moves_grows_and_starts_in_one_operation() {
    let Cloud { admin, acme, .. } = &Cloud::start(1).await;
    for (id, mib) in [("medium", 64), ("large", 1200)] {
        let sizes = json!({"memoryBytes": mib * MIB, "orderable": true});
        admin.ok("POST plans", plan(merged(sizes, json!({"name": format!("plans/{id}")})))).await;
    }
    acme.run(ORDER, order(json!({"name": WEB, "leaveStopped": true}))).await;
    let node = admin.get(WEB).await["node"].take();
    let spec =
        json!({"vcpus": 1, "memoryBytes": 1000 * MIB, "disks": [{"image": "images/debian"}]});
    admin
        .run("POST domains", json!({"domain": {"name": "domains/big", "spec": spec}, "node": node}))
        .await;
    for (id, mib, moves) in [("medium", 64, false), ("large", 1200, true)] {
        let change = json!({"plan": format!("plans/{id}"), "start": true});
        let changed = acme.ok(&format!("POST {WEB}:changePlan"), change).await;
        assert_eq!(outcome(acme, &text(&changed["operation"])).await, "SUCCEEDED");
        let web = admin.get(WEB).await;
        assert_eq!(web["state"], "DOMAIN_STATE_RUNNING");
        assert_eq!(web["spec"]["memoryBytes"], (mib * MIB).to_string());
        assert_eq!(web["node"] != node, moves);
        acme.run(&format!("POST {WEB}:stop"), json!({})).await;
    }
    admin.ok(&format!("POST {WEB}:suspend"), json!({"reason": "unpaid"})).await;
    let change = json!({"plan": "plans/small", "start": true});
    admin.refuses(&format!("POST {WEB}:changePlan"), change, "400 SUSPENDED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_switches_the_backups_that_its_plan_sells() {
    let Cloud { admin, acme, bob, .. } = &Cloud::start(1).await;
    let _target = backup_target(admin).await;
    let price = json!({"backupPrice": {"monthly": "1.5"}});
    admin
        .refuses("PUT plans/small", plan(price.clone()), "400 INVALID_FIELD plan.backup_price")
        .await;
    let backup =
        json!({"backup": {"target": "backupTargets/nas", "interval": "86400s"}, "orderable": true});
    admin.ok("POST plans", plan(merged(backup.clone(), json!({"name": "plans/included"})))).await;
    admin.ok("PUT plans/small", plan(merged(backup, price))).await;
    let kept = admin.ok("PUT plans/small", plan(json!({}))).await;
    assert!(kept["backupPrice"]["monthly"].is_string(), "{kept}");
    acme.run(ORDER, order(json!({"name": WEB}))).await;
    admin.run(ORDER, order(json!({"name": "domains/sold"}))).await;

    let (switch, on) = (&format!("POST {WEB}:setScheduledBackups"), json!({"enabled": true}));
    let state = |domain: Value| {
        (domain["contract"]["scheduledBackups"] == true, domain["spec"]["backup"].is_object())
    };
    assert_eq!(state(acme.get(WEB).await), (false, false));
    bob.refuses(switch, on.clone(), "404").await;
    acme.refuses("POST domains/sold:setScheduledBackups", on.clone(), "403").await;
    assert_eq!(state(acme.ok(switch, on.clone()).await), (true, true));
    assert_eq!(state(acme.ok(switch, json!({})).await), (false, false));

    acme.ok(switch, on.clone()).await;
    admin.ok("POST plans", plan(json!({"name": "plans/bare", "orderable": true}))).await;
    let bare = json!({"plan": "plans/bare", "validateOnly": true});
    let preview = acme.ok(&format!("POST {WEB}:changePlan"), bare).await;
    let ended = json!({"field": "backup.interval", "oldValue": "86400s"});
    assert!(items(&preview["changes"]).contains(&ended), "{preview}");
    assert!(!preview.to_string().contains("backupTargets"), "{preview}");
    for (id, expected) in [("small", (true, true)), ("included", (false, true))] {
        acme.ok(&format!("POST {WEB}:changePlan"), json!({"plan": format!("plans/{id}")})).await;
        assert_eq!(state(acme.get(WEB).await), expected, "{id}");
    }
    acme.refuses(switch, json!({}), "400 WRONG_STATE scheduled backups").await;

    admin.ok("POST domains/sold:setScheduledBackups", on).await;
    admin.until("domains/sold", |domain| domain["operation"].is_null()).await;
    let transfer =
        json!({"domain": {"spec": {"labels": {"tenant": "bob"}}}, "updateMask": "spec.labels"});
    admin.ok("PATCH domains/sold", transfer).await;
    assert_eq!(state(bob.get("domains/sold").await), (false, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_show_their_stock_on_a_follower_and_domains_their_own_version() {
    let Cloud { controllers, admin, acme, .. } = &Cloud::start(3).await;
    let huge = json!({"name": "plans/huge-1-5", "diskBytes": 200 * GIB, "orderable": true});
    admin.ok("POST plans", plan(huge)).await;
    admin.ok("PATCH nodes/a", json!({"node": {"labels": {"location": "fra"}}})).await;
    for id in ["fra", "empty"] {
        admin.ok("POST locations", json!({"location": {"name": format!("locations/{id}")}})).await;
    }
    let follower = controllers.leader().await % 3 + 1;
    let acme = Rest { address: controllers.web_address(follower), ..acme.clone() };
    // The follower forwards a token's first calls.
    for _ in 0..20 {
        acme.until("resources?collection=plans", |list| {
            let stock = |index: usize| &list["resources"][index]["inStock"];
            *stock(0) == json!(["locations/fra"]) && stock(1).is_null()
        })
        .await;
        sleep(Duration::from_millis(20)).await;
    }
    for (name, expected) in [("huge-1-5", json!("plans/huge-1-5")), ("huge-1.5", Value::Null)] {
        let found = acme.get(&format!("resources?collection=plans&displayName={name}")).await;
        assert_eq!(found["resources"][0]["name"], expected);
    }

    acme.run(ORDER, order(json!({"name": WEB, "location": "locations/fra"}))).await;
    let own = async || {
        acme.get("resources?collection=domains").await["resources"][0]["contractPlan"].take()
    };
    assert!(own().await.is_null());
    admin.ok("PUT plans/small", plan(json!({"vcpus": 2}))).await;
    let own = own().await;
    assert!(own["vcpus"] == 1 && own["network"].is_null(), "{own}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_has_a_hundred_addresses_and_a_domain_no_more_than_before() {
    let Cloud { acme, .. } = &Cloud::start(1).await;
    acme.run(ORDER, order(json!({"name": WEB}))).await;
    let firewall = |rules: usize, remotes: usize| {
        let remotes = Vec::from_iter((0..remotes).map(|index| format!("192.0.2.{index}")));
        let rule =
            json!({"rule": {"direction": "FIREWALL_DIRECTION_INCOMING", "remotes": remotes}});
        json!({"rules": vec![rule; rules], "applyTo": {"domains": [WEB]}})
    };
    let create = "POST sharedFirewalls";
    acme.refuses(create, firewall(1, 101), "400 INVALID_FIELD rules[0].rule.remotes").await;
    acme.refuses(create, firewall(21, 100), "400 INVALID_FIELD rules").await;
    acme.ok(create, firewall(20, 100)).await;
    acme.refuses(create, firewall(1, 100), "429 QUOTA_EXCEEDED").await;
}
