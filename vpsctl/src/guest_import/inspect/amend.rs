//! Corrects and completes a guest's description from what its disks contain.

use drover_proto::v1::Firmware;
use drover_types::MacAddress;

use super::interfaces::has_name;
use super::network_files::Selector;
use super::{DiskFacts, Findings, version};
use crate::guest_import::description::{Bus, Description, Format};
use crate::guest_import::plan::{GuestMac, Plan, Position};

impl Findings {
    /// Makes the only disk that can boot the first one, because the BIOS tries no other.
    /// Returns whether that changes the plan.
    pub(crate) fn amend_boot_disk(&self, guest: &mut Description, plan: &Plan) -> bool {
        let firmware = plan.spec.boot.as_ref().map(|boot| boot.firmware()).unwrap_or_default();
        let is_stated = guest.disks.iter().any(|disk| disk.is_first_in_boot_order);
        let rank = |disk: &DiskFacts| {
            let has_loader = if firmware == Firmware::Uefi {
                disk.has_efi_partition
            } else {
                disk.has_boot_code == Some(true)
            };
            // Partitioning tools put boot code on data disks too.
            (has_loader, has_loader && !is_stated && disk.may_have_system)
        };
        let disks = self.disks.clues();
        let best = disks.iter().map(rank).max();
        let mut candidates = disks.iter().enumerate().filter(|(_, disk)| Some(rank(disk)) == best);
        let (Some((index @ 1.., _)), None) = (candidates.next(), candidates.next()) else {
            return false;
        };
        // UEFI finds the partition on any disk, and moving a disk that keeps its bus would rename it.
        let keeps_bus = |bus: &Bus| match bus {
            Bus::Virtio | Bus::Seed => true,
            other => other.equivalent().is_some() && plan.machine.has_device_choice(),
        };
        let keeps_names =
            firmware == Firmware::Uefi && guest.disks.iter().all(|disk| keeps_bus(&disk.bus));
        if firmware == Firmware::Unspecified || keeps_names || disks[0].has_boot_code.is_none() {
            return false;
        }
        let label = &plan.disks[index].0;
        guest.disks.iter_mut().for_each(|disk| disk.is_first_in_boot_order = disk.label == *label);
        guest.notes.push(format!("disk {label} is the only one that can boot"));
        true
    }

    /// Lets the system on the disks decide whether the guest is Windows.
    pub(crate) fn amend_system(&self, guest: &mut Description) {
        let Some(is_windows) = self.is_windows.filter(|found| *found != guest.is_windows) else {
            return;
        };
        guest.is_windows = is_windows;
        if guest.format == Format::Ovf {
            guest.has_local_clock = is_windows;
        }
        guest.notes.push(match is_windows {
            true => "the boot disk has Windows, so the domain is marked as Windows".to_owned(),
            false => "the configuration suggests Windows, but the disks have another system, so the domain is not marked as Windows; to override that, pass --guest windows".to_owned(),
        });
    }

    /// Records the devices that the guest's kernel supports.
    pub(crate) fn amend_drivers(&self, guest: &mut Description) {
        if let Some(kernel) = self.kernel.clues() {
            guest.drivers = kernel.drivers();
        }
    }

    /// Gives the interfaces the names that the guest's network configuration has, if a domain can keep
    /// those names and it is clear which belongs to which.
    pub(crate) fn amend_names(&self, guest: &mut Description) {
        let selectors = self.network.clues().selectors.iter();
        let selectors: Vec<&Selector> = selectors.filter(|found| !found.only_renames).collect();
        let names = selectors.iter().flat_map(|selector| &selector.names);
        let mut unused: Vec<&String> =
            names.filter(|name| Position::named(name).is_some()).collect();
        unused.sort_by_key(|name| (Position::named(name), *name));
        unused.dedup();
        let mut open = Vec::new();
        for (index, interface) in guest.interfaces.iter_mut().enumerate() {
            let mac = interface.mac.as_ref().and_then(|mac| mac.parse().ok());
            let has_mac =
                |selector: &&&Selector| mac.is_some_and(|mac| selector.macs.contains(&mac));
            let with_mac = selectors.iter().filter(has_mac).flat_map(|selector| &selector.names);
            let possible = interface.possible_names().unwrap_or_default();
            interface.name = with_mac.chain(&possible).find(|name| unused.contains(name)).cloned();
            unused.retain(|name| Some(*name) != interface.name.as_ref());
            let needs_no_name = selectors.iter().any(|selector| match selector.macs.is_empty() {
                true => has_name(selector, &format!("eth{index}")),
                false => has_mac(&selector),
            });
            if interface.name.is_none() && !needs_no_name {
                open.push(interface);
            }
        }
        if open.len() == unused.len() {
            for (interface, name) in open.into_iter().zip(unused) {
                interface.name = Some(name.clone());
            }
        }
    }

    /// Gives the interfaces without a MAC address those that the guest's network configuration selects,
    /// if it is clear which belongs to which.
    pub(crate) fn amend_macs(&self, guest: &mut Description, given: &[GuestMac]) {
        let configured = guest.macs().into_iter().filter_map(|mac| mac.parse().ok());
        let taken: Vec<MacAddress> =
            configured.chain(given.iter().filter_map(|flag| flag.mac)).collect();
        let mut found: Vec<(Option<&String>, MacAddress, &str)> = Vec::new();
        for selector in &self.network.clues().selectors {
            let [mac] = selector.macs[..] else { continue };
            let name = selector.new_name.as_ref().or_else(|| selector.names.first());
            match found.iter_mut().find(|(_, other, _)| *other == mac) {
                Some((known, ..)) => *known = known.or(name),
                None if taken.contains(&mac) => {}
                None => found.push((name, mac, &selector.path)),
            }
        }
        let open = guest.interfaces.iter_mut().enumerate().filter(|(index, interface)| {
            interface.mac.is_none() && given.iter().all(|flag| flag.interface != *index)
        });
        let open: Vec<_> = open.collect();
        // Several are told apart by the numbers in their names, as in `eth0` and `eth1`.
        let number = |name: Option<&String>| name.map(|name| version(name)).unwrap_or_default();
        found.sort_by_key(|(name, ..)| number(*name));
        let is_ordered = found
            .windows(2)
            .all(|pair| !number(pair[0].0).is_empty() && number(pair[0].0) < number(pair[1].0));
        if found.len() != open.len() || !is_ordered {
            return;
        }
        for ((index, interface), (_, mac, path)) in open.into_iter().zip(found) {
            interface.mac = Some(mac.to_string());
            guest.notes.push(format!(
                "interface[{index}]: the configuration has no MAC address, so it gets {mac} from the guest's {path}; to choose another, pass --mac"
            ));
        }
    }
}
