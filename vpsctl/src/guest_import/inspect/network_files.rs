//! Reads how a guest's network configuration selects its interfaces, and which addresses it gives them: in
//! ifupdown, netplan, networkd, NetworkManager, ifcfg, netifrc and udev.
//!
//! Only files that these programs read or run count.

use std::collections::BTreeMap;

use drover_types::{InterfaceAddress, MacAddress};

use super::evidence::Evidence;
use super::network_text::{self, Effect, FOUND_MAX, OwnMac, address};
use super::yaml;

/// The places of the files. A final slash stands for a directory's files.
pub(super) const PLACES: [&str; 9] = [
    "network/interfaces",
    "network/interfaces.d/",
    "netplan/",
    "systemd/network/",
    "NetworkManager/system-connections/",
    "sysconfig/network-scripts/",
    "sysconfig/network/",
    "conf.d/net",
    "udev/rules.d/",
];
/// The places of scripts that run when the network starts.
pub(super) const SCRIPTS: [&str; 5] = [
    "rc.local",
    "network/if-pre-up.d/",
    "network/if-up.d/",
    "NetworkManager/dispatcher.d/",
    "networkd-dispatcher/routable.d/",
];
const INTERFACES: &str = "/etc/network/interfaces";
const INTERFACES_FOLDER: &str = "/etc/network/interfaces.d";
/// NetworkManager and the ifcfg scripts skip the copies that editors and package managers leave.
const BACKUP_SUFFIXES: [&str; 10] =
    ["~", ".bak", ".old", ".orig", ".rej", ".swp", ".tmp", ".rpmnew", ".rpmorig", ".rpmsave"];
/// Links to `/dev/null` with these names only turn the renaming of interfaces off.
const MASKS: [&str; 4] = [
    "75-persistent-net-generator.rules",
    "80-net-name-slot.rules",
    "80-net-setup-link.rules",
    "99-default.link",
];
/// Linux's limit.
const NAME_BYTES_MAX: usize = 15;
/// Each interface is compared with all selectors.
const SELECTORS_MAX: usize = 1024;

/// A part of the configuration that applies to the interfaces with one of its names and one of its MAC
/// addresses. An empty list matches all.
#[derive(Debug, Clone, Default)]
pub(super) struct Selector {
    pub(super) path: String,
    /// Names, or patterns such as `en*`.
    pub(super) names: Vec<String>,
    pub(super) macs: Vec<MacAddress>,
    /// The name that it gives to the interface.
    pub(super) new_name: Option<String>,
    /// It renames the interface without configuring it.
    pub(super) only_renames: bool,
    /// It matches only the driver `virtio_net`.
    pub(super) needs_virtio: bool,
}

/// A guest's network configuration.
#[derive(Debug, Default)]
pub(super) struct Network {
    pub(super) selectors: Vec<Selector>,
    /// Each static address, and its file.
    pub(super) addresses: Vec<(InterfaceAddress, String)>,
    /// Each address that a command computes, such as `192.0.2.$i`, and its file.
    pub(super) computed: Vec<(String, String)>,
    /// Each address that may be the guest's, wherever it occurs in a file.
    pub(super) mentioned: Vec<(InterfaceAddress, String)>,
    /// Each MAC address that the guest sets, and the interfaces that get it.
    pub(super) own_macs: Vec<(OwnMac, Selector)>,
}

/// Whether the program that owns the directory reads a file of this name.
pub(super) fn is_read(path: &str) -> bool {
    let (folder, name) = path.rsplit_once('/').unwrap_or_default();
    let is_backup =
        BACKUP_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) || name.contains(".dpkg-");
    match folder.trim_start_matches("/etc/") {
        _ if MASKS.contains(&name) => false,
        "conf.d" => name == "net",
        "netplan" => name.ends_with(".yaml"),
        "systemd/network" => name.ends_with(".network") || name.ends_with(".link"),
        "udev/rules.d" => name.ends_with(".rules"),
        "sysconfig/network" | "sysconfig/network-scripts" => {
            name.starts_with("ifcfg-") && !is_backup
        }
        "NetworkManager/system-connections" => !is_backup,
        _ => true,
    }
}

