//! The ways in which tests damage a stored file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

const PAGE_BYTES: usize = 4096;

/// The content of every regular file below a directory, by its relative path.
pub type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Reads all files below `root`, so that a test also covers those that are added later.
pub fn read_all(root: &Path) -> io::Result<Files> {
    let (mut files, mut folders) = (Files::new(), vec![PathBuf::new()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root.join(&folder))? {
            let entry = entry?;
            let (name, kind) = (folder.join(entry.file_name()), entry.file_type()?);
            if kind.is_dir() {
                folders.push(name);
            } else if kind.is_file() {
                files.insert(name, fs::read(entry.path())?);
            }
        }
    }
    Ok(files)
}

/// Replaces everything below `root` with these files.
pub fn write_all(root: &Path, files: &Files) -> io::Result<()> {
    fs::remove_dir_all(root)?;
    files.iter().try_for_each(|(name, content)| {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap_or(root))?;
        fs::write(path, content)
    })
}

/// Each distinct damage to each file, with a description. `older` has earlier versions of the files.
pub fn variants(files: &Files, older: &Files) -> Vec<(String, Files)> {
    let mut all = Vec::new();
    for (name, content) in files {
        let (mut zeroed, mut changed) = (content.clone(), content.clone());
        zeroed[content.len().saturating_sub(1) / PAGE_BYTES * PAGE_BYTES..].fill(0);
        changed.iter_mut().skip(content.len() / 2).take(1).for_each(|byte| *byte ^= 0x20);
        let damages = [
            ("missing", None),
            ("empty", Some(&[][..])),
            ("cut in half", Some(&content[..content.len() / 2])),
            ("its last page zeroed", Some(&zeroed)),
            ("one byte changed", Some(&changed)),
            ("an older version", Some(older.get(name).unwrap_or(content))),
        ];
        for (damage, left) in damages.into_iter().filter(|(_, left)| *left != Some(content)) {
            let mut damaged = files.clone();
            match left {
                Some(left) => damaged.insert(name.clone(), left.to_vec()),
                None => damaged.remove(name),
            };
            all.push((format!("{}: {damage}", name.display()), damaged));
        }
    }
    all
}
