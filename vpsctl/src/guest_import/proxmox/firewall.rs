//! Reads the files of Proxmox's firewall, and the addresses that it permits to an interface: the set
//! `ipfilter-netN` in `firewall/VMID.fw`. Control panels record additional addresses only there.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use drover_types::{ADDRESSES_MAX, Subnet, decode_lines, is_ipv6_text};

use super::section;
use crate::guest_import::{FILE_BYTES_MAX, read_beginning};

/// The directory of a Proxmox host's own configuration.
const HOST_DIRECTORY: &str = "/etc/pve";

/// The firewall configurations of a VM and of its cluster.
#[derive(Debug, Default)]
pub(super) struct Firewall {
    pub(super) guest: String,
    pub(super) cluster: String,
    /// The VM's file is from a copy that lacks the cluster's, so the cluster's firewall may be on.
    pub(super) is_cluster_unknown: bool,
    /// Why the files may have more than was read.
    pub(super) problem: Option<String>,
}

impl Firewall {
    /// Reads the nearest directory `firewall` in or above that of a VM's configuration.
    pub(super) fn near(configuration: &Path, id: Option<u32>) -> Self {
        let path = std::path::absolute(configuration).unwrap_or_default();
        let is_on_host = path.starts_with(HOST_DIRECTORY);
        let mut folders = path.ancestors().skip(1).take(4).map(|folder| folder.join("firewall"));
        let Some((folder, id)) = folders.find(|folder| folder.is_dir()).zip(id) else {
            let problem = "an interface has firewall=1, but the VM's rules are unknown: name its \
                           configuration VMID.conf, and copy the directory /etc/pve/firewall next to it";
            return Self { problem: (!is_on_host).then(|| problem.to_owned()), ..Self::default() };
        };
        let mut problem = None;
        let [guest, cluster] = [id.to_string(), "cluster".to_owned()].map(|name| {
            let file = folder.join(format!("{name}.fw"));
            let why = match read_beginning(&file) {
                Ok(bytes) if bytes.len() as u64 <= FILE_BYTES_MAX => {
                    return Some(decode_lines(&bytes));
                }
                Err(error) if error.kind() == ErrorKind::NotFound => return None,
                Ok(_) => "larger than 1 MiB".to_owned(),
                Err(error) => error.to_string(),
            };
            problem = Some(format!("{}: {why}", file.display()));
            None
        });
        Self {
            is_cluster_unknown: cluster.is_none() && !is_on_host,
            guest: guest.unwrap_or_default(),
            cluster: cluster.unwrap_or_default(),
            problem,
        }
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

    /// The files that may define a name such as `dc/office`, and the name without its scope.
    pub(super) fn scoped<'a>(&self, entry: &'a str) -> (Vec<&str>, &'a str) {
        match entry.split_once('/') {
            Some(("guest", name)) => (vec![&self.guest], name),
            Some(("dc", name)) => (vec![&self.cluster], name),
            _ => (vec![&self.guest, &self.cluster], entry),
        }
    }

    pub(super) fn alias(&self, entry: &str) -> Option<&str> {
        let (files, name) = self.scoped(entry);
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
