//! The virtio-pci transport (virtio 1.2, 4.1). A transitional function also has the ports of the
//! `legacy` interface.

mod legacy;

use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, MutexGuard};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};
use virtio_queue::{Queue, QueueT};
use vm_memory::GuestAddress;

use super::core::{TransportState, status};
use super::notifications::{NOTIFY, NOTIFY_STRIDE, Notifications};
use super::{DeviceHandle, Interrupt, VirtioDevice};
use crate::memory::GuestMemory;
use crate::pci::{
    Bar, ConfigSpace, Identity, Msix, PORT_BYTES, PciFunction, PinLines, WINDOW_BYTES, Wiring,
    command, ports_start, window_start,
};
use crate::state::{self, Encoder, MachineState, StateError, StateSection, kind};

/// Offsets of the structures in the memory window.
mod window {
    use std::ops::Range;
    pub(super) const COMMON: Range<u64> = 0..0x40;
    pub(super) const ISR: Range<u64> = 0x1000..0x1004;
    pub(super) const DEVICE: Range<u64> = 0x2000..0x3000;
    pub(super) const MSIX_TABLE: Range<u64> = 0x4000..0x5000;
    pub(super) const MSIX_PENDING: Range<u64> = 0x5000..0x6000;
}
const PCI_VENDOR: u16 = 0x1af4;
const CAPABILITY_VENDOR: u8 = 0x09;
/// Ring and transport features, offered by every device.
const RING_FEATURES: u64 =
    1 << VIRTIO_F_VERSION_1 | 1 << VIRTIO_RING_F_EVENT_IDX | 1 << VIRTIO_RING_F_INDIRECT_DESC;

/// Values of `cfg_type` in the vendor capability (virtio 1.2, 4.1.4).
mod cfg_type {
    pub(super) const COMMON: u8 = 1;
    pub(super) const NOTIFY: u8 = 2;
    pub(super) const ISR: u8 = 3;
    pub(super) const DEVICE: u8 = 4;
    pub(super) const PCI: u8 = 5;
}

/// The support for old drivers in machine version 5.
#[derive(Debug, Clone)]
pub struct LegacySupport {
    /// The lines of the functions' interrupt pins.
    pub pins: PinLines,
    /// Whether disks and interfaces are transitional.
    pub is_transitional: bool,
}

/// A virtio device as a PCI function.
pub struct VirtioPci {
    handle: Arc<DeviceHandle>,
    msix: Arc<Msix>,
    config: Mutex<ConfigSpace>,
    slot: u8,
    notifications: Notifications,
    /// Offset of the capability through which a guest accesses the window without mapping it
    /// (`VIRTIO_PCI_CAP_PCI_CFG`).
    pci_cap: usize,
    msix_cap: usize,
    features: u64,
    is_transitional: bool,
}

impl std::fmt::Debug for VirtioPci {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VirtioPci").field("slot", &self.slot).finish_non_exhaustive()
    }
}

impl Deref for VirtioPci {
    type Target = DeviceHandle;

    fn deref(&self) -> &DeviceHandle {
        &self.handle
    }
}

