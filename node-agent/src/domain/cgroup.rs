//! Limits each VMM's memory, threads and CPU share. Each VMM has its own cgroup below that of the
//! agent's unit, which systemd delegates:
//!
//! ```text
//! drover-agent.service/agent        the agent (`DelegateSubgroup=`)
//!                     /earlier      VMMs that older agents started in the unit's own cgroup
//!                     /vmm-<uid>    one VMM, which outlives the agent there
//! ```
//!
//! systemd before 254 starts the agent in the unit's own cgroup, which the kernel allows only while
//! that has no controllers enabled for its children. There the agent moves itself, and the unit
//! disables the controllers whenever the agent has ended. That removes the VMMs' limits until the next
//! agent restores them, but stops no VMM (I4).
//!
//! Under CPU contention, domains get CPU time in proportion to their vCPUs, regardless of a VMM's
//! thread count and nice values. Disk I/O is limited in the VMM instead, because a cgroup limit
//! would also throttle a migration's disk copies.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use drover_proto::v1::Finding;
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::Domain;
use crate::desired::Role;

const ROOT: &str = "/sys/fs/cgroup";
/// The agent's own cgroup, as set by `DelegateSubgroup=`.
const AGENT: &str = "agent";
const EARLIER: &str = "earlier";
/// Set by a unit that disables the controllers through the link at this path.
const LINK_VARIABLE: &str = "DROVER_CGROUP_LINK";
/// An extended attribute of a VMM's cgroup that keeps its `memory.max` while there is no such file.
const MEMORY_ATTRIBUTE: &str = "user.drover.memory_max";
/// Allowance for the page cache, which counts towards the limit. A small guest may have large
/// disks.
const MEMORY_HEADROOM_BYTES: u64 = 1 << 30;
/// A VMM has one thread per vCPU and device, and up to 18 per disk queue, mostly io_uring workers.
/// Without io_uring, its disks share 1,024.
const THREADS_MAX: u64 = 2048;

/// The agent's `cpu.weight`: more than a core beside 1,000 busy vCPUs on 64 cores. It renews leases,
/// and runs `nft` and `lvm`.
const AGENT_WEIGHT: u32 = 2000;
/// `cpu.weight` per vCPU, which is the kernel's default. The maximum weight is 10,000.
const VCPU_WEIGHT: u32 = 100;
const WEIGHT_MAX: u32 = 10_000;
/// Weight multiplier during an incoming migration: the guest is paused until the last pages are
/// received, and must then catch up.
const ARRIVAL_FACTOR: u32 = 4;

impl Domain {
    /// Updates the VMM's `cpu.weight` if it has changed.
    pub(super) fn share_cpu(&mut self) {
        let (Some(assigned), Some(pid)) = (self.desired.assigned(), self.vmm.pid()) else { return };
        let factor =
            if matches!(assigned.role, Role::Incoming { .. }) { ARRIVAL_FACTOR } else { 1 };
        let weight = assigned.spec.vcpus.saturating_mul(VCPU_WEIGHT * factor).min(WEIGHT_MAX);
        if self.cpu_weight.replace((pid, weight)) == Some((pid, weight)) {
            return;
        }
        let Some(unit) = prepared_unit() else { return };
        if let Err(error) =
            fs::write(group_in(unit, &self.uid).join("cpu.weight"), weight.to_string())
        {
            // An older agent started the VMM without a cgroup, or the cpu controller is not
            // delegated.
            tracing::debug!(uid = self.uid, %error, "cannot set the VMM's CPU weight");
        }
    }
}

/// Gives the agent its CPU weight. It needs that most at its start, when it takes over all domains.
pub fn prepare() {
    prepared_unit();
}

/// For `vpsctl doctor`: whether VMMs get cgroups.
pub(crate) fn finding() -> Finding {
    match prepared_unit() {
        Some(_) => Finding::new("cgroups", "each VMM has limits on memory and threads"),
        None => Finding::new("cgroups", "VMMs have no limits on memory and threads")
            .warn_if(true, "run the agent as drover-agent.service under systemd, with cgroup v2"),
    }
}

/// The unit's cgroup, ready for child cgroups. Logs once if it is unavailable.
fn prepared_unit() -> Option<&'static Path> {
    static UNIT: OnceLock<Option<PathBuf>> = OnceLock::new();
    let unit = UNIT.get_or_init(|| match delegated() {
        Ok(unit) => Some(unit),
        Err(error) => {
            tracing::warn!(
                %error,
                "VMMs run without limits on memory and threads: run the agent with the \
                 drover-agent.service of its release"
            );
            None
        }
    });
    unit.as_deref()
}

