//! Whether a name in a snapshot or backup still denotes the object that it did then.
//!
//! A volume is identified by its serial number, which survives restores. A tenant or plan is
//! identified by the revision and time of its creation, which every release has stored and none
//! rewrites. Both are compared for equality, so a wrong clock does not matter. Rows from before these
//! identities were recorded are compared by age: an object that is younger than the reference only
//! shares the name.

use drover_types::PlanId;
use prost_types::Timestamp;

use super::{
    BackupContent, BackupRecord, DomainRecord, TENANT_LABEL, VolumeRecord, World, content_of,
    serial, tenant_of,
};

/// The serial number that a volume's guest sees. The oldest volumes do not store it.
#[must_use]
pub fn serial_of(volume: &VolumeRecord) -> String {
    if volume.serial.is_empty() { serial(&volume.uid) } else { volume.serial.clone() }
}

/// Whether a disk that was recorded with this id, serial number and size is this volume. A copy of a
/// domain has the original's serial numbers. Without a serial number, the size shows a later volume if
/// that is smaller, because volumes never shrink.
#[must_use]
pub fn is_same_volume(volume: &VolumeRecord, id: &str, serial: &str, size_bytes: u64) -> bool {
    volume.id == id
        && match serial {
            "" => size_bytes <= volume.size_bytes,
            serial => serial == serial_of(volume),
        }
}

/// The id of the tenant that a backup was made for; empty for the provider.
#[must_use]
pub fn tenant_in(content: &BackupContent) -> &str {
    content.spec.as_ref().and_then(|spec| spec.labels.get(TENANT_LABEL)).map_or("", String::as_str)
}

/// The creation of a tenant or plan.
struct Creation {
    revision: u64,
    time: Option<Timestamp>,
}

impl Creation {
    fn identity(&self) -> String {
        let Timestamp { seconds, nanos } = self.time.unwrap_or_default();
        format!("{}/{seconds}.{nanos:09}", self.revision)
    }

    /// Whether this is the object that the backup knows by `identity`, which may be empty.
    fn is_known_to(&self, world: &World, backup: &BackupRecord, identity: &str) -> bool {
        if !identity.is_empty() {
            return identity == self.identity();
        }
        // The row of an imported backup is younger than the backup, and a local backup has none.
        world.backups.get(&backup.id).is_none_or(|row| self.revision <= row.create_revision)
            && precedes(self.time, backup)
    }
}

/// Whether this time is not after the backup's.
#[must_use]
pub fn precedes(time: Option<Timestamp>, backup: &BackupRecord) -> bool {
    let key = |time: Option<Timestamp>| time.map(|time| (time.seconds, time.nanos));
    key(time) <= key(content_of(backup).time)
}

impl World {
    fn tenant_creation(&self, id: &str) -> Option<Creation> {
        let row = self.sales.tenants.get(id)?;
        let time = row.value.tenant.as_ref().and_then(|tenant| tenant.create_time);
        Some(Creation { revision: row.create_revision, time })
    }

    fn plan_creation(&self, name: &str) -> Option<Creation> {
        let row = self.sales.plans.get(PlanId::in_name(name)?)?;
        let time = row.value.versions.first().and_then(|plan| plan.create_time);
        Some(Creation { revision: row.create_revision, time })
    }

    /// The identities of the domain's tenant and plan; empty for one that has no row.
    #[must_use]
    pub fn identities(&self, domain: &DomainRecord) -> (String, String) {
        let plan = domain.contract.as_ref().and_then(|own| self.plan_creation(&own.plan));
        let identity = |of: Option<Creation>| of.map(|of| of.identity()).unwrap_or_default();
        (identity(self.tenant_creation(tenant_of(domain))), identity(plan))
    }

    /// Whether the backup's label `tenant` still names the tenant that it was made for.
    fn is_tenants_backup(&self, backup: &BackupRecord) -> bool {
        let content = content_of(backup);
        match self.tenant_creation(tenant_in(content)) {
            Some(tenant) => tenant.is_known_to(self, backup, &content.tenant_identity),
            _ if tenant_in(content).is_empty() => true,
            // A tenant can be a mere label. In an older backup, only an order shows that it was not.
            _ if content.system.is_none() => content.contract.iter().all(|own| own.plan.is_empty()),
            _ => content.tenant_identity.is_empty(),
        }
    }

    /// Whether the plan in the backup's contract exists, and is the one that was sold.
    #[must_use]
    pub fn is_plans_backup(&self, backup: &BackupRecord) -> bool {
        let content = content_of(backup);
        let plan = content.contract.as_ref().and_then(|own| self.plan_creation(&own.plan));
        plan.is_some_and(|plan| plan.is_known_to(self, backup, &content.plan_identity))
    }

    /// Whether this is a backup of the domain that was made for its present tenant.
    #[must_use]
    pub fn is_owners_backup(&self, backup: &BackupRecord, domain: &DomainRecord) -> bool {
        let content = content_of(backup);
        // A tenant cannot be deleted while it has the domain.
        let has_stayed = content.transfer_clock_ms == domain.transfer_clock_ms;
        content.domain_uid == domain.uid
            && tenant_in(content) == tenant_of(domain)
            && (has_stayed || self.is_tenants_backup(backup))
    }

    /// Whether the tenant that the backup was made for is still the one with that name.
    #[must_use]
    pub fn has_tenant_of(&self, backup: &BackupRecord) -> bool {
        let content = content_of(backup);
        let original = self.same_domain(&content.domain, &content.domain_uid);
        self.is_tenants_backup(backup)
            || original.is_some_and(|row| self.is_owners_backup(backup, &row.value))
            || self.is_younger_than(backup)
    }

    /// Whether the backup was imported into a cluster that was built after it. The tenants and plans
    /// of such a cluster were entered again, so only their names can match.
    #[must_use]
    pub fn is_younger_than(&self, backup: &BackupRecord) -> bool {
        let content = content_of(backup);
        let series = self.backups.series.get(&content.domain_uid);
        self.same_domain(&content.domain, &content.domain_uid).is_none()
            && series.is_none_or(|row| row.value.deleted_clock_ms == 0)
            && !self.nodes.values().any(|row| precedes(row.value.register_time, backup))
    }
}
