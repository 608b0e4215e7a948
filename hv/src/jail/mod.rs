//! The VMM's jail: a sandbox that contains a guest that escapes from its virtual machine.
//!
//! The node agent starts `drover-vmm run --jail-user` as root, as the first process of a new PID
//! namespace. While the process still has one thread and no guest, [`enter`] applies these layers:
//!
//! | layer | remaining access |
//! | --- | --- |
//! | root directory ([`root`]) | the domain's disks, boot files (read-only) and state directory |
//! | network namespace | no interfaces; shared by all VMMs of a node |
//! | IPC and UTS namespaces | nothing on the host |
//! | user | one per domain, which owns the domain's disks ([`volumes`]) |
//! | capabilities | none, and none can be gained |
//! | Landlock ([`files`]) | opening visible files, and creating files in the state directory |
//! | system calls ([`seccomp`]) | an allow-list, which is narrower for vCPU and device threads |
//!
//! The VMM holds all other host resources as open descriptors: KVM, its taps, its API socket, and
//! the migration connections that the agent passes in ([`sockets`](crate::vmm::sockets)). The guest
//! can therefore run, reboot and finish a migration while the agent is down. The agent mounts
//! hot-plugged disks into the jail ([`root::show_to`]).
//!
//! The emulator of a TPM gets a jail of its own with the same layers ([`start_tpm`]), in the VMM's PID
//! namespace, so it ends with the VMM. It sees no file of the domain. Its system call filter lists
//! the forbidden calls instead of the allowed ones, which depend on the versions of its libraries.
//!
//! The jail fails closed: a VMM that cannot get its own user and root directory, leave the host's
//! network or install its system call filter refuses to start. Landlock is optional; the agent logs
//! when a host lacks it.

pub mod files;
pub mod seccomp;

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use drover_vmm_api::config::{DomainConfig, FirmwareConfig, video_rom};
use drover_vmm_api::host::{SWTPM, io_uring_group};
use drover_vmm_api::jail::{JailError, root, volumes};
use rustix::process::{DumpableBehavior, Gid, Resource, Rlimit, Uid, setrlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, UnshareFlags, move_into_link_name_space,
    unshare_unsafe,
};

use crate::tpm::Emulator;
pub use seccomp::{ThreadKind, Violation, restrict};

/// `RLIMIT_NICE`: the lowest permitted nice value is 20 minus this. Migration threads and the vCPUs
/// of a newly migrated guest raise their priority ([`machine`](crate::machine)).
const NICE_LIMIT: u64 = 30;

/// Jails the calling process as `user`. The process must be root and single-threaded. The new root
/// is built on `mount_point`, an existing host directory whose path the process no longer needs.
///
/// # Errors
/// Fails if the jail is incomplete, in which case the process must not run a guest.
pub fn enter(
    user: u32,
    config: &DomainConfig,
    state_dir: &Path,
    network: Option<&Path>,
    violation: Violation,
    mount_point: &Path,
) -> Result<(), JailError> {
    network.map(leave_network).transpose()?;
    let limits = [(Resource::Nice, NICE_LIMIT), (Resource::Core, 0)];
    for (resource, limit) in limits {
        let limit = Rlimit { current: Some(limit), maximum: Some(limit) };
        if let Err(error) = setrlimit(resource, limit) {
            tracing::warn!(?resource, %error, "cannot set a resource limit for the jail");
        }
    }
    load_time_zone();
    // /proc is not visible inside the jail.
    let groups = Vec::from_iter(io_uring_group().map(Gid::from_raw));
    let volumes = volumes_of(config);
    volumes.iter().try_for_each(|path| volumes::give(path, user))?;
    root::pivot(&volumes, &boot_files(config), state_dir, mount_point)?;
    let owner = (Some(Uid::from_raw(user)), Some(Gid::from_raw(user)));
    rustix::fs::chown(state_dir, owner.0, owner.1).map_err(JailError::at(format!(
        "changing the owner of {} to the VMM's user",
        state_dir.display()
    )))?;
    drop_privileges(user, &groups)?;
    let has_network = network.is_none();
    if let Err(error) = files::restrict(state_dir, has_network) {
        tracing::warn!(%error, "the VMM runs without Landlock");
    }
    seccomp::restrict_process(violation, has_network)
        .map_err(JailError::at("installing the system call filter"))
}

