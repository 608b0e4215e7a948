//! The calls that must be refused, and the refusals that must not happen.

use drover_proto::Method as M;
use serde_json::Value;

use super::{Customer, Model};
use crate::billing::{items, text};
use crate::model::invariants::{Invariant, ensure};

impl Model {
    /// Checks a successful call, before its effect is applied.
    pub(in crate::model) fn judge_success(&self, caller: &str, method: M, r: &Value) {
        let customer = self.tenants.get(caller);
        if let Some(customer) = customer {
            self.check_uses_only_own(customer, r);
            self.check_entitlement(method, r);
        }
        let name = text(&r["name"]);
        match method {
            M::OrderDomain | M::ReinstallDomain => {
                let vps = self.vpses.get(&name);
                let owner = self.owner_of(r["tenant"].as_str().unwrap_or(&name)).unwrap();
                let image = r["image"].as_str().unwrap_or_else(|| &vps.unwrap().system.image);
                self.check_uses_only_own(owner, &image.into());
            }
            M::RestoreSnapshot | M::RestoreBackup if r["newDomain"].is_null() => {
                let then = self.snapshots.get(&name).unwrap_or_else(|| &self.backups[&name].vps);
                let vps = self.vpses.values().find(|vps| vps.uid == then.uid);
                ensure!(Invariant::Content, vps.is_some(), "{name} went to another domain");
                // Staff keep the snapshots of a VPS that was transferred with its data.
                let is_handed_over = method == M::RestoreSnapshot && customer.is_none();
                let is_own = vps.is_some_and(|vps| vps.owner == then.owner);
                ensure!(Invariant::Isolation, is_own || is_handed_over, "{name} has a new owner");
            }
            M::RestoreBackup => {
                let then = &self.backups[&name].vps;
                let is_own = self.tenants.get(&then.owner.tenant) == Some(&then.owner);
                ensure!(Invariant::Isolation, is_own, "{name} is of {:?}, who left", then.owner);
                let plan = self.plans.get(&then.product.plan).map_or(0, |(serial, _)| *serial);
                ensure!(
                    Invariant::Accounts,
                    plan == then.product.serial,
                    "{name} got another plan"
                );
            }
            M::AttachVolume => {
                let (last, vps) = (&self.detached[&name].last_owner, self.vps(&r["domain"]));
                let is_own = last.as_ref().is_none_or(|last| *last == vps.owner);
                ensure!(Invariant::Isolation, is_own, "{name} has the data of {last:?}");
            }
            M::DeleteSharedFirewall => {
                let mut alive = self.vpses.iter().filter(|(_, vps)| vps.deletion.is_none());
                let is_used = alive.any(|(vps, _)| self.firewalls_of(vps).contains(&&name));
                ensure!(Invariant::Settings, !is_used, "{name} was in use");
            }
            M::CreateFloatingAddress => {
                let mut own = self.vpses.values().filter(|vps| Some(&vps.owner) == customer);
                let is_entitled = own.any(|vps| vps.is_in_service());
                ensure!(Invariant::Accounts, is_entitled, "{caller} has no VPS in service");
            }
            M::CreateBackup if customer.is_some() => {
                let has_one_left = !self.has_used_all_backups(&r["domain"]);
                ensure!(Invariant::Accounts, has_one_left, "the plan's backups are used up");
            }
            _ => {}
        }
    }

    /// A tenant respects protections, and changes only what it has ordered or can order.
    fn check_entitlement(&self, method: M, r: &Value) {
        let name = text(&r["name"]);
        ensure!(Invariant::Content, !self.is_protected(method, &name), "{name} is protected");
        if matches!(method, M::DeleteDomain | M::ChangePlan) {
            let is_own = self.vpses[&name].is_ordered_by_tenant;
            ensure!(Invariant::Accounts, is_own, "{name} was sold by billing");
        }
        if method == M::UpdateSharedFirewall && r["rules"].is_array() {
            let port = &r["rules"][0]["rule"]["ports"][0];
            let mut held =
                self.vpses.iter().filter(|(_, vps)| !vps.is_in_service() && vps.deletion.is_none());
            let is_changed = *port != self.firewalls[&name].port
                && held.any(|(vps, _)| self.firewalls_of(vps).contains(&&name));
            ensure!(
                Invariant::Settings,
                !is_changed,
                "{name} has changed a VPS that is out of service"
            );
        }
        if let Some(plan) = self.plans.get(&text(&r["plan"])).and_then(|(_, all)| all.last()) {
            ensure!(Invariant::Accounts, plan["orderable"] == true, "{plan} cannot be ordered");
        }
    }

    fn check_uses_only_own(&self, customer: &Customer, request: &Value) {
        match request {
            Value::String(name) => {
                let owner = self.owner_of(name).unwrap_or(customer);
                ensure!(Invariant::Isolation, owner == customer, "{name} belongs to {owner:?}");
            }
            Value::Array(all) => all.iter().for_each(|one| self.check_uses_only_own(customer, one)),
            Value::Object(fields) => {
                fields.values().for_each(|field| self.check_uses_only_own(customer, field));
            }
            _ => {}
        }
    }

    fn has_used_all_backups(&self, name: &Value) -> bool {
        let vps = self.vps(name);
        self.plan(vps)["backups"].as_u64().is_some_and(|limit| vps.backups_made >= limit)
    }

    /// Checks that the reason of a refusal is true.
    pub(in crate::model) fn judge_refusal(&self, method: M, r: &Value, error: &Value) {
        let reason: String = items(&error["details"]).iter().map(|d| text(&d["reason"])).collect();
        let is_true = match (method, reason.as_str()) {
            (_, "PROTECTED") => self.is_protected(method, &text(&r["name"])),
            (_, "QUOTA_EXCEEDED") if text(&error["message"]).contains("spending limit") => {
                self.spending_limits.values().any(Value::is_string)
            }
            (M::CreateBackup, "QUOTA_EXCEEDED") => {
                self.has_used_all_backups(&r["domain"])
                    || self.policy(self.vps(&r["domain"])).is_null()
            }
            (M::UpdateFloatingAddress, "TERMINATED") => {
                let destination = self.vpses.get(&text(&r["floatingAddress"]["domain"]));
                destination.is_some_and(|vps| vps.deletion.is_some())
            }
            _ => true,
        };
        ensure!(Invariant::Accounts, is_true, "{method:?} was refused without cause: {error}");
    }
}
