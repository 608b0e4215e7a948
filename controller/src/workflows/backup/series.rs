//! A domain's series row, which holds its key and serializes all uses of its backups.

use bytes::Bytes;
use drover_proto::v1::Contract;
use sha2::{Digest, Sha256};

use crate::model::{BackupContent, BackupRecord, BackupSeriesRecord, World};
use crate::store::{Txn, Versioned};
use crate::workflows::base::context::Context;
use crate::workflows::billing::contract::restrictions;
use crate::workflows::domain::changes::DomainUpdate;

/// The series of a backup's domain, which is created with a new key if there is none.
pub(super) fn of(cx: &Context<'_>, content: &BackupContent) -> BackupSeriesRecord {
    match cx.world.backups.series.get(&content.domain_uid) {
        Some(row) => row.value.clone(),
        None => BackupSeriesRecord {
            id: content.domain_uid.clone(),
            domain: content.domain.clone(),
            key: new_key(cx),
            ..BackupSeriesRecord::default()
        },
    }
}

fn new_key(cx: &Context<'_>) -> Bytes {
    // A token has 244 random bits.
    Sha256::digest(cx.ids.token()).to_vec().into()
}

/// Like [`of`], with the key for a new backup in this target. Each master key gets a domain key of its
/// own, so that a replaced master key opens no later backup.
pub(super) fn for_target(
    cx: &Context<'_>,
    content: &BackupContent,
    target: &str,
    earlier: &[Versioned<BackupRecord>],
) -> BackupSeriesRecord {
    let targets = &cx.world.backups.targets;
    let master = |id: &str| Some(&targets.get(id)?.value.target.as_ref()?.master_public_key);
    let (mut series, own) = (of(cx, content), master(target).cloned().unwrap_or_default());
    // Releases up to 0.4.0 used one key in all targets.
    let mut users = earlier.iter().filter(|row| row.value.key == series.key).peekable();
    let is_own = users.peek().is_some() && users.all(|row| master(&row.value.target) == Some(&own));
    let kept = series.keys.get(&own).or_else(|| is_own.then_some(&series.key));
    series.key = kept.cloned().unwrap_or_else(|| new_key(cx));
    series.keys.retain(|key, _| targets.keys().any(|id| master(id) == Some(key)));
    series.keys.insert(own, series.key.clone());
    series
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

/// The [`restrictions`] that a backup's domain has now, or had when it was deleted. Those of a later
/// owner do not count.
pub(super) fn last_restrictions(world: &World, content: &BackupContent) -> Contract {
    let series = world.backups.series.get(&content.domain_uid);
    let (contract, transfer_clock_ms) =
        match (world.same_domain(&content.domain, &content.domain_uid), series) {
            (Some(row), _) => (row.value.contract.as_deref(), row.value.transfer_clock_ms),
            (None, Some(row)) => (row.value.restrictions.as_ref(), row.value.transfer_clock_ms),
            (None, None) => (None, 0),
        };
    restrictions(contract.filter(|_| transfer_clock_ms == content.transfer_clock_ms))
}

/// Records the deletion of a domain, from which its backups expire. A missing domain alone never
/// deletes a backup.
pub(crate) fn note_deletion(update: &mut DomainUpdate<'_>) {
    let cx = update.cx;
    let row = cx.world.backups.series.get(&update.domain.uid);
    if let Some(row) = row.filter(|_| update.is_removed()) {
        let deleted_clock_ms = cx.clock_ms().max(1);
        let mut series = BackupSeriesRecord { deleted_clock_ms, ..row.value.clone() };
        let last = restrictions(update.domain.contract.as_deref());
        series.restrictions = (last != Contract::default()).then_some(last);
        series.transfer_clock_ms = update.domain.transfer_clock_ms;
        update.write(|txn| write(&cx, txn, &series));
    }
}
