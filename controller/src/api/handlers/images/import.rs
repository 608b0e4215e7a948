//! The leader relays an import to one node's agent, which writes the image to a pool. The image is
//! registered when the agent has finished.

use std::pin::Pin;
use std::task::{self, Poll};
use std::time::Duration;

use bytes::Bytes;
use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::v1::import_image_request::Message;
use drover_proto::v1::{
    Image, ImageFormat, ImportImageRequest, ImportImageResponse, ImportImageSpec, ImportSpace,
    NodeState,
};
use drover_types::StablePhrase::DiskTooLarge;
use drover_types::{ImageId, MIB, NodeId, Reason, TenantId, format_size, is_restored_disk};
use futures::stream::{self, BoxStream, Stream, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::new_access;
use crate::api::access::{Permit, caller, redact, tenant_images};
use crate::api::errors::Fault;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::model::{AgentFeature, ImageRecord};
use crate::scheduler::NodeView;
use crate::workflows::storage::image::{self, NewImage};
use crate::workflows::storage::space::{self, PoolSpace};
use crate::workflows::{Context, Refusal};

/// An import fails after this long without progress.
pub(in crate::api) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit of a tenant's import, which holds temporary space on its node.
const TENANT_TIME_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// The longest wait for the agent's last response after an import was cancelled.
pub(in crate::api) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Capacity of the relay's message queue.
const QUEUE: usize = 4;

/// The responses of an import.
pub(in crate::api) type Progress = BoxStream<'static, Result<ImportImageResponse, Status>>;

/// The messages of an upload. With the bare trait object, rustc cannot prove that a call's future is
/// `Send` (rust-lang/rust#102211).
pub(crate) struct Upload(BoxStream<'static, ImportImageRequest>);

impl Upload {
    pub(crate) fn new(messages: impl Stream<Item = ImportImageRequest> + Send + 'static) -> Self {
        Self(messages.boxed())
    }
}

impl Stream for Upload {
    type Item = ImportImageRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

/// An import in progress.
pub(super) struct Import {
    pub(super) call: Call,
    pub(super) new: NewImage,
    pub(super) node: NodeId,
    /// The size that the owner's quota allows, if the agent enforces it.
    pub(super) quota_left: Option<u64>,
    /// Held until the image is registered.
    pub(super) _permits: [Option<Permit>; 2],
    /// Dropping it ends the upload to the agent. `None` if the agent reads the source itself.
    pub(super) stop: Option<oneshot::Sender<()>>,
}

/// A place for an import.
pub(in crate::api) struct Target {
    node: NodeId,
    pool: String,
    /// The agent lacks [`AgentFeature::ImageFormats`].
    is_old: bool,
    space: Option<ImportSpace>,
}

impl Service {
    /// Serves a client's import.
    pub(super) async fn import(
        &self,
        spec: ImportImageSpec,
        file: Upload,
    ) -> Result<Progress, Status> {
        let (id, mut spec) = validate::import(spec)?;
        let access = new_access("spec.", spec.visibility, &spec.owner)?;
        let mut new = NewImage { access, details: spec.details.clone(), ..NewImage::new(id) };
        tenant_images::restrict("spec.", &mut new)?;
        tenant_images::restrict_import(&mut spec)?;
        let call = Call::take(&mut spec)?;
        if call.is_done(&self.read().await?)? {
            return self.finished_import(&new.id, spec.file_bytes).await;
        }
        self.start_import(call, new, spec, file).await
    }

    /// The response to a retry of an import that has succeeded.
    pub(super) async fn finished_import(
        &self,
        id: &ImageId,
        bytes: u64,
    ) -> Result<Progress, Status> {
        let image = Some(self.image(id).await?);
        let message = ImportImageResponse { bytes_done: bytes, bytes_total: bytes, image };
        Ok(stream::iter([Ok(message)]).boxed())
    }

    /// Starts a validated import. Dropping the result cancels it.
    pub(in crate::api) async fn start_import(
        &self,
        call: Call,
        new: NewImage,
        mut spec: ImportImageSpec,
        file: Upload,
    ) -> Result<Progress, Status> {
        let permit = self.stream_limits.import()?;
        // The quota also bounds an upload's file, which the node may have to store for a while.
        let quota_left = self.dry_run(|cx| new.check(cx, spec.file_bytes)).await?;
        if let Some(left) = quota_left {
            let asked = Some(spec.size_bytes_max).filter(|asked| *asked != 0);
            spec.size_bytes_max = asked.map_or(left, |asked| asked.min(left));
        }
        self.check_image_name(&new.id)?;
        let tenant = new.access.owner.clone().flatten().filter(|_| new.within_quota);
        let targets = self.dry_run(|cx| targets(cx, &spec, tenant.as_ref())).await?;
        let (Target { node, pool, is_old, space }, node_permit) = self.first_free(targets)?;

        let channel = self.connect_agent(node.as_str()).await?;
        let is_upload = spec.url.is_empty();
        let first = request(Message::Spec(ImportImageSpec { pool, space, ..spec }));
        let file = if is_old { Upload::new(file.flat_map(expand_zeros)) } else { file };
        let (stop, stopped) = oneshot::channel();
        let (stop, file) = match is_upload {
            true => (Some(stop), Upload::new(file.take_until(stopped))),
            false => (None, Upload::new(stream::empty())),
        };
        let inputs = stream::iter([first]).chain(file);
        let outputs = AgentServiceClient::new(channel).import_image(inputs).await;
        let outputs = outputs.map_err(|status| blame_quota(status, &new, quota_left))?.into_inner();
        let import = Import { call, new, node, quota_left, _permits: [permit, node_permit], stop };
        Ok(self.follow_import(import, outputs))
    }

    /// Refuses a name that is taken, also by an image that the caller cannot see. A tenant's names
    /// are in its own namespace, so this reveals nothing about other tenants.
    pub(super) fn check_image_name(&self, id: &ImageId) -> Result<(), Refusal> {
        match self.store.view().get::<ImageRecord>(id.as_str()) {
            Some(_) => Err(Refusal::AlreadyExists { name: id.name() }),
            None => Ok(()),
        }
    }

    /// The first target whose node accepts another import of the caller.
    fn first_free(&self, targets: Vec<Target>) -> Result<(Target, Option<Permit>), Status> {
        let mut refusal = Status::internal("the import has no target");
        for target in targets {
            match self.stream_limits.import_to(target.node.as_str()) {
                Ok(permit) => return Ok((target, permit)),
                Err(status) => refusal = status,
            }
        }
        Err(refusal)
    }

    /// Passes the agent's progress on, and writes the image's row when the agent has finished.
    pub(super) fn follow_import(
        &self,
        mut import: Import,
        outputs: Streaming<ImportImageResponse>,
    ) -> Progress {
        let (answers, receiver) = mpsc::channel(QUEUE);
        let service = self.clone();
        tokio::spawn(caller::with_caller(caller::current(), async move {
            let end = service.relay(&mut import, outputs, &answers).await;
            // The client may start its next import as soon as it has the result.
            drop(import);
            drop(answers.send(end).await);
        }));
        ReceiverStream::new(receiver).boxed()
    }

    /// Returns the last response. Dropping `outputs` cancels the import at the agent.
    async fn relay(
        &self,
        import: &mut Import,
        mut outputs: Streaming<ImportImageResponse>,
        answers: &mpsc::Sender<Result<ImportImageResponse, Status>>,
    ) -> Result<ImportImageResponse, Status> {
        let (node, begun) = (import.node.name(), Instant::now());
        let cause = loop {
            if import.new.within_quota && begun.elapsed() >= TENANT_TIME_MAX {
                break Status::deadline_exceeded("the import did not finish within 6 hours");
            }
            let message = tokio::select! {
                biased;
                message = timeout(IDLE_TIMEOUT, outputs.message()) => message,
                () = answers.closed() => break Status::cancelled("the client disconnected"),
            };
            let message = message.map_err(|_| {
                let seconds = IDLE_TIMEOUT.as_secs();
                Status::deadline_exceeded(format!(
                    "{node}: the import made no progress for {seconds} s"
                ))
            })?;
            let message =
                message.map_err(|status| blame_quota(status, &import.new, import.quota_left))?;
            let message = message.ok_or_else(|| {
                Status::aborted(format!("{node} ended the import without an image"))
            })?;
            if let Some(image) = &message.image {
                let image = Some(self.register(import, image).await?);
                return Ok(ImportImageResponse { image, ..message });
            }
            // Progress is dropped for a client that does not read it. Waiting would leave a finished
            // image unregistered, outside any quota.
            drop(answers.try_send(Ok(message)));
        };
        let is_upload = import.stop.take().is_some();
        match timeout(DRAIN_TIMEOUT, drain(outputs, is_upload)).await {
            Ok(Some(image)) => self.discard_import(import, &image.digest).await,
            Ok(None) => {}
            Err(_) => tracing::warn!(node = %import.node, "a cancelled import did not end in time"),
        }
        Err(cause)
    }

    async fn register(&self, import: &Import, imported: &Image) -> Result<Image, Fault> {
        let Import { call, new, node, .. } = import;
        let registered = self.once(call, |cx| image::register(cx, new, node, imported)).await;
        let is_garbage = match &registered {
            Ok(()) | Err(Fault::Unknown) => false,
            // A new removal would block the retry again, but a tenant must not leave data behind.
            Err(Fault::Refused(Refusal::Precondition {
                reason: Reason::ImageBeingRemoved,
                ..
            })) => new.within_quota,
            Err(_) => true,
        };
        if is_garbage {
            self.discard_import(import, &imported.digest).await;
        }
        registered?;
        let mut image = self.image(&new.id).await?;
        // The row follows the nodes' reports, and this node's report may lack the new copy so far.
        if !image.nodes.contains(&node.name()) {
            image.nodes.push(node.name());
            image.nodes.sort();
        }
        Ok(redact::image(image))
    }

    /// Removes the data of an import that gets no row.
    async fn discard_import(&self, import: &Import, digest: &str) {
        let Import { new, node, .. } = import;
        let is_free = self.check_image_name(&new.id).is_ok();
        let discarded = self.decide(Instant::now() + CALL_WAIT, |cx, _| {
            let txn = image::discard(cx, node, digest);
            // If a registration is still being committed, its image must keep the data.
            match is_free && !txn.is_empty() {
                true => Ok((txn.absent::<ImageRecord>(new.id.as_str()), ())),
                false => Ok((txn, ())),
            }
        });
        if let Err(error) = discarded.await {
            tracing::warn!(%node, digest, %error, "cannot remove an unregistered image");
        }
    }
}

/// Reads the responses of a cancelled import, and returns the image if the agent still published it.
///
/// An upload whose input has ended fails or finishes by itself. Other imports end only when `outputs`
/// is dropped, which leaves nothing behind while the agent is still reading its source.
pub(in crate::api) async fn drain(
    mut outputs: Streaming<ImportImageResponse>,
    is_upload: bool,
) -> Option<Image> {
    loop {
        let message = outputs.message().await.ok()??;
        let is_reading = message.bytes_done < message.bytes_total;
        if message.image.is_some() || (is_reading && !is_upload) {
            return message.image;
        }
    }
}

/// Explains the agent's refusal to a tenant, if its quota or the space has set the limit.
fn blame_quota(status: Status, new: &NewImage, quota_left: Option<u64>) -> Status {
    let (Some(left), Some(Some(owner))) = (quota_left, &new.access.owner) else { return status };
    if status.code() == Code::ResourceExhausted {
        // The agent's text names the pool and its usage.
        let message = status.message().to_owned();
        let for_tenants = "there is not enough storage for the image: delete a snapshot or an image, \
                           or try again later";
        let refusal = Refusal::precondition(new.id.name(), Reason::NoRoom, message);
        return refusal.for_tenants(for_tenants.into()).into();
    }
    if !status.message().contains(&format!("{DiskTooLarge} {left} ")) {
        return status;
    }
    let subject = owner.name();
    let message = format!(
        "quota.image_bytes of {subject} has {} left, and the image's disk is larger",
        format_size(left)
    );
    Refusal::Quota { subject, message }.into()
}

fn request(message: Message) -> ImportImageRequest {
    ImportImageRequest { message: Some(message) }
}

/// Replaces a run of zeros with data messages, which are made only as the agent reads them.
fn expand_zeros(given: ImportImageRequest) -> Upload {
    let Some(Message::Zeros(count)) = given.message else {
        return Upload::new(stream::iter([given]));
    };
    let zeros = Bytes::from(vec![0; count.min(MIB) as usize]);
    let lengths =
        (0..count.div_ceil(MIB)).map(move |index| (count - index * MIB).min(MIB) as usize);
    Upload::new(stream::iter(
        lengths.map(move |length| request(Message::Data(zeros.slice(..length)))),
    ))
}

/// The feature of an import that an older agent would refuse or ignore, if any.
fn newer_feature(spec: &ImportImageSpec) -> Option<&'static str> {
    let features = [
        (spec.format() == ImageFormat::Unspecified, "detect an image's format"),
        (!spec.member.is_empty(), "import from an archive"),
        (spec.size_bytes_max != 0, "limit an image's size"),
        (spec.public_url_only, "restrict a download to public addresses"),
    ];
    features.into_iter().find_map(|(is_used, feature)| is_used.then_some(feature))
}

/// The places for an import, at least one: the requested node, or all suitable nodes with the most
/// free space first. `tenant` is set if its share of the pools applies.
pub(in crate::api) fn targets(
    cx: &Context<'_>,
    spec: &ImportImageSpec,
    tenant: Option<&TenantId>,
) -> Result<Vec<Target>, Refusal> {
    let only = validate::maybe_node("spec.node", &spec.node)?;
    let view = cx.cluster_view();
    // The disk of a restore is deleted as soon as it has been installed.
    let is_temporary = ImageId::from_name(&spec.name).is_ok_and(|id| is_restored_disk(&id));
    let target = |(id, node): (&NodeId, &NodeView)| {
        let pool = node.pool_id(&spec.pool)?;
        node.pools.get(&pool).filter(|pool| node.ready && pool.closed.is_none())?;
        let is_old = !cx.world.supports(id.as_str(), AgentFeature::ImageFormats);
        let space = PoolSpace::of(cx, id.as_str(), &pool)?.for_import(tenant.map(TenantId::as_str));
        let free = space.tenant_bytes.unwrap_or(space.pool_bytes);
        let space = (!is_temporary).then_some(space);
        Some((free, Target { node: id.clone(), pool, is_old, space }))
    };
    let candidates = view.nodes.iter().filter(|(id, _)| only.as_ref().is_none_or(|o| o == *id));
    let mut found: Vec<_> = candidates.filter_map(target).collect();
    found.sort_by_key(|(free, _)| *free);
    let refuse = |reason, message| Refusal::precondition(spec.name.clone(), reason, message);
    if let Some((0, Target { space: Some(best), .. })) = found.last() {
        let message = "the pools for the image are fully allocated: see vpsctl pool list";
        return Err(match tenant.filter(|_| best.pool_bytes > 0) {
            Some(tenant) => space::share_is_used(tenant.as_str(), "the image"),
            None => refuse(Reason::NoPool, message.into()),
        });
    }
    let mut targets: Vec<_> = found.into_iter().rev().map(|(_, target)| target).collect();
    if let (Some(feature), Some(best)) = (newer_feature(spec), targets.first()) {
        let message = format!("the agent of {} cannot {feature}: upgrade it", best.node.name());
        targets.retain(|target| !target.is_old);
        if targets.is_empty() {
            return Err(refuse(Reason::AgentTooOld, message));
        }
    }
    if !targets.is_empty() {
        return Ok(targets);
    }
    let Some(only) = only else {
        let message = "no READY node has a pool that accepts images: see vpsctl pool list";
        return Err(refuse(Reason::NoPool, message.into()));
    };
    let row = cx.world.nodes.get(&only).ok_or_else(|| Refusal::NotFound { name: only.name() })?;
    let why = match row.value.state() {
        NodeState::Ready => "has no such pool, or the pool is unavailable",
        _ => "is unreachable",
    };
    Err(Refusal::precondition(
        only.name(),
        Reason::NoPool,
        format!("{} {why}: see vpsctl pool list", only.name()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_from_the_quota_becomes_a_quota_refusal() {
        let mut new = NewImage::new(ImageId::trusted("acme--os"));
        new.access.owner = Some(Some(TenantId::trusted("acme")));
        let refusal = |left| {
            let text = "size_bytes_max: the disk is larger than 25165824 bytes; accepted: less";
            blame_quota(Status::invalid_argument(text), &new, left)
        };
        let status = refusal(Some(24 * MIB));
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("tenants/acme has 24 MiB left"), "{status:?}");
        for left in [None, Some(48 * MIB)] {
            assert_eq!(refusal(left).code(), Code::InvalidArgument);
        }
    }
}
