//! Xen guest support on KVM. [`Xen`] handles the hypercalls, and this module applies the resulting
//! actions to KVM (Linux, `Documentation/virt/kvm/api.rst`, 4.126 onwards).
//!
//! A vCPU ioctl blocks while that vCPU runs, so two vCPUs that configure each other would deadlock.
//! Such changes are queued instead, and the target vCPU's thread applies them before it enters the
//! guest ([`XenGuest::catch_up`]).
//!
//! The flag `EVTCHN_SEND` stays off: with it a guest that polls for events sleeps in the kernel,
//! and keeps KVM from starting its log of dirty pages. Events that one vCPU sends to another are
//! delivered by KVM without it.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use drover_vmm_api::config::DomainConfig;
use kvm_bindings::{
    KVM_XEN_ATTR_TYPE_EVTCHN, KVM_XEN_ATTR_TYPE_LONG_MODE, KVM_XEN_ATTR_TYPE_RUNSTATE_UPDATE_FLAG,
    KVM_XEN_ATTR_TYPE_SHARED_INFO_HVA, KVM_XEN_ATTR_TYPE_UPCALL_VECTOR,
    KVM_XEN_ATTR_TYPE_XEN_VERSION, KVM_XEN_EVTCHN_DEASSIGN, KVM_XEN_HVM_CONFIG_INTERCEPT_HCALL,
    KVM_XEN_VCPU_ATTR_TYPE_RUNSTATE_ADDR, KVM_XEN_VCPU_ATTR_TYPE_RUNSTATE_DATA,
    KVM_XEN_VCPU_ATTR_TYPE_TIMER, KVM_XEN_VCPU_ATTR_TYPE_UPCALL_VECTOR,
    KVM_XEN_VCPU_ATTR_TYPE_VCPU_ID, KVM_XEN_VCPU_ATTR_TYPE_VCPU_INFO_HVA,
    KVM_XEN_VCPU_ATTR_TYPE_VCPU_TIME_INFO, KVMIO, kvm_cpuid_entry2, kvm_irq_routing_xen_evtchn,
    kvm_msi, kvm_userspace_memory_region, kvm_xen_hvm_attr, kvm_xen_hvm_attr__bindgen_ty_1,
    kvm_xen_hvm_attr__bindgen_ty_1__bindgen_ty_2,
    kvm_xen_hvm_attr__bindgen_ty_1__bindgen_ty_2__bindgen_ty_1,
    kvm_xen_hvm_attr__bindgen_ty_1__bindgen_ty_2__bindgen_ty_1__bindgen_ty_1, kvm_xen_hvm_config,
    kvm_xen_vcpu_attr, kvm_xen_vcpu_attr__bindgen_ty_1,
    kvm_xen_vcpu_attr__bindgen_ty_1__bindgen_ty_1, kvm_xen_vcpu_attr__bindgen_ty_1__bindgen_ty_2,
};
use kvm_ioctls::{Kvm, VcpuFd, VmFd};
use parking_lot::{Mutex, MutexGuard};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, VolatileMemory};
use vmm_sys_util::eventfd::EventFd;
use vmm_sys_util::ioctl::{ioctl_with_mut_ref, ioctl_with_ref};
use vmm_sys_util::{ioctl_iow_nr, ioctl_iowr_nr};

use super::vcpu::Interrupter;
use super::vm_state::{mismatch, step};
use super::xen_devices::{EventPorts, OnEject, XenDevices};
use crate::console::Console;
use crate::jail::{ThreadKind, restrict};
use crate::log_limit::limited;
use crate::memory::{self, GuestMemory, PAGE_BYTES};
use crate::migratable::MigratableError;
use crate::pci::PciBus;
use crate::platform::GuestExit;
use crate::state::{self, MachineState, StateSection, kind};
use crate::virtio::{DeviceHandle, VirtioDevice};
use crate::xen::{
    Call, CallerMemory, Device, MEMORY_OP, MachineAction, Removal, VCPU_INFO_BYTES, VERSION,
    VcpuAction, Xen, platform_device, read_unplug_port,
};
use drover_types::{DomainId, FieldError};

