//! The settings of tenants that order for themselves: metadata, shared firewalls and placement
//! groups.

use std::collections::BTreeSet;

use drover_proto::Method as M;
use serde_json::Value;

use super::Model;
use crate::billing::{items, text};

#[derive(Clone, Default)]
pub(in crate::model) struct SharedFirewall {
    /// The port of its only rule.
    pub(in crate::model) port: String,
    /// The names of VPSes, and the keys of labels.
    targets: BTreeSet<String>,
}

impl Model {
    /// Follows the other effects of a successful call.
    pub(super) fn apply_settings(&mut self, method: M, r: &Value, answer: &Value) {
        let name = text(&r["name"]);
        match method {
            M::OrderDomain => {
                self.metadata.insert(name.clone(), r["metadata"].clone());
                for firewall in items(&r["sharedFirewalls"]) {
                    self.change_firewall(firewall).targets.insert(name.clone());
                }
            }
            M::SetMetadata => {
                let metadata = self.metadata.entry(name.clone()).or_default();
                for field in text(&r["updateMask"]).split(',') {
                    metadata[field] = r["metadata"][field].clone();
                }
            }
            M::CreateSharedFirewall | M::UpdateSharedFirewall => {
                let firewall = self.change_firewall(&answer["name"]);
                if let Some(port) = r["rules"][0]["rule"]["ports"][0].as_str() {
                    firewall.port = port.into();
                }
                for kind in ["domains", "labelSelectors"] {
                    let removed = items(&r["removeFrom"][kind]);
                    firewall.targets.retain(|target| removed.iter().all(|other| other != target));
                    firewall.targets.extend(items(&r["applyTo"][kind]).iter().map(text));
                }
            }
            M::DeleteVolume | M::DeleteSharedFirewall | M::DeletePlacementGroup => {
                self.owners.remove(&name);
                self.firewalls.remove(&name);
                self.metadata.remove(&name);
            }
            M::AddCredit => self.credits.push((text(&r["tenant"]), text(&r["amount"]))),
            M::SetPriceList => self.prices = r["priceList"].clone(),
            _ => {}
        }
        if matches!(method, M::OrderDomain | M::SetPlacementGroup) {
            let (vps, group) = (self.vpses.get_mut(&name).unwrap(), text(&r["placementGroup"]));
            vps.has_joined_group = !group.is_empty() && group != vps.group;
            vps.group = group;
        }
    }

    /// A firewall remembers a transferred VPS until its next change, so a transfer can be undone.
    fn change_firewall(&mut self, name: &Value) -> &mut SharedFirewall {
        let owner = &self.owners[&text(name)];
        let firewall = self.firewalls.entry(text(name)).or_default();
        firewall.targets.retain(|name| self.vpses.get(name).is_none_or(|vps| vps.owner == *owner));
        firewall
    }

    /// A later VPS with this name inherits nothing.
    pub(in crate::model) fn forget_settings(&mut self, name: &str) {
        self.metadata.remove(name);
        for firewall in self.firewalls.values_mut() {
            firewall.targets.remove(name);
        }
    }

    pub(in crate::model) fn metadata_of(&self, name: &str) -> &Value {
        self.metadata.get(name).unwrap_or(&Value::Null)
    }

    /// The names of the shared firewalls that apply to a VPS.
    pub(in crate::model) fn firewalls_of(&self, vps: &str) -> Vec<&String> {
        let labels = &self.metadata_of(vps)["labels"];
        let applied = self.firewalls.iter().filter(|(name, firewall)| {
            self.owner_of(name) == self.owner_of(vps)
                && firewall.targets.iter().any(|one| one == vps || labels[one].is_string())
        });
        applied.map(|(name, _)| name).collect()
    }

    /// Whether the resource is protected against this call of its tenant.
    pub(super) fn is_protected(&self, method: M, name: &str) -> bool {
        match method {
            M::DeleteDomain | M::DeleteVolume => self.metadata_of(name)["deleteProtection"] == true,
            M::ReinstallDomain => self.metadata_of(name)["reinstallProtection"] == true,
            _ => false,
        }
    }
}
