//! The machine: a KVM virtual machine with its vCPUs and devices.
//!
//! A [`Machine`] is created from a [`DomainConfig`] and starts out paused. Then either
//! [`Machine::boot`] loads a kernel, or a migration fills its memory and restores its state.
//! [`resume`] lets it run, each vCPU on a thread of its own ([`vcpu`]). The guest's accesses to
//! ports and addresses go to [`Devices`]. When the guest exits, each vCPU that notices calls the
//! machine's `OnExit`. A guest that reboots gets a new machine.
//!
//! A machine has one owner, which may move it to another thread; the vCPUs share only its devices.
//! Live migration and saving use it through [`MigratableVm`].
//!
//! [`resume`]: MigratableVm::resume

pub mod clock;
mod cpu;
mod cpu_cap;
pub(crate) mod cpu_credits;
mod devices;
mod disks;
mod error;
pub mod generation;
mod halt_polling;
mod host_devices;
mod hyper_v;
mod interfaces;
mod interval_timer;
mod notify_exit;
mod pae;
mod pc_devices;
mod performance_counters;
mod priority_boost;
mod slowdown;
mod thread_timer;
mod tsc_rate;
pub mod vcpu;
mod vcpu_lease;
mod vcpu_state;
mod vm_state;
mod xen;
mod xen_devices;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use drover_proto::v1::CpuFeatures;
use drover_vmm_api::config::{DomainConfig, FirmwareConfig};
use drover_vmm_api::cpu::cpu_features;
use kvm_bindings::kvm_cpuid_entry2;
use kvm_ioctls::VmFd;
use uuid::Uuid;
use vmm_sys_util::eventfd::EventFd;

use crate::console::Console;
use crate::firmware::{self, Rom, VariableFlash};
use crate::guest_agent::GuestAgent;
use crate::memory::{DirtyPages, DirtyTracker, GuestMemory, KvmDirtyLog, LOW_RAM_END, Layout};
use crate::migratable::{MigratableDisk, MigratableError, MigratableVm, RestorePurpose, Shape};
use crate::pci::{self, Chipset, HotPlug, KvmWiring, PciBus, PinLines, Wiring};
use crate::platform::ThreadedDevice;
use crate::platform::hot_add::HotAdd;
use crate::platform::ports;
use crate::platform::power::Power;
use crate::serial::SerialPort;
use crate::state::{self, MachineState, StateSection, kind};
use crate::tpm::Tpm;
use crate::virtio::balloon::Balloon;
use crate::virtio::console::{Port, VirtioConsole};
use crate::virtio::rng::Rng;
use crate::virtio::{LegacySupport, VirtioDevice, VirtioPci};
use crate::xen::SHARED_PAGES;
use crate::{acpi, loader, smbios};
use clock::{StoppedClock, UptimeClock};
pub use devices::Devices;
use devices::KvmLine;
pub use disks::StartMode;
pub use error::MachineError;
use error::kvm;
use generation::Generation;
pub use host_devices::HostDevices;
use interfaces::Interfaces;
use pc_devices::PcDevices;
use slowdown::Slowdown;
use vcpu::{OnExit, Vcpu};
use vcpu_state::VcpuStateError;
use vm_state::{mismatch, step};
use xen::{XenGuest, XenService};

/// Guest-physical address of three pages that KVM needs on Intel CPUs for real mode. They lie
/// between the PCI windows and 4 GiB, where a machine with firmware has its ROM.
const TASK_STATE_START: u64 = 0xfffb_d000;

