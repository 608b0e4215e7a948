//! The limits of a tenant's token in calls about networks and floating addresses.
//!
//! Decisions need the provider's networks, so a tenant's [`World`] has all of them. These checks
//! therefore make other tenants' resources look absent. They accept every other caller.

use std::ops::RangeInclusive;

use drover_proto::v1::{DomainState, FloatingAddress, Network, NetworkInterface, NetworkMode};
use drover_types::{FloatingAddressId, NetworkId, Subnet, TenantId};

use super::tenancy::{SEPARATOR, whole_tenant};
use crate::api::errors::invalid;
use crate::api::validate;
use crate::model::{DomainRecord, World, is_part_of_domain, private_mtu};
use crate::workflows::network::floating::primary;
use crate::workflows::{Refusal, check_in_service};

/// The floating addresses up to which a tenant allocates those that no quota limits. Without a limit,
/// one tenant could empty a network.
const FLOATING_MAX: usize = 16;

/// The caller's `tenants/{id}`.
fn owner() -> Result<Option<String>, Refusal> {
    Ok(whole_tenant()?.map(|id| TenantId::name_of(&id)))
}

pub(super) fn forbid(field: &str, is_set: bool) -> Result<(), Refusal> {
    let message = "only the provider may set this field: omit it".into();
    if is_set { Err(Refusal::Forbidden { field: field.into(), message }) } else { Ok(()) }
}

/// A new name must be in the tenant's namespace: a conflict would reveal another tenant's resource.
pub(super) fn check_namespace(field: &str, name: &str, tenant: &str) -> Result<(), Refusal> {
    let (collection, id) = name.split_once('/').unwrap_or_default();
    let prefix = format!("{tenant}{SEPARATOR}");
    if id.starts_with(&prefix) {
        return Ok(());
    }
    let expected = format!("{collection}/{prefix}… (a tenant's names start with the tenant id)");
    Err(invalid(field, name, &expected))
}

/// Makes the caller the owner of a new resource.
fn claim(field: &str, name: &str, tenant: &mut String, own: String) -> Result<(), Refusal> {
    check_namespace(&format!("{field}.name"), name, TenantId::bare(&own))?;
    forbid(&format!("{field}.tenant"), !tenant.is_empty() && *tenant != own)?;
    *tenant = own;
    Ok(())
}

/// Checks a request for a new network, and sets its tenant.
pub(in crate::api) fn claim_network(given: &mut Network) -> Result<(), Refusal> {
    let Some(own) = owner()? else { return Ok(()) };
    if given.mode() != NetworkMode::Private {
        let message = "a tenant may create only PRIVATE networks".into();
        return Err(Refusal::Forbidden { field: "network.mode".into(), message });
    }
    forbid("network.node_labels", !given.node_labels.is_empty())?;
    forbid("network.provider_rules", given.provider_rules.is_some())?;
    forbid("network.external_id", !given.external_id.is_empty())?;
    claim("network", &given.name, &mut given.tenant, own)
}

/// Checks the validated settings that a call changes. `stored` is empty for a new network.
pub(in crate::api) fn check_settings(stored: &Network, next: &Network) -> Result<(), Refusal> {
    if owner()?.is_none() {
        return Ok(());
    }
    // Only the provider knows whether the underlay carries more.
    let mtu_max = private_mtu(next.encrypted).max(stored.mtu);
    if next.mtu > mtu_max {
        return Err(invalid("network.mtu", &next.mtu.to_string(), &format!("at most {mtu_max}")));
    }
    for (field, stored, next) in [
        ("network.subnet", &stored.subnet, &next.subnet),
        ("network.ipv6_subnet", &stored.ipv6_subnet, &next.ipv6_subnet),
    ] {
        if stored != next && !next.parse().is_ok_and(is_private) {
            let expected = "a subnet of 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 or fc00::/7";
            return Err(invalid(field, next, expected));
        }
    }
    Ok(())
}

/// Rejects the paths of fields that tenants cannot read, whatever their values.
pub(in crate::api) fn check_paths(paths: &[String]) -> Result<(), Refusal> {
    let is_tenant = owner()?.is_some();
    ["node_labels", "provider_rules"].iter().try_for_each(|hidden| {
        forbid(&format!("network.{hidden}"), is_tenant && paths.iter().any(|path| path == hidden))
    })
}

/// RFC 1918 and RFC 4193.
fn is_private(subnet: Subnet) -> bool {
    let numbers = subnet.addresses();
    let includes =
        |all: RangeInclusive<u128>| all.contains(numbers.start()) && all.contains(numbers.end());
    let blocks = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"].into_iter().flat_map(str::parse);
    blocks
        .map(Subnet::addresses)
        .chain(std::iter::once((0xfc << 120)..=(0xfe << 120) - 1))
        .any(includes)
}

