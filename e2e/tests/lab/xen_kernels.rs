//! Stock kernels of other distributions as Xen guests.

use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::image::ensure_stock_kernel;
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(alpine_boots_and_migrates).long(), scenario!(debian_11_keeps_a_busy_disk).long()];

const HOSTS: [&str; 2] = ["host1", "host2"];
const KERNEL: &str = "/var/tmp/stock-vmlinuz";
const INITRAMFS: &str = "/var/tmp/stock-initramfs.img";

/// This kernel has no `CONFIG_XEN_UNPOPULATED_ALLOC`, so its grant table lies in ballooned pages.
fn alpine_boots_and_migrates(world: &mut World) -> Result<()> {
    let guest = start(world, "alpine")?;
    migrate(world, &guest)
}

/// Linux 5.10 refuses to release a disk that is open. It also uses the global callback vector.
fn debian_11_keeps_a_busy_disk(world: &mut World) -> Result<()> {
    let guest = start(world, "debian11")?;
    let domain = world.vpsctl().json(&["domain", "show", &guest.name])?;
    let volume = domain["spec"]["disks"][0]["volume"].as_str().unwrap_or_default();
    let detach = world.vpsctl().call(&["volume", "detach", volume])?;
    ensure!(detach.err.contains("has not released"), "detach: {}{}", detach.out, detach.err);
    migrate(world, &guest)
}

/// Starts a guest that keeps writing to its disk. Its second vCPU stays in real mode, which must not switch KVM to
/// Xen's 32-bit layout after a migration.
fn start(world: &World, distribution: &str) -> Result<Guest> {
    let (kernel, initramfs) = ensure_stock_kernel(distribution)?;
    for host in HOSTS {
        let ssh = world.lab().ssh(host)?;
        ssh.push(&kernel, KERNEL)?;
        let copied = ssh.run_with_input(&format!("cat > {INITRAMFS}"), &initramfs)?;
        ensure!(copied.status.success(), "copying the initramfs: {copied:?}");
    }
    let guest = Guest::new(distribution, 11);
    let (mac, address) = (guest.mac(), guest.address());
    let create = format!(
        "domain create {distribution} --platform xen --node {} --memory 256MiB --vcpus 2 --kernel {KERNEL} \
         --initramfs {INITRAMFS} --disk size=32MiB --net mac={mac},address={address} --command-line",
        HOSTS[0]
    );
    let line = format!(
        "console=hvc0 maxcpus=1 drover.ip={address}/24 drover.fill_mib={} drover.disk=/dev/xvda drover.disk_kib=512",
        guest.fill_mib
    );
    run_operation(world, &create.split(' ').chain([line.as_str()]).collect::<Vec<_>>())?;
    wait_for_writes(world, &guest, 0)?;
    Ok(guest)
}

fn migrate(world: &World, guest: &Guest) -> Result<()> {
    run_operation(world, &["domain", "migrate", &guest.name, "--to", HOSTS[1]])?;
    let arrived = wait_for_writes(world, guest, 0)?;
    let later = wait_for_writes(world, guest, arrived.writes + 8)?;
    ensure!(later.wrong == 0, "writes were lost: {later:?}");
    world.lab().netns().run(|| guest.check_memory())
}

fn wait_for_writes(world: &World, guest: &Guest, more_than: u64) -> Result<DiskFigures> {
    let written = wait_for("the guest's writes", TIMEOUT, || {
        let figures = world.lab().netns().run(|| DiskFigures::of(guest));
        Ok(figures.ok().filter(|figures| figures.writes > more_than))
    });
    written.map_err(|error| {
        let console = world.vpsctl().run(&["domain", "console", &guest.name]);
        Error::other(format!("{error}; its console: {}", console.unwrap_or_default()))
    })
}
