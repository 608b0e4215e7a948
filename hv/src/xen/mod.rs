//! Xen hypercalls. Xen guests get their clock, timers and interrupts from the hypervisor instead of
//! from emulated hardware.
//!
//! [`Xen`] holds the hypervisor's state for the guest and handles each hypercall. It is independent
//! of KVM and the devices: side effects are returned as [`MachineAction`]s, which
//! [`machine`](crate::machine) executes. KVM itself handles the frequent hypercalls (sending
//! events, timers, yielding).
//!
//! Disks and network interfaces reuse the virtio devices. The guest discovers them in XenStore
//! ([`devices`]), and its rings are translated to virtqueues ([`block`], [`net`]).
//!
//! Linux starts at its normal entry point and detects Xen through CPUID. Because the ACPI tables
//! declare no VGA and no CMOS clock, a kernel with `CONFIG_XEN_PVH` treats the machine as PVH. Other
//! kernels treat it as HVM, and need the [`platform`] device of machine version 4.
//!
//! Numbers and layouts are those of Xen's public headers (`xen/include/public`), for 64-bit guests.
//! Linux makes these calls in `arch/x86/xen` and `drivers/xen`.

mod balloon;
mod block;
mod caller;
#[cfg(test)]
mod device_tests;
mod devices;
mod events;
mod grants;
mod net;
mod platform;
mod ring;
mod shared_ring;
mod store;
#[cfg(test)]
mod tests;

use vm_memory::{Bytes, GuestAddress};

use crate::memory::{GuestMemory, PAGE_BYTES, XEN_START};
use crate::platform::GuestExit;
use crate::state::{Decoder, Encoder, StateError};
pub(crate) use block::BlockRing;
pub(crate) use caller::CallerMemory;
use caller::{u16_at, u32_at, u64_at};
use devices::NOTES_PAGES;
pub(crate) use devices::{
    Class, Connection, DISK_RINGS_MAX, Device, DiskOffer, GuestRing, Removal, Step, notes,
};
pub(crate) use events::PORTS;
use events::{Port, Ports};
pub(crate) use grants::GrantTable;
use grants::{FRAMES_MAX, Grants};
pub(crate) use net::{ReceiveRing, SendRing};
pub(crate) use platform::{platform_device, read_unplug_port};
use ring::{BrokenRing, ByteRing};
use store::Store;

/// Xen 4.17, the version reported to guests.
pub(crate) const VERSION: u32 = 4 << 16 | 17;

/// The hypercall with which a guest maps hypervisor pages.
pub(crate) const MEMORY_OP: u64 = 12;

/// Xen error numbers, which match those of Linux.
type Errno = i32;
/// The result of a hypercall; non-negative on success.
type Reply = Result<i64, Errno>;

/// `DOMID_SELF`: the calling domain.
const SELF: u16 = 0x7ff0;
/// The guest's Xen domain id.
const GUEST: u16 = 1;
/// The number of `vcpu_info` slots in the shared info page.
const VCPUS_MAX: u32 = 32;

/// `struct vcpu_info`: pending, then the selector of pending words, then the clock.
pub(crate) const VCPU_INFO_BYTES: u64 = 64;
const RUNSTATE_BYTES: u64 = 48;
const TIME_BYTES: u64 = 32;
/// Maximum bytes per `console_io` hypercall.
const PRINT_BYTES_MAX: u64 = 4096;

/// The supported virtual interrupts.
const VIRQ_TIMER: u32 = 0;
const VIRQ_DEBUG: u32 = 1;

/// Number of pages shared with the guest: grant table frames, the XenStore and console pages, and
/// the devices' scratch areas.
pub(crate) const SHARED_PAGES: u64 = FRAMES_MAX as u64 + 2 + NOTES_PAGES;
const STORE_PAGE: u64 = XEN_START + FRAMES_MAX as u64 * PAGE_BYTES;
const CONSOLE_PAGE: u64 = STORE_PAGE + PAGE_BYTES;
const NOTES_START: u64 = CONSOLE_PAGE + PAGE_BYTES;
/// The preallocated event channels of XenStore and the console.
const STORE_PORT: u32 = 1;
const CONSOLE_PORT: u32 = 2;

