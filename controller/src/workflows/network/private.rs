//! Private networks: each is a VXLAN segment for the domains of one tenant.

use drover_proto::v1::{Network, NetworkInterface};
use drover_types::{ManagedBridge, PRIVATE_VNIS, Rejection};

use crate::model::{DomainRecord, NetworkRecord, Segment, World, tenant_name, tenant_of};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::Refusal;

/// A bridge name with an unused VNI. It is random, so that a network that a cluster restore has
/// forgotten is unlikely to share its VNI with a later one.
pub(super) fn new_bridge(cx: &Context<'_>) -> String {
    loop {
        let uuid: uuid::Uuid = cx.ids.uuid().parse().unwrap_or_default();
        let [.., a, b, c] = uuid.into_bytes();
        let vni = u32::from_be_bytes([0, a, b, c]);
        let bridge = ManagedBridge::Private(vni).to_string();
        let segment = Segment { bridge: &bridge, vlan: 0 };
        if PRIVATE_VNIS.contains(&vni) && !cx.world.addresses.is_segment_known(segment) {
            return bridge;
        }
    }
}

/// Only its owner's domains may be in a private network. An interface cannot be removed, so such a
/// domain cannot move to another tenant.
pub(super) fn check_members(
    world: &World,
    before: Option<&DomainRecord>,
    now: &DomainRecord,
) -> Result<(), Refusal> {
    let keeps_tenant = before.is_none_or(|before| tenant_of(before) == tenant_of(now));
    let known = before.filter(|_| keeps_tenant).map_or(0, |before| interfaces(before).len());
    for (index, nic) in interfaces(now).iter().enumerate().skip(known) {
        let is_own = |network: &Network| network.tenant == tenant_name(now);
        if !ManagedBridge::is_private(&nic.bridge)
            || world.network(&nic.network).is_some_and(is_own)
        {
            continue;
        }
        if !keeps_tenant {
            let expected = format!(
                "the current tenant, because the domain has an interface in the private {}",
                nic.network
            );
            return Err(Rejection::new(tenant_of(now), expected).at("domain.spec.labels").into());
        }
        let field = match before {
            Some(_) => "interface.network".to_owned(),
            None => format!("domain.spec.interfaces[{index}].network"),
        };
        let expected = "a network that is not private, or that has the same tenant as the domain";
        return Err(Rejection::new(&nic.network, expected).at(field).into());
    }
    Ok(())
}

fn interfaces(domain: &DomainRecord) -> &[NetworkInterface] {
    domain.spec.as_ref().map_or(&[], |spec| &spec.interfaces)
}

/// Deletes the networks of `tenants/{id}`, which has no domains. They must not pass to a later tenant
/// with the same id.
pub(crate) fn delete_all(world: &World, txn: Txn, tenant: &str) -> Txn {
    let is_own = |record: &NetworkRecord| {
        record.network.as_ref().is_some_and(|network| network.tenant == tenant)
    };
    let rows = world.networks.values().filter(|row| is_own(&row.value));
    rows.fold(txn, |txn, row| txn.unchanged(row).delete::<NetworkRecord>(row.value.id.clone()))
}
