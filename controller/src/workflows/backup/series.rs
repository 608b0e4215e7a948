//! A domain's series row, which holds its key and serializes all uses of its backups.

use sha2::{Digest, Sha256};

use crate::model::{BackupContent, BackupSeriesRecord};
use crate::store::Txn;
use crate::workflows::base::context::Context;
use crate::workflows::domain::changes::DomainUpdate;

/// The series of a backup's domain, which is created with a new key if there is none.
pub(super) fn of(cx: &Context<'_>, content: &BackupContent) -> BackupSeriesRecord {
    match cx.world.backups.series.get(&content.domain_uid) {
        Some(row) => row.value.clone(),
        None => BackupSeriesRecord {
            id: content.domain_uid.clone(),
            domain: content.domain.clone(),
            // A token has 244 random bits.
            key: Sha256::digest(cx.ids.token()).to_vec().into(),
            ..BackupSeriesRecord::default()
        },
    }
}

/// Writes the series, so that only one of two concurrent decisions about its backups commits.
pub(super) fn write(cx: &Context<'_>, txn: Txn, series: &BackupSeriesRecord) -> Txn {
    match cx.world.backups.series.get(&series.id) {
        Some(row) => txn.unchanged(row).put(series),
        None => txn.absent::<BackupSeriesRecord>(series.id.clone()).put(series),
    }
}

/// Writes a backup's series unchanged.
pub(super) fn touch(cx: &Context<'_>, txn: Txn, content: &BackupContent) -> Txn {
    write(cx, txn, &of(cx, content))
}

/// Records the deletion of a domain, from which its backups expire. A missing domain alone never
/// deletes a backup.
pub(crate) fn note_deletion(update: &mut DomainUpdate<'_>) {
    let cx = update.cx;
    let row = cx.world.backups.series.get(&update.domain.uid);
    if let Some(row) = row.filter(|_| update.is_removed()) {
        let deleted_clock_ms = cx.clock_ms().max(1);
        let series = BackupSeriesRecord { deleted_clock_ms, ..row.value.clone() };
        update.write(|txn| write(&cx, txn, &series));
    }
}