/// `struct xenstore_domain_interface`: the request and response rings.
const STORE_REQUESTS: ByteRing = ByteRing { data: 0, bytes: 1024, consumer: 2048, producer: 2052 };
const STORE_RESPONSES: ByteRing =
    ByteRing { data: 1024, bytes: 1024, consumer: 2056, producer: 2060 };
/// `struct xencons_interface`: the console input and output rings.
const TYPED: ByteRing = ByteRing { data: 0, bytes: 1024, consumer: 3072, producer: 3076 };
const WRITTEN: ByteRing = ByteRing { data: 1024, bytes: 2048, consumer: 3080, producer: 3084 };
/// Maximum unread console input.
const TYPED_BYTES_MAX: usize = 4096;

/// HVM_PARAM_CALLBACK_IRQ and its "vector" delivery type.
const PARAMETER_CALLBACK: u32 = 0;
const CALLBACK_BY_VECTOR: u64 = 2;
/// Lower vectors are reserved for exceptions.
const VECTOR_MIN: u64 = 0x10;

/// One hypercall.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    pub(crate) number: u64,
    pub(crate) arguments: [u64; 6],
    /// The guest's privilege level: 0 is its kernel.
    pub(crate) privilege: u32,
    pub(crate) is_64_bit: bool,
}

/// A side effect that the machine must execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MachineAction {
    /// Sets the address of the shared info page.
    SharedInfo(GuestAddress),
    /// Sets the interrupt vector of all vCPUs; 0 disables it.
    Callback(u8),
    /// Whether a flag marks the run state while it is being updated.
    RunstateFlag(bool),
    /// Guest events on this port interrupt this vCPU.
    Connect { port: u32, vcpu: u32 },
    /// Guest events on this port wake the hypervisor ([`Xen::serve`]).
    Listen(u32),
    /// Devices send their events on this port to this vCPU.
    Turn { port: u32, vcpu: u32 },
    /// Guest events on this port are ignored.
    Disconnect(u32),
    /// Maps `page` at guest address `at`, replacing any earlier mapping in `slot`.
    Show { slot: u32, at: u64, page: GuestAddress },
    /// Delivers an event on this port to this vCPU.
    Send { port: u32, vcpu: u32 },
    /// Text for the console.
    Print(Vec<u8>),
    /// An action for one vCPU.
    Vcpu(u32, VcpuAction),
}

/// A setting to apply to one vCPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VcpuAction {
    /// Moves the `vcpu_info` from `before` to `address`.
    Info { address: GuestAddress, before: Option<GuestAddress> },
    /// Sets the address of the secondary copy of the vCPU's time info.
    Time(GuestAddress),
    /// Sets the address of the runstate area.
    Runstate(GuestAddress),
    /// Sets the vCPU's interrupt vector.
    Vector(u8),
    /// Sets the timer's event channel; 0 disables the timer.
    Timer(u32),
}

/// The outcome of a hypercall.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The return value; negative values are errors.
    pub(crate) result: i64,
    /// Actions to execute before the guest continues.
    pub(crate) orders: Vec<MachineAction>,
    /// Set if the hypercall stops the guest.
    pub(crate) end: Option<GuestExit>,
}

/// The addresses of a vCPU's shared structures, and its interrupt settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct VcpuAreas {
    info: Option<u64>,
    time: Option<u64>,
    runstate: Option<u64>,
    vector: u8,
}

/// The hypervisor's state for one Xen guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Xen {
    shared_info: Option<u64>,
    callback: u8,
    has_runstate_flag: bool,
    vcpus: Vec<VcpuAreas>,
    ports: Ports,
    grants: Grants,
    /// `None` after the guest has violated the XenStore protocol.
    store: Option<Store>,
    /// Whether the guest has written to its console.
    uses_console: bool,
    typed: Vec<u8>,
}

