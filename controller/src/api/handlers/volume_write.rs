//! VolumeService.WriteVolume: relays the stream between a client and the agent that has the volume.
//!
//! The agent validates the extents. The controller decides whether the volume may be written, and
//! repeats that decision while the call lasts.

use std::time::Duration;

use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::agent::v1::write_volume_request::Message;
use drover_proto::agent::v1::{self as agent, VolumeSource};
use drover_proto::v1::{DomainState, VolumeState, WriteVolumeRequest, WriteVolumeResponse};
use drover_types::{NodeId, Reason, VolumeId};
use futures::stream::{self, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::api::errors::invalid;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{AgentFeature, DomainRecord, NodeRecord, VolumeRecord};
use crate::store::View;
use crate::workflows::Refusal;

/// The client's first message must come within this time.
const FIRST_WAIT: Duration = Duration::from_secs(10);
/// Both sides send a message at least every 10 s. This is a little longer than the agent's own
/// timeout, whose error is more precise.
const IDLE_TIMEOUT: Duration = Duration::from_secs(130);
/// The interval at which a call in progress is checked against the rows.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Capacity of the queues to the client and the agent. A message is at most slightly over 1 MiB.
const QUEUE: usize = 4;
const DIGEST_KEY_BYTES: usize = 32;

pub(super) type WriteResponses = ReceiverStream<Result<WriteVolumeResponse, Status>>;
type Responses = mpsc::Sender<Result<WriteVolumeResponse, Status>>;

/// A volume that may be written, and its location.
#[derive(Debug, PartialEq)]
struct Target {
    id: VolumeId,
    node: NodeId,
    volume: VolumeSource,
}

impl Service {
    pub(super) async fn relay_volume_write(
        &self,
        mut input: Streaming<WriteVolumeRequest>,
    ) -> Result<WriteResponses, Status> {
        let first = timeout(FIRST_WAIT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message received within 10 s"))??
            .unwrap_or_default();
        let id = validate::volume("name", &first.name)?;
        if first.digest_key.len() != DIGEST_KEY_BYTES {
            let length = format!("{} bytes", first.digest_key.len());
            return Err(invalid("digest_key", &length, "32 random bytes").into());
        }
        let target = target(&self.read().await?, &id)?;
        let channel = self.connect_agent(target.node.as_str()).await?;
        self.audit_use(&id.name());

        let (feed, fed) = mpsc::channel(QUEUE);
        let requests =
            stream::iter([Message::Volume(target.volume.clone()), Message::Request(first)])
                .chain(ReceiverStream::new(fed).map(Message::Request))
                .map(|message| agent::WriteVolumeRequest { message: Some(message) });
        let (responses, receiver) = mpsc::channel(QUEUE);
        let service = self.clone();
        tokio::spawn(async move {
            let outputs = async {
                let mut client = AgentServiceClient::new(channel);
                let call = timeout(IDLE_TIMEOUT, client.write_volume(requests)).await;
                let outputs = call.map_err(|_| silent(&target.node))??.into_inner();
                service.relay_responses(outputs, &target, &responses).await
            };
            let end = tokio::select! {
                end = outputs => end,
                Err(status) = relay_requests(input, feed) => Err(status),
                refusal = service.until_unwritable(&target) => Err(refusal.into()),
                () = responses.closed() => Ok(()),
            };
            if let Err(status) = end {
                // The client may be gone.
                drop(responses.send_timeout(Err(status), IDLE_TIMEOUT).await);
            }
        });
        Ok(ReceiverStream::new(receiver))
    }

    async fn relay_responses(
        &self,
        mut outputs: Streaming<WriteVolumeResponse>,
        target: &Target,
        responses: &Responses,
    ) -> Result<(), Status> {
        loop {
            let output = timeout(IDLE_TIMEOUT, outputs.message()).await;
            let Some(output) = output.map_err(|_| silent(&target.node))?? else { return Ok(()) };
            if output.finished {
                // The client must not rely on a copy that a migration has left behind.
                check_unchanged(&self.read().await?, target)?;
            }
            if responses.send_timeout(Ok(output), IDLE_TIMEOUT).await.is_err() {
                return Err(Status::deadline_exceeded("the client stopped reading the digests"));
            }
        }
    }

    async fn until_unwritable(&self, target: &Target) -> Refusal {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(refusal) = check_unchanged(&self.store.view(), target) {
                return refusal;
            }
        }
    }
}

/// Returns when either side has closed its stream. The agent reports its errors in its response.
async fn relay_requests(
    mut input: Streaming<WriteVolumeRequest>,
    feed: mpsc::Sender<WriteVolumeRequest>,
) -> Result<(), Status> {
    loop {
        let request = timeout(IDLE_TIMEOUT, input.message()).await.map_err(|_| {
            let seconds = IDLE_TIMEOUT.as_secs();
            Status::deadline_exceeded(format!("no message received for {seconds} s"))
        })??;
        let Some(request) = request else { return Ok(()) };
        let is_last = request.finish;
        if feed.send_timeout(request, IDLE_TIMEOUT).await.is_err() || is_last {
            return Ok(());
        }
    }
}

fn silent(node: &NodeId) -> Status {
    let seconds = IDLE_TIMEOUT.as_secs();
    Status::deadline_exceeded(format!("{} has not responded for {seconds} s", node.name()))
}

fn check_unchanged(view: &View, before: &Target) -> Result<(), Refusal> {
    if target(view, &before.id)? == *before {
        return Ok(());
    }
    let subject = before.id.name();
    let message = format!("{subject} was moved or replaced while it was written: copy it again");
    Err(Refusal::precondition(subject, Reason::WrongState, message))
}

fn target(view: &View, id: &VolumeId) -> Result<Target, Refusal> {
    let name = id.name();
    let refuse = |reason, problem: &str| {
        let message = format!("{name} cannot be written: {problem}");
        Err(Refusal::precondition(name.clone(), reason, message))
    };
    let Some(volume) = view.get::<VolumeRecord>(id.as_str()).map(|row| row.value) else {
        return Err(Refusal::NotFound { name });
    };
    let domain = view.get::<DomainRecord>(&volume.domain).map(|row| row.value);
    let Some(domain) = domain.filter(|domain| !domain.import_source.is_empty()) else {
        return refuse(Reason::WrongState, "it is not a disk of a domain with an import_source");
    };
    let node = domain.node_id();
    match (volume.state(), domain.state()) {
        (VolumeState::Failed, _) => return refuse(Reason::VolumeFailed, &volume.state_reason),
        (_, DomainState::Deleting) => return refuse(Reason::WrongState, "it is being deleted"),
        (_, DomainState::Lost) => {
            return refuse(Reason::NodeLost, &format!("{} is unreachable", node.name()));
        }
        (VolumeState::Creating, _) | (_, DomainState::Pending) => {
            return refuse(Reason::VolumeNotReady, "it is still being created");
        }
        (_, DomainState::Stopped) if domain.migration.is_none() => {}
        _ => {
            let problem = format!("domains/{} must be stopped, and not migrating", domain.id);
            return refuse(Reason::WrongState, &problem);
        }
    }
    if view
        .get::<NodeRecord>(node.as_str())
        .is_none_or(|row| !AgentFeature::DomainImports.is_on(&row.value))
    {
        return Err(Refusal::agent_too_old(id.name(), node.as_str(), AgentFeature::DomainImports));
    }
    let volume = VolumeSource { pool: volume.pool, volume_uid: volume.uid, ..Default::default() };
    Ok(Target { id: id.clone(), node, volume })
}
