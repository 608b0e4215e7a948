//! Validates the settings that depend on a network's mode, and fills in their defaults.

use std::ops::RangeInclusive;

use drover_proto::v1::{Network, NetworkMode, Routing, Upstream};
use drover_types::ROUTED_IPV6_GATEWAY;

use super::super::errors::{excerpt, invalid};
use super::domain::policy;
use super::{maybe_node, tenant_id};
use crate::model::{CLUSTER_KEY, ClusterRecord};
use crate::model::{network_pools, private_mtu};
use crate::store::View;
use crate::workflows::Refusal;

const PREFIX_LENGTHS: RangeInclusive<u32> = 48..=128;
/// The smallest prefix that supports stateless address autoconfiguration.
const PREFIX_LENGTH_DEFAULT: u32 = 64;
const FORWARD_SECONDS: RangeInclusive<u32> = 1..=3600;
const FORWARD_SECONDS_DEFAULT: u32 = 30;
/// Most guests behind NAT are always reached through a tunnel, which takes up to 70 of 1500 bytes.
const NAT_MTU_DEFAULT: u32 = 1430;

/// Encrypts a new private network, unless the request or the cluster's policy turns that off.
pub(in crate::api) fn default_encryption(
    view: &View,
    network: &mut Network,
    is_unencrypted: bool,
) -> Result<(), Refusal> {
    let is_private = network.mode() == NetworkMode::Private;
    if is_unencrypted && (network.encrypted || !is_private) {
        let expected = "false, unless the network is PRIVATE and `network.encrypted` is not set";
        return Err(invalid("unencrypted", "true", expected));
    }
    let cluster = view.get::<ClusterRecord>(CLUSTER_KEY);
    let is_default = cluster.and_then(|row| row.value.policy?.encrypt_private_networks);
    network.encrypted |= is_private && !is_unencrypted && is_default.unwrap_or(true);
    Ok(())
}

/// Rejects the fields of other modes. BRIDGED becomes unspecified, which older controllers can store.
pub(super) fn settings(mut network: Network) -> Result<Network, Refusal> {
    use NetworkMode::{Bridged, Private, Routed};
    policy::<NetworkMode>("network.mode", network.mode)?;
    let mode = match network.mode() {
        NetworkMode::Unspecified => Bridged,
        mode => mode,
    };
    for (field, is_set, only) in [
        ("bridge", !network.bridge.is_empty(), Bridged),
        ("vlan", network.vlan != 0, Bridged),
        ("macs", !network.macs.is_empty(), Bridged),
        ("routing", network.routing.is_some(), Routed),
        ("nat", network.nat.is_some(), Routed),
        ("tenant", !network.tenant.is_empty(), Private),
        ("encrypted", network.encrypted, Private),
        ("allow_any_source", network.allow_any_source, Private),
        ("routes", !network.routes.is_empty(), Private),
    ] {
        if is_set && mode != only {
            let [mode, only] =
                [mode, only].map(|mode| mode.as_str_name().trim_start_matches("NETWORK_MODE_"));
            let expected =
                format!("no value in a {mode} network: this is a setting of {only} ones");
            return Err(invalid(&format!("network.{field}"), "a value", &expected));
        }
    }
    for (field, gateway) in [("gateway", &network.gateway), ("ipv6_gateway", &network.ipv6_gateway)]
    {
        if mode == Private && !gateway.is_empty() {
            let expected =
                "none: a PRIVATE network has no router, and guests keep their default route";
            return Err(invalid(&format!("network.{field}"), gateway, expected));
        }
    }
    match mode {
        Routed => {
            if network.nat.is_some() && network.mtu == 0 {
                network.mtu = NAT_MTU_DEFAULT;
            }
            network.routing =
                Some(routing(network.routing.unwrap_or_default(), network.nat.is_some())?)
        }
        Private if network.mtu == 0 => network.mtu = private_mtu(network.encrypted),
        Private => {}
        Bridged | NetworkMode::Unspecified => network.set_mode(NetworkMode::Unspecified),
    }
    if !network.tenant.is_empty() {
        tenant_id("network.tenant", &network.tenant)?;
    }
    Ok(network)
}

