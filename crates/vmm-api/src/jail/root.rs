//! The root directory of a jailed VMM: a root-owned tmpfs. Host files and devices are bind-mounted
//! into it at their host paths, in the jail's private mount namespace.

use std::ffi::CStr;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, statat};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount,
    mount_change, mount_remount, move_mount, open_tree, unmount,
};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use super::JailError;

/// Mount flags that forbid executables and device nodes. Block devices are mounted without them.
const FILE_FLAGS: MountFlags =
    MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// Switches to a new root directory, built on `mount_point`, that contains only these paths.
/// `files` are read-only. The process must have a single thread.
pub fn pivot(
    volumes: &[&Path],
    files: &[PathBuf],
    state_dir: &Path,
    mount_point: &Path,
) -> Result<(), JailError> {
    let writable = volumes.iter().copied().chain([state_dir]).map(|path| (path, Access::Write));
    let readable = files.iter().map(|path| (path.as_path(), Access::Read));
    pivot_with(writable.chain(readable), c"mode=0755", mount_point)
}

/// Switches to a new root directory in which only `program` and the system's libraries are
/// visible, and in which 4 MiB can be written. The process must have a single thread.
pub fn pivot_for(program: &Path, mount_point: &Path) -> Result<(), JailError> {
    let libraries = ["/lib64", "/usr/lib64", "/lib/x86_64-linux-gnu", "/usr/lib/x86_64-linux-gnu"]
        .map(Path::new);
    let paths = libraries.into_iter().chain([program]).map(|path| (path, Access::Execute));
    pivot_with(paths, c"mode=0755,size=4m,nr_inodes=64", mount_point)
}

fn pivot_with<'a>(
    paths: impl Iterator<Item = (&'a Path, Access)>,
    options: &CStr,
    mount_point: &Path,
) -> Result<(), JailError> {
    let private = UnshareFlags::NEWNS | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS;
    // SAFETY: the process is single-threaded, and the descriptor table is not unshared.
    unsafe { unshare_unsafe(private) }.map_err(JailError::at("leaving the host's namespaces"))?;
    let failed = || JailError::at("creating an empty root directory");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .map_err(failed())?;
    // Resolve all paths before the new root hides `mount_point`.
    let shown = paths.map(|(path, access)| Ok((path, JailEntry::find(path, access)?)));
    let shown = shown.collect::<Result<Vec<_>, JailError>>()?;
    mount("drover-vmm", mount_point, "tmpfs", FILE_FLAGS, options).map_err(failed())?;
    for (path, found) in shown {
        if let Some(mut found) = found {
            found.attach(path, mount_point).map_err(mount_error(path))?;
        }
    }
    rustix::process::chdir(mount_point).map_err(failed())?;
    // This stacks the old root on top of the new one, from where it is unmounted.
    rustix::process::pivot_root(".", ".").map_err(failed())?;
    unmount(".", UnmountFlags::DETACH).map_err(failed())?;
    rustix::process::chdir("/").map_err(failed())
}

/// Mounts a volume into the mount namespace of a jailed VMM.
///
/// # Errors
/// When the volume does not exist, or cannot be mounted there.
pub fn show_to(namespace: &File, path: &Path) -> Result<(), JailError> {
    let missing = || io::Error::from(io::ErrorKind::NotFound);
    let mut found =
        JailEntry::find(path, Access::Write)?.ok_or_else(missing).map_err(mount_error(path))?;
    in_namespace(namespace, || found.attach(path, Path::new("/"))).map_err(mount_error(path))
}

/// Unmounts a volume from a VMM's jail. Succeeds if it is not mounted.
///
/// # Errors
/// When it cannot be unmounted there.
pub fn hide_from(namespace: &File, path: &Path) -> Result<(), JailError> {
    let hide = || {
        match unmount(path, UnmountFlags::DETACH) {
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => return Ok(()),
            result => result?,
        }
        std::fs::remove_file(path)
    };
    in_namespace(namespace, hide)
        .map_err(JailError::at(format!("unmounting {} from the VMM's jail", path.display())))
}

/// Runs `work` in another mount namespace, on a temporary thread.
fn in_namespace<T: Send>(
    namespace: &File,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            // SAFETY: only the thread's root and working directory are unshared, not its descriptor
            // table.
            unsafe { unshare_unsafe(UnshareFlags::FS) }?;
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
            work()
        });
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    })
}

fn mount_error(path: &Path) -> impl FnOnce(io::Error) -> JailError {
    JailError::at(format!("mounting {} in the VMM's jail", path.display()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    Execute,
}

/// A host file, directory or device to expose at the same path in a jail.
enum JailEntry {
    /// A detached bind mount.
    Mount { mount: OwnedFd, kind: FileType, access: Access },
    /// A file that only root can read, such as the kernel on some distributions. The jail gets a
    /// copy, so that its owner on the host is unchanged.
    Copy(File),
}

impl JailEntry {
    /// Returns `None` if the path does not exist; the VMM reports a better error later.
    fn find(path: &Path, access: Access) -> Result<Option<Self>, JailError> {
        let metadata = match std::fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            metadata => metadata.map_err(mount_error(path))?,
        };
        if access == Access::Read && metadata.mode() & 0o004 == 0 {
            return Ok(Some(Self::Copy(File::open(path).map_err(mount_error(path))?)));
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount =
            open_tree(CWD, path, flags).map_err(io::Error::from).map_err(mount_error(path))?;
        let kind = FileType::from_raw_mode(metadata.mode());
        Ok(Some(Self::Mount { mount, kind, access }))
    }

    /// Exposes the entry at `path` below `root`, unless it is already mounted there.
    fn attach(&mut self, path: &Path, root: &Path) -> io::Result<()> {
        let target = root.join(path.strip_prefix("/").unwrap_or(path));
        let directory = |path: &Path| DirBuilder::new().recursive(true).mode(0o755).create(path);
        directory(target.parent().unwrap_or(root))?;
        let (mount, kind, access) = match self {
            Self::Mount { mount, kind, access } => (mount, *kind, *access),
            Self::Copy(from) => {
                let mut options = OpenOptions::new();
                let mut to = options.write(true).create_new(true).mode(0o444).open(&target)?;
                return io::copy(from, &mut to).map(drop);
            }
        };
        if kind == FileType::Directory {
            directory(&target)?;
        } else {
            OpenOptions::new().append(true).create(true).mode(0o444).open(&target)?;
        }
        let (wanted, there) =
            (statat(&*mount, "", AtFlags::EMPTY_PATH)?, std::fs::metadata(&target)?);
        if (wanted.st_dev, wanted.st_ino) == (there.dev(), there.ino()) {
            return Ok(());
        }
        move_mount(mount.as_fd(), "", CWD, &target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        // Later mounts on the host must not propagate into the jail.
        mount_change(&target, MountPropagationFlags::PRIVATE)?;
        if kind == FileType::BlockDevice {
            return Ok(());
        }
        let flags = match access {
            Access::Read => FILE_FLAGS | MountFlags::RDONLY,
            Access::Write => FILE_FLAGS,
            Access::Execute => (FILE_FLAGS - MountFlags::NOEXEC) | MountFlags::RDONLY,
        };
        Ok(mount_remount(&target, MountFlags::BIND | flags, "")?)
    }
}
