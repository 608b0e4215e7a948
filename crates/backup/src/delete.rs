//! Deleting a backup without locks.
//!
//! A running backup refers only to its own packs and to those of its base, whose manifest exists. A
//! pack of an ended backup that no manifest names is therefore never needed again, and even a long
//! delayed request to delete it is harmless.

use std::collections::{BTreeSet, HashSet};

use futures::{StreamExt, TryStreamExt, stream};
use uuid::Uuid;

use crate::domain::{MANIFESTS, PACKS, TOMBSTONES};
use crate::manifest::{SealedManifest, Section};
use crate::{DomainBackups, Error, ErrorKind, Result};

const DELETIONS_MAX: usize = 8;
/// A listing is repeated if another backup of the domain is completed or deleted meanwhile.
const LISTINGS_MAX: usize = 20;

impl DomainBackups {
    /// Deletes a completed or failed backup, and returns the bytes of the packs that it freed.
    ///
    /// Repeat the call until it succeeds. The backup must neither be running nor be the base of a
    /// running backup.
    pub async fn delete(&self, id: Uuid) -> Result<u64> {
        self.target.require_writable().await?;
        let inherited = self.retire_manifest(id).await?;
        let own = format!("{id}.");
        let mut packs = self.objects(PACKS).await?;
        packs.retain(|(name, _)| name.starts_with(&own) || inherited.contains(name));
        if !packs.is_empty() {
            let kept = |error: Error| error.about(format_args!("the data of backup {id} was kept"));
            let needed = self.needed_packs().await.map_err(kept)?;
            packs.retain(|(name, _)| !needed.contains(name));
        }
        let freed = packs.iter().map(|(_, size)| size).sum();
        self.delete_objects(PACKS, packs).await?;
        // The tombstone, and files that a crash left half-written.
        for folder in [MANIFESTS, TOMBSTONES] {
            let mut objects = self.objects(folder).await?;
            objects.retain(|(name, _)| name.starts_with(&own));
            self.delete_objects(folder, objects).await?;
        }
        self.store().delete(&self.object(TOMBSTONES, id)).await?;
        Ok(freed)
    }

    /// Replaces the manifest with a tombstone, and returns the packs that it names.
    async fn retire_manifest(&self, id: Uuid) -> Result<HashSet<String>> {
        let mut copy =
            undamaged(self.read_manifest(MANIFESTS, id, Section::Packs).await)?.flatten();
        if let Some(manifest) = &copy {
            let data = manifest.data.clone().into();
            match self.store().put(&self.object(TOMBSTONES, id), vec![data]).await {
                // Deletion must work on a full target. If it is then interrupted, packs of earlier
                // backups may remain.
                Err(error) if error.kind() == ErrorKind::Full => {}
                other => other?,
            }
        } else {
            copy = undamaged(self.read_manifest(TOMBSTONES, id, Section::Packs).await)?.flatten();
        }
        self.store().delete(&self.object(MANIFESTS, id)).await?;
        let packs = undamaged(copy.map_or(Ok(Vec::new()), SealedManifest::into_packs))?;
        Ok(packs.iter().flatten().map(|pack| pack.id.to_string()).collect())
    }

    /// The packs that any manifest names.
    ///
    /// A listed backup may be deleted before it is read, after a new backup inherited its packs. The
    /// result therefore counts only once a listing shows nothing but manifests that were read.
    async fn needed_packs(&self) -> Result<HashSet<String>> {
        let mut needed = HashSet::new();
        let mut read = BTreeSet::new();
        let mut listed = self.manifest_ids().await?;
        for _ in 0..LISTINGS_MAX {
            for id in &listed - &read {
                let manifest = self.read_manifest(MANIFESTS, id, Section::Packs).await;
                let packs = manifest.and_then(|it| it.map(SealedManifest::into_packs).transpose());
                if let Some(packs) = packs.map_err(|error| error.in_manifest(id))? {
                    needed.extend(packs.iter().map(|pack| pack.id.to_string()));
                    read.insert(id);
                }
            }
            // A listing is not atomic: it can miss both a new backup and its deleted base.
            let again = self.manifest_ids().await?;
            if again == listed && listed.is_subset(&read) {
                return Ok(needed);
            }
            listed = again;
        }
        let problem = "the list of backups keeps changing, or names missing objects: try again";
        Err(Error::new(ErrorKind::Unreachable, problem))
    }

    async fn delete_objects(&self, folder: &str, objects: Vec<(String, u64)>) -> Result<()> {
        let delete =
            |(name, _)| async move { self.store().delete(&self.object(folder, name)).await };
        stream::iter(objects).map(delete).buffer_unordered(DELETIONS_MAX).try_collect().await
    }
}

/// A backup with a damaged manifest can still be deleted, but only its own packs are then known.
fn undamaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::Damaged => Ok(None),
        other => other.map(Some),
    }
}
