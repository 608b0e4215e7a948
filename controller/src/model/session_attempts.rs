//! Tracks a node's attempts to open sessions, to detect an agent that accepts no desired state, or a second
//! machine with the node's identity.

/// Agents retry at least every five seconds.
const RECENT_MS: u64 = 20_000;
/// One or two sessions can fail in an election.
const FAILURES_MIN: u32 = 3;
/// A message may still be in transit when its machine reboots.
const OVERLAP_MS: u64 = 2_000;

/// A series of attempts, on the monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Series {
    first_ms: u64,
    last_ms: u64,
    count: u32,
}

impl Series {
    fn next(before: Option<Self>, now_ms: u64) -> Self {
        let new = Self { first_ms: now_ms, last_ms: now_ms, count: 0 };
        let before = before.filter(|before| before.is_recent(now_ms)).unwrap_or(new);
        Self { last_ms: now_ms, count: before.count.saturating_add(1), ..before }
    }

    fn is_recent(self, now_ms: u64) -> bool {
        now_ms < self.last_ms + RECENT_MS
    }
}

/// The recent attempts of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionAttempts {
    /// Sessions that ended before the agent had acknowledged a desired state.
    failed: Option<Series>,
    /// Refused agents with another boot id, and the last one's address.
    duplicate: Option<(Series, String)>,
}

impl SessionAttempts {
    /// Records a new session.
    pub(crate) fn note_session(&mut self, previous_worked: bool, now_ms: u64) {
        self.failed = (!previous_worked).then(|| Series::next(self.failed, now_ms));
    }

    pub(crate) fn note_acknowledgement(&mut self) {
        self.failed = None;
    }

    pub(crate) fn note_duplicate(&mut self, address: &str, now_ms: u64) {
        let before = self.duplicate.take().map(|(series, _)| series);
        self.duplicate = Some((Series::next(before, now_ms), address.to_owned()));
    }

    /// Whether all sessions have failed for longer than `limit_ms`.
    pub(crate) fn keep_failing(&self, limit_ms: u64, now_ms: u64) -> bool {
        self.failed.is_some_and(|failed| {
            failed.is_recent(now_ms)
                && failed.count >= FAILURES_MIN
                && now_ms > failed.first_ms + limit_ms
        })
    }

    /// The address of a second machine, if the registered one has answered since that appeared.
    pub(crate) fn duplicate(&self, contact_ms: u64, now_ms: u64) -> Option<&str> {
        let (series, address) = self.duplicate.as_ref()?;
        let overlap = contact_ms.min(series.last_ms) > series.first_ms + OVERLAP_MS;
        (overlap && series.is_recent(now_ms)).then_some(address)
    }
}
