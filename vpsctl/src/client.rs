//! Calls of the cluster: each goes to the member that answered last, and to the next member when that
//! one cannot answer.
//!
//! What becomes an operation, and what makes or deletes a network or an image, carries a request id,
//! so that asking again after a lost answer is safe.

use std::{
    error::Error as _,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use drover_identity::Trust;
use tokio::time::Instant;
use tonic::{
    Code, Response, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt;

use crate::{error::Error, login::Credentials};

/// A channel to one member, which carries the token and the trace's context.
pub(crate) type Rpc = InterceptedService<Channel, Credentials>;

/// How long a call is tried, and how long one member may take to answer before the next is asked.
#[derive(Clone, Copy)]
struct Patience {
    whole: Duration,
    attempt: Duration,
    /// Prints a line when no member has answered at first.
    announce: bool,
}

const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(10);
/// For an answer that a guest gives: a controller waits 30 s for it.
const GUEST_TIME_MAX: Duration = Duration::from_secs(40);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(3);
/// A silent connection is found dead after twice this.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
pub(crate) use drover_proto::MESSAGE_BYTES_MAX;

/// How long a call is tried at one member after the other: longer than an election.
const CALL_PATIENCE: Duration = Duration::from_secs(10);
/// The same for operations and streams under way: longer than a rolling restart of the members.
const FOLLOW_PATIENCE: Duration = Duration::from_secs(60);
const ROUND_PAUSE: Duration = Duration::from_millis(300);

/// The members, and the deadline that `--timeout` sets.
pub(crate) struct Cluster {
    members: Vec<(String, Channel)>,
    current: AtomicUsize,
    deadline: Option<Instant>,
    credentials: Credentials,
}

impl Cluster {
    /// Connects with the first call. Needs a tokio runtime.
    pub(crate) fn new(
        servers: &[String],
        timeout: Option<Duration>,
        credentials: Credentials,
        trust: Option<&Trust>,
    ) -> Result<Self, Error> {
        let mut members = Vec::new();
        for server in servers {
            let endpoint = Endpoint::from_shared(format!("http://{server}"))
                .map_err(|e| Error::Local(format!("server: \"{server}\": {e}")))?
                .connect_timeout(CONNECT_TIME_MAX)
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(KEEP_ALIVE)
                .keep_alive_while_idle(true)
                .tcp_nodelay(true);
            members.push((server.clone(), drover_identity::channel(&endpoint, trust)));
        }
        let deadline = timeout.map(|t| Instant::now() + t);
        Ok(Self { members, current: AtomicUsize::new(0), deadline, credentials })
    }

    /// The same members, called with another token.
    pub(crate) fn with(&self, credentials: Credentials) -> Self {
        Self {
            members: self.members.clone(),
            current: AtomicUsize::new(self.current.load(Ordering::Relaxed)),
            deadline: self.deadline,
            credentials,
        }
    }

    /// The members' addresses.
    pub(crate) fn servers(&self) -> Vec<String> {
        self.members.iter().map(|(server, _)| server.clone()).collect()
    }

    /// The same members with another deadline: cleaning up is also done when `--timeout` has passed.
    pub(crate) fn for_clean_up(&self, time_max: Duration) -> Self {
        Self {
            members: self.members.clone(),
            current: AtomicUsize::new(self.current.load(Ordering::Relaxed)),
            deadline: Some(Instant::now() + time_max),
            credentials: self.credentials.clone(),
        }
    }

    /// Returns at `--timeout`, or never.
    pub(crate) async fn deadline_passed(&self) {
        match self.deadline {
            Some(deadline) => tokio::time::sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    /// Calls one member after the other until one answers.
    ///
    /// # Errors
    /// The controller's refusal, or `Unavailable` when no member answered in time.
    pub(crate) async fn call<T, F, R>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = ATTEMPT_TIME_MAX;
        self.call_for(Patience { whole: CALL_PATIENCE, attempt, announce: true }, call).await
    }

    /// As [`Self::call`], for calls that wait for a guest.
    pub(crate) async fn call_guest<T, F, R>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = GUEST_TIME_MAX;
        self.call_for(Patience { whole: GUEST_TIME_MAX, attempt, announce: true }, call).await
    }

    /// As [`Self::call`], for operations and streams under way: tries longer, and prints nothing.
    pub(crate) async fn call_again<T, F, R>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = ATTEMPT_TIME_MAX;
        self.call_for(Patience { whole: FOLLOW_PATIENCE, attempt, announce: false }, call).await
    }

    async fn call_for<T, F, R>(&self, patience: Patience, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let within_timeout = |time| {
            let end = Instant::now() + time;
            self.deadline.map_or(end, |deadline| deadline.min(end))
        };
        let mut until = within_timeout(patience.whole);
        let mut attempts = 0;
        let mut no_guest_agent: Option<Status> = None;
        loop {
            let index = self.current.load(Ordering::Relaxed);
            let (server, channel) = &self.members[index];
            let rpc = InterceptedService::new(channel.clone(), self.credentials.clone());
            let attempt_end = within_timeout(patience.attempt).min(until);
            let reason = match tokio::time::timeout_at(attempt_end, call(rpc)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                // A long list has more pages than a token may ask for at once.
                Ok(Err(status))
                    if has_reason(&status, "RATE_LIMITED")
                        && Instant::now() + 2 * ROUND_PAUSE < until =>
                {
                    tokio::time::sleep(ROUND_PAUSE).await;
                    continue;
                }
                // The guest may still be booting. No other controller would know better.
                Ok(Err(status)) if has_reason(&status, "NO_GUEST_AGENT") => {
                    if no_guest_agent.is_none() {
                        let seconds = until.saturating_duration_since(Instant::now()).as_secs();
                        eprintln!("waiting for the guest agent, {seconds} s at most");
                    }
                    if Instant::now() + 2 * ROUND_PAUSE >= until {
                        return Err(status.into());
                    }
                    no_guest_agent = Some(status);
                    tokio::time::sleep(ROUND_PAUSE).await;
                    continue;
                }
                Ok(Err(status)) if !another_may_answer(&status) => return Err(status.into()),
                Ok(Err(status)) => format!("{server}: {}", root_cause(&status)),
                Err(_) => format!("{server}: no answer in time"),
            };
            tracing::debug!(%reason, "asking the next member");
            self.turn_from(index);
            attempts += 1;
            // A member that hangs must not use up the time of those that were not asked yet.
            if attempts < self.members.len() {
                until = until.max(within_timeout(patience.attempt));
            }
            if attempts % self.members.len() == 0 {
                if patience.announce && attempts == self.members.len() {
                    let seconds = until.saturating_duration_since(Instant::now()).as_secs();
                    eprintln!("waiting for a controller ({reason}), {seconds} s at most");
                }
                tokio::time::sleep_until((Instant::now() + ROUND_PAUSE).min(until)).await;
            }
            if Instant::now() >= until {
                return Err(no_guest_agent.map_or(Error::Unavailable { reason }, Error::from));
            }
        }
    }

    /// The next call goes to another member, unless a call beside this one has seen to that.
    fn turn_from(&self, index: usize) {
        let next = (index + 1) % self.members.len();
        let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Whether a stream that broke with this status can be opened again, at the next member.
    pub(crate) fn turn_after(&self, status: &Status) -> bool {
        let again = another_may_answer(status);
        if again {
            self.turn_from(self.current.load(Ordering::Relaxed));
        }
        again
    }
}

fn has_reason(status: &Status, reason: &str) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == reason)
}

/// Whether the member cannot be reached or knows no leader. A broken connection is a status of tonic
/// that has a source.
fn another_may_answer(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => true,
        Code::Unknown | Code::Cancelled | Code::Internal => status.source().is_some(),
        _ => false,
    }
}

/// "transport error" says little; what lies below it says "connection refused".
pub(crate) fn root_cause(status: &Status) -> String {
    let mut cause = status.source();
    while let Some(below) = cause.and_then(|e| e.source()) {
        cause = Some(below);
    }
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}
