//! The seed for cloudbase-init, which reads `meta-data` as cloud-init does, and no vendor data.
//!
//! These limits of its network configuration come from the source of version 1.1.9:
//!
//! - In the netplan format, every address gets the first gateway, even one of the other IP version.
//!   So the seed uses format version 1.
//! - Each address replaces the earlier ones of its IP version.
//! - A gateway outside the subnet makes Windows reject the address (cloudbase-init's issue 166).
//!
//! Further addresses, routes and such gateways are therefore set by a PowerShell script. It becomes the
//! first part of a MIME message in `user-data`, and the tenant's text the second.

use drover_types::UserData;
use serde_json::{Value, json};

use super::mime::{self, part};
use super::network::{Route, split_addresses};
use super::{Addressing, Files, Interface, Seed, text};

const SCRIPT: &str = "text/x-shellscript";

pub(super) fn files(seed: &Seed) -> Files {
    let mut commands = Vec::new();
    let links = seed.interfaces.iter().map(|interface| link(interface, &mut commands));
    let network = json!({ "version": 1, "config": links.collect::<Value>() });
    vec![
        ("meta-data", seed.meta_data()),
        ("user-data", user_data(&seed.user_data, &commands)),
        ("network-config", text(&network)),
    ]
}

/// An interface's entry in `network-config`. What it cannot express is added to `commands`.
fn link(interface: &Interface, commands: &mut Vec<String>) -> Value {
    // cloudbase-init renames the adapter. Windows' own names could belong to another one.
    let name = format!("eth{}", interface.place);
    let mut link = json!({
        "type": "physical",
        "name": name,
        "mac_address": interface.mac.to_string(),
        "subnets": [{ "type": "dhcp" }],
    });
    if let Some(mtu) = interface.mtu {
        link["mtu"] = mtu.bytes().into();
    }
    let Addressing::Static { addresses, gateways, name_servers, .. } = &interface.addressing else {
        return link;
    };
    let (primary, further) = split_addresses(addresses);
    commands.extend(further.iter().map(|prefix| {
        let (address, bits) = (prefix.addr(), prefix.prefix_len());
        format!(
            "New-NetIPAddress -InterfaceAlias {name} -IPAddress '{address}' -PrefixLength {bits} \
             -SkipAsSource $true"
        )
    }));
    let subnets = primary.iter().map(|prefix| {
        let mut subnet = json!({
            "type": if prefix.addr().is_ipv4() { "static" } else { "static6" },
            "address": prefix.to_string(),
            "dns_nameservers": name_servers,
        });
        if let Some(gateway) = gateways.iter().find(|gateway| prefix.contains(*gateway)) {
            subnet["gateway"] = json!(gateway);
        }
        subnet
    });
    link["subnets"] = subnets.collect();
    let add = format!("New-NetRoute -InterfaceAlias {name} -DestinationPrefix");
    for gateway in gateways {
        let (host_bits, anywhere) =
            if gateway.is_ipv4() { (32, "0.0.0.0/0") } else { (128, "::/0") };
        let route = Route::to(*gateway, &primary);
        if route == Route::Missing {
            commands.push(format!("{add} '{gateway}/{host_bits}'"));
        }
        if route != Route::Subnet {
            commands.push(format!("{add} '{anywhere}' -NextHop '{gateway}'"));
        }
    }
    commands.extend(interface.further_routes().map(|route| match route.gateway {
        Some(gateway) => format!("{add} '{}' -NextHop '{gateway}'", route.destination),
        None => format!("{add} '{}'", route.destination),
    }));
    link
}

fn user_data(given: &str, commands: &[String]) -> String {
    // cloudbase-init renders a template only if it is the whole of the user data.
    let is_template = given.strip_prefix("##").is_some_and(|rest| {
        rest.trim_start().get(..9).is_some_and(|word| word.eq_ignore_ascii_case("template:"))
    });
    if commands.is_empty() || is_template {
        return given.to_owned();
    }
    // If the tenant's part asks to be run again, these commands fail without harm.
    let script = format!("{}\nexit 0\n", commands.join("\n"));
    let mut parts = vec![part(SCRIPT, "drover-network.ps1", &script)];
    if given.split("\n\n").next().is_some_and(|head| head.contains("Content-Type: multipart")) {
        parts.push(given.to_owned());
    } else if given.starts_with(UserData::CLOUD_CONFIG_LINE) {
        parts.push(part("text/cloud-config", "user-data", given));
    } else if !given.is_empty() {
        // Without an extension, the script's content selects the interpreter.
        parts.push(part(SCRIPT, "user-data", given));
    }
    mime::message(&parts)
}