impl VirtioPci {
    /// Wraps a device in a PCI function for `slot` and starts its worker.
    ///
    /// # Errors
    /// Fails if no eventfds, interrupt lines or threads are left.
    pub fn new(
        device: Box<dyn VirtioDevice>,
        slot: u8,
        memory: GuestMemory,
        wiring: Arc<dyn Wiring>,
        legacy: Option<&LegacySupport>,
    ) -> io::Result<Self> {
        let device_kind = device.kind();
        let queues = device.queue_sizes().len();
        let features = device.features() | RING_FEATURES;
        // One vector for each queue, one for configuration changes.
        let msix = Arc::new(Msix::new(Arc::clone(&wiring), queues as u16 + 1)?);
        let interrupt = Interrupt::new(Arc::clone(&msix), legacy.map(|it| it.pins.pin(slot)));
        let handle = Arc::new(DeviceHandle::new(device, slot.into(), memory, interrupt)?);
        let transitional_id =
            device_kind.transitional_id.filter(|_| legacy.is_some_and(|it| it.is_transitional));
        let (device, revision, subsystem) = match transitional_id {
            Some(id) => (id, 0, device_kind.number),
            None => (0x1040 + device_kind.number, 1, 0x1100),
        };
        let (class, subsystem) = (device_kind.class, (PCI_VENDOR, subsystem));
        let identity = Identity { vendor: PCI_VENDOR, device, revision, class, subsystem };
        let (mut config, is_transitional) =
            (ConfigSpace::new(identity, None), transitional_id.is_some());
        let (start, bytes) = (window_start(slot) as u32, WINDOW_BYTES as u32);
        let bar = window_bar(is_transitional);
        config.add_bar(bar.into(), Bar::Memory { start, bytes, prefetchable: false });
        if is_transitional {
            config.add_bar(0, Bar::Ports { start: ports_start(slot), bytes: PORT_BYTES });
        }
        if legacy.is_some() {
            config.add_pin();
        }
        let (pci_cap, msix_cap) = add_capabilities(&mut config, bar, msix.vectors());
        let config = Mutex::new(config);
        let notifications = Notifications::new(slot, wiring);
        Ok(Self {
            handle,
            msix,
            config,
            slot,
            notifications,
            pci_cap,
            msix_cap,
            features,
            is_transitional,
        })
    }

    /// The device handle, which can outlive the function's removal from the bus.
    pub fn handle(&self) -> &Arc<DeviceHandle> {
        &self.handle
    }

    /// Its slot on the bus.
    pub fn slot(&self) -> u8 {
        self.slot
    }

    /// Registers the notification ioeventfds at the BAR's power-on address. Most guests leave the
    /// BAR there, so this takes the registration out of the downtime.
    ///
    /// Only for a migration's destination: in other machines the guest may map another function
    /// there, whose notifications would be lost.
    pub fn prewire_notifications(&self) {
        self.notifications.wire(&self.core.kicks, Some(window_start(self.slot)));
    }

    /// Registers the notification ioeventfds at the BAR's current address, and chooses between the
    /// pin and MSI-X.
    fn wire(&self, config: &ConfigSpace) {
        self.notifications.wire(&self.core.kicks, self.window_in(config).map(|(start, _)| start));
        let is_disabled = config.command() & command::INTX_DISABLE != 0;
        self.core.interrupt.enable_pin(!is_disabled && !self.has_msix(config));
    }

    fn window_in(&self, config: &ConfigSpace) -> Option<(u64, u64)> {
        config.bar(window_bar(self.is_transitional).into())
    }

    /// Whether the driver has enabled MSI-X.
    fn has_msix(&self, config: &ConfigSpace) -> bool {
        config.u16_at(self.msix_cap + 2) & 1 << 15 != 0
    }

    /// Frees the function's interrupt lines and ioeventfds when it is removed from the bus.
    pub fn release(&self) {
        self.notifications.release(&self.core.kicks);
        self.msix.release();
        self.core.interrupt.acknowledge();
    }

