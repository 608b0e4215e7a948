//! The calls of `drover.v1` that one request makes.
//!
//! The clients know neither request ids nor migrations. So a call is repeated here while the leader
//! changes, and a change waits while an operation holds its server.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use drover_proto::v1::{
    Domain, DomainState, GetDomainRequest, ListResourcesRequest, Operation, OperationState,
    Resource, SetMetadataRequest, WaitOperationRequest,
};
use drover_proto::{IdempotentRequest, MESSAGE_BYTES_MAX, Method};
use drover_types::{Reason, TenantId};
use hyper::HeaderMap;
use hyper::http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::collections::Collection;
use super::error::{Error, Result, reason};
use super::input::{Key, check};
use super::resource::{Page, operation};
use crate::api::access::command::{ALLOWANCE_HEADERS, HEADER};
use crate::api::access::rights::is_read;
use crate::api::access::{Reservation, Share};
use crate::web::rest::PassthroughCodec;
use crate::web::{Gateway, forwarded_headers};

/// Longer than an election, and than a tenant's wait for its next change.
const RETRY_WAIT: Duration = Duration::from_secs(70);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The longest wait for another operation, such as a migration with its disks.
const BUSY_WAIT: Duration = Duration::from_secs(30 * 60);
/// A change is refused at most this often for the same operation's sake, because each attempt counts
/// against the tenant's rate limit.
const BUSY_TRIES_MAX: u32 = 8;
/// Each lookup is a call, and a token's default burst is 200.
pub(super) const LOOKUPS_MAX: usize = 100;

pub(super) struct Api {
    gateway: Gateway,
    headers: HeaderMap,
    /// The rate limit in the last change's response, or else in the last read's.
    allowance: Mutex<HeaderMap>,
    has_changed: AtomicBool,
    /// The caller's share of the memory for responses, known from the first call on.
    share: OnceLock<Share>,
    /// The memory for the parts of the response that are ready, and its size.
    reserved: Mutex<(Vec<Reservation>, usize)>,
}

/// An action's command and subject, and the server that must be idle for it.
#[derive(Clone, Copy, Default)]
pub(super) struct Command<'a> {
    pub name: &'a str,
    pub subject: &'a str,
    pub server: &'a str,
}

impl<'a> Command<'a> {
    pub(super) fn on(subject: &'a Resource, name: &'a str) -> Self {
        let server = if subject.name.starts_with("domains/") { &subject.name } else { "" };
        Self { name, subject: &subject.name, server }
    }
}

impl Api {
    pub(super) fn new(gateway: Gateway, headers: &HeaderMap) -> Result<Self> {
        let headers = forwarded_headers(Method::ListResources, headers).map_err(|_| {
            Error::new("unauthorized", "the header \"Authorization: Bearer TOKEN\" is missing")
        })?;
        Ok(Self {
            gateway,
            headers,
            allowance: Mutex::default(),
            has_changed: AtomicBool::default(),
            share: OnceLock::new(),
            reserved: Mutex::default(),
        })
    }

    /// Counts memory that the request keeps until its response has been sent.
    pub(super) fn reserve(&self, bytes: usize) -> Result<()> {
        let Some(share) = self.share.get() else { return Ok(()) };
        let reservation = match self.has_changed.load(Ordering::Relaxed) {
            true => share.reserve_anyway(bytes),
            false => share.reserve(bytes)?,
        };
        let mut reserved = self.reserved.lock();
        reserved.0.push(reservation);
        reserved.1 += bytes;
        Ok(())
    }

    /// The reservations for a response of this size, including those that were made for its parts.
    pub(super) fn reserve_response(&self, bytes: usize) -> Result<Vec<Reservation>> {
        let missing = bytes.saturating_sub(self.reserved.lock().1);
        self.reserve(missing)?;
        Ok(std::mem::take(&mut self.reserved.lock().0))
    }

    pub(super) fn into_allowance(self) -> HeaderMap {
        self.allowance.into_inner()
    }

