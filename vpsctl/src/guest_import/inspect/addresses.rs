//! Finds static addresses of the guest that anti-spoofing would drop.

use drover_proto::v1::SourceCheck;
use drover_types::InterfaceAddress;

use super::evidence::{Evidence, Outcome, Verdict};
use super::network_files::{address, settings};
use super::{Findings, yaml};
use crate::disk_copy::Disk;
use crate::guest_import::plan::Plan;

/// Proxmox's drive has 4 MiB, and the files of larger ones come first.
const SEED_BYTES_MAX: u64 = 4 << 20;
const SHOWN_MAX: usize = 8;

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
    let interfaces = &plan.spec.interfaces;
    let is_off = plan
        .spec
        .firewall
        .as_ref()
        .is_some_and(|firewall| firewall.source_check() == SourceCheck::Off);
    // An interface without addresses may use any.
    if is_off
        || plan.renumbers
        || interfaces.is_empty()
        || interfaces.iter().any(|interface| interface.addresses.is_empty())
    {
        return None;
    }
    let stored: Vec<InterfaceAddress> = interfaces
        .iter()
        .flat_map(|interface| &interface.addresses)
        .filter_map(|word| address(word))
        .collect();
    let on_seed = findings
        .seed_addresses
        .iter()
        .map(|address| (*address, "the cloud-init drive", Outcome::Failed));
    // The guest may also use an address only for itself, as on a bridge for containers.
    let in_files = findings
        .network
        .clues()
        .addresses
        .iter()
        .map(|(address, path)| (*address, path.as_str(), Outcome::Warning));
    let dropped: Vec<_> = on_seed
        .chain(in_files)
        .filter(|(address, ..)| !stored.contains(address))
        .take(SHOWN_MAX)
        .collect();
    let outcome = dropped.first()?.2;
    let list: Vec<String> =
        dropped.iter().map(|(address, place, _)| format!("{address} (in {place})")).collect();
    Some(Evidence::configured(list).judge(|list| {
        (
            outcome,
            format!(
                "anti-spoofing will drop {}: pass --address for each that the guest uses",
                list.join(", ")
            ),
        )
    }))
}
