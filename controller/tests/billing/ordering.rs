//! Tenants that order for themselves: their rights, limits, resources and statements.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use drover_controller::api::access::rights::is_for_ordering;
use drover_controller::model::ChargeRecord;
use drover_proto::Method as M;
use drover_proto::agent::v1::Assignment;
use drover_proto::v1::{Firewall, FirewallAction};
use futures::future::join_all;

mod firewalls;
mod previews;

use super::accounts::session;
use super::*;
use crate::access::{passes, reason, rpc};

const GIB: u64 = 1 << 30;
const ORDER: &str = "POST domains:order";
const SET_METADATA: &str = "POST resources:setMetadata";
const WEB: &str = "domains/acme--web";

/// Two nodes, the orderable plans `small` and `big`, and two tenants that can order.
struct Cloud {
    controllers: Controllers,
    hosts: Shared,
    admin: Rest,
    acme: Rest,
    bob: Rest,
    _agents: [Agent; 2],
}

/// Starts on 2027-03-01, so that no test meets the end of a month.
fn march() -> SystemTime {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    UNIX_EPOCH + Duration::from_secs(1_803_859_800) + START.elapsed()
}

impl Cloud {
    async fn start() -> Self {
        let controllers = Controllers::with_wall_clock(1, march).await;
        let (admin, hosts, agents) = shop_with_hot_add(&controllers).await;
        let sold =
            |monthly| json!({"orderable": true, "price": {"hourly": "0.01", "monthly": monthly}});
        admin.ok("PUT plans/small", plan(sold("1.1"))).await;
        let big = json!({"name": "plans/big", "vcpus": 2, "diskBytes": 16 * MIB});
        admin.ok("POST plans", plan(merged(sold("2.2"), big))).await;
        let prices = json!({"currency": "EUR", "volume": {"hourly": "0.001", "monthly": "0.05"}});
        admin.ok("PUT priceList", json!({"priceList": prices})).await;
        set(&admin, "ordering", true.into()).await;
        admin
            .ok("POST tenants", json!({"tenant": {"name": "tenants/bob", "ordering": true}}))
            .await;
        let (acme, bob) =
            (token(&admin, "acme", "acme", true).await, token(&admin, "bob", "bob", true).await);
        Self { controllers, hosts, admin, acme, bob, _agents: agents }
    }

    /// Waits until the node of [`WEB`] has rules for exactly these ports, and returns its assignment.
    async fn filters(&self, expected: &[&str]) -> Assignment {
        let find = || {
            let mut all = self.hosts.lock().unwrap().assignments().into_iter();
            all.find(|one| one.name == WEB && ports(&firewall_of(one)) == expected)
        };
        eventually(&format!("a firewall for {expected:?}"), find).await
    }
}

async fn eventually<T>(what: &str, find: impl Fn() -> Option<T>) -> T {
    within(what, async {
        loop {
            match find() {
                Some(found) => return found,
                None => sleep(Duration::from_millis(20)).await,
            }
        }
    })
    .await
}

pub(super) async fn token(admin: &Rest, id: &str, tenant: &str, may_order: bool) -> Rest {
    let token = json!({"name": format!("tokens/{id}"), "role": "ROLE_TENANT", "tenant": tenant});
    admin.with(merged(token, json!({"mayOrder": may_order, "callsPerSecond": 10_000}))).await
}

/// Changes a field of the tenant `acme`.
async fn set(admin: &Rest, field: &str, value: Value) {
    admin.ok("PATCH tenants/acme", json!({"tenant": {field: value}, "updateMask": field})).await;
}

/// Makes a call whose response may name an operation, and waits for that.
async fn finish(who: &Rest, call: &str, body: Value) {
    if let Some(operation) = who.ok(call, body).await["operation"].as_str() {
        who.get(&format!("{operation}:wait")).await;
    }
}

async fn create(who: &Rest, collection: &str, body: Value) -> String {
    text(&who.ok(&format!("POST {collection}"), body).await["name"])
}

fn volume(id: &str, size_bytes: u64) -> Value {
    json!({"volume": {"name": format!("volumes/{id}"), "sizeBytes": size_bytes}})
}

fn network(id: &str) -> Value {
    let name = format!("networks/{id}");
    json!({"network": {"name": name, "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.9.0.0/24"}})
}

fn metadata(name: &str, field: &str, value: Value) -> Value {
    json!({"name": name, "metadata": {field: value}, "updateMask": field})
}

fn rule(port: &str) -> Value {
    json!({
        "direction": "FIREWALL_DIRECTION_INCOMING",
        "action": "FIREWALL_ACTION_ACCEPT",
        "protocol": "FIREWALL_PROTOCOL_TCP",
        "ports": [port],
    })
}

