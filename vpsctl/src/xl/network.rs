//! Translates `vif` entries into interfaces.
//!
//! Xen does not need to know a guest's addresses, but anti-spoofing does. An import that would
//! certainly cut the guest off is refused, and one that might gets a note.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use drover_proto::v1::NetworkInterface;
use drover_types::{ADDRESSES_MAX, INTERFACES_MAX, InterfaceAddress, Subnet};

use super::Import;
use crate::parse;

/// The value of `--address`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GuestAddress {
    vif: usize,
    /// `None` lets the network assign one.
    address: Option<InterfaceAddress>,
}

impl FromStr for GuestAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const ACCEPTED: &str =
            "accepted: an address without prefix length, or new; for the second vif: 1=192.0.2.10";
        let (vif, address) = text.split_once('=').unwrap_or(("0", text));
        let address = (address != "new").then(|| address.parse()).transpose();
        Ok(Self {
            vif: vif.parse().map_err(|_| ACCEPTED)?,
            address: address.map_err(|_| ACCEPTED)?,
        })
    }
}

impl Import<'_> {
    pub(super) fn interfaces(&mut self) -> Vec<NetworkInterface> {
        let vifs = self.list("vif");
        if vifs.len() > INTERFACES_MAX {
            self.wrong.push(format!("vif: {}; accepted: at most {INTERFACES_MAX}", vifs.len()));
        }
        if let Some(given) = self.options.addresses.iter().find(|given| given.vif >= vifs.len()) {
            self.wrong.push(format!("--address: the configuration has no vif[{}]", given.vif));
        }
        if vifs.is_empty() && self.options.network.is_some() {
            self.notes.push("--network has no effect: the configuration has no vif".to_owned());
        }
        let mut interfaces = Vec::new();
        for (index, vif) in vifs.iter().enumerate() {
            match self.interface(index, vif) {
                Ok(interface) => interfaces.push(interface),
                Err(wrong) => self.wrong.push(format!("vif[{index}]: {wrong}")),
            }
        }
        interfaces
    }

    fn interface(&mut self, index: usize, vif: &str) -> Result<NetworkInterface, String> {
        let (mut taken, mut others, mut addresses) = (Vec::new(), Vec::new(), Vec::new());
        for part in vif.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            match (name.trim(), value.trim()) {
                (name @ ("mac" | "bridge"), value) => taken.push(format!("{name}={value}")),
                ("ip", value) if !self.given(index).any(|address| address.is_none()) => {
                    for word in value.split_whitespace() {
                        addresses.extend(self.addresses(index, word)?);
                    }
                }
                ("script", script) if !script.ends_with("vif-bridge") => self.notes.push(format!(
                    "vif[{index}]: script={script} is not run: the interface joins a bridge, on which \
                     the guest's gateway must be reachable"
                )),
                // These only concern Xen's host and its emulated cards.
                ("type" | "model" | "vifname" | "script" | "backend", _) => {}
                (name, _) => others.push(name),
            }
        }
        if !others.is_empty() {
            self.notes.push(format!("vif[{index}]: ignored settings: {}", others.join(", ")));
        }
        let text = if taken.is_empty() { "default".to_owned() } else { taken.join(",") };
        let mut interface = parse::interface(&text)?;
        addresses.extend(self.given(index).flatten().map(InterfaceAddress::ip));
        for address in addresses.iter().map(ToString::to_string) {
            if !interface.addresses.contains(&address) {
                interface.addresses.push(address);
            }
        }
        if let Some(network) = self.options.network {
            network.clone_into(&mut interface.network);
            interface.bridge.clear();
        } else if !interface.bridge.is_empty() {
            let bridge = &interface.bridge;
            self.notes.push(format!("vif[{index}]: bridge {bridge} must exist on the nodes"));
        }
        self.check_reachable(index, &addresses)?;
        Ok(interface)
    }

    fn given(&self, index: usize) -> impl Iterator<Item = Option<InterfaceAddress>> {
        let given = self.options.addresses.iter().filter(move |given| given.vif == index);
        given.map(|given| given.address)
    }

    /// One word of `ip=`: an address, an address with its prefix length, or a block of addresses.
    fn addresses(&mut self, index: usize, word: &str) -> Result<Vec<IpAddr>, String> {
        let Ok(block) = word.parse::<Subnet>() else {
            let (address, prefix) = word.split_once('/').unwrap_or((word, ""));
            let address = address.parse().map_err(|_| {
                format!("ip={word}; accepted: addresses or subnets, separated by spaces")
            })?;
            if !prefix.is_empty() {
                self.notes.push(format!(
                    "vif[{index}]: {word} is imported as the single address {address}"
                ));
            }
            return Ok(vec![address]);
        };
        let (addresses, outcome) = match expand(block.addresses(), block.is_ipv4()) {
            Some(addresses) => (addresses, "each of its addresses is assigned to the interface"),
            None if self.options.no_source_check => (vec![], "it is not reserved for the guest"),
            None if self.given(index).flatten().any(|address| block.contains(address)) => {
                (vec![], "anti-spoofing allows only the addresses given with --address")
            }
            None => {
                // A network needs an address even without anti-spoofing.
                let alternative =
                    if self.options.network.is_some() { "" } else { ", or use --source-check off" };
                return Err(format!(
                    "{word} has more than the {ADDRESSES_MAX} addresses that an interface can hold, so \
                     anti-spoofing would drop them; list those in use with --address {index}=ADDRESS{alternative}"
                ));
            }
        };
        self.notes.push(format!("vif[{index}]: {word}: {outcome}"));
        Ok(addresses)
    }

    fn check_reachable(&mut self, index: usize, addresses: &[IpAddr]) -> Result<(), String> {
        let flag = format!("--address {index}=ADDRESS");
        let wants_new = self.given(index).any(|address| address.is_none());
        let has = |ipv4: bool| addresses.iter().any(|address| address.is_ipv4() == ipv4);
        let note = match (self.options.network, addresses) {
            (None, _) if wants_new => return Err("--address new needs --network".to_owned()),
            (Some(_), _) if wants_new => {
                "configure the new address in the guest; vpsctl domain show prints it".to_owned()
            }
            (Some(_), []) => {
                return Err(format!(
                    "ip= names no single address, so --network would assign another one; pass \
                     {flag} for each address that the guest uses, or --address {index}=new"
                ));
            }
            (None, []) => format!(
                "the guest's addresses are unknown, so they are neither checked nor reserved, and a \
                 network may assign them to another domain; pass {flag}"
            ),
            _ if self.options.no_source_check || (has(true) && has(false)) => return Ok(()),
            _ => format!(
                "anti-spoofing will drop the guest's own {} addresses; if it has any, pass {flag} for \
                 each, or --source-check off",
                if has(true) { "IPv6" } else { "IPv4" }
            ),
        };
        self.notes.push(format!("vif[{index}]: {note}"));
        Ok(())
    }
}

/// The addresses of a block, if an interface can hold them all.
fn expand(numbers: RangeInclusive<u128>, is_ipv4: bool) -> Option<Vec<IpAddr>> {
    let address = |number: u128| match is_ipv4 {
        true => IpAddr::from(Ipv4Addr::from(number as u32)),
        false => IpAddr::from(Ipv6Addr::from(number)),
    };
    let fits = numbers.end() - numbers.start() < ADDRESSES_MAX as u128;
    fits.then(|| numbers.map(address).collect())
}
