//! `drover-controller backup`: writes a cluster backup from the data directory of a stopped member.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;

use clap::Parser;
use drover_atomic_file::private;

use crate::model::{DomainRecord, EventRecord, NodeRecord};
use crate::raft::{BACKUP_MAGIC, Fatal, SnapshotPieces, read_offline};
use crate::store::{OpenError, REPLACE_MEMBER, RocksEngine, View};

/// Writes a cluster backup from the data directory of a stopped controller.
///
/// Use it when the quorum is permanently lost and one member's directory is intact: `vpsctl cluster
/// backup` needs a quorum. Then pass the file to `drover-controller restore`. If no directory is
/// intact, restore the latest regular backup instead. The database is not modified.
#[derive(Clone, Debug, Parser)]
#[command(name = "drover-controller backup", bin_name = "drover-controller backup")]
#[command(version = drover_telemetry::VERSION, max_term_width = 100)]
pub struct BackupArgs {
    /// The file to write; it must not exist.
    file: PathBuf,

    /// The stopped controller's data directory.
    #[arg(long, env = "DROVER_DATA_DIR", value_name = "DIRECTORY")]
    data_dir: PathBuf,

    /// If the database's log is damaged or missing, back up the state before the damage.
    ///
    /// The summary names the last event that is kept. A restore recovers newer domains from their
    /// nodes, but not newer tenants, plans or tokens.
    #[arg(long)]
    allow_data_loss: bool,
}

/// Why no backup was written.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The data directory cannot be opened.
    #[error("{}", with_own_remedy(.0))]
    Open(#[from] OpenError),
    /// The stored data is corrupt.
    #[error("{}", with_own_remedy(.0))]
    Read(#[from] Fatal),
    /// The member never received the cluster's state.
    #[error("--data-dir {}: holds no cluster state; use another member's directory", .0.display())]
    Empty(PathBuf),
    /// The file cannot be written.
    #[error("{}: {}", .0.display(), .1)]
    Write(PathBuf, std::io::Error),
}

/// The remedy of a controller that does not start names this command.
fn with_own_remedy(error: &impl ToString) -> String {
    let remedy = "Try --allow-data-loss. If that fails too, use another member's directory, or restore \
                  the latest regular backup (`drover-controller restore --help`)";
    error.to_string().replace(REPLACE_MEMBER, remedy)
}

/// Writes the backup and returns a summary.
///
/// # Errors
/// See [`BackupError`]. No partial file remains.
pub fn backup(args: &BackupArgs) -> Result<String, BackupError> {
    let (engine, has_loss) = match RocksEngine::open_read_only(&args.data_dir, false) {
        Err(_) if args.allow_data_loss => {
            (RocksEngine::open_read_only(&args.data_dir, true)?, true)
        }
        opened => (opened?, false),
    };
    let (cluster_id, state) = read_offline(&engine)?;
    let view = View::from(state.clone());
    if view.revision() == 0 {
        return Err(BackupError::Empty(args.data_dir.clone()));
    }
    let failed = |error| BackupError::Write(args.file.clone(), error);
    let file = private::options().create_new(true).open(&args.file).map_err(failed)?;
    if let Err(error) = write(file, SnapshotPieces::new(&cluster_id, state)) {
        let _ = std::fs::remove_file(&args.file);
        return Err(failed(error));
    }
    let loss = if has_loss { describe_loss(&view) } else { String::new() };
    Ok(format!(
        "{} holds cluster {cluster_id} at revision {}: {} nodes, {} domains.{loss} Next: drover-controller restore --help",
        args.file.display(),
        view.revision(),
        view.count::<NodeRecord>(),
        view.count::<DomainRecord>()
    ))
}

fn describe_loss(view: &View) -> String {
    let last = view.all::<EventRecord>().max_by_key(|row| row.mod_revision).map(|row| row.value);
    let event = last.map(|EventRecord { time, reason, subject, .. }| {
        format!(
            " The last event that is kept is {reason} of {subject}, at {}.",
            time.unwrap_or_default()
        )
    });
    format!(" The log is damaged, and all later changes were dropped.{}", event.unwrap_or_default())
}

fn write(mut file: File, pieces: SnapshotPieces) -> std::io::Result<()> {
    file.write_all(BACKUP_MAGIC)?;
    let mut encoder = zstd::Encoder::new(file, zstd::DEFAULT_COMPRESSION_LEVEL)?;
    encoder.include_checksum(true)?;
    for piece in pieces {
        encoder.write_all(&piece)?;
    }
    encoder.finish()?.sync_all()
}
