//! The API client, with failover. Each call goes to the controller that responded last, and moves
//! to the next controller if that one is unavailable.
//!
//! Requests that start an operation, or create or delete a resource, carry a request ID. This makes
//! them idempotent, so retrying after a lost response is safe.

use std::{
    error::Error as _,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use drover_identity::Trust;
use drover_types::Reason;
use tokio::time::Instant;
use tonic::{
    Code, Response, Status,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

use crate::{
    error::{self, Error},
    login::Credentials,
};

/// A channel to one controller that adds the token and trace context to each call.
pub(crate) type Rpc = InterceptedService<Channel, Credentials>;

/// Time limits for a whole call and for each attempt.
#[derive(Clone, Copy)]
struct RetryPolicy {
    whole: Duration,
    attempt: Duration,
    /// Prints a notice if the first attempt on every controller fails.
    announce: bool,
}

const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(10);
/// The limit for calls that wait up to 30 s for a guest agent, a backup target or a pool.
const SLOW_TIME_MAX: Duration = Duration::from_secs(40);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(3);
/// Keepalive interval and timeout. A dead connection is detected after twice this time.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
pub(crate) use drover_proto::MESSAGE_BYTES_MAX;

/// The total time for retrying a call; longer than a leader election.
const CALL_TIME_MAX: Duration = Duration::from_secs(10);
/// The total retry time for operations and streams in progress; longer than a rolling restart of
/// the controllers.
const FOLLOW_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Channels to the controllers, and the deadline set by `--timeout`.
pub(crate) struct Cluster {
    members: Vec<(String, Channel)>,
    current: AtomicUsize,
    deadline: Option<Instant>,
    /// The time from which `deadline` counts.
    started: Instant,
    credentials: Credentials,
}

impl Cluster {
    /// Creates a client that connects lazily. Requires a tokio runtime.
    pub(crate) fn new(
        servers: &[String],
        timeout: Option<Duration>,
        credentials: Credentials,
        trust: Option<&Trust>,
    ) -> Result<Self, Error> {
        Self::with_connector(servers, timeout, credentials, |endpoint| {
            drover_identity::channel(endpoint, trust)
        })
    }

    /// Like [`Self::new`], with a custom way to open each channel.
    pub(crate) fn with_connector(
        servers: &[String],
        timeout: Option<Duration>,
        credentials: Credentials,
        connect: impl Fn(&Endpoint) -> Channel,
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
            members.push((server.clone(), connect(&endpoint)));
        }
        let started = Instant::now();
        let deadline = timeout.map(|t| started + t);
        Ok(Self { members, current: AtomicUsize::new(0), deadline, started, credentials })
    }

    /// A copy of this client with different credentials.
    pub(crate) fn with(&self, credentials: Credentials) -> Self {
        Self {
            members: self.members.clone(),
            current: AtomicUsize::new(self.current.load(Ordering::Relaxed)),
            deadline: self.deadline,
            started: self.started,
            credentials,
        }
    }

    /// The controllers' addresses.
    pub(crate) fn servers(&self) -> Vec<String> {
        self.members.iter().map(|(server, _)| server.clone()).collect()
    }

    /// A copy of this client with a new deadline, so that cleanup can run after `--timeout`
    /// expires.
    pub(crate) fn for_clean_up(&self, time_max: Duration) -> Self {
        Self {
            members: self.members.clone(),
            current: AtomicUsize::new(self.current.load(Ordering::Relaxed)),
            started: Instant::now(),
            deadline: Some(Instant::now() + time_max),
            credentials: self.credentials.clone(),
        }
    }

    /// Completes when `--timeout` expires, or never if it is unset. Returns its length.
    pub(crate) async fn deadline_passed(&self) -> Duration {
        match self.deadline {
            Some(deadline) => {
                tokio::time::sleep_until(deadline).await;
                deadline - self.started
            }
            None => std::future::pending().await,
        }
    }

    /// Tries each controller in turn until one responds.
    ///
    /// # Errors
    /// The controller's error, or `Unavailable` if none responded in time.
    pub(crate) async fn call<T, F, R>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = ATTEMPT_TIME_MAX;
        self.call_for(RetryPolicy { whole: CALL_TIME_MAX, attempt, announce: true }, call).await
    }

    /// As [`Self::call`], for calls that wait for a guest, a backup target or a pool.
    pub(crate) async fn call_slow<T, F, R>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = SLOW_TIME_MAX;
        self.call_for(RetryPolicy { whole: SLOW_TIME_MAX, attempt, announce: true }, call).await
    }

    /// Like [`Self::call`], for operations and streams in progress: retries longer, without a
    /// notice.
    pub(crate) async fn call_again<T, F, R>(&self, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = ATTEMPT_TIME_MAX;
        self.call_for(RetryPolicy { whole: FOLLOW_TIME_MAX, attempt, announce: false }, call).await
    }

    async fn call_for<T, F, R>(&self, policy: RetryPolicy, call: F) -> Result<T, Error>
    where
        F: Fn(Rpc) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let within_timeout = |time| {
            let end = Instant::now() + time;
            self.deadline.map_or(end, |deadline| deadline.min(end))
        };
        let mut until = within_timeout(policy.whole);
        let mut attempts = 0;
        let mut no_guest_agent: Option<Status> = None;
        loop {
            let index = self.current.load(Ordering::Relaxed);
            let (server, channel) = &self.members[index];
            let rpc = InterceptedService::new(channel.clone(), self.credentials.clone());
            let attempt_end = within_timeout(policy.attempt).min(until);
            let reason = match tokio::time::timeout_at(attempt_end, call(rpc)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                // Paging through a long list can exceed the token's rate limit.
                Ok(Err(status))
                    if error::reason(&status) == Some(Reason::RateLimited)
                        && Instant::now() + 2 * RETRY_DELAY < until =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                // The guest may still be booting. Failing over would not help.
                Ok(Err(status)) if error::reason(&status) == Some(Reason::NoGuestAgent) => {
                    if no_guest_agent.is_none() {
                        let seconds = until.saturating_duration_since(Instant::now()).as_secs();
                        eprintln!("waiting up to {seconds} s for the guest agent");
                    }
                    if Instant::now() + 2 * RETRY_DELAY >= until {
                        return Err(status.into());
                    }
                    no_guest_agent = Some(status);
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                Ok(Err(status)) if !is_retryable(&status) => return Err(status.into()),
                Ok(Err(status)) => format!("{server}: {}", root_cause(&status)),
                Err(_) => format!("{server}: timed out"),
            };
            tracing::debug!(%reason, "trying the next controller");
            self.advance_from(index);
            attempts += 1;
            // A hung controller must not use up the time needed to try the others.
            if attempts < self.members.len() {
                until = until.max(within_timeout(policy.attempt));
            }
            if attempts % self.members.len() == 0 {
                if policy.announce && attempts == self.members.len() {
                    let seconds = until.saturating_duration_since(Instant::now()).as_secs();
                    eprintln!(
                        "waiting for a controller ({reason}); retrying for up to {seconds} s"
                    );
                }
                tokio::time::sleep_until((Instant::now() + RETRY_DELAY).min(until)).await;
            }
            if Instant::now() >= until {
                return Err(no_guest_agent.map_or(Error::Unavailable { reason }, Error::from));
            }
        }
    }

    /// Advances to the next controller, unless a concurrent call already has.
    fn advance_from(&self, index: usize) {
        let next = (index + 1) % self.members.len();
        let _ = self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Switches to the next controller if a stream's error is retryable, and returns whether it is.
    pub(crate) fn fail_over(&self, status: &Status) -> bool {
        let again = is_retryable(status);
        if again {
            self.advance_from(self.current.load(Ordering::Relaxed));
        }
        again
    }
}

/// Whether the controller is unreachable or has no leader. tonic reports a transport failure as a
/// status with a source.
fn is_retryable(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => true,
        Code::Unknown | Code::Cancelled | Code::Internal => status.source().is_some(),
        _ => false,
    }
}

/// The innermost cause, such as "connection refused" instead of "transport error".
pub(crate) fn root_cause(status: &Status) -> String {
    let mut cause = status.source();
    while let Some(below) = cause.and_then(|e| e.source()) {
        cause = Some(below);
    }
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}
