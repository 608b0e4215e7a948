//! Builds the initramfs of the lab's hosts and small guests.

use std::path::Path;

use drover_test_guest::boot::{MODULE_DIR, initramfs_with, modules_in};

use crate::{Error, Result, paths};

/// The lab's initramfs: `drover-guest` as init, and the modules of a folder under `/modules`.
pub fn with_modules(modules: &Path) -> Result<Vec<u8>> {
    let read = |path: &Path| std::fs::read(path).map_err(Error::io("cannot read", path));
    let mut archive = initramfs_with(&read(&paths::program("drover-guest"))?);
    for path in modules_in(modules).map_err(Error::other)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        archive.executable(&format!("{MODULE_DIR}/{name}"), &read(&path)?);
    }
    Ok(archive.finish())
}
