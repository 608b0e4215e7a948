//! The limits that apply to a tenant whose quota does not set them.

use crate::v1::{Quota, Tenant};

/// Without these, a tenant that orders by itself could take all of the cluster's memory, addresses and
/// pool space.
const ORDERING_DOMAINS_DEFAULT: u64 = 100;
const ORDERING_DISK_BYTES_DEFAULT: u64 = 10 << 40;

impl Tenant {
    /// The tenant's quota, with the default limits on domains and disks if it can order.
    #[must_use]
    pub fn effective_quota(&self) -> Quota {
        let mut quota = self.quota.unwrap_or_default();
        if self.ordering {
            quota.domains.get_or_insert(ORDERING_DOMAINS_DEFAULT);
            quota.disk_bytes.get_or_insert(ORDERING_DISK_BYTES_DEFAULT);
        }
        quota
    }
}