/// A KVM virtual machine. Dropping it stops its threads.
pub struct Machine {
    // Dropped in this order: first the vCPUs' threads, last the memory.
    vcpus: Vec<Vcpu>,
    devices: Arc<Devices>,
    /// All devices that have threads of their own.
    device_handles: Vec<Arc<dyn ThreadedDevice>>,
    /// The disks, in configuration order.
    disks: Vec<disks::DiskAttachment>,
    interfaces: Interfaces,
    legacy: Option<LegacySupport>,
    guest_agent: Option<Arc<GuestAgent>>,
    generation: Option<Generation>,
    /// Hypervisor state; only for Xen guests.
    xen: Option<XenService>,
    /// The firmware image, held until the guest runs. An incoming migration brings its own copy.
    rom: Option<Rom>,
    dirty: DirtyTracker,
    vm: Arc<VmFd>,
    wiring: Arc<dyn Wiring>,
    memory: GuestMemory,
    layout: Layout,
    config: DomainConfig,
    mode: StartMode,
    /// CPUID of the first vCPU, as the guest sees it.
    cpuid: Vec<kvm_cpuid_entry2>,
    cpu_model: CpuFeatures,
    /// As in [`cpu::Cpu`].
    unmitigated: Option<String>,
    /// The volumes to migrate: those of `disks` in the same order, then the UEFI variable store.
    volumes: Vec<MigratableDisk>,
    /// Whether the guest has exited.
    ended: Arc<AtomicBool>,
    paused: bool,
    /// vCPU throttling during a migration.
    slowdown: Slowdown,
    /// The restored clock, applied to kvmclock when the guest resumes.
    clock: Option<StoppedClock>,
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machine").field("paused", &self.paused).finish_non_exhaustive()
    }
}

