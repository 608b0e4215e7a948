//! Guest agent calls for API clients: reading the host name, OS and addresses, and setting a user's
//! password.
//!
//! An unsupported command leaves its fields empty. A missing or unresponsive guest agent is an
//! error. Controllers recognise a missing one by [`NoGuestAgent`].

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use drover_proto::agent::v1::{CallGuestRequest, CallGuestResponse, call_guest_request::Call};
use drover_proto::v1::{Guest, GuestInterface, SetGuestPasswordRequest};
use drover_types::StablePhrase::NoGuestAgent;
use drover_types::{FieldError, GuestPassword, GuestUser};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::client;
use super::guest_agent::{Failure, GuestAgent, failure, printable};
use crate::desired::is_uid;
use crate::error::Error;
use crate::state::records::AgentDirs;

/// Timeout of one guest agent query.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of all queries of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for setting a password, whose hashing is slow by design. The controller waits 30 s.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout of the query that precedes it.
const SYSTEM_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent calls on the node.
const CALLS_MAX: usize = 64;
/// Maximum number of guest network interfaces reported.
const INTERFACES_MAX: usize = 32;
/// Maximum number of addresses reported per interface.
const ADDRESSES_MAX: usize = 32;

/// Calls the agents inside the guests of this node.
#[derive(Debug, Clone)]
pub struct Guests {
    dirs: AgentDirs,
    node: String,
    calls: Arc<Semaphore>,
}

impl Guests {
    /// Creates the service for the domains in `dirs`. `node` is this node's id.
    pub fn new(dirs: AgentDirs, node: String) -> Self {
        Self { dirs, node, calls: Arc::new(Semaphore::new(CALLS_MAX)) }
    }

    /// Implements AgentService.CallGuest.
    pub(crate) async fn call(
        &self,
        request: CallGuestRequest,
    ) -> Result<CallGuestResponse, Status> {
        let CallGuestRequest { domain_uid: uid, call } = request;
        if !is_uid(&uid) {
            let words = format!("domain_uid: {uid:?}: expected a domain UUID");
            return Err(Status::invalid_argument(words));
        }
        let call = call.ok_or_else(|| {
            Status::invalid_argument("call: required; accepted: get, set_password")
        })?;
        // Validate the request before contacting the guest.
        let new_password = match &call {
            Call::Get(_) => None,
            Call::SetPassword(request) => {
                let refused = |error: FieldError| Status::invalid_argument(error.to_string());
                Some(new_password(request).map_err(refused)?)
            }
        };
        let _call = self.calls.try_acquire().map_err(|_| {
            let words = format!(
                "{CALLS_MAX} guest agent calls are already in progress on node {}; try again later",
                self.node
            );
            Status::resource_exhausted(words)
        })?;
        let socket = self.dirs.domain(&uid).socket;
        let vmm = client::connect(&socket).await.map_err(|_| {
            Status::unavailable(format!("domain {uid} is not running on node {}", self.node))
        })?;
        let agent = GuestAgent::new(vmm);
        let guest = match new_password {
            Some(arguments) => set_password(agent, arguments).await.map(|()| None),
            None => {
                let mut questions = GuestQueries { agent, deadline: Instant::now() + CALL_TIMEOUT };
                questions.describe().await.map(Some)
            }
        }?;
        Ok(CallGuestResponse { guest })
    }
}

async fn set_password(mut agent: GuestAgent, mut arguments: Value) -> Result<(), Status> {
    // Clients ask for root by default.
    if arguments["username"] == "root" {
        let system = agent.call::<System>("guest-get-osinfo", None, SYSTEM_TIMEOUT).await;
        if system.is_ok_and(|system| system.id == "mswindows") {
            arguments["username"] = "Administrator".into();
        }
    }
    match agent.call::<Value>("guest-set-user-password", Some(arguments), PASSWORD_TIMEOUT).await {
        Ok(_) => Ok(()),
        Err(error) if failure(&error) == Failure::Unresponsive => {
            let status = to_api_status(&error);
            let words = format!("{}; the guest may still set the password", status.message());
            Err(Status::new(status.code(), words))
        }
        Err(error) => Err(to_api_status(&error)),
    }
}

/// The guest agent queries of one API call, which share a deadline.
struct GuestQueries {
    agent: GuestAgent,
    deadline: Instant,
}