impl Xen {
    /// Creates the initial state from the guest's vCPU count, name and UUID.
    pub(crate) fn new(vcpus: u32, name: &str, uid: &str) -> Self {
        let mut ports = Ports::default();
        for port in [STORE_PORT, CONSOLE_PORT] {
            assert_eq!(ports.open(Port::Device { vcpu: 0 }), Ok(port));
        }
        Self {
            shared_info: None,
            callback: 0,
            has_runstate_flag: false,
            vcpus: vec![VcpuAreas::default(); vcpus as usize],
            ports,
            grants: Grants::default(),
            store: Some(Store::new(vcpus, name, uid)),
            uses_console: false,
            typed: Vec::new(),
        }
    }

    /// Handles a hypercall from `vcpu`.
    pub(crate) fn call(&mut self, vcpu: u32, call: &Call, memory: &CallerMemory<'_>) -> Outcome {
        let mut now = CallContext { vcpu, memory, orders: Vec::new(), end: None };
        let [first, second, third, ..] = call.arguments;
        let reply = match call.number {
            _ if call.privilege > 0 => Err(libc::EPERM),
            _ if !call.is_64_bit => Err(libc::ENOSYS),
            MEMORY_OP => self.memory_op(&mut now, first, second),
            17 => version(&now, first, second),
            18 => print(&mut now, first, second, third),
            20 => self.grant_table_op(&now, first, second),
            21 => self.assist(&mut now, first, second),
            24 => self.vcpu_op(&mut now, first, second, third),
            29 => schedule(&mut now, first, second),
            32 => self.event_channel_op(&mut now, first, second),
            34 => self.hvm_op(&mut now, first, second),
            _ => Err(libc::ENOSYS),
        };
        let result = reply.unwrap_or_else(|error| -i64::from(error));
        Outcome { result, orders: now.orders, end: now.end }
    }

    /// The guest addresses of the grant table frames.
    pub(crate) fn grant_frames(&self) -> Vec<Option<u64>> {
        self.grants.frames.clone()
    }

    /// Restores the previous grant frame addresses after a failed mapping.
    pub(crate) fn put_back_grant_frames(&mut self, frames: Vec<Option<u64>>) {
        self.grants.frames = frames;
    }

    fn memory_op(&mut self, now: &mut CallContext<'_>, command: u64, pointer: u64) -> Reply {
        match command {
            1 => balloon::decrease_reservation(now.memory, pointer),
            6 => balloon::populate_physmap(now.memory, pointer),
            7 => self.add_to_physmap(now, pointer),
            _ => Err(libc::ENOSYS),
        }
    }

    /// `XENMEM_add_to_physmap`: the guest places the shared page or a frame of the grant table.
    fn add_to_physmap(&mut self, now: &mut CallContext<'_>, pointer: u64) -> Reply {
        const SHARED_INFO: u32 = 0;
        const GRANT_TABLE: u32 = 1;
        let request: [u8; 24] = now.memory.read(pointer)?;
        is_self(u16_at(&request, 0))?;
        let address = u64_at(&request, 16).checked_mul(PAGE_BYTES).ok_or(libc::EINVAL)?;
        let memory = now.memory.memory;
        match (u32_at(&request, 4), u64_at(&request, 8)) {
            (SHARED_INFO, 0) => {}
            (GRANT_TABLE, frame) => {
                now.orders.extend(self.grants.map(memory, frame, address)?);
                return Ok(0);
            }
            _ => return Err(libc::EINVAL),
        }
        memory
            .write_slice(&[0; PAGE_BYTES as usize], GuestAddress(address))
            .map_err(|_| libc::EINVAL)?;
        self.shared_info = Some(address);
        now.orders.push(MachineAction::SharedInfo(GuestAddress(address)));
        // Linux divides by the clock rate in this page before it registers its own `vcpu_info`.
        for (index, vcpu) in (0..VCPUS_MAX).zip(&mut self.vcpus) {
            let info = address + u64::from(index) * VCPU_INFO_BYTES;
            vcpu.info = Some(info);
            let order = VcpuAction::Info { address: GuestAddress(info), before: None };
            now.orders.push(MachineAction::Vcpu(index, order));
        }
        Ok(0)
    }

