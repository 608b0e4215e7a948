//! Volumes, images and pools, and the removal of unused data.
//!
//! - [`volumes`], [`image`]: creation and deletion
//! - `content`: replaces the content of a disk
//! - `volume_state`, `pool`: update rows from agent reports
//! - `garbage`: data that nodes must remove
//! - `stranded`, `unknown_data`: data on dead nodes, and data without a row

pub(super) mod content;
pub(super) mod garbage;
pub mod image;
pub(super) mod pool;
pub(super) mod stranded;
pub(crate) mod unknown_data;
pub(super) mod volume_state;
pub mod volumes;
