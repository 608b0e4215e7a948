//! No tenant has received another's data, keys or exceptions (I8), and each address has one holder
//! (I9).

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::Method as M;
use drover_proto::v1::SourceCheck;
use drover_types::ManagedBridge;
use serde_json::Value;

use super::Invariant::Isolation;
use super::{Listing, ensure, find_guest};
use crate::billing::text;
use crate::model::cluster::Cluster;
use crate::model::expected::{Customer, Model, Vps};
use crate::model::sim::{Guest, Node};

/// The lists that tenants read in turn.
const LISTS: [M; 7] = [
    M::ListSnapshots,
    M::ListBackups,
    M::ListOperations,
    M::ListImages,
    M::ListNetworks,
    M::ListFloatingAddresses,
    M::ListSshKeys,
];

/// Checks what the nodes give to guests. `floating` are the floating addresses.
pub(in crate::model) fn check_guests(cluster: &Cluster, model: &Model, floating: &Listing) {
    let mut holders = BTreeMap::new();
    for (name, vps) in &model.vpses {
        let Some((node, guest)) = find_guest(cluster, &vps.uid) else { continue };
        check_secrets(model, &vps.owner, name, &format!("{:?}", guest.assignment));
        check_extra_disks(model, name, vps, (node, guest));
        let mut owners = vps.disks.iter().filter_map(|disk| model.owner_of(&disk.volume));
        ensure!(Isolation, owners.all(|owner| *owner == vps.owner), "{name} has another's volume");
        let spec = guest.spec();
        let has_exception =
            spec.provider_rules.iter().any(|provider_rule| !provider_rule.rules.is_empty());
        ensure!(Isolation, !has_exception || vps.has_exception, "{name} has an old exception");
        ensure!(Isolation, guest.assignment.isolated == vps.is_isolated, "the isolation of {name}");
        let is_on = spec.firewall.as_ref().is_some_and(|f| f.source_check() == SourceCheck::On);
        let has_addresses =
            spec.interfaces.iter().all(|nic| !nic.addresses.is_empty() || nic.is_removed());
        ensure!(Isolation, is_on && (has_addresses || !guest.runs()), "{name} can spoof addresses");

        let mut current = Vec::new();
        for address in guest.assignment.interfaces.iter().flat_map(|nic| &nic.floating_addresses) {
            let (resource, _) =
                floating.iter().find(|(_, one)| one["address"] == **address).unwrap();
            let is_own = model.owner_of(resource) == Some(&vps.owner);
            ensure!(Isolation, is_own, "{name} has {resource}");
            current.push(("", address));
        }
        for nic in &spec.interfaces {
            // All interfaces outside private networks are on one bridge.
            let segment =
                if ManagedBridge::is_private(&nic.bridge) { nic.bridge.as_str() } else { "" };
            let is_own = segment.is_empty() || model.owner_of(&nic.network) == Some(&vps.owner);
            ensure!(Isolation, is_own, "{name} is in {}", nic.network);
            current
                .extend(nic.addresses.iter().chain([&nic.mac]).map(|address| (segment, address)));
        }
        for (resource, primary) in floating.iter().filter(|(_, one)| one["primary"] == true) {
            let has_it = current.contains(&("", &text(&primary["address"])));
            let is_own = model.owner_of(resource) == Some(&vps.owner);
            let is_right = has_it == (primary["domain"] == **name) && (is_own || !has_it);
            ensure!(Isolation, is_right, "{name} has {current:?}, and {resource} is {primary}");
        }
        ensure!(Isolation, !spec.tpm || !spec.tpm_id.is_empty(), "the TPM of {name} has no id");
        current.extend(spec.tpm.then_some(("TPM", &spec.tpm_id)));
        let distinct: BTreeSet<_> = current.iter().map(|(_, address)| address).collect();
        ensure!(
            Isolation,
            distinct.len() == current.len(),
            "{name} has an address twice: {current:?}"
        );
        for address in current {
            let other = holders.insert(address, name);
            ensure!(Isolation, other.is_none(), "{name} and {other:?} both hold {address:?}");
        }
    }
}

/// CDs and attached backups.
fn check_extra_disks(model: &Model, name: &str, vps: &Vps, (node, guest): (&Node, &Guest)) {
    for (disk, assigned) in guest.disks().filter(|(disk, _)| disk.read_only) {
        let Some(content) = node.content(&assigned.volume_uid) else { continue };
        let is_own = match disk.cdrom {
            // The digest of an uploaded file is its length, which identifies the customer.
            true => content.parse::<usize>() == Ok(iso_file(&vps.owner).len()),
            false => vps.extra_disk.as_ref() == Some(&content),
        };
        let is_public =
            model.images.values().any(|one| one.owner.is_none() && one.content == content);
        ensure!(Isolation, is_own || is_public, "{name} has {} with {content}", disk.volume);
    }
}

/// The ISO that a customer uploads.
pub(in crate::model) fn iso_file(customer: &Customer) -> String {
    format!("ISO{}", ".".repeat(customer.serial as usize))
}

/// A text that a customer gets contains no secret of another.
pub(in crate::model) fn check_secrets(model: &Model, customer: &Customer, what: &str, text: &str) {
    for other in model.customers.iter().filter(|other| *other != customer) {
        let secret = other.secret();
        let text =
            text.find(&secret).map_or("", |at| &text[at.saturating_sub(60)..at + secret.len()]);
        ensure!(Isolation, text.is_empty(), "{what} of {customer:?} has another's secret: {text}");
    }
}

/// Each tenant lists its domains, and the one of its other lists that `turn` selects.
pub(in crate::model) async fn check_lists(cluster: &Cluster, model: &Model, turn: usize) {
    for (tenant, customer) in &model.tenants {
        let domains = cluster.list(tenant, M::ListDomains).await;
        let listed: Vec<_> = domains.iter().map(|domain| text(&domain["name"])).collect();
        let own = model.vpses.iter().filter(|(_, vps)| vps.owner == *customer);
        ensure!(Isolation, listed.iter().eq(own.map(|(name, _)| name)), "{tenant} has {listed:?}");
        let others = cluster.list(tenant, LISTS[turn % LISTS.len()]).await;
        for name in others.iter().map(|item| text(&item["name"])) {
            let owner = model.owner_of(&name).unwrap_or(customer);
            ensure!(Isolation, owner == customer, "{tenant} lists {name} of {owner:?}");
        }
        check_secrets(
            model,
            customer,
            "a list",
            &Value::from([domains, others].concat()).to_string(),
        );
    }
}
