//! The seed for FreeBSD's nuageinit, which runs at the first boot only.
//!
//! It reads no vendor data, and older versions take only the host name from the other files. So
//! keys, passwords and addresses are merged into the tenant's cloud-config. These constraints come
//! from four versions of its source, from the first (FreeBSD 14.1) to one of 2026:
//!
//! - It creates the user `freebsd` with the password `freebsd` if `users` is missing or contains
//!   `default`, if there is a top-level `ssh_authorized_keys`, and in new versions if the user data
//!   is not cloud-config. None of these reaches it.
//! - A user without `passwd` gets an empty password.
//! - `network` takes one address per IP version, and no routes. The rest is appended to the files
//!   that it generates, by `write_files`.
//! - The first version ignores `write_files`, `runcmd`, `chpasswd` and name servers.

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use drover_types::{FieldError, UserData};
use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::network::{Route, split_addresses};
use super::{Addressing, Files, Interface, Seed, yaml};

/// The first version finds only a label in lower case.
pub(super) const LABEL: [u8; 11] = *b"cidata     ";

/// Maximum number of users that get the domain's SSH keys, so that the seed fits on its disk.
const KEYLESS_USERS_MAX: usize = 64;

const KEYS: &str = "ssh_authorized_keys";
/// A hash that no password matches. Unlike a locked account, this one accepts SSH keys.
const NO_PASSWORD: &str = "*";

type Config = Map<String, Value>;

pub(super) fn files(seed: &Seed) -> Result<Files, FieldError> {
    let mut config = tenant_config(&seed.user_data)?;
    add_users(&mut config, seed);
    add_passwords(&mut config, seed);
    permit_root_login(&mut config);
    if !config.contains_key("network") && !seed.interfaces.is_empty() {
        add_network(&mut config, &seed.interfaces);
    }
    let meta_data =
        json!({ "instance-id": seed.instance_id, "local-hostname": seed.host_name.as_str() });
    let user_data = format!("{}\n{}", UserData::CLOUD_CONFIG_LINE, yaml::write(&config.into()));
    Ok(vec![("meta-data", yaml::write(&meta_data)), ("user-data", user_data)])
}

/// Whether nuageinit may create its default user for this cloud-config.
pub(super) fn may_create_default_user(text: &str) -> bool {
    let Ok(config) = yaml::read_mapping(text) else { return true };
    let users = config.get("users").and_then(Value::as_array);
    config.contains_key(KEYS)
        || users.is_none_or(|users| users.iter().any(|user| user == "default"))
}

/// The user data as cloud-config. A script becomes a command.
fn tenant_config(text: &str) -> Result<Config, FieldError> {
    let refuse = |what| {
        let accepted = "for FreeBSD, a script, or cloud-config without aliases and tags";
        FieldError::new("user_data", what, accepted)
    };
    match text.split_whitespace().next() {
        None => Ok(Config::new()),
        Some(first) if first.starts_with("#!") => {
            let (script, path) = (BASE64.encode(text), "/var/run/user-data");
            let command = format!(
                "install -m 700 /dev/null {path} && echo {script} | b64decode -r >{path} && {path}"
            );
            Ok(Config::from_iter([("runcmd".into(), json!([command]))]))
        }
        Some(first) if first.eq_ignore_ascii_case(UserData::CLOUD_CONFIG_LINE) => {
            yaml::read_mapping(text).map_err(refuse)
        }
        Some(_) => Err(refuse("another format".to_owned())),
    }
}

/// Removes a key that has a list or a single item.
fn take_list(config: &mut Config, key: &str) -> Option<Vec<Value>> {
    config.remove(key).map(|value| match value {
        Value::Array(items) => items,
        item => vec![item],
    })
}

fn append(config: &mut Config, key: &str, item: Value) {
    let mut items = take_list(config, key).unwrap_or_default();
    items.push(item);
    config.insert(key.into(), items.into());
}

/// Defines every user in full. As with cloud-init, the keys go to the default user, or else to the
/// users that have none.
fn add_users(config: &mut Config, seed: &Seed) {
    let mut keys: Vec<Value> = seed.ssh_keys.iter().map(|key| key.as_str().into()).collect();
    keys.extend(take_list(config, KEYS).unwrap_or_default());
    let given = take_list(config, "users").unwrap_or_else(|| vec!["default".into()]);
    let has_default = given.iter().any(|user| user == "default");
    let mut users: Vec<Config> = Vec::new();
    if has_default {
        let fields = [("name", "freebsd".into()), ("groups", "wheel".into()), (KEYS, json!(keys))];
        let password = config.remove("password").map(|password| ("plain_text_passwd", password));
        users.push(fields.into_iter().chain(password).map(|(k, v)| (k.into(), v)).collect());
    }
    users.extend(given.into_iter().filter(|user| user != "default").map(|user| match user {
        Value::Object(fields) => fields,
        name => Config::from_iter([("name".into(), name)]),
    }));
    let keyless = users.iter_mut().filter(|user| !has_default && !user.contains_key(KEYS));
    for user in keyless.take(KEYLESS_USERS_MAX) {
        user.insert(KEYS.into(), json!(keys));
    }
    for user in &mut users {
        let name = user.get("name").and_then(Value::as_str).unwrap_or_default();
        let reset = seed.password_hashes.get(name).map(|hash| json!(hash));
        if let Some(hash) = reset.or_else(|| user.remove("hashed_passwd")) {
            user.insert("passwd".into(), hash);
        }
        if !user.contains_key("plain_text_passwd") {
            user.entry("passwd").or_insert_with(|| NO_PASSWORD.into());
        }
    }
    config.insert("users".into(), users.into());
}