fn routing(given: Routing, has_nat: bool) -> Result<Routing, Refusal> {
    const NODE: &str = "network.routing.node";
    policy::<Upstream>("network.routing.upstream", given.upstream)?;
    let upstream = match given.upstream() {
        Upstream::Unspecified => Upstream::Static,
        upstream => upstream,
    };
    match (upstream, maybe_node(NODE, &given.node)?) {
        (Upstream::Static, None) => {
            return Err(invalid(
                NODE,
                "",
                "nodes/{id}: the node to which a STATIC upstream routes the subnets",
            ));
        }
        (Upstream::Bgp | Upstream::OnLink, Some(_)) if !has_nat => {
            return Err(invalid(
                NODE,
                &excerpt(&given.node),
                "an empty value, unless the upstream is STATIC or FAILOVER, or the network has NAT",
            ));
        }
        _ => {}
    }
    if given.allow_forwarding && upstream != Upstream::Static {
        let expected = "false, unless the upstream is STATIC: the others always forward";
        return Err(invalid("network.routing.allow_forwarding", "true", expected));
    }
    let ipv6_prefix_length = match upstream {
        // Proxy NDP answers for single addresses.
        Upstream::OnLink => {
            number("routing.ipv6_prefix_length", given.ipv6_prefix_length, 128, 128..=128)
        }
        _ => number(
            "routing.ipv6_prefix_length",
            given.ipv6_prefix_length,
            PREFIX_LENGTH_DEFAULT,
            PREFIX_LENGTHS,
        ),
    }?;
    Ok(Routing {
        upstream: upstream.into(),
        node: given.node,
        allow_forwarding: given.allow_forwarding,
        ipv6_prefix_length,
        forward_seconds: number(
            "routing.forward_seconds",
            given.forward_seconds,
            FORWARD_SECONDS_DEFAULT,
            FORWARD_SECONDS,
        )?,
        ..Routing::default()
    })
}

/// A number of the network, or its default for 0.
pub(super) fn number(
    field: &str,
    given: u32,
    default: u32,
    accepted: RangeInclusive<u32>,
) -> Result<u32, Refusal> {
    let expected = match (given, accepted.start(), accepted.end()) {
        (0, ..) => return Ok(default),
        _ if accepted.contains(&given) => return Ok(given),
        (_, least, most) if least == most => format!("{least} with this upstream"),
        (_, least, most) => format!("{least} to {most}, or 0 for {default}"),
    };
    Err(invalid(&format!("network.{field}"), &given.to_string(), &expected))
}