    /// Returns the last message of the response.
    async fn call_once(
        &self,
        method: Method,
        command: &str,
        message: Bytes,
    ) -> std::result::Result<Bytes, Status> {
        let (mut call, mut headers) = (tonic::Request::new(message), self.headers.clone());
        headers.insert(HEADER, command.try_into().map_err(|_| Status::internal("bad command"))?);
        *call.metadata_mut() = MetadataMap::from_headers(headers);
        self.gateway.annotate(call.extensions_mut());
        let client = tonic::client::Grpc::new(self.gateway.api.clone());
        let path = PathAndQuery::from_static(method.path());
        let response = client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .server_streaming(call, path, PassthroughCodec)
            .await;
        if !is_read(method) || !self.has_changed.load(Ordering::Relaxed) {
            let metadata =
                response.as_ref().map_or_else(Status::metadata, tonic::Response::metadata);
            let mut allowance = self.allowance.lock();
            for name in ALLOWANCE_HEADERS {
                metadata.as_ref().get(name).map(|value| allowance.insert(name, value.clone()));
            }
        }
        let ((_, mut stream, extensions), mut last) = (response?.into_parts(), Bytes::new());
        extensions.get::<Share>().map(|share| self.share.get_or_init(|| share.clone()));
        while let Some(message) = stream.message().await? {
            last = message;
        }
        self.has_changed.fetch_or(!is_read(method), Ordering::Relaxed);
        Ok(last)
    }

