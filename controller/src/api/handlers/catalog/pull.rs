//! Pulls an entry: the leader reads the published checksum, and a node downloads the image if no
//! version has that checksum.
//!
//! A pull writes nothing before its image is complete. One that a leader change interrupts is still
//! due, so the next leader's schedule repeats it.

use std::time::Duration;

use drover_proto::v1::{CatalogSource, ImportImageResponse, ImportImageSpec, PullImageResponse};
use drover_types::CatalogEntryId;
use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::published::{self, Checksum};
use crate::api::errors::Fault;
use crate::api::handlers::images::import::{Upload, targets};
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::workflows::storage::catalog;

/// The time limit of a pull, so that a slow server cannot hold up the other refreshes for ever.
const TIME_MAX: Duration = Duration::from_secs(6 * 60 * 60);

/// A pull that has passed the checks that need no download.
pub(in crate::api) struct Pull {
    id: CatalogEntryId,
    source: CatalogSource,
    /// The import, without its name, URL and checksum.
    spec: ImportImageSpec,
}

impl Service {
    pub(in crate::api) async fn plan_pull(
        &self,
        id: CatalogEntryId,
        node: String,
        pool: String,
    ) -> Result<Pull, Fault> {
        let spec = ImportImageSpec { name: id.name(), node, pool, ..ImportImageSpec::default() };
        let view = self.read().await?;
        let source = self.dry_run(|cx| {
            let source = catalog::source(cx, &view, &id)?;
            targets(cx, &spec, None).map(|_| source)
        });
        Ok(Pull { source: source.await?, id, spec })
    }

    /// Pulls the entry, records the outcome, and returns the last response.
    pub(in crate::api) async fn pull(
        &self,
        pull: &Pull,
        report: impl Fn(PullImageResponse),
    ) -> Result<PullImageResponse, Status> {
        let late = |_| Status::deadline_exceeded("the download did not finish within 6 hours");
        let end = timeout(TIME_MAX, self.import_if_new(pull, report)).await.map_err(late).flatten();
        let error = match &end {
            Ok(_) => self.prune(&pull.id).await.err().map(|fault| {
                format!("the image is current, but an old version cannot be deleted: {fault}")
            }),
            Err(status) => Some(status.message().to_owned()),
        };
        self.record_pull(&pull.id, &error.unwrap_or_default()).await;
        end
    }

    async fn import_if_new(
        &self,
        Pull { id, source, spec }: &Pull,
        report: impl Fn(PullImageResponse),
    ) -> Result<PullImageResponse, Status> {
        // Not UNAVAILABLE, which would send clients to another controller.
        let failed = |why: String| Status::from(catalog::pull_failed(id, why));
        let (url, checksum) = published::find(source).await.map_err(failed)?;
        let digits = checksum.to_string();
        if let Some(stored) = self.dry_run(|cx| Ok(catalog::pulled(cx.world, id, &digits))).await? {
            let image = Some(self.image(&stored).await?);
            return Ok(PullImageResponse {
                image,
                unchanged: true,
                ..PullImageResponse::default()
            });
        }
        let new = self.dry_run(|cx| Ok(catalog::next_version(cx, id, source, &digits))).await?;
        let mut spec =
            ImportImageSpec { name: new.id.name(), url: url.to_string(), ..spec.clone() };
        match checksum {
            Checksum::Sha256(_) => spec.sha256 = digits,
            Checksum::Sha512(_) => spec.sha512 = digits,
        }
        let import_failed = |status: Status| failed(status.message().to_owned());
        let import = self.start_import(Call::default(), new, spec, Upload::new(stream::empty()));
        let mut import = import.await.map_err(import_failed)?;
        while let Some(message) = import.next().await {
            let ImportImageResponse { bytes_done, bytes_total, image } =
                message.map_err(import_failed)?;
            let response = PullImageResponse { bytes_done, bytes_total, image, unchanged: false };
            if response.image.is_some() {
                return Ok(response);
            }
            report(response);
        }
        Err(failed("the import ended without an image".into()))
    }

    /// Deletes surplus versions, each in its own decision, because they may share their content. The
    /// next pull deletes what an error leaves.
    async fn prune(&self, id: &CatalogEntryId) -> Result<(), Fault> {
        let prune_one = || {
            self.decide(Instant::now() + CALL_WAIT, |cx, view| {
                let txn = catalog::prune_one(cx, view, id)?;
                let has_deleted = !txn.is_empty();
                Ok((txn, has_deleted))
            })
        };
        while prune_one().await?.1 {}
        Ok(())
    }

    pub(in crate::api) async fn record_pull(&self, id: &CatalogEntryId, error: &str) {
        let recorded = self.decide(Instant::now() + CALL_WAIT, |cx, view| {
            Ok((catalog::record_pull(cx, view, id, error)?, ()))
        });
        if let Err(error) = recorded.await {
            tracing::warn!(entry = %id, %error, "cannot record the outcome of a pull");
        }
    }
}
