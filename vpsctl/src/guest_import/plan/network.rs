//! Plans the interfaces.
//!
//! Other platforms do not need to know a guest's addresses, but anti-spoofing does. An import that would
//! certainly cut the guest off is refused, and one that might gets a note.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use drover_proto::v1::{InterfaceModel, NetworkInterface};
use drover_types::{ADDRESSES_MAX, INTERFACES_MAX, InterfaceAddress, MacAddress, Subnet};

use super::Planner;
use crate::guest_import::description::{Format, SourceInterface};
use crate::parse;

/// The value of `--address`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GuestAddress {
    interface: usize,
    /// `None` lets the network assign one.
    address: Option<InterfaceAddress>,
}

impl FromStr for GuestAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const ACCEPTED: &str = "accepted: an address without prefix length, or new; for the second interface: 1=192.0.2.10";
        let (interface, address) = text.split_once('=').unwrap_or(("0", text));
        let address = (address != "new").then(|| address.parse()).transpose();
        Ok(Self {
            interface: interface.parse().map_err(|_| ACCEPTED)?,
            address: address.map_err(|_| ACCEPTED)?,
        })
    }
}

/// The value of `--mac`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GuestMac {
    pub(crate) interface: usize,
    /// `None` lets the cluster generate one.
    pub(crate) mac: Option<MacAddress>,
}

impl FromStr for GuestMac {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const ACCEPTED: &str = "accepted: a unicast MAC address, or new; for the second interface: 1=52:54:00:12:34:56";
        let (interface, mac) = text.split_once('=').unwrap_or(("0", text));
        Ok(Self {
            interface: interface.parse().map_err(|_| ACCEPTED)?,
            mac: (mac != "new").then(|| mac.parse()).transpose().map_err(|_| ACCEPTED)?,
        })
    }
}

/// The value of `--network`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GuestNetwork {
    /// `None` stands for all interfaces that have no network of their own.
    interface: Option<usize>,
    name: String,
}

impl FromStr for GuestNetwork {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some((interface, name)) = text.split_once('=') else {
            return Ok(Self { interface: None, name: parse::network(text)? });
        };
        let accepted = |_| "accepted: a network; for the second interface: 1=lan".to_owned();
        Ok(Self {
            interface: Some(interface.parse().map_err(accepted)?),
            name: parse::network(name)?,
        })
    }
}

impl<'a> Planner<'a> {
    pub(super) fn interfaces(&mut self) -> Vec<NetworkInterface> {
        let (sources, noun) = (&self.guest.interfaces, self.interface_noun());
        if sources.len() > INTERFACES_MAX {
            self.wrong
                .push(format!("{noun}: {}; accepted: at most {INTERFACES_MAX}", sources.len()));
        }
        let addresses = self.options.addresses.iter().map(|given| ("--address", given.interface));
        let networks =
            self.options.networks.iter().filter_map(|given| Some(("--network", given.interface?)));
        let macs = self.options.macs.iter().map(|given| ("--mac", given.interface));
        let models = self.options.models.iter();
        let models = models.filter_map(|given| Some(("--interface-model", given.interface?)));
        let connected = self.options.connected.iter().map(|index| ("--connect-interface", *index));
        let mut flags = addresses.chain(networks).chain(macs).chain(models).chain(connected);
        if let Some((flag, index)) = flags.find(|(_, at)| *at >= sources.len()) {
            self.wrong.push(format!("{flag}: the configuration has no {noun}[{index}]"));
        }
        if sources.is_empty() && !self.options.networks.is_empty() {
            self.notes.push(format!("--network has no effect: the configuration has no {noun}"));
        }
        let mut interfaces = Vec::new();
        for (index, source) in sources.iter().enumerate() {
            // A domain's links are always up, and a standby would take the live server's address.
            if let Some(setting) = source.disconnected_by
                && !self.options.connected.contains(&index)
            {
                self.wrong.push(format!(
                    "{noun}[{index}]: it is disconnected ({setting}), but a domain's interfaces are \
                     always connected; remove it on the source, or pass --connect-interface {index}"
                ));
            }
            match self.interface(index, source) {
                Ok(interface) => interfaces.push(interface),
                Err(wrong) => self.wrong.push(format!("{noun}[{index}]: {wrong}")),
            }
        }
        interfaces
    }

