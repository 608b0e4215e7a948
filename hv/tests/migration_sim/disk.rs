//! A simulated disk: each block has a version number, which tells which writes were flushed,
//! copied, and would survive a power failure.
//!
//! The disk is local (a volume at each node, whose content is copied) or shared (one volume, each
//! node with a page cache of its own). The write tracker is the real one.

use drover_hv::virtio::blk::tracker::{BLOCK_BYTES, WriteTracker};

use super::SeededRng;

const BLOCKS: usize = 6;
const BYTES: u64 = BLOCKS as u64 * BLOCK_BYTES;

/// A block's content: the number of the guest's write that was last completed there.
pub(crate) type Version = u32;

#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) shared: bool,
    tracker: WriteTracker,
    /// The content that the guest reads at the source.
    source: [Version; BLOCKS],
    /// The content at the last flush that was completed.
    flushed: [Version; BLOCKS],
    version: Version,
    /// Blocks of the writes in flight.
    in_flight: Vec<usize>,
    /// The blocks that the current pass has still to read.
    to_read: Vec<usize>,
    in_pass: bool,
    first_pass_done: bool,
    /// The content that the destination reads, or any node that opens a shared volume.
    destination: [Version; BLOCKS],
    destination_durable: [Version; BLOCKS],
    pub(crate) open_at_source: bool,
    pub(crate) open_at_destination: bool,
}

impl Disk {
    pub(crate) fn new(shared: bool) -> Self {
        // A destination has local disks open from the start; 99 is old content.
        let old = if shared { 0 } else { 99 };
        Self {
            shared,
            open_at_source: true,
            open_at_destination: !shared,
            destination: [old; BLOCKS],
            destination_durable: [old; BLOCKS],
            ..Self::default()
        }
    }

    fn mark(&self, block: usize) {
        self.tracker.mark(block as u64 * BLOCK_BYTES, 512);
    }

    /// The guest at the source begins a write, completes one, or flushes.
    pub(crate) fn guest(&mut self, chance: &mut SeededRng) {
        assert!(self.open_at_source, "a guest without its disk");
        match chance.below(5) {
            0 | 1 => {
                let block = chance.below(BLOCKS);
                self.mark(block);
                self.in_flight.push(block);
            }
            2 | 3 if !self.in_flight.is_empty() => {
                let request = chance.below(self.in_flight.len());
                self.complete_write(request);
            }
            _ => self.flush(),
        }
    }

    fn complete_write(&mut self, request: usize) {
        let block = self.in_flight.swap_remove(request);
        self.version += 1;
        self.source[block] = self.version;
        self.mark(block);
    }

    /// All completed writes become durable.
    fn flush(&mut self) {
        self.flushed = self.source;
        if self.shared {
            self.destination = self.source;
            self.destination_durable = self.source;
        }
    }

    /// The pause: all writes in flight are completed. A shared volume is flushed, because the
    /// destination does not see the source's page cache.
    pub(crate) fn pause(&mut self) {
        while !self.in_flight.is_empty() {
            self.complete_write(0);
        }
        if self.shared {
            self.flush();
        }
    }

    /// Reads up to `most` blocks of a pass. The first call begins the pass and takes the written
    /// blocks from the tracker; an empty result ends it.
    pub(crate) fn read(&mut self, most: usize) -> Vec<(usize, Version)> {
        if self.shared {
            return Vec::new();
        }
        if !std::mem::replace(&mut self.in_pass, true) {
            if std::mem::replace(&mut self.first_pass_done, true) {
                let taken = self.tracker.take(BYTES);
                let marked = |b: &usize| {
                    let at = *b as u64 * BLOCK_BYTES;
                    taken.next_run(at).is_some_and(|(start, _)| start == at)
                };
                self.to_read = (0..BLOCKS).filter(marked).collect();
            } else {
                self.tracker.start(BYTES);
                self.to_read = (0..BLOCKS).collect();
            }
        }
        let now = self.to_read.split_off(self.to_read.len().saturating_sub(most));
        if now.is_empty() {
            self.in_pass = false;
        }
        now.into_iter().map(|block| (block, self.source[block])).collect()
    }

    /// Reads everything that is left, in the pause.
    pub(crate) fn read_last(&mut self) -> Vec<(usize, Version)> {
        let mut last = self.read(BLOCKS);
        self.in_pass = false;
        last.extend(self.read(BLOCKS));
        last
    }

    pub(crate) fn receive(&mut self, blocks: &[(usize, Version)]) {
        assert!(self.open_at_destination && !self.shared);
        for (block, version) in blocks {
            self.destination[*block] = *version;
        }
    }

    pub(crate) fn sync_destination(&mut self) {
        if !self.shared {
            self.destination_durable = self.destination;
        }
    }

    pub(crate) fn stop_tracking(&mut self) {
        self.tracker.stop();
    }

    pub(crate) fn is_tracked(&self) -> bool {
        self.tracker.is_on()
    }

    /// Checks at the hand-over that a power failure of either node would lose no flushed write, and
    /// that the disk matches the paused source.
    pub(crate) fn check_handover(&self) {
        for block in 0..BLOCKS {
            let durable = self.destination_durable[block];
            assert!(durable >= self.flushed[block], "a flushed write of block {block} is lost");
            assert_eq!(durable, self.source[block], "block {block} is not as it was in the pause");
        }
    }
}