impl Machine {
    /// Creates a paused machine with empty memory. `on_eject` is called when the guest ejects a
    /// disk.
    ///
    /// # Errors
    /// Fails if memory, a disk or a KVM resource is unavailable. All resources are then released.
    pub fn new(
        config: &DomainConfig,
        host: &HostDevices,
        mode: StartMode,
        console: Arc<Console>,
        on_exit: OnExit,
        on_eject: Box<dyn Fn() + Send + Sync>,
    ) -> Result<Self, MachineError> {
        let ended = Arc::new(AtomicBool::new(false));
        let on_exit: OnExit = {
            let ended = Arc::clone(&ended);
            Arc::new(move |exit| {
                ended.store(true, Ordering::SeqCst);
                on_exit(exit);
            })
        };
        let system = &host.kvm;
        let vm = Arc::new(kvm("creating a VM", system.create_vm())?);
        kvm("enabling notify VM exits", notify_exit::enable(&vm))?;
        kvm("disabling halt polling", halt_polling::disable(&vm))?;
        kvm(
            "disabling performance counters",
            performance_counters::disable(&vm, config.machine()),
        )?;
        let rom = config.active_firmware().map(Rom::read).transpose()?;
        let task_state = match rom {
            None => TASK_STATE_START,
            Some(_) => {
                let start = firmware::files::IDENTITY_MAP_START;
                kvm("placing the identity map", vm.set_identity_map_address(start))?;
                firmware::files::TASK_STATE_START
            }
        };
        kvm("placing the task state segment", vm.set_tss_address(task_state as usize))?;
        kvm("creating the interrupt controllers", vm.create_irq_chip())?;
        kvm("creating the interval timer", interval_timer::create(&vm, config.machine()))?;
        let rom_bytes = rom.as_ref().map_or(0, Rom::bytes);
        let boot_bytes = config.size_at_boot().memory_bytes;
        let ram = Layout::new(boot_bytes).grown_to(config.memory_bytes);
        let ram = if config.has_pc_devices() { ram.with_video() } else { ram };
        let layout =
            if config.xen { ram.with_xen_pages(SHARED_PAGES) } else { ram.with_rom(rom_bytes) };
        let memory = match mode {
            StartMode::Successor => layout.map_privately(host.take_inherited("memory_bytes")?)?,
            _ => layout.create()?,
        };
        let log = KvmDirtyLog::register(Arc::clone(&vm), &memory)?;
        let memory_slots = Arc::clone(log.slots());
        let dirty = DirtyTracker::new(memory.clone(), Box::new(log));

        let on_eject: Arc<dyn Fn() + Send + Sync> = on_eject.into();
        let xen = config.xen.then(|| {
            let (vm, console) = (Arc::clone(&vm), Arc::clone(&console));
            XenGuest::new(system, vm, memory.clone(), console, config, Arc::clone(&on_eject))
        });
        let xen = xen.transpose()?;
        let serial =
            SerialPort::new(console, interrupt(&vm, "the serial port", ports::SERIAL_LINE)?);
        let power = Power::new(KvmLine::boxed(&vm, ports::SCI_LINE));
        let legacy = config.machine().has_legacy_virtio().then(|| LegacySupport {
            pins: PinLines::new(|number| KvmLine::boxed(&vm, number)),
            is_transitional: config.has_transitional_devices(),
        });
        let wiring: Arc<dyn Wiring> = Arc::new(KvmWiring::new(Arc::clone(&vm)));
        let hot_plug = HotPlug::new(
            interrupt(&vm, "the hot-plug registers", ports::hot_plug_line(config.machine()))?,
            Box::new(move || on_eject()),
        )
        .for_machine(config.machine());
        let chipset = if rom.is_some() { Chipset::Pc } else { Chipset::HostBridge };
        let mut pci = PciBus::new(Arc::clone(&wiring), hot_plug, chipset);
        pci.map_extra_slots(config.extra_slots());
        let pins = legacy.as_ref().map(|it| &it.pins).filter(|_| config.machine().has_pin_routes());
        pins.into_iter().for_each(|pins| pci.route_pins(pins));
        let PcDevices { ide, vga, usb } = match config.has_pc_devices() {
            true => PcDevices::add_to(
                &mut pci,
                config,
                &vm,
                Arc::clone(&wiring),
                &memory,
                memory_slots,
                pins,
            )?,
            false => PcDevices::default(),
        };
        let disk_slots = config.disks.iter().filter_map(|disk| disk.slot);
        pci.reserve(disk_slots.fold(config.interface_slots(), |bits, slot| bits | 1 << slot));
        let mut device_handles: Vec<Arc<dyn ThreadedDevice>> = Vec::new();
        let mut add = |device: Box<dyn VirtioDevice>, slot: Option<u8>, name: String| {
            let slot = slot.unwrap_or_else(|| pci.next_slot());
            let made =
                VirtioPci::new(device, slot, memory.clone(), Arc::clone(&wiring), legacy.as_ref());
            // Devices start paused, like the machine.
            let function = made
                .and_then(|function| function.pause().map_err(io::Error::other).map(|()| function))
                .map_err(|source| MachineError::Device { device: name, source })?;
            let function = Arc::new(function);
            if mode == StartMode::Incoming {
                function.prewire_notifications();
            }
            pci.add(slot, Arc::clone(&function) as _);
            device_handles.push(Arc::clone(function.handle()) as _);
            Ok::<_, MachineError>(function)
        };
        let buses = interfaces::Buses { pci: &pci, legacy: legacy.as_ref(), xen: xen.as_deref() };
        let interfaces = Interfaces::create(config, host, mode, &memory, &buses, &mut add)?;
        let (mut disks, mut volumes) = (Vec::new(), Vec::new());
        for (index, disk) in config.disks.iter().enumerate() {
            let at = format!("disks[{index}]");
            let volume = disks::open(&at, disk, mode, host)?;
            if let Some(attachment) = disks::insert_medium(ide.as_ref(), disk, &volume)? {
                volumes.push(volume);
                disks.push(attachment);
                continue;
            }
            let made = disks::make(&at, &volume, disk, config, &memory)?;
            volumes.push(volume);
            if let Some(slot) = disk.slot.filter(|_| disk.appears_late()) {
                pci.hot_plug().insert_after_boot(slot);
            }
            disks.push(match (made, &xen) {
                (disks::DiskDevice::Sata(sata), _) => disks::DiskAttachment::Ahci(
                    sata.attach(&pci, disk.slot, &wiring, legacy.as_ref())
                        .map_err(|source| MachineError::Device { device: at, source })?,
                ),
                (disks::DiskDevice::Virtio(virtio), None) => {
                    disks::DiskAttachment::Pci(add(virtio, disk.slot, at)?)
                }
                (disks::DiskDevice::Virtio(virtio), Some(xen)) => {
                    let device = disks::xen_device(config, disk, index);
                    let added = xen.add_device(device, virtio);
                    let added =
                        added.map_err(|source| MachineError::Device { device: at, source })?;
                    disks::DiskAttachment::Xen(device, added)
                }
            });
        }
        add(Box::new(Rng::new()), None, "the entropy device".into())?;
        let mut guest_agent = None;
        if config.guest_agent {
            let device = || "guest_agent".to_owned();
            let port =
                Port::new().map_err(|source| MachineError::Device { device: device(), source })?;
            add(Box::new(VirtioConsole::new(Arc::clone(&port))), None, device())?;
            guest_agent = Some(Arc::new(GuestAgent::new(port)));
        }
        if config.machine().has_balloon() {
            add(Box::<Balloon>::default(), None, "the balloon".into())?;
        }
        xen.iter().for_each(|xen| xen.add_platform_device(&pci));
        let hot_add = config.has_hot_add().then(|| {
            let line =
                interrupt(&vm, "the hot-add registers", ports::hot_add_line(config.machine()));
            let is_uefi = matches!(config.firmware, Some(FirmwareConfig::Uefi(_)));
            line.map(|line| HotAdd::new(line, config.vcpus, layout.added().end, is_uefi))
        });
        let hot_add = hot_add.transpose()?;
        let generation = match config.generation()? {
            Some(_) => {
                let line = interrupt(&vm, "the VM generation id device", ports::GENERATION_LINE)?;
                let address = match rom {
                    None => acpi::GENERATION_START,
                    Some(_) => firmware::files::generation_start(boot_bytes),
                };
                Some(Generation::new(memory.clone(), address, line))
            }
            None => None,
        };
        let pc =
            rom.is_some().then(|| pc_devices::legacy_ports(config, &vm, &memory)).transpose()?;
        let has_hpet = rom.is_some() && config.machine().has_pc_timers();
        let hpet = has_hpet.then(|| pc_devices::hpet(&vm)).transpose()?;
        let (mut flash, mut tpm) = (None, None);
        if let Some(at) = rom.as_ref().and_then(Rom::variables) {
            let store = match config.active_firmware() {
                Some(FirmwareConfig::Uefi(uefi)) => uefi.store.as_ref(),
                _ => None,
            };
            let store = store.map(|disk| disks::open("firmware.uefi.store", disk, mode, host));
            volumes.extend(store.transpose()?);
            let store = volumes.get(disks.len()).map(|disk| Arc::clone(&disk.volume));
            tpm = pc_devices::tpm(config, host, store.clone())?;
            flash = Some(VariableFlash::new(memory.clone(), at, store));
        } else if let Some(disk) = &config.idle_store {
            volumes.push(disks::open("idle_store", disk, mode, host)?);
        }
        device_handles.extend(interfaces.other_handles.iter().cloned());
        device_handles.extend(disks.iter().filter_map(disks::DiskAttachment::other_device));
        let devices = Arc::new(Devices {
            serial,
            power,
            pci,
            hot_add,
            pc,
            ide,
            vga,
            usb,
            flash,
            hpet,
            tpm,
            xen: xen.clone(),
        });

        let mut slowdown = Slowdown::default();
        slowdown.lease = host.lease.clone();
        slowdown.cap.set(config.cpu_cap_percent, config.vcpus);
        let cpu::Cpu { vcpus, cpuid, model: cpu_model, unmitigated } =
            cpu::create(system, &vm, config, &devices, &on_exit, &slowdown, xen.as_ref())?;
        if let Some(xen) = &xen {
            xen.set_interrupters(vcpus.iter().map(Vcpu::interrupter).collect());
        }
        let xen = xen.map(XenService::start).transpose();
        let xen = xen.map_err(|source| MachineError::Device { device: "Xen".into(), source })?;
        Ok(Self {
            vcpus,
            devices,
            device_handles,
            disks,
            interfaces,
            legacy,
            guest_agent,
            generation,
            xen,
            rom,
            dirty,
            vm,
            wiring,
            memory,
            layout,
            config: config.clone(),
            mode,
            cpuid,
            cpu_model,
            unmitigated,
            volumes,
            ended,
            paused: true,
            slowdown,
            clock: None,
        })
    }