    fn config(&self) -> MutexGuard<'_, ConfigSpace> {
        self.config.lock()
    }

    fn read_at(&self, offset: u64, data: &mut [u8]) {
        let within = |range: &std::ops::Range<u64>| range.contains(&offset);
        if within(&window::COMMON) {
            let registers = self.common(&self.core.lock());
            copy_out(&registers, offset, data);
        } else if within(&window::ISR) {
            // The ISR is cleared on read.
            data.fill(0);
            if offset == window::ISR.start
                && let Some(first) = data.first_mut()
            {
                *first = self.core.interrupt.acknowledge();
            }
        } else if within(&window::DEVICE) {
            copy_out(&self.core.lock().device().config(), offset - window::DEVICE.start, data);
        } else if within(&window::MSIX_TABLE) {
            self.msix.read_table(offset - window::MSIX_TABLE.start, data);
        } else if within(&window::MSIX_PENDING) {
            self.msix.read_pending(offset - window::MSIX_PENDING.start, data);
        } else {
            data.fill(0);
        }
    }

    fn write_at(&self, offset: u64, data: &[u8]) {
        if window::COMMON.contains(&offset) {
            self.write_common(offset, data);
        } else if NOTIFY.contains(&offset) {
            // KVM handles writes to the window itself. Those through configuration space come here.
            self.core.kick(((offset - NOTIFY.start) / NOTIFY_STRIDE) as usize);
        } else if window::MSIX_TABLE.contains(&offset) {
            self.msix.write_table(offset - window::MSIX_TABLE.start, data);
        }
    }

    /// The common configuration structure (`virtio_pci_common_cfg`) as the driver reads it.
    fn common(&self, inner: &TransportState<'_>) -> [u8; window::COMMON.end as usize] {
        let word = |features: u64, select: u32| match select {
            0 => features as u32,
            1 => (features >> 32) as u32,
            _ => 0,
        };
        let interrupt = &self.core.interrupt;
        let mut out = Encoder::new();
        out.u32(inner.device_features_select);
        out.u32(word(self.features, inner.device_features_select));
        out.u32(inner.driver_features_select);
        out.u32(word(inner.driver_features, inner.driver_features_select));
        out.u16(interrupt.config_vector.load(Ordering::SeqCst));
        out.u16(inner.queues().count() as u16);
        out.u8(inner.status & !status::STARTED_EARLY);
        out.u8(interrupt.generation.load(Ordering::SeqCst));
        out.u16(inner.queue_select);
        if let Some(queue) = inner.queues().nth(usize::from(inner.queue_select)) {
            let state = queue.state();
            out.u16(state.size);
            out.u16(queue.vector);
            out.u16(u16::from(state.ready));
            out.u16(inner.queue_select);
            out.u64(state.desc_table);
            out.u64(state.avail_ring);
            out.u64(state.used_ring);
        }
        let mut registers = [0; window::COMMON.end as usize];
        let bytes = out.into_bytes();
        registers[..bytes.len()].copy_from_slice(&bytes);
        registers
    }

    fn write_common(&self, offset: u64, data: &[u8]) {
        let mut bytes = [0; 8];
        let Some(value) = bytes.get_mut(..data.len()) else { return };
        value.copy_from_slice(data);
        let value = u64::from_le_bytes(bytes);
        let (byte, half, word) = (value as u8, value as u16, value as u32);
        let mut inner = self.core.lock();
        match (offset, data.len()) {
            (0x00, 4) => inner.device_features_select = word,
            (0x08, 4) => inner.driver_features_select = word,
            (0x0c, 4) => inner.take_features(word),
            (0x10, 2) => {
                let vector = self.vector(half);
                self.core.interrupt.config_vector.store(vector, Ordering::SeqCst);
            }
            (0x14, 1) => self.write_status(&mut inner, byte),
            (0x16, 2) => inner.queue_select = half,
            (0x18.., _) => self.write_queue(&mut inner, offset, data.len(), value),
            _ => {}
        }
    }

    fn write_queue(&self, inner: &mut TransportState<'_>, offset: u64, length: usize, value: u64) {
        // The kernel would not notice a new vector or queue.
        inner.reclaim();
        let half = value as u16;
        let event_idx = inner.driver_features & 1 << VIRTIO_RING_F_EVENT_IDX != 0;
        let select = usize::from(inner.queue_select);
        let Some(queue) = inner.queues_mut().nth(select) else { return };
        if (offset, length) == (0x1a, 2) {
            queue.vector = self.vector(half);
            return;
        }
        let registers = queue.registers();
        if registers.ready() {
            // An enabled queue stays as it is until the device is reset.
            return;
        }
        match (offset, length) {
            (0x18, 2) => {
                // An invalid size (not a power of two, or too large) is ignored.
                let _ = registers.try_set_size(half);
            }
            (0x1c, 2) if half == 1 => {
                registers.set_event_idx(event_idx);
                registers.set_ready(true);
            }
            (0x20..0x38, 4 | 8) if offset.is_multiple_of(length as u64) => {
                set_ring(registers, offset, length, value);
            }
            _ => {}
        }
    }

    /// The vector if it exists, else "no vector", which the driver reads back.
    fn vector(&self, wanted: u16) -> u16 {
        if wanted < self.msix.vectors() { wanted } else { super::queue::NO_VECTOR }
    }

    fn write_status(&self, inner: &mut TransportState<'_>, new: u8) {
        if inner.resetting {
            // The driver has to wait until it reads 0.
            return;
        }
        if new == 0 {
            return self.reset(inner);
        }
        // A driver can only add bits; NEEDS_RESET is set by the device.
        let mut added = new & !inner.status & !(status::NEEDS_RESET | status::STARTED_EARLY);
        if added & status::FEATURES_OK != 0 && !self.accepts(inner.driver_features) {
            added &= !status::FEATURES_OK;
        }
        let negotiated = (inner.status | added) & status::FEATURES_OK != 0;
        if !negotiated {
            added &= !status::DRIVER_OK;
        }
        self.add_status(inner, added);
    }

    fn reset(&self, inner: &mut TransportState<'_>) {
        inner.reset();
        self.wire_legacy(inner);
        self.core.wake();
    }

    /// Sets status bits, and activates the device if they start it.
    fn add_status(&self, inner: &mut TransportState<'_>, bits: u8) {
        let was_started = inner.is_started();
        inner.status |= bits;
        if inner.is_started() && !was_started {
            self.activate(inner);
        }
    }

    /// Whether the driver's features are a subset of those offered. They must include VERSION_1 only
    /// if there is also a legacy interface: OSv never sets it, and aborts if it is refused.
    fn accepts(&self, driver_features: u64) -> bool {
        let is_modern = driver_features & 1 << VIRTIO_F_VERSION_1 != 0 || !self.is_transitional;
        driver_features & !self.features == 0 && is_modern
    }

    fn activate(&self, inner: &mut TransportState<'_>) {
        let broken = inner
            .queues()
            .filter(|queue| queue.ready())
            .find_map(|queue| queue.check(&self.core.memory).err());
        if let Some(violation) = broken {
            inner.needs_reset(&violation);
            return;
        }
        let features = inner.driver_features;
        inner.activate(features);
    }

    /// The offset and length selected in `VIRTIO_PCI_CAP_PCI_CFG`. Only aligned accesses of 1, 2 or
    /// 4 bytes to the memory window are valid.
    fn indirect_access(&self, config: &ConfigSpace) -> Option<(u64, usize)> {
        let cap = self.pci_cap;
        let bar = config.u16_at(cap + 4) as u8;
        let (offset, length) = (config.u32_at(cap + 8), config.u32_at(cap + 12) as usize);
        let fits = u64::from(offset) + length as u64 <= WINDOW_BYTES;
        let aligned = matches!(length, 1 | 2 | 4) && offset.is_multiple_of(length as u32);
        (bar == window_bar(self.is_transitional) && fits && aligned)
            .then_some((u64::from(offset), length))
    }
}

