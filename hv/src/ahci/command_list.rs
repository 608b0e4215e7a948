//! The command list in guest memory (AHCI 1.3.1, section 4.2), as the queue of the disk's engine.
//!
//! Each slot has a header, which points to a table with the command's frame and the regions of its
//! data. Whatever is wrong with them, the disk aborts the command.

use std::sync::Arc;

use parking_lot::Mutex;
use vm_memory::{Bytes, GuestAddress, GuestMemory as _, Permissions};

use super::drive::{self, Command};
use super::fis::{self, Frame, Registers, error};
use super::port::{Completion, Ending};
use super::{CLASS, Controller};
use crate::memory::GuestMemory;
use crate::state::kind;
use crate::virtio::blk::{Action, Protocol, Request, Status};
use crate::virtio::{DeviceKind, ForeignRing, Segment, Turn};

const HEADER_BYTES: u64 = 32;
/// The offset in a header of the number of bytes that were transferred.
const BYTE_COUNT_OFFSET: u64 = 4;
/// A table is aligned to this, which is also the offset of its regions.
const TABLE_ALIGNMENT: u64 = 0x80;
const REGION_BYTES: u64 = 16;
/// The bits of a region's last word that hold its length less one.
const REGION_LENGTH: u64 = 0x3f_ffff;
/// As many as a virtio chain may have. Drivers use at most about 500.
const REGIONS_MAX: u16 = 1024;

/// The engine's view of the port.
pub(super) struct CommandList {
    controller: Arc<Mutex<Controller>>,
    /// The slot that was popped last.
    last: u8,
}

/// The end of a command, as far as it is known before the volume is accessed.
pub(super) struct Reply {
    completion: Completion,
    header: u64,
    bytes: u64,
    /// The command succeeds on a volume that does not support it.
    is_advice: bool,
}

/// The regions of a command's data.
pub(super) struct Regions<'a> {
    pub(super) memory: &'a GuestMemory,
    start: u64,
    count: u16,
}

impl Regions<'_> {
    /// The buffers of the first `bytes`; `None` if there are too few, or one is outside of memory.
    pub(super) fn buffers(&self, mut bytes: u64, writable: bool) -> Option<Vec<Segment>> {
        let access = if writable { Permissions::Write } else { Permissions::Read };
        let mut buffers = Vec::new();
        for index in 0..u64::from(self.count.min(REGIONS_MAX)) {
            let at = GuestAddress(self.start.checked_add(index * REGION_BYTES)?);
            let [address, rest]: [u64; 2] = self.memory.read_obj(at).ok()?;
            let (addr, len) =
                (GuestAddress(address), ((rest >> 32 & REGION_LENGTH) + 1).min(bytes));
            address
                .checked_add(len)
                .filter(|_| self.memory.check_range(addr, len as usize, access))?;
            buffers.push(Segment { addr, len: len as u32, writable });
            bytes -= len;
            if bytes == 0 {
                return Some(buffers);
            }
        }
        None
    }
}

/// Reads the command whose header is at this address.
fn read_command(memory: &GuestMemory, header: u64) -> Option<(Frame, Regions<'_>)> {
    let [flags, table]: [u64; 2] = memory.read_obj(GuestAddress(header)).ok()?;
    let (table, mut frame) = (table & !(TABLE_ALIGNMENT - 1), [0; fis::BYTES]);
    memory.read_slice(&mut frame, GuestAddress(table)).ok()?;
    let start = table.checked_add(TABLE_ALIGNMENT)?;
    Some((Frame::parse(&frame)?, Regions { memory, start, count: (flags >> 16) as u16 }))
}

impl CommandList {
    pub(super) fn new(controller: &Arc<Mutex<Controller>>) -> Self {
        Self { controller: Arc::clone(controller), last: 0 }
    }
}

impl std::fmt::Debug for CommandList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommandList").finish_non_exhaustive()
    }
}

/// A request's id is its slot. Its buffers depend on the command, and are read when that is parsed.
impl ForeignRing for CommandList {
    fn pop(&mut self, _: &GuestMemory, _: &mut Vec<Segment>) -> Result<Option<u16>, &'static str> {
        let slot = self.controller.lock().port.start_next();
        self.last = slot.unwrap_or(self.last);
        Ok(slot.map(u16::from))
    }

    fn rewind(&mut self, count: u16) {
        assert_eq!(count, 1, "the engine puts back one request at a time");
        self.controller.lock().port.put_back(self.last);
    }

    /// [`Protocol::reply`] has completed the slot, because only it knows the result.
    fn complete(&mut self, _: &GuestMemory, _slot: u16, _len: u32) -> Result<(), &'static str> {
        Ok(())
    }

    fn publish(&mut self, _: &GuestMemory) -> Result<bool, &'static str> {
        let mut controller = self.controller.lock();
        controller.port.publish();
        Ok(controller.is_pending())
    }

    fn enable_kicks(&mut self, _: &GuestMemory) -> Result<bool, &'static str> {
        Ok(self.controller.lock().port.enable_kicks())
    }
}

impl Protocol for CommandList {
    type Reply = Reply;
    const KIND: DeviceKind = DeviceKind {
        number: 0,
        transitional_id: None,
        name: "ahci",
        class: CLASS,
        section: kind::AHCI,
        section_version: 1,
    };

    fn parse(
        &mut self,
        turn: &Turn<'_>,
        slot: u16,
        _: &[Segment],
    ) -> Result<(Reply, Action), &'static str> {
        let Controller { port, drive, .. } = &mut *self.controller.lock();
        let (slot, header) = (slot as u8, port.command_list() + u64::from(slot) * HEADER_BYTES);
        let (mut ending, mut registers) = (Ending::Registers, Registers::default());
        let outcome = match read_command(turn.memory, header).filter(|_| !port.is_abandoned(slot)) {
            None => Err(error::ABORTED),
            Some((Frame::Control { is_reset }, _)) => {
                ending = Ending::Control { is_reset };
                Ok((0, Action::Complete(Status::Ok)))
            }
            Some((Frame::Command { code, features, registers: given }, regions)) => {
                let code = drive::code::current(code);
                let mut command = Command { code, features, registers: given, slot, regions };
                ending = command.ending();
                if ending == Ending::Queued {
                    port.accept_queued(slot);
                }
                let outcome = drive.run(&mut command, &port.error_log);
                registers = command.registers;
                outcome
            }
        };
        let error = outcome.as_ref().err().copied().unwrap_or(0);
        let (bytes, action) = outcome.unwrap_or((0, Action::Complete(Status::Ok)));
        let is_advice = matches!(action, Action::Execute { request: Request::Discard(_), .. });
        let completion = Completion { slot, ending, registers, error };
        Ok((Reply { completion, header, bytes, is_advice }, action))
    }

    fn reply(&mut self, turn: &Turn<'_>, reply: Reply, status: Status) -> u32 {
        let Reply { mut completion, header, mut bytes, is_advice } = reply;
        if status != Status::Ok && !(is_advice && status == Status::Unsupported) {
            (completion.error, bytes) = (error::ABORTED, 0);
        }
        let port = &mut self.controller.lock().port;
        if completion.ending != Ending::Queued && !port.is_abandoned(completion.slot) {
            // A header outside of memory has made the command fail.
            let _ = turn.memory.write_obj(bytes as u32, GuestAddress(header + BYTE_COUNT_OFFSET));
        }
        port.complete(completion);
        if port.take_kick() {
            // Fails only when the counter is full, and then the worker wakes anyway.
            let _ = turn.kicks[0].write(1);
        }
        bytes as u32
    }
}