    /// Checks that a guest that has booted elsewhere, or earlier, mitigates this host's
    /// vulnerabilities. A boot is never refused, because the guest's owner could not remedy that.
    pub(crate) fn check_mitigations(&self) -> Result<(), MachineError> {
        self.unmitigated.clone().map_or(Ok(()), |names| Err(MachineError::Unmitigated(names)))
    }

    /// Loads the kernel and points the first vCPU at its entry, or loads the firmware, which starts
    /// at the reset vector. The guest starts the other vCPUs. Memory must be empty, so call this
    /// only once.
    ///
    /// # Errors
    /// Fails if the kernel or initramfs cannot be loaded, which leaves the machine unusable.
    pub fn boot(&mut self) -> Result<(), MachineError> {
        if let (Some(generation), Some(id)) = (&self.generation, self.config.generation()?) {
            generation.begin(id)?;
        }
        let (boot_bytes, added) = (self.config.size_at_boot().memory_bytes, self.layout.added());
        let mut hardware = acpi::Hardware {
            vcpus_max: self.config.has_hot_add().then(|| self.config.vcpus_max()),
            added_memory: (added.start, added.end - added.start),
            vcpus: self.config.vcpus,
            generation: self.generation.as_ref().map(Generation::address),
            pci_windows: (pci::MMIO_START, pci::MMIO_END),
            is_pc: false,
            version: self.config.machine(),
            named_slots: self.config.interface_slots(),
            interface_slots: self.interface_slots(),
            extra_slots: self.config.extra_slots(),
            boot_bytes,
            has_tpm: self.devices.tpm.is_some(),
        };
        if let (Some(rom), Some(pc), Some(firmware)) =
            (self.rom.take(), &self.devices.pc, self.config.active_firmware())
        {
            hardware.is_pc = true;
            let start = pci::WINDOWS.start.max(boot_bytes.min(LOW_RAM_END));
            hardware.pci_windows = (start, pci::WINDOWS.end);
            rom.write(&self.memory)?;
            self.devices.flash.as_ref().map_or(Ok(()), VariableFlash::load)?;
            let started = self.devices.tpm.iter().try_for_each(Tpm::power_on);
            started.map_err(|source| MachineError::Device { device: "the TPM".into(), source })?;
            let slots: Vec<_> = self.disks.iter().map(disks::DiskAttachment::slot).collect();
            let devices = firmware::boot_paths(&self.config, &slots);
            let mut files = firmware::files::files(&hardware, boot_bytes, &devices);
            let vga_bios_dir = self.config.vga_bios_dir.as_deref();
            files.extend(firmware::files::screen_files(firmware, vga_bios_dir, hardware.version));
            if hardware.version.has_smbios() {
                files.extend(smbios::files(&self.config));
            }
            pc.fw_cfg.set_files(files);
            return Ok(());
        }
        let rsdp = acpi::write(&self.memory, &hardware)?;
        if hardware.version.has_smbios() {
            smbios::write(&self.memory, &self.config)?;
        }
        let kernel = loader::load(&self.memory, &self.config, rsdp)?;
        self.vcpus[0].set_entry(kernel).wait()??;
        Ok(())
    }

