//! Builds the initramfs of the lab's hosts and small guests.

use std::path::Path;

use drover_test_guest::cpio::Archive;

use crate::{Error, Result};

/// The lab's initramfs: `init`, and the modules of a folder under `/modules`.
pub fn with_modules(init: &Path, modules: &Path) -> Result<Vec<u8>> {
    let read = |path: &Path| std::fs::read(path).map_err(Error::io("cannot read", path));
    let mut archive = Archive::default();
    for folder in ["dev", "proc", "sys", "modules"] {
        archive.folder(folder);
    }
    archive.device("dev/console", 5, 1);
    archive.executable("init", &read(init)?);
    let entries = std::fs::read_dir(modules).map_err(Error::io("cannot list", modules))?;
    let mut paths: Vec<_> = entries.flatten().map(|e| e.path()).collect();
    paths.sort();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        archive.executable(&format!("modules/{name}"), &read(&path)?);
    }
    Ok(archive.finish())
}