/// Parses the files, each a path and a text.
pub(super) fn parse(files: &[(String, String)]) -> Evidence<Network> {
    let mut reader = Reader { files, path: "", network: Network::default(), gap: None };
    let mut netplan = BTreeMap::new();
    for (path, text) in files {
        reader.path = path;
        record(&mut reader.network.mentioned, network_text::mentioned(text), path);
        let place = path.trim_start_matches("/etc/");
        match place.split('/').next().unwrap_or_default() {
            _ if SCRIPTS.iter().any(|script| place.starts_with(*script)) => reader.script(text),
            "network" if path == INTERFACES => reader.ifupdown_with_sources(text),
            "netplan" => reader.netplan(text, &mut netplan),
            "systemd" => reader.networkd(text),
            "NetworkManager" => reader.network_manager(text),
            "sysconfig" => reader.ifcfg(text),
            "conf.d" => reader.netifrc(text),
            "udev" => text.replace("\\\n", " ").lines().for_each(|rule| reader.udev(rule)),
            _ => {}
        }
    }
    let Reader { mut network, mut gap, .. } = reader;
    for (id, NetplanDevice { mut selector, is_ethernet, has_match, own_mac }) in netplan {
        selector.names.extend((!has_match).then_some(id));
        if let Some((mac, path)) = own_mac {
            network.own_macs.push((mac, Selector { path, ..selector.clone() }));
        }
        network.selectors.extend(is_ethernet.then_some(selector));
    }
    network.own_macs.truncate(SELECTORS_MAX);
    if network.selectors.len() > SELECTORS_MAX {
        network.selectors.truncate(SELECTORS_MAX);
        gap = Some("the network configuration is too large".to_owned());
    }
    let is_empty = network.selectors.iter().all(|selector| selector.only_renames);
    Evidence::new(network, gap)
        .unless(is_empty.then(|| "no network configuration was found".to_owned()))
}

/// Whether a name fits a shell pattern. A class such as `[0-9]` stands for any character.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    let name = name.as_bytes();
    // Whether the pattern so far fits each beginning of the name.
    let mut fits: Vec<bool> = (0..=name.len()).map(|length| length == 0).collect();
    let mut letters = pattern.bytes();
    while let Some(letter) = letters.next() {
        if letter == b'*' {
            let first = fits.iter().position(|fits| *fits).unwrap_or(fits.len());
            fits[first..].fill(true);
            continue;
        }
        let is_any = letter == b'?' || (letter == b'[' && letters.any(|letter| letter == b']'));
        for end in (0..=name.len()).rev() {
            fits[end] = end > 0 && fits[end - 1] && (is_any || name[end - 1] == letter);
        }
    }
    fits[name.len()]
}

/// The section, key and value of each line in an INI file or a list of shell variables.
pub(super) fn settings(text: &str) -> Vec<(&str, &str, &str)> {
    let mut section = "";
    let lines = text.lines().map(str::trim).filter_map(|line| {
        section = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')).unwrap_or(section);
        let (key, value) = line.split_once('=')?;
        let value = value.split(" #").next()?.trim().trim_matches(['"', '\'']);
        Some((section, key.trim(), value))
    });
    lines.collect()
}

fn valid_name(name: &str) -> Option<String> {
    (1..=NAME_BYTES_MAX).contains(&name.len()).then(|| name.to_owned())
}

/// The interface below an alias such as `eth0:1`, or a VLAN such as `eth0.10`.
fn base_name(name: &str) -> String {
    name.split([':', '.']).next().unwrap_or_default().to_owned()
}

/// Adds a file's findings to a list, as far as that has space.
fn record<T>(list: &mut Vec<(T, String)>, found: impl IntoIterator<Item = T>, path: &str) {
    let space = FOUND_MAX.saturating_sub(list.len());
    list.extend(found.into_iter().take(space).map(|item| (item, path.to_owned())));
}

