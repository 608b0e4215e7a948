//! The disks and network interfaces of a Xen guest. They are the same devices as on the PCI bus,
//! but the guest discovers them in XenStore and accesses them through shared rings and event
//! channels.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use kvm_bindings::kvm_irq_routing_xen_evtchn;
use kvm_ioctls::VmFd;
use parking_lot::{Mutex, MutexGuard};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_RO};
use virtio_bindings::virtio_net::{
    VIRTIO_NET_F_GUEST_CSUM, VIRTIO_NET_F_GUEST_TSO4, VIRTIO_NET_F_GUEST_TSO6,
};
use vmm_sys_util::eventfd::EventFd;
use vmm_sys_util::ioctl::ioctl_with_ref;

use super::vm_state::mismatch;
use super::xen::{TWO_LEVELS, done, request};
use crate::log_limit::limited;
use crate::memory::GuestMemory;
use crate::migratable::MigratableError;
use crate::platform::ThreadedDevice;
use crate::state::{MachineState, StateSection};
use crate::virtio::{DeviceHandle, Events, ForeignQueue, ForeignRing, VirtioDevice};
use crate::xen::{
    BlockRing, Class, Connection, Device, DiskOffer, GrantTable, GuestRing, PORTS, ReceiveRing,
    SendRing, Step, Xen, notes,
};

/// A guest's event channel ports, through which device threads send events.
pub(super) struct EventPorts {
    vm: Arc<VmFd>,
    /// The target vCPU of each port.
    vcpus: Vec<AtomicU8>,
    /// Signalled when XenStore, the console or a device needs the service thread.
    pub(super) kick: EventFd,
    has_changed: AtomicBool,
}

impl EventPorts {
    pub(super) fn new(vm: Arc<VmFd>) -> io::Result<Self> {
        Ok(Self {
            vm,
            vcpus: (0..PORTS).map(|_| AtomicU8::new(0)).collect(),
            kick: EventFd::new(libc::EFD_CLOEXEC)?,
            has_changed: AtomicBool::new(false),
        })
    }

    pub(super) fn wake(&self) {
        // Fails only when the counter is full, and then the thread wakes anyway.
        let _ = self.kick.write(1);
    }

    /// Routes a device's events on this port to this vCPU.
    pub(super) fn turn(&self, port: u32, vcpu: u32) {
        if let Some(held) = self.vcpus.get(port as usize) {
            held.store(vcpu as u8, Ordering::SeqCst);
        }
    }

    /// Sends an event.
    pub(super) fn send_to(&self, port: u32, vcpu: u32) -> io::Result<()> {
        let event = kvm_irq_routing_xen_evtchn { port, vcpu, priority: TWO_LEVELS };
        // SAFETY: KVM only reads the argument, whose type matches this ioctl.
        done(unsafe {
            ioctl_with_ref(self.vm.as_ref(), request::KVM_XEN_HVM_EVTCHN_SEND(), &event)
        })
    }
}

impl Events for EventPorts {
    fn send(&self, port: u16) {
        if let Some(vcpu) = self.vcpus.get(usize::from(port)) {
            // Fails if the guest no longer has an area for events, in which case it expects none.
            let _ = self.send_to(port.into(), vcpu.load(Ordering::SeqCst).into());
        }
    }

    fn device_changed(&self) {
        self.has_changed.store(true, Ordering::SeqCst);
        self.wake();
    }
}

/// A disk or network interface of a Xen guest.
struct XenDevice {
    device: Device,
    handle: Arc<DeviceHandle>,
    /// The connected rings, indexed by queue.
    rings: Vec<GuestRing>,
}

/// All devices of a Xen guest.
pub(super) struct XenDevices {
    all: Mutex<Vec<XenDevice>>,
    events: Arc<EventPorts>,
    grants: Arc<GrantTable>,
    memory: GuestMemory,
    /// The guest was restored here and has not yet been asked to announce its addresses.
    has_arrived: AtomicBool,
    /// The guest has disks, and has connected to none of them.
    pub(super) disks_await_driver: AtomicBool,
    on_eject: OnEject,
}

