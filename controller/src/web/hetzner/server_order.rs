//! Creates a server, which is an order.

use drover_proto::v1::{CloudInit, OrderDomainRequest, Resource};

use super::api::{Api, Command};
use super::catalog::find_place;
use super::collections::show;
use super::error::Result;
use super::input::{Key, Labels, check};
use super::json::{EMPTY, Json};
use super::resource::{self, named, operation, ssh_key};
use super::{actions, primary_ips, volumes};
use crate::api::handlers::password_hash::generate_password;

input! {
    Create {
        name: String,
        labels: Labels,
        server_type: Key,
        image: Key,
        location: Option<Key>,
        datacenter: Option<Key>,
        ssh_keys: Vec<Key>,
        user_data: String,
        start_after_create: Option<bool>,
        networks: Vec<Key>,
        firewalls: Vec<FirewallKey>,
        placement_group: Option<Key>,
        volumes: Vec<Key>,
        automount: bool,
        public_net: PublicNet,
    }
    FirewallKey { firewall: Key }
    PublicNet { enable_ipv4: Option<bool>, enable_ipv6: Option<bool>, ipv4: Option<Key>, ipv6: Option<Key> }
}

pub(super) async fn create(api: &Api, given: Create) -> Result<Json> {
    let order = order(api, given).await?;
    let password = Some(order.root_password.clone()).filter(|password| !password.is_empty());
    let action = api.act(Command { name: "create_server", ..Command::default() }, order).await?;
    let response = show(api, &operation(&action).target).await?;
    let response = response.and("action", &actions::render_action(&action));
    Ok(response.and("next_actions", &EMPTY).and("root_password", &password))
}

async fn order(api: &Api, given: Create) -> Result<OrderDomainRequest> {
    let PublicNet { enable_ipv4, enable_ipv6, ipv4, ipv6 } = given.public_net;
    let metadata = named(given.name.clone(), given.labels)?;
    check(!given.automount, "automount", volumes::NO_FILESYSTEM)?;
    let location = find_place(api, given.location.as_ref(), given.datacenter.as_ref()).await?;
    let (volumes, mut addresses) = (api.find_all("volumes", &given.volumes).await?, Vec::new());
    for (key, is_enabled, is_ipv6) in [(ipv4, enable_ipv4, false), (ipv6, enable_ipv6, true)] {
        let Some(key) = key else { continue };
        check(
            is_enabled != Some(false),
            "public_net",
            "expected no primary IP of a disabled version",
        )?;
        addresses.push(primary_ips::for_order(api, &key, is_ipv6).await?);
    }
    let names = |all: Vec<Resource>| Vec::from_iter(all.into_iter().map(|item| item.name));
    let firewalls: Vec<_> = given.firewalls.into_iter().map(|item| item.firewall).collect();
    let keys = api.find_all("ssh_keys", &given.ssh_keys).await?;
    let image = api.find("images", &given.image).await?;
    let server_type = api.find("server_types", &given.server_type).await?;
    let fits = resource::image(&image).size_bytes <= resource::plan(&server_type).disk_bytes;
    check(fits, "server_type", "its disk is smaller than the image")?;
    Ok(OrderDomainRequest {
        plan: server_type.name,
        root_password: new_password(!keys.is_empty(), &image)?,
        image: image.name,
        location,
        volumes: names(volumes),
        primary_addresses: names(addresses),
        cloud_init: Some(CloudInit {
            host_name: given.name,
            ssh_authorized_keys: keys
                .iter()
                .map(|key| ssh_key(key).public_key.trim().to_owned())
                .collect(),
            user_data: given.user_data,
        }),
        metadata,
        private_networks: names(api.find_all("networks", &given.networks).await?),
        shared_firewalls: names(api.find_all("firewalls", &firewalls).await?),
        placement_group: names(
            api.find_all("placement_groups", given.placement_group.as_slice()).await?,
        )
        .concat(),
        leave_stopped: given.start_after_create == Some(false),
        root_login: true,
        without_ipv4: enable_ipv4 == Some(false),
        without_ipv6: enable_ipv6 == Some(false),
        ..OrderDomainRequest::default()
    })
}

/// A root password for a system that has no SSH keys; otherwise empty. Windows cannot use its hash.
pub(super) fn new_password(has_keys: bool, image: &Resource) -> Result<String> {
    let is_windows = resource::image(image).details.iter().any(|item| item.os_family == "windows");
    Ok(if has_keys || is_windows { String::new() } else { generate_password()? })
}
