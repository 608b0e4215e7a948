//! Calls to the QEMU guest agent, relayed through the node's agent and the VMM. If the guest agent
//! cannot set a password, the cloud-init seed can serve as a fallback.

use std::time::Duration;

use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::agent::v1::call_guest_request::Call;
use drover_proto::agent::v1::{CallGuestRequest, CallGuestResponse};
use drover_proto::v1::{
    DomainState, GetGuestRequest, SetGuestPasswordRequest, SetGuestPasswordResponse,
};
use drover_types::StablePhrase::NoGuestAgent;
use tokio::time::timeout;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::password_hash;
use crate::api::errors::ERROR_DOMAIN;
use crate::api::pipeline::requests;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{DomainRecord, NodeRecord};
use crate::store::View;
use crate::workflows::domain::password;
use crate::workflows::{Explanation, Refusal};
use drover_types::{DomainId, GuestPassword, GuestUser, Reason};

/// Covers several guest agent commands, each with its own timeout on the node.
const GUEST_WAIT: Duration = Duration::from_secs(30);
/// Far above the limit that nodes apply to guest responses.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// Appended to the error for setting a password on a domain that is not running.
const STOPPED_HINT: &str =
    "with allow_restart (--allow-restart), cloud-init sets the password at the next boot";

impl Service {
    /// Sets a password at most once per request id, so that a late retry cannot undo a newer
    /// change.
    pub(super) async fn set_password(
        &self,
        mut request: SetGuestPasswordRequest,
    ) -> Result<SetGuestPasswordResponse, Status> {
        let asked = set_password(request.clone())?;
        let id = validate::domain("name", &request.name)?;
        let plain = std::mem::take(&mut request.password);
        if !request.request_id.is_empty() {
            request.password =
                password_hash::fingerprint(&request.request_id, plain.clone()).await?;
        }
        let call = requests::Call::take(&mut request)?;
        let is_set = call.is_done(&self.read().await?)?
            || self.try_guest_agent(&id, &request, asked).await?;
        let hash = if is_set { None } else { Some(password_hash::for_guest(plain).await?) };
        let response = self.answer_once(&call, |cx, _| match &hash {
            Some(hash) => password::reset(cx, &id, &request.user, hash),
            None => Ok((
                password::forget_previous(cx, &id, &request.user)?,
                SetGuestPasswordResponse::default(),
            )),
        });
        Ok(response.await?)
    }

    /// Returns true if the guest agent set the password, or false to fall back to the cloud-init
    /// seed.
    async fn try_guest_agent(
        &self,
        id: &DomainId,
        request: &SetGuestPasswordRequest,
        call: Call,
    ) -> Result<bool, Status> {
        match target(&self.read().await?, id) {
            Err(_) if request.allow_restart => return Ok(false),
            Err(Refusal::Precondition {
                subject,
                reason: reason @ Reason::WrongState,
                message,
            }) => {
                let message = Explanation {
                    text: format!("{}; {STOPPED_HINT}", message.text),
                    for_tenants: Some(format!("{subject} is not running: {STOPPED_HINT}")),
                };
                return Err(Refusal::Precondition { subject, reason, message }.into());
            }
            _ => {}
        }
        let Err(status) = self.call_node(&request.name, call).await? else {
            self.audit_use(&request.name);
            return Ok(true);
        };
        let restart_helps = match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::DataLoss => true,
            // The command may be blocked. For other users a mistyped name is more likely.
            Code::FailedPrecondition => request.user == password::ROOT,
            _ => false,
        };
        match (restart_helps, request.allow_restart) {
            (true, true) => Ok(false),
            (true, false) => {
                let hint =
                    "with allow_restart (--allow-restart), a guest with cloud-init needs no agent";
                let message = format!("{}; {hint}", status.message());
                Err(with_reason(Status::new(status.code(), message)))
            }
            (false, _) => Err(status),
        }
    }

    pub(super) async fn call_guest(
        &self,
        name: &str,
        call: Call,
    ) -> Result<CallGuestResponse, Status> {
        self.call_node(name, call).await?.map_err(with_reason)
    }

    /// The inner result is the node's response; the outer error means that there is none.
    async fn call_node(
        &self,
        name: &str,
        call: Call,
    ) -> Result<Result<CallGuestResponse, Status>, Status> {
        let id = validate::domain("name", name)?;
        let (domain_uid, node) = target(&self.read().await?, &id)?;
        let asked = async {
            let channel = self.connect_agent(&node).await?;
            let mut agent =
                AgentServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            match agent.call_guest(CallGuestRequest { domain_uid, call: Some(call) }).await {
                // Only transport errors have a source.
                Err(status) if std::error::Error::source(&status).is_some() => Err(status),
                response => Ok(response.map(tonic::Response::into_inner)),
            }
        };
        let silent = |_| {
            let wait = GUEST_WAIT.as_secs();
            Status::deadline_exceeded(format!("{}: no response within {wait} s", id.name()))
        };
        timeout(GUEST_WAIT, asked).await.map_err(silent)?
    }
}

