//! The agent's session with the leading controller: it sends `Hello`, then reports, and receives
//! `Desired`, for as long as the stream lasts; then it connects again. Nothing on the node waits for a
//! session (I4).
//!
//! The agent may call any controller. One that does not lead answers UNAVAILABLE and names the leader
//! in `drover-leader`, which is called next. Between rounds without success there is a pause that
//! grows, with jitter, so that a thousand agents do not come back in the same instant.

use std::time::Duration;

use drover_identity::{Expect, Speech, with_causes};
use drover_proto::MESSAGE_BYTES_MAX;
use drover_proto::agent::v1::session_service_client::SessionServiceClient;
use drover_proto::agent::v1::{
    AgentMessage, ControllerMessage, Hello, Report, Welcome, agent_message, controller_message,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::certificates::Certificates;
use crate::error::Error;
use crate::node::NodeHandle;
use levels::{Said, Wants};

/// The metadata in which a controller that does not lead names the leader.
pub const LEADER_METADATA: &str = "drover-leader";
/// The `ErrorInfo.reason` of a controller that belongs to another cluster.
pub const WRONG_CLUSTER: &str = "CLUSTER_ID_MISMATCH";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// From the call to Welcome.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// The session is given up when the leader does not take a report within this.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Changes within this time go into one report.
const COALESCE: Duration = Duration::from_millis(20);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(6);
/// What has changed in figures alone, such as the CPU use of domains, is reported once in this time for each
/// domain of the node, and at least each [`FIGURES_INTERVAL_MAX`].
const FIGURES_INTERVAL: Duration = Duration::from_millis(100);
const FIGURES_INTERVAL_MAX: Duration = Duration::from_secs(10);
const REPORT_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// So often in a row the agent follows a controller's word on who leads; then it calls the next
/// controller of its list.
const REDIRECTS_MAX: u32 = 3;
/// A shorter session counts as a failure, so that the agent pauses before the next one.
const SESSION_MIN: Duration = Duration::from_secs(1);
/// First and longest pause after a round without success.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Messages that wait for the stream.
const OUTBOX_MAX: usize = 4;

/// How an attempt to hold a session ended.
#[derive(Debug)]
enum Ended {
    /// The controller does not lead; the one at this address does.
    Redirect(String),
    /// The session did not begin, for this reason.
    NotBegun(String),
    /// The session has ended, for this reason.
    Lost(String),
    /// The agent must not try again.
    Fatal(Error),
}

/// Holds sessions for ever; returns only when the controllers belong to another cluster.
pub async fn run(certificates: Certificates, hello: Hello, node: NodeHandle) -> Error {
    certificates.first_attempt().await;
    let mut next = 0;
    let mut hint: Option<String> = None;
    let mut redirects = 0;
    let mut failures = 0_u32;
    let mut said = String::new();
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
        let reason = match hold(&address, &hello, &node, &certificates).await {
            Ended::Fatal(error)
                if certificates
                    .controllers
                    .is_configured(&controllers[(next - 1) % controllers.len()]) =>
            {
                return error;
            }
            // A former member's address may serve another cluster by now.
            Ended::Fatal(error) => error.to_string(),
            Ended::Redirect(leader) if redirects < REDIRECTS_MAX => {
                tracing::debug!(
                    controller = address,
                    leader,
                    "the controller does not lead; calls the leader"
                );
                redirects += 1;
                hint = Some(leader);
                continue;
            }
            Ended::Redirect(leader) => {
                format!("it names {leader} as the leader, which does not lead either")
            }
            Ended::Lost(reason) if begun.elapsed() >= SESSION_MIN => {
                tracing::warn!(
                    controller = address,
                    reason,
                    "the session has ended; the domains run on"
                );
                failures = 0;
                said.clear();
                continue;
            }
            Ended::NotBegun(reason) | Ended::Lost(reason) => reason,
        };
        failures += 1;
        if said != reason {
            tracing::warn!(
                controller = address,
                reason,
                "cannot hold a session with the controller"
            );
            said = reason;
        }
        // No pause before each controller of the list was called: any of them may lead.
        if (failures as usize).is_multiple_of(controllers.len()) {
            tokio::time::sleep(pause(failures / controllers.len() as u32)).await;
        }
    }
}

/// A growing pause, between half and all of its length.
fn pause(rounds: u32) -> Duration {
    let full = PAUSE_MIN.saturating_mul(1 << rounds.saturating_sub(1).min(16)).min(PAUSE_MAX);
    let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
    let share = (random >> 32) as u32;
    full / 2 + (full / 2).mul_f64(f64::from(share) / f64::from(u32::MAX))
}

async fn hold(
    address: &str,
    hello: &Hello,
    node: &NodeHandle,
    certificates: &Certificates,
) -> Ended {
    let hello = &match node.introduce(hello).await {
        Ok(hello) => hello,
        Err(error) => return Ended::NotBegun(error.to_string()),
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
        Err(_) => return Ended::NotBegun("no answer".into()),
    };
    if let Err(error) = node.welcome(welcome.clone()).await {
        return Ended::NotBegun(error.to_string());
    }
    tracing::info!(
        controller = address,
        leader = welcome.leader_id,
        term = welcome.term,
        "the session with the leading controller has begun"
    );
    tokio::select! {
        Err(reason) = serve(node, &welcome, &outbox, &mut inbox, certificates) => Ended::Lost(reason),
        never = node.shutdown.keep_told(&hello.node, channel.clone()) => match never {},
        never = node.meter.keep_booked(&hello.node, channel) => match never {},
    }
}