impl GuestQueries {
    async fn describe(&mut self) -> Result<Guest, Status> {
        let name = self.value::<HostName>("guest-get-host-name").await?;
        let system = self.value::<System>("guest-get-osinfo").await?;
        let interfaces = self.value::<Vec<Interface>>("guest-network-get-interfaces").await?;
        // The guest agent supports none of the queries, or the VMM cannot reach it.
        if let (Err(_), Err(_), Err(refused)) = (&name, &system, &interfaces) {
            return Err(Status::unavailable(format!(
                "{NoGuestAgent} in the guest accepts queries: {refused}"
            )));
        }
        let system = system.unwrap_or_default();
        let interfaces = interfaces.unwrap_or_default().into_iter().take(INTERFACES_MAX);
        Ok(Guest {
            host_name: printable(&name.unwrap_or_default().host_name),
            operating_system: printable(&match system.pretty_name.is_empty() {
                true => format!("{} {}", system.name, system.version),
                false => system.pretty_name,
            }),
            kernel: printable(&system.kernel_release),
            interfaces: interfaces.map(Interface::present).collect(),
        })
    }

    /// Runs a command without arguments. A malformed response yields the default value; a rejection
    /// yields the guest agent's message.
    async fn value<T: DeserializeOwned + Default>(
        &mut self,
        command: &'static str,
    ) -> Result<Result<T, String>, Status> {
        match self.ask(command).await {
            Ok(answer) => Ok(Ok(answer)),
            Err(Error::GuestAnswer { .. }) => Ok(Ok(T::default())),
            Err(Error::Vmm { status, .. }) if status.code() == Code::FailedPrecondition => {
                Ok(Err(status.message().to_owned()))
            }
            Err(Error::Vmm { status, .. })
                if matches!(status.code(), Code::DataLoss | Code::ResourceExhausted) =>
            {
                Ok(Ok(T::default()))
            }
            Err(error) => Err(to_api_status(&error)),
        }
    }

    async fn ask<T: DeserializeOwned>(&mut self, command: &'static str) -> Result<T, Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        // The VMM's minimum timeout is 1 ms.
        let timeout = ANSWER_TIMEOUT.min(left).max(Duration::from_millis(1));
        self.agent.call(command, None, timeout).await
    }
}

/// Converts an error for API clients.
fn to_api_status(error: &Error) -> Status {
    let status = match error {
        Error::Vmm { status, .. } => status,
        Error::GuestAnswer { .. } => return Status::data_loss(error.to_string()),
        _ => {
            return Status::unavailable(format!("the domain's VMM is not responding: {error}"));
        }
    };
    match status.code() {
        Code::Unavailable => Status::unavailable(format!(
            "{NoGuestAgent} is responding in the guest: install and start qemu-guest-agent ({})",
            status.message()
        )),
        Code::DeadlineExceeded => Status::deadline_exceeded(format!("guest: {}", status.message())),
        code => Status::new(code, status.message()),
    }
}

/// The arguments of `guest-set-user-password`. They are never logged.
fn new_password(request: &SetGuestPasswordRequest) -> Result<Value, FieldError> {
    let user = GuestUser::parse(&request.user).map_err(|error| error.at("user"))?;
    let password = GuestPassword::parse(&request.password).map_err(|error| error.at("password"))?;
    let password = BASE64.encode(password.reveal());
    Ok(json!({ "username": user.as_str(), "password": password, "crypted": false }))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct HostName {
    host_name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct System {
    id: String,
    pretty_name: String,
    name: String,
    version: String,
    kernel_release: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Interface {
    name: String,
    hardware_address: String,
    ip_addresses: Vec<Address>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Address {
    ip_address: String,
    prefix: u32,
}

impl Interface {
    fn present(self) -> GuestInterface {
        let addresses = self.ip_addresses.into_iter().take(ADDRESSES_MAX);
        GuestInterface {
            name: printable(&self.name),
            mac: printable(&self.hardware_address),
            addresses: addresses
                .map(|address| format!("{}/{}", printable(&address.ip_address), address.prefix))
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(user: &str, password: &str) -> SetGuestPasswordRequest {
        let (user, password) = (user.into(), password.into());
        SetGuestPasswordRequest { user, password, ..Default::default() }
    }

    /// Valid input reaches the guest. Errors name the field but never include the password.
    #[test]
    fn a_password_is_checked_and_never_shown() {
        for (user, password, field) in [
            ("", "secret", "user: "),
            ("a b", "secret", "user: "),
            ("root", "", "password: is empty"),
            ("root", "secret\n", "password: has a control character"),
            ("root", &"secret".repeat(200), "password: has 1200 bytes"),
        ] {
            let refused = new_password(&request(user, password)).unwrap_err().to_string();
            assert!(refused.starts_with(field) && !refused.contains("secret"), "{refused}");
        }
        for user in ["root", "john.doe", "Administrator", "deb-1_x"] {
            let arguments = new_password(&request(user, "\"ü }")).unwrap();
            assert_eq!(arguments["username"], user);
            let sent = BASE64.decode(arguments["password"].as_str().unwrap()).unwrap();
            assert_eq!(sent, "\"ü }".as_bytes());
        }
    }
}
