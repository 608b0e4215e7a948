//! Backups of the cluster's own state, which only the master secret key opens.
//!
//! A backup consists of the parts `NAME.0`, `NAME.1` and so on, and of `NAME.key`. That object is
//! written last, and wraps the key of the parts and their total size. Anyone can wrap a key, so
//! `NAME.mac` proves that a controller has written `NAME.key`.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::spawn_blocking;

use crate::error::optional;
use crate::location::is_plain_name;
use crate::seal::{ObjectKey, compress, decompress};
use crate::store::SMALL_OBJECT;
use crate::{Error, ErrorKind, MasterSecretKey, Result, StateKey, Target};

const PART_BYTES: u64 = 8 << 20;
const KEY_SUFFIX: &str = ".key";
const MAC_SUFFIX: &str = ".mac";
/// How far the clocks of a writer and a reader may differ.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5 * 60);

/// A backup of a cluster's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateInfo {
    /// The cluster's UID.
    pub cluster_uid: String,
    /// Identifies the backup within its cluster. Names sort by time.
    pub name: String,
    /// The time of the backup, in whole milliseconds.
    pub time: SystemTime,
    /// Whether it was written with the target's [`StateKey`].
    pub authenticated: bool,
}

impl StateInfo {
    /// Whether its time is later than this machine's, so that one of the clocks was wrong.
    pub fn is_in_future(&self) -> bool {
        self.time > SystemTime::now() + CLOCK_SKEW_MAX
    }

    fn parse(cluster_uid: &str, name: &str) -> Option<Self> {
        let milliseconds = name.split_once('-')?.0.parse().ok()?;
        let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(milliseconds))?;
        let (cluster_uid, name) = (cluster_uid.to_owned(), name.to_owned());
        Some(Self { cluster_uid, name, time, authenticated: false })
    }

    fn path(&self) -> Result<String> {
        Ok(format!("{}/{}", cluster_folder(&self.cluster_uid)?, self.name))
    }
}

impl Target {
    /// Authenticates the states that this client writes and reads.
    pub fn with_state_key(self, state_key: Option<StateKey>) -> Self {
        Self { state_key, ..self }
    }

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
        self.require_writable().await?;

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
        let name = format!("{path}{KEY_SUFFIX}");
        let wrapped =
            self.master.wrap(&name, &[secret.as_slice(), &size.to_le_bytes()].concat())?;
        if let Some(key) = &self.state_key {
            let tag = key.tag(&name, &wrapped).as_bytes().to_vec();
            self.store.put(&format!("{path}{MAC_SUFFIX}"), vec![tag.into()]).await?;
        }
        self.store.put(&name, vec![wrapped.into()]).await?;
        Ok(StateInfo { authenticated: self.state_key.is_some(), ..info })
    }

    /// Lists the state backups of all clusters, oldest first.
    pub async fn states(&self) -> Result<Vec<StateInfo>> {
        self.check_marker(&*self.check_store, self.master).await?;
        let mut states = Vec::new();
        for cluster in self.store.list("clusters").await?.folders {
            let objects = self.store.list(&format!("clusters/{cluster}")).await?.objects;
            let names = objects.iter().map(|(name, _)| name.as_str()).collect();
            states.extend(self.complete_states(&cluster, &names).await?);
        }
        states.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(states)
    }

    /// The states among the objects of a cluster's folder, oldest first.
    async fn complete_states(
        &self,
        cluster_uid: &str,
        names: &BTreeSet<&str>,
    ) -> Result<Vec<StateInfo>> {
        let mut states = Vec::new();
        for name in names {
            let state = name.strip_suffix(KEY_SUFFIX);
            let state = state.and_then(|name| StateInfo::parse(cluster_uid, name));
            let Some(mut state) = state else { continue };
            let has_tag = names.contains(format!("{}{MAC_SUFFIX}", state.name).as_str());
            if has_tag
                && self.state_key.is_some()
                && let Ok(path) = state.path()
            {
                let name = format!("{path}{KEY_SUFFIX}");
                let wrapped = optional(self.store.get(&name, SMALL_OBJECT).await)?;
                state.authenticated =
                    self.is_authentic(&path, &wrapped.unwrap_or_default()).await?;
            }
            states.push(state);
        }
        Ok(states)
    }

    async fn is_authentic(&self, path: &str, wrapped: &[u8]) -> Result<bool> {
        let Some(key) = &self.state_key else { return Ok(false) };
        let tag = optional(self.store.get(&format!("{path}{MAC_SUFFIX}"), SMALL_OBJECT).await)?;
        Ok(tag.is_some_and(|tag| key.tag(&format!("{path}{KEY_SUFFIX}"), wrapped) == tag[..]))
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
        let wrapped = self.store.get(&name, SMALL_OBJECT).await?;
        if state.authenticated && !self.is_authentic(&path, &wrapped).await? {
            return Err(Error::damaged(&name, "was replaced after it was listed"));
        }
        let plain = secret.open(&name, &wrapped);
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
    /// States from the future, and with a [`StateKey`] unauthenticated ones, displace no others.
    pub async fn prune_states(&self, cluster_uid: &str, keep: NonZeroUsize) -> Result<()> {
        self.require_writable().await?;
        let folder = cluster_folder(cluster_uid)?;
        let objects = self.store.list(&folder).await?.objects;
        let all: BTreeSet<&str> = objects.iter().map(|(name, _)| name.as_str()).collect();
        let mut states = self.complete_states(cluster_uid, &all).await?;
        states.retain(|it| !it.is_in_future() && (it.authenticated || self.state_key.is_none()));
        let Some(oldest_kept) = states.iter().nth_back(keep.get() - 1) else { return Ok(()) };
        let mut names: Vec<&str> = all.into_iter().collect();
        names.retain(|name| {
            *name < oldest_kept.name.as_str() && StateInfo::parse(cluster_uid, name).is_some()
        });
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