async fn open(
    address: &str,
    hello: &Hello,
    outbox: &mpsc::Sender<AgentMessage>,
    messages: mpsc::Receiver<AgentMessage>,
    certificates: &Certificates,
) -> Result<(Streaming<ControllerMessage>, Welcome, Channel), Ended> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|err| Ended::NotBegun(format!("{address:?} is no address: {err}")))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    // A node gets a certificate only when all controllers speak TLS: from then on nothing else is tried.
    let dialer = &certificates.dialer;
    let speech = if dialer.has_credentials() { Speech::Tls } else { Speech::Plain };
    let connected = dialer.connect(&endpoint, Expect::AnyController, speech).await;
    let channel = connected.map_err(|err| Ended::NotBegun(with_causes(&err)))?;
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
        Ok(_) => Err(Ended::NotBegun("the first answer is no Welcome".into())),
        Err(status) => Err(refused(address, hello, &status)),
    }
}

fn refused(address: &str, hello: &Hello, status: &Status) -> Ended {
    let leader = status.metadata().get(LEADER_METADATA).and_then(|value| value.to_str().ok());
    if let (Code::Unavailable, Some(leader)) = (status.code(), leader)
        && !leader.is_empty()
    {
        return Ended::Redirect(leader.to_owned());
    }
    if is_wrong_cluster(status) {
        return Ended::Fatal(Error::WrongCluster {
            cluster: hello.cluster_id.clone(),
            address: address.to_owned(),
            reason: status.message().to_owned(),
        });
    }
    Ended::NotBegun(format!("{:?}: {}", status.code(), status.message()))
}

fn is_wrong_cluster(status: &Status) -> bool {
    use tonic_types::StatusExt;
    status.get_details_error_info().is_some_and(|info| info.reason == WRONG_CLUSTER)
}

/// Exchanges reports and `Desired`; answers why the session ended.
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
    let mut due = Instant::now();
    let (mut wants, mut said, mut figures_due) = (Wants::default(), Said::default(), due);
    loop {
        tokio::select! {
            message = inbox.message() => {
                let message = message.map_err(|status| with_status(&status))?;
                let Some(message) = message else {
                    return Err("the controller ended it".into());
                };
                match message.message {
                    Some(controller_message::Message::Desired(desired)) => {
                        let taken = desired.sequence;
                        let desired = if welcome.takes_changes { wants.take(desired) } else { desired };
                        node.desire(desired).await.map_err(|stale| stale.to_string())?;
                        desired_sequence = taken;
                        due = due.min(Instant::now() + COALESCE);
                    }
                    Some(controller_message::Message::Trust(trust)) => certificates.take(trust).await,
                    Some(controller_message::Message::Readers(readers)) => certificates.grants.set(readers),
                    Some(controller_message::Message::Hosts(hosts)) => {
                        node.set_hosts(&hosts.addresses).await;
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
                return Err("the node has a certificate now, and goes on with TLS".into());
            }
            news = changed.changed() => {
                news.map_err(|_| "the agent is ending")?;
                due = due.min(Instant::now() + COALESCE);
            }
            () = tokio::time::sleep_until(due) => {
                changed.mark_unchanged();
                let seen = node.report(welcome.recover).await.map_err(|err| err.to_string())?;
                sequence += 1;
                let report = Report {
                    sequence,
                    desired_sequence,
                    usage: Some(seen.usage),
                    wall_seconds: (crate::meter::now_us() / 1_000_000) as i64,
                    seals_migrations: node.seals_migrations(),
                    host_addresses: seen.host_addresses.iter().map(ToString::to_string).collect(),
                    domains: seen.domains,
                    pools: seen.storage.pools.clone(),
                    volumes: seen.storage.volumes.clone(),
                    images: seen.storage.images.clone(),
                    snapshots: seen.storage.snapshots.clone(),
                    ..Report::default()
                };
                let report = match welcome.takes_changes {
                    true => {
                        let with_figures = figures_due <= Instant::now();
                        if with_figures {
                            let domains = u32::try_from(report.domains.len()).unwrap_or(u32::MAX);
                            let pause = FIGURES_INTERVAL.saturating_mul(domains);
                            figures_due = Instant::now() + pause.min(FIGURES_INTERVAL_MAX);
                        }
                        said.shorten(report, with_figures)
                    }
                    false => report,
                };
                let message =
                    AgentMessage { message: Some(agent_message::Message::Report(report)) };
                match timeout(SEND_TIMEOUT, outbox.send(message)).await {
                    Ok(Ok(())) => due = Instant::now() + interval,
                    Ok(Err(_)) => return Err("the stream is closed".into()),
                    Err(_) => return Err("the controller takes no reports".into()),
                }
            }
        }
    }
}

fn with_status(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

mod levels;
#[cfg(test)]
mod tests;
