//! Finds addresses of the guest that its domain does not get.

use std::collections::BTreeSet;
use std::fmt::Display;

use drover_proto::v1::Network;
use drover_types::{ADDRESSES_MAX, InterfaceAddress, Subnet};

use super::evidence::{Evidence, Outcome, Verdict};
use super::network_files::settings;
use super::network_text::address;
use super::{Findings, yaml};
use crate::disk_copy::Disk;
use crate::guest_import::plan::Plan;

/// Proxmox's drive has 4 MiB, and the files of larger ones come first.
const SEED_BYTES_MAX: u64 = 4 << 20;

/// The addresses that a cloud-init drive configures. Its files are contiguous and padded with zeros,
/// so they can be found without reading its filesystem.
pub(super) fn on_seed(disk: &mut Disk) -> Vec<InterfaceAddress> {
    let mut bytes = vec![0; disk.size().min(SEED_BYTES_MAX) as usize];
    if disk.read_at(0, &mut bytes).is_err() {
        return Vec::new();
    }
    let texts = bytes
        .split(|byte| *byte == 0)
        .filter(|text| text.len() > 16)
        .filter_map(|text| str::from_utf8(text).ok());
    texts
        .filter(|text| !text.starts_with("#cloud-config") && !text.starts_with("#!"))
        .flat_map(in_seed_file)
        .collect()
}

/// Reads cloud-init's network configuration, OpenStack's `network_data.json` or OpenNebula's context.
fn in_seed_file(text: &str) -> Vec<InterfaceAddress> {
    let in_context = settings(text).into_iter().filter_map(|(_, key, value)| {
        address(value)
            .filter(|_| key.starts_with("ETH") && (key.ends_with("_IP") || key.ends_with("_IP6")))
    });
    let in_document = yaml::flatten(text).into_iter().flatten().filter_map(|(keys, value)| {
        match keys.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [.., "subnets", "address"]
            | [.., "ethernets", _, "addresses"]
            | ["networks", "ip_address"] => address(&value),
            _ => None,
        }
    });
    in_context.chain(in_document).collect()
}

/// `None` unless such an address is found: a guest can also add addresses in ways that are not read.
pub(super) fn check(plan: &Plan, findings: &Findings) -> Option<Verdict> {
    let (interfaces, network) = (&plan.spec.interfaces, findings.network.clues());
    if plan.renumbers || interfaces.is_empty() {
        return None;
    }
    // The domain's addresses, and those that have been reported.
    let mut known: BTreeSet<InterfaceAddress> = interfaces
        .iter()
        .flat_map(|interface| &interface.addresses)
        .filter_map(|word| address(word))
        .collect();
    let on_seed = findings.seed_addresses.iter().map(|address| (*address, "the cloud-init drive"));
    let configured = on_seed.chain(with_paths(&network.addresses));
    let mut faults = Vec::new();
    // An interface without addresses may use any.
    if plan.has_anti_spoofing()
        && interfaces.iter().all(|interface| !interface.addresses.is_empty())
    {
        // The guest may use an address of its own files only internally, as on a bridge for containers.
        let is_certain = findings.seed_addresses.iter().any(|address| !known.contains(address));
        let outcome = if is_certain { Outcome::Failed } else { Outcome::Warning };
        let dropped = list(configured.clone().filter(|(address, _)| known.insert(*address)));
        faults.extend(dropped.map(|list| (outcome, format!("anti-spoofing will drop {list}"))));
        let computed = list(network.computed.iter().map(|(word, path)| (word, path.as_str())));
        faults.extend(computed.map(|list| (Outcome::Warning, format!("a command adds {list}"))));
    }
    let unexplained = configured.chain(with_paths(&network.mentioned)).filter(|(address, _)| {
        findings.target_networks.iter().any(|target| is_for_guests(target, *address))
            && known.insert(*address)
    });
    faults.extend(
        list(unexplained).map(|list| {
            (Outcome::Warning, format!("the domain does not get {list} of its network"))
        }),
    );
    let outcome = faults.iter().map(|(outcome, _)| *outcome).max()?;
    let details: Vec<String> = faults.into_iter().map(|(_, detail)| detail).collect();
    Some(Evidence::configured(details).judge(|details| {
        (outcome, format!("{}: pass --address for each that the guest uses", details.join("; ")))
    }))
}

fn with_paths(
    found: &[(InterfaceAddress, String)],
) -> impl Iterator<Item = (InterfaceAddress, &str)> + Clone {
    found.iter().map(|(address, path)| (*address, path.as_str()))
}

/// Whether an address is in the network, and is neither a gateway nor a name server.
fn is_for_guests(network: &Network, candidate: InterfaceAddress) -> bool {
    let subnets = [&network.subnet, &network.ipv6_subnet];
    let mut subnets = subnets.into_iter().filter_map(|text| text.parse::<Subnet>().ok());
    let mut servers = network.name_servers.iter().chain([&network.gateway, &network.ipv6_gateway]);
    subnets.any(|subnet| subnet.interface_addresses().contains(&candidate.number()))
        && servers.all(|server| address(server) != Some(candidate))
}

/// Names as many addresses as an interface can hold, with their places. `None` if there are none.
fn list<'a, T: Display>(found: impl Iterator<Item = (T, &'a str)>) -> Option<String> {
    let found: Vec<(String, &str)> =
        found.map(|(address, place)| (address.to_string(), place)).collect();
    let (shown, rest) = found.split_at(found.len().min(ADDRESSES_MAX));
    let groups = shown.chunk_by(|one, other| one.1 == other.1).map(|group| {
        let addresses: Vec<&str> = group.iter().map(|(address, _)| address.as_str()).collect();
        format!("{} (in {})", addresses.join(", "), group[0].1)
    });
    let more = (!rest.is_empty()).then(|| format!("and {} more", rest.len()));
    let parts: Vec<String> = groups.chain(more).collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}