/// Starts the emulator of a TPM, in a jail if there is a `user`. The process must be single-threaded.
/// `directory` is as the mount point of [`enter`]; without a jail, the emulator's files go there.
///
/// # Errors
/// Fails if the emulator is not installed, or its jail is incomplete.
pub fn start_tpm(
    user: Option<u32>,
    network: Option<&Path>,
    directory: &Path,
) -> std::io::Result<Emulator> {
    let files = if user.is_some() {
        "/tpm".into()
    } else {
        directory.join(format!("tpm-{}", uuid::Uuid::new_v4()))
    };
    let (own, network, mount_point) =
        (files.clone(), network.map(Path::to_owned), directory.to_owned());
    let confine = move || -> Result<(), JailError> {
        if user.is_some() {
            network.as_deref().map(leave_network).transpose()?;
            root::pivot_for(Path::new(SWTPM), &mount_point)?;
        }
        let failed = || JailError::at("creating the TPM's directory");
        std::fs::DirBuilder::new().mode(0o700).create(&own).map_err(failed())?;
        let Some(user) = user else { return Ok(()) };
        std::os::unix::fs::chown(&own, Some(user), Some(user)).map_err(failed())?;
        let no_core = Rlimit { current: Some(0), maximum: Some(0) };
        setrlimit(Resource::Core, no_core).map_err(JailError::at("forbidding core dumps"))?;
        drop_privileges(user, &[])?;
        // The VMM logs a missing Landlock.
        let _ = files::restrict_helper(&own);
        seccomp::restrict_helper().map_err(JailError::at("installing the system call filter"))
    };
    // Only the error's number reaches the parent.
    let confine = move || confine().map_err(JailError::into_source);
    // SAFETY: the process has a single thread.
    unsafe { Emulator::spawn(&files, confine) }
}

/// Joins the empty network namespace at this path. The path vanishes if the agent has just exited;
/// a new namespace isolates as well.
fn leave_network(network: &Path) -> Result<(), JailError> {
    let left = match File::open(network) {
        Ok(shared) => move_into_link_name_space(shared.as_fd(), Some(LinkNameSpaceType::Network)),
        // SAFETY: the file descriptor table is not unshared.
        Err(_) => unsafe { unshare_unsafe(UnshareFlags::NEWNET) },
    };
    left.map_err(JailError::at("leaving the host's network namespace"))
}

/// Makes the C library load the host's time zone now. Otherwise it would open the file on a vCPU
/// thread, when the guest first reads the hardware clock.
fn load_time_zone() {
    // SAFETY: all zeros are a valid `tm`, and the call writes to nothing else.
    unsafe {
        let mut time = std::mem::zeroed();
        libc::gmtime_r(&0, &raw mut time);
    }
}

/// Switches permanently to `user` and drops all capabilities.
fn drop_privileges(user: u32, groups: &[Gid]) -> Result<(), JailError> {
    use rustix::thread as own;
    let failed = || JailError::at::<rustix::io::Errno>("dropping root privileges");
    for capability in CapabilitySet::all().iter() {
        match own::remove_capability_from_bounding_set(capability) {
            // Older kernels return EINVAL for unknown capabilities.
            Ok(()) | Err(rustix::io::Errno::INVAL) => {}
            Err(error) => return Err(failed()(error)),
        }
    }
    let (uid, gid) = (Uid::from_raw(user), Gid::from_raw(user));
    own::set_thread_groups(groups).map_err(failed())?;
    own::set_thread_res_gid(gid, gid, gid).map_err(failed())?;
    own::set_thread_res_uid(uid, uid, uid).map_err(failed())?;
    let none = CapabilitySet::empty();
    let none = CapabilitySets { effective: none, permitted: none, inheritable: none };
    own::set_capabilities(None, none).map_err(failed())?;
    own::set_no_new_privs(true).map_err(failed())?;
    // Prevent core dumps of guest memory, and ptrace by the same user.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(failed())
}

/// The volumes that the VMM reads and writes.
fn volumes_of(config: &DomainConfig) -> Vec<&Path> {
    let disks = config.disks.iter().chain(config.variables_store()).map(|disk| &disk.path);
    let boot_disk = config.boot_disk.as_ref().map(|disk| &disk.path);
    let mut paths: Vec<&Path> =
        disks.chain(boot_disk).chain(&config.restore).map(PathBuf::as_path).collect();
    paths.sort_unstable();
    paths.dedup();
    paths
}