/// Called when the guest has released a disk.
pub(super) type OnEject = Arc<dyn Fn() + Send + Sync>;

/// Makes KVM signal an eventfd when the guest sends to a port.
pub(super) type PortBinder<'a> = &'a dyn Fn(u32, &EventFd) -> io::Result<()>;

impl XenDevices {
    pub(super) fn new(events: Arc<EventPorts>, memory: GuestMemory, on_eject: OnEject) -> Self {
        let has_arrived = AtomicBool::new(false);
        Self {
            all: Mutex::default(),
            events,
            grants: Arc::default(),
            memory,
            has_arrived,
            disks_await_driver: AtomicBool::new(false),
            on_eject,
        }
    }

    fn all(&self) -> MutexGuard<'_, Vec<XenDevice>> {
        self.all.lock()
    }

    /// Updates the devices' view of the guest's grant table.
    pub(super) fn show_grants(&self, xen: &Xen) {
        xen.show_grants(&self.memory, &self.grants);
    }

    /// Adds a paused device and publishes it in XenStore.
    pub(super) fn add(
        &self,
        xen: &mut Xen,
        device: Device,
        behaviour: Box<dyn VirtioDevice>,
    ) -> io::Result<Arc<DeviceHandle>> {
        let (memory, events) = (self.memory.clone(), Arc::clone(&self.events));
        let handle = DeviceHandle::with_events(behaviour, device.number, memory, events)?;
        handle.pause().map_err(io::Error::other)?;
        let (features, config) = handle.describe();
        match device.class {
            Class::Disk => xen.add_disk(device, &disk_offer(features, &config)),
            Class::Interface => xen.add_interface(device, &mac_of(&config)),
        }
        let handle = Arc::new(handle);
        self.all().push(XenDevice { device, handle: Arc::clone(&handle), rings: Vec::new() });
        Ok(handle)
    }

    /// Removes a device that the guest has released.
    pub(super) fn remove(&self, device: Device) {
        self.all().retain(|held| held.device != device);
    }

    /// Advances device negotiation after the guest has written to XenStore, and notifies it of
    /// changes.
    pub(super) fn negotiate(&self, xen: &mut Xen, listen: PortBinder<'_>) {
        let has_changed = self.events.has_changed.swap(false, Ordering::SeqCst);
        let has_arrived = self.has_arrived.swap(false, Ordering::SeqCst);
        for held in self.all().iter_mut() {
            let device = held.device;
            if has_arrived && device.class == Class::Interface {
                xen.touch_device(device);
            }
            if has_changed {
                if held.handle.is_broken() {
                    xen.close_device(device);
                } else if device.class == Class::Disk {
                    let (features, config) = held.handle.describe();
                    xen.resize_disk(device, disk_offer(features, &config).sectors);
                }
            }
            xen.negotiate(device, &mut |step| match step {
                Step::Connect(connection) => {
                    let (queues, features) = self.queues(held, &connection);
                    held.rings = connection.rings;
                    if let Err(error) = self.listen(held, listen) {
                        limited!(warn, ?device, %error, "KVM rejected an event channel of a Xen device");
                        return false;
                    }
                    held.handle.connect(queues, features);
                    true
                }
                Step::Disconnect => held.handle.disconnect(),
            });
            if xen.remove_closed(device) {
                (self.on_eject)();
            }
        }
        let all = self.all();
        let mut disks = all.iter().filter(|held| held.device.class == Class::Disk).peekable();
        let unused = disks.peek().is_some() && disks.all(|held| xen.awaits_driver(held.device));
        self.disks_await_driver.store(unused, Ordering::Relaxed);
    }

    /// Makes KVM forward the guest's notifications on the device's ports.
    fn listen(&self, held: &XenDevice, listen: PortBinder<'_>) -> io::Result<()> {
        for (ring, kick) in held.rings.iter().zip(held.handle.kicks()) {
            let is_shared = held.rings.iter().filter(|other| other.port == ring.port).count() > 1;
            self.events.turn(ring.port, ring.vcpu);
            listen(ring.port, if is_shared { held.handle.kick_all() } else { kick })?;
        }
        Ok(())
    }

    /// The queues and virtio features that correspond to a frontend's connection.
    fn queues(&self, held: &XenDevice, connection: &Connection) -> (Vec<ForeignQueue>, u64) {
        let (offered, _) = held.handle.describe();
        let rings = connection.rings.iter().enumerate();
        let queues = rings.map(|(index, ring)| {
            let (grants, reference) = (Arc::clone(&self.grants), ring.reference);
            let note = notes(held.device, index);
            let shown: Box<dyn ForeignRing> = match (held.device.class, index) {
                (Class::Disk, _) => Box::new(BlockRing::new(grants, reference, note)),
                (Class::Interface, 0) => {
                    Box::new(ReceiveRing::new(grants, reference, note, connection.wants("sg")))
                }
                (Class::Interface, _) => Box::new(SendRing::new(grants, reference, note)),
            };
            ForeignQueue { index, ring: shown, port: ring.port as u16 }
        });
        let used = match held.device.class {
            Class::Disk => {
                1 << VIRTIO_BLK_F_FLUSH | 1 << VIRTIO_BLK_F_DISCARD | 1 << VIRTIO_BLK_F_RO
            }
            Class::Interface => offloads(connection),
        };
        (queues.collect(), offered & used)
    }

    pub(super) fn save(&self) -> Vec<StateSection> {
        self.all().iter().map(|held| held.handle.save(held.device.number)).collect()
    }

    /// Restores the devices of this guest. Their ports are registered with KVM in
    /// [`resume`](Self::resume).
    pub(super) fn restore(&self, xen: &Xen, state: &MachineState) -> Result<(), MigratableError> {
        self.show_grants(xen);
        for held in self.all().iter_mut() {
            let device = held.device;
            // A guest that has corrupted its ring parameters loses the device, but cannot block a
            // drain.
            let spoilt = |reason: &&str| tracing::warn!(?device, reason, "stopped a Xen device");
            let connection =
                xen.is_served(device).then(|| xen.connection(device).inspect_err(spoilt));
            let connected = if let Some(Ok(connection)) = connection {
                let queues = self.queues(held, &connection);
                held.rings = connection.rings;
                Some(queues)
            } else {
                held.rings.clear();
                None
            };
            held.handle.restore(device.number, state, connected).map_err(mismatch)?;
        }
        Ok(())
    }

    /// Registers the ports after a restore, before the guest resumes.
    pub(super) fn resume(&self, listen: PortBinder<'_>) -> io::Result<()> {
        self.has_arrived.store(true, Ordering::SeqCst);
        self.all().iter().try_for_each(|held| self.listen(held, listen))
    }
}

