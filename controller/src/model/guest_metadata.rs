//! The content of the metadata service, which the agents serve to tenants' guests.

use std::net::Ipv4Addr;

use drover_proto::agent::v1::{GuestMetadata, GuestNetwork};
use drover_proto::v1::NetworkInterface;
use drover_types::{ManagedBridge, NetworkId};

use super::removed_interfaces::machine_index;
use super::{
    DomainRecord, ResourceKind, ResourceRow, SettingsRecord, World, nat, provider_addresses,
    tenant_of,
};

/// The address that is fixed in hcloud-go, and so in the CSI driver and the cloud controller manager.
const DEFAULT_ADDRESS: &str = "169.254.169.254";

/// The address of the service, if it is enabled.
pub(super) fn address_in(record: &SettingsRecord) -> Option<String> {
    let service = record.settings.as_ref()?.metadata_service.as_ref().filter(|it| it.enabled)?;
    Some(if service.address.is_empty() { DEFAULT_ADDRESS } else { &service.address }.to_owned())
}

impl World {
    /// The content of the domain's metadata service, if it has one.
    pub(crate) fn guest_metadata(&self, domain: &DomainRecord) -> Option<GuestMetadata> {
        let address = self.metadata_address.as_ref().filter(|_| !tenant_of(domain).is_empty())?;
        let (row, spec) = (self.resource(ResourceKind::Domain, &domain.id)?, domain.spec.as_ref()?);
        let host_name = spec.cloud_init.as_ref().map(|seed| seed.host_name.as_str());
        let host_name = host_name.filter(|name| !name.is_empty());
        // The compatible API shows a domain on a node without a location in the first one.
        let first = self.sales.locations.keys().next().map(String::as_str);
        let own = provider_addresses(domain).find(|address| address.parse::<Ipv4Addr>().is_ok());
        let public_ipv4 = nat::range_of(spec).map(|range| &range.address).or(own);
        let networks = spec.interfaces.iter().zip(0..);
        let networks = networks
            .filter_map(|(nic, index)| self.guest_network(nic, machine_index(domain, index)));
        Some(GuestMetadata {
            address: address.clone(),
            number: row.number(),
            host_name: host_name.unwrap_or_else(|| row.display_name()).to_owned(),
            location: self.location_of(domain).or(first).unwrap_or_default().to_owned(),
            public_ipv4: public_ipv4.cloned().unwrap_or_default(),
            private_networks: networks.collect(),
        })
    }

    fn guest_network(&self, nic: &NetworkInterface, interface: u32) -> Option<GuestNetwork> {
        let id =
            NetworkId::in_name(&nic.network).filter(|_| ManagedBridge::is_private(&nic.bridge));
        let stored = self.networks.get(id?)?;
        let (row, network) = (ResourceRow::Network(stored), stored.value.network.as_ref()?);
        // Clients expect a gateway. Like the compatible API, name the subnet's first address.
        let first: Ipv4Addr = network.subnet.split('/').next()?.parse().ok()?;
        let gateway = match network.gateway.as_str() {
            "" => Ipv4Addr::from_bits(first.to_bits() | 1).to_string(),
            gateway => gateway.to_owned(),
        };
        Some(GuestNetwork {
            interface,
            number: row.number(),
            display_name: row.display_name().to_owned(),
            subnet: network.subnet.clone(),
            gateway,
        })
    }
}
