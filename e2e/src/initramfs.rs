//! Builds the initramfs of the lab's hosts and small guests.

use std::path::Path;

use drover_guest::DRIVER_DIR;
use drover_test_guest::boot::{MODULE_DIR, initramfs_with, modules_in};

use crate::{Error, Result, paths};

/// The lab's initramfs: `drover-guest` as init, the modules of a folder under `/modules`, and the
/// folder `drivers` beside it, if there is one.
pub fn with_modules(modules: &Path) -> Result<Vec<u8>> {
    let read = |path: &Path| std::fs::read(path).map_err(Error::io("cannot read", path));
    let mut archive = initramfs_with(&read(&paths::program("drover-guest"))?);
    archive.folder(DRIVER_DIR);
    let drivers = modules.with_file_name(DRIVER_DIR);
    let drivers = drivers.exists().then_some((DRIVER_DIR, drivers.as_path()));
    for (directory, source) in [(MODULE_DIR, modules)].into_iter().chain(drivers) {
        for path in modules_in(source).map_err(Error::other)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            archive.executable(&format!("{directory}/{name}"), &read(&path)?);
        }
    }
    Ok(archive.finish())
}
