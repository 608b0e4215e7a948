//! The parts of `vpsctl vps order` and `volume create` that refer to a tenant's account.

use drover_proto::v1::{
    CreateVolumeRequest, OrderDomainRequest, ResourceMetadata, resource::Detail,
};

use super::{Account, missing_tenant, named, require_support};
use crate::{
    args::{AccountOrderArgs, ResourceKind},
    commands::{Context, access::own_tenant, network::require_cloud},
    error::Error,
    out::human::short,
};

pub(in crate::commands) async fn complete_domain(
    context: &Context,
    order: &mut OrderDomainRequest,
    mut args: AccountOrderArgs,
) -> Result<(), Error> {
    if order.tenant.is_empty() || Account::of_caller(context).await?.is_some() {
        let own = own_tenant(context).await?.ok_or_else(missing_tenant)?;
        // A tenant can choose only ids with its prefix.
        if !order.name.is_empty() && !order.name.starts_with(&format!("domains/{own}--")) {
            let name = short(&std::mem::take(&mut order.name)).to_owned();
            let seed = order.cloud_init.get_or_insert_default();
            if seed.host_name.is_empty() {
                seed.host_name.clone_from(&name);
            }
            args.display_name.get_or_insert(name);
        }
    }
    require_support(context, args != AccountOrderArgs::default()).await?;
    require_cloud(context, !(args.primary_address.is_empty() && args.volumes.is_empty())).await?;
    (order.without_ipv4, order.without_ipv6) = (args.without_ipv4, args.without_ipv6);
    let account = Account::new(context, Some(&order.tenant));
    order.primary_addresses = account.names(ResourceKind::Floating, &args.primary_address).await?;
    order.volumes = account.names(ResourceKind::Volume, &args.volumes).await?;
    for name in &args.stored_key {
        if let Some(Detail::SshKey(key)) = account.find(ResourceKind::SshKey, name).await?.detail {
            order.cloud_init.get_or_insert_default().ssh_authorized_keys.push(key.public_key);
        }
    }
    order.private_networks = account.names(ResourceKind::Network, &args.private_network).await?;
    order.shared_firewalls = account.names(ResourceKind::Firewall, &args.firewall).await?;
    if let Some(group) = &args.placement_group {
        order.placement_group = account.find(ResourceKind::PlacementGroup, group).await?.name;
    }
    let labels = args.label.into_iter().collect();
    let metadata = ResourceMetadata { labels, ..named(args.display_name.unwrap_or_default()) };
    order.metadata = (metadata != ResourceMetadata::default()).then_some(metadata);
    Ok(())
}

/// Gives the id its prefix if the caller is a tenant. Returns whether the volume has a tenant.
pub(in crate::commands) async fn complete_volume(
    context: &Context,
    request: &mut CreateVolumeRequest,
) -> Result<bool, Error> {
    let volume = request.volume.get_or_insert_default();
    if Account::of_caller(context).await?.is_some() {
        let prefix = format!("volumes/{}--", own_tenant(context).await?.unwrap_or_default());
        if !volume.name.starts_with(&prefix) {
            volume.name = format!("{prefix}{}", short(&volume.name));
        }
        return Ok(true);
    }
    require_support(context, !volume.tenant.is_empty() || !request.location.is_empty()).await?;
    Ok(!volume.tenant.is_empty())
}
