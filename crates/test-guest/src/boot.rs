//! The first steps of an init program, which the lab's guest shares.

use std::ffi::CStr;
use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, mount};

use crate::cpio::Archive;
use crate::{Result, context};

/// The directory in the guest whose modules init loads, in the order of their names.
pub const MODULE_DIR: &str = "modules";

/// Begins an initramfs with this program as init, a console, and the directories that init needs.
#[must_use]
pub fn initramfs_with(init: &[u8]) -> Archive {
    let mut archive = Archive::default();
    for directory in ["dev", "proc", "sys", MODULE_DIR] {
        archive.folder(directory);
    }
    archive.device("dev/console", 5, 1);
    archive.executable("init", init);
    archive
}

/// Mounts /proc, /sys and /dev.
pub fn mount_kernel_filesystems() -> Result<()> {
    for (kind, target) in [("proc", "/proc"), ("sysfs", "/sys"), ("devtmpfs", "/dev")] {
        mount(kind, target, kind, MountFlags::empty(), None).map_err(context(target))?;
    }
    Ok(())
}

/// The files of a directory of modules, in the order in which they must be loaded.
pub fn modules_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory).map_err(context(directory.display()))?;
    let mut modules: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    modules.sort();
    Ok(modules)
}

/// Loads a kernel module, which must not be compressed.
pub fn load_module(path: &Path, parameters: &CStr) -> std::io::Result<()> {
    Ok(rustix::system::finit_module(File::open(path)?, parameters, 0)?)
}