    fn grant_table_op(&self, now: &CallContext<'_>, command: u64, pointer: u64) -> Reply {
        const QUERY_SIZE: u64 = 6;
        if command != QUERY_SIZE {
            return Err(libc::ENOSYS);
        }
        is_self(u16_at(&now.memory.read::<2>(pointer)?, 0))?;
        let sizes = [self.grants.frames(), FRAMES_MAX, 0];
        let sizes: Vec<u8> = sizes.iter().flat_map(|size| size.to_le_bytes()).collect();
        now.memory.write(pointer.wrapping_add(4), &sizes)
    }

    fn assist(&mut self, now: &mut CallContext<'_>, command: u64, kind: u64) -> Reply {
        const RUNSTATE_UPDATE_FLAG: u64 = 5;
        match (command, kind) {
            (0 | 1, RUNSTATE_UPDATE_FLAG) => {
                self.has_runstate_flag = command == 0;
                now.orders.push(MachineAction::RunstateFlag(self.has_runstate_flag));
                Ok(0)
            }
            _ => Err(libc::EINVAL),
        }
    }

    /// `vcpu_op`: registers a vCPU's shared structures. There is no periodic timer, so Linux uses
    /// the single-shot timer, which KVM handles.
    fn vcpu_op(
        &mut self,
        now: &mut CallContext<'_>,
        command: u64,
        vcpu: u64,
        pointer: u64,
    ) -> Reply {
        let index = u32::try_from(vcpu).map_err(|_| libc::ENOENT)?;
        let areas = self.vcpus.get_mut(index as usize).ok_or(libc::ENOENT)?;
        let order = match command {
            5 | 13 => {
                let target = u64_at(&now.memory.read::<8>(pointer)?, 0);
                let is_time = command == 13;
                let bytes = if is_time { TIME_BYTES } else { RUNSTATE_BYTES };
                let address = now.memory.physical(target, bytes)?;
                // KVM refuses a clock that spans two pages, and would do so again after a
                // migration.
                if is_time && address.0 % PAGE_BYTES + bytes > PAGE_BYTES {
                    return Err(libc::EINVAL);
                }
                let (place, order) = if is_time {
                    (&mut areas.time, VcpuAction::Time(address))
                } else {
                    (&mut areas.runstate, VcpuAction::Runstate(address))
                };
                *place = Some(address.0);
                order
            }
            10 => {
                let request: [u8; 16] = now.memory.read(pointer)?;
                let (page, offset) = (u64_at(&request, 0), u64::from(u32_at(&request, 8)));
                let start = page.checked_mul(PAGE_BYTES);
                let address =
                    start.and_then(|start| start.checked_add(offset)).ok_or(libc::EINVAL)?;
                if offset + VCPU_INFO_BYTES > PAGE_BYTES
                    || !offset.is_multiple_of(8)
                    || !now.memory.is_ram(GuestAddress(address), VCPU_INFO_BYTES)
                {
                    return Err(libc::EINVAL);
                }
                let before = areas.info.replace(address).map(GuestAddress);
                VcpuAction::Info { address: GuestAddress(address), before }
            }
            _ => return Err(libc::ENOSYS),
        };
        now.orders.push(MachineAction::Vcpu(index, order));
        Ok(0)
    }

