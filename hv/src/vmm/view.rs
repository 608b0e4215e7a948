//! The state that the API accesses without the supervisor: status, serial console and counters.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::agent::v1::ObservedMigration;
use drover_proto::v1::Firmware;
use drover_proto::vmm::v1::{DiskStatus, VmmState, VmmStatus};
use drover_types::StablePhrase::DiskErrors;
use drover_types::XenDisk;
use drover_vmm_api::config::{DomainConfig, FirmwareConfig};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::console::Console;
use crate::firmware::PcPorts;
use crate::firmware::files::VIDEO_ROM;
use crate::firmware::fw_cfg::RAMFB;
use crate::guest_agent::GuestAgent;
use crate::machine::clock::UptimeClock;
use crate::machine::{Devices, Machine};
use crate::migratable::MigratableVm;
use crate::net::NetCounters;
use crate::screen::{Display, Peripherals, Screen, TabletReport};
use crate::virtio::blk::health::has_failed_disk;
use crate::{memory, meter};

/// A fault is reported if a Xen guest has connected no disk this long after boot.
const DISK_DRIVER_WAIT_MS: u64 = 60_000;

/// The status of a VMM and the parts of its machine that the API uses. The supervisor and a
/// migration's thread update it.
#[derive(Debug)]
pub struct VmmView {
    /// The guest's console.
    pub console: Arc<Console>,
    /// The guest's screen.
    pub screen: Screen,
    status: watch::Sender<VmmStatus>,
    parts: Mutex<MachineHandles>,
    /// Xen disk names by serial number.
    xen_names: Mutex<BTreeMap<String, XenDisk>>,
}

/// Handles to parts of the current machine, usable without owning it.
#[derive(Debug, Default)]
struct MachineHandles {
    devices: Option<Arc<Devices>>,
    counters: Vec<Arc<NetCounters>>,
    memory: Option<Arc<File>>,
    uptime: Option<UptimeClock>,
    /// The devices with the hardware clock, if the machine keeps its offset.
    clock: Option<Arc<PcPorts>>,
    guest_agent: Option<Arc<GuestAgent>>,
}

impl VmmView {
    pub(super) fn new(config: &DomainConfig) -> Self {
        let status = VmmStatus {
            domain_uid: config.uid.clone(),
            epoch: config.epoch,
            pid: std::process::id(),
            vcpus: config.vcpus,
            memory_bytes: config.memory_bytes,
            firmware: firmware(config).into(),
            seals_migrations: true,
            can_hand_off: true,
            can_copy_disks: true,
            supports_replicas: true,
            supports_pacing: true,
            removed_interfaces: Some(0),
            cpu_cap_percent: config.cpu_cap_percent,
            interface_count: config.interfaces.len() as u32,
            started_us: meter::started_us(),
            ..Default::default()
        };
        Self {
            console: Arc::default(),
            screen: Screen::new(&config.name),
            status: watch::Sender::new(status),
            parts: Mutex::default(),
            xen_names: Mutex::default(),
        }
    }

    /// The current status.
    pub fn status(&self) -> VmmStatus {
        self.fill(self.status.borrow().clone())
    }

    /// Subscribes to status changes. The values omit the fields that [`fill`](Self::fill) adds.
    pub fn watch(&self) -> watch::Receiver<VmmStatus> {
        self.status.subscribe()
    }

    /// Adds the live fields: counters, uptime, clock offset, and faults of a running guest.
    pub fn fill(&self, mut status: VmmStatus) -> VmmStatus {
        let parts = self.parts.lock();
        let memory = parts.memory.as_ref().and_then(|file| rustix::fs::fstat(file).ok());
        status.memory_allocated_bytes = memory.map_or(0, |file| file.st_blocks as u64 * 512);
        for counters in &parts.counters {
            counters.refresh();
            status.net_rx_bytes += counters.rx_bytes.load(Ordering::Relaxed);
            status.net_tx_bytes += counters.tx_bytes.load(Ordering::Relaxed);
        }
        status.consumed = Some(meter::read(status.vcpus, status.memory_bytes));
        status.cpu_credits = Some(crate::machine::cpu_credits::status());
        status.disk_read_bytes = Some(meter::DISK_READ.get());
        if status.state != VmmState::Incoming as i32 {
            let uptime = parts.uptime.as_ref().and_then(UptimeClock::uptime);
            status.uptime_ms = uptime.map_or(0, |uptime| uptime.as_millis() as u64);
            status.clock_offset_seconds = parts.clock.as_ref().map(|pc| pc.clock_offset_seconds());
        }
        if status.state == VmmState::Running as i32 {
            let unused = parts.devices.as_ref().is_some_and(|all| all.disks_await_driver());
            let unused_ms = if unused { status.uptime_ms } else { 0 };
            if let Some(fault) = fault(self.console.panic(), has_failed_disk(), unused_ms) {
                status.state_reason = fault;
            }
        }
        status
    }

