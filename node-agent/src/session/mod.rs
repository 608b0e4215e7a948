//! The agent's session with the leader. The agent sends `Hello` and then reports, receives
//! `Desired` messages, and reconnects when the stream ends. Running domains do not depend on a
//! session (I4), unless they have opted in to a [lease](crate::lease).
//!
//! The session has its own thread and runtime, so that a blocked worker of the agent's runtime
//! cannot make the node look lost. `exchange` keeps it independent of the node task.
//!
//! The agent may call any controller. A follower returns UNAVAILABLE with the leader's address in
//! `drover-leader`, which is tried next. Failed rounds are retried with exponential backoff and
//! jitter, so that a thousand agents do not reconnect at once. An agent that cannot connect to the
//! leader tells the next controller, which may then take the lead.

use std::time::Duration;

use drover_identity::{ExpectedPeer, TlsMode, with_causes};
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{
    AgentMessage, ControllerMessage, Hello, Welcome, agent_message, controller_message,
};
use drover_proto::{MESSAGE_BYTES_MAX, NODE_METADATA, UNREACHABLE_LEADER_METADATA};
use drover_telemetry::tasks;
use drover_types::Reason;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::cluster::certificates::Certificates;
use crate::error::Error;
use crate::node::NodeHandle;
use crate::startup;

/// The gRPC metadata key in which a follower returns the leader's address.
pub const LEADER_METADATA: &str = "drover-leader";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for receiving Welcome.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum number of consecutive leader redirects before the next controller is tried.
const REDIRECTS_MAX: u32 = 3;
/// A shorter session counts as a failure, so that the agent pauses before the next one.
const SESSION_MIN: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after a failed round.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Capacity of the outgoing message queue.
const OUTBOX_MAX: usize = 4;
/// The nice value of the session's thread: ten times the weight of the agent's other threads.
const NICENESS: i32 = -10;
/// Heartbeats hide a node task that is stuck for good, so the agent exits after this time. Loading
/// the rules of 1,000 domains on an overloaded host takes far less.
const STALL_MAX: Duration = Duration::from_secs(600);

/// The outcome of a session attempt.
#[derive(Debug)]
enum SessionEnd {
    /// The controller is a follower; holds the leader's address.
    Redirect(String),
    /// No connection could be made, for this reason.
    Unreachable(String),
    /// The session did not begin, for this reason.
    NotBegun(String),
    /// The session has ended, for this reason.
    Lost(String),
    /// The agent must not try again.
    Fatal(Error),
}

/// Keeps a session open until this future is dropped. Returns only if the agent must exit, as when
/// the controllers belong to another cluster.
pub async fn run(certificates: Certificates, hello: Hello, node: NodeHandle) -> Error {
    let (agent, (mut end, ended)) = (Handle::current(), oneshot::channel());
    let failed = |error| Error::Domain(format!("cannot start the session's thread: {error}"));
    let work = move || {
        // Only root may raise a priority, and the session works without it.
        let _ = rustix::process::setpriority_process(None, NICENESS);
        let runtime = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(end.send(failed(error))),
        };
        runtime.block_on(async {
            let error = tokio::select! {
                error = Box::pin(reconnect(&certificates, &hello, &node, &agent)) => error,
                error = node.stalled(STALL_MAX) => error,
                () = end.closed() => return,
            };
            let _ = end.send(error);
        });
    };
    match tasks::thread("session", work) {
        Ok(()) => ended.await.unwrap_or(Error::Ended("session")),
        Err(error) => failed(error),
    }
}

