//! A target as a whole: its marker, its checks, and the domains in it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::optional;
use crate::store::{DirectoryStore, MARKER, S3Store, SMALL_OBJECT, Store, Timeouts};
use crate::{
    Access, BackupInfo, DomainBackups, DomainKey, Error, ErrorKind, Location, MasterPublicKey,
    MasterSecretKey, Result, StateKey,
};

const FORMAT_VERSION: u32 = 1;

/// A bucket or directory that holds backups. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Target {
    pub(crate) store: Arc<dyn Store>,
    /// The same objects, with short timeouts.
    pub(crate) check_store: Arc<dyn Store>,
    pub(crate) master: MasterPublicKey,
    /// The location, for messages.
    pub(crate) name: Arc<str>,
    pub(crate) access: Access,
    pub(crate) state_key: Option<StateKey>,
}

/// The domains in a target.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The domains that have backups. A domain appears once for each key that it has had.
    pub domains: Vec<StoredDomain>,
    /// Damaged keys and manifests.
    pub unreadable: Vec<Error>,
}

/// A domain's backups under one key.
#[derive(Debug, Clone)]
pub struct StoredDomain {
    /// The domain's UID.
    pub uid: Uuid,
    /// The unwrapped key, for [`Target::domain`].
    pub key: DomainKey,
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
}

#[derive(Serialize, Deserialize)]
struct Marker {
    version: u32,
    master_public_key: String,
}

impl Target {
    /// Validates the location, without contacting it.
    pub fn new(location: &Location, master: MasterPublicKey) -> Result<Self> {
        location.validate()?;
        let open = |timeouts| -> Result<Arc<dyn Store>> {
            Ok(match location {
                Location::S3(s3) => Arc::new(S3Store::new(s3, timeouts)?),
                Location::Directory(path) => Arc::new(DirectoryStore::new(path.clone())),
            })
        };
        let (store, check_store) = (open(Timeouts::JOB)?, open(Timeouts::CHECK)?);
        let name = location.to_string().into();
        Ok(Self { store, check_store, master, name, access: Access::default(), state_key: None })
    }

    /// Writes the marker if there is none, and runs [`Self::check`].
    ///
    /// Call this only when a target is added: it cannot tell an empty mount point from a new target.
    pub async fn init(&self) -> Result<()> {
        let may_write = !matches!(self.access, Access::ReadOnly);
        if may_write && optional(self.check_store.get(MARKER, SMALL_OBJECT).await)?.is_none() {
            let master_public_key = self.master.to_string();
            let marker = Marker { version: FORMAT_VERSION, master_public_key };
            let json = serde_json::to_string(&marker).expect("a marker is plain data") + "\n";
            self.check_store.put(MARKER, vec![json.into()]).await?;
        }
        self.check().await
    }

    /// Checks the marker's key. Unless the access is [`Access::ReadOnly`], also writes, reads, lists
    /// and deletes a probe.
    pub async fn check(&self) -> Result<()> {
        self.probe("probes").await
    }

    /// Like [`Self::check`], for credentials that reach only the folders of domains.
    pub async fn check_as_node(&self) -> Result<()> {
        self.probe("domains/probes/probes").await
    }

    async fn probe(&self, folder: &str) -> Result<()> {
        let store = &*self.check_store;
        self.check_marker(store, self.master).await?;
        if matches!(self.access, Access::ReadOnly) {
            return Ok(());
        }
        let id = Uuid::new_v4().to_string();
        let name = format!("{folder}/{id}");
        store.put(&name, vec![id.clone().into()]).await?;
        let read = store.get(&name, SMALL_OBJECT).await;
        let listed = store.list(folder).await;
        store.delete(&name).await?;
        if read? == id.as_bytes() && listed?.objects.iter().any(|(name, _)| *name == id) {
            return Ok(());
        }
        let problem = "a new object was not read back or listed: use strongly consistent storage";
        Err(Error::new(ErrorKind::Rejected, problem).about(&self.name))
    }

    /// The backups that a domain has under `key`.
    pub fn domain(&self, uid: Uuid, key: &DomainKey) -> DomainBackups {
        DomainBackups::new(self.clone(), uid, key.clone())
    }

    /// Finds all domains and backups, and unwraps their keys.
    pub async fn domains(&self, secret: &MasterSecretKey) -> Result<Catalog> {
        self.check_marker(&*self.check_store, secret.public()).await?;
        let mut catalog = Catalog::default();
        let mut folders = self.store.list("domains").await?.folders;
        folders.sort();
        for uid in folders.iter().filter_map(|name| name.parse::<Uuid>().ok()) {
            for fingerprint in self.store.list(&format!("domains/{uid}")).await?.folders {
                let name = format!("domains/{uid}/{fingerprint}/key");
                let wrapped = optional(self.store.get(&name, SMALL_OBJECT).await)?;
                let key = wrapped.and_then(|wrapped| secret.open(&name, &wrapped));
                let Some(key) = key.and_then(|key| DomainKey::from_bytes(&key).ok()) else {
                    let problem = "is missing, damaged or wrapped to another master key";
                    catalog.unreadable.push(Error::damaged(name, problem));
                    continue;
                };
                let listing = self.domain(uid, &key).list().await?;
                catalog.unreadable.extend(listing.unreadable);
                if !listing.backups.is_empty() {
                    catalog.domains.push(StoredDomain { uid, key, backups: listing.backups });
                }
            }
        }
        Ok(catalog)
    }

    /// Fails unless the target was initialised in this format and with `key`.
    pub(crate) async fn check_marker(&self, store: &dyn Store, key: MasterPublicKey) -> Result<()> {
        let json = optional(store.get(MARKER, SMALL_OBJECT).await)?;
        let (kind, problem) = match json.map(|json| serde_json::from_slice::<Marker>(&json)) {
            None => (
                ErrorKind::NotInitialized,
                format!("{MARKER} is missing: check the location, and that it is mounted"),
            ),
            Some(Err(_)) => (
                ErrorKind::Damaged,
                format!("{MARKER} is damaged: delete it, and add the target again with its key"),
            ),
            Some(Ok(Marker { version, .. })) if version != FORMAT_VERSION => (
                ErrorKind::Rejected,
                format!("the target has format version {version}: upgrade Drover"),
            ),
            Some(Ok(marker)) if marker.master_public_key == key.to_string() => return Ok(()),
            Some(Ok(marker)) => (
                ErrorKind::WrongKey,
                format!(
                    "the target belongs to the master key {}, not {key}: use that key, or another \
                     prefix or directory",
                    marker.master_public_key.escape_default()
                ),
            ),
        };
        Err(Error::new(kind, problem).about(&self.name))
    }
}
