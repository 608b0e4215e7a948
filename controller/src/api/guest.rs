//! What is asked of the agent inside a guest: from the caller, over the leader and the node's
//! agent, to the VMM. Nothing of it is kept, and a password is in no message of ours.

use std::num::NonZeroU32;
use std::time::Duration;

use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::agent::v1::call_guest_request::Call;
use drover_proto::agent::v1::{CallGuestRequest, CallGuestResponse};
use drover_proto::v1::{DomainState, GetGuestRequest, SetGuestPasswordRequest};
use ring::pbkdf2;
use tokio::time::timeout;
use tonic::Status;

use super::errors::Fault;
use super::service::Service;
use super::{requests, validate};
use crate::model::{DomainRecord, NodeRecord};
use crate::store::{Txn, View};
use crate::workflows::Refusal;
use drover_types::{DomainId, GuestPassword, GuestUser};

/// A guest that is asked several things, each of which its node bounds.
const GUEST_WAIT: Duration = Duration::from_secs(30);
/// What a guest says is bounded by its node; this is far above.
const ANSWER_BYTES_MAX: usize = 256 << 10;

/// Of PBKDF2, for the few bits by which a repeated password is told from another one.
const HASH_ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("it is not zero");

impl Service {
    /// Sets a password, unless a call with this request id has: a late repetition must not undo a later change.
    pub(super) async fn set_password(
        &self,
        mut request: SetGuestPasswordRequest,
    ) -> Result<(), Status> {
        let (name, asked) = (request.name.clone(), set_password(request.clone())?);
        let request_id = std::mem::take(&mut request.request_id).to_ascii_lowercase();
        if request_id.is_empty() {
            self.call_guest(&name, asked).await?;
            self.audit_use(&name);
            return Ok(());
        }
        let (salt, password) = (request_id.clone(), std::mem::take(&mut request.password));
        let hashed = tokio::task::spawn_blocking(move || {
            let mut hash = [0; 4];
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                HASH_ROUNDS,
                salt.as_bytes(),
                password.as_bytes(),
                &mut hash,
            );
            u32::from_be_bytes(hash).to_string()
        });
        request.password = hashed.await.map_err(|_| Fault::Stopping)?;
        let call = requests::Call::new("SetGuestPassword", request_id, &request)?;
        if !call.is_done(&self.read().await?)? {
            self.call_guest(&name, asked).await?;
            self.audit_use(&name);
            self.once(&call, |_| Ok(Txn::new())).await?;
        }
        Ok(())
    }

    pub(super) async fn call_guest(
        &self,
        name: &str,
        call: Call,
    ) -> Result<CallGuestResponse, Status> {
        let id = validate::domain("name", name)?;
        let (domain_uid, node) = target(&self.read().await?, &id)?;
        let asked = async {
            let channel = self.connect_agent(&node).await?;
            let mut agent =
                AgentServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            agent.call_guest(CallGuestRequest { domain_uid, call: Some(call) }).await
        };
        let silent = |_| {
            let wait = GUEST_WAIT.as_secs();
            Status::deadline_exceeded(format!("{}: no answer within {wait} s", id.name()))
        };
        Ok(timeout(GUEST_WAIT, asked).await.map_err(silent)??.into_inner())
    }
}

/// The name in it is the caller's; the agent knows the domain by its uid.
pub(super) fn get() -> Call {
    Call::Get(GetGuestRequest::default())
}

/// # Errors
/// A user or password that no guest takes; the text never has the password.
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

/// The domain's uid, and where its node's agent is.
fn target(view: &View, id: &DomainId) -> Result<(String, String), Refusal> {
    let row = view
        .get::<DomainRecord>(id.as_str())
        .ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    let domain = row.value;
    super::access::tenancy::check_in_service(&domain)?;
    if !matches!(domain.state(), DomainState::Running | DomainState::Migrating) {
        let state = domain.state().as_str_name().trim_start_matches("DOMAIN_STATE_");
        return Err(Refusal::Precondition {
            subject: id.name(),
            reason: "WRONG_STATE",
            message: format!(
                "{} is {state}: only the guest of one that is RUNNING can be asked",
                id.name()
            ),
        });
    }
    let node = view
        .get::<NodeRecord>(&domain.node)
        .ok_or_else(|| Refusal::NotFound { name: format!("nodes/{}", domain.node) })?;
    Ok((domain.uid, node.value.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_that_is_refused_is_not_repeated() {
        let request = |user: &str, password: &str| SetGuestPasswordRequest {
            name: "domains/web".into(),
            user: user.into(),
            password: password.into(),
            request_id: String::new(),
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
