//! Tenants, plans and locations, with the sums and indexes that billing's calls need.

use std::collections::BTreeSet;
use std::ops::Bound;

use drover_proto::v1::{Contract, Plan, Quota};
use drover_types::{DomainId, LocationId, NodeId, PlanId, TenantId, is_ipv6_text};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use smol_str::SmolStr;

use super::{
    DomainRecord, FloatingAddressRecord, ImageRecord, LocationRecord, NetworkRecord, NodeRecord,
    PlanRecord, Rows, TenantRecord, VolumeRecord, World, records,
};
use crate::scheduler::LOCATION_LABEL;

/// The limit of a tenant whose quota has no `private_networks`.
const PRIVATE_NETWORKS_DEFAULT: u64 = 16;
/// The limits of a tenant whose quota has no `images` or `image_bytes`. Without any, one tenant
/// could fill the pools.
const IMAGES_DEFAULT: u64 = 5;
const IMAGE_BYTES_DEFAULT: u64 = 100 << 30;

/// The billing data of the [`World`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sales {
    /// All tenants, by id.
    pub tenants: Rows<String, TenantRecord>,
    /// All plans, by id.
    pub plans: Rows<String, PlanRecord>,
    /// All locations, by id.
    pub locations: Rows<String, LocationRecord>,
    /// Resource totals by the `spec.location` of domains.
    located: RedBlackTreeMapSync<String, Amounts>,
    /// Resource totals by tenant id, including tenants without a row.
    used: RedBlackTreeMapSync<String, Amounts>,
    /// Resource totals by plan name.
    sold: RedBlackTreeMapSync<String, Amounts>,
    /// Terminated domains, by the time of their deletion.
    terminated: RedBlackTreeSetSync<(i64, DomainId)>,
    /// An index of `(collection, external id, resource id)`.
    external_ids: RedBlackTreeSetSync<(Collection, SmolStr, SmolStr)>,
}

/// The quantities that quotas limit, in the order of [`Amounts::NAMES`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amounts(pub [u64; 8]);

impl Amounts {
    /// The fields of a `Quota`.
    pub const NAMES: [&str; 8] = [
        "domains",
        "vcpus",
        "memory_bytes",
        "disk_bytes",
        "ipv4_addresses",
        "private_networks",
        "images",
        "image_bytes",
    ];

    /// The resources of one domain, including a pending resize.
    #[must_use]
    pub fn of(domain: &DomainRecord) -> Self {
        let needs = records::needs(domain);
        let ipv4 = super::nat::dedicated_addresses(domain)
            .filter(|address| !is_ipv6_text(address))
            .count();
        Self([1, needs.vcpus.into(), needs.memory_bytes, disk_bytes(domain), ipv4 as u64, 0, 0, 0])
    }

    /// One IPv4 address.
    pub const IPV4_ADDRESS: Self = Self([0, 0, 0, 0, 1, 0, 0, 0]);
    /// One private network.
    pub const PRIVATE_NETWORK: Self = Self([0, 0, 0, 0, 0, 1, 0, 0]);

    /// A detached volume of this size.
    pub(crate) fn disk(size_bytes: u64) -> Self {
        Self([0, 0, 0, size_bytes, 0, 0, 0, 0])
    }

    /// One image of this size.
    #[must_use]
    pub fn image(size_bytes: u64) -> Self {
        Self([0, 0, 0, 0, 0, 0, 1, size_bytes])
    }

    /// A copy of an image in a CD drive, which can outlive the image.
    #[must_use]
    pub fn image_copy(size_bytes: u64) -> Self {
        Self([0, 0, 0, 0, 0, 0, 0, size_bytes])
    }

    /// The limits of a quota. Unset limits without a default become `u64::MAX`.
    #[must_use]
    pub fn allowed_by(quota: Quota) -> Self {
        let limits = [
            quota.domains,
            quota.vcpus,
            quota.memory_bytes,
            quota.disk_bytes,
            quota.ipv4_addresses,
            quota.private_networks.or(Some(PRIVATE_NETWORKS_DEFAULT)),
            quota.images.or(Some(IMAGES_DEFAULT)),
            quota.image_bytes.or(Some(IMAGE_BYTES_DEFAULT)),
        ];
        Self(limits.map(|limit| limit.unwrap_or(u64::MAX)))
    }

