//! Path resolution and limits for filesystems with symbolic links: ext4 and XFS.
//!
//! Their crates are only given paths without links. Links are followed here, with a limit on their
//! number and length.

use super::filesystem::{FsError, LINKS_MAX, PATH_BYTES_MAX, PATH_STEPS_MAX};

/// The type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileType {
    Regular,
    Directory,
    Link,
    Other,
}

/// The attributes of an inode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inode {
    pub(crate) file_type: FileType,
    pub(crate) bytes: u64,
}

/// A mounted filesystem. Paths are absolute, and only their last component may be a link.
pub(crate) trait UnixFilesystem {
    /// The filesystem's type, for messages.
    fn kind(&self) -> &'static str;
    fn uuid(&self) -> String;
    fn label(&self) -> &str;
    /// The size of the volume in bytes.
    fn size(&self) -> u64;
    fn inode(&self, path: &str) -> Result<Inode, FsError>;
    fn link_target(&self, path: &str) -> Result<Vec<u8>, FsError>;
    /// The names in a directory. Boot files always have UTF-8 names, so others are skipped.
    fn names(&self, path: &str) -> Result<Vec<String>, FsError>;
    /// Fills `content` from the start of a regular file.
    fn read_exact(&self, path: &str, content: &mut [u8]) -> Result<(), FsError>;
}

impl dyn UnixFilesystem {
    pub(crate) fn list(&self, components: &[&str]) -> Result<Vec<String>, FsError> {
        let (path, inode) = self.resolve(components)?;
        if inode.file_type != FileType::Directory {
            return Err(FsError::NotFound);
        }
        self.names(&path)
    }

    pub(crate) fn read(&self, components: &[&str], bytes_max: u64) -> Result<Vec<u8>, FsError> {
        let (path, Inode { file_type, bytes }) = self.resolve(components)?;
        if file_type != FileType::Regular {
            return Err(FsError::NoFile);
        }
        if bytes > bytes_max {
            return Err(FsError::TooLarge { bytes, bytes_max });
        }
        // Only a sparse file can exceed its filesystem, and kernels and initrds are not sparse.
        if bytes > self.size() {
            return Err(FsError::Damaged("a file is larger than the filesystem".into()));
        }
        let mut content = vec![0; bytes as usize];
        self.read_exact(&path, &mut content)?;
        Ok(content)
    }

    pub(crate) fn exists(&self, components: &[&str]) -> Result<bool, FsError> {
        match self.resolve(components) {
            Ok(_) => Ok(true),
            Err(FsError::NotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Resolves symbolic links, and returns the canonical path and its inode.
    fn resolve(&self, components: &[&str]) -> Result<(String, Inode), FsError> {
        let mut remaining: Vec<String> = components.iter().rev().map(|c| (*c).to_owned()).collect();
        let mut path = String::from("/");
        let mut inode = self.inode("/")?;
        let (mut steps, mut links) = (0, 0);
        while let Some(component) = remaining.pop() {
            steps += 1;
            if steps > PATH_STEPS_MAX || path.len() + component.len() > PATH_BYTES_MAX {
                return Err(FsError::TooDeep);
            }
            if inode.file_type != FileType::Directory {
                return Err(FsError::NotFound);
            }
            if component == ".." {
                path.truncate(path.rfind('/').unwrap_or_default().max(1));
                inode = self.inode(&path)?;
                continue;
            }
            let next = format!("{}/{component}", path.trim_end_matches('/'));
            let found = self.inode(&next)?;
            if found.file_type != FileType::Link {
                (path, inode) = (next, found);
                continue;
            }
            links += 1;
            if links > LINKS_MAX {
                return Err(FsError::TooDeep);
            }
            // Checked before the crate allocates memory for the whole link.
            if found.bytes > PATH_BYTES_MAX as u64 {
                return Err(FsError::Damaged("a symbolic link is too long".into()));
            }
            let target = self.link_target(&next)?;
            let Ok(target) = str::from_utf8(&target) else { return Err(FsError::NotFound) };
            if target.starts_with('/') {
                "/".clone_into(&mut path);
                inode = self.inode("/")?;
            }
            let names = target.split('/').rev().filter(|name| !name.is_empty() && *name != ".");
            remaining.extend(names.map(str::to_owned));
            if remaining.len() > PATH_STEPS_MAX {
                return Err(FsError::TooDeep);
            }
        }
        Ok((path, inode))
    }
}
