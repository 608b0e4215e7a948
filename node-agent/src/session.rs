//! The agent's session with the leader. The agent sends `Hello` and then reports, receives
//! `Desired` messages, and reconnects when the stream ends. Running domains do not depend on a
//! session (I4), unless they have opted in to a [lease].
//!
//! The agent may call any controller. A follower returns UNAVAILABLE with the leader's address in
//! `drover-leader`, which is tried next. Failed rounds are retried with exponential backoff and
//! jitter, so that a thousand agents do not reconnect at once.

use std::time::Duration;

use drover_identity::{ExpectedPeer, TlsMode, with_causes};
use drover_proto::MESSAGE_BYTES_MAX;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{
    AgentMessage, ControllerMessage, Hello, Report, Welcome, agent_message, controller_message,
};
use drover_types::Reason;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::certificates::Certificates;
use crate::error::Error;
use crate::lease::{self, SentReports};
use crate::node::NodeHandle;
use delta::{DesiredState, LastReport};

/// The gRPC metadata key in which a follower returns the leader's address.
pub const LEADER_METADATA: &str = "drover-leader";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for receiving Welcome.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for sending a report, after which the session is closed.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Changes within this time go into one report.
const COALESCE: Duration = Duration::from_millis(20);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(6);
/// Changes that affect only statistics, such as CPU usage, are reported at this interval times the
/// number of domains, capped at [`STATS_INTERVAL_MAX`].
const STATS_INTERVAL: Duration = Duration::from_millis(100);
const STATS_INTERVAL_MAX: Duration = Duration::from_secs(10);
const REPORT_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Maximum number of consecutive leader redirects before the next controller is tried.
const REDIRECTS_MAX: u32 = 3;
/// A shorter session counts as a failure, so that the agent pauses before the next one.
const SESSION_MIN: Duration = Duration::from_secs(1);
/// Initial and maximum backoff after a failed round.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Capacity of the outgoing message queue.
const OUTBOX_MAX: usize = 4;

/// The outcome of a session attempt.
#[derive(Debug)]
enum SessionEnd {
    /// The controller is a follower; holds the leader's address.
    Redirect(String),
    /// The session did not begin, for this reason.
    NotBegun(String),
    /// The session has ended, for this reason.
    Lost(String),
    /// The agent must not try again.
    Fatal(Error),
}