    /// Pauses the devices. If any of them fails to pause, the machine is resumed.
    fn pause_devices(&self) -> Result<(), MigratableError> {
        if let Err(error) = self.devices.tpm.iter().try_for_each(Tpm::pause) {
            self.run_vcpus();
            return Err(step("pausing the guest", error));
        }
        for (index, device) in self.device_handles.iter().enumerate() {
            if let Err(error) = device.pause() {
                for paused in &self.device_handles[..index] {
                    paused.resume();
                }
                self.run_vcpus();
                return Err(step("pausing the guest", error));
            }
        }
        Ok(())
    }

    /// Resumes the vCPUs, unless the guest has exited.
    fn run_vcpus(&self) {
        if !self.ended.load(Ordering::SeqCst) {
            self.vcpus.iter().for_each(Vcpu::run);
        }
    }

    /// Destroys the machine once in-flight disk requests have completed.
    ///
    /// # Errors
    /// Fails if a host disk hangs. The machine is then leaked, because the kernel may still write
    /// to guest memory, and the process must exit.
    pub fn end(self) -> Result<(), MigratableError> {
        for device in &self.device_handles {
            if let Err(error) = device.pause() {
                std::mem::forget(self);
                return Err(step("stopping the machine", error));
            }
        }
        Ok(())
    }