    /// `hvm_op`: configures the guest's interrupt vectors.
    fn hvm_op(&mut self, now: &mut CallContext<'_>, command: u64, pointer: u64) -> Reply {
        match command {
            0 => {
                let request: [u8; 16] = now.memory.read(pointer)?;
                is_self(u16_at(&request, 0))?;
                let value = u64_at(&request, 8);
                match (u32_at(&request, 4), value >> 56) {
                    (PARAMETER_CALLBACK, CALLBACK_BY_VECTOR) => {
                        self.callback = vector(value & 0xff)?;
                        now.orders.push(MachineAction::Callback(self.callback));
                        Ok(0)
                    }
                    // When using per-vCPU vectors, Linux writes this for compatibility with older
                    // Xen.
                    (PARAMETER_CALLBACK, 0) if value <= 1 => Ok(0),
                    _ => Err(libc::EINVAL),
                }
            }
            1 => {
                let request: [u8; 8] = now.memory.read(pointer)?;
                is_self(u16_at(&request, 0))?;
                let value = match u32_at(&request, 4) {
                    1 => STORE_PAGE / PAGE_BYTES,
                    2 => STORE_PORT.into(),
                    17 => CONSOLE_PAGE / PAGE_BYTES,
                    18 => CONSOLE_PORT.into(),
                    _ => return Err(libc::EINVAL),
                };
                now.memory.write(pointer.wrapping_add(8), &value.to_le_bytes())
            }
            23 => {
                let request: [u8; 8] = now.memory.read(pointer)?;
                let index = u32_at(&request, 0);
                let areas = self.vcpus.get_mut(index as usize).ok_or(libc::ENOENT)?;
                areas.vector = vector(request[4].into())?;
                now.orders.push(MachineAction::Vcpu(index, VcpuAction::Vector(areas.vector)));
                Ok(0)
            }
            _ => Err(libc::ENOSYS),
        }
    }

    fn event_channel_op(&mut self, now: &mut CallContext<'_>, command: u64, pointer: u64) -> Reply {
        let known = |vcpu: u32| match self.vcpus.get(vcpu as usize) {
            Some(_) => Ok(vcpu),
            None => Err(libc::ENOENT),
        };
        match command {
            1 => {
                let request: [u8; 12] = now.memory.read(pointer)?;
                let (virq, vcpu) = (u32_at(&request, 0), known(u32_at(&request, 4))?);
                if !matches!(virq, VIRQ_TIMER | VIRQ_DEBUG) {
                    return Err(libc::EINVAL);
                }
                if self.ports.of_virq(virq, vcpu).is_some() {
                    return Err(libc::EEXIST);
                }
                let port = self.ports.open(Port::Virq { virq, vcpu })?;
                if virq == VIRQ_TIMER {
                    now.orders.push(MachineAction::Vcpu(vcpu, VcpuAction::Timer(port)));
                }
                now.memory.write(pointer.wrapping_add(8), &port.to_le_bytes())
            }
            3 => {
                let port = u32_at(&now.memory.read::<4>(pointer)?, 0);
                self.close(now, port)
            }
            // KVM handles sends on connected ports.
            4 => {
                let port = u32_at(&now.memory.read::<4>(pointer)?, 0);
                match self.ports.get(port).ok_or(libc::EINVAL)? {
                    Port::Unbound { .. } | Port::Device { .. } => Ok(0),
                    Port::Virq { .. } => Err(libc::EINVAL),
                    Port::Ipi { vcpu } => {
                        now.orders.push(MachineAction::Send { port, vcpu });
                        Ok(0)
                    }
                }
            }
            5 => {
                let request: [u8; 8] = now.memory.read(pointer)?;
                is_self(u16_at(&request, 0))?;
                let port = u32_at(&request, 4);
                if port >= PORTS {
                    return Err(libc::EINVAL);
                }
                let status = events::status(self.ports.get(port));
                now.memory.write(pointer.wrapping_add(8), &status)
            }
            6 => {
                let request: [u8; 8] = now.memory.read(pointer)?;
                is_self(u16_at(&request, 0))?;
                let port =
                    self.ports.open(Port::Unbound { remote: u16_at(&request, 2), vcpu: 0 })?;
                now.memory.write(pointer.wrapping_add(4), &port.to_le_bytes())
            }
            7 => {
                let request: [u8; 8] = now.memory.read(pointer)?;
                let vcpu = known(u32_at(&request, 0))?;
                let port = self.ports.open(Port::Ipi { vcpu })?;
                now.orders.push(MachineAction::Connect { port, vcpu });
                now.memory.write(pointer.wrapping_add(4), &port.to_le_bytes())
            }
            8 => {
                let request: [u8; 8] = now.memory.read(pointer)?;
                let vcpu = known(u32_at(&request, 4))?;
                let port = u32_at(&request, 0);
                self.ports.turn_to(port, vcpu)?;
                now.orders.push(MachineAction::Turn { port, vcpu });
                Ok(0)
            }
            9 => {
                let port = u32_at(&now.memory.read::<4>(pointer)?, 0);
                let vcpu = self.ports.get(port).ok_or(libc::EINVAL)?.vcpu();
                let shared = self.shared_info.ok_or(libc::EINVAL)?;
                if events::unmask(now.memory.memory, shared, port) {
                    now.orders.push(MachineAction::Send { port, vcpu });
                }
                Ok(0)
            }
            10 => {
                is_self(u16_at(&now.memory.read::<2>(pointer)?, 0))?;
                for port in self.ports.all().map(|(port, _)| port).collect::<Vec<_>>() {
                    self.close(now, port)?;
                }
                Ok(0)
            }
            _ => Err(libc::ENOSYS),
        }
    }

