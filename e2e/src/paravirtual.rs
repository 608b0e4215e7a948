//! Lab hosts without hardware virtualization. Drover does not ship PVM, so its kernels come from the
//! user.

use std::path::{Path, PathBuf};

use crate::{Cluster, Error, Result, vps};

/// The variable with the hosts' kernel, which must have `kvm-pvm` and all drivers of a node built in.
pub const HOST_KERNEL: &str = "DROVER_PVM_HOST_KERNEL";
/// The variable with the guests' kernel.
pub const GUEST_KERNEL: &str = "DROVER_PVM_GUEST_KERNEL";

/// The file that one of these variables names.
pub fn kernel(variable: &str) -> Result<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable).unwrap_or_default());
    match path.is_absolute() && path.is_file() {
        true => Ok(path),
        false => Err(Error::other(format!("{variable} must be the absolute path of a kernel"))),
    }
}

/// Reboots a host into PVM, on a CPU that has neither AMD-V nor VT-x.
pub fn convert(cluster: &Cluster, host: &str) -> Result<()> {
    let lab = cluster.lab();
    lab.set_pvm_kernel(host, kernel(HOST_KERNEL)?)?;
    lab.ssh(host)?.run("sync")?;
    lab.kill(host)?;
    lab.start(host)?;
    cluster.wait_agent(host, None)?;
    cluster.wait_report(host)?;
    lab.ssh(host)?.run("! grep -wE 'svm|vmx' /proc/cpuinfo").map(drop)
}

/// Makes a file the guests' kernel. It is imported on `host3`, so the other nodes must copy it.
pub fn set_guest_kernel(cluster: &Cluster, name: &str, file: &Path) -> Result<()> {
    let (vpsctl, file) = (cluster.vpsctl(), file.to_string_lossy());
    vps::wait_pools(cluster)?;
    vpsctl.run(&[
        "image",
        "import",
        name,
        "--file",
        &file,
        "--visibility=private",
        "--node=host3",
    ])?;
    vpsctl.run_line(&format!("cluster policy set paravirtual-kernel={name}")).map(drop)
}
