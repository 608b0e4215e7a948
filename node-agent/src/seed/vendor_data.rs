//! `vendor-data`: the provider's additions to the tenant's user data, as a cloud-config archive.
//!
//! Most parts are scripts, because a key in the tenant's cloud-config, such as `packages` or
//! `bootcmd`, replaces the vendor's. cloud-init runs a boothook early in every boot, and a shell
//! script once per instance, after its own modules. No script may fail: cloud-init would report the
//! boot as failed.

use serde_json::{Value, json};

use super::network::{needs_gateway_key, split_addresses};
use super::{Addressing, Seed, part_handler};

/// Installs in the background after cloud-init has finished: an unreachable mirror does not delay
/// the boot, and the tenant's scripts do not find the package manager locked.
const INSTALL_GUEST_AGENT: &str = r#"
command -v qemu-ga >/dev/null && exit 0
[ -e /etc/cloud/no-guest-agent ] && exit 0
[ -n "$(ip -4 route show default; ip -6 route show default)" ] || exit 0
if [ "$1" != install ]; then
    if [ -d /run/systemd/system ]; then
        systemd-run --quiet --no-block --unit=install-guest-agent \
            --property=After=cloud-final.service /bin/sh "$0" install
    else
        (timeout 3600 cloud-init status --wait; sh "$0" install) \
            </dev/null >/var/log/install-guest-agent.log 2>&1 &
    fi
    exit 0
fi
if command -v apt-get; then
    # apt-daily may hold the lock.
    for pause in 20 60 0; do timeout 600 apt-get -q update && break; sleep "$pause"; done
    DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 \
        apt-get -qy -o DPkg::Lock::Timeout=600 --no-install-recommends install qemu-guest-agent
elif command -v dnf; then
    dnf -y install qemu-guest-agent
elif command -v zypper; then
    zypper --non-interactive install qemu-guest-agent
elif command -v apk; then
    apk add --update-cache qemu-guest-agent
fi
command -v qemu-ga || exit 0
if [ -d /run/systemd/system ]; then
    systemctl --no-block start qemu-guest-agent
else
    rc-update add qemu-guest-agent default && rc-service qemu-guest-agent start
fi
"#;

/// Both functions take a user and a hash. The guest records the salts that it has applied, so that
/// a later boot does not undo a change by `passwd`.
const PASSWORD_FUNCTIONS: &str = r#"
applied=/var/lib/cloud/drover-passwords
set_password() {
    printf '%s:%s\n' "$1" "$2" | chpasswd -e && printf '%s\n' "${2%\$*}" >> "$applied"
}
set_password_once() {
    grep -qsxF "${2%\$*}" "$applied" || set_password "$@"
}
"#;

