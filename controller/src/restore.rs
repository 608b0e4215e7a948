//! `drover-controller restore`: creates the data directory of a new Raft group from a backup.
//!
//! The group starts with one member. Operations that were running at the time of the backup are
//! marked as failed, and changes wait until every node has reported (see `recovery` in
//! [`workflows`](crate::workflows)). It changes no backup target until it takes over.

mod checklist;

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Parser;
use drover_proto::raft::v1::{ClusterIdentityRecord, GroupRecord, MemberRecord};

use crate::config::ConfigError;
use crate::model::{CLUSTER_KEY, ClusterRecord, DomainRecord, NodeRecord};
use crate::raft::{BACKUP_MAGIC, IdentityError, RestoredGroup, SnapshotError, SnapshotReader};
use crate::store::{MemberId, OpenError, Record, RocksEngine, State, Txn, View};
use crate::version::ClusterVersion;
use crate::workflows::node::recovery::prepare::{self, Cause};

const READ_BYTES: usize = 256 << 10;

/// Restores a cluster backup into the data directory of a new controller.
///
/// Use it when the quorum is permanently lost. Stop any remaining controllers first: they are not
/// part of the restored cluster. Then start this controller with its usual flags, and add others
/// with `vpsctl cluster member add`. Guests keep running: the controllers make no changes until
/// every node has reported its domains. Declare permanently lost nodes dead. Backups, webhooks and
/// automatic rebuilds resume after `vpsctl cluster take-over`.
///
/// Prints a list of state that may be out of date, such as tokens revoked after the backup.
#[derive(Clone, Debug, Parser)]
#[command(name = "drover-controller restore", bin_name = "drover-controller restore")]
#[command(version = drover_telemetry::VERSION, max_term_width = 100)]
pub struct RestoreArgs {
    /// Backup file from `vpsctl cluster backup` or `drover-controller backup`.
    pub file: PathBuf,

    /// Data directory of the new controller. Must be empty or not exist.
    #[arg(long, env = "DROVER_DATA_DIR", value_name = "DIRECTORY")]
    pub data_dir: PathBuf,

    /// Member id of the new controller, 1 or more.
    #[arg(long, env = "DROVER_ID", value_name = "NUMBER")]
    pub id: MemberId,

    /// Fail unless the backup belongs to this cluster.
    #[arg(long, env = "DROVER_CLUSTER_ID", value_name = "NAME")]
    pub cluster_id: Option<String>,

    /// Create a harmless copy: it rejects the cluster's existing nodes, and can never take over.
    #[arg(long)]
    pub rehearsal: bool,
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A flag is invalid.
    #[error(transparent)]
    Flag(#[from] ConfigError),
    /// The file cannot be read.
    #[error("{}: {source}", path.display())]
    File {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is not a cluster backup.
    #[error("{}: not a cluster backup: create one with `vpsctl cluster backup`", .0.display())]
    Other(PathBuf),
    /// The backup is damaged or truncated.
    #[error("{}: {source}", path.display())]
    Damaged {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        source: SnapshotError,
    },
    /// The backup belongs to another cluster.
    #[error("--cluster-id \"{flag}\": the backup belongs to cluster \"{file}\"")]
    Cluster {
        /// The value of `--cluster-id`.
        flag: String,
        /// The cluster id in the backup.
        file: String,
    },
    /// The backup was written by a newer release.
    #[error(
        "the backup has cluster version {file}, but this drover-controller supports only up to \
         {}: upgrade it",
        ClusterVersion::LATEST
    )]
    Version {
        /// The backup's cluster version.
        file: ClusterVersion,
    },
    /// The data directory is not empty.
    #[error("--data-dir {}: not empty: move its contents away, or use another directory", .0.display())]
    HasData(PathBuf),
    /// The data directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The data directory cannot be written.
    #[error(transparent)]
    Write(#[from] IdentityError),
}

/// Creates the data directory and returns a summary.
///
/// # Errors
/// See [`RestoreError`]. The directory is either unchanged or marked as an unfinished restore.
pub fn restore(args: &RestoreArgs) -> Result<String, RestoreError> {
    if args.id == 0 {
        return Err(ConfigError::new("--id", "0", "members are numbered from 1").into());
    }
    let (cluster_id, state) = read(&args.file)?;
    if let Some(flag) = args.cluster_id.clone().filter(|flag| *flag != cluster_id) {
        return Err(RestoreError::Cluster { flag, file: cluster_id });
    }
    let group = View::from(state.clone()).get::<GroupRecord>(crate::raft::GROUP_KEY);
    let file = ClusterVersion::from(group.map_or(0, |row| row.value.version));
    if file > ClusterVersion::LATEST {
        return Err(RestoreError::Version { file });
    }
    if has_data(&args.data_dir) {
        return Err(RestoreError::HasData(args.data_dir.clone()));
    }
    let state = if args.rehearsal { isolate(prepare(state)) } else { prepare(state) };
    let view = View::from(state.clone());
    let (nodes, domains) = (view.count::<NodeRecord>(), view.count::<DomainRecord>());
    let engine = RocksEngine::open(&args.data_dir)?;
    let restored = RestoredGroup { cluster_id: cluster_id.clone(), member: args.id, state };
    restored.write(&engine, wall_ms())?;
    Ok(format!(
        "cluster {cluster_id} was restored at revision {}: {nodes} nodes, {domains} domains. \
         Start this controller, then run `vpsctl cluster status` to see which nodes have yet to \
         report.\n\n{}",
        view.revision(),
        checklist::checklist(&view)
    ))
}

fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn has_data(dir: &Path) -> bool {
    // A new filesystem contains `lost+found`.
    let is_data = |name: &std::ffi::OsStr| name != "lost+found";
    std::fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.any(|entry| entry.is_ok_and(|entry| is_data(&entry.file_name())))
    })
}