    /// The total size of the disks that are counted.
    #[must_use]
    pub fn disk_bytes(self) -> u64 {
        self.0[3]
    }

    /// How many private networks are counted.
    #[must_use]
    pub fn private_networks(self) -> u64 {
        self.0[5]
    }

    /// How many images are counted.
    #[must_use]
    pub fn images(self) -> u64 {
        self.0[6]
    }

    /// The total size of the images and copies that are counted.
    #[must_use]
    pub fn image_bytes(self) -> u64 {
        self.0[7]
    }

    /// How many domains are counted.
    #[must_use]
    pub fn domains(self) -> u64 {
        self.0[0]
    }
}

impl From<Amounts> for Quota {
    fn from(amounts: Amounts) -> Self {
        let [domains, vcpus, memory_bytes, disk_bytes, rest @ ..] = amounts.0.map(Some);
        let [ipv4_addresses, private_networks, images, image_bytes] = rest;
        Self {
            domains,
            vcpus,
            memory_bytes,
            disk_bytes,
            ipv4_addresses,
            private_networks,
            images,
            image_bytes,
        }
    }
}

/// The size of a domain's disks, without installation media, UEFI variables and an attached backup.
#[must_use]
pub fn disk_bytes(domain: &DomainRecord) -> u64 {
    let disks = domain.spec.iter().flat_map(|spec| &spec.disks);
    let backup = || domain.id().backup_volume().name();
    let disks = disks.filter(|disk| !(disk.read_only && disk.volume == backup()));
    disks.filter(|disk| !disk.cdrom && !disk.uefi_variables).map(|disk| disk.size_bytes).sum()
}

/// The kinds of resources that have external ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Collection {
    Tenants,
    Plans,
    Domains,
    Volumes,
    Snapshots,
    Images,
    Networks,
    Nodes,
}

impl Collection {
    /// All collections.
    pub const ALL: [Self; 8] = [
        Self::Tenants,
        Self::Plans,
        Self::Domains,
        Self::Volumes,
        Self::Snapshots,
        Self::Images,
        Self::Networks,
        Self::Nodes,
    ];

    /// The prefix of the collection's resource names.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["tenants", "plans", "domains", "volumes", "snapshots", "images", "networks", "nodes"]
            [self as usize]
    }
}

impl Sales {
    /// The total resources of a tenant's domains, floating addresses, private networks, images and
    /// their copies.
    #[must_use]
    pub fn used_by(&self, tenant: &str) -> Amounts {
        self.used.get(tenant).copied().unwrap_or_default()
    }