/// The event channel ABI that KVM supports (KVM_IRQ_ROUTING_XEN_EVTCHN_PRIO_2LEVEL).
pub(super) const TWO_LEVELS: u32 = u32::MAX;
/// EVTCHNSTAT_ipi.
const IPI: u32 = 5;
/// EVTCHNSTAT_interdomain.
const INTERDOMAIN: u32 = 2;
/// First KVM memory slot for pages that the guest maps at other addresses. Lower slots hold guest
/// memory.
const FIRST_SLOT: u32 = 16;
/// The first hypervisor CPUID leaf, and the MSR that a guest writes to request its hypercall page.
const FIRST_LEAF: u32 = 0x4000_0000;
pub(super) const HYPERCALL_MSR: u32 = 0x4000_0000;
/// The MSI address of vCPU 0's local APIC.
const APIC_MESSAGE: u32 = 0xfee0_0000;
const SECTION_VERSION: u32 = 1;

pub(super) mod request {
    use super::*;
    ioctl_iow_nr!(KVM_XEN_HVM_CONFIG, KVMIO, 0x7a, kvm_xen_hvm_config);
    ioctl_iow_nr!(KVM_XEN_HVM_SET_ATTR, KVMIO, 0xc9, kvm_xen_hvm_attr);
    ioctl_iowr_nr!(KVM_XEN_VCPU_GET_ATTR, KVMIO, 0xca, kvm_xen_vcpu_attr);
    ioctl_iow_nr!(KVM_XEN_VCPU_SET_ATTR, KVMIO, 0xcb, kvm_xen_vcpu_attr);
    ioctl_iow_nr!(KVM_XEN_HVM_EVTCHN_SEND, KVMIO, 0xd0, kvm_irq_routing_xen_evtchn);
}

/// A vCPU's time in each run state, and its timer deadline.
#[derive(Debug, Clone, Copy, Default)]
struct Times {
    runstate: [u64; 6],
    timer: u64,
}

struct XenVcpu {
    /// The vCPU's descriptor, for ioctls while it is not running.
    fd: OwnedFd,
    /// Actions queued by other vCPUs.
    orders: Mutex<Vec<VcpuAction>>,
    has_orders: AtomicBool,
}

/// The emulated Xen hypervisor of one guest.
pub(super) struct XenGuest {
    xen: Mutex<Xen>,
    vm: Arc<VmFd>,
    memory: GuestMemory,
    console: Arc<Console>,
    vcpus: Vec<OnceLock<XenVcpu>>,
    interrupters: OnceLock<Vec<Interrupter>>,
    /// State of the paused guest; applied when it resumes, here or after a migration.
    stopped: Mutex<Option<ResumeState>>,
    events: Arc<EventPorts>,
    devices: XenDevices,
    /// While set, guest memory must not be accessed.
    is_paused: AtomicBool,
    has_ended: AtomicBool,
    /// The machine supports kernels without `CONFIG_XEN_PVH`.
    has_platform_device: bool,
}

impl std::fmt::Debug for XenGuest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("XenGuest").finish_non_exhaustive()
    }
}

/// The thread that serves XenStore and the console. It is stopped on drop.
pub(super) struct XenService {
    guest: Arc<XenGuest>,
    thread: Option<JoinHandle<()>>,
}

impl XenService {
    /// Starts the thread, which is idle until [`XenGuest::resume`].
    pub(super) fn start(guest: Arc<XenGuest>) -> io::Result<Self> {
        let served = Arc::clone(&guest);
        let thread = std::thread::Builder::new().name("xen".into()).spawn(move || {
            restrict(ThreadKind::Device);
            while served.events.kick.read().is_ok() && !served.has_ended.load(Ordering::SeqCst) {
                served.serve();
            }
        })?;
        Ok(Self { guest, thread: Some(thread) })
    }
}

impl std::ops::Deref for XenService {
    type Target = Arc<XenGuest>;

    fn deref(&self) -> &Self::Target {
        &self.guest
    }
}