/// Marks a missing guest agent, which the nodes of all releases report only in the message.
fn with_reason(status: Status) -> Status {
    if status.code() != Code::Unavailable || !NoGuestAgent.is_in(status.message()) {
        return status;
    }
    let details = ErrorDetails::with_error_info(Reason::NoGuestAgent, ERROR_DOMAIN, []);
    Status::with_error_details(status.code(), status.message(), details)
}

/// The request has no domain name, because agents identify domains by uid.
pub(super) fn get() -> Call {
    Call::Get(GetGuestRequest::default())
}

/// # Errors
/// The user or password is invalid. The message never contains the password.
fn set_password(request: SetGuestPasswordRequest) -> Result<Call, Refusal> {
    let SetGuestPasswordRequest { user, password, .. } = request;
    GuestUser::parse(&user).map_err(|error| error.at("user"))?;
    GuestPassword::parse(&password).map_err(|error| error.at("password"))?;
    Ok(Call::SetPassword(SetGuestPasswordRequest {
        user,
        password,
        ..SetGuestPasswordRequest::default()
    }))
}

/// Returns the domain's uid and its node's id.
fn target(view: &View, id: &DomainId) -> Result<(String, String), Refusal> {
    let row = view
        .get::<DomainRecord>(id.as_str())
        .ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    let domain = row.value;
    crate::api::access::tenancy::check_in_service(&domain)?;
    if !matches!(domain.state(), DomainState::Running | DomainState::Migrating) {
        let state = domain.state().as_str_name().trim_start_matches("DOMAIN_STATE_");
        return Err(Refusal::precondition(
            id.name(),
            Reason::WrongState,
            format!(
                "{} is {state}: the guest agent is available only while the domain is RUNNING",
                id.name()
            ),
        ));
    }
    let node = view
        .get::<NodeRecord>(&domain.node)
        .ok_or_else(|| Refusal::NotFound { name: domain.node_id().name() })?;
    Ok((domain.uid, node.value.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_do_not_echo_the_password() {
        let request = |user: &str, password: &str| SetGuestPasswordRequest {
            name: "domains/web".into(),
            user: user.into(),
            password: password.into(),
            ..SetGuestPasswordRequest::default()
        };
        for user in ["root", "john.doe", "Administrator"] {
            assert!(set_password(request(user, "correct horse")).is_ok(), "{user}");
        }
        let long = "secret".repeat(200);
        for (user, password, field) in [
            ("", "secret", "user"),
            ("a:b", "secret", "user"),
            ("root", "", "password"),
            ("root", "secret\nroot:x", "password"),
            ("root", &long, "password"),
        ] {
            let refused = set_password(request(user, password)).unwrap_err();
            let text = format!("{refused} {refused:?}");
            assert!(text.starts_with(&format!("{field}: ")), "{text}");
            assert!(!text.contains("secret"), "{text}");
        }
    }
}