impl TransportState<'_> {
    fn take_features(&mut self, word: u32) {
        if self.status & status::FEATURES_OK != 0 || self.is_started() {
            return;
        }
        let (shift, keep) = match self.driver_features_select {
            0 => (0, 0xffff_ffff_0000_0000),
            1 => (32, 0xffff_ffff),
            _ => return,
        };
        self.driver_features = self.driver_features & keep | u64::from(word) << shift;
    }
}

/// The BAR of the memory window. Legacy drivers expect their ports in BAR 0, and FreeBSD's the MSI-X
/// table in BAR 1.
fn window_bar(is_transitional: bool) -> u8 {
    is_transitional.into()
}

/// Adds the capabilities; returns the offsets of `VIRTIO_PCI_CAP_PCI_CFG` and of MSI-X.
fn add_capabilities(config: &mut ConfigSpace, bar: u8, vectors: u16) -> (usize, usize) {
    let body = |kind: u8, range: &std::ops::Range<u64>, extra: Option<u32>| {
        let mut out = Encoder::new();
        out.raw(&[if extra.is_some() { 20 } else { 16 }, kind, bar, 0, 0, 0]);
        out.u32(range.start as u32);
        out.u32((range.end - range.start) as u32);
        if let Some(extra) = extra {
            out.u32(extra);
        }
        out.into_bytes()
    };
    let mut add = |body: &[u8]| usize::from(config.add_capability(CAPABILITY_VENDOR, body));
    add(&body(cfg_type::COMMON, &window::COMMON, None));
    add(&body(cfg_type::ISR, &window::ISR, None));
    add(&body(cfg_type::DEVICE, &window::DEVICE, None));
    add(&body(cfg_type::NOTIFY, &NOTIFY, Some(NOTIFY_STRIDE as u32)));
    let pci_cap = add(&body(cfg_type::PCI, &(0..0), Some(0)));
    config.allow(pci_cap + 4, &[0xff]);
    config.allow(pci_cap + 8, &[0xff; 8]);
    let [table, pending] =
        [window::MSIX_TABLE, window::MSIX_PENDING].map(|it| it.start as u32 | u32::from(bar));
    let msix_cap = config.add_msix(vectors, table, pending);
    (pci_cap, usize::from(msix_cap))
}

