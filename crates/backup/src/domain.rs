//! One domain's prefix in a target: the names of its objects, and reading its manifests.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use uuid::Uuid;

use crate::error::optional;
use crate::manifest::{Manifest, SealedManifest, Section};
use crate::pack::{Pack, PackId};
use crate::seal::ObjectKey;
use crate::store::{SMALL_OBJECT, Store};
use crate::{BackupInfo, DomainKey, Error, ErrorKind, Result, Target};

pub(crate) const KEY: &str = "key";
pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const TOMBSTONES: &str = "tombstones";
pub(crate) const PACKS: &str = "packs";
/// The first request for a manifest usually covers its summary and its packs.
const FIRST_READ_BYTES: u64 = 64 << 10;

/// The backups of one domain under one key.
#[derive(Debug, Clone)]
pub struct DomainBackups {
    pub(crate) target: Target,
    pub(crate) key: DomainKey,
    uid: Uuid,
    prefix: Arc<str>,
}

/// A domain's backups.
#[derive(Debug, Default)]
pub struct Listing {
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// Damaged manifests.
    pub unreadable: Vec<Error>,
}

/// The sizes of the packs that exist, by name.
pub(crate) struct PackListing(HashMap<String, u64>);

impl PackListing {
    pub(crate) fn is_complete(&self, pack: &Pack) -> bool {
        self.0.get(&pack.id.to_string()) == Some(&pack.size.into())
    }
}

impl DomainBackups {
    pub(crate) fn new(target: Target, uid: Uuid, key: DomainKey) -> Self {
        let prefix = format!("domains/{uid}/{}", key.fingerprint()).into();
        Self { target, key, uid, prefix }
    }

    /// The summary of one backup.
    pub async fn info(&self, id: Uuid) -> Result<BackupInfo> {
        self.require_manifest(id, Section::Summary).await?.into_info()
    }

    /// Lists the completed backups.
    pub async fn list(&self) -> Result<Listing> {
        let mut listing = Listing::default();
        for id in self.manifest_ids().await? {
            match self.info(id).await {
                Ok(info) => listing.backups.push(info),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) if error.kind() == ErrorKind::Damaged => listing.unreadable.push(error),
                Err(error) => return Err(error),
            }
        }
        listing.backups.sort_by_key(|info| info.time);
        Ok(listing)
    }

    pub(crate) fn store(&self) -> &dyn Store {
        &*self.target.store
    }

    pub(crate) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.prefix)
    }

    pub(crate) fn object(&self, folder: &str, name: impl std::fmt::Display) -> String {
        format!("{}/{folder}/{name}", self.prefix)
    }

    /// Writes the wrapped key. Only the master secret could check the stored copy, so every backup
    /// and every verification replaces it.
    pub(crate) async fn write_key(&self) -> Result<()> {
        let name = self.path(KEY);
        let wrapped = self.target.master.wrap(&name, self.key.as_bytes())?;
        self.store().put(&name, vec![wrapped.into()]).await
    }

    pub(crate) fn pack_key(&self, id: PackId) -> ObjectKey {
        ObjectKey::derive(self.key.as_bytes(), &self.object(PACKS, id), &[])
    }

    pub(crate) async fn objects(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        Ok(self.store().list(&self.path(folder)).await?.objects)
    }

    pub(crate) async fn list_packs(&self) -> Result<PackListing> {
        Ok(PackListing(self.objects(PACKS).await?.into_iter().collect()))
    }

    pub(crate) async fn manifest_ids(&self) -> Result<BTreeSet<Uuid>> {
        let objects = self.objects(MANIFESTS).await?;
        Ok(objects.iter().filter_map(|(name, _)| name.parse().ok()).collect())
    }

    pub(crate) async fn load(&self, id: Uuid) -> Result<Manifest> {
        self.require_manifest(id, Section::Blocks).await?.into_manifest()
    }

    /// Reads a manifest or its tombstone up to the end of `section`.
    pub(crate) async fn read_manifest(
        &self,
        folder: &str,
        id: Uuid,
        section: Section,
    ) -> Result<Option<SealedManifest>> {
        let name = self.object(folder, id);
        let first = optional(self.store().get(&name, 0..FIRST_READ_BYTES).await)?;
        let Some(first) = first else { return Ok(None) };
        let mut manifest = SealedManifest::new(&self.key, self.object(MANIFESTS, id), first)?;
        let missing = manifest.missing(section);
        if !missing.is_empty() {
            let Some(rest) = optional(self.store().get(&name, missing).await)? else {
                return Ok(None);
            };
            manifest.data.extend(rest);
        }
        Ok(Some(manifest))
    }

    async fn require_manifest(&self, id: Uuid, section: Section) -> Result<SealedManifest> {
        if let Some(manifest) = self.read_manifest(MANIFESTS, id, section).await? {
            return Ok(manifest);
        }
        // Another key means another prefix, so a wrong key first looks like a missing backup.
        let domain = format!("domains/{}", self.uid);
        let mut fingerprints = match self.store().list(&domain).await {
            // The credentials of nodes must not reveal other prefixes.
            Err(error) if error.kind() == ErrorKind::Credentials => Vec::new(),
            listed => listed?.folders,
        };
        fingerprints.retain(|fingerprint| *fingerprint != self.key.fingerprint());
        for fingerprint in fingerprints {
            let name = format!("{domain}/{fingerprint}/{MANIFESTS}/{id}");
            if optional(self.store().get(&name, SMALL_OBJECT).await)?.is_some() {
                let message = format!(
                    "backup {id} is encrypted with another domain key: use the master key to \
                     import or restore it"
                );
                return Err(Error::new(ErrorKind::WrongKey, message));
            }
        }
        let target = &self.target.name;
        let message = format!("backup {id} does not exist in {target}: choose another backup");
        Err(Error::new(ErrorKind::NotFound, message))
    }
}
