//! The PIIX3's IDE controller with two ATAPI CD drives, each the master of its own channel. All
//! firmware and operating systems have a driver for it, and it needs no PCI interrupt routing,
//! because it uses the legacy ports and interrupt lines.
//!
//! ```text
//! ports ─► channel: registers, PIO and DMA ─► drive: SCSI commands ─► the medium's volume
//! ```
//!
//! A command runs on the vCPU that issues it. So nothing is in flight when the machine is paused,
//! and a guest can migrate between any two accesses, also in the middle of a transfer.

mod channel;
mod dma;
mod drive;
pub(crate) mod identify;
mod replies;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use drover_types::CD_DRIVES;
use drover_vmm_api::config::DiskLimits;
use parking_lot::{Mutex, MutexGuard};

use crate::memory::GuestMemory;
use crate::pci::{self, Bar, ClassCode, ConfigSpace, Identity, PciFunction};
use crate::platform::LevelLine;
use crate::state::{self, MachineState, StateError, StateSection, kind};
use crate::virtio::blk::Volume;
use channel::{Channel, Register};

/// The first port of each channel's command block, and its control port.
const PORTS: [(u16, u16); CD_DRIVES as usize] = [(0x1f0, 0x3f6), (0x170, 0x376)];
/// The BAR of the bus master registers, of which each channel has 8.
const BUS_MASTER_BAR: usize = 4;
/// How long a change of the medium waits for a read from the host's storage.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A drive is stuck in a read from the host's storage.
#[derive(Debug, thiserror::Error)]
#[error("the CD drive is waiting for the node's storage")]
pub struct DriveBusy;

/// The controller and its drives.
pub struct Ide {
    config: Mutex<ConfigSpace>,
    /// The first bus master port, or 0. It is checked at each access to any port of the machine.
    bus_master: AtomicU32,
    channels: [Mutex<Channel>; CD_DRIVES as usize],
}

impl std::fmt::Debug for Ide {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ide").finish_non_exhaustive()
    }
}

impl Ide {
    /// Creates the controller with empty drives.
    pub fn new(memory: &GuestMemory, lines: [Box<dyn LevelLine>; CD_DRIVES as usize]) -> Self {
        /// Both channels are in legacy mode, and can be bus masters.
        const CLASS: ClassCode = ClassCode(0x01, 0x01, 0x80);
        let identity = Identity {
            vendor: 0x8086,
            device: 0x7010,
            revision: 0,
            class: CLASS,
            subsystem: pci::SUBSYSTEM,
        };
        let mut config = ConfigSpace::new(identity, None);
        config.add_bar(BUS_MASTER_BAR, Bar::Ports { start: 0, bytes: 16 });
        // The timing registers. Their top bits say that the channels are enabled.
        config.put(0x40, &[0, 0x80, 0, 0x80]);
        config.allow(0x40, &[0xff, 0x7f, 0xff, 0x7f, 0xff]);
        let mut numbers = 1..;
        let channels = lines.map(|line| {
            Mutex::new(Channel::new(numbers.next().unwrap_or_default(), memory.clone(), line))
        });
        Self { config: Mutex::new(config), bus_master: AtomicU32::new(0), channels }
    }

    fn channel(&self, drive: u8) -> Result<MutexGuard<'_, Channel>, DriveBusy> {
        self.channels[usize::from(drive - 1)].try_lock_for(CHANGE_TIMEOUT).ok_or(DriveBusy)
    }

    /// Puts a medium into drive 1 or 2, or takes it out. A lock by the guest does not prevent that.
    ///
    /// # Errors
    /// When the drive is busy; then nothing has changed.
    pub fn change_medium(&self, drive: u8, volume: Option<Arc<Volume>>) -> Result<(), DriveBusy> {
        self.channel(drive).map(|mut channel| channel.drive.change_medium(volume))
    }

    /// Sets the rate limits of drive 1 or 2.
    ///
    /// # Errors
    /// When the drive is busy; then nothing has changed.
    pub fn set_limits(&self, drive: u8, limits: DiskLimits) -> Result<(), DriveBusy> {
        self.channel(drive).map(|mut channel| channel.drive.limits = limits)
    }

    fn decode(&self, port: u16) -> Option<(&Mutex<Channel>, Register)> {
        let bus_master = self.bus_master.load(Ordering::Relaxed) as u16;
        self.channels.iter().zip(PORTS).zip([0, 8]).find_map(
            |((channel, (block, control)), first)| {
                let offset = |start: u16| port.checked_sub(start).filter(|offset| *offset < 8);
                let register = if let Some(offset) = offset(block) {
                    Register::CommandBlock(offset as u8)
                } else if port == control {
                    Register::Control
                } else {
                    Register::BusMaster(
                        offset(bus_master + first).filter(|_| bus_master != 0)?.into(),
                    )
                };
                Some((channel, register))
            },
        )
    }

    /// Handles a read; false when the port does not belong to the controller.
    pub fn read_port(&self, port: u16, data: &mut [u8]) -> bool {
        self.decode(port).map(|(channel, register)| channel.lock().read(register, data)).is_some()
    }

    /// Handles a write; false when the port does not belong to the controller.
    pub fn write_port(&self, port: u16, data: &[u8]) -> bool {
        self.decode(port).map(|(channel, register)| channel.lock().write(register, data)).is_some()
    }

    /// How long the rate limits delay a vCPU that has accessed this port.
    pub fn delay(&self, port: u16) -> Duration {
        let channel = self.decode(port);
        channel.map_or(Duration::ZERO, |(channel, _)| channel.lock().drive.delay(Instant::now()))
    }

    fn follow_bar(&self, config: &ConfigSpace) {
        let start = config.bar(BUS_MASTER_BAR).map_or(0, |(start, _)| start as u32);
        self.bus_master.store(start, Ordering::Relaxed);
    }
}

impl PciFunction for Ide {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.config.lock().read(offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let mut config = self.config.lock();
        config.write(offset, data);
        self.follow_bar(&config);
    }

    fn save(&self, id: u32) -> Vec<StateSection> {
        vec![state::section(kind::IDE, id, 1, |out| {
            self.config.lock().save(out);
            self.channels.iter().for_each(|channel| channel.lock().save(out));
        })]
    }

    fn restore(&self, id: u32, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::IDE, id)?, 1)?;
        let mut config = self.config.lock();
        config.restore(&mut fields)?;
        self.follow_bar(&config);
        self.channels.iter().try_for_each(|channel| channel.lock().restore(&mut fields))?;
        fields.finish("ide")
    }
}