/// Writes one of the rings' addresses, or half of one. A misaligned address is ignored, and not
/// logged: a guest must not fill the log.
fn set_ring(registers: &mut Queue, offset: u64, length: usize, value: u64) {
    let join = |old: u64| match (length, offset % 8) {
        (4, 0) => old & 0xffff_ffff_0000_0000 | value,
        (4, _) => old & 0xffff_ffff | value << 32,
        _ => value,
    };
    let _ = match offset & !7 {
        0x20 => registers.try_set_desc_table_address(GuestAddress(join(registers.desc_table()))),
        0x28 => registers.try_set_avail_ring_address(GuestAddress(join(registers.avail_ring()))),
        _ => registers.try_set_used_ring_address(GuestAddress(join(registers.used_ring()))),
    };
}

fn copy_out(registers: &[u8], offset: u64, data: &mut [u8]) {
    for (at, byte) in (offset as usize..).zip(data.iter_mut()) {
        *byte = registers.get(at).copied().unwrap_or(0);
    }
}

impl PciFunction for VirtioPci {
    fn window(&self) -> Option<(u64, u64)> {
        self.window_in(&self.config())
    }

    fn ports(&self) -> Option<(u64, u64)> {
        self.is_transitional.then(|| self.config().bar(0)).flatten()
    }

    fn read_ports(&self, offset: u64, data: &mut [u8]) {
        self.read_legacy(offset, data);
    }

    fn write_ports(&self, offset: u64, data: &[u8]) {
        self.write_legacy(offset, data);
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        let access = {
            let config = self.config();
            config.read(offset, data);
            let interrupt = &self.core.interrupt;
            if interrupt.uses_pin() && interrupt.isr.load(Ordering::SeqCst) != 0 {
                ConfigSpace::show_pending_pin(offset, data);
            }
            (offset == self.pci_cap + 16).then(|| self.indirect_access(&config)).flatten()
        };
        if let Some((at, length)) = access
            && let Some(data) = data.get_mut(..length)
        {
            self.read_at(at, data);
        }
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let (access, control) = {
            let mut config = self.config();
            config.write(offset, data);
            self.wire(&config);
            let data_word = offset == self.pci_cap + 16;
            let control = self.msix_cap + 2;
            let touched = offset < control + 2 && offset + data.len() > control;
            (
                data_word.then(|| self.indirect_access(&config)).flatten(),
                touched.then(|| config.u16_at(control)),
            )
        };
        if let Some(control) = control {
            self.msix.set_control(control);
        }
        self.core.interrupt.update_pin();
        if self.is_transitional {
            self.wire_legacy(&self.core.lock());
        }
        if self.core.interrupt.uses_pin() {
            // The kernel can only raise MSI-X vectors.
            self.core.lock().reclaim();
        }
        if let Some((at, length)) = access
            && let Some(data) = data.get(..length)
        {
            self.write_at(at, data);
        }
    }

