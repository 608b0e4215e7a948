//! Bounds the memory of responses that wait for their clients (I6).
//!
//! A response counts from its creation until its last byte is written to the socket. A caller whose
//! share is used up gets no further reads. When the budget of all callers is used up, the one who
//! holds the most loses connections, so that clients who stop reading cannot lock the others out.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use drover_identity::admission::Ticket;
use parking_lot::Mutex;
use tonic::Status;

use super::limited;

/// Enough for eight full pages as JSON.
const SHARE_BYTES: usize = 48 << 20;
const TOTAL_BYTES: usize = 256 << 20;
/// The state of an HTTP/2 stream, and the read buffer that a forwarded response may keep alive.
const OVERHEAD_BYTES: usize = 16 << 10;
/// After this time, an unread response gives way to its own caller's next ones.
const STALE_TIME: Duration = Duration::from_secs(60);

/// The unsent responses of one controller.
#[derive(Clone, Default)]
pub(in crate::api) struct ResponseBudget(Arc<Mutex<Ledger>>);

#[derive(Default)]
struct Ledger {
    last_id: u64,
    bytes: usize,
    callers: HashMap<Arc<str>, Holdings>,
}

#[derive(Default)]
struct Holdings {
    bytes: usize,
    /// Oldest first.
    entries: BTreeMap<u64, Entry>,
}

struct Entry {
    bytes: usize,
    since: Instant,
    /// `None` for a machine of the cluster, and while TLS is optional.
    connection: Option<Ticket>,
}

/// One caller's access to the budget, on one connection.
#[derive(Clone)]
pub(crate) struct Share {
    budget: ResponseBudget,
    caller: Arc<str>,
    connection: Option<Ticket>,
}

/// Counts bytes until it is dropped.
pub(crate) struct Reservation {
    share: Share,
    id: u64,
}

impl ResponseBudget {
    pub(in crate::api) fn share(&self, caller: &str, connection: Option<Ticket>) -> Share {
        Share { budget: self.clone(), caller: caller.into(), connection }
    }
}

impl Share {
    /// Counts the response to a read.
    ///
    /// # Errors
    /// The caller must first read its earlier responses.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reservation, Status> {
        let mut ledger = self.budget.0.lock();
        if !ledger.make_space(&self.caller, bytes + OVERHEAD_BYTES, Instant::now()) {
            let cause = "too many responses are waiting to be read by this caller";
            return Err(limited(cause, Duration::from_millis(499)));
        }
        Ok(self.add(&mut ledger, bytes))
    }

    /// Counts the response to a change, which has been made and so cannot be refused.
    pub(crate) fn reserve_anyway(&self, bytes: usize) -> Reservation {
        self.add(&mut self.budget.0.lock(), bytes)
    }

    fn add(&self, ledger: &mut Ledger, bytes: usize) -> Reservation {
        let (bytes, connection) = (bytes + OVERHEAD_BYTES, self.connection.clone());
        ledger.last_id += 1;
        ledger.bytes += bytes;
        let holdings = ledger.callers.entry(self.caller.clone()).or_default();
        holdings.bytes += bytes;
        holdings.entries.insert(ledger.last_id, Entry { bytes, since: Instant::now(), connection });
        Reservation { share: self.clone(), id: ledger.last_id }
    }
}

impl Ledger {
    /// A caller who holds nothing always gets its response.
    fn make_space(&mut self, caller: &str, bytes: usize, now: Instant) -> bool {
        while let Some(own) = self.callers.get(caller).filter(|own| own.bytes + bytes > SHARE_BYTES)
        {
            let is_stale =
                own.entries.values().next().is_some_and(|oldest| now - oldest.since >= STALE_TIME);
            if !is_stale {
                return false;
            }
            self.evict(caller);
        }
        while self.bytes + bytes > TOTAL_BYTES {
            match self.callers.iter().max_by_key(|(_, holdings)| holdings.bytes) {
                Some((largest, _)) if **largest == *caller => return false,
                Some((largest, _)) => self.evict(&largest.clone()),
                None => break,
            }
        }
        true
    }

    /// Closes the connection of a caller's oldest response.
    fn evict(&mut self, caller: &str) {
        let oldest = self.callers.get(caller).and_then(|own| own.entries.keys().next().copied());
        let entry = oldest.and_then(|id| self.remove(caller, id));
        if let Some(connection) = entry.and_then(|entry| entry.connection) {
            tracing::debug!("closing a connection whose responses are not being read");
            connection.close();
        }
    }

    fn remove(&mut self, caller: &str, id: u64) -> Option<Entry> {
        let holdings = self.callers.get_mut(caller)?;
        let entry = holdings.entries.remove(&id)?;
        holdings.bytes -= entry.bytes;
        self.bytes -= entry.bytes;
        if holdings.entries.is_empty() {
            self.callers.remove(caller);
        }
        Some(entry)
    }
}

impl Reservation {
    /// The same bytes, which keep the reservation for as long as any part of them exists.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        struct Counted(Bytes, #[expect(dead_code, reason = "only dropped")] Reservation);
        impl AsRef<[u8]> for Counted {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Counted(bytes, self))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.share.budget.0.lock().remove(&self.share.caller, self.id);
    }
}

#[cfg(test)]
mod tests {
    use drover_identity::admission::Admission;
    use tokio::io::AsyncWriteExt;

    use super::*;

    const PAGE_BYTES: usize = (4 << 20) - OVERHEAD_BYTES;

    #[tokio::test]
    async fn callers_who_do_not_read_lose_connections_to_one_who_does() {
        let (budget, admission) = (ResponseBudget::default(), Admission::default());
        let (mut streams, mut unread) = (Vec::new(), Vec::new());
        for port in 0..8 {
            let (stream, ticket) =
                admission.admit(tokio::io::sink(), ([192, 0, 2, 1], port).into());
            let share = budget.share(&port.to_string(), Some(ticket));
            let granted: Vec<_> = (0..20).flat_map(|_| share.reserve(PAGE_BYTES)).collect();
            assert!(granted.len() == 12 || port >= 5, "{port}: {}", granted.len());
            assert!(budget.0.lock().bytes <= TOTAL_BYTES);
            streams.push(stream);
            unread.extend(granted.into_iter().map(|one| one.attach(Bytes::from("ab")).slice(1..)));
        }
        assert!(budget.share("reader", None).reserve(PAGE_BYTES).is_ok());
        assert!(streams[0].write_all(b"x").await.is_err());
        drop(unread);
        let ledger = budget.0.lock();
        assert_eq!((ledger.bytes, ledger.callers.len()), (0, 0));
    }

    #[test]
    fn old_responses_give_way_and_changes_are_always_answered() {
        let share = ResponseBudget::default().share("acme", None);
        let _huge = share.reserve(2 * SHARE_BYTES).unwrap();
        assert!(share.reserve(1).is_err());
        drop(share.reserve_anyway(1));
        assert!(share.budget.0.lock().make_space("acme", 1, Instant::now() + STALE_TIME));
    }
}
