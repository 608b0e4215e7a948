//! Mounts the root disk when this program is the initramfs of a lab host.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, mount, mount_move};

const DEVICE_TIMEOUT: Duration = Duration::from_secs(60);

/// Mounts `device` as the root and executes its init. Returns only on error.
pub(crate) fn hand_over(device: &str) -> Result<(), String> {
    let start = Instant::now();
    while !Path::new(device).exists() {
        if start.elapsed() > DEVICE_TIMEOUT {
            return Err(format!("drover.root={device}: no such device"));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    std::fs::create_dir_all("/newroot").map_err(|e| format!("/newroot: {e}"))?;
    mount(device, "/newroot", "ext4", MountFlags::NOATIME, None)
        .map_err(|e| format!("drover.root={device}: cannot mount: {e}"))?;
    switch_root().map_err(|e| format!("drover.root={device}: cannot change root: {e}"))?;
    Err(format!("cannot run /sbin/init: {}", Command::new("/sbin/init").exec()))
}

fn switch_root() -> io::Result<()> {
    for folder in ["dev", "proc", "sys"] {
        mount_move(format!("/{folder}"), format!("/newroot/{folder}"))?;
    }
    std::env::set_current_dir("/newroot")?;
    mount_move(".", "/")?;
    std::os::unix::fs::chroot(".")?;
    std::env::set_current_dir("/")
}
