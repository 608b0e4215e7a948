//! Hides all files but the system's libraries, the program and its input.
//!
//! Debian 12 and 13 have Landlock, which needs no privileges. Many hosts from which guests are
//! imported do not, so there root builds an empty root directory instead.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use landlock::{
    ABI, Access, AccessFs, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    make_bitflags, path_beneath_rules,
};
use rustix::fs::{FileType, Mode};
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::thread::UnshareFlags;

use crate::Error;

const LIBRARIES: [&str; 6] =
    ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/etc/ld.so.cache"];
/// The empty root is built on this directory, in the program's own mount namespace.
const MOUNT_POINT: &CStr = c"/tmp";

/// A restriction that is prepared before `fork`, and applied after it.
#[derive(Debug)]
pub(super) enum FileAccess {
    /// A Landlock ruleset.
    Landlock(OwnedFd),
    /// The content of a new root directory.
    EmptyRoot { directories: BTreeSet<CString>, mounts: Vec<Mount> },
}

/// A bind mount.
#[derive(Debug)]
pub(super) struct Mount {
    source: CString,
    target: CString,
    is_file: bool,
}

impl FileAccess {
    /// Selects the mechanism that this machine offers.
    pub(super) fn best(programs: &[&Path], inputs: &[OwnedFd]) -> Result<Self, Error> {
        match Self::landlock(programs, inputs).map_err(io::Error::other)? {
            Some(landlock) => Ok(landlock),
            None if rustix::process::geteuid().is_root() => Ok(Self::empty_root(programs)?),
            None => Err(Error::Unavailable(
                "QEMU's tools cannot be sandboxed, because the kernel lacks Landlock; run this \
                 command as root"
                    .into(),
            )),
        }
    }

    fn landlock(programs: &[&Path], inputs: &[OwnedFd]) -> Result<Option<Self>, RulesetError> {
        let run = make_bitflags!(AccessFs::{ReadFile | Execute});
        let read = make_bitflags!(AccessFs::{ReadFile | IoctlDev});
        let mut rules = Ruleset::default()
            .handle_access(AccessFs::from_all(ABI::V6))?
            .create()?
            .add_rules(path_beneath_rules(visible(programs), run))?;
        for input in inputs {
            rules = rules.add_rule(PathBeneath::new(input, read))?;
        }
        Ok(Option::<OwnedFd>::from(rules).map(Self::Landlock))
    }

    /// The input files are reached through the program's own descriptors.
    pub(super) fn empty_root(programs: &[&Path]) -> io::Result<Self> {
        let under = |root: &CStr, path: &Path| {
            CString::new([root.to_bytes(), path.as_os_str().as_bytes()].concat())
        };
        let (mut directories, mut mounts) = (BTreeSet::new(), Vec::new());
        for path in visible(programs).chain([Path::new("/proc/self/fd")]) {
            let is_file = path.is_file();
            let parents = path.ancestors().skip(is_file.into());
            for directory in parents.filter(|directory| directory.parent().is_some()) {
                directories.insert(under(MOUNT_POINT, directory)?);
            }
            let (source, target) = (under(c"", path)?, under(MOUNT_POINT, path)?);
            mounts.push(Mount { source, target, is_file });
        }
        Ok(Self::EmptyRoot { directories, mounts })
    }

    /// Restricts the calling process. Does not allocate.
    pub(super) fn restrict(&self) -> io::Result<()> {
        match self {
            Self::Landlock(rules) => {
                // SAFETY: the call reads no memory.
                match unsafe {
                    libc::syscall(libc::SYS_landlock_restrict_self, rules.as_raw_fd(), 0)
                } {
                    0 => Ok(()),
                    _ => Err(io::Error::last_os_error()),
                }
            }
            Self::EmptyRoot { directories, mounts } => enter_root(directories, mounts),
        }
    }
}

fn visible<'a>(programs: &'a [&'a Path]) -> impl Iterator<Item = &'a Path> {
    LIBRARIES.iter().map(Path::new).filter(|path| path.exists()).chain(programs.iter().copied())
}

fn enter_root(directories: &BTreeSet<CString>, mounts: &[Mount]) -> io::Result<()> {
    // SAFETY: the file descriptor table is not unshared.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
    rustix::mount::mount_change(c"/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    rustix::mount::mount(c"tmpfs", MOUNT_POINT, c"tmpfs", MountFlags::NOSUID, c"mode=755")?;
    rustix::process::umask(Mode::empty());
    // The order of the set puts parents first.
    for directory in directories {
        rustix::fs::mkdir(directory.as_c_str(), Mode::from_raw_mode(0o755))?;
    }
    for Mount { source, target, is_file } in mounts {
        let (source, target) = (source.as_c_str(), target.as_c_str());
        if *is_file {
            rustix::fs::mknodat(rustix::fs::CWD, target, FileType::RegularFile, Mode::empty(), 0)?;
        }
        rustix::mount::mount_bind(source, target)?;
    }
    rustix::process::chroot(MOUNT_POINT)?;
    Ok(rustix::process::chdir(c"/")?)
}