/// The host files needed to boot the guest.
fn boot_files(config: &DomainConfig) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = config.kernel.iter().chain(&config.initramfs).cloned().collect();
    let bios = match &config.firmware {
        Some(FirmwareConfig::Bios { image }) => Some(image),
        Some(FirmwareConfig::ByDisk { bios, .. }) => bios.as_ref(),
        _ => None,
    };
    if let Some(image) = bios {
        let video_rom = video_rom(image, config.vga_bios_dir.as_deref(), config.machine());
        paths.extend([image.clone(), video_rom]);
    }
    if let Some(uefi) = config.firmware.as_ref().and_then(FirmwareConfig::uefi) {
        paths.extend([uefi.code.clone(), uefi.variables.clone()]);
    }
    paths.sort_unstable();
    paths.dedup();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jail_has_the_vga_rom_of_the_machine_version() {
        for (version, rom) in [(3, "/fw/vgabios-ramfb.bin"), (4, "/fw/vgabios-stdvga.bin")] {
            let config = serde_json::json!({
                "uid": "u", "name": "domains/a", "epoch": 1, "vcpus": 1, "memory_bytes": 1 << 27,
                "machine_version": version,
            });
            let mut config: DomainConfig = serde_json::from_value(config).unwrap();
            config.firmware =
                Some(FirmwareConfig::ByDisk { bios: Some("/fw/bios".into()), uefi: None });
            assert_eq!(boot_files(&config), ["/fw/bios", rom].map(PathBuf::from));
            config.vga_bios_dir = Some("/vga".into());
            assert_eq!(boot_files(&config)[1], Path::new(&rom.replace("/fw/", "/vga/")));
        }
    }

    /// Each case enters the jail in a child process, which runs this test again.
    #[test]
    #[ignore = "needs root"]
    fn a_vmm_is_jailed_or_does_not_start() {
        const CHILD: &str = "DROVER_TEST_JAIL";
        if let Some(dir) = std::env::var_os(CHILD) {
            return enter_and_report(Path::new(&dir));
        }
        for (mode, has_mount_point, expected) in [
            (0o600, true, "user 1879048192, host visible: false, volume writable: true"),
            (0o400, true, "refused: giving user 1879048192 read and write access"),
            (0o600, false, "refused: creating an empty root directory"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let volume = File::create(dir.path().join("volume")).unwrap();
            rustix::fs::fchmod(volume, rustix::fs::Mode::from_raw_mode(mode)).unwrap();
            std::fs::write(dir.path().join("kernel"), "").unwrap();
            std::fs::create_dir(dir.path().join("state")).unwrap();
            if has_mount_point {
                std::fs::create_dir(dir.path().join("run")).unwrap();
            }
            let child = std::process::Command::new(std::env::current_exe().unwrap())
                .args(["--nocapture", "--ignored", "--exact"])
                .arg("jail::tests::a_vmm_is_jailed_or_does_not_start")
                .env(CHILD, dir.path())
                .output()
                .unwrap();
            assert!(String::from_utf8_lossy(&child.stdout).contains(expected), "{child:?}");
        }
    }

    fn enter_and_report(dir: &Path) {
        let [volume, kernel, state, run, network] =
            ["volume", "kernel", "state", "run", "vanished"].map(|name| dir.join(name));
        let config = serde_json::json!({
            "uid": "u", "name": "domains/a", "epoch": 1, "vcpus": 1, "memory_bytes": 1 << 27,
            "kernel": kernel, "initramfs": kernel, "disks": [{ "path": volume }],
        });
        let config = serde_json::from_value(config).unwrap();
        if let Err(error) =
            enter(0x7000_0000, &config, &state, Some(&network), Violation::Refuse, &run)
        {
            return println!("refused: {error}");
        }
        let created = File::create(state.join("exit.json")).unwrap();
        println!(
            "user {}, host visible: {}, volume writable: {}",
            rustix::fs::fstat(created).unwrap().st_uid,
            Path::new("/etc").exists(),
            std::fs::write(volume, "data").is_ok()
        );
    }
}