fn read(path: &Path) -> Result<(String, State), RestoreError> {
    let failed = |source| RestoreError::File { path: path.to_owned(), source };
    let mut file = BufReader::new(File::open(path).map_err(failed)?);
    let mut magic = [0; BACKUP_MAGIC.len()];
    match file.read_exact(&mut magic) {
        Ok(()) if magic == BACKUP_MAGIC => {}
        Ok(()) => return Err(RestoreError::Other(path.to_owned())),
        Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => {
            return Err(RestoreError::Other(path.to_owned()));
        }
        Err(e) => return Err(failed(e)),
    }
    let damaged = |source| RestoreError::Damaged { path: path.to_owned(), source };
    let mut content = zstd::Decoder::with_buffer(file).map_err(failed)?.single_frame();
    let (mut reader, mut buffer) = (SnapshotReader::default(), vec![0; READ_BYTES]);
    loop {
        match content.read(&mut buffer) {
            Ok(0) => break,
            Ok(bytes) => reader.add(&buffer[..bytes]).map_err(damaged)?,
            // The zstd frame is truncated or has a bad checksum.
            Err(e)
                if matches!(
                    e.kind(),
                    std::io::ErrorKind::UnexpectedEof | std::io::ErrorKind::Other
                ) =>
            {
                return Err(damaged(SnapshotError::Cut));
            }
            Err(e) => return Err(failed(e)),
        }
    }
    reader.finish().map_err(damaged)
}

/// Turns a prepared state into a rehearsal. Agents pin their cluster's identity, so they are rejected
/// by a copy with another one, which could otherwise stop their guests.
pub(crate) fn isolate(mut state: State) -> State {
    let current = View::from(state.clone()).get::<ClusterRecord>(CLUSTER_KEY).map(|row| row.value);
    let uid = uuid::Uuid::new_v4().to_string();
    let txn = Txn::new()
        .put(&ClusterRecord { rehearsal: true, ..current.unwrap_or_default() })
        .put(&ClusterIdentityRecord { uid, ..ClusterIdentityRecord::default() });
    state.apply(0, &txn, |_, _| {});
    state
}

/// Prepares the rows for recovery, as the state of a new Raft group.
pub(crate) fn prepare(mut state: State) -> State {
    let view = View::from(state.clone());
    let now_ms = i64::try_from(wall_ms()).unwrap_or(i64::MAX);
    let changes = prepare::changes(&view, Cause::Restore, now_ms);
    let mut txn = changes.into_iter().fold(Txn::new(), Txn::and);
    for row in view.all::<MemberRecord>() {
        txn = txn.delete::<MemberRecord>(row.value.key());
    }
    let group = GroupRecord {
        version: ClusterVersion::LATEST.number(),
        group: uuid::Uuid::new_v4().to_string(),
    };
    txn = txn.put(&group);
    state.apply(0, &txn, |_, _| {});
    state
}
