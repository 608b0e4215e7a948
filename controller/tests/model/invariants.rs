//! The rules that hold after every step.

use std::collections::BTreeMap;

use drover_proto::v1::SourceCheck;
use drover_types::ManagedBridge;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::{Model, TENANTS};
use crate::billing::text;

/// The collections that a tenant can list.
const LISTS: [&str; 7] =
    ["domains", "snapshots", "backups", "operations", "images", "networks", "floatingAddresses"];

pub(super) async fn check(cluster: &Cluster, model: &mut Model) {
    let domains = cluster.list("admin", "domains").await;
    let tenants = domains.iter().map(|domain| {
        (text(&domain["name"]), domain["spec"]["labels"]["tenant"].as_str().unwrap_or_default())
    });
    assert_eq!(
        tenants.collect::<BTreeMap<_, _>>(),
        model.domains,
        "I8: the domains and their tenants"
    );
    for domain in &domains {
        claim(model, &text(&domain["uid"]), &text(&domain["name"]));
    }
    for snapshot in cluster.list("admin", "snapshots").await {
        claim(model, &text(&snapshot["uid"]), &text(&snapshot["domain"]));
    }
    for backup in cluster.list("admin", "backups").await {
        model.private.insert(text(&backup["name"]), model.private[&text(&backup["domainUid"])]);
    }
    let floating = cluster.list("admin", "floatingAddresses").await;
    let floating = floating.iter().map(|held| (text(&held["address"]), text(&held["name"])));
    check_nodes(cluster, model, &floating.collect());
    for tenant in TENANTS {
        for list in LISTS {
            check_answer(model, tenant, &cluster.list(tenant, list).await.into());
        }
    }
}

/// Records a value as private to the domain's tenant. It must never have been another tenant's.
fn claim(model: &mut Model, value: &str, domain: &str) {
    let tenant = model.domains[domain];
    let first = *model.private.entry(value.to_owned()).or_insert(tenant);
    assert_eq!(first, tenant, "I8: {domain} has another tenant's {value}");
}

/// Checks the disks and addresses that the nodes give to guests. `floating` has the name of each
/// floating address.
fn check_nodes(cluster: &Cluster, model: &mut Model, floating: &BTreeMap<String, String>) {
    let (desired, origins, twice) = {
        let hosts = cluster.hosts.lock().unwrap();
        (hosts.desired.clone(), hosts.origins.clone(), hosts.twice)
    };
    assert!(!twice, "I1: a domain ran on two nodes");
    let mut holders = BTreeMap::new();
    for domain in desired.values().flat_map(|desired| &desired.domains) {
        let (name, spec) = (&domain.name, domain.spec.as_ref().unwrap());
        for disk in &domain.disks {
            claim(model, &disk.volume_uid, name);
            if let Some(origin) =
                origins.get(&disk.volume_uid).filter(|origin| model.private.contains_key(*origin))
            {
                claim(model, origin, name);
            }
        }
        for address in domain.interfaces.iter().flat_map(|nic| &nic.floating_addresses) {
            claim(model, &floating[address], name);
            assert_eq!(holders.insert(("", address), name), None, "I9: {name} holds {address} too");
        }
        for nic in &spec.interfaces {
            // All interfaces outside private networks are on one bridge.
            let mut segment = "";
            if ManagedBridge::is_private(&nic.bridge) {
                segment = &nic.bridge;
                claim(model, &nic.network, name);
                claim(model, segment, name);
            }
            let is_on = spec
                .firewall
                .as_ref()
                .is_some_and(|firewall| firewall.source_check() == SourceCheck::On);
            assert!(is_on && !nic.addresses.is_empty(), "I9: {name} can send from any address");
            for address in nic.addresses.iter().chain([&nic.mac]) {
                assert_eq!(
                    holders.insert((segment, address), name),
                    None,
                    "I9: {name} holds {address} too"
                );
            }
        }
    }
}

/// A response to a tenant contains no private value of another.
pub(super) fn check_answer(model: &Model, caller: &str, answer: &Value) {
    if !TENANTS.contains(&caller) {
        return;
    }
    let answer = answer.to_string();
    for (value, owner) in model.private.iter().filter(|(_, owner)| **owner != caller) {
        assert!(!answer.contains(value), "I8: {caller} read {value} of {owner} in {answer}");
    }
}

/// The tenant of a domain, snapshot or backup.
pub(super) async fn owner(cluster: &Cluster, model: &Model, name: &str) -> Option<&'static str> {
    let resource = cluster.call("admin", &format!("GET {name}"), &json!({})).await;
    model.private.get(resource["uid"].as_str().unwrap_or(name)).copied()
}

/// A restore leaves every domain as it was. Domains that were deleted after the backup come back,
/// stopped.
pub(super) async fn check_restore(cluster: &Cluster, model: &mut Model, before: &[Value]) {
    const KEPT: [&str; 9] = [
        "/name",
        "/state",
        "/node",
        "/externalId",
        "/spec/interfaces",
        "/spec/disks",
        "/contract/plan",
        "/contract/suspension",
        "/contract/terminateTime",
    ];
    let after = cluster.list("admin", "domains").await;
    for old in before {
        let new = after.iter().find(|new| new["uid"] == old["uid"]).unwrap_or(&Value::Null);
        for field in KEPT {
            assert_eq!(
                new.pointer(field),
                old.pointer(field),
                "the restore changed {field} of {}",
                old["name"]
            );
        }
    }
    for new in &after {
        let name = text(&new["name"]);
        assert!(
            new["contract"]["deleteTime"].is_null(),
            "the backup schedules the deletion of {name}"
        );
        if !before.iter().any(|old| old["uid"] == new["uid"]) {
            assert_eq!(new["state"], "DOMAIN_STATE_STOPPED", "{name}");
            model.domains.insert(name, model.private[&text(&new["uid"])]);
        }
    }
}