/// Creates a VMM's cgroup, sets its limits and opens its `cgroup.procs`. Returns `None` on failure.
pub(super) fn make(domain_uid: &str, memory_bytes: u64) -> Option<File> {
    let group = group_in(prepared_unit()?, domain_uid);
    let limit = 2 * memory_bytes + MEMORY_HEADROOM_BYTES;
    let make = || {
        make_dir(&group)?;
        set_limits(&group, limit.to_string().as_bytes())?;
        OpenOptions::new().write(true).open(group.join("cgroup.procs"))
    };
    match make() {
        Ok(processes) => Some(processes),
        Err(error) => {
            tracing::warn!(group = %group.display(), %error, "cannot create the cgroup; the VMM runs without limits");
            None
        }
    }
}

fn set_limits(group: &Path, memory_max: &[u8]) -> io::Result<()> {
    fs::write(group.join("memory.max"), memory_max)?;
    fs::write(group.join("pids.max"), THREADS_MAX.to_string())?;
    if let Err(error) = setxattr(group, MEMORY_ATTRIBUTE, memory_max, XattrFlags::empty()) {
        tracing::debug!(%error, "cannot record the VMM's memory limit");
    }
    Ok(())
}

/// Sets the limits of all VMMs again, in case the controllers were disabled.
fn restore_limits(unit: &Path) -> io::Result<()> {
    for group in fs::read_dir(unit)?.flatten().map(|entry| entry.path()) {
        let mut memory_max = [0; 20];
        if let Ok(length) = getxattr(&group, MEMORY_ATTRIBUTE, &mut memory_max[..])
            && let Err(error) = set_limits(&group, &memory_max[..length])
        {
            tracing::warn!(group = %group.display(), %error, "cannot restore the VMM's limits");
        }
    }
    Ok(())
}

/// Removes the cgroup of a VMM that has exited.
pub(super) fn remove(domain_uid: &str) {
    if let Ok(unit) = unit() {
        // The cgroup does not exist if the VMM ran without limits.
        let _ = fs::remove_dir(group_in(&unit, domain_uid));
    }
}

fn group_in(unit: &Path, domain_uid: &str) -> PathBuf {
    unit.join(format!("vmm-{domain_uid}"))
}

/// Returns the unit's cgroup after enabling controllers for its children.
fn delegated() -> io::Result<PathBuf> {
    if let Some(link) = std::env::var_os(LINK_VARIABLE) {
        enter_subgroup(Path::new(ROOT), &fs::read_to_string("/proc/self/cgroup")?, link.as_ref())?;
    }
    let unit = unit()?;
    // A cgroup that enables controllers for its children cannot contain processes.
    let left = fs::read_to_string(unit.join("cgroup.procs"))?;
    if !left.is_empty() {
        let earlier = unit.join(EARLIER);
        make_dir(&earlier)?;
        for pid in left.lines() {
            match fs::write(earlier.join("cgroup.procs"), pid) {
                // The process has already exited.
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                moved => moved?,
            }
        }
    }
    fs::write(unit.join("cgroup.subtree_control"), "+memory +pids")?;
    restore_limits(&unit)?;
    if let Err(error) = fs::write(unit.join("cgroup.subtree_control"), "+cpu") {
        tracing::warn!(%error, "cannot enable CPU weights for VMMs: the agent's unit needs Delegate=cpu memory pids");
        return Ok(unit);
    }
    fs::write(unit.join(AGENT).join("cpu.weight"), AGENT_WEIGHT.to_string())?;
    if let Ok(earlier) = fs::read_to_string(unit.join(EARLIER).join("cgroup.procs")) {
        // These VMMs share one cgroup, so weight it by their number.
        let weight = (earlier.lines().count() as u32 * VCPU_WEIGHT).clamp(VCPU_WEIGHT, WEIGHT_MAX);
        fs::write(unit.join(EARLIER).join("cpu.weight"), weight.to_string())?;
    }
    Ok(unit)
}

