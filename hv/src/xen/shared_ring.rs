//! Shared request/response rings (Xen's `io/ring.h`): a guest page with four indexes, followed by
//! entries that hold a request and later a response.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use vm_memory::{Bytes, GuestAddress};

use super::grants::GrantTable;
use crate::memory::{GuestMemory, PAGE_BYTES};

/// Offsets of the indexes and entries in the page.
const REQUESTS: u64 = 0;
const REQUEST_EVENT: u64 = 4;
const RESPONSES: u64 = 8;
const RESPONSE_EVENT: u64 = 12;
const ENTRIES: u64 = 64;

/// Why a ring cannot be used.
const NO_PAGE: &str = "its ring is not in a page that the guest has granted";
const OVERFULL: &str = "its ring has more requests than entries";

/// The backend side of a shared ring.
#[derive(Debug)]
pub(super) struct SharedRing {
    grants: Arc<GrantTable>,
    /// The grant reference of the ring's page.
    reference: u32,
    entry_bytes: u64,
    entries: u32,
    /// Initialised on first use, because a migration may deliver memory after the device state.
    position: Option<Position>,
}

/// Free-running indexes; their low bits select the entry.
#[derive(Debug, Clone, Copy)]
struct Position {
    page: u64,
    taken: u32,
    answered: u32,
    published: u32,
}

impl SharedRing {
    pub(super) fn new(grants: Arc<GrantTable>, reference: u32, entry_bytes: u64) -> Self {
        let fitting = (PAGE_BYTES - ENTRIES) / entry_bytes;
        let entries = 1 << fitting.ilog2();
        Self { grants, reference, entry_bytes, entries, position: None }
    }

    pub(super) fn grants(&self) -> &GrantTable {
        &self.grants
    }

    /// How many entries it has, a power of two.
    pub(super) fn entries(&self) -> u32 {
        self.entries
    }

    /// All requests in flight were completed when the guest was last paused, so the response index
    /// is the position at which to continue.
    fn position(&mut self, memory: &GuestMemory) -> Result<&mut Position, &'static str> {
        if self.position.is_none() {
            let page = self.grants.page(memory, self.reference, true).ok_or(NO_PAGE)?.0;
            let answered = load(memory, page + RESPONSES)?;
            self.position = Some(Position { page, taken: answered, answered, published: answered });
        }
        self.position.as_mut().ok_or(NO_PAGE)
    }

    /// How many requests can be taken.
    pub(super) fn available(&mut self, memory: &GuestMemory) -> Result<u32, &'static str> {
        let entries = self.entries;
        let position = self.position(memory)?;
        let requests = load(memory, position.page + REQUESTS)?;
        if requests.wrapping_sub(position.answered) > entries {
            return Err(OVERFULL);
        }
        // An index that went back would count as a huge number of requests.
        let available = requests.wrapping_sub(position.taken);
        if available > entries { Err(OVERFULL) } else { Ok(available) }
    }

    /// Peeks at the available request `ahead` entries after the next one.
    pub(super) fn look<const N: usize>(
        &mut self,
        memory: &GuestMemory,
        ahead: u32,
    ) -> Result<[u8; N], &'static str> {
        let taken = self.position(memory)?.taken;
        let mut bytes = [0; N];
        let at = self.entry(memory, taken.wrapping_add(ahead))?;
        memory.read_slice(&mut bytes, at).map_err(|_| NO_PAGE)?;
        Ok(bytes)
    }

    pub(super) fn take(&mut self, count: u32) {
        if let Some(position) = &mut self.position {
            position.taken = position.taken.wrapping_add(count);
        }
    }

    /// Puts the last requests back.
    pub(super) fn put_back(&mut self, count: u32) {
        if let Some(position) = &mut self.position {
            position.taken = position.taken.wrapping_sub(count);
        }
    }

    /// Writes the next response. The guest sees it after [`publish`](Self::publish).
    pub(super) fn answer(
        &mut self,
        memory: &GuestMemory,
        bytes: &[u8],
    ) -> Result<(), &'static str> {
        let answered = self.position(memory)?.answered;
        let at = self.entry(memory, answered)?;
        memory.write_slice(bytes, at).map_err(|_| NO_PAGE)?;
        self.position(memory)?.answered = answered.wrapping_add(1);
        Ok(())
    }

    /// Publishes the responses. Returns whether the guest requested a notification.
    pub(super) fn publish(&mut self, memory: &GuestMemory) -> Result<bool, &'static str> {
        let position = self.position(memory)?;
        let (before, now) = (position.published, position.answered);
        if before == now {
            return Ok(false);
        }
        position.published = now;
        let page = position.page;
        memory
            .store(now, GuestAddress(page + RESPONSES), Ordering::Release)
            .map_err(|_| NO_PAGE)?;
        // The guest writes its event index and then checks for responses again, so at least one
        // side sees the other's update.
        fence(Ordering::SeqCst);
        let wanted = load(memory, page + RESPONSE_EVENT)?;
        Ok(now.wrapping_sub(wanted) < now.wrapping_sub(before))
    }

    /// Requests an event when `count` requests are available. Returns whether they already are.
    pub(super) fn listen(
        &mut self,
        memory: &GuestMemory,
        count: u32,
    ) -> Result<bool, &'static str> {
        let position = *self.position(memory)?;
        let next = position.taken.wrapping_add(count);
        let at = GuestAddress(position.page + REQUEST_EVENT);
        memory.store(next, at, Ordering::Release).map_err(|_| NO_PAGE)?;
        fence(Ordering::SeqCst);
        Ok(self.available(memory)? >= count)
    }

    fn entry(&mut self, memory: &GuestMemory, index: u32) -> Result<GuestAddress, &'static str> {
        let (mask, bytes) = (self.entries - 1, self.entry_bytes);
        let page = self.position(memory)?.page;
        Ok(GuestAddress(page + ENTRIES + u64::from(index & mask) * bytes))
    }
}

fn load(memory: &GuestMemory, at: u64) -> Result<u32, &'static str> {
    memory.load(GuestAddress(at), Ordering::Acquire).map_err(|_| NO_PAGE)
}