/// Reconnects forever. Returns only if the controllers belong to another cluster.
pub async fn run(certificates: Certificates, hello: Hello, node: NodeHandle) -> Error {
    certificates.first_attempt().await;
    let mut next = 0;
    let mut hint: Option<String> = None;
    let mut redirects = 0;
    let mut failures = 0_u32;
    let mut last_error = String::new();
    loop {
        let controllers = certificates.controllers.addresses();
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
        let reason = match run_session(&address, &hello, &node, &certificates).await {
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
                hint = Some(leader);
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
                continue;
            }
            SessionEnd::NotBegun(reason) | SessionEnd::Lost(reason) => reason,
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

async fn run_session(
    address: &str,
    hello: &Hello,
    node: &NodeHandle,
    certificates: &Certificates,
) -> SessionEnd {
    let hello = &match node.introduce(hello).await {
        Ok(hello) => hello,
        Err(error) => return SessionEnd::NotBegun(error.to_string()),
    };
    let (outbox, messages) = mpsc::channel(OUTBOX_MAX);
    let (mut inbox, welcome, channel) = match timeout(
        CONNECT_TIMEOUT + WELCOME_TIMEOUT,
        open(address, hello, &outbox, messages, certificates),
    )
    .await
    {
        Ok(Ok(opened)) => opened,
        Ok(Err(ended)) => return ended,
        Err(_) => return SessionEnd::NotBegun("timed out".into()),
    };
    if let Err(error) = node.welcome(welcome.clone()).await {
        return SessionEnd::NotBegun(error.to_string());
    }
    tracing::info!(
        controller = address,
        leader = welcome.leader_id,
        term = welcome.term,
        "controller session established"
    );
    tokio::select! {
        Err(reason) = serve(node, &welcome, &outbox, &mut inbox, certificates) => SessionEnd::Lost(reason),
        never = node.shutdown.run(&hello.node, channel.clone()) => match never {},
        never = node.histories.keep_offered(&hello.node, channel.clone()) => match never {},
        never = node.meter.keep_booked(&hello.node, channel) => match never {},
    }
}

async fn open(
    address: &str,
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
    let channel = connected.map_err(|err| SessionEnd::NotBegun(with_causes(&err)))?;
    let mut client =
        SessionServiceClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    // The controller answers only after Hello.
    let first = AgentMessage { message: Some(agent_message::Message::Hello(hello.clone())) };
    let _ = outbox.try_send(first);
    let answer = client.open_session(ReceiverStream::new(messages)).await;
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
    SessionEnd::NotBegun(format!("{:?}: {}", status.code(), status.message()))
}

fn is_wrong_cluster(status: &Status) -> bool {
    use tonic_types::StatusExt;
    status.get_details_error_info().is_some_and(|info| info.reason == Reason::ClusterIdMismatch)
}

/// Exchanges reports and `Desired`; returns why the session ended.
async fn serve(
    node: &NodeHandle,
    welcome: &Welcome,
    outbox: &mpsc::Sender<AgentMessage>,
    inbox: &mut Streaming<ControllerMessage>,
    certificates: &Certificates,
) -> Result<std::convert::Infallible, String> {
    let mut credentials = certificates.credentials.clone();
    let is_plain = credentials.borrow_and_update().is_none();
    let interval = welcome
        .report_interval
        .and_then(|interval| Duration::try_from(interval).ok())
        .unwrap_or(REPORT_INTERVAL_DEFAULT)
        .clamp(REPORT_INTERVAL_MIN, REPORT_INTERVAL_MAX);
    let mut changed = node.changed();
    changed.mark_unchanged();
    let mut sequence = 0;
    let mut desired_sequence = 0;
    let mut sent_reports = SentReports::default();
    let mut due = Instant::now();
    let (mut desired_state, mut last_report, mut stats_due) =
        (DesiredState::default(), LastReport::default(), due);
    loop {
        tokio::select! {
            message = inbox.message() => {
                let message = message.map_err(|status| format_status(&status))?;
                let Some(message) = message else {
                    return Err("closed by the controller".into());
                };
                match message.message {
                    Some(controller_message::Message::Desired(desired)) => {
                        let taken = desired.sequence;
                        let desired = if welcome.takes_changes { desired_state.take(desired) } else { desired };
                        node.desire(desired).await.map_err(|stale| stale.to_string())?;
                        desired_sequence = taken;
                        due = due.min(Instant::now() + COALESCE);
                    }
                    Some(controller_message::Message::Lease(lease)) => {
                        if let Some(deadline) = sent_reports.deadline_of(&lease) {
                            node.leases.extend(deadline);
                        }
                    }
                    Some(controller_message::Message::Trust(trust)) => certificates.take(trust).await,
                    Some(controller_message::Message::Readers(readers)) => certificates.grants.set(readers),
                    Some(controller_message::Message::Hosts(hosts)) => {
                        node.set_hosts(&hosts.addresses).await;
                    }
                    Some(controller_message::Message::Peers(peers)) => node.set_peers(peers).await,
                    Some(controller_message::Message::Overlays(overlays)) => {
                        node.set_overlays(overlays).await;
                    }
                    Some(controller_message::Message::Controllers(controllers)) => {
                        certificates.controllers.learn(controllers.addresses).await;
                    }
                    Some(controller_message::Message::Release(release)) => {
                        node.release(release.domain_uids).await;
                    }
                    Some(controller_message::Message::Welcome(_)) | None => {}
                }
            }
            Ok(()) = credentials.changed(), if is_plain => {
                return Err("the node obtained a certificate; reconnecting with TLS".into());
            }
            news = changed.changed() => {
                news.map_err(|_| "the agent is stopping")?;
                due = due.min(Instant::now() + COALESCE);
            }
            () = tokio::time::sleep_until(due) => {
                changed.mark_unchanged();
                let seen = node.report(welcome.recover).await.map_err(|err| err.to_string())?;
                sequence += 1;
                sent_reports.note(sequence);
                let wants_lease = node.leases.are_wanted();
                let bridge_mtus = crate::net::bridge_mtus();
                let report = Report {
                    sequence,
                    desired_sequence,
                    usage: Some(seen.usage),
                    wall_seconds: (crate::meter::now_us() / 1_000_000) as i64,
                    seals_migrations: node.seals_migrations(),
                    host_addresses: seen.host_addresses.iter().map(ToString::to_string).collect(),
                    vlan_bridges: bridge_mtus.keys().filter(|name| crate::net::filters_vlans(name)).cloned().collect(),
                    bridge_mtus,
                    wants_lease,
                    jobs: seen.jobs,
                    quiet_domains: seen.quiet_domains,
                    routing_error: seen.routing_error,
                    domains: seen.domains,
                    pools: seen.storage.pools.clone(),
                    volumes: seen.storage.volumes.clone(),
                    images: seen.storage.images.clone(),
                    snapshots: seen.storage.snapshots.clone(),
                    ..Report::default()
                };
                let report = match welcome.takes_changes {
                    true => {
                        let with_stats = stats_due <= Instant::now();
                        if with_stats {
                            let domains = u32::try_from(report.domains.len()).unwrap_or(u32::MAX);
                            let pause = STATS_INTERVAL.saturating_mul(domains);
                            stats_due = Instant::now() + pause.min(STATS_INTERVAL_MAX);
                        }
                        last_report.shorten(report, with_stats)
                    }
                    false => report,
                };
                let message =
                    AgentMessage { message: Some(agent_message::Message::Report(report)) };
                match timeout(SEND_TIMEOUT, outbox.send(message)).await {
                    Ok(Ok(())) if wants_lease => {
                        due = Instant::now() + interval.min(lease::REPORT_INTERVAL_MAX);
                    }
                    Ok(Ok(())) => due = Instant::now() + interval,
                    Ok(Err(_)) => return Err("the stream is closed".into()),
                    Err(_) => return Err("timed out sending a report to the controller".into()),
                }
            }
        }
    }
}

fn format_status(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

mod delta;
#[cfg(test)]
mod tests;