    /// Saves the vCPUs of a running machine, pausing one after the other.
    fn save_vcpus_in_turn(&self) -> Result<Vec<StateSection>, MigratableError> {
        let mut sections = Vec::new();
        for vcpu in &self.vcpus {
            let saved = vcpu.park().wait().and_then(|()| vcpu.save(Instant::now()).wait());
            if !self.paused && !self.ended.load(Ordering::SeqCst) {
                vcpu.run();
            }
            sections.push(saved??);
        }
        Ok(sections)
    }

    /// Saves the interrupt controllers, timers and devices.
    fn save_devices(&self, sections: &mut Vec<StateSection>) -> Result<(), MigratableError> {
        sections.extend(vm_state::save(&self.vm)?);
        sections.push(self.devices.power.save());
        sections.push(self.devices.serial.save());
        sections.extend(self.devices.pc.iter().flat_map(|pc| pc.save()));
        sections.extend(self.devices.flash.iter().map(VariableFlash::save));
        sections.extend(self.devices.hpet.iter().map(|hpet| hpet.with(|hpet| hpet.save())));
        sections.extend(self.devices.hot_add.iter().map(HotAdd::save));
        sections.extend(self.devices.pci.save());
        Ok(())
    }

    fn restore_devices(&self, state: &MachineState) -> Result<(), MigratableError> {
        self.devices.power.restore(state).map_err(mismatch)?;
        self.devices.serial.restore(state).map_err(mismatch)?;
        self.devices.pc.iter().try_for_each(|pc| pc.restore(state)).map_err(mismatch)?;
        let mut flash = self.devices.flash.iter();
        flash.try_for_each(|flash| flash.restore(state)).map_err(mismatch)?;
        let mut hpet = self.devices.hpet.iter();
        hpet.try_for_each(|hpet| hpet.with(|hpet| hpet.restore(state))).map_err(mismatch)?;
        self.devices.hot_add.iter().try_for_each(|added| added.restore(state)).map_err(mismatch)?;
        self.devices.pci.restore(state)?;
        Ok(())
    }

    fn shape_section(&self) -> StateSection {
        state::section(kind::VM, 0, 1, |out| {
            out.u32(self.config.vcpus);
            out.u64(self.config.memory_bytes);
        })
    }

    /// The devices, which can be used while the guest runs.
    pub fn devices(&self) -> &Arc<Devices> {
        &self.devices
    }

    /// A clock that reports the guest's uptime.
    pub fn uptime_clock(&self) -> UptimeClock {
        UptimeClock(Arc::clone(&self.vm))
    }

    /// The client of the guest's agent, if the domain has a port for one.
    pub fn guest_agent(&self) -> Option<&Arc<GuestAgent>> {
        self.guest_agent.as_ref()
    }

    /// Changes the VM generation id and notifies the guest. Returns false when the domain has none.
    ///
    /// # Errors
    /// When guest memory ends below 1 MiB, which no domain's does.
    pub fn set_generation(&mut self, id: Uuid) -> Result<bool, MachineError> {
        match &self.generation {
            Some(generation) => Ok(generation.change(id).map(|()| true)?),
            None => Ok(false),
        }
    }

    /// Limits all vCPUs together to this percentage of one host CPU. 0 removes the limit.
    pub fn set_cpu_cap(&self, percent: u32) {
        self.slowdown.cap.set(percent, self.config.vcpus);
        self.vcpus.iter().for_each(|vcpu| vcpu.interrupter().interrupt());
    }

    /// Sets or removes the CPU credits, also for this process's later machines.
    pub fn set_cpu_credits(&self, request: &drover_proto::vmm::v1::SetCpuCreditsRequest) {
        cpu_credits::set(request, self.config.vcpus);
        self.vcpus.iter().for_each(|vcpu| vcpu.interrupter().interrupt());
    }

    /// The properties in which the machines at both ends of a migration must match.
    pub fn shape(&self) -> Shape {
        Shape {
            uid: self.config.uid.clone(),
            vcpus: self.config.vcpus,
            memory_bytes: self.config.memory_bytes,
            interfaces: self.interface_shapes(),
            disks: self.disk_shapes(),
            cpu_features: cpu_features(&self.cpuid),
            machine_version: self.config.machine(),
            cpu_model: self.cpu_model.clone(),
            extra_slots: self.config.extra_slots().into_iter().flatten().collect(),
        }
    }

