//! Allocation, quota, usage and contracts agree with what was sold and used.

use std::collections::BTreeMap;

use drover_proto::Method;
use drover_proto::v1::FirewallAction;
use serde_json::{Value, json};

use super::Invariant::{Accounts, Settings};
use super::{Listing, ensure, find_guest, is_in_plan, listing};
use crate::billing::{items, text};
use crate::model::cluster::Cluster;
use crate::model::expected::{Customer, Model};
use crate::model::number;
use crate::model::sim::Node;

/// The data that a billing system has read from a cluster.
#[derive(Default)]
pub(in crate::model) struct Books {
    cursor: String,
    /// Each tenant's traffic and backups in the closed hours.
    closed: BTreeMap<String, [u64; 2]>,
    /// Each tenant's `used` after the previous step.
    used: BTreeMap<String, Value>,
    /// The number of each tenant's floating addresses that no domain had after the previous step.
    unassigned: BTreeMap<String, u64>,
}

pub(in crate::model) fn check_contracts(cluster: &Cluster, model: &mut Model, domains: &Listing) {
    for (name, vps) in &mut model.vpses {
        let domain = &domains[name];
        let (spec, contract) = (&domain["spec"], &domain["contract"]);
        let next =
            |next: &str, now: &str| domain.get(next).map_or_else(|| number(&spec[now]), number);
        let size = (next("nextVcpus", "vcpus"), next("nextMemoryBytes", "memoryBytes"));
        ensure!(Accounts, size == vps.size, "{name} has {size:?}, but {:?} were sold", vps.size);
        // A guest on a node that is off keeps its size until the cluster gives that guest up.
        let is_cut_off = ["RUNNING", "STOPPING", "MIGRATING", "LOST"]
            .iter()
            .any(|state| text(&domain["state"]).ends_with(state));
        let guest_size = match find_guest(cluster, &vps.uid).filter(|(_, guest)| guest.runs()) {
            Some((_, guest)) => (u64::from(guest.spec().vcpus), guest.spec().memory_bytes),
            None if is_cut_off => vps.guest_size,
            None => (number(&spec["vcpus"]), number(&spec["memoryBytes"])),
        };
        if std::mem::replace(&mut vps.guest_size, guest_size) != guest_size {
            vps.previous_price = None;
        }
        ensure!(Accounts, text(&contract["plan"]) == vps.product.plan, "{name} has {contract}");
        let addresses = vps.addresses.get_or_insert_with(|| domain["addresses"].clone());
        ensure!(Accounts, *addresses == domain["addresses"], "{name} has lost {addresses}");

        let suspensions =
            [&contract["suspension"]].into_iter().chain(items(&contract["otherSuspensions"]));
        let count = suspensions.filter(|one| !one.is_null()).count();
        let expected = &vps.suspensions;
        ensure!(Accounts, count == expected.len(), "{name} has {contract}, expected {expected:?}");
        let runs = find_guest(cluster, &vps.uid).is_some_and(|(_, guest)| guest.runs());
        ensure!(Accounts, !runs || vps.is_in_service(), "{name} runs, but is out of service");
    }
}

/// Each VPS has the metadata, the shared firewalls and the placement group that its tenant gave it.
pub(in crate::model) fn check_settings(cluster: &Cluster, model: &mut Model, domains: &Listing) {
    for (name, vps) in &model.vpses {
        let (domain, firewalls) = (&domains[name], model.firewalls_of(name));
        for field in ["displayName", "labels", "deleteProtection", "reinstallProtection"] {
            let found = &domain["metadata"][field];
            ensure!(
                Settings,
                *found == model.metadata_of(name)[field],
                "{name} has {field} {found}"
            );
        }
        let listed = items(&domain["sharedFirewalls"]);
        ensure!(
            Settings,
            listed.iter().eq(firewalls.clone()),
            "{name} has {listed:?}, not {firewalls:?}"
        );
        if let Some((_, guest)) = find_guest(cluster, &vps.uid) {
            let filter = guest.spec().firewall.clone().unwrap_or_default();
            for port in firewalls.into_iter().map(|name| &model.firewalls[name].port) {
                let has_rule = filter.rules.iter().any(|rule| rule.ports.contains(port));
                let is_closed = filter.incoming() == FirewallAction::Drop;
                ensure!(Settings, has_rule && is_closed, "the node of {name} has {filter:?}");
            }
        }
        let group =
            format!("placementGroups/{}", text(&domain["spec"]["placement"]["groups"][0]["group"]));
        let [found, expected] = [&group, &vps.group].map(|name| model.owners.get_key_value(name));
        ensure!(Settings, found == expected, "{name} is in {found:?}, not {expected:?}");
        let members = model.vpses.iter().filter(|(_, other)| other.group == vps.group);
        let here = members.filter(|(other, _)| domains[*other]["node"] == domain["node"]).count();
        ensure!(Settings, !vps.has_joined_group || here == 1, "{name} shares a node in {group}");
    }
    model.vpses.values_mut().for_each(|vps| vps.has_joined_group = false);
}

