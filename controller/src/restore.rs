//! `drover-controller restore`: creates the data directory of a new Raft group from a backup.
//!
//! The group starts with one member. Operations that were running at the time of the backup are
//! marked as failed, and changes wait until every node has reported (see `recovery` in
//! [`workflows`](crate::workflows)). It changes no backup target until it takes over ([`takeover`]).

mod checklist;

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Parser;
use drover_proto::raft::v1::{ClusterIdentityRecord, GroupRecord, MemberRecord};
use drover_proto::store::v1::EnrolmentRecord;
use drover_proto::v1::{
    BackupState, DomainState, DrainState, EventSeverity, NodeState, OperationState, SnapshotState,
};
use drover_types::Reason;

use crate::config::ConfigError;
use crate::model::{
    BackupRecord, BackupTargetRecord, CLUSTER_KEY, ClusterRecord, ConsoleRecord, DomainRecord,
    EventRecord, GarbageRecord, NodeRecord, OperationRecord, SnapshotRecord, TokenRecord,
    VolumeRecord, is_active,
};
use crate::raft::{BACKUP_MAGIC, IdentityError, RestoredGroup, SnapshotError, SnapshotReader};
use crate::store::{MemberId, OpenError, Record, RocksEngine, State, Txn, View};
use crate::version::ClusterVersion;
use crate::workflows::backup::takeover;
use crate::workflows::node::recovery::metadata::hold_deletion;
use crate::workflows::timestamp;
use crate::workflows::tokens::is_session;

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

/// Makes the cluster wait for a takeover.
fn await_takeover(view: &View, now_ms: i64) -> Txn {
    let mut txn = Txn::new();
    for mut row in view.all::<BackupTargetRecord>() {
        row.value.target.get_or_insert_default().writer = None;
        row.value.cluster_state_clock_ms = 0;
        txn = txn.put(&row.value);
    }
    let current = view.get::<ClusterRecord>(CLUSTER_KEY).map(|row| row.value).unwrap_or_default();
    txn.put(&ClusterRecord {
        balance_operation: String::new(),
        restored: true,
        awaits_takeover: true,
        rehearsal: false,
        ..current
    })
    .put(&EventRecord {
        id: format!("{now_ms:013}-{}", uuid::Uuid::new_v4()),
        time: Some(timestamp(now_ms)),
        severity: EventSeverity::Warning.into(),
        subject: CLUSTER_KEY.into(),
        reason: Reason::AwaitsTakeover.into(),
        message: format!("{}: see vpsctl cluster take-over --help", takeover::WAITING),
        ..EventRecord::default()
    })
}

/// Fails unfinished operations and marks every node as awaited.
pub(crate) fn prepare(mut state: State) -> State {
    let view = View::from(state.clone());
    let now_ms = i64::try_from(wall_ms()).unwrap_or(i64::MAX);
    let now = Some(timestamp(now_ms));
    let mut txn = await_takeover(&view, now_ms);
    for row in view.all::<MemberRecord>() {
        txn = txn.delete::<MemberRecord>(row.value.key());
    }
    // A volume that was marked for deletion at backup time may be in use on that node again.
    for row in view.all::<GarbageRecord>() {
        txn = txn.delete::<GarbageRecord>(row.value.id);
    }
    // Single-use secrets may have been used since.
    for row in view.all::<ConsoleRecord>() {
        txn = txn.delete::<ConsoleRecord>(row.value.id);
    }
    // Sessions may have been ended since.
    for row in view.all::<TokenRecord>().filter(|row| is_session(&row.value)) {
        txn = txn.delete::<TokenRecord>(row.value.hash);
    }
    for row in view.all::<EnrolmentRecord>().filter(|row| row.value.used_by.is_empty()) {
        txn = txn.delete::<EnrolmentRecord>(row.value.key());
    }
    for row in view.all::<SnapshotRecord>() {
        let mut snapshot = SnapshotRecord { transfer: None, relocation: None, ..row.value.clone() };
        // Left CREATING, it would be removed as abandoned. It becomes READY when its node reports
        // it.
        if snapshot.state() == SnapshotState::Creating {
            snapshot.set_state(SnapshotState::Failed);
            snapshot.state_reason = "it was incomplete when the cluster was backed up".into();
        }
        if snapshot != row.value {
            txn = txn.put(&snapshot);
        }
    }
    // A restore may have made this volume a domain's disk since.
    for row in
        view.all::<VolumeRecord>().filter(|row| row.value.temporary && row.value.domain.is_empty())
    {
        txn = txn.delete::<VolumeRecord>(row.value.id);
    }
    for row in view.backups().after(None).map(|(_, row)| row.read::<BackupRecord>()) {
        if row.value.state() == BackupState::Creating {
            // As FAILED it would be deleted from its target, although it may have been completed.
            txn = txn.delete::<BackupRecord>(row.value.id);
        } else if row.value.job.is_some() {
            txn = txn.put(&BackupRecord { job: None, operation: String::new(), ..row.value });
        }
    }
    for row in view.all::<OperationRecord>().filter(|row| is_active(&row.value)) {
        let mut operation = row.value;
        let message = "interrupted: the cluster was restored from a backup";
        operation.set_state(OperationState::Failed);
        operation.error = Some(drover_proto::v1::OperationError {
            reason: Reason::Restored.into(),
            message: message.into(),
        });
        message.clone_into(&mut operation.status_message);
        (operation.finish_time, operation.update_time) = (now, now);
        txn = txn.put(&operation);
    }
    for row in view.all::<DomainRecord>() {
        let mut domain = row.value.clone();
        domain.operation.clear();
        domain.migration = None;
        // The domain may have restarted, or opted out, since.
        (domain.failover, domain.rebuild, domain.lease_confirmed) = (None, false, false);
        hold_deletion(&mut domain);
        if domain.state() == DomainState::Deleting {
            domain.set_state(DomainState::Lost);
        }
        if domain != row.value {
            txn = txn.put(&domain);
        }
    }
    for row in view.all::<NodeRecord>() {
        let mut node = row.value;
        // Nothing waits for a dead node, but it may have been readmitted since.
        node.awaited = true;
        node.fence = None;
        if node.state() != NodeState::Dead {
            node.set_state(NodeState::Lost);
            node.state_reason = "the agent has not connected since the cluster was restored".into();
        }
        if node.drain_state() == DrainState::Draining {
            node.set_drain_state(DrainState::Incomplete);
        }
        node.drain_operation.clear();
        txn = txn.put(&node);
    }
    let group = GroupRecord {
        version: ClusterVersion::LATEST.number(),
        group: uuid::Uuid::new_v4().to_string(),
    };
    txn = txn.put(&group);
    state.apply(0, &txn, |_, _| {});
    state
}
