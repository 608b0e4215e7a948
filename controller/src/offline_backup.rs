//! `drover-controller backup`: writes a cluster backup from the data directory of a stopped member.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use clap::Parser;

use crate::model::{DomainRecord, NodeRecord};
use crate::raft::{BACKUP_MAGIC, Fatal, SnapshotPieces, read_offline};
use crate::store::{OpenError, RocksEngine, View};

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
}

/// Why no backup was written.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The stored data is corrupt.
    #[error(transparent)]
    Read(#[from] Fatal),
    /// The member never received the cluster's state.
    #[error("--data-dir {}: holds no cluster state; use another member's directory", .0.display())]
    Empty(PathBuf),
    /// The file cannot be written.
    #[error("{}: {}", .0.display(), .1)]
    Write(PathBuf, std::io::Error),
}

/// Writes the backup and returns a summary.
///
/// # Errors
/// See [`BackupError`]. No partial file remains.
pub fn backup(args: &BackupArgs) -> Result<String, BackupError> {
    let (cluster_id, state) = read_offline(&RocksEngine::open_read_only(&args.data_dir)?)?;
    let view = View::from(state.clone());
    if view.revision() == 0 {
        return Err(BackupError::Empty(args.data_dir.clone()));
    }
    let failed = |error| BackupError::Write(args.file.clone(), error);
    // User data in the rows can hold passwords.
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&args.file)
        .map_err(failed)?;
    if let Err(error) = write(file, SnapshotPieces::new(&cluster_id, state)) {
        let _ = std::fs::remove_file(&args.file);
        return Err(failed(error));
    }
    Ok(format!(
        "{} holds cluster {cluster_id} at revision {}: {} nodes, {} domains. Next: drover-controller restore --help",
        args.file.display(),
        view.revision(),
        view.count::<NodeRecord>(),
        view.count::<DomainRecord>()
    ))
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