/// A routed network's IPv6 ranges must hold a whole prefix, and its gateway is fixed.
pub(super) fn check_routed_ipv6(network: &Network) -> Result<(), Refusal> {
    let pool = network_pools(network).into_iter().find(|pool| !pool.is_ipv4());
    let Some((routing, pool)) = network.routing.as_ref().zip(pool) else { return Ok(()) };
    if network.ipv6_gateway != ROUTED_IPV6_GATEWAY.to_string() {
        let expected = format!("{ROUTED_IPV6_GATEWAY} or an empty value in a ROUTED network");
        return Err(invalid("network.ipv6_gateway", &network.ipv6_gateway, &expected));
    }
    let (subnet, length) = (pool.pool.subnet(), routing.ipv6_prefix_length);
    if length < subnet.prefix_length().into() {
        let expected =
            format!("{} to 128, so that {subnet} holds a prefix", subnet.prefix_length());
        return Err(invalid("network.routing.ipv6_prefix_length", &length.to_string(), &expected));
    }
    if pool.ranges.is_empty() {
        let expected = format!("IPv6 ranges that include a whole /{length}");
        return Err(invalid("network.ranges", &excerpt(&network.ranges.join(",")), &expected));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{network, network_update};
    use super::*;

    fn routed(edit: impl FnOnce(&mut Routing)) -> Network {
        let mut routing = Routing { upstream: Upstream::Bgp.into(), ..Routing::default() };
        edit(&mut routing);
        Network {
            mode: NetworkMode::Routed.into(),
            subnet: "192.0.2.7/32".into(),
            ipv6_subnet: "2001:db8::/48".into(),
            routing: Some(routing),
            ..Network::default()
        }
    }

    fn with_mode(mode: NetworkMode) -> Network {
        Network { mode: mode.into(), subnet: "10.0.0.0/24".into(), ..Network::default() }
    }

    #[test]
    fn defaults_are_stored_and_output_fields_are_not() {
        let stored = network(Some(&routed(|routing| routing.hook_error = "x".into()))).unwrap();
        let expected =
            routed(|routing| (routing.ipv6_prefix_length, routing.forward_seconds) = (64, 30));
        assert_eq!(
            stored,
            Network { gateway: "169.254.0.1".into(), ipv6_gateway: "fe80::1".into(), ..expected }
        );
        let on_link = network(Some(&routed(|routing| routing.set_upstream(Upstream::OnLink))));
        assert_eq!(on_link.unwrap().routing.unwrap().ipv6_prefix_length, 128);
        for (encrypted, mtu) in [(false, 1450), (true, 1370)] {
            let private = Network { encrypted, ..with_mode(NetworkMode::Private) };
            assert_eq!(network(Some(&private)).unwrap().mtu, mtu);
        }
        assert_eq!(
            network(Some(&with_mode(NetworkMode::Bridged))),
            Ok(with_mode(NetworkMode::Unspecified))
        );
    }

    #[test]
    fn each_refusal_names_its_field() {
        let (bridged, bgp) = (with_mode(NetworkMode::Bridged), routed(|_| ()));
        let on_link = |routing: &mut Routing| {
            (routing.upstream, routing.ipv6_prefix_length) = (Upstream::OnLink.into(), 64)
        };
        for (wrong, field) in [
            (Network { mode: 9, ..bridged.clone() }, "mode"),
            (Network { bridge: "dvrouted".into(), ..bridged.clone() }, "bridge"),
            (Network { bridge: "dvp7".into(), ..bridged.clone() }, "bridge"),
            (Network { encrypted: true, ..bridged.clone() }, "encrypted"),
            (Network { routing: Some(Routing::default()), ..bridged }, "routing"),
            (Network { vlan: 7, ..with_mode(NetworkMode::Private) }, "vlan"),
            (Network { tenant: "acme".into(), ..with_mode(NetworkMode::Private) }, "tenant"),
            (Network { allow_any_source: true, ..bgp.clone() }, "allow_any_source"),
            (Network { ipv6_gateway: "2001:db8::1".into(), ..bgp.clone() }, "ipv6_gateway"),
            (
                Network { ipv6_subnet: "2001:db8::/80".into(), ..bgp.clone() },
                "routing.ipv6_prefix_length",
            ),
            (Network { ranges: vec!["2001:db8:0:1::/65".into()], ..bgp }, "ranges"),
            (with_mode(NetworkMode::Routed), "routing.node"),
            (routed(|routing| routing.node = "nodes/a".into()), "routing.node"),
            (routed(|routing| routing.upstream = 9), "routing.upstream"),
            (routed(|routing| routing.allow_forwarding = true), "routing.allow_forwarding"),
            (routed(|routing| routing.forward_seconds = 3601), "routing.forward_seconds"),
            (routed(|routing| routing.ipv6_prefix_length = 47), "routing.ipv6_prefix_length"),
            (routed(on_link), "routing.ipv6_prefix_length"),
        ] {
            let refused = network(Some(&wrong)).unwrap_err().to_string();
            assert!(refused.starts_with(&format!("network.{field}: ")), "{field}: {refused}");
        }
    }

    #[test]
    fn an_update_keeps_the_bridge_and_the_upstream() {
        let stored =
            Network { bridge: "dvrouted".into(), ..network(Some(&routed(|_| ()))).unwrap() };
        let given = routed(|routing| (routing.upstream, routing.forward_seconds) = (1, 5));
        let update =
            |stored: &Network, path: &str| network_update(stored, &given, &[path.to_owned()]);
        let mut expected = stored.clone();
        expected.routing.get_or_insert_default().forward_seconds = 5;
        assert_eq!(update(&stored, "routing.forward_seconds"), Ok(expected));
        for path in ["routing", "routing.upstream", "routing.ipv6_prefix_length", "mode", "tenant"]
        {
            assert!(update(&stored, path).unwrap_err().to_string().starts_with("update_mask: "));
        }
        let refused = update(&with_mode(NetworkMode::Unspecified), "routing.node").unwrap_err();
        assert!(refused.to_string().starts_with("network.routing: "), "{refused}");
    }
}
