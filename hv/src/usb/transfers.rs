//! Executes the transfers that a driver queues for the tablet's endpoints (xHCI 4.10, 4.11).

use vm_memory::{Bytes, GuestAddress};

use super::controller::{CONTROL, Controller, Endpoint, REPORTS, SLOTS, TRANSFER_EVENT, endpoint};
use super::rings::{Code, Fault, Ring, Trb};
use crate::memory::GuestMemory;

/// The most TRBs in a transfer, and the most transfers for one doorbell or input.
const TRBS_MAX: usize = 32;
const TRANSFERS_MAX: usize = 32;

/// Types of transfer TRBs.
const NORMAL: u32 = 1;
const SETUP: u32 = 2;
const DATA: u32 = 3;
const STATUS: u32 = 4;
const EVENT_DATA: u32 = 7;
/// Flags of transfer TRBs.
const INTERRUPT_IF_SHORT: u32 = 1 << 2;
const CHAIN: u32 = 1 << 4;
const INTERRUPT: u32 = 1 << 5;
/// The flag of an event that carries the parameter of an event data TRB.
const HAS_EVENT_DATA: u32 = 1 << 2;

fn length(trb: &Trb) -> u32 {
    trb.status & 0x1_ffff
}

/// The control word of an endpoint's transfer events.
fn event_of(slot: u32, index: u32) -> u32 {
    slot << 24 | index << 16 | TRANSFER_EVENT
}

/// Whether these TRBs are a control transfer's complete setup and data stages.
fn lacks_only_status(trbs: &[Trb]) -> bool {
    let (Some(setup), Some(last)) = (trbs.first(), trbs.last()) else { return false };
    let has_data = setup.parameter >> 48 != 0;
    setup.kind() == SETUP && last.control & CHAIN == 0 && has_data == (trbs.len() > 1)
}

/// Takes the next transfer from a ring, with all stages of a control transfer. Returns `None` until
/// the guest has queued all of it. Only a status stage may follow later, as a transfer of its own:
/// FreeBSD queues it when the other stages have completed.
fn next_transfer(memory: &GuestMemory, ring: &mut Ring) -> Result<Option<Vec<Trb>>, Fault> {
    let (mut trbs, mut awaits_status) = (Vec::new(), false);
    while trbs.len() < TRBS_MAX {
        let Some(trb) = ring.pop(memory)? else {
            return Ok(lacks_only_status(&trbs).then_some(trbs));
        };
        trbs.push(trb);
        awaits_status = trb.kind() == SETUP || awaits_status && trb.kind() != STATUS;
        if !awaits_status && trb.control & CHAIN == 0 {
            return Ok(Some(trbs));
        }
    }
    Err(Fault)
}

impl Controller {
    /// Handles an endpoint's doorbell.
    pub(super) fn ring(&mut self, memory: &GuestMemory, id: u32, index: u32) -> Result<(), Fault> {
        let Some(slot) = self.slot(id) else { return Ok(()) };
        if let Some(&mut Endpoint { state: endpoint::STOPPED, ring }) = slot.endpoint(index) {
            slot.set_endpoint(memory, index, Endpoint { state: endpoint::RUNNING, ring })?;
        }
        self.run_transfers(memory, id, index)
    }

    /// Passes the tablet's reports to the transfers that wait for them.
    pub(super) fn deliver_reports(&mut self, memory: &GuestMemory) {
        self.attempt(|this| {
            (1..=SLOTS as u32).try_for_each(|id| this.run_transfers(memory, id, REPORTS))
        });
    }

    fn run_transfers(&mut self, memory: &GuestMemory, id: u32, index: u32) -> Result<(), Fault> {
        for _ in 0..TRANSFERS_MAX {
            let found = self.slot(id).and_then(|slot| slot.endpoint(index));
            let Some(&mut old @ Endpoint { state: endpoint::RUNNING, .. }) = found else { break };
            let mut new = old;
            let Some(trbs) = next_transfer(memory, &mut new.ring)? else { break };
            let first = &trbs[0];
            let data = match (index, first.kind()) {
                (CONTROL, SETUP) => self.tablet.request(first.parameter.to_le_bytes()),
                (REPORTS, NORMAL) => match self.tablet.take_report() {
                    Some(report) => Some(report.to_vec()),
                    None => break,
                },
                _ => Some(vec![]),
            };
            if data.is_none() {
                new = Endpoint { state: endpoint::HALTED, ring: old.ring };
            }
            self.slots[id as usize - 1].set_endpoint(memory, index, new)?;
            match (data, trbs.get(1)) {
                (Some(data), _) => self.complete(memory, event_of(id, index), &trbs, &data)?,
                // A device accepts every setup packet, and stalls the stage after it.
                (None, next) => {
                    let trb = next.unwrap_or(first);
                    self.send(
                        memory,
                        trb.address,
                        (Code::Stall, length(trb)),
                        event_of(id, index),
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Copies data into a transfer's buffers, and sends the events that its TRBs ask for.
    fn complete(
        &mut self,
        memory: &GuestMemory,
        event: u32,
        trbs: &[Trb],
        mut data: &[u8],
    ) -> Result<(), Fault> {
        // These describe the current stage. A short one is reported only once.
        let (mut transferred, mut code, mut is_reported) = (0, Code::Success, false);
        for trb in trbs {
            let mut missing = 0;
            match trb.kind() {
                NORMAL | DATA => {
                    let (part, rest) = data.split_at(data.len().min(length(trb) as usize));
                    if !part.is_empty() {
                        memory.write_slice(part, GuestAddress(trb.parameter)).map_err(|_| Fault)?;
                    }
                    (data, missing) = (rest, length(trb) - part.len() as u32);
                    transferred += part.len() as u32;
                    if missing != 0 {
                        code = Code::ShortPacket;
                    }
                }
                STATUS => (transferred, code, is_reported) = (0, Code::Success, false),
                _ => {}
            }
            let wanted = if missing == 0 { INTERRUPT } else { INTERRUPT | INTERRUPT_IF_SHORT };
            if trb.control & wanted == 0 {
                continue;
            }
            if trb.kind() == EVENT_DATA {
                let result = (code, std::mem::take(&mut transferred));
                self.send(memory, trb.parameter, result, event | HAS_EVENT_DATA)?;
            } else if !is_reported {
                self.send(memory, trb.address, (code, missing), event)?;
                is_reported = code == Code::ShortPacket;
            }
        }
        Ok(())
    }

    /// Tells the driver at which transfer an endpoint has stopped, if one was waiting.
    pub(super) fn report_stopped(
        &mut self,
        memory: &GuestMemory,
        id: u32,
        index: u32,
        mut ring: Ring,
    ) -> Result<(), Fault> {
        let Some(trb) = ring.pop(memory)? else { return Ok(()) };
        self.send(memory, trb.address, (Code::Stopped, length(&trb)), event_of(id, index))
    }
}