    /// The next `count` ids of tenants, including those that exist only as a label.
    pub fn tenants_after(&self, after: &str, count: usize) -> impl Iterator<Item = String> + use<> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let rows = self.tenants.range::<str, _>(range).map(|(id, _)| id).take(count);
        let labels = self.used.range::<str, _>(range).map(|(id, _)| id).take(count);
        rows.chain(labels).cloned().collect::<BTreeSet<_>>().into_iter().take(count)
    }

    /// The number of domains on any version of `plans/{id}`.
    #[must_use]
    pub fn sold_of(&self, plan: &str) -> u64 {
        self.sold.get(plan).map_or(0, |sum| sum.domains())
    }

    /// The number of domains whose specification names `locations/{id}`.
    #[must_use]
    pub fn located_in(&self, location: &str) -> u64 {
        self.located.get(location).map_or(0, |sum| sum.domains())
    }

    /// The id of the node's location. A label that names no location has no effect.
    #[must_use]
    pub fn location_of<'a>(&self, node: &'a NodeRecord) -> Option<&'a str> {
        let id = node.labels.get(LOCATION_LABEL)?;
        self.locations.contains_key(id).then_some(id.as_str())
    }

    /// The plan version in the domain's contract.
    #[must_use]
    pub fn plan_of(&self, domain: &DomainRecord) -> Option<&Plan> {
        self.plan_in(domain.contract.as_ref()?)
    }

    /// The plan version that a contract names.
    #[must_use]
    pub fn plan_in(&self, contract: &Contract) -> Option<&Plan> {
        let row = self.plans.get(PlanId::in_name(&contract.plan)?)?;
        row.value.versions.iter().find(|plan| plan.version == contract.plan_version)
    }

    /// Terminated domains whose undo period has expired.
    pub fn due(&self, clock_ms: i64) -> impl Iterator<Item = &DomainId> {
        self.terminated.iter().take_while(move |(at, _)| *at <= clock_ms).map(|(_, id)| id)
    }

    /// Applies a change of a network's row. Only private networks have a tenant.
    pub(super) fn change_network(
        &mut self,
        before: Option<&NetworkRecord>,
        now: Option<&NetworkRecord>,
    ) {
        for (record, is_added) in [(before, false), (now, true)] {
            if let Some(network) = record.and_then(|record| record.network.as_ref()) {
                let tenant = TenantId::bare(&network.tenant);
                count(&mut self.used, tenant, Amounts::PRIVATE_NETWORK, is_added);
            }
        }
    }

    /// Adds a floating address to its tenant's total, or subtracts it.
    pub(super) fn count_floating_address(
        &mut self,
        record: &FloatingAddressRecord,
        is_added: bool,
    ) {
        if let Some(floating) = record.floating_address.as_ref().filter(|floating| !floating.ipv6) {
            let tenant = TenantId::bare(&floating.tenant);
            count(&mut self.used, tenant, Amounts::IPV4_ADDRESS, is_added);
        }
    }

    /// Adds an image to its owner's total, or subtracts it.
    pub(super) fn count_image(&mut self, image: &ImageRecord, is_added: bool) {
        let bytes =
            if image.allocated_bytes == 0 { image.size_bytes } else { image.allocated_bytes };
        count(&mut self.used, &image.owner, Amounts::image(bytes), is_added);
    }

    /// Adds a volume to a tenant's total, or subtracts it, if it is a copy of that tenant's ISO, or
    /// is the tenant's own and detached.
    pub(super) fn count_volume(&mut self, volume: &VolumeRecord, is_added: bool) {
        if let Some(owner) = volume.owner.as_ref().filter(|_| volume.domain.is_empty()) {
            count(&mut self.used, &owner.tenant, Amounts::disk(volume.size_bytes), is_added);
        }
        if !volume.image_owner.is_empty() {
            let amounts = Amounts::image_copy(volume.size_bytes);
            count(&mut self.used, &volume.image_owner, amounts, is_added);
        }
    }

    /// Applies a change of a domain's row.
    pub(super) fn change_domain(
        &mut self,
        before: Option<&DomainRecord>,
        now: Option<&DomainRecord>,
    ) {
        fn counted(domain: &DomainRecord) -> ([&str; 3], Amounts, i64) {
            let plan = domain.contract.as_ref().map_or("", |contract| &contract.plan);
            let location = domain.spec.as_ref().map_or("", |spec| &spec.location);
            let keys = [records::tenant_of(domain), plan, location];
            (keys, Amounts::of(domain), domain.delete_clock_ms)
        }
        if before.map(counted) == now.map(counted) {
            return;
        }
        for (domain, is_added) in [(before, false), (now, true)] {
            let Some(domain) = domain else { continue };
            let ([tenant, plan, location], amounts, delete_clock_ms) = counted(domain);
            count(&mut self.used, tenant, amounts, is_added);
            count(&mut self.sold, plan, amounts, is_added);
            count(&mut self.located, location, amounts, is_added);
            let due = (delete_clock_ms, domain.id());
            match is_added && delete_clock_ms != 0 {
                true => self.terminated.insert_mut(due),
                false => drop(self.terminated.remove_mut(&due)),
            }
        }
    }
}

fn count(
    sums: &mut RedBlackTreeMapSync<String, Amounts>,
    key: &str,
    amounts: Amounts,
    is_added: bool,
) {
    let combine = if is_added { u64::wrapping_add } else { u64::wrapping_sub };
    let stored = sums.get(key).copied().unwrap_or_default();
    let sum = Amounts(std::array::from_fn(|at| combine(stored.0[at], amounts.0[at])));
    match key.is_empty() || sum == Amounts::default() {
        true => drop(sums.remove_mut(key)),
        false => sums.insert_mut(key.to_owned(), sum),
    }
}