    fn read_window(&self, offset: u64, data: &mut [u8]) {
        self.read_at(offset, data);
    }

    fn write_window(&self, offset: u64, data: &[u8]) {
        self.write_at(offset, data);
    }

    /// Legacy drivers and firmware reuse their buffers without waiting for the status 0.
    fn is_stopping(&self) -> bool {
        self.core.is_resetting.load(Ordering::SeqCst)
    }

    fn save(&self, slot: u32) -> Vec<StateSection> {
        let inner = self.core.lock();
        let device_kind = inner.device().kind();
        let interrupt = &self.core.interrupt;
        let function = state::section(kind::PCI_FUNCTION, slot, 1, |out| {
            self.config().save(out);
            self.msix.save(out);
        });
        let transport = state::section(kind::VIRTIO, slot, 1, |out| {
            out.u16(device_kind.number);
            out.u8(inner.status);
            out.u64(inner.driver_features);
            out.u32(inner.device_features_select);
            out.u32(inner.driver_features_select);
            out.u16(inner.queue_select);
            out.u8(interrupt.isr.load(Ordering::SeqCst));
            out.u8(interrupt.generation.load(Ordering::SeqCst));
            out.u16(interrupt.config_vector.load(Ordering::SeqCst));
            out.u8(inner.queues().count() as u8);
            for queue in inner.queues() {
                queue.save(out);
            }
        });
        let device =
            state::section(device_kind.section, slot, device_kind.section_version, |out| {
                inner.device().save(out);
            });
        vec![function, transport, device]
    }

    fn restore(&self, slot: u32, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::PCI_FUNCTION, slot)?, 1)?;
        let mut config = self.config();
        config.restore(&mut fields)?;
        self.wire(&config);
        drop(config);
        self.msix.restore(&mut fields)?;
        fields.finish("pci function")?;

        let mut inner = self.core.lock();
        inner.reset();
        let mut fields = state::fields(state::find(state, kind::VIRTIO, slot)?, 1)?;
        self.restore_transport(&mut inner, &mut fields)?;
        fields.finish("virtio transport")?;
        self.wire_legacy(&inner);

        let features = inner.is_live().then_some(inner.driver_features);
        inner.restore_device(state, slot, features)
    }
}

impl VirtioPci {
    fn restore_transport(
        &self,
        inner: &mut TransportState<'_>,
        fields: &mut state::Decoder<'_>,
    ) -> Result<(), StateError> {
        let number = fields.u16("virtio device")?;
        let mine = inner.device().kind().number;
        if number != mine {
            return Err(StateError::value("virtio device", number, mine.to_string()));
        }
        inner.status = fields.u8("virtio status")?;
        inner.driver_features = fields.u64("virtio features")?;
        let negotiated = inner.status & status::FEATURES_OK != 0;
        if negotiated
            && !self.accepts(inner.driver_features)
            && !self.accepts_legacy(inner.driver_features)
        {
            return Err(StateError::value(
                "virtio features",
                format_args!("{:#x}", inner.driver_features),
                format!("a subset of the supported features, {:#x}", self.features),
            ));
        }
        inner.device_features_select = fields.u32("virtio device_features_select")?;
        inner.driver_features_select = fields.u32("virtio driver_features_select")?;
        inner.queue_select = fields.u16("virtio queue_select")?;
        let interrupt = &self.core.interrupt;
        interrupt.isr.store(fields.u8("virtio isr")?, Ordering::SeqCst);
        interrupt.generation.store(fields.u8("virtio generation")?, Ordering::SeqCst);
        interrupt.config_vector.store(fields.u16("virtio config_vector")?, Ordering::SeqCst);
        let queues = usize::from(fields.u8("virtio queues")?);
        if queues != inner.queues().count() {
            let accepted = inner.queues().count().to_string();
            return Err(StateError::value("virtio queues", queues, accepted));
        }
        for queue in inner.queues_mut() {
            queue.restore(fields)?;
        }
        Ok(())
    }
}
