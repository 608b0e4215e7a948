//! The contract and external ID stored in a backup, so that billing resumes for a restored VPS.

use drover_proto::v1::{AddOns, Contract, Domain, Isolation, Suspension, SuspensionCause};
use serde::{Deserialize, Serialize};

use crate::out::human::short;

/// A field is empty if the domain had no such value, or if the backup is older than the field.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Billing {
    /// `plans/{id}`.
    plan: String,
    plan_version: u32,
    pub(crate) external_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    add_ons: Option<StoredAddOns>,
    #[serde(skip_serializing_if = "Option::is_none")]
    traffic_reset_day: Option<u32>,
    /// Present if the domain was isolated.
    #[serde(skip_serializing_if = "Option::is_none")]
    isolation_reason: Option<String>,
    /// Present if the domain was suspended for abuse.
    #[serde(skip_serializing_if = "Option::is_none")]
    abuse_reason: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ordered_by_tenant: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct StoredAddOns {
    memory_bytes: u64,
    disk_bytes: u64,
    ipv4_addresses: u32,
}

impl Billing {
    pub(crate) fn of(domain: &Domain) -> Self {
        let Contract {
            plan,
            plan_version,
            add_ons,
            traffic_reset_day,
            isolation,
            suspension,
            ordered_by_tenant,
            ..
        } = domain.contract.clone().unwrap_or_default();
        let add_ons = add_ons.map(|AddOns { memory_bytes, disk_bytes, ipv4_addresses }| {
            StoredAddOns { memory_bytes, disk_bytes, ipv4_addresses }
        });
        Self {
            plan,
            plan_version,
            external_id: domain.external_id.clone(),
            add_ons,
            traffic_reset_day: (traffic_reset_day != 0).then_some(traffic_reset_day),
            isolation_reason: isolation.map(|isolation| isolation.reason),
            abuse_reason: suspension
                .filter(|it| it.cause() == SuspensionCause::Abuse)
                .map(|it| it.reason),
            ordered_by_tenant,
        }
    }

    pub(crate) fn contract(&self) -> Contract {
        Contract {
            plan: self.plan.clone(),
            plan_version: self.plan_version,
            traffic_reset_day: self.traffic_reset_day.unwrap_or_default(),
            add_ons: self.add_ons.map(
                |StoredAddOns { memory_bytes, disk_bytes, ipv4_addresses }| AddOns {
                    memory_bytes,
                    disk_bytes,
                    ipv4_addresses,
                },
            ),
            isolation: self.isolation_reason.clone().map(|reason| Isolation { reason, time: None }),
            suspension: self.abuse_reason.clone().map(|reason| Suspension {
                reason,
                cause: SuspensionCause::Abuse.into(),
                ..Suspension::default()
            }),
            ordered_by_tenant: self.ordered_by_tenant,
            ..Contract::default()
        }
    }

    /// Warns about each value that the new domain lacks.
    pub(crate) fn warn_of_missing(&self, domain: &Domain) {
        let (id, now) = (short(&domain.name), Self::of(domain));
        let has_tenant = domain.spec.iter().any(|spec| spec.labels.contains_key("tenant"));
        if now.plan.is_empty() && (has_tenant || !self.plan.is_empty()) {
            let before = match self.plan.as_str() {
                "" => "the backup has no plan".to_owned(),
                plan => format!("the backup has {plan:?}, version {}", self.plan_version),
            };
            eprintln!("warning: {id} has no plan and is not billed ({before})");
            eprintln!("hint: vpsctl vps change-plan {id} PLAN --keep-disk");
        }
        if !now.plan.is_empty() && now.plan_version != self.plan_version {
            let (plan, version) = (short(&now.plan), now.plan_version);
            eprintln!(
                "warning: {id} is billed by version {version} of plan {plan}, which has no version {}",
                self.plan_version
            );
        }
        // A backup that a tenant made has no labels.
        if !now.plan.is_empty() && !has_tenant {
            eprintln!("warning: {id} has a plan, but the backup names no tenant to bill");
            eprintln!("hint: vpsctl domain set {id} --label tenant=TENANT");
        }
        if now.external_id != self.external_id {
            eprintln!(
                "warning: {id} does not get the external id {:?}, because it is a copy or \
                 another domain has it: the billing system can assign one with SetExternalId",
                self.external_id
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn newer_parts_of_the_contract_are_stored_and_optional() {
        let contract = Contract {
            plan: "plans/small".to_owned(),
            traffic_reset_day: 14,
            ordered_by_tenant: true,
            isolation: Some(Isolation { reason: "spam".to_owned(), time: None }),
            suspension: Some(Suspension {
                reason: "phishing".to_owned(),
                cause: SuspensionCause::Abuse.into(),
                ..Suspension::default()
            }),
            ..Contract::default()
        };
        let domain = Domain { contract: Some(contract), ..Domain::default() };
        let read: Billing = serde_json::from_value(json!(Billing::of(&domain))).unwrap();
        assert_eq!(Some(read.contract()), domain.contract);

        let old = json!({"plan": "plans/small", "plan_version": 1, "external_id": ""});
        let read: Billing = serde_json::from_value(old.clone()).unwrap();
        assert_eq!(json!(read), old);
    }
}