/// The offloads that the guest accepts, as virtio feature bits.
fn offloads(connection: &Connection) -> u64 {
    let checks = !connection.wants("no-csum-offload") && connection.wants("ipv6-csum-offload");
    let joins = |name| checks && connection.wants("sg") && connection.wants(name);
    u64::from(checks) << VIRTIO_NET_F_GUEST_CSUM
        | u64::from(joins("gso-tcpv4")) << VIRTIO_NET_F_GUEST_TSO4
        | u64::from(joins("gso-tcpv6")) << VIRTIO_NET_F_GUEST_TSO6
}

/// Formats the MAC address at the start of the virtio-net configuration.
fn mac_of(config: &[u8]) -> String {
    let bytes: Vec<String> = config.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
    bytes.join(":")
}

/// Derives the Xen disk parameters from the virtio configuration.
fn disk_offer(features: u64, config: &[u8]) -> DiskOffer {
    let word = |at: usize| {
        let bytes = config.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
        bytes.map_or(0, u32::from_le_bytes)
    };
    DiskOffer {
        sectors: u64::from(word(0)) | u64::from(word(4)) << 32,
        block_bytes: word(20),
        rings: u32::from(word(34) as u16),
        is_read_only: features & 1 << VIRTIO_BLK_F_RO != 0,
    }
}