/// Opens one session after another. `agent` is the runtime of the rest of the agent.
async fn reconnect(
    certificates: &Certificates,
    hello: &Hello,
    node: &NodeHandle,
    agent: &Handle,
) -> Error {
    certificates.first_attempt().await;
    let mut next = 0;
    let (mut hint, mut referrer): (Option<String>, Option<String>) = (None, None);
    let mut redirects = 0;
    let mut failures = 0_u32;
    let mut last_error = String::new();
    // The leader that could not be reached last, and the controller whose session has just ended.
    let (mut unreachable, mut ended): (Option<String>, Option<String>) = (None, None);
    loop {
        let controllers = certificates.controllers.addresses();
        // A controller that is frozen would take a third of a lease to time out.
        if ended.take().as_ref() == Some(&controllers[next % controllers.len()]) {
            next += 1;
        }
        let address = match hint.take() {
            Some(leader) => leader,
            None => {
                redirects = 0;
                let address = controllers[next % controllers.len()].clone();
                next += 1;
                address
            }
        };
        let begun = Instant::now();
        let target = Target { address: &address, unreachable_leader: unreachable.take() };
        let reason = match run_session(target, hello, node, certificates, agent).await {
            SessionEnd::Fatal(error)
                if certificates
                    .controllers
                    .is_configured(&controllers[(next - 1) % controllers.len()]) =>
            {
                return error;
            }
            // A former member's address may serve another cluster by now.
            SessionEnd::Fatal(error) => error.to_string(),
            SessionEnd::Redirect(leader) if redirects < REDIRECTS_MAX => {
                tracing::debug!(controller = address, leader, "redirected to the leader");
                redirects += 1;
                (hint, referrer) = (Some(leader), Some(address));
                continue;
            }
            SessionEnd::Redirect(leader) => {
                format!("too many leader redirects, the last one to {leader}")
            }
            SessionEnd::Lost(reason) if begun.elapsed() >= SESSION_MIN => {
                tracing::warn!(
                    controller = address,
                    reason,
                    "controller session ended; domains keep running"
                );
                failures = 0;
                last_error.clear();
                ended = Some(address);
                continue;
            }
            SessionEnd::Unreachable(reason) if redirects > 0 => {
                // Only the controller that has named this leader is known to be reachable.
                unreachable = Some(address.clone());
                hint = referrer.take().filter(|_| redirects == 1);
                reason
            }
            SessionEnd::Unreachable(reason)
            | SessionEnd::NotBegun(reason)
            | SessionEnd::Lost(reason) => reason,
        };
        failures += 1;
        if last_error != reason {
            tracing::warn!(controller = address, reason, "cannot establish a controller session");
            last_error = reason;
        }
        // Back off only after trying every controller, since any of them may be the leader.
        if (failures as usize).is_multiple_of(controllers.len()) {
            tokio::time::sleep(pause(failures / controllers.len() as u32)).await;
        }
    }
}

/// Exponential backoff with a jitter factor between 0.5 and 1.
fn pause(rounds: u32) -> Duration {
    let full = PAUSE_MIN.saturating_mul(1 << rounds.saturating_sub(1).min(16)).min(PAUSE_MAX);
    let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
    let share = (random >> 32) as u32;
    full / 2 + (full / 2).mul_f64(f64::from(share) / f64::from(u32::MAX))
}

/// The controller to call.
struct Target<'a> {
    address: &'a str,
    /// The leader to complain about.
    unreachable_leader: Option<String>,
}

async fn run_session(
    target: Target<'_>,
    hello: &Hello,
    node: &NodeHandle,
    certificates: &Certificates,
    agent: &Handle,
) -> SessionEnd {
    let (hello, began) = (&node.membership.introduce(hello), Instant::now());
    let ((outbox, messages), address) = (mpsc::channel(OUTBOX_MAX), target.address);
    let (inbox, welcome, channel) = match timeout(
        CONNECT_TIMEOUT + WELCOME_TIMEOUT,
        open(target, hello, &outbox, messages, certificates),
    )
    .await
    {
        Ok(Ok(opened)) => opened,
        Ok(Err(ended)) => return ended,
        Err(_) => return SessionEnd::NotBegun("timed out".into()),
    };
    if let Err(error) = node.membership.accept_welcome(&welcome).await {
        return SessionEnd::NotBegun(error.to_string());
    }
    tracing::info!(
        controller = address,
        leader = welcome.leader_id,
        term = welcome.term,
        "controller session established"
    );
    startup::finished("session", began.elapsed());
    // Dropping the set cancels the task.
    let mut background = JoinSet::new();
    let calls = call_leader(node.clone(), hello.node.clone(), channel);
    background.spawn_on(tasks::essential("calls to the leader", calls), agent);
    SessionEnd::Lost(exchange::run(node, certificates, &welcome, outbox, inbox).await)
}

