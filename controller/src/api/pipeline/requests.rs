//! Idempotent calls. A retry with the same request id returns the original operation or response,
//! on any controller, and does not repeat the change.

use drover_proto::v1::Operation;
use drover_proto::{IdempotentRequest, Method};
use prost::Message;
use tokio::time::Instant;
use tonic::Request;

use super::present;
use super::service::{CALL_WAIT, Service};
use crate::api::access::caller;
use crate::api::access::tenancy::request_key;
use crate::api::errors::{Fault, invalid};
use crate::api::page::fnv1a;
use crate::model::{OperationRecord, RequestRecord};
use crate::store::{Txn, View};
use crate::workflows::{AcceptedOperation, Context, Refusal, timestamp};
use drover_types::{OperationId, Reason, is_request_id};

type Begin<'a> = dyn FnMut(&Context<'_>, &View) -> Result<AcceptedOperation, Refusal> + Send + 'a;

impl Service {
    /// Begins an operation, once for each request id.
    pub(in crate::api) async fn begin(
        &self,
        call: &Call,
        mut begin: impl FnMut(&Context<'_>) -> Result<AcceptedOperation, Refusal> + Send,
    ) -> Result<Operation, Fault> {
        self.begin_with_view(call, |cx, _| begin(cx)).await
    }

    /// Like [`Service::begin`], for decisions that read rows outside the world.
    pub(in crate::api) async fn begin_with_view(
        &self,
        call: &Call,
        mut begin: impl FnMut(&Context<'_>, &View) -> Result<AcceptedOperation, Refusal> + Send,
    ) -> Result<Operation, Fault> {
        self.begin_once(call, &mut begin).await
    }

    /// Not generic, so that it is compiled once.
    async fn begin_once(&self, call: &Call, begin: &mut Begin<'_>) -> Result<Operation, Fault> {
        let Call { request_id, digest } = call;
        let mut begun: Option<OperationId> = None;
        let deadline = Instant::now() + CALL_WAIT;
        let decided = self
            .decide(deadline, |cx, view| {
                // An earlier attempt may have committed even though its result was lost.
                let stored = begun.as_ref().and_then(|id| view.get::<OperationRecord>(id.as_str()));
                if let Some(stored) = stored {
                    return Ok((Txn::new(), stored.value));
                }
                if let Some(stored) = find_operation(view, request_id, digest)? {
                    return Ok((Txn::new(), stored));
                }
                self.check_history(cx.world, view)?;
                let AcceptedOperation { txn, operation } = begin(cx, view)?;
                // Only a new operation proves that an earlier attempt committed; one that already
                // existed does not.
                let is_new = view.get::<OperationRecord>(&operation.id).is_none();
                begun = is_new.then(|| operation.id());
                let row =
                    RequestRecord { operation: operation.id.clone(), ..RequestRecord::default() };
                Ok((remember(cx, txn, request_id, digest, row), operation))
            })
            .await;
        let (id, view) = match (decided, begun) {
            (Ok((_, operation)), _) => (operation.id(), self.store.view()),
            // The operation may have been committed anyway.
            (Err(Fault::Unknown), Some(id)) => (id, self.read().await?),
            (Err(fault), _) => return Err(fault),
        };
        let row = view.get::<OperationRecord>(id.as_str()).ok_or(Fault::Unknown)?;
        Ok(present::operation(&row, &view, &self.hub.observed()))
    }
}

/// The request id of a call, and a digest of the rest of its request. The default has no id.
#[derive(Clone, Default)]
pub(in crate::api) struct Call {
    request_id: String,
    digest: [u8; 16],
}

impl Call {
    /// Splits a request into its call and its other fields.
    pub(in crate::api) fn split<R: IdempotentRequest>(
        request: Request<R>,
    ) -> Result<(Self, R), Refusal> {
        let mut request = request.into_inner();
        Ok((Self::take(&mut request)?, request))
    }

    /// Takes the id out of a request. Passwords must have been replaced, because the digest is stored.
    pub(in crate::api) fn take<R: IdempotentRequest>(request: &mut R) -> Result<Self, Refusal> {
        Self::take_as(R::METHOD, request)
    }

    /// Like [`Call::take`], for a message that several methods use.
    pub(in crate::api) fn take_as(
        method: Method,
        request: &mut impl IdempotentRequest,
    ) -> Result<Self, Refusal> {
        let request_id = std::mem::take(request.id_mut());
        check(&request_id)?;
        if let Some(caller) = caller::current() {
            caller.took_request_id.get_or_init(|| ());
        }
        let request_id = request_key(&request_id);
        Ok(Self { digest: digest(method.name(), &request.encode_to_vec()), request_id })
    }

    /// Whether a call with this request id has already been executed.
    pub(in crate::api) fn is_done(&self, view: &View) -> Result<bool, Refusal> {
        Ok(find_request(view, &self.request_id, &self.digest)?.is_some())
    }
}

impl Service {
    /// Executes a call at most once per request id.
    pub(in crate::api) async fn once(
        &self,
        call: &Call,
        mut decide: impl FnMut(&Context<'_>) -> Result<Txn, Refusal> + Send,
    ) -> Result<(), Fault> {
        self.answer_once(call, |cx, _| Ok((decide(cx)?, ()))).await
    }

    /// Like `once`, and stores the response for retries.
    pub(in crate::api) async fn answer_once<T: Message + Default>(
        &self,
        call: &Call,
        mut decide: impl FnMut(&Context<'_>, &View) -> Result<(Txn, T), Refusal> + Send,
    ) -> Result<T, Fault> {
        let kept = |view: &View| -> Result<Option<T>, Refusal> {
            // The digest covers the method, so the stored response has this type.
            Ok(find_request(view, &call.request_id, &call.digest)?
                .map(|row| T::decode(row.answer).unwrap_or_default()))
        };
        let decided = self
            .decide(Instant::now() + CALL_WAIT, |cx, view| {
                if let Some(answer) = kept(view)? {
                    return Ok((Txn::new(), answer));
                }
                let (txn, answer) = decide(cx, view)?;
                if !call.request_id.is_empty() || txn.records::<OperationRecord>().next().is_some()
                {
                    self.check_history(cx.world, view)?;
                }
                let row = RequestRecord {
                    answer: answer.encode_to_vec().into(),
                    ..RequestRecord::default()
                };
                Ok((remember(cx, txn, &call.request_id, &call.digest, row), answer))
            })
            .await;
        match decided {
            // The change may have been committed anyway.
            Err(Fault::Unknown) => kept(&self.read().await?)?.ok_or(Fault::Unknown),
            decided => decided.map(|(_, answer)| answer),
        }
    }
}

/// Records the request in its transaction. `outcome` holds the operation id or the response.
fn remember(
    cx: &Context<'_>,
    txn: Txn,
    request_id: &str,
    digest: &[u8],
    outcome: RequestRecord,
) -> Txn {
    if request_id.is_empty() {
        return txn;
    }
    let row = RequestRecord {
        id: request_id.to_owned(),
        digest: digest.to_vec().into(),
        time: Some(timestamp(cx.now.wall_ms)),
        clock_ms: cx.clock_ms(),
        ..outcome
    };
    txn.absent::<RequestRecord>(request_id).put(&row)
}

/// Looks up a request id. Fails if the id was used for a different request.
fn find_request(
    view: &View,
    request_id: &str,
    digest: &[u8],
) -> Result<Option<RequestRecord>, Refusal> {
    if request_id.is_empty() {
        return Ok(None);
    }
    let Some(row) = view.get::<RequestRecord>(request_id) else { return Ok(None) };
    if row.value.digest != digest {
        let expected = "a new UUID (this one was used for another request)";
        let given = request_id.rsplit('/').next().unwrap_or_default();
        return Err(invalid("request_id", given, expected));
    }
    Ok(Some(row.value))
}

fn check(request_id: &str) -> Result<(), Refusal> {
    if request_id.is_empty() || is_request_id(&request_id.to_ascii_lowercase()) {
        return Ok(());
    }
    Err(invalid("request_id", request_id, "a UUID, or empty"))
}

/// The operation that an earlier request with this id has begun.
fn find_operation(
    view: &View,
    request_id: &str,
    digest: &[u8],
) -> Result<Option<OperationRecord>, Refusal> {
    let Some(row) = find_request(view, request_id, digest)? else { return Ok(None) };
    match view.get::<OperationRecord>(&row.operation) {
        Some(operation) => Ok(Some(operation.value)),
        None => Err(Refusal::precondition(
            row.operation_id().name(),
            Reason::RequestDone,
            format!(
                "request_id: the request was already accepted as operations/{}, which has \
                 finished and is no longer stored: check the resource instead",
                row.operation
            ),
        )),
    }
}

/// Distinguishes requests. Digests are stored, so the algorithm must never change.
fn digest(method: &str, request: &[u8]) -> [u8; 16] {
    fnv1a(method.bytes().chain([0]).chain(request.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::State;

    const ID: &str = "11111111-2222-4333-8444-555555555555";

    #[test]
    fn request_is_not_repeated_after_its_operation_expires() {
        let digest = digest("CreateDomain", b"web");
        let request = RequestRecord {
            id: ID.into(),
            digest: digest.to_vec().into(),
            operation: "op".into(),
            ..RequestRecord::default()
        };
        let operation = OperationRecord { id: "op".into(), ..OperationRecord::default() };
        let mut state = State::default();
        state.apply(1, &Txn::new().put(&request).put(&operation), |_, _| {});
        let view = View::from(state.clone());
        assert_eq!(find_operation(&view, ID, &digest).unwrap(), Some(operation));
        assert_eq!(find_operation(&view, "", &digest).unwrap(), None);

        state.apply(1, &Txn::new().delete::<OperationRecord>("op"), |_, _| {});
        let view = View::from(state);
        let refusal = find_operation(&view, ID, &digest).unwrap_err();
        std::assert_matches!(refusal, Refusal::Precondition { reason: Reason::RequestDone, .. });
        assert!(refusal.to_string().starts_with("request_id: "), "{refusal}");
        assert!(refusal.to_string().contains("operations/op"), "{refusal}");
        let other = find_operation(&view, ID, b"another request").unwrap_err();
        std::assert_matches!(other, Refusal::Invalid { .. });
    }
}