    /// Whether the machine is paused.
    pub fn is_paused(&self) -> bool {
        self.paused
    }
}

/// An eventfd that raises an edge on a device's interrupt line.
fn interrupt(vm: &VmFd, device: &'static str, line: u32) -> Result<EventFd, MachineError> {
    let made = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC);
    let interrupt =
        made.map_err(|source| MachineError::Device { device: device.into(), source })?;
    kvm(device, vm.register_irqfd(&interrupt, line))?;
    Ok(interrupt)
}

impl From<VcpuStateError> for MigratableError {
    fn from(error: VcpuStateError) -> Self {
        Self::Step { step: error.step, reason: error.reason }
    }
}

impl From<pci::PciRestoreError> for MigratableError {
    fn from(error: pci::PciRestoreError) -> Self {
        match error {
            pci::PciRestoreError::State(error) => mismatch(error),
            error @ pci::PciRestoreError::Routes(_) => step("restoring PCI", error),
        }
    }
}

impl MigratableVm for Machine {
    fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    fn disks(&self) -> &[MigratableDisk] {
        &self.volumes
    }

    fn pause(&mut self) -> Result<(), MigratableError> {
        if self.paused {
            return Ok(());
        }
        // First all vCPUs, then the devices, so that devices handle the vCPUs' last notifications.
        let parking = self.vcpus.iter().map(Vcpu::park).collect();
        vcpu::wait_until_parked(parking, || self.run_vcpus())?;
        self.pause_devices()?;
        self.xen.iter().for_each(|xen| xen.pause());
        self.devices.usb.iter().for_each(|usb| usb.pause());
        self.devices.pc.iter().for_each(|pc| pc.pause());
        self.devices.hpet.iter().for_each(|hpet| hpet.set_paused(true));
        self.paused = true;
        if self.ended.load(Ordering::SeqCst) {
            // The saved state does not record an exit, so a restored machine would keep running.
            return Err(step("pausing the guest", "the guest has already exited"));
        }
        Ok(())
    }

    fn resume(&mut self) -> Result<(), MigratableError> {
        if !self.paused || self.ended.load(Ordering::SeqCst) {
            return Ok(());
        }
        if let Some(clock) = self.clock.take() {
            clock.set_kvmclock(&self.vm)?;
        }
        self.xen.iter().try_for_each(|xen| xen.resume())?;
        let notifying: Vec<_> = self.vcpus.iter().map(Vcpu::notify_paused).collect();
        for vcpu in notifying {
            vcpu.wait()?;
        }
        for device in &self.device_handles {
            device.resume();
        }
        self.devices.serial.resume();
        self.devices.pc.iter().for_each(|pc| pc.resume());
        self.devices.hpet.iter().for_each(|hpet| hpet.set_paused(false));
        self.devices.usb.iter().for_each(|usb| usb.resume());
        self.devices.pci.hot_plug().resume();
        self.devices.hot_add.iter().for_each(HotAdd::notify);
        for vcpu in &self.vcpus {
            vcpu.run();
        }
        self.paused = false;
        self.rom = None;
        Ok(())
    }

    fn slow_down(&mut self, percent: u32) {
        self.slowdown.set(percent, self.vcpus.iter().map(Vcpu::interrupter).collect());
    }

    fn save_state(&mut self) -> Result<MachineState, MigratableError> {
        assert!(self.paused, "a running machine has no consistent state");
        let began = Instant::now();
        // Save kvmclock first, because the destination measures the downtime from this point.
        let (clock, at) = clock::save(&self.vm)?;
        let saving: Vec<_> = self.vcpus.iter().map(|vcpu| vcpu.save(at)).collect();
        let mut sections = vec![self.shape_section(), clock];
        for vcpu in saving {
            sections.push(vcpu.wait()??);
        }
        let vcpus = began.elapsed();
        self.save_devices(&mut sections)?;
        // A rehearsal leaves the TPM out, as it may be busy.
        let tpm = self.devices.tpm.as_ref().map(Tpm::save).transpose();
        sections.extend(tpm.map_err(|error| step("saving the TPM", error))?);
        if let Some(xen) = &self.xen {
            sections.extend(xen.save(true)?);
        }
        tracing::debug!(?vcpus, all = ?began.elapsed(), "saved the machine's state");
        Ok(MachineState { sections })
    }

