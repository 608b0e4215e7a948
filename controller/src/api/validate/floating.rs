//! Validates floating addresses.

use drover_proto::v1::FloatingAddress;
use drover_types::{FloatingAddressId, HostName, InterfaceAddress};

use super::super::errors::{excerpt, invalid};
use super::{at, maybe_domain, network_id, tenant_id};
use crate::workflows::Refusal;
use crate::workflows::network::floating::Change;

/// Parses `floatingAddresses/{id}`.
pub(in crate::api) fn floating_address_id(
    field: &str,
    name: &str,
) -> Result<FloatingAddressId, Refusal> {
    FloatingAddressId::from_name(name).map_err(at(field))
}

/// A new floating address, checked and in its canonical form.
pub(in crate::api) fn floating_address(given: FloatingAddress) -> Result<FloatingAddress, Refusal> {
    network_id("floating_address.network", &given.network)?;
    if !given.tenant.is_empty() {
        tenant_id("floating_address.tenant", &given.tenant)?;
    }
    if !given.address.is_empty() {
        let address: InterfaceAddress =
            given.address.parse().map_err(at("floating_address.address"))?;
        if given.ipv6 && address.is_ipv4() {
            return Err(invalid("floating_address.ipv6", "true", "false with an IPv4 address"));
        }
    }
    Ok(FloatingAddress { domain: domain(&given)?, reverse_dns: reverse_dns(&given)?, ..given })
}

/// The fields of `given` that `paths` names.
pub(in crate::api) fn floating_change(
    given: &FloatingAddress,
    paths: &[String],
) -> Result<Change, Refusal> {
    const PATHS: [&str; 3] = ["domain", "reverse_dns", "delete_with_domain"];
    if paths.is_empty() || paths.iter().any(|path| !PATHS.contains(&path.as_str())) {
        return Err(invalid(
            "update_mask",
            &excerpt(&paths.join(",")),
            &format!("one or more of {}", PATHS.join(", ")),
        ));
    }
    let has = |field: &str| paths.iter().any(|path| path == field);
    Ok(Change {
        domain: has("domain").then(|| domain(given)).transpose()?,
        reverse_dns: has("reverse_dns").then(|| reverse_dns(given)).transpose()?,
        delete_with_domain: has("delete_with_domain").then_some(given.delete_with_domain),
    })
}

fn domain(given: &FloatingAddress) -> Result<String, Refusal> {
    Ok(maybe_domain("floating_address.domain", &given.domain)?
        .map(|id| id.name())
        .unwrap_or_default())
}

fn reverse_dns(given: &FloatingAddress) -> Result<String, Refusal> {
    match given.reverse_dns.trim() {
        "" => Ok(String::new()),
        name => Ok(HostName::parse(name).map_err(at("floating_address.reverse_dns"))?.to_string()),
    }
}