/// A tenant's token finds only the tenant's own networks.
pub(in crate::api) fn check_network(world: &World, id: &NetworkId) -> Result<(), Refusal> {
    check_owner(world.network(&id.name()).map(|network| &network.tenant), id.name())
}

/// A tenant's token finds only the tenant's own floating addresses.
pub(in crate::api) fn check_floating(world: &World, id: &FloatingAddressId) -> Result<(), Refusal> {
    let floating = world
        .floating_addresses
        .get(id.as_str())
        .and_then(|row| row.value.floating_address.as_ref());
    check_owner(floating.map(|floating| &floating.tenant), id.name())
}

fn check_owner(tenant: Option<&String>, name: String) -> Result<(), Refusal> {
    match owner()? {
        Some(own) if tenant != Some(&own) => Err(Refusal::NotFound { name }),
        _ => Ok(()),
    }
}

/// A tenant adds interfaces only in its own networks. A conflict of MAC addresses would reveal another
/// tenant's domain.
pub(in crate::api) fn check_interface(
    world: &World,
    nic: &NetworkInterface,
) -> Result<(), Refusal> {
    if owner()?.is_none() {
        return Ok(());
    }
    forbid("interface.mac", !nic.mac.is_empty())?;
    forbid("interface.bridge", !nic.bridge.is_empty())?;
    forbid("interface.pci_bus", nic.pci_bus != 0)?;
    check_network(world, &validate::network_id("interface.network", &nic.network)?)
}

/// A tenant removes only the interfaces that it could add.
pub(in crate::api) fn check_removal(
    world: &World,
    id: &drover_types::DomainId,
    mac: drover_types::MacAddress,
) -> Result<(), Refusal> {
    let specs = world.domains.get(id).into_iter().flat_map(|row| &row.value.spec);
    let nic = specs.flat_map(|spec| &spec.interfaces).find(|nic| nic.mac.parse() == Ok(mac));
    if owner()?.is_none()
        || nic.is_none_or(|nic| {
            drover_types::ManagedBridge::is_private(&nic.bridge)
                && world.network(&nic.network).is_some_and(|it| !it.tenant.is_empty())
        })
    {
        return Ok(());
    }
    let message = "only the provider may remove an interface outside your private networks".into();
    Err(Refusal::Forbidden { field: "mac".into(), message })
}

/// Checks a request for a new floating address, and sets its tenant.
pub(in crate::api) fn claim_floating(given: &mut FloatingAddress) -> Result<(), Refusal> {
    let Some(own) = owner()? else { return Ok(()) };
    forbid("floating_address.address", !given.address.is_empty() && !given.primary)?;
    claim("floating_address", &given.name, &mut given.tenant, own)
}

/// A tenant allocates only from networks in which it has a domain in service, or could order one.
/// `world` is the caller's part.
pub(in crate::api) fn check_allocation(
    world: &World,
    given: &FloatingAddress,
    is_orderable: bool,
) -> Result<(), Refusal> {
    let Some(id) = whole_tenant()? else { return Ok(()) };
    // A request for another address than the domain's would reveal its holder, or take a reserved one.
    let is_chosen = !given.address.is_empty() && primary::kept_from(world, given).is_none();
    if is_chosen {
        let message = "a tenant can give only a public address of the named domain".into();
        return Err(Refusal::Forbidden { field: "floating_address.address".into(), message });
    }
    let is_inside = |domain: &&DomainRecord| {
        let mut nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
        domain.state() != DomainState::Deleting
            && nics.any(|nic| {
                nic.network == given.network
                    || nic.from_other_networks.iter().any(|other| other.network == given.network)
            })
    };
    let inside = world.domains.values().map(|row| &row.value).filter(is_inside);
    let expected = "a network in which one of the tenant's domains has an address";
    let entitled =
        inside.map(check_in_service).chain(is_orderable.then_some(Ok(()))).reduce(Result::or);
    entitled
        .unwrap_or_else(|| Err(invalid("floating_address.network", &given.network, expected)))?;
    let quota = world
        .sales
        .tenants
        .get(&id)
        .and_then(|row| row.value.tenant.as_ref()?.quota?.ipv4_addresses);
    let counted =
        world.floating_addresses_owned_by(&given.tenant).filter(|it| !is_part_of_domain(it));
    if (given.ipv6 || quota.is_none()) && counted.count() >= FLOATING_MAX {
        let message = format!(
            "{} has {FLOATING_MAX} or more floating addresses: ask the provider for another",
            given.tenant
        );
        return Err(Refusal::Quota { subject: given.tenant.clone(), message });
    }
    Ok(())
}