/// Moves the agent to its own cgroup, unless systemd has started it there. Only in the first case does
/// `link` exist afterwards. `groups` is the content of `/proc/self/cgroup`.
fn enter_subgroup(root: &Path, groups: &str, link: &Path) -> io::Result<()> {
    // It is missing at the first start.
    let _ = fs::remove_file(link);
    let Some(unit) = own_cgroup(groups).filter(|path| path.ends_with(".service")) else {
        return Ok(());
    };
    let unit = root.join(unit);
    // First, so that no crash leaves the controllers enabled without it.
    std::os::unix::fs::symlink(unit.join("cgroup.subtree_control"), link)?;
    make_dir(&unit.join(AGENT))?;
    fs::write(unit.join(AGENT).join("cgroup.procs"), std::process::id().to_string())
}

/// The unit's cgroup, which is the parent of the agent's.
fn unit() -> io::Result<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    parse_unit_cgroup(&groups).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::NotFound,
            "the agent is not in the `agent` child cgroup of its unit",
        )
    })
}

/// Finds the agent's cgroup in `/proc/self/cgroup`, where the cgroup v2 entry starts with `0::`.
fn own_cgroup(groups: &str) -> Option<&str> {
    groups.lines().find_map(|line| line.strip_prefix("0::/"))
}

fn parse_unit_cgroup(groups: &str) -> Option<PathBuf> {
    let unit = own_cgroup(groups)?.strip_suffix(AGENT)?.strip_suffix('/')?;
    Some(Path::new(ROOT).join(unit))
}

fn make_dir(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the `ExecStopPost` of the agent's unit.
    fn run_stop_command(link: &Path) {
        let unit = include_str!("../../drover-agent.service");
        assert!(unit.contains(&format!("Environment={LINK_VARIABLE}=")));
        let script = unit.lines().find_map(|line| line.strip_prefix("ExecStopPost=-/bin/sh -c "));
        let script = script.unwrap().trim_matches('\'').replace("$$", "$");
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-c", &script]).env(LINK_VARIABLE, link).status().unwrap().success());
    }

    #[test]
    fn the_unit_disables_the_controllers_only_after_an_agent_that_moved_itself() {
        let root = tempfile::tempdir().unwrap();
        let (root, link) = (root.path(), root.path().join("link"));
        let (unit, controllers) =
            (root.join("a.service"), root.join("a.service/cgroup.subtree_control"));
        fs::create_dir(&unit).unwrap();
        for (groups, moves) in [
            ("0::/a.service\n", true),
            ("0::/a.service\n", true),
            ("0::/a.service/agent\n", false),
            ("0::/session-1.scope\n", false),
            ("0::/\n", false),
        ] {
            let _ = fs::remove_dir_all(unit.join(AGENT));
            enter_subgroup(root, groups, &link).unwrap();
            let moved = fs::read_to_string(unit.join("agent/cgroup.procs")).ok();
            assert_eq!(moved, moves.then(|| std::process::id().to_string()), "{groups}");
            fs::write(&controllers, "enabled").unwrap();
            run_stop_command(&link);
            let expected = if moves { "-cpu -memory -pids\n" } else { "enabled" };
            assert_eq!(fs::read_to_string(&controllers).unwrap(), expected, "{groups}");
        }
    }

    #[test]
    fn limits_return_after_the_controllers_were_disabled() {
        // Before Linux 6.6, a tmpfs has no attributes for users.
        let unit = tempfile::tempdir_in("/var/tmp").unwrap();
        let (vmm, agent) = (group_in(unit.path(), "a"), unit.path().join(AGENT));
        [&vmm, &agent].into_iter().try_for_each(fs::create_dir).unwrap();
        set_limits(&vmm, b"3221225472").unwrap();
        let files = ["memory.max", "pids.max"].map(|name| vmm.join(name));
        files.iter().try_for_each(fs::remove_file).unwrap();
        restore_limits(unit.path()).unwrap();
        assert_eq!(files.map(|file| fs::read_to_string(file).unwrap()), ["3221225472", "2048"]);
        assert!(!agent.join("memory.max").exists());
    }

    /// VMM cgroups are created only if the agent runs in its own child cgroup.
    #[test]
    fn the_unit_cgroup_is_the_parent_of_the_agent_cgroup() {
        let unit = "/sys/fs/cgroup/system.slice/drover-agent.service";
        let found = parse_unit_cgroup("0::/system.slice/drover-agent.service/agent\n");
        assert_eq!(found.as_deref(), Some(Path::new(unit)));
        for other in [
            "0::/system.slice/drover-agent.service\n",
            "0::/\n",
            "0::/agent\n",
            "1:cpu:/x/agent\n",
            "",
        ] {
            assert_eq!(parse_unit_cgroup(other), None, "{other}");
        }
    }
}
