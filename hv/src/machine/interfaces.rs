//! The machine's network interfaces: their creation, and their removal from a running guest.
//!
//! The node disconnects the tap, so a removal does not depend on the guest. The function stays on
//! the bus until the domain stops, hidden if the guest has ejected it. The machine's state therefore
//! keeps its shape, and the guest can migrate at any time.

use std::io;
use std::sync::Arc;

use drover_types::MacAddress;
use drover_vmm_api::config::{DomainConfig, InterfaceConfig, InterfaceModel};

use super::xen::XenGuest;
use super::{HostDevices, Machine, MachineError, StartMode};
use crate::e1000::E1000;
use crate::memory::GuestMemory;
use crate::migratable::InterfaceShape;
use crate::net::{HostLink, NetCounters};
use crate::pci::{PciBus, hot_plug_slots, slot_bit};
use crate::platform::ThreadedDevice;
use crate::virtio::net::Net;
use crate::virtio::{LegacySupport, VirtioDevice, VirtioPci};
use crate::xen::Device;

/// The interfaces of a machine, in configuration order.
#[derive(Default)]
pub(super) struct Interfaces {
    /// Each with its slot. A Xen guest has none.
    cards: Vec<(u8, Card)>,
    counters: Vec<Arc<NetCounters>>,
    /// The devices that are not virtio PCI functions, for the machine to pause.
    pub(super) other_handles: Vec<Arc<dyn ThreadedDevice>>,
}

enum Card {
    Virtio(Arc<VirtioPci>),
    E1000(Arc<E1000>),
}

/// The buses to which interfaces are attached.
pub(super) struct Buses<'a> {
    pub(super) pci: &'a PciBus,
    /// Has the interrupt pins.
    pub(super) legacy: Option<&'a LegacySupport>,
    pub(super) xen: Option<&'a XenGuest>,
}

impl Interfaces {
    /// Creates the interfaces, paused. `add_virtio` puts a device into a slot, and gets its name for
    /// errors.
    pub(super) fn create(
        config: &DomainConfig,
        host: &HostDevices,
        mode: StartMode,
        memory: &GuestMemory,
        buses: &Buses<'_>,
        mut add_virtio: impl FnMut(
            Box<dyn VirtioDevice>,
            Option<u8>,
            String,
        ) -> Result<Arc<VirtioPci>, MachineError>,
    ) -> Result<Self, MachineError> {
        let mut interfaces = Self::default();
        for (index, interface) in config.interfaces.iter().enumerate() {
            let at = format!("interfaces[{index}]");
            let failed = |source| MachineError::Device { device: at.clone(), source };
            let (link, mac) = (host.link(config, index), interface.mac_address()?);
            interfaces.counters.push(Arc::clone(&link.counters));
            let net =
                |link| Box::new(net(config, interface, link, mac).with_vhost(host.vhost(index)));
            if let Some(xen) = buses.xen {
                let added = xen.add_device(Device::interface(index as u32), net(link));
                interfaces.other_handles.push(added.map_err(failed)?);
                continue;
            }
            let is_added = mode == StartMode::Successor && !host.is_inherited(index);
            let slot = choose_slot(buses.pci, config, index, is_added);
            let card = match interface.model {
                InterfaceModel::Virtio => Card::Virtio(add_virtio(net(link), Some(slot), at)?),
                InterfaceModel::E1000 => {
                    let pin = buses.legacy.map(|legacy| legacy.pins.pin(slot));
                    let pin = pin.ok_or_else(|| io::Error::other("no interrupt pins"));
                    let card = pin.and_then(|pin| E1000::new(link, mac, slot, pin, memory.clone()));
                    let card = Arc::new(card.map_err(failed)?);
                    buses.pci.add(slot, Arc::clone(&card) as _);
                    interfaces.other_handles.push(Arc::clone(&card) as _);
                    Card::E1000(card)
                }
            };
            interfaces.cards.push((slot, card));
        }
        Ok(interfaces)
    }