/// `users` does not change an account that exists, such as root.
fn add_passwords(config: &mut Config, seed: &Seed) {
    for (name, hash) in &seed.password_hashes {
        let mut chpasswd = match config.remove("chpasswd") {
            Some(Value::Object(fields)) => fields,
            _ => Config::new(),
        };
        append(&mut chpasswd, "users", json!({ "name": name, "password": hash }));
        config.insert("chpasswd".into(), chpasswd.into());
    }
}

/// FreeBSD's sshd refuses root, and only the newest nuageinit knows `disable_root`.
fn permit_root_login(config: &mut Config) {
    let is = |key: &str, value: bool| config.get(key) == Some(&Value::Bool(value));
    if is("disable_root", false) {
        let how = if is("ssh_pwauth", true) { "yes" } else { "prohibit-password" };
        add_rc_lines(config, "sshd", &format!("sshd_flags='-o PermitRootLogin={how}'\n"));
    }
}

fn add_rc_lines(config: &mut Config, service: &str, lines: &str) {
    if !lines.is_empty() {
        let path = format!("/etc/rc.conf.d/{service}");
        // First, because a tenant's file that cannot be written ends nuageinit.
        let mut files = vec![json!({ "path": path, "content": lines, "append": true })];
        files.extend(take_list(config, "write_files").unwrap_or_default());
        config.insert("write_files".into(), files.into());
    }
}

/// FreeBSD numbers the interfaces of each driver separately.
fn name(interface: &Interface) -> String {
    let driver = if interface.model.is_virtio() { "vtnet" } else { "em" };
    format!("{driver}{}", interface.place - interface.other_cards)
}

fn add_network(config: &mut Config, interfaces: &[Interface]) {
    let mut ethernets = Config::new();
    let (mut aliases, mut routes) = (String::new(), String::new());
    let mut default_gateways: Vec<IpAddr> = Vec::new();
    for interface in interfaces {
        let name = name(interface);
        let ethernet = ethernets.entry(&name).or_insert(Value::Null);
        ethernet["match"] = json!({ "macaddress": interface.mac.to_string() });
        if let Some(mtu) = interface.mtu {
            ethernet["mtu"] = mtu.bytes().into();
        }
        let Addressing::Static { addresses, gateways, name_servers, .. } = &interface.addressing
        else {
            ethernet["dhcp4"] = true.into();
            continue;
        };
        let (primary, further) = split_addresses(addresses);
        ethernet["addresses"] = primary.iter().map(IpNet::to_string).collect();
        aliases.extend(further.iter().enumerate().map(|(index, prefix)| {
            let family = if prefix.addr().is_ipv4() { "inet" } else { "inet6" };
            format!("ifconfig_{name}_alias{index}='{family} {prefix}'\n")
        }));
        if !name_servers.is_empty() {
            ethernet["nameservers"] = json!({ "addresses": name_servers });
        }
        for gateway in gateways {
            // There is one default route per IP version, and nuageinit would pick any.
            if default_gateways.iter().any(|other| other.is_ipv4() == gateway.is_ipv4()) {
                continue;
            }
            default_gateways.push(*gateway);
            let (key, ipv6) =
                if gateway.is_ipv4() { ("gateway4", "") } else { ("gateway6", "ipv6_") };
            let route = Route::to(*gateway, addresses);
            let zone = if route == Route::LinkLocal { format!("%{name}") } else { String::new() };
            ethernet[key] = format!("{gateway}{zone}").into();
            if route == Route::Missing {
                // The default route has to come second.
                routes += &format!(
                    "{ipv6}defaultrouter=NO\n\
                     {ipv6}static_routes='gateway default'\n\
                     {ipv6}route_gateway='-host {gateway} -interface {name}'\n\
                     {ipv6}route_default='default {gateway}'\n"
                );
            }
        }
    }
    routes += &further_routes(interfaces);
    config.insert("network".into(), json!({ "version": 2, "ethernets": ethernets }));
    add_rc_lines(config, "routing", &routes);
    add_rc_lines(config, "network", &aliases);
}

/// The lines of `rc.conf` for the routes that are not default routes.
fn further_routes(interfaces: &[Interface]) -> String {
    let all = interfaces.iter().flat_map(|nic| nic.further_routes().map(move |route| (nic, route)));
    let lines = all.enumerate().map(|(index, (nic, route))| {
        let ipv6 = if route.destination.addr().is_ipv4() { "" } else { "ipv6_" };
        let via =
            route.gateway.map_or_else(|| format!("-interface {}", name(nic)), |it| it.to_string());
        format!(
            "{ipv6}static_routes=\"${ipv6}static_routes drover{index}\"\n\
             {ipv6}route_drover{index}='-net {} {via}'\n",
            route.destination
        )
    });
    lines.collect()
}
