//! Reads the addresses that Proxmox's firewall permits to an interface: the set `ipfilter-netN` in
//! `firewall/VMID.fw`. Control panels record additional addresses only there.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use drover_types::{ADDRESSES_MAX, Subnet, is_ipv6_text};

use super::{section, text_near};

/// The firewall configurations of a VM and of its cluster.
#[derive(Debug, Default)]
pub(super) struct Firewall {
    pub(super) guest: String,
    pub(super) cluster: String,
}

impl Firewall {
    pub(super) fn near(configuration: &Path, id: Option<u32>) -> Self {
        let text = |name: &str| text_near(configuration, &format!("firewall/{name}.fw"));
        let guest = id.map(|id| text(&id.to_string())).unwrap_or_default();
        Self { guest, cluster: text("cluster") }
    }

    /// The addresses and subnets of an interface's set, and the entries that cannot be imported.
    pub(super) fn permitted(&self, number: u32) -> (Vec<String>, Vec<String>) {
        let entries = section(&self.guest, &format!("IPSET ipfilter-net{number}"));
        let exceptions = entries.iter().filter_map(|entry| entry.strip_prefix('!'));
        let exceptions: Vec<String> =
            exceptions.filter_map(|entry| self.expand(entry.trim())).flatten().collect();
        let (mut permitted, mut unread) = (Vec::new(), Vec::new());
        // `|` disables a line.
        for entry in entries.iter().filter(|entry| !entry.starts_with(['!', '|'])) {
            let is_clear = |words: &Vec<String>| {
                words.iter().all(|word| exceptions.iter().all(|other| !overlap(word, other)))
            };
            match self.expand(entry).filter(is_clear) {
                Some(words) => permitted.extend(words),
                None => unread.push((*entry).to_owned()),
            }
        }
        (permitted, unread)
    }

    /// An address, a subnet, a short range, or an alias of one.
    fn expand(&self, entry: &str) -> Option<Vec<String>> {
        let entry = self.alias(entry).unwrap_or(entry);
        if let Some((first, last)) = entry.split_once('-') {
            let [first, last] = [first, last].map(|end| end.parse::<Ipv4Addr>().ok());
            let range: Vec<String> =
                (first?..=last?).take(ADDRESSES_MAX + 1).map(|ip| ip.to_string()).collect();
            return (range.len() <= ADDRESSES_MAX).then_some(range);
        }
        let (address, length) = entry.split_once('/').unwrap_or((entry, ""));
        let address: IpAddr = address.parse().ok()?;
        match (length, address.is_ipv4()) {
            ("", _) | ("32", true) | ("128", false) => Some(vec![address.to_string()]),
            // `0.0.0.0/1` and the like turn the filter off.
            _ if address.is_unspecified() || length.len() == 1 => None,
            _ => Some(vec![entry.to_owned()]),
        }
    }

    fn alias(&self, entry: &str) -> Option<&str> {
        let (files, name) = match entry.split_once('/') {
            Some(("guest", name)) => (vec![&self.guest], name),
            Some(("dc", name)) => (vec![&self.cluster], name),
            _ => (vec![&self.guest, &self.cluster], entry),
        };
        let lines = files.into_iter().flat_map(|text| section(text, "ALIASES"));
        let mut aliases = lines.filter_map(|line| line.split_once(char::is_whitespace));
        aliases.find(|(alias, _)| alias.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }
}

/// Whether two addresses or subnets have an address in common.
fn overlap(one: &str, other: &str) -> bool {
    let subnet = |word: &str| {
        let length = if is_ipv6_text(word) { 128 } else { 32 };
        word.parse::<Subnet>().or_else(|_| format!("{word}/{length}").parse()).ok()
    };
    subnet(one).zip(subnet(other)).is_some_and(|(one, other)| one.overlaps(other))
}
