//! Landlock rules for the files that are visible in the jail. As a second layer of defence behind
//! the mount namespace, they forbid executing files, creating devices, links or pipes, and creating
//! files outside the state directory.

use std::error::Error;
use std::path::Path;

use landlock::{
    ABI, Access, AccessFs, AccessNet, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, Scope, make_bitflags,
};

/// The Landlock ABI version. Later versions restrict more and are untested.
const VERSION: ABI = ABI::V6;

/// Restricts the calling thread and its future children. Older kernels enforce the rules they
/// support.
pub(super) fn restrict(state_dir: &Path, has_network: bool) -> Result<(), Box<dyn Error>> {
    let mut rules = Ruleset::default().handle_access(AccessFs::from_all(VERSION))?;
    if !has_network {
        rules = rules.handle_access(AccessNet::from_all(VERSION))?;
    }
    // The rule covers the whole root directory, so it also applies to hot-plugged volumes.
    let open = make_bitflags!(AccessFs::{ReadFile | WriteFile | ReadDir | Truncate | IoctlDev});
    let keep = make_bitflags!(AccessFs::{MakeReg | RemoveFile});
    rules
        .scope(Scope::AbstractUnixSocket)?
        .create()?
        .add_rule(PathBeneath::new(PathFd::new("/")?, open))?
        .add_rule(PathBeneath::new(PathFd::new(state_dir)?, open | keep))?
        .restrict_self()?;
    Ok(())
}

/// Restricts a helper program to reading and executing, and to regular files in `directory`.
pub(super) fn restrict_helper(directory: &Path) -> Result<(), Box<dyn Error>> {
    let write = make_bitflags!(AccessFs::{WriteFile | Truncate | MakeReg | RemoveFile});
    Ruleset::default()
        .handle_access(AccessFs::from_all(VERSION))?
        .scope(Scope::AbstractUnixSocket | Scope::Signal)?
        .create()?
        .add_rule(PathBeneath::new(PathFd::new("/")?, AccessFs::from_read(VERSION)))?
        .add_rule(PathBeneath::new(PathFd::new(directory)?, write))?
        .restrict_self()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::io::ErrorKind::PermissionDenied;

    use super::*;

    /// Restricts only one thread, which exits with the test.
    #[test]
    #[ignore = "needs Landlock"]
    fn files_can_be_created_only_in_the_state_directory() {
        if !drover_vmm_api::host::has_landlock() {
            return drover_test_skip::skip(drover_test_skip::Requirement::Landlock);
        }
        let dir = tempfile::tempdir().unwrap();
        let (state, volume) = (dir.path().join("state"), dir.path().join("volume"));
        fs::create_dir(&state).unwrap();
        fs::write(&volume, "data").unwrap();
        std::thread::spawn(move || {
            rustix::thread::set_no_new_privs(true).unwrap();
            restrict(&state, false).unwrap();
            File::options().read(true).write(true).open(&volume).unwrap();
            fs::write(state.join("exit.json.new"), "{}").unwrap();
            fs::rename(state.join("exit.json.new"), state.join("exit.json")).unwrap();
            let denied = [
                fs::write(volume.with_file_name("other"), ""),
                fs::remove_file(&volume),
                std::os::unix::fs::symlink("/etc/shadow", state.join("link")),
                std::process::Command::new("/bin/true").status().map(drop),
            ];
            for attempt in denied {
                assert_eq!(attempt.unwrap_err().kind(), PermissionDenied);
            }
        })
        .join()
        .unwrap();
    }
}
