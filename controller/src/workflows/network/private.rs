//! Private networks: each is a VXLAN segment for the domains of one tenant.

use drover_proto::v1::{Network, NetworkInterface, NodeState};
use drover_types::{ManagedBridge, PRIVATE_VNIS, Reason, Rejection};

use crate::model::{
    AgentFeature, DomainRecord, NetworkRecord, NodeRecord, Segment, World, tenant_name, tenant_of,
};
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

/// Checks that all nodes of a network's members can change its encryption now, and guards the members
/// against a migration.
///
/// Each node replaces its tunnel when it receives the change, and exchanges no frames with a node that
/// still has the other kind. The guests of a node that missed the change would be cut off.
pub(super) fn check_conversion(
    cx: &Context<'_>,
    stored: &Network,
    network: &Network,
) -> Result<Txn, Refusal> {
    let mut guards = Txn::new();
    if stored.encrypted == network.encrypted {
        return Ok(guards);
    }
    let members =
        cx.world.domains_in(network).into_iter().filter_map(|id| cx.world.domains.get(id));
    for row in members {
        guards = guards.unchanged(row);
        let nodes =
            row.value.migration.iter().flat_map(|m| [&m.from, &m.to]).chain([&row.value.node]);
        for node in nodes.filter_map(|id| cx.node(id)).map(|row| &row.value) {
            if let Some((reason, why)) = conversion_obstacle(cx, node, network) {
                let message = format!(
                    "{} has {} in {}, but {why}",
                    node.name(),
                    row.value.name(),
                    network.name
                );
                return Err(Refusal::precondition(node.name(), reason, message));
            }
        }
    }
    Ok(guards)
}

fn conversion_obstacle(
    cx: &Context<'_>,
    node: &NodeRecord,
    network: &Network,
) -> Option<(Reason, String)> {
    let is_connected = cx.observed.nodes.get(&node.id()).is_some_and(|seen| seen.connected);
    let has_key = node.tunnel.as_ref().is_some_and(|end| !end.wireguard_key.is_empty());
    let why = match node.state() {
        NodeState::Dead => return None,
        state if state != NodeState::Ready || !is_connected => {
            "is unreachable: try again when its agent is connected"
        }
        _ if !network.encrypted => return None,
        _ if !has_key => {
            "cannot use WireGuard: install the wireguard-tools package on a kernel with WireGuard and \
             restart its agent, or migrate the domain"
        }
        _ => return Some((Reason::AgentTooOld, AgentFeature::NetworkConversion.missing_on(node)?)),
    };
    Some((Reason::WrongState, why.to_owned()))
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