fn firewall_of(assignment: &Assignment) -> Firewall {
    assignment.spec.clone().and_then(|spec| spec.firewall).unwrap_or_default()
}

fn ports(firewall: &Firewall) -> Vec<String> {
    let mut ports = Vec::from_iter(firewall.rules.iter().flat_map(|rule| rule.ports.clone()));
    ports.sort();
    ports
}

fn ordering_calls() -> BTreeSet<M> {
    M::ALL.iter().copied().filter(|method| is_for_ordering(*method)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn ordering_is_off_by_default_and_existing_tokens_gain_no_rights() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = &shop(&controllers).await;
    admin.run(ORDER, order(json!({"name": "domains/sold"}))).await;
    let can_order = async |who: &Rest, expected: bool| {
        let (rpc, me) = (rpc(&controllers, 1, &who.token), who.get("whoami").await);
        for method in ordering_calls() {
            let refusal = passes(&rpc, method).await.err().map(|status| reason(&status));
            assert_eq!(refusal.as_deref(), (!expected).then_some("ROLE"), "{method:?}");
            assert_eq!(items(&me["methods"]).contains(&method.name().into()), expected);
        }
        for method in [M::SetPriceList, M::ListStatements, M::UpdateTenant, M::ResizeDomain] {
            assert_eq!(reason(&passes(&rpc, method).await.unwrap_err()), "ROLE", "{method:?}");
        }
    };
    let (old, new) =
        (token(admin, "old", "acme", false).await, token(admin, "new", "acme", true).await);
    let account = session(admin, "POST tenants/acme:createLink").await;
    for who in [&old, &new, &account] {
        can_order(who, false).await;
    }

    set(admin, "ordering", true.into()).await;
    let child =
        |id: &str, may_order| json!({"name": format!("tokens/acme--{id}"), "mayOrder": may_order});
    let one_domain = session(&new, "POST domains/sold:createConsoleLink").await;
    for who in
        [&old, &old.with(child("a", false)).await, &new.with(child("b", false)).await, &one_domain]
    {
        can_order(who, false).await;
        who.refuses("POST tokens", json!({"token": child("c", true)}), "403 ROLE").await;
    }
    let labelled = merged(network("acme--back"), json!({"metadata": {"displayName": "back"}}));
    old.refuses("POST networks", labelled, "403 ROLE metadata: ").await;
    let made = account.with(child("d", true)).await;
    assert_eq!(made.token.len(), 64);
    for who in [&new, &account, &made] {
        can_order(who, true).await;
    }
    new.refuses(ORDER, order(json!({})), "404 NOT_FOUND plans/small").await;

    set(admin, "ordering", false.into()).await;
    can_order(&new, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_provider_keeps_control_of_its_domains_and_plans() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    admin.ok("POST plans", plan(json!({"name": "plans/internal"}))).await;
    admin.run(ORDER, order(json!({"name": "domains/sold"}))).await;
    acme.run(ORDER, order(json!({"name": WEB}))).await;
    for validate_only in [false, true] {
        let to = |plan| json!({"plan": plan, "validateOnly": validate_only});
        acme.refuses("POST domains/sold:changePlan", to("plans/big"), "403 ROLE name: ").await;
        acme.refuses(ORDER, order(to("plans/internal")), "404").await;
        acme.refuses(&format!("POST {WEB}:changePlan"), to("plans/internal"), "404").await;
    }
    acme.refuses("DELETE domains/sold?force=true", json!({}), "403 ROLE name: ").await;
    acme.refuses("POST domains/sold:resize", json!({"vcpus": 2}), "403 ROLE").await;
    // The disk of a plan is not one of the tenant's volumes.
    for disk in ["volumes/sold-0", "volumes/acme--web-0"] {
        admin.get(disk).await;
        acme.refuses(&format!("POST {disk}:resize"), json!({"sizeBytes": GIB}), "404").await;
        acme.refuses(&format!("POST {disk}:detach"), json!({}), "404").await;
    }
    let plans = acme.get("resources?collection=plans").await;
    let plans = Vec::from_iter(items(&plans["resources"]).iter().map(|plan| text(&plan["name"])));
    assert_eq!(plans, ["plans/small", "plans/big"]);
    let statement = acme.get("tenants/acme/statement").await;
    assert_eq!([&statement["total"], &statement["orderedTotal"]], ["0.02", "0.01"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_cannot_keep_a_large_server_at_a_small_price() {
    let Cloud { acme, .. } = &Cloud::start().await;
    let (change, stop) = (&format!("POST {WEB}:changePlan"), &format!("POST {WEB}:stop"));
    let to = |plan| json!({"plan": plan, "keepDisk": true});
    acme.run(ORDER, order(json!({"name": WEB, "leaveStopped": true}))).await;
    finish(acme, change, to("plans/big")).await;
    acme.run(&format!("POST {WEB}:start"), json!({})).await;
    // The guest would keep its vCPUs for as long as it runs.
    acme.refuses(change, to("plans/small"), "400").await;
    acme.run(stop, json!({})).await;
    finish(acme, change, to("plans/small")).await;
    assert_eq!(acme.get(WEB).await["spec"]["vcpus"], 1);
    finish(acme, change, json!({"plan": "plans/big"})).await;
    acme.refuses(change, to("plans/small"), "400 INVALID_FIELD plan: ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_has_the_limits_of_its_domains_plan() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let limits = json!({"requestsPerSecond": "100"});
    admin.ok("PUT plans/big", plan(json!({"name": "plans/big", "diskLimits": limits}))).await;
    let [_, data, ..] = one_of_each(acme, "acme").await;
    let attach =
        async || finish(acme, &format!("POST {data}:attach"), json!({"domain": WEB})).await;
    attach().await;
    finish(acme, &format!("POST {WEB}:changePlan"), json!({"plan": "plans/big"})).await;
    assert_eq!(acme.get(WEB).await["spec"]["disks"][1]["limits"], limits);
    finish(acme, &format!("POST {data}:detach"), json!({})).await;
    attach().await;
    assert_eq!(acme.get(WEB).await["spec"]["disks"][1]["limits"], limits);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_cannot_delete_a_domain_that_the_provider_holds() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let [_, data, ..] = one_of_each(acme, "acme").await;
    finish(acme, &format!("POST {data}:attach"), json!({"domain": WEB})).await;
    let (delete, detach) = (&format!("DELETE {WEB}"), &format!("POST {data}:detach"));
    admin.ok(&format!("POST {WEB}:isolate"), json!({"reason": "spam"})).await;
    acme.refuses(delete, json!({}), "403 ROLE").await;
    admin.ok(&format!("POST {WEB}:endIsolation"), json!({})).await;
    admin.ok(&format!("POST {WEB}:suspend"), json!({"reason": "overdue"})).await;
    acme.refuses(delete, json!({}), "400 SUSPENDED").await;
    acme.refuses(detach, json!({}), "400 SUSPENDED").await;
    admin.ok(&format!("POST {WEB}:unsuspend"), json!({})).await;
    admin.ok(&format!("POST {WEB}:terminate"), json!({})).await;
    acme.refuses(delete, json!({}), "400 TERMINATED").await;
    // The tenant still pays for the volume.
    acme.ok(detach, json!({})).await;
}

/// Sends fifty orders at once. Returns how many were accepted; the others must name this limit.
async fn fifty_orders(Cloud { admin, acme, .. }: &Cloud, limit: &str) -> usize {
    let answers = join_all((0..50).map(|_| acme.call(ORDER, order(json!({}))))).await;
    let (accepted, refused): (Vec<_>, Vec<_>) =
        answers.iter().partition(|one| one["error"].is_null());
    for refusal in refused.into_iter().map(refusal) {
        assert!(refusal.starts_with("429 QUOTA_EXCEEDED") && refusal.contains(limit), "{refusal}");
    }
    for operation in &accepted {
        acme.get(&format!("{}:wait", text(&operation["name"]))).await;
    }
    assert_eq!(items(&admin.get("domains").await["domains"]).len(), accepted.len());
    accepted.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_concurrent_orders_stop_at_the_quota() {
    let cloud = Cloud::start().await;
    set(&cloud.admin, "quota", json!({"domains": 9})).await;
    assert_eq!(fifty_orders(&cloud, "quota.domains").await, 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_concurrent_orders_stop_at_the_spending_limit() {
    let cloud @ Cloud { admin, acme, .. } = &Cloud::start().await;
    // In floating point, 7 times 1.1 is more than this.
    set(admin, "spendingLimit", "7.7".into()).await;
    assert_eq!(fifty_orders(cloud, "spending limit is 7.70 EUR").await, 7);
    assert_eq!(acme.get("tenants/acme/statement").await["forecast"], "7.70");

    let name = text(&acme.get("domains").await["domains"][0]["name"]);
    for (call, body) in [
        (ORDER, order(json!({"validateOnly": true}))),
        ("POST volumes", volume("acme--data", GIB)),
        (&format!("POST {name}:changePlan"), json!({"plan": "plans/big"})),
    ] {
        acme.refuses(call, body, "429 QUOTA_EXCEEDED").await;
    }
    // Above its limit, a tenant can still use and delete what it has, and the provider can sell.
    set(admin, "spendingLimit", "1".into()).await;
    acme.run(&format!("POST {name}:stop"), json!({})).await;
    acme.run(&format!("DELETE {name}"), json!({})).await;
    admin.run(ORDER, order(json!({}))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_counts_once_whether_or_not_it_is_attached() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let (group, quota) = (create(acme, "placementGroups", json!({})).await, 2 * GIB + 16 * MIB);
    set(admin, "quota", json!({"diskBytes": quota})).await;
    // The group puts them on different nodes, so one attachment moves the volume.
    let domains = [WEB, "domains/acme--db"];
    for name in domains {
        acme.run(
            ORDER,
            order(json!({"name": name, "placementGroup": group, "leaveStopped": true})),
        )
        .await;
    }
    let resize = "POST volumes/acme--data:resize";
    let uses = async |bytes: u64| {
        assert_eq!(acme.get("tenants/acme").await["used"]["diskBytes"], bytes.to_string());
        acme.refuses(resize, json!({"sizeBytes": 3 * GIB}), "429 QUOTA_EXCEEDED").await;
        acme.refuses("POST volumes", volume("acme--more", GIB), "429 QUOTA_EXCEEDED").await;
    };
    acme.run("POST volumes", merged(volume("acme--data", GIB), json!({"domain": WEB}))).await;
    acme.run(resize, json!({"sizeBytes": 2 * GIB})).await;
    let mut nodes = BTreeSet::new();
    for name in domains {
        finish(acme, "POST volumes/acme--data:attach", json!({"domain": name})).await;
        uses(quota).await;
        finish(acme, "POST volumes/acme--data:detach", json!({})).await;
        uses(quota).await;
        nodes.insert(text(&admin.get("volumes/acme--data").await["node"]));
    }
    assert_eq!(nodes.len(), 2);
    finish(acme, "POST volumes/acme--data:attach", json!({"domain": WEB})).await;
    for name in domains {
        acme.run(&format!("DELETE {name}"), json!({})).await;
    }
    uses(2 * GIB).await;
    admin.refuses("DELETE tenants/acme", json!({}), "400 TENANT_IN_USE").await;
    acme.ok("DELETE volumes/acme--data", json!({})).await;
    acme.run("POST volumes", volume("acme--more", 2 * GIB)).await;
}

/// Gives a tenant a domain, a volume, a network, a firewall and a group, and returns their names.
async fn one_of_each(who: &Rest, tenant: &str) -> [String; 5] {
    let domain = order(
        json!({"name": format!("domains/{tenant}--web"), "tenant": "", "leaveStopped": true}),
    );
    [
        text(&who.run(ORDER, domain).await["target"]),
        text(&who.run("POST volumes", volume(&format!("{tenant}--data"), GIB)).await["target"]),
        create(who, "networks", network(&format!("{tenant}--back"))).await,
        create(who, "sharedFirewalls", json!({})).await,
        create(who, "placementGroups", json!({})).await,
    ]
}

/// Calls by `acme` that each name one thing of `bob`.
fn foreign_calls(own: &[String; 5], foreign: &[String; 5]) -> Vec<(M, String, Value)> {
    let ([_, own_volume, _, own_firewall, _], [domain, data, network, firewall, group]) =
        (own, foreign);
    let (bob, targets) = (|| json!({"tenant": "tenants/bob"}), json!({"domains": [domain]}));
    let new = volume("acme--new", GIB);
    let mut calls = vec![
        (M::OrderDomain, ORDER.into(), order(bob())),
        (M::OrderDomain, ORDER.into(), order(json!({"privateNetworks": [network]}))),
        (M::OrderDomain, ORDER.into(), order(json!({"sharedFirewalls": [firewall]}))),
        (M::OrderDomain, ORDER.into(), order(json!({"placementGroup": group}))),
        (M::ChangePlan, format!("POST {domain}:changePlan"), json!({"plan": "plans/big"})),
        (M::SetScheduledBackups, format!("POST {domain}:setScheduledBackups"), json!({})),
        (M::DeleteDomain, format!("DELETE {domain}"), json!({})),
        (
            M::CreateVolume,
            "POST volumes".into(),
            json!({"volume": merged(new["volume"].clone(), bob())}),
        ),
        (M::CreateVolume, "POST volumes".into(), merged(new, json!({"domain": domain}))),
        (M::AttachVolume, format!("POST {data}:attach"), json!({"domain": WEB})),
        (M::AttachVolume, format!("POST {own_volume}:attach"), json!({"domain": domain})),
        (M::DetachVolume, format!("POST {data}:detach"), json!({})),
        (M::ResizeVolume, format!("POST {data}:resize"), json!({"sizeBytes": 2 * GIB})),
        (M::DeleteVolume, format!("DELETE {data}"), json!({})),
        (M::CreateSharedFirewall, "POST sharedFirewalls".into(), bob()),
        (M::CreateSharedFirewall, "POST sharedFirewalls".into(), json!({"applyTo": targets})),
        (M::UpdateSharedFirewall, format!("PATCH {firewall}"), json!({"clearRules": true})),
        (M::UpdateSharedFirewall, format!("PATCH {own_firewall}"), json!({"applyTo": targets})),
        (M::UpdateSharedFirewall, format!("PATCH {own_firewall}"), json!({"removeFrom": targets})),
        (M::DeleteSharedFirewall, format!("DELETE {firewall}"), json!({})),
        (M::CreatePlacementGroup, "POST placementGroups".into(), bob()),
        (M::SetPlacementGroup, format!("POST {domain}:setPlacementGroup"), json!({})),
        (
            M::SetPlacementGroup,
            format!("POST {WEB}:setPlacementGroup"),
            json!({"placementGroup": group}),
        ),
        (M::DeletePlacementGroup, format!("DELETE {group}"), json!({})),
        (M::ListResources, "GET resources?collection=domains&tenant=tenants/bob".into(), json!({})),
        (M::GetStatement, "GET tenants/bob/statement".into(), json!({})),
    ];
    for rename in foreign.iter().map(|name| metadata(name, "displayName", "mine".into())) {
        calls.extend(
            [rename.clone(), merged(rename, bob())]
                .map(|it| (M::SetMetadata, SET_METADATA.into(), it)),
        );
    }
    calls
}

#[tokio::test(flavor = "multi_thread")]
async fn another_tenants_resource_is_not_found_in_any_call() {
    let Cloud { acme, bob, .. } = &Cloud::start().await;
    let (own, foreign) = tokio::join!(one_of_each(acme, "acme"), one_of_each(bob, "bob"));
    // It names no resource.
    let mut tested = BTreeSet::from([M::GetPriceList]);
    for (method, call, body) in foreign_calls(&own, &foreign) {
        let answer = acme.call(&call, body.clone()).await;
        assert!(refusal(&answer).starts_with("404 NOT_FOUND"), "{call} {body}: {answer}");
        let absent = |text: String| text.replace("bob", "eve");
        let other = acme.call(&absent(call), absent(body.to_string()).parse().unwrap()).await;
        assert_eq!(absent(answer.to_string()), other.to_string());
        tested.insert(method);
    }
    assert_eq!(tested, ordering_calls(), "add the new call to foreign_calls");

    for collection in foreign.iter().filter_map(|name| name.split('/').next()).chain(["operations"])
    {
        let list = format!("resources?collection={collection}");
        let theirs = &bob.get(&list).await["resources"][0];
        for key in ["name", "number"] {
            let path = format!("{list}&{key}={}", text(&theirs[key]));
            assert_eq!(bob.get(&path).await["totalSize"], 1, "{path}");
            assert!(acme.get(&path).await["resources"].is_null(), "{path}");
        }
        let listed = acme.get(&list).await.to_string();
        assert!(["bob", "nodes/", "ssd"].iter().all(|hidden| !listed.contains(hidden)), "{listed}");
    }
    acme.ok("POST sharedFirewalls", json!({"applyTo": {"labelSelectors": ["!none"]}})).await;
    assert!(acme.get(WEB).await["sharedFirewalls"].is_array());
    assert!(bob.get(&foreign[0]).await["sharedFirewalls"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn protection_stops_the_tenant_but_not_the_provider() {
    let Cloud { admin, acme, bob, .. } = &Cloud::start().await;
    let (own, others) = tokio::join!(one_of_each(acme, "acme"), one_of_each(bob, "bob"));
    acme.ok(SET_METADATA, metadata(WEB, "reinstallProtection", true.into())).await;
    let (reinstall, old) =
        (&format!("POST {WEB}:reinstall"), token(admin, "old", "acme", false).await);
    acme.refuses(reinstall, json!({}), "400 PROTECTED").await;
    acme.run(&format!("POST {WEB}:start"), json!({})).await;
    old.refuses(reinstall, json!({"allowRestart": true}), "400 PROTECTED").await;
    acme.run(&format!("POST {WEB}:stop"), json!({})).await;
    admin.run(reinstall, json!({})).await;

    let protect = |name: &str, is_on: bool| metadata(name, "deleteProtection", is_on.into());
    for (name, other) in own.iter().zip(&others) {
        acme.ok(SET_METADATA, protect(name, true)).await;
        acme.ok(SET_METADATA, metadata(name, "displayName", "renamed".into())).await;
        acme.refuses(&format!("DELETE {name}"), json!({}), "400 PROTECTED \"renamed\"").await;
        acme.ok(SET_METADATA, protect(name, false)).await;
        acme.ok(&format!("DELETE {name}"), json!({})).await;
        bob.ok(SET_METADATA, protect(other, true)).await;
        admin.ok(&format!("DELETE {other}"), json!({})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_cannot_overwrite_its_protected_volume() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let [_, data, ..] = one_of_each(acme, "acme").await;
    finish(acme, &format!("POST {data}:attach"), json!({"domain": WEB})).await;
    acme.ok(SET_METADATA, metadata(&data, "deleteProtection", true.into())).await;
    admin.run("POST snapshots", json!({"name": "snapshots/acme--s", "domain": WEB})).await;
    let (restore, named) = ("POST snapshots/acme--s:restore", json!({"volumes": [data]}));
    acme.refuses(restore, named.clone(), "400 PROTECTED").await;
    acme.refuses(&format!("POST {WEB}:reinstall"), json!({"disk": 1}), "400 PROTECTED").await;
    let before = admin.get(&data).await["uid"].clone();
    acme.run(restore, json!({})).await;
    assert_eq!(admin.get(&data).await["uid"], before);
    admin.run(restore, named).await;
    assert_ne!(admin.get(&data).await["uid"], before);
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_receive_shared_firewalls_for_public_interfaces() {
    let cloud @ Cloud { acme, .. } = &Cloud::start().await;
    let named = create(acme, "sharedFirewalls", json!({"rules": [{"rule": rule("22")}]})).await;
    let selecting =
        json!({"rules": [{"rule": rule("80")}], "applyTo": {"labelSelectors": ["role=web"]}});
    let selecting = create(acme, "sharedFirewalls", selecting).await;
    let private = create(acme, "networks", network("acme--back")).await;
    acme.run(
        ORDER,
        order(json!({"name": WEB, "sharedFirewalls": [named], "privateNetworks": [private]})),
    )
    .await;
    acme.ok(&format!("POST {WEB}:setFirewall"), json!({"rules": [rule("1")]})).await;
    let assignment = cloud.filters(&["1", "22"]).await;
    assert_eq!(firewall_of(&assignment).incoming(), FirewallAction::Drop);
    assert_ne!(firewall_of(&assignment).outgoing(), FirewallAction::Drop);
    assert_eq!(assignment.interfaces[0].firewall, None);
    let exempt = assignment.interfaces[1].firewall.as_ref().unwrap();
    assert!(ports(exempt) == ["1"] && exempt.incoming() != FirewallAction::Drop, "{exempt:?}");

    acme.ok(SET_METADATA, metadata(WEB, "labels", json!({"role": "web"}))).await;
    cloud.filters(&["1", "22", "80"]).await;
    let outgoing = merged(rule("53"), json!({"direction": "FIREWALL_DIRECTION_OUTGOING"}));
    acme.ok(&format!("PATCH {selecting}"), json!({"rules": [{"rule": outgoing}]})).await;
    assert_eq!(
        firewall_of(&cloud.filters(&["1", "22", "53"]).await).outgoing(),
        FirewallAction::Drop
    );
    acme.refuses(&format!("DELETE {selecting}"), json!({}), "400 FIREWALL_IN_USE").await;
    acme.ok(SET_METADATA, metadata(WEB, "labels", json!({"role": "db"}))).await;
    cloud.filters(&["1", "22"]).await;
    acme.ok(&format!("PATCH {named}"), json!({"removeFrom": {"domains": [WEB]}})).await;
    assert_ne!(firewall_of(&cloud.filters(&["1"]).await).incoming(), FirewallAction::Drop);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_keeps_the_firewall_closed_and_drops_the_metadata() {
    let cloud @ Cloud { admin, acme, bob, .. } = &Cloud::start().await;
    let [_, data, _, firewall, group] = one_of_each(acme, "acme").await;
    let office = merged(rule("22"), json!({"remotes": ["192.0.2.0/24"]}));
    let rules =
        json!({"rules": [{"rule": office}, {"rule": rule("80")}], "applyTo": {"domains": [WEB]}});
    acme.ok(&format!("PATCH {firewall}"), rules).await;
    acme.ok(&format!("POST {WEB}:setPlacementGroup"), json!({"placementGroup": group})).await;
    acme.ok(SET_METADATA, metadata(WEB, "displayName", "secret".into())).await;
    finish(acme, &format!("POST {data}:attach"), json!({"domain": WEB})).await;
    cloud.filters(&["22", "80"]).await;

    let transfer =
        json!({"domain": {"spec": {"labels": {"tenant": "bob"}}}, "updateMask": "spec.labels"});
    admin.refuses(&format!("PATCH {WEB}"), transfer.clone(), "400 VOLUME_IN_USE").await;
    finish(acme, &format!("POST {data}:detach"), json!({})).await;
    let domain = admin.ok(&format!("PATCH {WEB}"), transfer).await;
    for path in ["/metadata", "/sharedFirewalls", "/spec/placement", "/contract/orderedByTenant"] {
        assert_eq!(domain.pointer(path), None, "{path}");
    }
    acme.ok(&format!("DELETE {firewall}"), json!({})).await;
    assert_eq!(firewall_of(&cloud.filters(&["80"]).await).incoming(), FirewallAction::Drop);
    assert_eq!(bob.get("tenants/bob/statement").await["lines"][0]["displayName"], "acme--web");
    admin
        .refuses(
            &format!("POST {data}:attach"),
            json!({"domain": WEB}),
            "400 INVALID_FIELD domain: ",
        )
        .await;
    acme.refuses(ORDER, order(json!({"name": WEB})), "409").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_tenants_statement_remains_and_is_not_inherited() {
    let Cloud { controllers, admin, acme, .. } = &Cloud::start().await;
    let [_, data, ..] = one_of_each(acme, "acme").await;
    let rows = || controllers.store(1).view().all::<ChargeRecord>().count();
    eventually("two charges and the account's row", || (rows() == 3).then_some(())).await;
    let deletion = text(&acme.run(&format!("DELETE {WEB}"), json!({})).await["name"]);
    acme.ok(&format!("DELETE {data}"), json!({})).await;
    let is_closed = |row: &ChargeRecord| row.charges.iter().all(|charge| charge.since_ms == 0);
    let all_closed = || controllers.store(1).view().all().all(|row| is_closed(&row.value));
    eventually("the end of the charges", || all_closed().then_some(())).await;
    let last = acme.get("tenants/acme/statement").await;
    assert_eq!([&last["month"], &last["total"], &last["forecast"]], ["2027-03", "0.011", "0.011"]);
    admin.ok("DELETE tenants/acme", json!({})).await;
    assert_eq!(admin.get("statements").await["statements"], json!([last]));

    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/acme", "ordering": true}})).await;
    let next = token(admin, "next", "acme", true).await;
    assert_eq!(next.get("tenants/acme/statement").await["total"], "0.00");
    next.refuses(&format!("GET {deletion}"), json!({}), "404").await;
    for collection in ["sharedFirewalls", "placementGroups", "networks"] {
        assert!(
            next.get(&format!("resources?collection={collection}")).await["resources"].is_null()
        );
    }
    next.run(ORDER, order(json!({"name": WEB}))).await;
    let both = admin.until("statements", |all| items(&all["statements"]).len() == 2).await;
    assert_eq!((&both["statements"][0], &both["statements"][1]["total"]), (&last, &json!("0.01")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_credit_is_given_once_and_only_by_staff() {
    const CREDIT: &str = "POST tenants/acme:addCredit";
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let credit =
        json!({"amount": "4.5", "reason": "Outage", "requestId": uuid::Uuid::nil().to_string()});
    acme.refuses(CREDIT, credit.clone(), "403").await;
    for (field, value) in [("amount", "0"), ("amount", "-1"), ("reason", " "), ("reason", "a\nb")] {
        let bad = merged(credit.clone(), json!({field: value}));
        admin.refuses(CREDIT, bad, &format!("400 INVALID_FIELD {field}")).await;
    }
    let line = admin.ok(CREDIT, credit.clone()).await;
    assert_eq!(admin.ok(CREDIT, credit).await, line);
    let statement = acme.get("tenants/acme/statement").await;
    assert_eq!([&statement["lines"], &statement["total"]], [&json!([line]), &json!("-4.50")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_has_used_all_its_changes_can_still_delete() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    acme.run(ORDER, order(json!({"name": WEB}))).await;
    let token =
        json!({"name": "tokens/ci", "role": "ROLE_TENANT", "tenant": "acme", "mayOrder": true});
    let (limited, rename) = (admin.with(token).await, metadata(WEB, "description", "a".into()));
    for _ in 0..300 {
        limited.ok(SET_METADATA, rename.clone()).await;
        // Stays below the token's rate of calls.
        sleep(Duration::from_millis(4)).await;
    }
    limited.refuses(SET_METADATA, rename, "429").await;
    limited.run(&format!("DELETE {WEB}"), json!({"force": true})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_names_its_field() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let [_, data, private, ..] = &one_of_each(acme, "acme").await;
    let (firewalls, resize) = ("POST sharedFirewalls", &format!("POST {data}:resize"));
    let drops = merged(rule("22"), json!({"action": "FIREWALL_ACTION_DROP"}));
    for (call, body, field) in [
        (ORDER, order(json!({"name": "domains/bob--web"})), "name"),
        (ORDER, order(json!({"metadata": {"displayName": "a\nb"}})), "metadata.display_name"),
        (ORDER, order(json!({"privateNetworks": [private, private]})), "private_networks"),
        (ORDER, order(json!({"withoutIpv4": true})), "without_ipv4"),
        (ORDER, order(json!({"rootPassword": "x".repeat(1025)})), "root_password"),
        ("POST volumes", volume("data", GIB), "volume.name"),
        ("POST volumes", volume("acme--new", 0), "volume.size_bytes"),
        ("POST volumes", volume("acme--new", GIB + MIB), "volume.size_bytes"),
        (resize, json!({"sizeBytes": MIB}), "size_bytes"),
        (resize, json!({"sizeBytes": u64::MAX}), "size_bytes"),
        (SET_METADATA, metadata(WEB, "labels", json!({"": "a"})), "metadata.labels"),
        (
            SET_METADATA,
            metadata(WEB, "description", "x".repeat(256).into()),
            "metadata.description",
        ),
        (
            SET_METADATA,
            metadata(data, "reinstallProtection", true.into()),
            "metadata.reinstall_protection",
        ),
        (SET_METADATA, json!({"name": WEB, "metadata": {"displayName": "a"}}), "update_mask"),
        (firewalls, json!({"rules": [{"rule": drops}]}), "rules[0].rule.action"),
        (firewalls, json!({"rules": [{"rule": rule("65536")}]}), "rules[0].rule.ports"),
        (firewalls, json!({"applyTo": {"labelSelectors": [" "]}}), "apply_to.label_selectors"),
        (firewalls, json!({"applyTo": {"domains": [data]}}), "apply_to.domains"),
        ("GET resources?collection=nodes", json!({}), "collection"),
        ("GET resources?collection=domains&labelSelector=a%20b", json!({}), "label_selector"),
        ("GET tenants/acme/statement?month=2027-13", json!({}), "month"),
        ("GET tenants/acme/statement?month=2027-04", json!({}), "month"),
    ] {
        acme.refuses(call, body, &format!("400 INVALID_FIELD {field}")).await;
    }
    // An error travels in HTTP/2 headers, which have no space for a name of any length.
    let long = metadata(&"x".repeat(10_000), "description", "a".into());
    let error = acme.call(SET_METADATA, long).await;
    assert!(error["error"]["code"].is_number() && error.to_string().len() < 4096, "{error}");
    let prices = |more| json!({"priceList": merged(json!({"currency": "EUR"}), more)});
    let limit = json!({"tenant": {"spendingLimit": "1,200"}, "updateMask": "spendingLimit"});
    let staff = json!({"token": {"name": "tokens/t", "role": "ROLE_SUPPORT", "mayOrder": true}});
    for (call, body, field) in [
        ("PUT priceList", prices(json!({"currency": "€"})), "price_list.currency"),
        ("PUT priceList", prices(json!({"volume": {"hourly": "-1"}})), "price_list.volume.hourly"),
        ("PUT plans/small", plan(json!({"price": {"monthly": "0.0000001"}})), "plan.price.monthly"),
        ("PATCH tenants/acme", limit, "tenant.spending_limit"),
        ("POST tokens", staff, "token.may_order"),
    ] {
        admin.refuses(call, body, &format!("400 INVALID_FIELD {field}: ")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_names_and_labels_stay_text_and_the_providers_fields_are_refused() {
    let Cloud { admin, acme, .. } = &Cloud::start().await;
    let name = "<b>\"é\" $(id) ../%2F";
    let given = json!({"displayName": name, "labels": {"tenant": "bob", "note": name}});
    acme.run(ORDER, order(json!({"name": WEB, "metadata": given}))).await;
    let domain = admin.get(WEB).await;
    assert_eq!(
        [&domain["metadata"], &domain["spec"]["labels"]],
        [&given, &json!({"tenant": "acme"})]
    );
    assert_eq!(acme.get("tenants/acme/statement").await["lines"][0]["displayName"], name);
    acme.refuses(ORDER, order(json!({"metadata": given})), "409 ALREADY_EXISTS").await;

    let add_ons = json!({"plan": "plans/small", "addOns": {"memoryBytes": 32 * MIB}});
    let in_pool = json!({"volume": {"name": "volumes/acme--new", "sizeBytes": GIB, "pool": "ssd"}});
    for (call, body, field) in [
        (ORDER, order(json!({"labels": {"tenant": "bob"}})), "labels"),
        (ORDER, order(json!({"network": "networks/lan"})), "network"),
        (ORDER, order(json!({"externalId": "1"})), "external_id"),
        (ORDER, order(add_ons.clone()), "add_ons"),
        (&format!("POST {WEB}:changePlan"), add_ons, "add_ons"),
        ("POST volumes", in_pool, "volume.pool"),
        ("POST volumes", merged(volume("acme--new", GIB), json!({"node": "nodes/a"})), "node"),
        ("POST volumes/acme--new:attach", json!({"domain": WEB, "limits": {}}), "limits"),
    ] {
        acme.refuses(call, body, &format!("403 ROLE {field}: ")).await;
    }
}