    /// The name of an attached disk in a Xen guest, unless its removal has begun.
    pub fn xen_name(&self, serial: &str) -> Option<XenDisk> {
        self.xen_names.lock().get(serial).copied()
    }

    pub(super) fn set_xen_names(&self, names: BTreeMap<String, XenDisk>) {
        *self.xen_names.lock() = names;
    }

    /// The devices of the current machine.
    pub fn devices(&self) -> Option<Arc<Devices>> {
        self.parts.lock().devices.clone()
    }

    /// The client of the guest's agent, if there is a machine with a port for one.
    pub fn guest_agent(&self) -> Option<Arc<GuestAgent>> {
        self.parts.lock().guest_agent.clone()
    }

    pub(super) fn set_machine(&self, machine: &Machine, config: &DomainConfig) {
        *self.parts.lock() = MachineHandles {
            devices: Some(Arc::clone(machine.devices())),
            counters: machine.net_counters().to_vec(),
            memory: Some(Arc::clone(memory::backing_file(machine.memory()))),
            uptime: Some(machine.uptime_clock()),
            clock: machine.devices().pc.clone().filter(|_| config.has_pc_devices()),
            guest_agent: machine.guest_agent().cloned(),
        };
    }

    /// To be called before the machine is dropped, as these handles keep its devices alive.
    pub(super) fn forget_machine(&self) {
        *self.parts.lock() = MachineHandles::default();
    }

    /// Updates the status and increments its sequence number. All changes go through here, so
    /// sequence numbers order the statuses.
    fn change(&self, change: impl FnOnce(&mut VmmStatus)) {
        self.status.send_modify(|status| {
            change(status);
            status.sequence += 1;
        });
    }

    pub(super) fn set_state(&self, state: VmmState, reason: impl Into<String>) {
        let reason = reason.into();
        meter::set_running(state == VmmState::Running);
        self.change(|status| {
            status.state = state as i32;
            status.state_reason = reason;
        });
    }

    pub(super) fn set_epoch(&self, epoch: u64) {
        self.change(|status| status.epoch = epoch);
    }

    pub(super) fn set_cpu_cap(&self, percent: u32) {
        self.change(|status| status.cpu_cap_percent = percent);
    }

    pub(super) fn add_removed_interface(&self, index: u32) {
        self.change(|status| *status.removed_interfaces.get_or_insert(0) |= 1 << index);
    }

    /// Continues the counters and history of the process that handed the guest to this one.
    pub(super) fn continue_from(&self, last: VmmStatus, downtime: Duration) {
        meter::INHERITED.get_or_init(|| last.consumed.unwrap_or_default());
        self.change(|status| {
            status.started_us = last.started_us;
            status.reboot_count = last.reboot_count;
            status.firmware_reason = last.firmware_reason;
            status.migration = last.migration;
            status.handoff_pause_us = downtime.as_micros() as u64;
        });
    }

    pub(super) fn count_reboot(&self) {
        self.change(|status| {
            status.reboot_count += 1;
            // The new machine has all interfaces again.
            status.removed_interfaces = Some(0);
        });
    }

    pub(super) fn set_firmware(&self, config: &DomainConfig, reason: &str) {
        self.change(|status| {
            status.set_firmware(firmware(config));
            status.firmware_reason = reason.to_owned();
        });
    }

    pub(super) fn set_disks(&self, disks: Vec<DiskStatus>) {
        self.change(|status| status.disks = disks);
    }

