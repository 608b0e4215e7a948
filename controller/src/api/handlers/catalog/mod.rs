//! Handlers of `drover.v1.CatalogService`.
//!
//! - `pull`: imports a new version, on request or by the schedule
//! - `published`: finds the current file and its checksum on the publisher's server
//!
//! Only administrators define entries, because the leader connects to their URLs.

mod published;
mod pull;

use drover_proto::v1::catalog_service_server::CatalogService;
use drover_proto::v1::{
    CatalogEntry, CatalogSettings, DeleteCatalogEntryRequest, DeleteCatalogEntryResponse,
    ListCatalogRequest, ListCatalogResponse, PullImageRequest, PullImageResponse,
    SetCatalogEntryRequest, UpdateCatalogSettingsRequest,
};
use drover_types::PoolId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::api::access::caller;
use crate::api::errors::invalid;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::session::ClusterSnapshot;
use crate::workflows::storage::catalog;

/// The paths that UpdateCatalogSettings accepts.
const PATHS: [&str; 3] = ["mirror", "refresh_interval", "keep_versions"];
/// Capacity of the queue of progress messages.
const QUEUE: usize = 4;

#[tonic::async_trait]
impl CatalogService for Service {
    type PullImageStream = ReceiverStream<Result<PullImageResponse, Status>>;

    async fn list_catalog(
        &self,
        _: Request<ListCatalogRequest>,
    ) -> Result<Response<ListCatalogResponse>, Status> {
        let ClusterSnapshot { world, view, .. } = self.cluster_snapshot().await?;
        let entries = catalog::ids(&view).into_iter().map(|id| catalog::entry(&world, &view, &id));
        Ok(Response::new(ListCatalogResponse {
            entries: entries.collect::<Result<_, _>>()?,
            settings: Some(catalog::settings(&view)),
        }))
    }

    async fn pull_image(
        &self,
        request: Request<PullImageRequest>,
    ) -> Result<Response<Self::PullImageStream>, Status> {
        let request = request.into_inner();
        let id = validate::catalog_entry_id("name", &request.name)?;
        validate::maybe_node("node", &request.node)?;
        if !request.pool.is_empty() {
            PoolId::parse(&request.pool).map_err(validate::at("pool"))?;
        }
        let permit = self.stream_limits.pull(id.as_str())?;
        let plan = self.plan_pull(id, request.node, request.pool).await?;
        let (answers, receiver) = mpsc::channel(QUEUE);
        let service = self.clone();
        tokio::spawn(caller::with_caller(caller::current(), async move {
            let report = |progress| drop(answers.try_send(Ok(progress)));
            let end = tokio::select! {
                end = service.pull(&plan, report) => end,
                () = answers.closed() => return,
            };
            drop(permit);
            drop(answers.send(end).await);
        }));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn set_catalog_entry(
        &self,
        request: Request<SetCatalogEntryRequest>,
    ) -> Result<Response<CatalogEntry>, Status> {
        let (call, request) = Call::split(request)?;
        let (id, source) = validate::catalog_entry(request.entry.unwrap_or_default())?;
        self.answer_once(&call, |cx, view| Ok((catalog::set_entry(cx, view, &id, &source)?, ())))
            .await?;
        let ClusterSnapshot { world, view, .. } = self.cluster_snapshot().await?;
        Ok(Response::new(catalog::entry(&world, &view, &id)?))
    }

    async fn delete_catalog_entry(
        &self,
        request: Request<DeleteCatalogEntryRequest>,
    ) -> Result<Response<DeleteCatalogEntryResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::catalog_entry_id("name", &request.name)?;
        self.answer_once(&call, |cx, view| Ok((catalog::delete_entry(cx, view, &id)?, ()))).await?;
        Ok(Response::new(DeleteCatalogEntryResponse {}))
    }

    async fn update_catalog_settings(
        &self,
        request: Request<UpdateCatalogSettingsRequest>,
    ) -> Result<Response<CatalogSettings>, Status> {
        let (call, request) = Call::split(request)?;
        let given = validate::catalog_settings(request.settings.unwrap_or_default())?;
        let paths = request.update_mask.unwrap_or_default().paths;
        if paths.is_empty() || paths.iter().any(|path| !PATHS.contains(&path.as_str())) {
            let accepted = format!("any of {}", PATHS.join(", "));
            return Err(invalid("update_mask", &paths.join(","), &accepted).into());
        }
        let change = |stored: &mut CatalogSettings| {
            for path in &paths {
                match path.as_str() {
                    "mirror" => stored.mirror.clone_from(&given.mirror),
                    "refresh_interval" => stored.refresh_interval = given.refresh_interval,
                    _ => stored.keep_versions = given.keep_versions,
                }
            }
        };
        self.answer_once(&call, |cx, view| Ok((catalog::update_settings(cx, view, change), ())))
            .await?;
        Ok(Response::new(catalog::settings(&self.read().await?)))
    }
}
