//! Provides the boot files of the guest that `vpsctl node verify` creates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_proto::v1::Firmware;
use drover_types::TEST_GUEST_KERNEL;
use tokio::process::Command;

use super::Domain;
use super::files::VolumePaths;
use crate::desired::DomainAssignment;
use crate::error::Error;

/// Installed in the same directory as the VMM.
const PROGRAM: &str = "drover-test-guest";
const PACK_TIMEOUT: Duration = Duration::from_secs(30);

impl Domain {
    /// If the domain is a test guest, replaces its boot files by the node's kernel and a new
    /// initramfs, which is removed with the domain's directory. With firmware, it boots nothing else.
    pub(super) async fn resolve_test_guest(
        &self,
        assigned: &mut DomainAssignment,
        opened: &VolumePaths,
    ) -> Result<(), Error> {
        let boot = assigned.spec.boot.as_mut().filter(|boot| boot.kernel == TEST_GUEST_KERNEL);
        // A rescue system ignores the boot settings, and its own disk comes first.
        let Some(boot) = boot.filter(|_| !assigned.rescue) else { return Ok(()) };
        if boot.firmware() != Firmware::Unspecified {
            boot.kernel.clear();
            return Ok(());
        }
        let is_writable = assigned.disks.first().is_some_and(|disk| !disk.read_only);
        let volume = opened.disks.first().filter(|_| is_writable && opened.memory.is_none());
        let failed = |reason| Error::Domain(format!("cannot prepare the test guest: {reason}"));
        let (kernel, command) = match &opened.kernel {
            Some(paravirtual) => (paravirtual.display().to_string(), "pack-without-drivers"),
            None => (running_kernel().map_err(failed)?, "pack"),
        };
        boot.kernel = kernel;
        drover_storage::create_dir(&self.files.dir)?;
        let initramfs = self.files.dir.join("test-guest.cpio");
        let program = self.context.vmm.with_file_name(PROGRAM);
        pack(program, command, &initramfs, volume).await.map_err(failed)?;
        boot.initramfs = initramfs.display().to_string();
        Ok(())
    }
}

fn running_kernel() -> Result<String, String> {
    let path = format!("/boot/vmlinuz-{}", rustix::system::uname().release().to_string_lossy());
    match Path::new(&path).exists() {
        true => Ok(path),
        false => Err(format!("{path} does not exist: boot the node from an installed kernel")),
    }
}

async fn pack(
    program: PathBuf,
    name: &str,
    initramfs: &Path,
    volume: Option<&PathBuf>,
) -> Result<(), String> {
    let mut command = Command::new(&program);
    command.arg(name).arg(initramfs).args(volume).kill_on_drop(true);
    let reason = match tokio::time::timeout(PACK_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("not finished after {PACK_TIMEOUT:?}"),
    };
    Err(format!("{}: {reason}", program.display()))
}