    fn rehearsal_state(&mut self) -> Result<Option<MachineState>, MigratableError> {
        let (clock, _) = clock::save(&self.vm)?;
        let mut sections = vec![self.shape_section(), clock];
        sections.extend(self.save_vcpus_in_turn()?);
        self.save_devices(&mut sections)?;
        if let Some(xen) = &self.xen {
            sections.extend(xen.save(false)?);
        }
        Ok(Some(MachineState { sections }))
    }

    fn restore_state(
        &mut self,
        state: MachineState,
        purpose: RestorePurpose,
    ) -> Result<(), MigratableError> {
        assert!(self.paused, "a running machine cannot restore a state");
        let mut fields = state::fields(state::find(&state, kind::VM, 0).map_err(mismatch)?, 1)
            .map_err(mismatch)?;
        let vcpus = fields.u32("vcpus").map_err(mismatch)?;
        let memory_bytes = fields.u64("memory_bytes").map_err(mismatch)?;
        fields.finish("vm").map_err(mismatch)?;
        let has_grown = self.mode == StartMode::Successor
            && self.config.boot_size.is_some()
            && vcpus <= self.config.vcpus
            && memory_bytes <= self.config.memory_bytes;
        if (vcpus, memory_bytes) != (self.config.vcpus, self.config.memory_bytes) && !has_grown {
            return Err(mismatch(format!(
                "{vcpus} vCPUs with {memory_bytes} bytes; accepted: {} with {}",
                self.config.vcpus, self.config.memory_bytes
            )));
        }
        let clock = StoppedClock::restore(&state, purpose)?;
        let mut restoring = Vec::new();
        for (vcpu, index) in self.vcpus.iter().zip(0..) {
            let saved = if index < vcpus { index } else { 0 };
            let section = state::find(&state, kind::VCPU, saved).map_err(mismatch)?;
            if index == 0 {
                self.cpuid = vcpu_state::cpuid_of(section).map_err(mismatch)?;
            }
            restoring.push(vcpu.restore(section.clone(), clock));
        }
        // Devices are restored meanwhile, as setting KVM's interrupt routes is slow.
        let began = Instant::now();
        let restored = self.restore_devices(&state);
        let devices = began.elapsed();
        for vcpu in restoring {
            vcpu.wait()??;
        }
        restored?;
        if !matches!(purpose, RestorePurpose::Rehearsal) {
            self.devices.tpm.iter().try_for_each(|tpm| tpm.restore(&state)).map_err(mismatch)?;
        }
        self.xen.iter().try_for_each(|xen| xen.restore(&state))?;
        let vcpus = began.elapsed();
        vm_state::restore(&self.vm, &state)?;
        self.clock = clock;
        let all = began.elapsed();
        tracing::debug!(?devices, ?vcpus, ?all, "restored the machine's state");
        Ok(())
    }

    fn start_dirty_log(&mut self) -> Result<(), MigratableError> {
        self.log_kernel_writes(true);
        Ok(self.dirty.start()?)
    }

    fn clear_dirty(&mut self, pages: &DirtyPages) -> Result<(), MigratableError> {
        Ok(self.dirty.clear(pages)?)
    }

    fn take_dirty(&mut self) -> Result<DirtyPages, MigratableError> {
        self.log_kernel_writes(true);
        Ok(self.dirty.take()?)
    }

    fn prepare_pause(&mut self) {
        self.allow_delegation(false);
    }

    fn stop_dirty_log(&mut self) -> Result<(), MigratableError> {
        self.log_kernel_writes(false);
        self.allow_delegation(true);
        Ok(self.dirty.stop()?)
    }

    fn redirect_traffic(&mut self) {
        assert!(self.paused, "only a paused machine waits for its frames");
        for device in &self.device_handles {
            device.redirect_traffic();
        }
    }

    fn boost_after_arrival(&mut self) {
        priority_boost::boost_priority(self.vcpus.iter().filter_map(Vcpu::tid).collect());
    }

    fn announce(&mut self) {
        for device in &self.device_handles {
            device.announce();
        }
    }
}