    fn close(&mut self, now: &mut CallContext<'_>, port: u32) -> Reply {
        match self.ports.close(port).ok_or(libc::EINVAL)? {
            Port::Virq { virq: VIRQ_TIMER, vcpu } => {
                now.orders.push(MachineAction::Vcpu(vcpu, VcpuAction::Timer(0)));
            }
            Port::Ipi { .. } | Port::Device { .. } => {
                now.orders.push(MachineAction::Disconnect(port))
            }
            Port::Virq { .. } | Port::Unbound { .. } => {}
        }
        if let Some(shared) = self.shared_info {
            events::forget(now.memory.memory, shared, port);
        }
        Ok(0)
    }

    /// Processes pending XenStore requests and console I/O.
    pub(crate) fn serve(&mut self, memory: &GuestMemory) -> Vec<MachineAction> {
        let mut orders = Vec::new();
        if let Some(store) = &mut self.store {
            match serve_store(store, memory) {
                Ok(false) => {}
                Ok(true) => orders.extend(self.event(STORE_PORT)),
                Err(reason) => {
                    tracing::warn!(
                        reason,
                        "the guest violated the XenStore protocol and can no longer \
                         discover devices"
                    );
                    self.store = None;
                }
            }
        }
        let mut text = Vec::new();
        // Remaining data is read next time. A corrupt ring affects only the guest.
        let written = WRITTEN.take(memory, CONSOLE_PAGE, usize::MAX, &mut text).unwrap_or(0);
        let read = TYPED.put(memory, CONSOLE_PAGE, &self.typed).unwrap_or(0);
        self.typed.drain(..read);
        if written > 0 {
            self.uses_console = true;
            orders.push(MachineAction::Print(text));
        }
        if written + read > 0 {
            orders.extend(self.event(CONSOLE_PORT));
        }
        orders
    }

    fn event(&self, port: u32) -> Option<MachineAction> {
        self.ports.get(port).map(|what| MachineAction::Send { port, vcpu: what.vcpu() })
    }

    /// Asks the guest to power off, as `xl shutdown` does.
    pub(crate) fn request_power_off(&mut self) {
        if let Some(store) = &mut self.store {
            store.put(format!("{}/control/shutdown", store::HOME), "poweroff");
        }
    }

    /// Queues console input. Returns the number of bytes accepted, or `None` if the guest does not
    /// use the Xen console.
    pub(crate) fn type_in(&mut self, bytes: &[u8]) -> Option<usize> {
        let taken = bytes.len().min(TYPED_BYTES_MAX - self.typed.len());
        self.uses_console.then(|| {
            self.typed.extend(&bytes[..taken]);
            taken
        })
    }

