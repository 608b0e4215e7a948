//! Backups of the cluster's own state, which only the master secret key opens.
//!
//! A backup consists of the parts `NAME.0`, `NAME.1` and so on, and of `NAME.key`. That object is
//! written last, and wraps the key of the parts and their total size.

use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::spawn_blocking;

use crate::error::optional;
use crate::location::is_plain_name;
use crate::seal::{ObjectKey, compress, decompress};
use crate::store::SMALL_OBJECT;
use crate::{Error, ErrorKind, MasterSecretKey, Result, Target};

const PART_BYTES: u64 = 8 << 20;
const KEY_SUFFIX: &str = ".key";

/// A backup of a cluster's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateInfo {
    /// The cluster's UID.
    pub cluster_uid: String,
    /// Identifies the backup within its cluster. Names sort by time.
    pub name: String,
    /// The time of the backup, in whole milliseconds.
    pub time: SystemTime,
}

impl StateInfo {
    fn parse(cluster_uid: &str, name: &str) -> Option<Self> {
        let milliseconds = name.split_once('-')?.0.parse().ok()?;
        let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(milliseconds))?;
        Some(Self { cluster_uid: cluster_uid.to_owned(), name: name.to_owned(), time })
    }

    fn path(&self) -> Result<String> {
        Ok(format!("{}/{}", cluster_folder(&self.cluster_uid)?, self.name))
    }
}

impl Target {
    /// Stores everything that `source` yields as a backup of the cluster's state.
    pub async fn put_state(
        &self,
        cluster_uid: &str,
        time: SystemTime,
        mut source: impl AsyncRead + Unpin + Send,
    ) -> Result<StateInfo> {
        let milliseconds =
            time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let name = format!("{milliseconds:015}-{:08x}", rand::random::<u32>());
        let info = StateInfo::parse(cluster_uid, &name).ok_or_else(|| {
            Error::invalid("the backup's time is out of range: correct the clock")
        })?;
        let path = info.path()?;
        self.check_marker(&*self.store, self.master).await?;

        let secret: [u8; 32] = rand::random();
        let mut size = 0;
        // Only the last part is short.
        while size % PART_BYTES == 0 {
            let mut data = Vec::new();
            (&mut source).take(PART_BYTES).read_to_end(&mut data).await.map_err(|error| {
                Error::new(ErrorKind::Source, format!("cannot read the cluster's state: {error}"))
            })?;
            if data.is_empty() {
                break;
            }
            let name = format!("{path}.{}", size / PART_BYTES);
            size += data.len() as u64;
            let key = ObjectKey::derive(&secret, &name, &[]);
            let sealed = spawn_blocking(move || {
                let mut frame = compress(&data);
                key.seal(0, &mut frame);
                frame
            });
            self.store.put(&name, vec![sealed.await?.into()]).await?;
        }
        let name = path + KEY_SUFFIX;
        let wrapped =
            self.master.wrap(&name, &[secret.as_slice(), &size.to_le_bytes()].concat())?;
        self.store.put(&name, vec![wrapped.into()]).await?;
        Ok(info)
    }

    /// Lists the state backups of all clusters, oldest first.
    pub async fn states(&self) -> Result<Vec<StateInfo>> {
        self.check_marker(&*self.check_store, self.master).await?;
        let mut states = Vec::new();
        for cluster in self.store.list("clusters").await?.folders {
            let objects = self.store.list(&format!("clusters/{cluster}")).await?.objects;
            let names = objects.iter().filter_map(|(name, _)| name.strip_suffix(KEY_SUFFIX));
            states.extend(names.filter_map(|name| StateInfo::parse(&cluster, name)));
        }
        states.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(states)
    }

    /// Writes a state backup to `sink`, and returns its size. After an error, discard the output.
    pub async fn get_state(
        &self,
        state: &StateInfo,
        secret: &MasterSecretKey,
        mut sink: impl AsyncWrite + Unpin + Send,
    ) -> Result<u64> {
        self.check_marker(&*self.check_store, secret.public()).await?;
        let path = state.path()?;
        let name = format!("{path}{KEY_SUFFIX}");
        let plain = secret.open(&name, &self.store.get(&name, SMALL_OBJECT).await?);
        let fields = plain.as_deref().and_then(|plain| {
            let (key, size) = plain.split_first_chunk::<32>()?;
            Some((*key, u64::from_le_bytes(size.try_into().ok()?)))
        });
        let (key, size) = fields.ok_or_else(|| Error::damaged(&name, "is damaged"))?;

        let unwritable =
            |error| Error::new(ErrorKind::Source, format!("cannot write the state: {error}"));
        for part in 0..size.div_ceil(PART_BYTES) {
            let name = format!("{path}.{part}");
            let sealed = optional(self.store.get(&name, 0..2 * PART_BYTES).await)?;
            let mut sealed = sealed.ok_or_else(|| Error::damaged(&name, "is missing"))?;
            let key = ObjectKey::derive(&key, &name, &[]);
            let length = PART_BYTES.min(size - part * PART_BYTES) as usize;
            let data =
                spawn_blocking(move || decompress(key.open(0, &mut sealed)?, length)).await?;
            let data = data.ok_or_else(|| Error::damaged(&name, "is damaged"))?;
            sink.write_all(&data).await.map_err(unwritable)?;
        }
        sink.flush().await.map_err(unwritable)?;
        Ok(size)
    }

    /// Keeps a cluster's newest `keep` state backups, and deletes everything older, complete or not.
    pub async fn prune_states(&self, cluster_uid: &str, keep: NonZeroUsize) -> Result<()> {
        let folder = cluster_folder(cluster_uid)?;
        let objects = self.store.list(&folder).await?.objects;
        let mut names: Vec<&str> = objects.iter().map(|(name, _)| name.as_str()).collect();
        names.retain(|name| StateInfo::parse(cluster_uid, name).is_some());
        names.sort_unstable();
        let complete = names.iter().rev().filter_map(|name| name.strip_suffix(KEY_SUFFIX));
        let Some(oldest_kept) = complete.take(keep.get()).last() else { return Ok(()) };
        names.retain(|name| *name < oldest_kept);
        // Keys first, so that a backup is never listed without its parts.
        names.sort_by_key(|name| !name.ends_with(KEY_SUFFIX));
        for name in names {
            self.store.delete(&format!("{folder}/{name}")).await?;
        }
        Ok(())
    }
}

fn cluster_folder(uid: &str) -> Result<String> {
    if !is_plain_name(uid) {
        return Err(Error::invalid(format!("{uid:?} is not a cluster UID")));
    }
    Ok(format!("clusters/{uid}"))
}