/// Makes the calls that accompany a session. They use the disk, so they run on the agent's runtime.
async fn call_leader(node: NodeHandle, name: String, leader: Channel) {
    node.started().await;
    tokio::select! {
        never = node.shutdown.run(&name, leader.clone()) => match never {},
        never = node.histories.keep_offered(&name, leader.clone()) => match never {},
        never = node.meter.keep_booked(&name, leader) => match never {},
    }
}

async fn open(
    Target { address, unreachable_leader }: Target<'_>,
    hello: &Hello,
    outbox: &mpsc::Sender<AgentMessage>,
    messages: mpsc::Receiver<AgentMessage>,
    certificates: &Certificates,
) -> Result<(Streaming<ControllerMessage>, Welcome, Channel), SessionEnd> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|err| SessionEnd::NotBegun(format!("invalid address {address:?}: {err}")))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    // Certificates are issued only once all controllers support TLS, so never fall back.
    let dialer = &certificates.dialer;
    let tls_mode = if dialer.has_credentials() { TlsMode::Tls } else { TlsMode::Plain };
    let connected = dialer.connect(&endpoint, ExpectedPeer::AnyController, tls_mode).await;
    let channel = connected.map_err(|err| SessionEnd::Unreachable(with_causes(&err)))?;
    let mut client =
        SessionServiceClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    // The controller answers only after Hello.
    let first = AgentMessage { message: Some(agent_message::Message::Hello(hello.clone())) };
    let _ = outbox.try_send(first);
    let mut request = tonic::Request::new(ReceiverStream::new(messages));
    if let Some((leader, node)) =
        unreachable_leader.and_then(|it| it.parse().ok().zip(hello.node.parse().ok()))
    {
        request.metadata_mut().insert(UNREACHABLE_LEADER_METADATA, leader);
        request.metadata_mut().insert(NODE_METADATA, node);
    }
    let answer = client.open_session(request).await;
    if answer.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated) {
        certificates.was_refused();
    }
    let mut inbox = answer.map_err(|status| refused(address, hello, &status))?.into_inner();
    match inbox.message().await {
        Ok(Some(ControllerMessage { message: Some(controller_message::Message::Welcome(w)) })) => {
            Ok((inbox, w, channel))
        }
        Ok(_) => Err(SessionEnd::NotBegun("the controller's first message is not Welcome".into())),
        Err(status) => Err(refused(address, hello, &status)),
    }
}

fn refused(address: &str, hello: &Hello, status: &Status) -> SessionEnd {
    let leader = status.metadata().get(LEADER_METADATA).and_then(|value| value.to_str().ok());
    if let (Code::Unavailable, Some(leader)) = (status.code(), leader)
        && !leader.is_empty()
    {
        return SessionEnd::Redirect(leader.to_owned());
    }
    if is_wrong_cluster(status) {
        return SessionEnd::Fatal(Error::WrongCluster {
            cluster: hello.cluster_id.clone(),
            address: address.to_owned(),
            reason: status.message().to_owned(),
        });
    }
    SessionEnd::NotBegun(describe(status))
}

fn is_wrong_cluster(status: &Status) -> bool {
    use tonic_types::StatusExt;
    status.get_details_error_info().is_some_and(|info| info.reason == Reason::ClusterIdMismatch)
}

fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

pub(crate) fn wall_seconds() -> i64 {
    (crate::meter::now_us() / 1_000_000) as i64
}

mod delta;
mod exchange;
mod outbox;
#[cfg(test)]
mod tests;
