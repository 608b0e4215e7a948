//! The API client, with failover. Each call goes to the controller that responded last, and moves
//! to the next controller if that one is unavailable.
//!
//! Requests that start an operation, or create or delete a resource, carry a request ID. This makes
//! them idempotent, so retrying after a lost response is safe.

use std::{
    error::Error as _,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use drover_identity::Trust;
use drover_proto::Method;
use drover_types::{HostPort, Reason};
use tokio::time::Instant;
use tonic::{
    Code, GrpcMethod, Request, Response, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};

use crate::{
    error::{self, Error},
    login::Credentials,
};

/// A channel to one controller that adds the token and trace context to each call.
pub(crate) type Rpc = InterceptedService<Channel, Authorizer>;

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
    /// A controller whose connection would expose tokens to the network.
    exposed: Option<Arc<str>>,
}

/// Adds the credentials to a call, unless a token would cross the network unencrypted.
#[derive(Clone)]
pub(crate) struct Authorizer {
    credentials: Credentials,
    exposed: Option<Arc<str>>,
}

impl Interceptor for Authorizer {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let called = request.extensions().get::<GrpcMethod<'static>>();
        let method =
            called.and_then(|it| Method::from_path(&format!("/{}/{}", it.service(), it.method())));
        if method.is_some_and(Method::returns_secret) {
            crate::out::make_private();
        }
        let returns_token = method.is_some_and(Method::returns_token);
        match &self.exposed {
            Some(server) if self.credentials.has_token() || returns_token => {
                Err(Status::invalid_argument(format!(
                    "a token would cross the network to {server} unencrypted: pass the cluster's \
                     ca.crt with --ca FILE or DROVER_CA. For a cluster without TLS, use \
                     --allow-plaintext or DROVER_ALLOW_PLAINTEXT=true"
                )))
            }
            _ => self.credentials.add_to(request),
        }
    }
}

impl Cluster {
    /// Creates a client that connects lazily. Requires a tokio runtime.
    pub(crate) fn new(
        servers: &[String],
        timeout: Option<Duration>,
        credentials: Credentials,
        trust: Option<&Trust>,
    ) -> Result<Self, Error> {
        let is_exposed = |server: &&String| {
            trust.is_none() && !server.parse().is_ok_and(|server: HostPort| server.is_loopback())
        };
        let exposed = servers.iter().find(is_exposed).map(|server| server.as_str().into());
        let connect = |endpoint: &Endpoint| drover_identity::channel(endpoint, trust);
        Ok(Self { exposed, ..Self::with_connector(servers, timeout, credentials, connect)? })
    }

    /// Lets tokens cross the network without TLS.
    pub(crate) fn allow_plaintext(&mut self) {
        self.exposed = None;
    }

    /// Like [`Self::new`], with a custom way to open each channel, which must use TLS.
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
        Ok(Self {
            members,
            current: AtomicUsize::new(0),
            deadline,
            started,
            credentials,
            exposed: None,
        })
    }

    /// A client for each controller alone, with its address.
    pub(crate) fn each(&self) -> impl Iterator<Item = (&str, Self)> {
        self.members.iter().map(|member| {
            let (members, current) = (vec![member.clone()], AtomicUsize::new(0));
            (member.0.as_str(), Self { members, current, ..self.with(self.credentials.clone()) })
        })
    }

    /// A copy of this client with different credentials.
    pub(crate) fn with(&self, credentials: Credentials) -> Self {
        Self {
            members: self.members.clone(),
            current: AtomicUsize::new(self.current.load(Ordering::Relaxed)),
            deadline: self.deadline,
            started: self.started,
            credentials,
            exposed: self.exposed.clone(),
        }
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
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
            exposed: self.exposed.clone(),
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
        // All else is in `Attempts`, because this function is compiled for each of hundreds of calls.
        let mut attempts = Attempts::new(self, policy);
        loop {
            let (rpc, end) = attempts.begin();
            match tokio::time::timeout_at(end, call(rpc)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => attempts.retry(Some(status)).await?,
                Err(_) => attempts.retry(None).await?,
            }
        }
    }

    /// The end of a wait of this length, or `--timeout` if that comes first.
    fn within_timeout(&self, time: Duration) -> Instant {
        let end = Instant::now() + time;
        self.deadline.map_or(end, |deadline| deadline.min(end))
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

/// The attempts of one call.
struct Attempts<'a> {
    cluster: &'a Cluster,
    policy: RetryPolicy,
    until: Instant,
    /// The index of the controller that was asked last.
    member: usize,
    failures: usize,
    no_guest_agent: Option<Status>,
}

impl<'a> Attempts<'a> {
    fn new(cluster: &'a Cluster, policy: RetryPolicy) -> Self {
        let until = cluster.within_timeout(policy.whole);
        Self { cluster, policy, until, member: 0, failures: 0, no_guest_agent: None }
    }

    /// The connection for the next attempt, and its deadline.
    fn begin(&mut self) -> (Rpc, Instant) {
        let cluster = self.cluster;
        self.member = cluster.current.load(Ordering::Relaxed);
        let (_, channel) = &cluster.members[self.member];
        let (credentials, exposed) = (cluster.credentials.clone(), cluster.exposed.clone());
        let rpc = InterceptedService::new(channel.clone(), Authorizer { credentials, exposed });
        (rpc, cluster.within_timeout(self.policy.attempt).min(self.until))
    }

    fn seconds_left(&self) -> u64 {
        self.until.saturating_duration_since(Instant::now()).as_secs()
    }

    /// Waits until it is time for the next attempt, or fails. `None` stands for a timeout.
    async fn retry(&mut self, failure: Option<Status>) -> Result<(), Error> {
        let Some(status) = failure else { return self.fail_over("timed out".to_owned()).await };
        let has_time = Instant::now() + 2 * RETRY_DELAY < self.until;
        match error::reason(&status) {
            // Paging through a long list can exceed the token's rate limit.
            Some(Reason::RateLimited) if has_time => {}
            // The guest may still be booting. Failing over would not help.
            Some(Reason::NoGuestAgent) => {
                if self.no_guest_agent.is_none() {
                    eprintln!("waiting up to {} s for the guest agent", self.seconds_left());
                }
                if !has_time {
                    return Err(status.into());
                }
                self.no_guest_agent = Some(status);
            }
            _ if is_retryable(&status) => return self.fail_over(root_cause(&status)).await,
            _ => return Err(status.into()),
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }

    async fn fail_over(&mut self, cause: String) -> Result<(), Error> {
        let (cluster, count) = (self.cluster, self.cluster.members.len());
        let reason = format!("{}: {cause}", cluster.members[self.member].0);
        tracing::debug!(%reason, "trying the next controller");
        cluster.advance_from(self.member);
        self.failures += 1;
        // A hung controller must not use up the time needed to try the others.
        if self.failures < count {
            self.until = self.until.max(cluster.within_timeout(self.policy.attempt));
        }
        if self.failures.is_multiple_of(count) {
            if self.policy.announce && self.failures == count {
                let seconds = self.seconds_left();
                eprintln!("waiting for a controller ({reason}); retrying for up to {seconds} s");
            }
            tokio::time::sleep_until((Instant::now() + RETRY_DELAY).min(self.until)).await;
        }
        if Instant::now() < self.until {
            return Ok(());
        }
        Err(self.no_guest_agent.take().map_or(Error::Unavailable { reason }, Error::from))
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