    pub(super) fn set_migration(&self, migration: &ObservedMigration) {
        self.change(|status| status.migration = Some(migration.clone()));
    }

    pub(super) fn migration(&self) -> Option<ObservedMigration> {
        self.status.borrow().migration.clone()
    }

    /// Notifies watchers of a change in what [`fill`](Self::fill) adds.
    pub(super) fn notify_watchers(&self) {
        self.change(|_| {});
    }
}

impl Peripherals for VmmView {
    fn display(&self) -> Option<Display> {
        let devices = self.devices()?;
        if let Some(vga) = &devices.vga {
            return Some(Display::Vga(Arc::clone(vga)));
        }
        // A machine that an old VMM has started lacks the framebuffer, and a BIOS cannot draw
        // without its VGA ROM.
        let is_bios = self.status.borrow().firmware() == Firmware::Bios;
        let ramfb = devices.pc.clone().filter(|pc| {
            pc.fw_cfg.file(RAMFB).is_some() && !(is_bios && pc.fw_cfg.file(VIDEO_ROM).is_none())
        });
        Some(ramfb.map_or_else(|| Display::Terminal(Arc::clone(&self.console)), Display::Ramfb))
    }

    fn pc(&self) -> Option<Arc<PcPorts>> {
        self.devices()?.pc.clone()
    }

    fn type_in(&self, bytes: &[u8]) {
        if let Some(devices) = self.devices() {
            devices.type_in(bytes);
        }
    }

    fn point(&self, report: TabletReport) {
        if let Some(usb) = self.devices().and_then(|devices| devices.usb.clone()) {
            usb.point(report.x, report.y, report.buttons, report.wheel);
        }
    }
}

/// Describes the most serious fault of a guest that counts as running.
fn fault(panic: Option<String>, has_failed_disk: bool, disks_unused_ms: u64) -> Option<String> {
    if let Some(panic) = panic {
        return Some(format!("the serial console reports: {panic}"));
    }
    let fault = if has_failed_disk {
        &format!(
            "{DiskErrors} on the node (failed storage, or a lost NFS lock): check \
         the pool, then stop and start the domain"
        )
    } else if disks_unused_ms >= DISK_DRIVER_WAIT_MS {
        "the guest has connected none of its Xen disks: it needs xen-blkfront in its initramfs, \
         and a kernel with CONFIG_XEN_PVHVM (CONFIG_XEN_PVH before machine version 4)"
    } else {
        return None;
    };
    Some(fault.to_owned())
}

fn firmware(config: &DomainConfig) -> Firmware {
    match config.active_firmware() {
        None => Firmware::Unspecified,
        Some(FirmwareConfig::Bios { .. }) => Firmware::Bios,
        Some(FirmwareConfig::Uefi(_) | FirmwareConfig::ByDisk { .. }) => Firmware::Uefi,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_has_a_greater_sequence_number() {
        let config = r#"{"uid":"u","name":"domains/a","epoch":1,"vcpus":1,
            "memory_bytes":134217728,"kernel":"/k"}"#;
        let view = VmmView::new(&serde_json::from_str(config).unwrap());
        let mut last = view.status().sequence;
        let changes: [&dyn Fn(); 5] = [
            &|| view.set_state(VmmState::Running, ""),
            &|| view.set_epoch(2),
            &|| view.count_reboot(),
            &|| view.set_migration(&ObservedMigration::default()),
            &|| view.notify_watchers(),
        ];
        for change in changes {
            change();
            let now = view.status().sequence;
            assert!(now > last, "{now} after {last}");
            last = now;
        }
        assert_eq!(view.status().sequence, last, "reading is no change");
    }

    #[test]
    fn disk_faults_of_a_running_guest_are_reported() {
        assert_eq!(fault(None, false, DISK_DRIVER_WAIT_MS - 1), None);
        assert!(fault(None, false, DISK_DRIVER_WAIT_MS).unwrap().contains("CONFIG_XEN_PVH"));
        assert!(fault(None, true, 0).unwrap().contains("stop and start"));
        assert!(fault(Some("Kernel panic".into()), true, 0).unwrap().ends_with("Kernel panic"));
    }
}