impl Books {
    /// Each tenant's `used` has all that it holds, and does not grow beyond its quota.
    pub(in crate::model) async fn check_quotas(
        &mut self,
        cluster: &Cluster,
        model: &Model,
        (domains, floating): (&Listing, &Listing),
    ) {
        for (name, tenant) in listing(cluster, Method::ListTenants).await {
            let (customer, used) = (model.owner_of(&name).unwrap(), &tenant["used"]);
            let before = self.used.insert(name.clone(), used.clone()).unwrap_or_default();
            let quota = model.quotas.get(&customer.tenant).unwrap_or(&Value::Null);
            for (field, current) in holdings(model, customer, domains, floating) {
                let counted = number(&used[field]);
                ensure!(
                    Accounts,
                    counted == current,
                    "{name} holds {current} {field}, not {counted}"
                );
                let limit = quota[field].as_u64().unwrap_or(u64::MAX).max(number(&before[field]));
                ensure!(Accounts, current <= limit, "{name} has exceeded its quota of {field}");
            }
        }
    }

    /// The export bills each tenant for its own traffic and successful backups.
    pub(in crate::model) async fn check_usage(
        &mut self,
        cluster: &Cluster,
        model: &Model,
        floating: &Listing,
    ) {
        // The open hours and the month are those of the controller's clock.
        if model.is_clock_wrong {
            return;
        }
        let request = json!({"cursor": self.cursor, "includeOpen": true});
        let (mut open, mut closed) = (Vec::new(), Vec::new());
        for page in cluster.stream("billing", Method::Export, &request).await {
            assert!(page["error"].is_null(), "{page}");
            if page["open"] == true {
                open.push(page);
            } else {
                add_records(&mut self.closed, &page);
                self.cursor = text(&page["cursor"]);
                closed.push(page);
            }
        }
        self.check_unassigned(floating, &closed);
        let mut billed = self.closed.clone();
        open.iter().for_each(|page| add_records(&mut billed, page));
        ensure!(Accounts, billed == model.usage, "billed {billed:?}, used {:?}", model.usage);
        for month in cluster.list("billing", Method::ListMonthlyUsage).await {
            let vps = &model.vpses[&text(&month["domain"])];
            let counted = [&month["trafficBytes"], &month["consumed"]["backups"]].map(number);
            let used = [vps.traffic_bytes, vps.backups_made];
            ensure!(Accounts, counted == used, "the month has {month}, expected {used:?}");
        }
    }

    /// Floating addresses without a domain are in the hours that this step has closed.
    fn check_unassigned(&mut self, floating: &Listing, closed: &[Value]) {
        let before = std::mem::take(&mut self.unassigned);
        for address in floating.values().filter(|address| address["domain"].is_null()) {
            *self.unassigned.entry(text(&address["tenant"])).or_default() += 1;
        }
        if before != self.unassigned || closed.iter().all(|page| page["records"].is_null()) {
            return;
        }
        for (tenant, count) in before {
            let mut records = closed.iter().flat_map(|page| items(&page["tenantRecords"]));
            let is_recorded = records.any(|record| {
                record["tenant"] == tenant && number(&record["unassignedIpv4Addresses"]) == count
            });
            ensure!(Accounts, is_recorded, "no record has the {count} addresses of {tenant}");
        }
    }
}

