//! The resources that a tenant has or can order, as one type.
//!
//! A resource's number is derived, so that existing rows have one too, and it reveals nothing about
//! other tenants' activity. Its upper 20 bits are a hash of the id, which narrows a search without
//! reading rows. The lower 32 are a hash of the id and its identity. Clients store numbers, so
//! the algorithm must never change.

use std::collections::BTreeMap;

use drover_proto::v1::{ResourceMetadata, ResourceReference};
use drover_types::{DomainId, LocationId, SshKeyId, TenantId};
use prost_types::Timestamp;

use super::accounts::{rows_of, tenant_in_id, volume_tenant};
use super::{
    DomainRecord, FloatingAddressRecord, ImageRecord, LocationRecord, NetworkRecord,
    PlacementGroupRecord, PlanRecord, SharedFirewallRecord, SshKeyRecord, VolumeRecord, World,
    image_names, tenant_of,
};
use crate::store::{Versioned, View};

pub(super) static NO_METADATA: ResourceMetadata = ResourceMetadata {
    display_name: String::new(),
    labels: BTreeMap::new(),
    description: String::new(),
    delete_protection: false,
    reinstall_protection: false,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResourceKind {
    Domain,
    Volume,
    Network,
    FloatingAddress,
    Image,
    SshKey,
    SharedFirewall,
    PlacementGroup,
    Plan,
    Location,
    Operation,
}

impl ResourceKind {
    /// Each kind with the prefix of its resource names, in the order of the variants.
    pub(crate) const ALL: [(Self, &str); 11] = [
        (Self::Domain, "domains"),
        (Self::Volume, "volumes"),
        (Self::Network, "networks"),
        (Self::FloatingAddress, "floatingAddresses"),
        (Self::Image, "images"),
        (Self::SshKey, "sshKeys"),
        (Self::SharedFirewall, "sharedFirewalls"),
        (Self::PlacementGroup, "placementGroups"),
        (Self::Plan, "plans"),
        (Self::Location, "locations"),
        (Self::Operation, "operations"),
    ];

    pub(crate) fn collection(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// The kind of a collection or a resource name.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let collection = name.split('/').next()?;
        Self::ALL.iter().find(|(_, known)| *known == collection).map(|(kind, _)| *kind)
    }
}

/// The row of a resource.
#[derive(Clone, Debug)]
pub(crate) enum ResourceRow<'a> {
    Domain(&'a Versioned<DomainRecord>),
    Volume(&'a Versioned<VolumeRecord>),
    Network(&'a Versioned<NetworkRecord>),
    FloatingAddress(&'a Versioned<FloatingAddressRecord>),
    Image(&'a Versioned<ImageRecord>),
    SshKey(Box<Versioned<SshKeyRecord>>),
    SharedFirewall(&'a Versioned<SharedFirewallRecord>),
    PlacementGroup(&'a Versioned<PlacementGroupRecord>),
    Plan(&'a Versioned<PlanRecord>),
    Location(&'a Versioned<LocationRecord>),
}

impl ResourceRow<'_> {
    pub(crate) fn key(&self) -> (ResourceKind, &str) {
        use ResourceKind as K;
        match self {
            Self::Domain(row) => (K::Domain, &row.value.id),
            Self::Volume(row) => (K::Volume, &row.value.id),
            Self::Network(row) => (K::Network, &row.value.id),
            Self::FloatingAddress(row) => (K::FloatingAddress, &row.value.id),
            Self::Image(row) => (K::Image, &row.value.id),
            Self::SshKey(row) => (K::SshKey, row.value.id.split_once('/').unwrap_or_default().1),
            Self::SharedFirewall(row) => (K::SharedFirewall, &row.value.id),
            Self::PlacementGroup(row) => (K::PlacementGroup, &row.value.id),
            Self::Plan(row) => (K::Plan, &row.value.id),
            Self::Location(row) => (K::Location, &row.value.id),
        }
    }

    pub(crate) fn name(&self) -> String {
        let (kind, id) = self.key();
        [kind.collection(), "/", id].concat()
    }

    pub(crate) fn create_time(&self) -> Option<Timestamp> {
        match self {
            Self::Domain(row) => row.value.create_time,
            Self::Volume(row) => row.value.create_time,
            Self::Network(row) => row.value.network.as_ref()?.create_time,
            Self::FloatingAddress(row) => row.value.floating_address.as_ref()?.create_time,
            Self::Image(row) => row.value.create_time,
            Self::SshKey(row) => row.value.ssh_key.as_ref()?.create_time,
            Self::SharedFirewall(row) => row.value.create_time,
            Self::PlacementGroup(row) => row.value.create_time,
            Self::Plan(row) => row.value.versions.first()?.create_time,
            Self::Location(row) => row.value.location.as_ref()?.create_time,
        }
    }

    pub(crate) fn number(&self) -> u64 {
        match self {
            Self::Domain(row) => return domain_number(&row.value),
            Self::FloatingAddress(row) if row.value.number != 0 => return row.value.number,
            _ => {}
        }
        dated_number(self.key().1, self.create_time())
    }

    pub(crate) fn reference(&self) -> ResourceReference {
        ResourceReference { name: self.name(), number: self.number() }
    }

    /// The id of its tenant; empty for the provider.
    pub(crate) fn tenant(&self) -> &str {
        let name = match self {
            Self::Domain(row) => return tenant_of(&row.value),
            Self::Volume(row) => return volume_tenant(&row.value),
            Self::Image(row) => return &row.value.owner,
            Self::SharedFirewall(_) | Self::PlacementGroup(_) => return tenant_in_id(self.key().1),
            Self::Network(row) => row.value.network.as_ref().map(|network| &network.tenant),
            Self::FloatingAddress(row) => row.value.floating_address.as_ref().map(|it| &it.tenant),
            Self::SshKey(row) => row.value.ssh_key.as_ref().map(|key| &key.tenant),
            Self::Plan(_) | Self::Location(_) => None,
        };
        name.map_or("", |name| TenantId::bare(name))
    }

    /// The metadata as it is stored, whose display name may be empty.
    pub(crate) fn metadata(&self) -> &ResourceMetadata {
        let stored = match self {
            Self::Domain(row) => row.value.metadata.as_deref(),
            Self::Volume(row) => row.value.owner.as_ref().and_then(|owner| owner.metadata.as_ref()),
            Self::Network(row) => row.value.metadata.as_ref(),
            Self::FloatingAddress(row) => row.value.metadata.as_ref(),
            Self::Image(row) => row.value.metadata.as_ref(),
            Self::SshKey(row) => row.value.metadata.as_ref(),
            Self::SharedFirewall(row) => row.value.metadata.as_ref(),
            Self::PlacementGroup(row) => row.value.metadata.as_ref(),
            Self::Plan(_) | Self::Location(_) => None,
        };
        stored.unwrap_or(&NO_METADATA)
    }

    pub(crate) fn display_name(&self) -> &str {
        let other = match self {
            Self::SshKey(row) => row.value.ssh_key.as_ref().map(|key| key.display_name.as_str()),
            Self::Image(row) => {
                let entry = row.value.version.as_ref().map(|version| version.entry.as_str());
                image_names::dotted(image_names::stable_id(&row.value)).or(entry)
            }
            _ => None,
        };
        let mut names = [self.metadata().display_name.as_str()].into_iter().chain(other);
        let id = self.key().1;
        let short = || id.strip_prefix(self.tenant())?.strip_prefix("--");
        names.find(|name| !name.is_empty()).or_else(short).unwrap_or(id)
    }
}

/// 64-bit FNV-1a, with a final step that mixes the last bytes into the upper bits.
fn hash(parts: &[&[u8]]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = parts.iter().copied().flatten().fold(0xcbf2_9ce4_8422_2325, step);
    (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn upper_bits(id: &str) -> u64 {
    (hash(&[id.as_bytes()]) >> 44).max(1)
}

/// The number of the resource with this id and identity.
pub(crate) fn number(id: &str, identity: &[u8]) -> u64 {
    upper_bits(id) << 32 | hash(&[id.as_bytes(), identity]) >> 32
}

pub(crate) fn domain_number(domain: &DomainRecord) -> u64 {
    number(&domain.id, domain.uid.as_bytes())
}

/// The serial number of a volume that prefers virtio-scsi. Hetzner's CSI driver mounts a disk only if
/// that is the volume's number.
pub(crate) fn scsi_serial(volume: &VolumeRecord) -> Option<String> {
    volume.owner.as_ref().filter(|owner| owner.prefer_scsi)?;
    Some(dated_number(&volume.id, volume.create_time).to_string())
}

fn dated_number(id: &str, create_time: Option<Timestamp>) -> u64 {
    number(id, &create_time.map_or(0, super::backups::unix_ms).to_be_bytes())
}

impl World {
    /// The resource with this id, whoever owns it. SSH keys and operations are not in the world.
    pub(crate) fn resource(&self, kind: ResourceKind, id: &str) -> Option<ResourceRow<'_>> {
        use {ResourceKind as K, ResourceRow as R};
        match kind {
            K::Domain => self.domains.get(&DomainId::trusted(id)).map(R::Domain),
            K::Volume => self.volumes.get(id).map(R::Volume),
            K::Network => self.networks.get(id).map(R::Network),
            K::FloatingAddress => self.floating_addresses.get(id).map(R::FloatingAddress),
            K::Image => self.images.get(id).map(R::Image),
            K::SharedFirewall => self.accounts.firewalls.get(id).map(R::SharedFirewall),
            K::PlacementGroup => self.accounts.groups.get(id).map(R::PlacementGroup),
            K::Plan => self.sales.plans.get(id).map(R::Plan),
            K::Location => self.sales.locations.get(id).map(R::Location),
            K::SshKey | K::Operation => None,
        }
    }

    /// The id of the resource's location.
    pub(crate) fn location<'a>(&'a self, row: &ResourceRow<'a>) -> Option<&'a str> {
        let of = |holder: Option<ResourceRow<'a>>| self.location(&holder?);
        match row {
            ResourceRow::Domain(row) => self.location_of(&row.value),
            ResourceRow::Volume(row) => of(self.resource(ResourceKind::Domain, &row.value.domain))
                .or_else(|| self.sales.location_of(&self.nodes.get(&row.value.node_id())?.value)),
            ResourceRow::FloatingAddress(row) => LocationId::in_name(&row.value.location)
                .or_else(|| of(self.named(&row.value.floating_address.as_ref()?.domain))),
            _ => None,
        }
    }

    /// Like [`World::resource`], for a resource name.
    pub(crate) fn named(&self, name: &str) -> Option<ResourceRow<'_>> {
        self.resource(ResourceKind::of(name)?, name.split_once('/')?.1)
    }

    /// The resource with this name, if the tenant owns it.
    pub(crate) fn own(&self, view: &View, tenant: &str, name: &str) -> Option<ResourceRow<'_>> {
        let row = match SshKeyId::in_name(name) {
            Some(id) => ResourceRow::SshKey(Box::new(view.get(&format!("{tenant}/{id}"))?)),
            None => self.named(name)?,
        };
        (!tenant.is_empty() && row.tenant() == tenant).then_some(row)
    }

    /// All resources of one kind that the tenant owns.
    pub(crate) fn all_own(
        &self,
        view: &View,
        tenant: &str,
        kind: ResourceKind,
    ) -> Vec<ResourceRow<'_>> {
        use {ResourceKind as K, ResourceRow as R};
        let by_ids = |ids: &[String]| ids.iter().filter_map(|id| self.resource(kind, id)).collect();
        match kind {
            K::Domain => self.domains_of(tenant).map(R::Domain).collect(),
            K::Volume => by_ids(self.accounts.volumes.slice(tenant)),
            K::Network => by_ids(self.accounts.networks.slice(tenant)),
            K::Image => by_ids(self.accounts.images.slice(tenant)),
            K::FloatingAddress => by_ids(self.floating.by_tenant.slice(&TenantId::name_of(tenant))),
            K::SshKey => {
                let rows = view.list(&format!("{tenant}/"), "", usize::MAX);
                rows.into_iter().map(|row| R::SshKey(Box::new(row))).collect()
            }
            K::SharedFirewall => rows_of(&self.accounts.firewalls, tenant)
                .into_iter()
                .map(R::SharedFirewall)
                .collect(),
            K::PlacementGroup => {
                rows_of(&self.accounts.groups, tenant).into_iter().map(R::PlacementGroup).collect()
            }
            K::Plan | K::Location | K::Operation => Vec::new(),
        }
    }

    /// The tenant's domain with this number.
    pub(crate) fn numbered_domain(&self, tenant: &str, number: u64) -> Option<ResourceRow<'_>> {
        let ids =
            self.domain_ids_of(tenant).iter().filter(|id| upper_bits(id.as_str()) == number >> 32);
        let mut rows = ids.filter_map(|id| self.domains.get(id)).map(ResourceRow::Domain);
        rows.find(|row| row.number() == number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_never_change_and_differ_for_a_reused_name() {
        assert_eq!(number("web", b"first"), 2_675_486_863_302_722);
        assert_ne!(number("web", b"second"), number("web", b"first"));
        assert!(ResourceKind::ALL.iter().all(|(kind, name)| kind.collection() == *name));
    }
}
