//! Volumes, images and pools, and the removal of unused data.
//!
//! - [`volumes`], [`image`]: creation and deletion
//! - [`catalog`], [`image_versions`]: published images, their versions and stable names
//! - [`install`]: the effect of an image's details on a domain
//! - `space`: who may take a pool's space
//! - `content`: replaces the content of a disk
//! - `volume_state`, `pool`: update rows from agent reports
//! - `garbage`: data that nodes must remove
//! - `stranded`, `unknown_data`: data on dead nodes, and data without a row

pub mod catalog;
pub(super) mod content;
pub(super) mod garbage;
pub mod image;
pub(crate) mod image_copies;
pub mod image_versions;
pub mod install;
pub(super) mod pool;
pub(crate) mod space;
pub(super) mod stranded;
pub(crate) mod unknown_data;
pub(super) mod volume_state;
pub mod volumes;