    fn interface_noun(&self) -> &'static str {
        if self.guest.format == Format::Xl { "vif" } else { "interface" }
    }

    pub(super) fn note_interface(&mut self, index: usize, note: &str) {
        self.notes.push(format!("{}[{index}]: {note}", self.interface_noun()));
    }

    fn network(&self, index: usize) -> Option<&'a str> {
        let mut given = self.options.networks.iter().rev();
        let own = given.clone().find(|given| given.interface == Some(index));
        let found = own.or_else(|| given.find(|given| given.interface.is_none()));
        found.map(|given| given.name.as_str())
    }

    fn interface(
        &mut self,
        index: usize,
        source: &SourceInterface,
    ) -> Result<NetworkInterface, String> {
        let mut addresses = Vec::new();
        if !self.wants_new(index) {
            for word in source.addresses.iter().filter(|word| !is_link_local(word)) {
                addresses.extend(self.addresses(index, word)?);
            }
        }
        let given_mac = self.options.macs.iter().rfind(|given| given.interface == index);
        let mac = given_mac
            .map_or_else(|| source.mac.clone(), |given| given.mac.map(|mac| mac.to_string()));
        let settings = [("mac", &mac), ("bridge", &source.bridge), ("vlan", &source.vlan)];
        let taken: Vec<String> = settings
            .iter()
            .filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?)))
            .collect();
        let text = if taken.is_empty() { "default".to_owned() } else { taken.join(",") };
        let mut interface = parse::interface(&text)?;
        addresses.extend(self.given(index).flatten().map(InterfaceAddress::ip));
        for address in addresses.iter().map(ToString::to_string) {
            if !interface.addresses.contains(&address) {
                interface.addresses.push(address);
            }
        }
        if self.wants_new(index) && !addresses.is_empty() {
            // The cluster adds an address to the listed ones only on request.
            for any in [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()] {
                let is_missing = addresses.iter().all(|other| other.is_ipv4() != any.is_ipv4());
                interface.addresses.extend(is_missing.then(|| any.to_string()));
            }
        }
        if let Some(network) = self.network(index) {
            network.clone_into(&mut interface.network);
            interface.bridge.clear();
            if let vlan @ 1.. = std::mem::take(&mut interface.vlan) {
                self.note_interface(
                    index,
                    &format!("VLAN {vlan} is replaced by that of {network}"),
                );
            }
        } else if !interface.bridge.is_empty() {
            let note = format!("bridge {} must exist on the nodes", interface.bridge);
            self.note_interface(index, &note);
        } else if self.guest.format != Format::Xl {
            self.note_interface(
                index,
                "it joins the nodes' default bridge; to choose, pass --network",
            );
        }
        if mac.is_none() && given_mac.is_none() && self.guest.format != Format::Xl {
            self.note_interface(
                index,
                "the configuration has no MAC address, so it gets a new one; to choose, pass --mac",
            );
        }
        if self.interface_model(index, source) == InterfaceModel::E1000 {
            interface.set_model(InterfaceModel::E1000);
        }
        self.check_reachable(index, &addresses)?;
        Ok(interface)
    }

    fn given(&self, index: usize) -> impl Iterator<Item = Option<InterfaceAddress>> {
        let given = self.options.addresses.iter().filter(move |given| given.interface == index);
        given.map(|given| given.address)
    }

    pub(super) fn wants_new(&self, index: usize) -> bool {
        self.given(index).any(|address| address.is_none())
    }

    /// Whether a single address of the interface, configured or given, lies in the block.
    fn has_address_in(&self, index: usize, block: Subnet) -> bool {
        let configured =
            self.guest.interfaces[index].addresses.iter().filter_map(|word| word.parse().ok());
        self.given(index).flatten().chain(configured).any(|address| block.contains(address))
    }

    /// One configured value: an address, an address with its prefix length, or a block of addresses.
    fn addresses(&mut self, index: usize, word: &str) -> Result<Vec<IpAddr>, String> {
        let Ok(block) = word.parse::<Subnet>() else {
            let (address, prefix) = word.split_once('/').unwrap_or((word, ""));
            let address = address.parse().map_err(|_| {
                format!("ip={word}; accepted: addresses or subnets, separated by spaces")
            })?;
            if !prefix.is_empty() {
                self.note_interface(
                    index,
                    &format!("{word} is imported as the single address {address}"),
                );
            }
            return Ok(vec![address]);
        };
        let (addresses, outcome) = match expand(block.addresses(), block.is_ipv4()) {
            Some(addresses) => (addresses, "each of its addresses is assigned to the interface"),
            None if self.options.no_source_check => (vec![], "it is not reserved for the guest"),
            None if self.has_address_in(index, block) => (
                vec![],
                "anti-spoofing allows only the addresses that are listed singly or given with --address",
            ),
            None => {
                // A network needs an address even without anti-spoofing.
                let alternative =
                    if self.network(index).is_some() { "" } else { ", or use --source-check off" };
                return Err(format!(
                    "{word} has more than the {ADDRESSES_MAX} addresses that an interface can hold, so \
                     anti-spoofing would drop them; list those in use with --address {index}=ADDRESS{alternative}"
                ));
            }
        };
        self.note_interface(index, &format!("{word}: {outcome}"));
        Ok(addresses)
    }

    fn check_reachable(&mut self, index: usize, addresses: &[IpAddr]) -> Result<(), String> {
        let flag = format!("--address {index}=ADDRESS");
        let wants_new = self.wants_new(index);
        let has = |ipv4: bool| addresses.iter().any(|address| address.is_ipv4() == ipv4);
        let note = match (self.network(index), addresses) {
            (None, _) if wants_new => return Err("--address new needs --network".to_owned()),
            (Some(_), _) if wants_new => {
                "configure the new address in the guest; vpsctl domain show prints it".to_owned()
            }
            (Some(_), []) => {
                let source =
                    if self.guest.format == Format::Xl { "ip=" } else { "the configuration" };
                return Err(format!(
                    "{source} names no single address, so --network would assign another one; pass \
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
        self.note_interface(index, &note);
        Ok(())
    }
}

/// Anti-spoofing always allows IPv6 link-local addresses, which filters often list.
fn is_link_local(word: &str) -> bool {
    let address = word.split_once('/').map_or(word, |(address, _)| address);
    address.parse::<Ipv6Addr>().is_ok_and(|address| address.is_unicast_link_local())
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
