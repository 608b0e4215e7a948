//! Provides the boot files of the guest that `vpsctl node verify` creates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_proto::v1::Boot;
use drover_types::TEST_GUEST_KERNEL;
use tokio::process::Command;

use super::Domain;
use crate::error::Error;

/// Installed in the same directory as the VMM.
const PROGRAM: &str = "drover-test-guest";
const PACK_TIMEOUT: Duration = Duration::from_secs(30);

impl Domain {
    /// If `boot` selects the test guest, replaces its files by the node's kernel and a new
    /// initramfs. The initramfs is removed with the domain's directory.
    pub(super) async fn resolve_test_guest(&self, boot: &mut Boot) -> Result<(), Error> {
        if boot.kernel != TEST_GUEST_KERNEL {
            return Ok(());
        }
        let failed = |reason| Error::Domain(format!("cannot prepare the test guest: {reason}"));
        boot.kernel = running_kernel().map_err(failed)?;
        drover_storage::create_dir(&self.files.dir)?;
        let initramfs = self.files.dir.join("test-guest.cpio");
        pack(self.context.vmm.with_file_name(PROGRAM), &initramfs).await.map_err(failed)?;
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

async fn pack(program: PathBuf, initramfs: &Path) -> Result<(), String> {
    let mut command = Command::new(&program);
    command.arg("pack").arg(initramfs).kill_on_drop(true);
    let reason = match tokio::time::timeout(PACK_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("not finished after {PACK_TIMEOUT:?}"),
    };
    Err(format!("{}: {reason}", program.display()))
}
