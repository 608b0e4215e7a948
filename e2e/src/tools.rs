//! Runs the programs of [`ensure_fio`]'s archive: in a small guest, and outside it as its peer.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::client::fetch_slow;
use crate::image::{ensure_busybox, ensure_fio};
use crate::process::run;
use crate::ssh::Ssh;
use crate::{Error, Lab, Result, guests};

/// The small guest's initramfs with the tools, on a host after [`install`].
pub const INITRAMFS: &str = "/var/lib/drover/tools.img";
/// The small guest's initramfs with busybox alone, on a host after [`install_busybox`].
pub const BUSYBOX_INITRAMFS: &str = "/var/lib/drover/busybox.img";
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(180);

/// Builds [`INITRAMFS`] on a host.
pub fn install(host: &Ssh) -> Result<()> {
    append(host, &ensure_fio()?, INITRAMFS)
}

/// Builds [`BUSYBOX_INITRAMFS`] on every host.
pub fn install_busybox(lab: &Lab) -> Result<()> {
    let archive = ensure_busybox()?;
    lab.on_each_host(|_, host| append(&lab.ssh(host)?, &archive, BUSYBOX_INITRAMFS))
}

fn append(host: &Ssh, archive: &Path, initramfs: &str) -> Result<()> {
    host.push(archive, "/var/tmp/tools.cpio")?;
    host.run(&format!("cat {} /var/tmp/tools.cpio > {initramfs}", guests::INITRAMFS)).map(drop)
}

/// Runs a one-line script in the guest at this address, and returns its output.
pub fn shell(guest: Ipv4Addr, script: &str) -> Result<String> {
    fetch_slow(guest, &format!("/sh?{}", script.replace(' ', "%20")), SCRIPT_TIMEOUT)
}

/// Waits until the guest's iperf3 server, which closes its port after each test, is ready again.
pub fn wait_for_iperf(guest: Ipv4Addr) -> Result<()> {
    let is_busy = "netstat -tn | grep -qE ':5201.*(ESTABLISHED|CLOSE_WAIT)'";
    let wait = format!("while {is_busy} || ! netstat -ltn | grep -q 5201; do sleep 1; done");
    shell(guest, &wait).map(drop)
}

/// Starts an iperf3 server in the guest, and waits until it listens.
pub fn serve_iperf(guest: Ipv4Addr) -> Result<()> {
    shell(guest, "iperf3 -s -D && until netstat -ltn | grep -q 5201; do sleep 1; done").map(drop)
}

/// Unpacks the tar file next to `archive` into `dir`. Returns the command line that runs
/// iperf3 from there.
pub fn unpack_iperf(archive: &Path, dir: &Path) -> Result<[String; 4]> {
    std::fs::create_dir_all(dir).map_err(Error::io("cannot create", dir))?;
    run(Command::new("tar").arg("-xf").arg(archive.with_extension("tar")).arg("-C").arg(dir))?;
    let dir = dir.display();
    Ok([
        format!("{dir}/lib64/ld-linux-x86-64.so.2"),
        "--library-path".to_owned(),
        format!("{dir}/lib/x86_64-linux-gnu:{dir}/usr/lib/x86_64-linux-gnu"),
        format!("{dir}/usr/bin/iperf3"),
    ])
}
