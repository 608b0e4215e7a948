//! Commits or previews an `UpdateDomain` call, and reports the backups that it lets expire.

use drover_proto::v1::Domain;
use drover_types::DomainId;

use crate::api::errors::Fault;
use crate::api::pipeline::decisions::preview;
use crate::api::pipeline::present;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::model::DomainRecord;
use crate::store::{Txn, Versioned};
use crate::workflows::backup::expiry;
use crate::workflows::{Context, Refusal};

impl Service {
    /// Commits the update, and returns the domain.
    pub(super) async fn commit_update(
        &self,
        call: &Call,
        id: &DomainId,
        update: impl Fn(&Context<'_>) -> Result<Txn, Refusal> + Sync,
    ) -> Result<Domain, Fault> {
        let count = self.answer_once(call, |cx, _| Ok(expiry::announce(cx, update(cx)?))).await?;
        self.updated(id, None, count)
    }

    /// Returns the domain as the update would leave it.
    pub(super) async fn preview_update(
        &self,
        id: &DomainId,
        update: impl Fn(&Context<'_>) -> Result<Txn, Refusal> + Sync,
    ) -> Result<Domain, Fault> {
        let preview = self.dry_run(|cx| {
            let (txn, count) = expiry::announce(cx, update(cx)?);
            let txn = preview(cx, txn)?;
            let changed = txn.records::<DomainRecord>().find(|domain| domain.id == id.as_str());
            Ok((changed, count))
        });
        let (changed, count) = preview.await?;
        self.updated(id, changed, count)
    }

    fn updated(
        &self,
        id: &DomainId,
        changed: Option<DomainRecord>,
        expiring_backups: u32,
    ) -> Result<Domain, Fault> {
        let row = self.store.view().get::<DomainRecord>(id.as_str());
        let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        let row = Versioned { value: changed.unwrap_or(row.value), ..row };
        let cluster = self.hub.cluster_snapshot(&self.store)?;
        let domain = present::domain(&row, &cluster.world, &cluster.observed);
        Ok(Domain { expiring_backups: Some(expiring_backups), ..domain })
    }
}
