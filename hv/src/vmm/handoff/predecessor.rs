//! The side that gives the guest away.

use std::os::fd::AsFd;
use std::time::Duration;

use drover_proto::vmm::v1::HandOffRequest;
use prost::Message;

use super::channel::{Channel, ChannelError, MessageKind};
use super::{HandoffError, PROTOCOL, monotonic_time, regions};
use crate::machine::Machine;
use crate::memory;
use crate::migratable::MigratableVm;
use crate::state::{self, Encoder};
use crate::virtio::blk::health::has_failed_disk;
use crate::vmm::supervisor::{Supervisor, VmPhase};
use crate::vmm::{Options, VmmError, VmmView};

/// The time for the successor to start and build its machine, while the guest runs.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for each of its steps while the guest is paused.
const PAUSED_TIMEOUT: Duration = Duration::from_secs(5);

impl Supervisor {
    /// Hands the guest over and exits. Returns only if the guest stays in this process.
    pub(in crate::vmm) fn hand_off(&mut self, request: &HandOffRequest) -> VmmError {
        let socket = self.options.sockets.take(&request.id).ok().and_then(|mut all| all.pop());
        let machine = match &mut self.phase {
            VmPhase::Active(machine) if !machine.is_paused() => machine,
            _ => return self.refuse("replace the VMM"),
        };
        let Some(socket) = socket else {
            return VmmError::Handoff("the node agent passed no socket".into());
        };
        if has_failed_disk() || self.view.console.panic().is_some() {
            // The successor would report the guest as healthy.
            return VmmError::Handoff("the guest has panicked or has a failed disk".into());
        }
        let mut channel = Channel(socket.into());
        machine.allow_delegation(false);
        let committed = offer(&mut channel, machine, &self.options)
            .and_then(|()| commit(&mut channel, machine, &self.view));
        let error = match committed.map(|()| channel.expect(MessageKind::Running)) {
            Err(error) => error,
            Ok(Err(error @ ChannelError::Failed(_))) => error.into(),
            Ok(outcome) => {
                let confirmed = outcome.is_ok();
                tracing::info!(confirmed, "handed the guest to a new VMM process");
                // An exit unmaps memory first, which takes too long for a guest that reboots and
                // must lock its volumes again.
                machine.disks().iter().for_each(|disk| drop(disk.volume.close_shared()));
                // No exit record and no cleanup: the files and sockets belong to the successor.
                std::process::exit(0)
            }
        };
        drop(channel);
        machine.allow_delegation(true);
        tracing::warn!(%error, "the guest stays in this VMM process");
        match machine.resume() {
            Ok(()) => VmmError::Handoff(error.to_string()),
            Err(second) => VmmError::Handoff(format!("{error}; the guest is paused: {second}")),
        }
    }
}

fn offer(
    channel: &mut Channel,
    machine: &mut Machine,
    options: &Options,
) -> Result<(), HandoffError> {
    channel.set_timeout(PREPARE_TIMEOUT)?;
    let lock = std::io::stdin();
    let identity = [lock.as_fd()].into_iter().chain(options.listeners.iter().map(AsFd::as_fd));
    channel.send_descriptors(&identity.collect::<Vec<_>>())?;
    channel.send_descriptors(&options.devices.taps().collect::<Vec<_>>())?;
    let volumes = machine.disks().iter().map(|disk| disk.volume.as_fd());
    let files = [memory::backing_file(machine.memory()).as_fd()].into_iter().chain(volumes);
    channel.send_descriptors(&files.collect::<Vec<_>>())?;

    let (mut out, regions) = (Encoder::new(), regions(machine.memory()));
    out.u32(PROTOCOL);
    out.u8(regions.len() as u8);
    regions.into_iter().flat_map(<[u64; 2]>::from).for_each(|value| out.u64(value));
    out.bytes(&state::encode(&machine.rehearsal_state()?.ok_or("no trial state")?)?);
    machine.shape().encode(&mut out);
    channel.send(MessageKind::Offer, &out.into_bytes())?;
    channel.expect(MessageKind::Prepared)?;
    Ok(())
}

fn commit(
    channel: &mut Channel,
    machine: &mut Machine,
    view: &VmmView,
) -> Result<(), HandoffError> {
    channel.set_timeout(PAUSED_TIMEOUT)?;
    let mut out = Encoder::new();
    out.u64(monotonic_time().as_nanos() as u64);
    machine.pause()?;
    out.u64(monotonic_time().as_nanos() as u64);
    out.bytes(&state::encode(&machine.save_state()?)?);
    out.bytes(&view.status().encode_to_vec());
    channel.send(MessageKind::State, &out.into_bytes())?;
    channel.expect(MessageKind::Ready)?;
    Ok(channel.send(MessageKind::Commit, &[])?)
}