fn add_records(sums: &mut BTreeMap<String, [u64; 2]>, page: &Value) {
    for record in items(&page["records"]) {
        let [bytes, backups] = ["netOutBytes", "backups"].map(|f| number(&record["consumed"][f]));
        if bytes + backups > 0 {
            let sum = sums.entry(text(&record["tenant"]).replace("tenants/", "")).or_default();
            *sum = [sum[0] + bytes, sum[1] + backups];
        }
    }
}

/// The resources of a customer, by the fields of a quota.
fn holdings(
    model: &Model,
    customer: &Customer,
    domains: &Listing,
    floating: &Listing,
) -> BTreeMap<&'static str, u64> {
    let mut current = BTreeMap::new();
    let mut add = |field, amount: u64| *current.entry(field).or_default() += amount;
    let owned = |name: &&String| model.owner_of(name) == Some(customer);
    for name in model.vpses.keys().filter(owned) {
        let (vps, spec) = (&model.vpses[name], &domains[name]["spec"]);
        add("domains", 1);
        // A guest keeps a larger size until its restart.
        add("vcpus", vps.size.0.max(number(&spec["vcpus"])));
        add("memoryBytes", vps.size.1.max(number(&spec["memoryBytes"])));
        add("diskBytes", vps.disks.iter().map(|disk| disk.size_bytes).sum());
        let public =
            items(&spec["interfaces"]).iter().filter(|nic| !text(&nic["network"]).contains("--"));
        let public = public.filter(|nic| nic["network"] != "networks/nat");
        add("ipv4Addresses", public.map(|nic| items(&nic["addresses"]).len() as u64).sum());
        // Only the provider's ISO is free.
        let is_own_cd =
            |disk: &&Value| disk["cdrom"] == true && disk["image"] != "images/installer";
        let copies = items(&spec["disks"]).iter().filter(is_own_cd);
        add("imageBytes", copies.map(|disk| number(&disk["sizeBytes"])).sum());
    }
    for name in model.detached.keys().filter(owned) {
        add("diskBytes", model.detached[name].size_bytes);
    }
    for name in model.images.keys().filter(owned) {
        add("images", 1);
        add("imageBytes", model.images[name].size_bytes);
    }
    let extra = floating.iter().filter(|(name, address)| owned(name) && !is_in_plan(address));
    add("ipv4Addresses", extra.count() as u64);
    let networks = model.owners.keys().filter(|name| name.starts_with("networks/"));
    add("privateNetworks", networks.filter(owned).count() as u64);
    for field in ["domains", "vcpus", "memoryBytes", "diskBytes", "images", "imageBytes"] {
        add(field, 0);
    }
    current
}

/// Each pool has allocated exactly the volumes that it holds, so none has leaked.
pub(in crate::model) async fn check_pools(cluster: &Cluster, model: &Model) {
    // A restore forgets volumes, and a failed node leaves rows without data.
    if model.was_restored || model.detached.values().any(|disk| disk.is_cut_off) {
        return;
    }
    let pools = listing(cluster, Method::ListPools).await;
    let nodes = listing(cluster, Method::ListNodes).await;
    let is_ready = |node: &&Node| nodes[&node.name()]["state"] == "NODE_STATE_READY";
    let is_complete = |node: &&Node| node.guests.values().all(|guest| node.has_disks_of(guest));
    for node in cluster.nodes.iter().filter(is_ready).filter(is_complete) {
        let pool = &pools[&format!("{}/pools/ssd", node.name())];
        let current: u64 = node.volumes.values().map(|volume| volume.size_bytes).sum();
        let size =
            |uid| Some(cluster.nodes.iter().find_map(|node| node.volumes.get(uid))?.size_bytes);
        let Some(replicas) = node.replicated_volumes().map(size).sum::<Option<u64>>() else {
            continue;
        };
        let snapshots = number(&pool["snapshotBytes"]);
        let is_same = number(&pool["promisedBytes"]) == current + replicas + snapshots;
        ensure!(Accounts, is_same, "{pool} has the volumes {:?}", node.volumes);
    }
}
