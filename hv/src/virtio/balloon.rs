//! The memory balloon (virtio 1.2, 5.5), used only for free page reporting: the guest names large
//! blocks that it does not use, and the host frees them until the guest touches them again.
//!
//! The balloon's target size is always zero, so a guest is never deprived of memory. A driver
//! assumes nothing about the content of reported pages, so a migration need not track them.

use vm_memory::GuestMemoryBackend;

use super::{DeviceKind, Event, Segment, Turn, TurnEnd, Violation, VirtioDevice};
use crate::memory::{self, GuestMemory, PAGE_BYTES};
use crate::pci::ClassCode;
use crate::state::{Decoder, Encoder, StateError, kind};

const F_PAGE_REPORTING: u64 = 1 << 5;
/// Inflate, deflate and reporting. Linux reports up to 32 blocks in one chain.
const QUEUE_SIZES: [u16; 3] = [32; 3];
const REPORTING: usize = 2;
/// Linux's largest block is 4 MiB. The limit bounds the duration of a turn.
const BLOCK_BYTES_MAX: u32 = 16 << 20;

/// The device. It has no state of its own.
#[derive(Debug, Default)]
pub struct Balloon {
    segments: Vec<Segment>,
}

/// Frees a block, unless it is malformed or not RAM.
fn release(memory: &GuestMemory, block: &Segment) {
    let is_aligned = (block.addr.0 | u64::from(block.len)).is_multiple_of(PAGE_BYTES);
    if is_aligned
        && !memory::is_in_hole(block.addr.0)
        && let Ok(slice) = memory.get_slice(block.addr, block.len.min(BLOCK_BYTES_MAX) as usize)
    {
        // SAFETY: the range consists of whole pages of guest memory, which then read as zeros.
        unsafe {
            libc::madvise(slice.ptr_guard_mut().as_ptr().cast(), slice.len(), libc::MADV_REMOVE)
        };
    }
}

impl VirtioDevice for Balloon {
    fn kind(&self) -> DeviceKind {
        DeviceKind {
            number: 5,
            transitional_id: None,
            name: "balloon",
            class: ClassCode(0xff, 0x00, 0x00),
            section: kind::VIRTIO_BALLOON,
            section_version: 1,
        }
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn features(&self) -> u64 {
        F_PAGE_REPORTING
    }

    fn config(&self) -> Vec<u8> {
        Vec::new()
    }

    fn activate(&mut self, _features: u64) {}

    fn reset(&mut self) {}

    fn run(&mut self, turn: &mut Turn<'_>, event: Event) -> Result<TurnEnd, Violation> {
        let Event::Queue(index) = event else { return Ok(TurnEnd::Idle) };
        let queue = &mut turn.queues[index];
        let Some(head) = queue.pop(turn.memory, &mut self.segments)? else {
            return Ok(if queue.enable_kicks(turn.memory)? {
                TurnEnd::More
            } else {
                TurnEnd::Idle
            });
        };
        if index == REPORTING {
            self.segments.iter().for_each(|block| release(turn.memory, block));
        }
        queue.complete(turn.memory, head, 0)?;
        queue.notify(turn.memory, turn.interrupt)?;
        Ok(TurnEnd::More)
    }

    fn save(&self, _out: &mut Encoder) {}

    fn restore(
        &mut self,
        _version: u32,
        _fields: &mut Decoder<'_>,
        _features: Option<u64>,
    ) -> Result<(), StateError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::virtio::tests::{BUFFERS, MEMORY_BYTES, TestDriver, VERSION_1, WRITE};

    #[test]
    fn only_whole_pages_in_the_reporting_queue_are_freed() {
        let memory = memory::create(MEMORY_BYTES).unwrap();
        let mut driver = TestDriver::with_memory(Box::new(Balloon::default()), memory.clone());
        assert_eq!(driver.start(VERSION_1 | F_PAGE_REPORTING), 15);
        memory.write_slice(&[1; 3 << 12], GuestAddress(BUFFERS)).unwrap();
        for (queue, offset, length, expected) in [
            (0, 4096, 4096, [1, 1, 1]),
            (REPORTING, 4096, 4097, [1, 1, 1]),
            (REPORTING, 512, 8192, [1, 1, 1]),
            (REPORTING, 4096, 4096, [1, 0, 1]),
        ] {
            driver.descriptor(queue, 0, (BUFFERS + offset, length, WRITE, 0));
            driver.offer(queue, 0);
            driver.kick(queue);
            driver.wait_used(queue);
            let byte = |page: u64| memory.read_obj::<u8>(GuestAddress(BUFFERS + (page << 12)));
            assert_eq!([0, 1, 2].map(|page| byte(page).unwrap()), expected);
        }
    }
}
