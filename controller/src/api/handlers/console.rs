//! Relays the serial console and the VNC screen between a client and the domain's agent.
//! For a domain that is not running, the agent is asked for the output of its last run.
//!
//! The request for the last run is explicit and names the tenant: only the controller knows that a
//! missing VMM is not due to a migration, and a domain can pass to another tenant.

use std::pin::Pin;
use std::time::Duration;

use drover_identity::ConnectionGuard;
use drover_proto::LAST_RUN_KEY;
use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::v1::{ConsoleInput, ConsoleOutput, DomainState, ScreenInput, ScreenOutput};
use drover_types::Reason;
use futures::stream::{self, Stream, StreamExt};
use tokio::time::timeout;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status, Streaming};

use crate::api::access::{Permit, caller, tenancy};
use crate::api::errors::invalid;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{DomainRecord, NodeRecord, tenant_of};
use crate::store::View;
use crate::workflows::Refusal;

/// The client's first message must come within this time.
const FIRST_WAIT: Duration = Duration::from_secs(10);

pub(super) type Outputs<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// An open console or screen. Dropping it ends the input to the guest.
struct Session {
    _permit: Option<Permit>,
    _connection: Option<ConnectionGuard>,
}

impl Session {
    /// Keeps the session for as long as its output exists.
    fn serve<T: Send + 'static>(self, output: Streaming<T>) -> Outputs<T> {
        Box::pin(output.map(move |message| {
            let _session = &self;
            message
        }))
    }
}

impl Service {
    pub(super) async fn console(
        &self,
        input: Streaming<ConsoleInput>,
    ) -> Result<Outputs<ConsoleOutput>, Status> {
        let (mut agent, inputs, session) = self.find_agent(input, |input| &mut input.name).await?;
        Ok(session.serve(agent.attach_console(inputs).await?.into_inner()))
    }

    pub(super) async fn screen(
        &self,
        input: Streaming<ScreenInput>,
    ) -> Result<Outputs<ScreenOutput>, Status> {
        let (mut agent, inputs, session) = self.find_agent(input, |input| &mut input.name).await?;
        Ok(session.serve(agent.attach_screen(inputs).await?.into_inner()))
    }

    /// Connects to the agent of the domain named in the first message. Also returns the request
    /// to forward.
    async fn find_agent<T: Send + 'static>(
        &self,
        mut input: Streaming<T>,
        name: fn(&mut T) -> &mut String,
    ) -> Result<
        (AgentServiceClient<Channel>, Request<impl Stream<Item = T> + Send + use<T>>, Session),
        Status,
    > {
        let mut first = timeout(FIRST_WAIT, input.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no first message received within 10 s"))??
            .ok_or_else(|| invalid("name", "", "domains/{id} in the first message"))?;
        let id = validate::domain("name", name(&mut first))?;
        let view = self.read().await?;
        let Target { uid, node, metadata } = target(&view, id.as_str(), &id.name())?;

        let permit = self.stream_limits.console(&node, &uid)?;
        let (channel, connection) = self.connect_console(&node).await?;
        self.audit_use(&id.name());
        caller::hold(&id, &uid);
        *name(&mut first) = uid;
        // An error of the client's stream ends the agent's stream like its normal end.
        let rest = input.filter_map(|message| async { message.ok() }).map(move |mut message| {
            name(&mut message).clear();
            message
        });
        let inputs = stream::once(async { first }).chain(rest);
        let inputs = Request::from_parts(metadata, Extensions::new(), inputs);
        Ok((
            AgentServiceClient::new(channel),
            inputs,
            Session { _permit: permit, _connection: connection },
        ))
    }
}

/// The destination of a call.
struct Target {
    uid: String,
    node: String,
    metadata: MetadataMap,
}

fn target(view: &View, id: &str, name: &str) -> Result<Target, Refusal> {
    let domain = view
        .get::<DomainRecord>(id)
        .ok_or_else(|| Refusal::NotFound { name: name.to_owned() })?
        .value;
    tenancy::check_in_service(&domain)?;
    if domain.state() == DomainState::Lost {
        return Err(Refusal::precondition(
            name.to_owned(),
            Reason::WrongState,
            format!(
                "{name} is LOST ({}): it is unreachable until its node reconnects",
                domain.state_reason
            ),
        ));
    }
    let node = view
        .get::<NodeRecord>(&domain.node)
        .ok_or_else(|| Refusal::NotFound { name: domain.node_id().name() })?;
    Ok(Target { metadata: metadata(&domain), uid: domain.uid, node: node.value.id })
}

/// Requests the output of the last run if the domain is at rest. A domain that starts or migrates
/// has moments without a VMM too, but its clients should wait for the live output.
fn metadata(domain: &DomainRecord) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    if matches!(domain.state(), DomainState::Stopped | DomainState::Failed | DomainState::Saved) {
        metadata.insert_bin(LAST_RUN_KEY, MetadataValue::from_bytes(tenant_of(domain).as_bytes()));
    }
    metadata
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::TENANT_LABEL;

    #[test]
    fn the_last_run_is_requested_for_the_current_tenant_of_a_domain_at_rest() {
        let mut domain = DomainRecord::default();
        domain.spec.get_or_insert_default().labels.insert(TENANT_LABEL.into(), "acme".into());
        let mut requested = |state| {
            domain.set_state(state);
            metadata(&domain).get_bin(LAST_RUN_KEY).map(|tenant| tenant.to_bytes().unwrap())
        };
        for state in [DomainState::Stopped, DomainState::Failed, DomainState::Saved] {
            assert_eq!(requested(state).unwrap(), "acme");
        }
        for state in [DomainState::Starting, DomainState::Migrating, DomainState::Deleting] {
            assert_eq!(requested(state), None);
        }
    }
}