    async fn call(
        &self,
        method: Method,
        command: &str,
        message: Bytes,
    ) -> std::result::Result<Bytes, Status> {
        let mut deadline = None;
        loop {
            let status = match self.call_once(method, command, message.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            // A client would repeat the whole request, including the change that was made.
            let must_go_on = self.has_changed.load(Ordering::Relaxed)
                && matches!(reason(&status), Some(Reason::RateLimited | Reason::TooManyStreams));
            let is_transient =
                matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled);
            let asked = status.get_details_retry_info().and_then(|info| info.retry_delay);
            let pause = asked.unwrap_or_default().max(RETRY_PAUSE);
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + RETRY_WAIT);
            if !(must_go_on || is_transient) || Instant::now() + pause > deadline {
                return Err(status);
            }
            sleep(pause).await;
        }
    }

    pub(super) async fn read<T: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<T> {
        decode(self.call(method, "", request.encode_to_vec().into()).await?)
    }

    /// Makes a change that is no action.
    pub(super) async fn change<T: Message + Default>(
        &self,
        request: impl IdempotentRequest,
    ) -> Result<T> {
        let (_, method, message) = prepare(request);
        decode(self.when_idle(Command::default(), method, message).await?)
    }

    /// Makes a change, and returns its operation.
    pub(super) async fn act(
        &self,
        command: Command<'_>,
        request: impl IdempotentRequest,
    ) -> Result<Resource> {
        Ok(self.act_encoded(command, prepare(request)).await?.0)
    }

    /// Like [`Api::act`], with the call's response.
    pub(super) async fn act_for<T: Message + Default>(
        &self,
        command: Command<'_>,
        request: impl IdempotentRequest,
    ) -> Result<(Resource, T)> {
        let (action, answer) = self.act_encoded(command, prepare(request)).await?;
        Ok((action, decode(answer)?))
    }

    /// Records an action whose subject is in the requested state already.
    pub(super) async fn confirm(&self, command: Command<'_>) -> Result<Resource> {
        self.act(command, SetMetadataRequest { name: command.subject.into(), ..Default::default() })
            .await
    }

    async fn act_encoded(
        &self,
        command: Command<'_>,
        (begun_by, method, message): (String, Method, Bytes),
    ) -> Result<(Resource, Bytes)> {
        let answer = Box::pin(self.when_idle(command, method, message)).await?;
        let mut page = self
            .page("operations", ListResourcesRequest { begun_by, ..Default::default() })
            .await?;
        let lost =
            || Error::new("server_error", "the change was made, but its action was not found");
        Ok((page.resources.pop().ok_or_else(lost)?, answer))
    }

    async fn when_idle(
        &self,
        command: Command<'_>,
        method: Method,
        message: Bytes,
    ) -> Result<Bytes> {
        let header = format!("{} {}", command.name, command.subject);
        let (deadline, mut tries) = (Instant::now() + BUSY_WAIT, 0);
        loop {
            let status = match self.call(method, header.trim(), message.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            let tries_max = match reason(&status) {
                Some(Reason::OperationRunning) => BUSY_TRIES_MAX,
                // A migration can outlast its operation, and may have ended just now.
                Some(Reason::WrongState) => 2,
                _ => return Err(status.into()),
            };
            // Only refusals that no visible operation explains count as tries.
            let has_waited = self.await_idle(command.server, deadline).await?;
            tries = if has_waited { 0 } else { tries + 1 };
            if tries >= tries_max || Instant::now() > deadline {
                return Err(status.into());
            }
            sleep(RETRY_PAUSE * tries * tries).await;
        }
    }

    /// Returns whether the server, whose name may be empty, was busy.
    async fn await_idle(&self, server: &str, deadline: Instant) -> Result<bool> {
        let mut was_busy = false;
        while !server.is_empty() && Instant::now() < deadline {
            let domain: Domain =
                self.read(Method::GetDomain, &GetDomainRequest { name: server.into() }).await?;
            match domain.operation.is_empty() {
                false => drop(self.await_end(&domain.operation, deadline).await?),
                true if domain.state() == DomainState::Migrating => sleep(RETRY_PAUSE).await,
                true => break,
            }
            was_busy = true;
        }
        Ok(was_busy)
    }

    async fn await_end(&self, name: &str, deadline: Instant) -> Result<Operation> {
        let timeout = Some(prost_types::Duration { seconds: 30, nanos: 0 });
        let request = WaitOperationRequest { name: name.to_owned(), timeout };
        loop {
            let operation: Operation = self.read(Method::WaitOperation, &request).await?;
            if operation.finish_time.is_some() || Instant::now() > deadline {
                return Ok(operation);
            }
        }
    }

    /// Waits a short time for an action, whatever its outcome.
    pub(super) async fn allow_time(&self, action: &Resource) {
        drop(self.await_end(&action.name, Instant::now()).await);
    }

    /// Waits for an action that the request's next step depends on.
    pub(super) async fn finish(&self, action: &Resource) -> Result<()> {
        let ended = self.await_end(&action.name, Instant::now() + BUSY_WAIT).await?;
        if ended.state() == OperationState::Succeeded {
            return Ok(());
        }
        let why = ended.error.map_or_else(|| "it is still running".into(), |error| error.reason);
        let message = format!(
            "action {} ({}) has not succeeded: {why}",
            action.number,
            operation(action).command
        );
        Err(Error::new("action_failed", &message))
    }

    /// One page of a collection of `drover.v1`.
    pub(super) async fn page(
        &self,
        collection: &str,
        filter: ListResourcesRequest,
    ) -> Result<Page> {
        let request = ListResourcesRequest {
            collection: collection.to_owned(),
            allow_short_page: true,
            ..filter
        };
        // This call has a type of its own, which keeps the futures of its many callers small.
        let answer =
            Box::pin(self.call(Method::ListResources, "", request.encode_to_vec().into())).await;
        decode(answer.map_err(|status| match status.get_details_bad_request() {
            Some(bad) if bad.field_violations.iter().any(|one| one.field == "tenant") => {
                Error::new("forbidden", "this API needs a tenant's token")
            }
            _ => status.into(),
        })?)
    }

    /// The id of the token's tenant.
    pub(super) async fn tenant(&self) -> Result<String> {
        let page = self.page("locations", ListResourcesRequest::default()).await?;
        Ok(TenantId::bare(&page.tenant).to_owned())
    }

    /// Looks up a resource under a path of this API. A text that is a number can be an id or a name.
    pub(super) async fn find(&self, path: &str, key: &Key) -> Result<Resource> {
        let (collection, text) = (Collection::at(path)?, key.to_string());
        check(!text.is_empty(), collection.singular, "this field is required")?;
        let number = text.parse().ok().filter(|number| *number != 0);
        let by_id = number.map(|number| ListResourcesRequest { number, ..Default::default() });
        let by_name = ListResourcesRequest { display_name: text, ..Default::default() };
        for filter in by_id.into_iter().chain(matches!(key, Key::Name(_)).then_some(by_name)) {
            let found = self.page(collection.source, filter).await?.resources;
            if let Some(found) = found.into_iter().find(collection.contains) {
                return Ok(found);
            }
        }
        Err(Error::missing(collection.singular, key))
    }

    pub(super) async fn find_all(&self, path: &str, keys: &[Key]) -> Result<Vec<Resource>> {
        check(
            keys.len() <= LOOKUPS_MAX,
            path,
            &format!("expected at most {LOOKUPS_MAX} in one request"),
        )?;
        let mut all = Vec::new();
        for key in keys {
            let found = self.find(path, key).await?;
            self.reserve(found.encoded_len())?;
            all.push(found);
        }
        Ok(all)
    }
}

/// Gives a request a new id, and encodes it.
fn prepare<R: IdempotentRequest>(mut request: R) -> (String, Method, Bytes) {
    let id = uuid::Uuid::new_v4().to_string();
    request.id_mut().clone_from(&id);
    (id, R::METHOD, request.encode_to_vec().into())
}

fn decode<T: Message + Default>(answer: Bytes) -> Result<T> {
    T::decode(answer)
        .map_err(|_| Error::new("server_error", "cannot read the controller's response"))
}
