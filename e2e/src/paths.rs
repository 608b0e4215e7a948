//! Paths of the files that the lab reads and writes.

use std::path::{Path, PathBuf};

use crate::{Error, Result};

/// Files that are slow to make, kept outside the source tree: `$DROVER_CACHE`, or
/// `~/.cache/drover`.
pub fn cache_dir() -> PathBuf {
    if let Some(dir) = std::env::var_os("DROVER_CACHE") {
        return dir.into();
    }
    let home = std::env::var_os("HOME").map_or_else(|| PathBuf::from("/root"), PathBuf::from);
    home.join(".cache/drover")
}

/// Cargo's directory for the profile in which this program or test was built.
fn profile_dir() -> PathBuf {
    let this = std::env::current_exe().unwrap_or_default();
    let profile = this.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    profile.map_or_else(|| "target/debug".into(), Path::to_owned)
}

/// A program of the workspace: in `$DROVER_PROGRAMS`, or else in the same profile as this one.
pub fn program(name: &str) -> PathBuf {
    let chosen = std::env::var_os("DROVER_PROGRAMS").filter(|folder| !folder.is_empty());
    chosen.map_or_else(profile_dir, PathBuf::from).join(name)
}

/// An example of the workspace, in the same profile as this program.
pub fn example(name: &str) -> PathBuf {
    profile_dir().join("examples").join(name)
}

/// Sockets, logs and state of the lab of that name.
pub fn run_dir(lab: &str) -> PathBuf {
    Path::new("/run/drover-lab").join(lab)
}

/// The disks of the lab of that name.
pub fn disk_dir(lab: &str) -> PathBuf {
    cache_dir().join("lab/disks").join(lab)
}

/// Finds the source tree by searching upward from `CARGO_MANIFEST_DIR` or the working directory.
/// The compile-time path is not used, because clones may share a target directory.
pub fn source_dir() -> Result<PathBuf> {
    let start = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let start = match start {
        Some(dir) => dir,
        None => std::env::current_dir().map_err(Error::io("cannot find", "the current folder"))?,
    };
    let found = start.ancestors().find(|dir| dir.join("e2e/image/build-root").is_file());
    found.map(Path::to_owned).ok_or_else(|| {
        Error::other(format!("{}: expected to be run inside Drover's source tree", start.display()))
    })
}