    /// The actions that configure a new machine for this guest.
    pub(crate) fn orders(&self, memory: &GuestMemory) -> Vec<MachineAction> {
        let mut orders = vec![MachineAction::RunstateFlag(self.has_runstate_flag)];
        orders.extend(
            self.shared_info.map(|address| MachineAction::SharedInfo(GuestAddress(address))),
        );
        orders.push(MachineAction::Callback(self.callback));
        for (index, vcpu) in (0..).zip(&self.vcpus) {
            let info = |address| VcpuAction::Info { address, before: None };
            let all = [
                vcpu.info.map(GuestAddress).map(info),
                vcpu.time.map(GuestAddress).map(VcpuAction::Time),
                vcpu.runstate.map(GuestAddress).map(VcpuAction::Runstate),
                Some(VcpuAction::Vector(vcpu.vector)),
                self.ports.of_virq(VIRQ_TIMER, index).map(VcpuAction::Timer),
            ];
            orders.extend(all.into_iter().flatten().map(|order| MachineAction::Vcpu(index, order)));
        }
        orders.extend(self.ports.all().filter_map(|(port, what)| match what {
            Port::Ipi { vcpu } => Some(MachineAction::Connect { port, vcpu }),
            Port::Device { .. } => Some(MachineAction::Listen(port)),
            Port::Virq { .. } | Port::Unbound { .. } => None,
        }));
        orders.extend(self.grants.orders(memory));
        orders
    }

    /// The areas (address, length) that KVM writes without marking them dirty.
    fn written_by_kernel(&self) -> impl Iterator<Item = (GuestAddress, u64)> + '_ {
        let vcpus = self.vcpus.iter().flat_map(|vcpu| {
            let areas = [
                (vcpu.info, VCPU_INFO_BYTES),
                (vcpu.time, TIME_BYTES),
                (vcpu.runstate, RUNSTATE_BYTES),
            ];
            areas.into_iter().filter_map(|(address, bytes)| Some((address?, bytes)))
        });
        let shared = self.shared_info.map(|address| (address, PAGE_BYTES));
        shared.into_iter().chain(vcpus).map(|(address, bytes)| (GuestAddress(address), bytes))
    }

    /// All areas that are written without being marked dirty.
    pub(crate) fn written_unseen(&self, memory: &GuestMemory) -> Vec<(GuestAddress, u64)> {
        let frames = self.grants.pages(memory).map(|page| (page, PAGE_BYTES));
        self.written_by_kernel().chain(frames).collect()
    }

    /// One bit for each word of ports that has a pending, unmasked event.
    pub(crate) fn pending(&self, memory: &GuestMemory) -> u64 {
        self.shared_info.map_or(0, |shared| events::pending(memory, shared))
    }

    /// A vCPU's `vcpu_info` address and interrupt vector.
    pub(crate) fn interrupt_of(&self, vcpu: u32) -> Option<(GuestAddress, u8)> {
        let vcpu = self.vcpus.get(vcpu as usize)?;
        Some((GuestAddress(vcpu.info?), vcpu.vector))
    }

    pub(crate) fn save(&self, out: &mut Encoder) {
        let mut address = |address: Option<u64>| out.u64(address.unwrap_or(u64::MAX));
        address(self.shared_info);
        for vcpu in &self.vcpus {
            [vcpu.info, vcpu.time, vcpu.runstate].into_iter().for_each(&mut address);
        }
        self.vcpus.iter().for_each(|vcpu| out.u8(vcpu.vector));
        out.u8(self.callback);
        out.bool(self.has_runstate_flag);
        self.ports.save(out);
        self.grants.save(out);
        out.bool(self.store.is_some());
        self.store.iter().for_each(|store| store.save(out));
        out.bool(self.uses_console);
        out.bytes(&self.typed);
    }

    pub(crate) fn restore(vcpus: u32, fields: &mut Decoder<'_>) -> Result<Self, StateError> {
        let mut xen = Self::new(vcpus, "", "");
        let mut address = || {
            let address = fields.u64("xen address")?;
            Ok::<_, StateError>(Some(address).filter(|address| *address != u64::MAX))
        };
        xen.shared_info = address()?;
        for vcpu in &mut xen.vcpus {
            (vcpu.info, vcpu.time, vcpu.runstate) = (address()?, address()?, address()?);
        }
        for vcpu in &mut xen.vcpus {
            vcpu.vector = fields.u8("xen vector")?;
        }
        xen.callback = fields.u8("xen callback")?;
        xen.has_runstate_flag = fields.bool("xen runstate flag")?;
        xen.ports = Ports::restore(vcpus, fields)?;
        xen.grants = Grants::restore(fields)?;
        xen.store = fields.bool("xen store")?.then(|| Store::restore(fields)).transpose()?;
        xen.uses_console = fields.bool("xen console")?;
        xen.typed = fields.bytes("xen console", TYPED_BYTES_MAX)?.to_vec();
        Ok(xen)
    }

    /// Whether all registered addresses are within guest memory. Restored state is untrusted.
    pub(crate) fn fits(&self, memory: &GuestMemory) -> bool {
        let view = CallerMemory { memory, translate: &|_| None };
        self.written_by_kernel().all(|(address, bytes)| view.is_ram(address, bytes))
    }
}

