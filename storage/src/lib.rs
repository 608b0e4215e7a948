//! Durable storage on a node: pools of disks, and small records. This crate knows neither domains
//! nor the controller; the agent puts them together.
//!
//! # Pools
//! A [`Pool`] holds volumes (the disks of domains), snapshots of them, and images, of which volumes
//! are made. [`pool::open`] opens one from its specification: `lvm:VG/THINPOOL`, `dir:/path`,
//! `shared:/path`, `zfs:POOL/DATASET` or `rbd:POOL/NAMESPACE`. Everything in a pool is raw.
//!
//! ```text
//! disk or archive ──── image::import ──▶ ImageWriter ──▶ image
//! chunks from another node ─────────────▲                  │
//!                                                          │ clone_image
//!                                                          ▼
//! a backup ────────────────── VolumeWriter ───────────▶ volume ◀── opened by a VMM
//!                                                        │  ▲
//!                                         draft_snapshot ▼  │ clone_snapshot
//!                                                       snapshot
//!
//! image, volume or snapshot ── DiskReader ──▶ chunks to other nodes and to backups
//! chunks ── delta::patches ──▶ VolumeUpdater ──▶ a volume or snapshot on another node
//! ```
//!
//! Start with [`pool`] for the contract of a pool and [`image`] for image ids and imports. The
//! implementations are `dir` (the simplest), `lvm`, [`zfs`] and [`rbd`].
//!
//! # Records
//! A [record](mod@record) is a small file that survives a crash at any moment. The agent keeps its
//! identity in one, and one for each domain.

pub mod block_digests;
mod command;
pub mod delta;
mod dir;
mod direct_io;
mod error;
mod free_space;
pub mod image;
mod lock;
mod lvm;
pub mod pool;
pub mod rbd;
pub mod reader;
pub mod record;
mod sparse;
mod volume_copy;
mod volume_updater;
mod volume_writer;
pub mod zfs;

pub use dir::image_file;
pub use error::PoolError;
pub use lvm::filter::lvm_ignores;
pub use pool::{Pool, PoolSpec};
pub use record::{Error, RECORD_BYTES_MAX, Record, create_dir, read, remove, sync_dir, write};
pub use volume_copy::VolumeCopy;
pub use volume_updater::VolumeUpdater;
pub use volume_writer::VolumeWriter;

/// The result of a pool or image operation.
pub type Result<T> = std::result::Result<T, PoolError>;
