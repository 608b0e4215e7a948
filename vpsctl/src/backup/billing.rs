//! The plan and external ID stored in a backup, so that billing resumes for a restored VPS.

use drover_proto::v1::{AddOns, Contract, Domain};
use drover_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::{error::reason, out::human::short};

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
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct StoredAddOns {
    memory_bytes: u64,
    disk_bytes: u64,
    ipv4_addresses: u32,
}

impl Billing {
    pub(crate) fn of(domain: &Domain) -> Self {
        let Contract { plan, plan_version, add_ons, .. } =
            domain.contract.clone().unwrap_or_default();
        let add_ons = add_ons.map(|AddOns { memory_bytes, disk_bytes, ipv4_addresses }| {
            StoredAddOns { memory_bytes, disk_bytes, ipv4_addresses }
        });
        Self { plan, plan_version, external_id: domain.external_id.clone(), add_ons }
    }

    pub(crate) fn contract(&self) -> Option<Contract> {
        (!self.plan.is_empty()).then(|| Contract {
            plan: self.plan.clone(),
            plan_version: self.plan_version,
            add_ons: self.add_ons.map(
                |StoredAddOns { memory_bytes, disk_bytes, ipv4_addresses }| AddOns {
                    memory_bytes,
                    disk_bytes,
                    ipv4_addresses,
                },
            ),
            ..Contract::default()
        })
    }

    /// Clears the plan if `status` reports it missing, or the external id if it is already in use.
    /// Returns whether a field was cleared.
    pub(crate) fn drop_refused(&mut self, status: &Status) -> bool {
        let resource = status.get_details_resource_info().map(|info| info.resource_name);
        let refused = if reason(status) == Some(Reason::ExternalIdTaken) {
            &mut self.external_id
        } else if status.code() == Code::NotFound
            && resource.is_some_and(|name| name.starts_with("plans/"))
        {
            &mut self.plan
        } else {
            return false;
        };
        !std::mem::take(refused).is_empty()
    }

    /// Warns about each value that the new domain lacks. An older controller ignores the plan
    /// without an error.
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
        // A backup that a tenant made has no labels.
        if !now.plan.is_empty() && !has_tenant {
            eprintln!("warning: {id} has a plan, but the backup names no tenant to bill");
            eprintln!("hint: vpsctl domain set {id} --label tenant=TENANT");
        }
        if now.external_id != self.external_id {
            eprintln!(
                "warning: {id} does not get the external id {:?}, which belongs to another \
                 domain: the billing system can assign one with SetExternalId",
                self.external_id
            );
        }
    }
}