/// Services the XenStore rings. Returns whether any bytes were transferred.
fn serve_store(store: &mut Store, memory: &GuestMemory) -> Result<bool, String> {
    let broken = |_: BrokenRing| "its ring indexes are invalid".to_owned();
    let mut asked = Vec::new();
    let taken =
        STORE_REQUESTS.take(memory, STORE_PAGE, store.room(), &mut asked).map_err(broken)?;
    store.receive(&asked)?;
    let response_bytes = STORE_RESPONSES.put(memory, STORE_PAGE, store.unread()).map_err(broken)?;
    store.has_read(response_bytes);
    Ok(taken + response_bytes > 0)
}

/// The context of the hypercall being handled.
struct CallContext<'a> {
    vcpu: u32,
    memory: &'a CallerMemory<'a>,
    orders: Vec<MachineAction>,
    end: Option<GuestExit>,
}

/// A guest may refer only to its own domain.
fn is_self(domain: u16) -> Result<(), Errno> {
    if matches!(domain, SELF | GUEST) { Ok(()) } else { Err(libc::ESRCH) }
}

fn vector(value: u64) -> Result<u8, Errno> {
    match value {
        0 | VECTOR_MIN.. => u8::try_from(value).map_err(|_| libc::EINVAL),
        _ => Err(libc::EINVAL),
    }
}

/// `xen_version`: reports the version, extra version string and features.
fn version(now: &CallContext<'_>, command: u64, pointer: u64) -> Reply {
    /// `XENFEAT_auto_translated_physmap`, `XENFEAT_hvm_callback_vector` and
    /// `XENFEAT_hvm_safe_pvclock`.
    const FEATURES: u32 = 1 << 2 | 1 << 8 | 1 << 9;
    match command {
        0 => Ok(VERSION.into()),
        1 => now.memory.write(pointer, b".0-drover\0\0\0\0\0\0\0"),
        6 => {
            let first = u32_at(&now.memory.read::<4>(pointer)?, 0) == 0;
            now.memory
                .write(pointer.wrapping_add(4), &if first { FEATURES } else { 0 }.to_le_bytes())
        }
        _ => Err(libc::ENOSYS),
    }
}

/// `console_io`: early kernel output, before a console exists.
fn print(now: &mut CallContext<'_>, command: u64, count: u64, pointer: u64) -> Reply {
    if command != 0 {
        return Err(libc::ENOSYS);
    }
    if count > PRINT_BYTES_MAX {
        return Err(libc::E2BIG);
    }
    let mut text = vec![0; count as usize];
    now.memory.read_into(pointer, &mut text)?;
    now.orders.push(MachineAction::Print(text));
    Ok(0)
}

/// `sched_op`: handles shutdown. KVM handles the other commands.
fn schedule(now: &mut CallContext<'_>, command: u64, pointer: u64) -> Reply {
    if command != 2 {
        return Err(libc::ENOSYS);
    }
    let vcpu = now.vcpu;
    now.end = Some(match u32_at(&now.memory.read::<4>(pointer)?, 0) {
        0 => GuestExit::Shutdown,
        1 => GuestExit::Reboot,
        3 => GuestExit::Crash("the guest's kernel has crashed".into()),
        5 => GuestExit::SoftReset,
        other => GuestExit::Crash(format!("vCPU {vcpu} shut down the guest with reason {other}")),
    });
    Ok(0)
}
