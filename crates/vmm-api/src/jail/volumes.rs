//! Volume permissions: a volume can be opened by root and by the VMM user it was last assigned to.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use rustix::process::{Gid, Uid};

use super::JailError;

/// From `linux/posix_acl_xattr.h`.
const ACL_NAME: &str = "system.posix_acl_access";
const ACL_VERSION: u32 = 2;
const ACL_UNDEFINED_ID: u32 = u32::MAX;
const READ_WRITE: u16 = 6;

/// Grants `user` read and write access to the file or block device at `path`, and revokes the
/// previous user's. A missing path is ignored; the VMM reports a better error later.
///
/// # Errors
/// If the user still cannot open it, for example because an NFS server admits only one user.
pub fn give(path: &Path, user: u32) -> Result<(), JailError> {
    try_give(path, user).map_err(JailError::at(format!(
        "giving user {user} read and write access to {} (check its mode, and that its filesystem is \
         writable and lets root change owners)",
        path.display()
    )))
}

fn try_give(path: &Path, user: u32) -> io::Result<()> {
    let metadata = match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    match FileType::from_raw_mode(metadata.mode()) {
        // udev may reset the device's owner and mode at any time, but leaves the ACL alone.
        FileType::BlockDevice => {
            rustix::fs::setxattr(path, ACL_NAME, &access_list(user), XattrFlags::empty())?;
        }
        FileType::RegularFile if metadata.uid() != user => {
            let owner = (Some(Uid::from_raw(user)), Some(Gid::from_raw(user)));
            match rustix::fs::chown(path, owner.0, owner.1) {
                // The NFS server maps root to the file's owner. The directory's mode keeps other
                // users out.
                Err(Errno::PERM | Errno::ACCESS | Errno::INVAL) => {
                    rustix::fs::chmod(path, Mode::from_raw_mode(0o666))?;
                }
                result => result?,
            }
        }
        _ => return Ok(()),
    }
    may_open(&rustix::fs::openat(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?, user)
}

/// The ACL of a block device: udev's mode 0660 plus one user.
fn access_list(user: u32) -> Vec<u8> {
    let mut list = ACL_VERSION.to_le_bytes().to_vec();
    let entries = [
        (0x01, READ_WRITE, ACL_UNDEFINED_ID), // the owner
        (0x02, READ_WRITE, user),
        (0x04, READ_WRITE, ACL_UNDEFINED_ID), // the group
        (0x10, READ_WRITE, ACL_UNDEFINED_ID), // the mask
        (0x20, 0, ACL_UNDEFINED_ID),          // others
    ];
    for (tag, permissions, id) in entries {
        list.extend(u16::to_le_bytes(tag));
        list.extend(permissions.to_le_bytes());
        list.extend(id.to_le_bytes());
    }
    list
}

/// Asks the filesystem whether `user` may read and write, which an NFS server decides itself.
fn may_open(found: &OwnedFd, user: u32) -> io::Result<()> {
    let flags = libc::AT_EACCESS | libc::AT_EMPTY_PATH;
    // SAFETY: setfsuid and setfsgid take integers and affect only the calling thread's file access.
    // faccessat2 reads a static empty string.
    unsafe {
        let before = (libc::setfsgid(user), libc::setfsuid(user));
        let (descriptor, wanted) = (found.as_raw_fd(), libc::R_OK | libc::W_OK);
        let path = c"".as_ptr();
        let answer = libc::syscall(libc::SYS_faccessat2, descriptor, path, wanted, flags);
        let error = io::Error::last_os_error();
        libc::setfsuid(before.1.cast_unsigned());
        libc::setfsgid(before.0.cast_unsigned());
        if answer == 0 { Ok(()) } else { Err(error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_volume_has_one_user_at_a_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let descriptor = || OwnedFd::from(file.reopen().unwrap());
        for (user, other) in [(70_001, 70_002), (70_002, 70_001)] {
            give(file.path(), user).unwrap();
            may_open(&descriptor(), user).unwrap();
            assert_eq!(
                may_open(&descriptor(), other).unwrap_err().raw_os_error(),
                Some(libc::EACCES)
            );
        }
        give(Path::new("/no/such/volume"), 70_001).unwrap();
    }
}