impl World {
    /// The id of the location in which automatic moves keep a domain: the one that it names, or else
    /// that of its node.
    #[must_use]
    pub fn location_of<'a>(&'a self, domain: &'a DomainRecord) -> Option<&'a str> {
        let named = domain.spec.as_ref().and_then(|spec| LocationId::in_name(&spec.location));
        let node = || self.nodes.get(&domain.node_id());
        named.or_else(|| self.sales.location_of(&node()?.value))
    }

    /// Finds a tenant's resource by external id. An empty `tenant` selects the provider's
    /// resources.
    #[must_use]
    pub fn find_external_id(
        &self,
        collection: Collection,
        tenant: &str,
        external_id: &str,
    ) -> Option<&str> {
        let from = (collection, SmolStr::new(external_id), SmolStr::default());
        let entries = self.sales.external_ids.range(from..);
        let same = entries.take_while(|entry| entry.0 == collection && entry.1 == external_id);
        same.map(|entry| entry.2.as_str()).find(|id| self.owner(collection, id) == tenant)
    }

    /// The id of a resource's tenant; empty if the provider owns it.
    #[must_use]
    pub fn owner(&self, collection: Collection, id: &str) -> &str {
        let domain = match collection {
            Collection::Domains => Some(id),
            Collection::Volumes => self.volumes.get(id).map(|row| row.value.domain.as_str()),
            Collection::Snapshots => self.snapshots.get(id).map(|row| row.value.domain.as_str()),
            _ => None,
        };
        let row = domain.and_then(|id| self.domains.get(&DomainId::trusted(id)));
        row.map_or("", |row| records::tenant_of(&row.value))
    }

    fn external_id(&self, collection: Collection, id: &str) -> Option<&str> {
        Some(match collection {
            Collection::Tenants => &self.sales.tenants.get(id)?.value.tenant.as_ref()?.external_id,
            Collection::Plans => &self.sales.plans.get(id)?.value.external_id,
            Collection::Domains => &self.domains.get(&DomainId::trusted(id))?.value.external_id,
            Collection::Volumes => &self.volumes.get(id)?.value.external_id,
            Collection::Snapshots => &self.snapshots.get(id)?.value.external_id,
            Collection::Images => &self.images.get(id)?.value.external_id,
            Collection::Networks => &self.networks.get(id)?.value.external_id,
            Collection::Nodes => &self.nodes.get(&NodeId::trusted(id))?.value.external_id,
        })
    }

    /// Replaces a resource's external id in the index. Call this before updating its row.
    pub(super) fn index_external_id(
        &mut self,
        collection: Collection,
        id: &str,
        next: Option<&String>,
    ) {
        let next = next.map_or("", String::as_str);
        if next.is_empty() && self.sales.external_ids.is_empty() {
            return;
        }
        let stored = SmolStr::new(self.external_id(collection, id).unwrap_or_default());
        if stored != next {
            self.sales.external_ids.remove_mut(&(collection, stored, id.into()));
            if !next.is_empty() {
                self.sales.external_ids.insert_mut((collection, next.into(), id.into()));
            }
        }
    }

    /// Indexes the external ids of all rows.
    pub(super) fn index_external_ids(&mut self) {
        fn ids<T>(rows: &Rows<String, T>) -> Vec<&str> {
            rows.keys().map(String::as_str).collect()
        }
        let mut index = RedBlackTreeSetSync::new_sync();
        for collection in Collection::ALL {
            let ids = match collection {
                Collection::Tenants => ids(&self.sales.tenants),
                Collection::Plans => ids(&self.sales.plans),
                Collection::Domains => self.domains.keys().map(DomainId::as_str).collect(),
                Collection::Volumes => ids(&self.volumes),
                Collection::Snapshots => ids(&self.snapshots),
                Collection::Images => ids(&self.images),
                Collection::Networks => ids(&self.networks),
                Collection::Nodes => self.nodes.keys().map(NodeId::as_str).collect(),
            };
            for id in ids {
                if let Some(external_id) =
                    self.external_id(collection, id).filter(|text| !text.is_empty())
                {
                    index.insert_mut((collection, external_id.into(), id.into()));
                }
            }
        }
        self.sales.external_ids = index;
    }
}