/// An entry of netplan, which several files may add to.
#[derive(Default)]
struct NetplanDevice {
    /// The names of a bridge or bond include those of its ports.
    selector: Selector,
    is_ethernet: bool,
    has_match: bool,
    /// The MAC address that it sets, and the file with that setting.
    own_mac: Option<(OwnMac, String)>,
}

struct Reader<'a> {
    files: &'a [(String, String)],
    /// The current file.
    path: &'a str,
    network: Network,
    gap: Option<String>,
}

impl Reader<'_> {
    fn selector(&self) -> Selector {
        Selector { path: self.path.to_owned(), ..Selector::default() }
    }

    fn add_name(&mut self, name: &str) {
        if name != "lo" {
            let selector = self.named(name);
            self.network.selectors.push(selector);
        }
    }

    fn add_addresses(&mut self, words: &str) {
        let found = words.split_whitespace().filter_map(address);
        record(&mut self.network.addresses, found, self.path);
    }

    fn add_own_mac(&mut self, mac: Option<OwnMac>, selector: &Selector) {
        self.network.own_macs.extend(mac.map(|mac| (mac, selector.clone())));
    }

    fn named(&self, name: &str) -> Selector {
        Selector { names: vec![base_name(name)], ..self.selector() }
    }

    fn script(&mut self, text: &str) {
        for effect in network_text::effects(&text.replace("\\\n", " ")) {
            match effect {
                Effect::Address(word) if network_text::is_computed(word) => {
                    record(&mut self.network.computed, [drover_types::to_line(word)], self.path);
                }
                Effect::Address(word) => self.add_addresses(word),
                Effect::Mac(name, mac) => self.add_own_mac(Some(mac), &self.named(name)),
            }
        }
    }

    fn cannot_evaluate(&mut self, what: &str) {
        self.gap.get_or_insert_with(|| format!("{} has {what}, which is not evaluated", self.path));
    }

    fn ifupdown_with_sources(&mut self, text: &str) {
        self.ifupdown(text);
        let mut patterns = Vec::new();
        for line in text.lines() {
            let [keyword @ ("source" | "source-directory"), place, ..] =
                line.split_whitespace().collect::<Vec<_>>()[..]
            else {
                continue;
            };
            let place = place.trim_start_matches("/etc/network/").trim_end_matches('/');
            match place.strip_prefix("interfaces.d") {
                Some(rest) => patterns.push(rest.strip_prefix('/').filter(|_| keyword == "source")),
                // Its files are generated at each boot.
                None if place.starts_with("/run/") => {}
                None => self.cannot_evaluate(&format!("{keyword} {place}")),
            }
        }
        for (path, text) in self.files {
            let Some((INTERFACES_FOLDER, name)) = path.rsplit_once('/') else { continue };
            // `source-directory` skips names with a dot.
            let is_plain = !name.contains(['.', '~']);
            if patterns
                .iter()
                .any(|pattern| pattern.map_or(is_plain, |pattern| matches(pattern, name)))
            {
                self.path = path;
                self.ifupdown(text);
            }
        }
    }

    fn ifupdown(&mut self, text: &str) {
        // The current stanza's interface, followed by its ports.
        let (mut stanza, mut own_mac) = (self.named(""), None);
        for line in text.replace("\\\n", " ").lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                ["iface", name, ..] => {
                    self.add_own_mac(own_mac.take(), &stanza);
                    stanza = self.named(name);
                    self.add_name(name);
                }
                ["hwaddress" | "bridge_hw", ..] => {
                    own_mac = words.iter().copied().find_map(OwnMac::parse);
                }
                ["pre-up" | "up" | "post-up", ..] => {
                    let name = valid_name(&stanza.names[0]).unwrap_or_default();
                    self.script(&line.replace("${IFACE}", &name).replace("$IFACE", &name));
                }
                ["address", word, ..] => self.add_addresses(word),
                [
                    "bridge_ports" | "bridge-ports" | "bond-slaves" | "slaves" | "vlan-raw-device",
                    ..,
                ] => {
                    words[1..].iter().for_each(|name| self.add_name(name));
                    stanza.names.extend(words[1..].iter().copied().map(base_name));
                }
                ["mapping" | "rename", ..] => self.cannot_evaluate(words[0]),
                _ => {}
            }
        }
        self.add_own_mac(own_mac, &stanza);
    }

    /// Files add to the entries of earlier ones. An entry without `match` selects by its id.
    fn netplan(&mut self, text: &str, entries: &mut BTreeMap<String, NetplanDevice>) {
        let Some(values) = yaml::flatten(text) else { return self.cannot_evaluate("unusual YAML") };
        for (keys, value) in values {
            let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
            let ["network", kind, id, ref setting @ ..] = keys[..] else { continue };
            let NetplanDevice { selector, is_ethernet, has_match, own_mac } =
                entries.entry(id.to_owned()).or_insert_with(|| NetplanDevice {
                    selector: self.selector(),
                    ..NetplanDevice::default()
                });
            *is_ethernet |= kind == "ethernets";
            *has_match |= setting.first() == Some(&"match");
            match setting {
                ["addresses"] => self.add_addresses(&value),
                // An address with options is a key.
                ["addresses", word, ..] => self.add_addresses(word),
                ["macaddress"] => {
                    *own_mac = OwnMac::parse(&value).map(|mac| (mac, self.path.to_owned()));
                }
                ["interfaces"] => selector.names.push(value),
                _ if !*is_ethernet => {}
                ["match", "name"] => selector.names = vec![value],
                ["match", "macaddress"] => {
                    selector.macs = value.parse().into_iter().collect();
                    self.path.clone_into(&mut selector.path);
                }
                ["match", "driver"] if matches(&value, "virtio_net") => {
                    selector.needs_virtio = !matches(&value, "e1000");
                }
                ["match", key] => self.cannot_evaluate(&format!("a match by {key}")),
                ["set-name"] => selector.new_name = valid_name(&value),
                _ => {}
            }
        }
    }

    fn networkd(&mut self, text: &str) {
        let mut selector =
            Selector { only_renames: self.path.ends_with(".link"), ..self.selector() };
        let mut own_mac = None;
        for (section, key, value) in settings(text) {
            let words = value.split_whitespace();
            match (section, key) {
                ("Match", _) if value.starts_with('!') => self.cannot_evaluate("a negated match"),
                ("Match", "Name" | "OriginalName") => {
                    selector.names.extend(words.map(str::to_owned))
                }
                ("Match", "MACAddress" | "PermanentMACAddress") => {
                    selector.macs.extend(words.filter_map(|word| word.parse::<MacAddress>().ok()));
                }
                ("Match", "Type") if value == "ether" => {}
                ("Match", "Driver") if matches(value, "virtio_net") => {
                    selector.needs_virtio = !matches(value, "e1000");
                }
                ("Match", _) => self.cannot_evaluate(&format!("a match by {key}")),
                ("Link", "Name") => selector.new_name = valid_name(value),
                ("Link", "MACAddress" | "MACAddressPolicy") => {
                    own_mac = OwnMac::parse(value).or(own_mac);
                }
                ("Network" | "Address", "Address") => self.add_addresses(value),
                _ => {}
            }
        }
        self.add_own_mac(own_mac, &selector);
        if !selector.only_renames || selector.new_name.is_some() {
            self.network.selectors.push(selector);
        }
    }

    fn network_manager(&mut self, text: &str) {
        let (settings, mut selector) = (settings(text), self.selector());
        if settings.contains(&("connection", "autoconnect", "false")) {
            return;
        }
        let (mut is_ethernet, mut own_mac) = (false, None);
        for (section, key, value) in settings {
            match (section, key) {
                ("connection", "type") => is_ethernet = value.ends_with("ethernet"),
                ("connection" | "match", "interface-name") => {
                    selector.names.extend(
                        value.split(';').filter(|name| !name.is_empty()).map(str::to_owned),
                    );
                }
                ("ethernet" | "802-3-ethernet", "mac-address") => {
                    selector.macs.extend(value.parse::<MacAddress>())
                }
                ("ethernet" | "802-3-ethernet", "cloned-mac-address")
                | ("bridge", "mac-address") => {
                    own_mac = OwnMac::parse(value);
                }
                ("match", _) => self.cannot_evaluate(&format!("a match by {key}")),
                ("vlan", "parent") => self.add_name(value),
                ("ipv4" | "ipv6", _) if key.starts_with("address") => self.add_addresses(value),
                _ => {}
            }
        }
        self.add_own_mac(own_mac, &selector);
        self.network.selectors.extend(is_ethernet.then_some(selector));
    }

    /// Red Hat's files have `DEVICE`, `HWADDR` or both, and SUSE's are named after the interface.
    fn ifcfg(&mut self, text: &str) {
        let settings = settings(text);
        let value = |name: &str| {
            settings
                .iter()
                .rfind(|(_, key, value)| *key == name && !value.is_empty())
                .map(|(.., value)| *value)
        };
        if value("ONBOOT") == Some("no") || matches!(value("STARTMODE"), Some("off" | "manual")) {
            return;
        }
        if let (Some(first), Some(last)) = (value("IPADDR_START"), value("IPADDR_END")) {
            let addresses = network_text::range(first, last).into_iter().flatten();
            // A file such as `ifcfg-eth0-range0` selects no interface of its own.
            return record(&mut self.network.addresses, addresses, self.path);
        }
        let own_mac = value("MACADDR").or_else(|| value("LLADDR")).and_then(OwnMac::parse);
        match value("HWADDR").and_then(|mac| mac.parse().ok()) {
            Some(mac) => {
                let new_name = value("DEVICE").and_then(valid_name);
                let selector = Selector { macs: vec![mac], new_name, ..self.selector() };
                self.add_own_mac(own_mac, &selector);
                self.network.selectors.push(selector);
            }
            None => {
                let own = self.path.split_once("/ifcfg-").unwrap_or_default().1;
                let name = value("DEVICE").unwrap_or(own);
                self.add_own_mac(own_mac, &self.named(name));
                self.add_name(name);
            }
        }
        for (_, key, value) in &settings {
            if key.starts_with("IPADDR") || key.starts_with("IPV6ADDR") {
                self.add_addresses(value);
            }
        }
    }

    fn netifrc(&mut self, text: &str) {
        for (_, key, value) in settings(text) {
            if let Some(name) = key.strip_prefix("config_") {
                self.add_name(name);
            } else if let Some(name) = key.strip_prefix("mac_") {
                self.add_own_mac(OwnMac::parse(value), &self.named(name));
            }
        }
        // A value in quotes or brackets may have several lines.
        for (_, rest) in text.split("config_").skip(1).filter_map(|part| part.split_once('=')) {
            let (end, rest) = match rest.chars().next() {
                Some(quote @ ('"' | '\'')) => (quote, &rest[1..]),
                Some('(') => (')', rest),
                _ => ('\n', rest),
            };
            let value = rest.split(end).next().unwrap_or_default();
            record(&mut self.network.addresses, network_text::mentioned(value), self.path);
        }
        // The file may define functions such as `postup`.
        self.script(text);
    }

    fn udev(&mut self, rule: &str) {
        self.script(rule);
        let value = |key: &str| {
            let mut parts = rule.split(',').map(str::trim);
            parts.find_map(|part| {
                Some(part.strip_prefix(key)?.strip_prefix('"')?.trim_end_matches('"'))
            })
        };
        let Some(name) = value("NAME=").or_else(|| value("NAME:=")) else { return };
        match value("ATTR{address}==")
            .or_else(|| value("ATTRS{address}=="))
            .and_then(|mac| mac.parse().ok())
        {
            Some(mac) => self.network.selectors.push(Selector {
                macs: vec![mac],
                new_name: valid_name(name),
                only_renames: true,
                ..self.selector()
            }),
            None if value("SUBSYSTEM==") == Some("net") => {
                self.cannot_evaluate("a rule without a MAC address")
            }
            None => {}
        }
    }
}