impl Drop for XenService {
    fn drop(&mut self) {
        self.guest.has_ended.store(true, Ordering::SeqCst);
        self.guest.events.wake();
        if let Some(thread) = self.thread.take() {
            // Any panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// State to load into KVM before the guest resumes.
struct ResumeState {
    times: Vec<Times>,
    /// The state was restored from an image and is not loaded into KVM yet.
    has_arrived: bool,
}

impl XenGuest {
    /// Configures KVM to forward Xen hypercalls to the VMM.
    ///
    /// # Errors
    /// Fails if this host's KVM lacks Xen support.
    pub(super) fn new(
        system: &Kvm,
        vm: Arc<VmFd>,
        memory: GuestMemory,
        console: Arc<Console>,
        config: &DomainConfig,
        on_eject: OnEject,
    ) -> Result<Arc<Self>, FieldError> {
        let wrong = |reason: String| {
            FieldError::new(
                "xen",
                reason,
                "a node with Linux 6.9 or later and Xen support in KVM (CONFIG_KVM_XEN)",
            )
        };
        if let Some(missing) = drover_vmm_api::host::missing_xen_support(system) {
            return Err(wrong(missing));
        }
        let intercept = kvm_xen_hvm_config {
            flags: KVM_XEN_HVM_CONFIG_INTERCEPT_HCALL,
            msr: HYPERCALL_MSR,
            ..Default::default()
        };
        let failed = |error: io::Error| wrong(error.to_string());
        // SAFETY: KVM only reads the argument, whose type matches this ioctl.
        done(unsafe { ioctl_with_ref(vm.as_ref(), request::KVM_XEN_HVM_CONFIG(), &intercept) })
            .map_err(failed)?;
        let events = Arc::new(EventPorts::new(Arc::clone(&vm)).map_err(failed)?);
        let guest = Self {
            devices: XenDevices::new(Arc::clone(&events), memory.clone(), on_eject),
            events,
            xen: Mutex::new(Xen::new(config.vcpus, DomainId::bare(&config.name), &config.uid)),
            vm,
            memory,
            console,
            vcpus: (0..config.vcpus).map(|_| OnceLock::new()).collect(),
            interrupters: OnceLock::new(),
            stopped: Mutex::new(None),
            is_paused: AtomicBool::new(true),
            has_ended: AtomicBool::new(false),
            has_platform_device: config.machine().has_xen_platform_device(),
        };
        let mut attribute = vm_attribute(KVM_XEN_ATTR_TYPE_LONG_MODE);
        attribute.u.long_mode = 1;
        guest.set(&attribute).map_err(failed)?;
        let mut attribute = vm_attribute(KVM_XEN_ATTR_TYPE_XEN_VERSION);
        attribute.u.xen_version = VERSION;
        guest.set(&attribute).map_err(failed)?;
        for order in guest.xen().orders(&guest.memory) {
            if matches!(order, MachineAction::Listen(_)) {
                guest.apply(None, &order).map_err(failed)?;
            }
        }
        Ok(Arc::new(guest))
    }

    /// Puts the platform device into the first free slot, if the machine has one.
    pub(super) fn add_platform_device(&self, pci: &PciBus) {
        if self.has_platform_device {
            let slot = pci.next_slot();
            pci.add(slot, Arc::new(platform_device(slot)));
        }
    }

    /// Handles a read of a port; false unless it is one of the platform device's unplug ports.
    pub(super) fn read_port(&self, port: u16, data: &mut [u8]) -> bool {
        self.has_platform_device && read_unplug_port(port, data)
    }

    /// Adds a paused device and publishes it in XenStore.
    pub(super) fn add_device(
        &self,
        device: Device,
        behaviour: Box<dyn VirtioDevice>,
    ) -> io::Result<Arc<DeviceHandle>> {
        let added = self.devices.add(&mut self.xen(), device, behaviour);
        self.events.wake();
        added
    }

    /// Asks the guest to power off, if the machine supports old guests: many have no program that
    /// handles the power button.
    pub(super) fn request_power_off(&self) {
        if self.has_platform_device {
            self.xen().request_power_off();
            self.events.wake();
        }
    }

    /// Asks the guest to release a device.
    pub(super) fn request_removal(&self, device: Device) {
        self.xen().request_removal(device);
        self.events.wake();
    }

    /// Returns false if the guest has already released the device.
    pub(super) fn cancel_removal(&self, device: Device) -> bool {
        self.xen().cancel_removal(device)
    }

    pub(super) fn disks_await_driver(&self) -> bool {
        self.devices.disks_await_driver.load(Ordering::Relaxed)
    }

    pub(super) fn removal(&self, device: Device) -> Removal {
        self.xen().removal(device)
    }

    /// Removes a device that the guest has released.
    pub(super) fn remove_device(&self, device: Device) {
        self.devices.remove(device);
    }

    /// Processes XenStore, the console and device negotiation, unless the guest is paused.
    fn serve(&self) {
        let mut xen = self.xen();
        if self.is_paused.load(Ordering::SeqCst) {
            return;
        }
        let mut orders = xen.serve(&self.memory);
        self.devices.negotiate(&mut xen, &|port, kick| self.listen(port, kick));
        // Deliver the device changes to the guest.
        orders.extend(xen.serve(&self.memory));
        if !orders.is_empty() {
            // Linux notifies only when it writes to an empty ring, and more data may have arrived
            // since.
            self.events.wake();
        }
        for order in orders {
            if let Err(error) = self.apply(None, &order) {
                limited!(warn, ?order, %error, "KVM rejected a setting that the Xen guest requires");
            }
        }
    }

    /// Waits for the service thread to stop accessing guest memory. It stays idle until
    /// [`resume`](Self::resume).
    pub(super) fn pause(&self) {
        let _serving = self.xen();
        self.is_paused.store(true, Ordering::SeqCst);
    }

    /// Sends input to the Xen console. Returns `None` if the guest uses another console.
    pub(super) fn type_in(&self, bytes: &[u8]) -> Option<usize> {
        let taken = self.xen().type_in(bytes);
        self.events.wake();
        taken
    }

    /// Adds a new vCPU. All are added in order before the first one runs.
    pub(super) fn add_vcpu(&self, index: u32, fd: &VcpuFd) -> io::Result<()> {
        // SAFETY: the descriptor is open as long as the reference lives.
        let fd = unsafe { BorrowedFd::borrow_raw(fd.as_raw_fd()) }.try_clone_to_owned()?;
        let mut attribute = vcpu_attribute(KVM_XEN_VCPU_ATTR_TYPE_VCPU_ID);
        attribute.u.vcpu_id = index;
        set_vcpu(fd.as_fd(), &attribute)?;
        let vcpu = XenVcpu { fd, orders: Mutex::default(), has_orders: AtomicBool::new(false) };
        let _ = self.vcpus[index as usize].set(vcpu);
        Ok(())
    }

    /// Registers the handles that kick each vCPU out of guest mode.
    pub(super) fn set_interrupters(&self, interrupters: Vec<Interrupter>) {
        let _ = self.interrupters.set(interrupters);
    }

    fn xen(&self) -> MutexGuard<'_, Xen> {
        self.xen.lock()
    }

    fn vcpu(&self, index: u32) -> io::Result<&XenVcpu> {
        let vcpu = self.vcpus.get(index as usize).and_then(OnceLock::get);
        vcpu.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Handles a hypercall exit. Returns the exit reason if the hypercall terminates the guest.
    pub(super) fn answer(&self, index: u32, fd: &mut VcpuFd) -> Option<GuestExit> {
        // SAFETY: for this exit reason, KVM has initialized this union member, which contains only
        // integers.
        let asked = unsafe { fd.get_kvm_run().__bindgen_anon_1.xen.u.hcall };
        let call = Call {
            number: asked.input,
            arguments: asked.params,
            privilege: asked.cpl,
            is_64_bit: asked.longmode != 0,
        };
        let translate = |address| {
            let found = fd.translate_gva(address).ok()?;
            (found.valid != 0).then_some(GuestAddress(found.physical_address))
        };
        let memory = CallerMemory { memory: &self.memory, translate: &translate };
        let mut xen = self.xen();
        let frames = (call.number == MEMORY_OP).then(|| xen.grant_frames());
        let outcome = xen.call(index, &call, &memory);
        let mut result = outcome.result;
        for order in outcome.orders {
            if let Err(error) = self.apply(Some(index), &order) {
                limited!(warn, vcpu = index, ?order, %error, "KVM rejected a request from the Xen guest");
                result = -i64::from(libc::EINVAL);
            }
        }
        if let Some(frames) = frames {
            if result < 0 {
                // Roll back. A destination could not map the frames there either, which would block
                // migration.
                xen.put_back_grant_frames(frames);
            }
            self.devices.show_grants(&xen);
        }
        drop(xen);
        fd.get_kvm_run().__bindgen_anon_1.xen.u.hcall.result = result as u64;
        outcome.end
    }

    /// Applies an action to KVM. `running` is the calling thread's vCPU. For vCPU actions, it may
    /// be `None` only while all vCPUs are parked.
    fn apply(&self, running: Option<u32>, order: &MachineAction) -> io::Result<()> {
        match order {
            MachineAction::SharedInfo(address) => {
                let mut attribute = vm_attribute(KVM_XEN_ATTR_TYPE_SHARED_INFO_HVA);
                attribute.u.shared_info.hva = self.host_address(*address)?;
                self.set(&attribute)
            }
            MachineAction::Callback(vector) => {
                let mut attribute = vm_attribute(KVM_XEN_ATTR_TYPE_UPCALL_VECTOR);
                attribute.u.vector = *vector;
                self.set(&attribute)
            }
            MachineAction::RunstateFlag(on) => {
                let mut attribute = vm_attribute(KVM_XEN_ATTR_TYPE_RUNSTATE_UPDATE_FLAG);
                attribute.u.runstate_update_flag = u8::from(*on);
                self.set(&attribute)
            }
            MachineAction::Connect { port, vcpu } => self.connect(*port, *vcpu, 0),
            MachineAction::Disconnect(port) => self.connect(*port, 0, KVM_XEN_EVTCHN_DEASSIGN),
            MachineAction::Listen(port) => self.listen(*port, &self.events.kick),
            MachineAction::Turn { port, vcpu } => {
                self.events.turn(*port, *vcpu);
                Ok(())
            }
            MachineAction::Show { slot, at, page } => {
                let region = kvm_userspace_memory_region {
                    slot: FIRST_SLOT + slot,
                    flags: 0,
                    guest_phys_addr: *at,
                    memory_size: PAGE_BYTES,
                    userspace_addr: self.host_address(*page)?,
                };
                // SAFETY: the page is a part of the guest's memory, which stays mapped as long as
                // the VM exists.
                Ok(unsafe { self.vm.set_user_memory_region(region) }?)
            }
            MachineAction::Send { port, vcpu } => self.events.send_to(*port, *vcpu),
            MachineAction::Print(text) => {
                self.console.push(text);
                Ok(())
            }
            MachineAction::Vcpu(index, order) => {
                let vcpu = self.vcpu(*index)?;
                if running.is_none_or(|running| running == *index) {
                    return self.set_up(vcpu, *order);
                }
                vcpu.orders.lock().push(*order);
                vcpu.has_orders.store(true, Ordering::SeqCst);
                if let Some(all) = self.interrupters.get() {
                    all[*index as usize].interrupt();
                }
                Ok(())
            }
        }
    }

    /// Applies the actions that other vCPUs queued, before this vCPU enters the guest.
    pub(super) fn catch_up(&self, index: u32) {
        let Ok(vcpu) = self.vcpu(index) else { return };
        if !vcpu.has_orders.swap(false, Ordering::SeqCst) {
            return;
        }
        let orders = std::mem::take(&mut *vcpu.orders.lock());
        for order in orders {
            if let Err(error) = self.set_up(vcpu, order) {
                limited!(warn, vcpu = index, ?order, %error, "KVM rejected a request from the Xen guest");
            }
        }
    }

    fn set_up(&self, vcpu: &XenVcpu, order: VcpuAction) -> io::Result<()> {
        let kind = match order {
            VcpuAction::Info { .. } => KVM_XEN_VCPU_ATTR_TYPE_VCPU_INFO_HVA,
            VcpuAction::Time(_) => KVM_XEN_VCPU_ATTR_TYPE_VCPU_TIME_INFO,
            VcpuAction::Runstate(_) => KVM_XEN_VCPU_ATTR_TYPE_RUNSTATE_ADDR,
            VcpuAction::Vector(_) => KVM_XEN_VCPU_ATTR_TYPE_UPCALL_VECTOR,
            VcpuAction::Timer(_) => KVM_XEN_VCPU_ATTR_TYPE_TIMER,
        };
        let mut attribute = vcpu_attribute(kind);
        match order {
            VcpuAction::Info { address, before } => {
                let Some(before) = before else {
                    attribute.u.hva = self.host_address(address)?;
                    return set_vcpu(vcpu.fd.as_fd(), &attribute);
                };
                let mut info = [0; VCPU_INFO_BYTES as usize];
                self.memory.read_slice(&mut info, before).map_err(io::Error::other)?;
                self.memory.write_slice(&info, address).map_err(io::Error::other)?;
                attribute.u.hva = self.host_address(address)?;
                set_vcpu(vcpu.fd.as_fd(), &attribute)?;
                // An event that arrived in between is recorded at the old address. It has already
                // interrupted the vCPU, which checks for events when it resumes.
                let selector = |at: GuestAddress| GuestAddress(at.0 + 8);
                let missed: u64 =
                    self.memory.read_obj(selector(before)).map_err(io::Error::other)?;
                if info[8..16] != missed.to_le_bytes() {
                    self.select(address, missed);
                }
                Ok(())
            }
            VcpuAction::Time(address) | VcpuAction::Runstate(address) => {
                attribute.u.gpa = address.0;
                set_vcpu(vcpu.fd.as_fd(), &attribute)
            }
            VcpuAction::Vector(vector) => {
                attribute.u.vector = vector;
                set_vcpu(vcpu.fd.as_fd(), &attribute)
            }
            VcpuAction::Timer(port) => {
                attribute.u.timer = kvm_xen_vcpu_attr__bindgen_ty_1__bindgen_ty_2 {
                    port,
                    priority: TWO_LEVELS,
                    expires_ns: 0,
                };
                set_vcpu(vcpu.fd.as_fd(), &attribute)
            }
        }
    }

    /// Sets PVCLOCK_GUEST_STOPPED in a parked vCPU's Xen clock, which KVM_KVMCLOCK_CTRL does only
    /// for kvmclock. Linux then resets its watchdogs. Otherwise it would mark the TSC unstable,
    /// because the TSC and the clock are not restored atomically.
    fn notify_paused(&self, info: GuestAddress) {
        /// `vcpu_info.time.flags`.
        const FLAGS: u64 = 32 + 29;
        const GUEST_STOPPED: u8 = 1 << 1;
        let at = GuestAddress(info.0 + FLAGS);
        // The address was validated when the guest registered it.
        let _ = self
            .memory
            .read_obj::<u8>(at)
            .and_then(|flags| self.memory.write_obj(flags | GUEST_STOPPED, at));
    }

    /// Sets these bits in a vCPU's pending-event selector.
    fn select(&self, info: GuestAddress, words: u64) {
        if let Ok(slice) = self.memory.get_slice(info, VCPU_INFO_BYTES as usize) {
            if let Ok(selector) = slice.get_atomic_ref::<AtomicU64>(8) {
                selector.fetch_or(words, Ordering::SeqCst);
            }
            if let Ok(pending) = slice.get_atomic_ref::<AtomicU8>(0) {
                pending.store(1, Ordering::SeqCst);
            }
        }
    }

    /// Interrupts a vCPU for these selector bits, but never for an empty set: KVM interrupts only
    /// for the first event since the vCPU last checked, so a vCPU that does not accept interrupts
    /// yet would miss all later events.
    fn interrupt(&self, index: u32, info: GuestAddress, vector: u8, words: u64) {
        if words == 0 {
            return;
        }
        self.select(info, words);
        if vector > 0 {
            let message = kvm_msi {
                address_lo: APIC_MESSAGE | index << 12,
                data: vector.into(),
                ..Default::default()
            };
            // Fails if the guest has no matching local APIC, in which case it expects no interrupt.
            let _ = self.vm.signal_msi(message);
        }
    }

    /// Makes KVM signal this eventfd when the guest sends to the port.
    fn listen(&self, port: u32, kick: &EventFd) -> io::Result<()> {
        // A reconnecting driver may reuse its port.
        let _ = self.connect(port, 0, KVM_XEN_EVTCHN_DEASSIGN);
        let mut attribute = vm_attribute(KVM_XEN_ATTR_TYPE_EVTCHN);
        attribute.u.evtchn.send_port = port;
        attribute.u.evtchn.type_ = INTERDOMAIN;
        attribute.u.evtchn.deliver.eventfd.fd = kick.as_raw_fd();
        self.set(&attribute)
    }

    fn connect(&self, port: u32, vcpu: u32, flags: u32) -> io::Result<()> {
        let mut attribute = vm_attribute(KVM_XEN_ATTR_TYPE_EVTCHN);
        attribute.u.evtchn = kvm_xen_hvm_attr__bindgen_ty_1__bindgen_ty_2 {
            send_port: port,
            type_: IPI,
            flags,
            deliver: kvm_xen_hvm_attr__bindgen_ty_1__bindgen_ty_2__bindgen_ty_1 {
                port: kvm_xen_hvm_attr__bindgen_ty_1__bindgen_ty_2__bindgen_ty_1__bindgen_ty_1 {
                    port,
                    vcpu,
                    priority: TWO_LEVELS,
                },
            },
        };
        self.set(&attribute)
    }

    fn host_address(&self, address: GuestAddress) -> io::Result<u64> {
        self.memory
            .get_host_address(address)
            .map(|pointer| pointer as u64)
            .map_err(io::Error::other)
    }

    fn set(&self, attribute: &kvm_xen_hvm_attr) -> io::Result<()> {
        // SAFETY: KVM only reads the argument, whose type matches this ioctl.
        done(unsafe {
            ioctl_with_ref(self.vm.as_ref(), request::KVM_XEN_HVM_SET_ATTR(), attribute)
        })
    }

    /// Saves the Xen state. With `is_final`, all vCPUs must be and remain parked, and their timers
    /// are stopped. Otherwise the guest is running, and runstate times and timer deadlines are
    /// omitted.
    pub(super) fn save(&self, is_final: bool) -> Result<Vec<StateSection>, MigratableError> {
        let xen = self.xen();
        let mut times = vec![Times::default(); self.vcpus.len()];
        if is_final {
            for (index, times) in (0..).zip(&mut times) {
                *times =
                    self.stop(index).map_err(|error| step("saving a vCPU's Xen state", error))?;
            }
            // Mark the pages dirty only now, after the last event.
            for (address, bytes) in xen.written_unseen(&self.memory) {
                memory::mark_written(&self.memory, address, bytes as usize);
            }
        }
        let mut sections = vec![state::section(kind::XEN, 0, SECTION_VERSION, |out| xen.save(out))];
        for (index, times) in (0..).zip(&times) {
            sections.push(state::section(kind::XEN_VCPU, index, SECTION_VERSION, |out| {
                times.runstate.iter().for_each(|time| out.u64(*time));
                out.u64(times.timer);
            }));
        }
        sections.extend(self.devices.save());
        if is_final {
            *self.stopped() = Some(ResumeState { times, has_arrived: false });
        }
        Ok(sections)
    }

    fn stopped(&self) -> MutexGuard<'_, Option<ResumeState>> {
        self.stopped.lock()
    }

    /// Reads a parked vCPU's times and stops its timer, which would write into the guest's memory.
    fn stop(&self, index: u32) -> io::Result<Times> {
        let fd = self.vcpu(index)?.fd.as_fd();
        let mut timer = vcpu_attribute(KVM_XEN_VCPU_ATTR_TYPE_TIMER);
        get_vcpu(fd, &mut timer)?;
        // SAFETY: KVM has initialized this union member, which contains only integers.
        let expires = unsafe { timer.u.timer.expires_ns };
        timer.u.timer.expires_ns = 0;
        set_vcpu(fd, &timer)?;
        let mut runstate = vcpu_attribute(KVM_XEN_VCPU_ATTR_TYPE_RUNSTATE_DATA);
        get_vcpu(fd, &mut runstate)?;
        // SAFETY: as above.
        let times = unsafe { runstate.u.runstate };
        let runstate = [
            times.state,
            times.state_entry_time,
            times.time_running,
            times.time_runnable,
            times.time_blocked,
            times.time_offline,
        ];
        Ok(Times { runstate, timer: expires })
    }

    /// Decodes a saved state, which is loaded into KVM when the guest resumes.
    pub(super) fn restore(&self, state: &MachineState) -> Result<(), MigratableError> {
        let mut fields =
            state::fields(state::find(state, kind::XEN, 0).map_err(mismatch)?, SECTION_VERSION)
                .map_err(mismatch)?;
        let xen = Xen::restore(self.vcpus.len() as u32, &mut fields).map_err(mismatch)?;
        fields.finish("xen").map_err(mismatch)?;
        if !xen.fits(&self.memory) {
            return Err(mismatch("a shared Xen structure is outside guest memory"));
        }
        let mut all = Vec::new();
        for index in 0..self.vcpus.len() as u32 {
            let section = state::find(state, kind::XEN_VCPU, index).map_err(mismatch)?;
            let mut fields = state::fields(section, SECTION_VERSION).map_err(mismatch)?;
            let mut times = Times::default();
            for time in &mut times.runstate {
                *time = fields.u64("xen run state").map_err(mismatch)?;
            }
            times.timer = fields.u64("xen timer").map_err(mismatch)?;
            fields.finish("xen vcpu").map_err(mismatch)?;
            all.push(times);
        }
        self.devices.restore(&xen, state)?;
        *self.xen() = xen;
        *self.stopped() = Some(ResumeState { times: all, has_arrived: true });
        Ok(())
    }

    /// Prepares a paused guest to resume. All vCPUs are parked, and the clock is already set.
    pub(super) fn resume(&self) -> Result<(), MigratableError> {
        let failed = |error| step("resuming a Xen guest", error);
        let xen = self.xen();
        self.is_paused.store(false, Ordering::SeqCst);
        // Process the work that was pending at the pause.
        self.events.wake();
        let Some(stopped) = self.stopped().take() else { return Ok(()) };
        if stopped.has_arrived {
            for order in xen.orders(&self.memory) {
                // These ports were registered when the machine was created.
                if !matches!(order, MachineAction::Listen(_)) {
                    self.apply(None, &order).map_err(failed)?;
                }
            }
            self.devices.resume(&|port, kick| self.listen(port, kick)).map_err(failed)?;
        }
        // An interrupt that was pending on the source may have been lost.
        let pending = xen.pending(&self.memory);
        for (index, times) in (0..).zip(stopped.times) {
            let fd = self.vcpu(index).map_err(failed)?.fd.as_fd();
            if stopped.has_arrived && times.runstate[1] != 0 {
                let [
                    state,
                    state_entry_time,
                    time_running,
                    time_runnable,
                    time_blocked,
                    time_offline,
                ] = times.runstate;
                let mut attribute = vcpu_attribute(KVM_XEN_VCPU_ATTR_TYPE_RUNSTATE_DATA);
                attribute.u.runstate = kvm_xen_vcpu_attr__bindgen_ty_1__bindgen_ty_1 {
                    state,
                    state_entry_time,
                    time_running,
                    time_runnable,
                    time_blocked,
                    time_offline,
                };
                if let Err(error) = set_vcpu(fd, &attribute) {
                    tracing::warn!(vcpu = index, %error, "cannot restore the Xen guest's steal time: it restarts from zero");
                }
            }
            let mut timer = vcpu_attribute(KVM_XEN_VCPU_ATTR_TYPE_TIMER);
            get_vcpu(fd, &mut timer).map_err(failed)?;
            timer.u.timer.expires_ns = times.timer;
            set_vcpu(fd, &timer).map_err(failed)?;
            if let Some((info, vector)) = xen.interrupt_of(index) {
                self.notify_paused(info);
                self.interrupt(index, info, vector, pending);
            }
        }
        Ok(())
    }
}

pub(super) fn done(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn vm_attribute(kind: u32) -> kvm_xen_hvm_attr {
    let u = kvm_xen_hvm_attr__bindgen_ty_1 { pad: [0; 8] };
    kvm_xen_hvm_attr { type_: kind as u16, pad: [0; 3], u }
}

fn vcpu_attribute(kind: u32) -> kvm_xen_vcpu_attr {
    let u = kvm_xen_vcpu_attr__bindgen_ty_1 { pad: [0; 8] };
    kvm_xen_vcpu_attr { type_: kind as u16, pad: [0; 3], u }
}

fn set_vcpu(fd: BorrowedFd<'_>, attribute: &kvm_xen_vcpu_attr) -> io::Result<()> {
    // SAFETY: KVM only reads the argument, whose type matches this ioctl.
    done(unsafe { ioctl_with_ref(&fd, request::KVM_XEN_VCPU_SET_ATTR(), attribute) })
}

fn get_vcpu(fd: BorrowedFd<'_>, attribute: &mut kvm_xen_vcpu_attr) -> io::Result<()> {
    // SAFETY: KVM reads and writes only the argument, whose type matches this ioctl.
    done(unsafe { ioctl_with_mut_ref(&fd, request::KVM_XEN_VCPU_GET_ATTR(), attribute) })
}

/// Replaces KVM's CPUID leaves with Xen's for vCPU `index` (Xen's `arch-x86/cpuid.h`). If both were
/// present, Linux would choose KVM.
pub(super) fn show(cpuid: &mut Vec<kvm_cpuid_entry2>, index: u32) {
    /// The time leaf has three subleaves, of which KVM fills two.
    const CLOCK: u32 = FIRST_LEAF + 3;
    const HAS_SUBLEAVES: u32 = 1;
    /// Advertises the vCPU id, the domain id and per-vCPU upcall vectors.
    const FEATURES: u32 = 1 << 3 | 1 << 4 | 1 << 6;
    let word = |text: &[u8; 4]| u32::from_le_bytes(*text);
    cpuid.retain(|entry| !(FIRST_LEAF..FIRST_LEAF + 0x100).contains(&entry.function));
    let leaves = [
        (FIRST_LEAF, 0, [FIRST_LEAF + 4, word(b"XenV"), word(b"MMXe"), word(b"nVMM")]),
        (FIRST_LEAF + 1, 0, [VERSION, 0, 0, 0]),
        (FIRST_LEAF + 2, 0, [1, HYPERCALL_MSR, 0, 0]),
        (CLOCK, 0, [0; 4]),
        (CLOCK, 1, [0; 4]),
        (CLOCK, 2, [0; 4]),
        (FIRST_LEAF + 4, 0, [FEATURES, index, 1, 0]),
    ];
    cpuid.extend(leaves.map(|(function, part, [eax, ebx, ecx, edx])| kvm_cpuid_entry2 {
        function,
        index: part,
        flags: if function == CLOCK { HAS_SUBLEAVES } else { 0 },
        eax,
        ebx,
        ecx,
        edx,
        ..Default::default()
    }));
}
