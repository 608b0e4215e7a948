//! The side that receives the guest.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use drover_proto::vmm::v1::{VmmState, VmmStatus};
use drover_vmm_api::config::DomainConfig;
use prost::Message;

use super::channel::{Channel, MessageKind};
use super::{HandoffError, PROTOCOL, monotonic_time, regions};
use crate::machine::{HostDevices, Machine, StartMode};
use crate::memory;
use crate::migratable::{MigratableVm, RestorePurpose, Shape};
use crate::state::{self, Decoder, MachineState, STATE_BYTES_MAX, StateError};
use crate::vmm::disks::NOTIFICATIONS_MAX;
use crate::vmm::supervisor::{Supervisor, VmPhase};

/// Longer than any step of the predecessor, which closes the socket when it gives up.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A guest that the previous VMM process has offered.
#[derive(Debug)]
pub struct Offer {
    channel: Channel,
    /// The domain's lock file. The agent identifies a VMM by having it as standard input.
    lock: OwnedFd,
    payload: Vec<u8>,
}

impl Offer {
    /// Receives the offer on standard input, and adds the guest's taps and files to `devices`. Also
    /// returns the API socket and the socket that receives migration sockets.
    ///
    /// # Errors
    /// Fails if the predecessor gives up, or offers other taps than the configuration has.
    pub fn receive(
        config: &DomainConfig,
        devices: &mut HostDevices,
    ) -> Result<(Self, [OwnedFd; 2]), HandoffError> {
        let mut channel = Channel(std::io::stdin().as_fd().try_clone_to_owned()?.into());
        channel.set_timeout(TIMEOUT)?;
        let identity = <[OwnedFd; 3]>::try_from(channel.receive_descriptors()?);
        let [lock, listeners @ ..] = identity.map_err(|_| "the API sockets are missing")?;
        devices.inherit(config, channel.receive_descriptors()?, channel.receive_descriptors()?)?;
        let payload = channel.expect(MessageKind::Offer)?;
        Ok((Self { channel, lock, payload }, listeners))
    }
}

impl Supervisor {
    /// Takes the guest over. After an error the predecessor keeps it.
    pub(in crate::vmm) fn succeed(&mut self, mut offer: Offer) -> Result<(), HandoffError> {
        let mut machine = match self.resume_offered(&mut offer) {
            Ok(machine) => machine,
            Err(error) => {
                // Fails if the predecessor has given up.
                let _ = offer.channel.send(MessageKind::Failed, error.to_string().as_bytes());
                return Err(error);
            }
        };
        machine.boost_after_arrival();
        // SAFETY: both descriptors are open, and nothing reads standard input any more.
        unsafe { libc::dup3(offer.lock.as_raw_fd(), libc::STDIN_FILENO, 0) };
        // The guest runs here even if the predecessor has died.
        let _ = offer.channel.send(MessageKind::Running, &[]);
        self.phase = VmPhase::Active(machine);
        self.notifications_left = NOTIFICATIONS_MAX;
        self.publish_disks();
        self.view.set_state(VmmState::Running, "");
        Ok(())
    }

    fn resume_offered(&self, offer: &mut Offer) -> Result<Box<Machine>, HandoffError> {
        let mut machine = self.machine(StartMode::Successor)?;
        rehearse(&mut machine, &offer.payload)?;
        offer.channel.send(MessageKind::Prepared, &[])?;

        let payload = offer.channel.expect(MessageKind::State)?;
        let mut fields = Decoder::new(&payload);
        let mut instant = |name| -> Result<Instant, StateError> {
            let then = Duration::from_nanos(fields.u64(name)?);
            Ok(Instant::now() - monotonic_time().saturating_sub(then))
        };
        let (pause_began, paused_at) = (instant("pause time")?, instant("save time")?);
        machine
            .restore_state(read_state(&mut fields)?, RestorePurpose::LiveMigration { paused_at })?;
        let status = VmmStatus::decode(fields.bytes("status", STATE_BYTES_MAX)?)?;
        offer.channel.send(MessageKind::Ready, &[])?;

        offer.channel.expect(MessageKind::Commit)?;
        machine.resume()?;
        self.view.continue_from(status, pause_began.elapsed());
        Ok(machine)
    }
}

/// Checks that the guest fits the machine, and restores its trial state into private memory.
fn rehearse(machine: &mut Machine, offer: &[u8]) -> Result<(), HandoffError> {
    let mut fields = Decoder::new(offer);
    let protocol = fields.u32("handoff protocol")?;
    if protocol != PROTOCOL {
        return Err(StateError::value("handoff protocol", protocol, PROTOCOL.to_string()).into());
    }
    let theirs = (0..fields.u8("regions")?)
        .map(|_| Ok((fields.u64("region start")?, fields.u64("region length")?)))
        .collect::<Result<Vec<_>, StateError>>()?;
    let trial = read_state(&mut fields)?;
    let guest = Shape::decode(&mut fields)?;

    // Compare the machine without the hardware that it adds.
    let (mut mine, mut shape) = (regions(machine.memory()), machine.shape());
    let added_bytes = shape.memory_bytes.saturating_sub(guest.memory_bytes);
    mine.last_mut().into_iter().for_each(|last| last.1 = last.1.wrapping_sub(added_bytes));
    mine.retain(|(_, length)| *length > 0);
    shape.memory_bytes -= added_bytes;
    shape.vcpus = shape.vcpus.min(guest.vcpus);
    shape.interfaces.truncate(guest.interfaces.len());
    shape.with_sharing_of(&guest).accepts(&guest)?;
    if mine != theirs {
        return Err(format!("memory regions: {theirs:x?}; accepted: {mine:x?}").into());
    }
    machine.restore_state(trial, RestorePurpose::Rehearsal)?;
    Ok(memory::share(machine.memory())?)
}

fn read_state(fields: &mut Decoder<'_>) -> Result<MachineState, StateError> {
    state::decode(fields.bytes("state", STATE_BYTES_MAX)?)
}
