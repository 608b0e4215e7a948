//! Tests that the released machine versions keep their tables and their state, byte for byte. The
//! checksums must never change.

use std::sync::Arc;

use drover_types::MachineVersion;
use serde_json::json;
use sha2::{Digest, Sha256};
use vmm_sys_util::eventfd::EventFd;

use crate::acpi::{self, Hardware, Tables};
use crate::pci::tests::TestWiring;
use crate::pci::{self, Chipset, HotPlug, PciBus, PinLines};
use crate::platform::TestLine;
use crate::state::{self, MachineState};
use crate::usb::Xhci;
use crate::virtio::console::{Port, VirtioConsole};
use crate::virtio::{LegacySupport, VirtioPci};
use crate::{firmware, memory, smbios};

/// A checksum for each version, over its machines without and with firmware.
fn checksums(bytes: impl Fn(MachineVersion, bool) -> Vec<u8>) -> [u32; 7] {
    let both = |version| [bytes(version, false), bytes(version, true)].concat();
    // A CRC would hide changes in state sections, which contain their own.
    let digests = [1, 2, 3, 4, 5, 6, 7].map(|number| Sha256::digest(both(number.into())));
    digests.map(|digest| u32::from_be_bytes(std::array::from_fn(|index| digest[index])))
}

#[test]
fn the_acpi_tables_are_unchanged() {
    let found = checksums(|version, is_pc| {
        let hardware = Hardware {
            vcpus: 2,
            vcpus_max: version.has_hot_add().then_some(8),
            added_memory: (6 << 30, 1 << 30),
            generation: Some(acpi::GENERATION_START),
            pci_windows: (pci::MMIO_START, pci::MMIO_END),
            is_pc,
            version,
            named_slots: 1 << 3 | 1 << 18,
            interface_slots: 1 << 2 | 1 << 3 | 1 << 18,
            extra_slots: Default::default(),
            boot_bytes: 4 << 30,
            has_tpm: is_pc && version.has_pc_timers(),
        };
        let tables = Tables::new(&hardware, 0xe_0040);
        let files = firmware::files::files(&hardware, hardware.boot_bytes, &[]);
        let files = files.into_iter().map(|(_, content)| content);
        files.chain([tables.bytes, tables.rsdp]).flatten().collect()
    });
    assert_eq!(
        found,
        [0xccda_20a1, 0xccda_20a1, 0x76a1_ca0b, 0x5698_14e9, 0x03a4_22b5, 0x05e6_7254, 0xb0d4_02c7]
    );
}

#[test]
fn the_smbios_tables_are_unchanged() {
    let found = checksums(|version, is_pc| {
        let config = json!({
            "uid": "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11", "name": "domains/d", "epoch": 1,
            "vcpus": 2, "memory_bytes": 1 << 30, "machine_version": version.stored(),
            "firmware": is_pc.then(|| json!({"uefi": {"code": "/c", "variables": "/v"}})),
        });
        let files = smbios::files(&serde_json::from_value(config).unwrap());
        files.into_iter().flat_map(|(_, content)| content).collect()
    });
    assert_eq!(
        found,
        [0x5e40_d1f3, 0x92e1_26c2, 0x6561_562d, 0x6ae1_e5b5, 0xe940_2c8c, 0xd259_9bcd, 0x98be_403f]
    );
}

#[test]
fn the_state_of_the_pci_bus_is_unchanged() {
    let found = checksums(|version, is_pc| {
        let (memory, wiring) = (memory::create(1 << 20).unwrap(), Arc::<TestWiring>::default());
        let event = EventFd::new(libc::EFD_NONBLOCK).unwrap();
        let hot_plug = HotPlug::new(event, Box::new(|| ())).for_machine(version);
        let pins = PinLines::new(|_| Box::<TestLine>::default());
        let chipset = if is_pc { Chipset::Pc } else { Chipset::HostBridge };
        let mut bus = PciBus::new(wiring.clone(), hot_plug, chipset);
        if is_pc && version.has_pc_devices() {
            let usb = Xhci::new(memory.clone(), wiring.clone(), None).unwrap();
            bus.add_to_chipset(pci::USB, Arc::new(usb));
        }
        let legacy = LegacySupport { pins, is_transitional: true };
        let legacy = version.has_legacy_virtio().then_some(&legacy);
        let console = Box::new(VirtioConsole::new(Port::new().unwrap()));
        bus.add(2, Arc::new(VirtioPci::new(console, 2, memory, wiring, legacy).unwrap()));
        bus.hot_plug().request_release(2);
        state::encode(&MachineState { sections: bus.save() }).unwrap()
    });
    assert_eq!(
        found,
        [0xaf58_c8d8, 0xaf58_c8d8, 0xaf58_c8d8, 0x77cf_7de8, 0xe416_c843, 0xe416_c843, 0xe416_c843]
    );
}