    fn virtio(&self) -> impl Iterator<Item = &VirtioPci> {
        self.cards.iter().filter_map(|(_, card)| match card {
            Card::Virtio(function) => Some(function.as_ref()),
            Card::E1000(_) => None,
        })
    }
}

/// The PCI slot of an interface. One that `is_added` to a running guest is announced to it.
fn choose_slot(pci: &PciBus, config: &DomainConfig, index: usize, is_added: bool) -> u8 {
    let Some(slot) = config.interface_slot(index) else {
        pci.skip(config.interfaces[index].gap);
        return pci.next_slot();
    };
    if is_added {
        pci.insert_at_restore(slot);
    }
    slot
}

/// The virtio-net device of an interface, which also serves Xen guests.
fn net(config: &DomainConfig, interface: &InterfaceConfig, link: HostLink, mac: MacAddress) -> Net {
    let net = Net::new(link, mac).with_mtu(interface.mtu);
    if !config.is_multi_queue(interface) {
        return net;
    }
    let are_small = config.hyper_v && config.machine().has_small_windows_receive_queues();
    net.with_queue_pairs(config.queue_pairs(interface)).with_small_receive_queues(are_small)
}

impl Machine {
    /// The slots of bus 0 that have an interface, one bit each.
    pub(super) fn interface_slots(&self) -> u32 {
        self.interfaces.cards.iter().fold(0, |slots, (slot, _)| slots | slot_bit(*slot))
    }

    pub(super) fn interface_shapes(&self) -> Vec<InterfaceShape> {
        let shape = |interface: &InterfaceConfig| {
            let mac = interface.mac_address().ok()?.bytes();
            Some(InterfaceShape { mac, model: interface.model })
        };
        self.config.interfaces.iter().filter_map(shape).collect()
    }

    /// The traffic counters of each network interface.
    pub fn net_counters(&self) -> &[Arc<NetCounters>] {
        &self.interfaces.counters
    }

    /// Allows or ends the [delegation](VirtioDevice::delegate) of queues to the kernel.
    pub fn allow_delegation(&self, is_allowed: bool) {
        self.interfaces.virtio().for_each(|interface| interface.allow_delegation(is_allowed));
    }

    pub(super) fn log_kernel_writes(&self, is_on: bool) {
        self.interfaces.virtio().for_each(|interface| interface.log_kernel_writes(is_on));
    }

    /// Takes the link of the interface with this index down, and asks the guest to release the
    /// device if its machine version allows that. Idempotent. A Xen guest is not notified.
    pub fn remove_interface(&self, index: usize) {
        let Some((slot, card)) = self.interfaces.cards.get(index) else { return };
        match card {
            Card::Virtio(function) => _ = function.with(Net::disconnect),
            Card::E1000(card) => card.disconnect(),
        }
        let hot_plug = self.devices.pci.hot_plug();
        if hot_plug_slots(self.config.machine()).contains(slot) {
            hot_plug.request_removal(*slot);
        } else if self.config.machine().has_legacy_virtio() {
            hot_plug.request_release(*slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::tests::{MAC, SocketLink};

    #[test]
    fn only_windows_has_small_receive_queues_from_version_7() {
        let sizes = |machine_version: u32, hyper_v: bool| {
            let config = serde_json::json!({
                "uid": "u", "name": "domains/a", "epoch": 1, "vcpus": 2, "memory_bytes": 0,
                "machine_version": machine_version, "hyper_v": hyper_v,
                "interfaces": [{ "mac": MAC.to_string(), "tap": "tap0" }],
            });
            let config: DomainConfig = serde_json::from_value(config).unwrap();
            net(&config, &config.interfaces[0], SocketLink::pair().0, MAC).queue_sizes().to_vec()
        };
        assert_eq!(sizes(7, true), [256, 1024, 256, 1024, 64]);
        assert_eq!(sizes(7, false), [1024, 1024, 1024, 1024, 64]);
        assert_eq!(sizes(6, true), sizes(7, false));
    }
}