/// For cloud-init 27 and later, which may ignore `gateway4` and `gateway6`. The function takes an IP
/// version, a MAC address and a gateway.
const ADD_DEFAULT_ROUTE: &str = r#"
[ "$(cloud-init --version 2>&1 | sed 's/.* //; s/\..*//')" -ge 27 ] || exit 0
add_default_route() {
    [ -z "$(ip -"$1" route show default)" ] || return 0
    device=$(grep -lx "$2" /sys/class/net/*/address | head -n 1 | cut -d/ -f5)
    ip -"$1" route add default via "$3" dev "$device" onlink metric 2048
}
"#;

/// Linux leaves added vCPUs offline, and with some configurations also memory. The rules are not
/// persistent, so a file of the same name in `/etc/udev/rules.d` overrides them.
const ONLINE_ADDED_HARDWARE: &str = r#"
[ -d /run/udev ] || exit 0
mkdir -p /run/udev/rules.d
cat > /run/udev/rules.d/80-hot-add.rules <<'END'
SUBSYSTEM=="cpu", ACTION=="add", TEST=="online", ATTR{online}=="0", ATTR{online}="1"
SUBSYSTEM=="memory", ACTION=="add", TEST=="state", ATTR{state}=="offline", ATTR{state}="online"
END
"#;

/// cloud-init always gives root the keys, but by default with a command that refuses the login.
const ROOT_LOGIN: &str = "#cloud-config\ndisable_root: false\n";

/// The content of `vendor-data`.
pub(super) fn render(seed: &Seed, handler: Option<String>) -> String {
    const BOOTHOOK: &str = "text/cloud-boothook";
    const SCRIPT: &str = "text/x-shellscript";
    let parts = [
        ("root", "text/cloud-config", seed.root_login.then(|| ROOT_LOGIN.to_owned())),
        ("access", part_handler::CONTENT_TYPE, handler),
        ("name-servers", BOOTHOOK, name_servers(seed)),
        ("default-routes", BOOTHOOK, default_routes(seed)),
        ("routes", BOOTHOOK, aliases_and_routes(seed)),
        ("hot-add", BOOTHOOK, seed.has_hot_add.then(|| script(ONLINE_ADDED_HARDWARE))),
        ("passwords", BOOTHOOK, passwords(seed, "set_password_once")),
        // At a first boot, user data creates users and sets passwords after the boothook.
        ("first-passwords", SCRIPT, passwords(seed, "set_password")),
        ("guest-agent", SCRIPT, Some(script(INSTALL_GUEST_AGENT))),
    ];
    let parts = parts.into_iter().filter_map(|(name, kind, content)| {
        Some(json!({ "filename": format!("drover-{name}"), "type": kind, "content": content? }))
    });
    format!("#cloud-config-archive\n{:#}\n", parts.collect::<Value>())
}

fn script(body: &str) -> String {
    format!("#!/bin/sh\n{}\nexit 0\n", body.trim())
}

fn passwords(seed: &Seed, function: &str) -> Option<String> {
    let quote = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let calls = seed
        .password_hashes
        .iter()
        .map(|(user, hash)| format!("{function} {} {}", quote(user), quote(hash)));
    let calls: Vec<String> = calls.collect();
    (!calls.is_empty()).then(|| script(&format!("{PASSWORD_FUNCTIONS}{}", calls.join("\n"))))
}

fn default_routes(seed: &Seed) -> Option<String> {
    let mut calls = String::new();
    for interface in &seed.interfaces {
        let Addressing::Static { addresses, gateways, .. } = &interface.addressing else {
            continue;
        };
        for gateway in gateways.iter().filter(|gateway| needs_gateway_key(**gateway, addresses)) {
            let version = if gateway.is_ipv4() { 4 } else { 6 };
            calls += &format!("add_default_route {version} {} {gateway}\n", interface.mac);
        }
    }
    (!calls.is_empty()).then(|| script(&format!("{ADD_DEFAULT_ROUTE}{calls}")))
}

/// cloud-init applies `network-config` only at an instance's first boot, and these can change later.
fn aliases_and_routes(seed: &Seed) -> Option<String> {
    let mut body = String::new();
    for interface in &seed.interfaces {
        let Addressing::Static { addresses, .. } = &interface.addressing else { continue };
        let aliases = split_addresses(addresses).1.into_iter().filter(|_| interface.is_private);
        let routes = interface.routes.iter().map(|route| match route.gateway {
            Some(gateway) => format!("route replace {} via {gateway}", route.destination),
            None => format!("route replace {}", route.destination),
        });
        let commands = aliases.map(|alias| format!("address add {alias}")).chain(routes);
        let commands: String =
            commands.map(|words| format!("ip {words} dev \"$device\" 2>/dev/null\n")).collect();
        if !commands.is_empty() {
            let find = format!("grep -lx {} /sys/class/net/*/address", interface.mac);
            body += &format!("device=$({find} | head -n 1 | cut -d/ -f5)\n{commands}");
        }
    }
    (!body.is_empty()).then(|| script(&body))
}

/// On Alpine, cloud-init writes name servers only to `/etc/network/interfaces`, where nothing reads
/// them. Its `resolv_conf` module would also take the file from NetworkManager on other
/// distributions.
fn name_servers(seed: &Seed) -> Option<String> {
    let servers = seed.interfaces.iter().flat_map(|interface| match &interface.addressing {
        Addressing::Static { name_servers, .. } => name_servers.as_slice(),
        Addressing::Dhcp => &[],
    });
    let servers: Vec<String> = servers.map(ToString::to_string).collect();
    (!servers.is_empty()).then(|| {
        script(&format!(
            "[ -e /etc/alpine-release ] || exit 0\n\
             grep -qs ^nameserver /etc/resolv.conf || printf 'nameserver %s\\n' {} >> /etc/resolv.conf",
            servers.join(" ")
        ))
    })
}
