//! Kernels other than Debian 13's as Xen guests. Each uses its disk and network, and migrates.

use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::image::{ensure_guest_kernel, make_lvm_disk};
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result, paths};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(alpine_boots_and_migrates).long(),
    scenario!(debian_11_keeps_a_busy_disk).long(),
    scenario!(a_kernel_without_pvh_boots_from_xfs_in_lvm).long(),
];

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

/// Without `CONFIG_XEN_PVH`, Linux uses Xen's devices only if it finds the unplug ports, and its
/// grant table lies in the platform device's BAR. The guest runs on both vCPUs, also after it was
/// saved and restored.
fn a_kernel_without_pvh_boots_from_xfs_in_lvm(world: &mut World) -> Result<()> {
    let guest = Guest::new("xen-hvm", 11);
    let (kernel, initramfs) = ensure_guest_kernel(&guest.name)?;
    let folder = paths::disk_dir(world.lab().name());
    let disk = make_lvm_disk(&kernel, &initramfs, &command_line(&guest), &folder)?;
    let file = disk.to_string_lossy();
    let import = ["image", "import", "lvm", "--file", &file, "--format", "raw", "--node", HOSTS[0]];
    world.vpsctl().run(&import)?;
    create(world, &guest, &["--disk", "image=lvm"])?;
    migrate(world, &guest)?;
    run_operation(world, &["domain", "save", &guest.name])?;
    run_operation(world, &["domain", "restore", &guest.name])?;
    check_disk_and_memory(world, &guest)
}

/// Starts a guest that keeps writing to its disk. Its second vCPU stays in real mode, which must not switch KVM to
/// Xen's 32-bit layout after a migration.
fn start(world: &World, distribution: &str) -> Result<Guest> {
    let (kernel, initramfs) = ensure_guest_kernel(distribution)?;
    for host in HOSTS {
        let ssh = world.lab().ssh(host)?;
        ssh.push(&kernel, KERNEL)?;
        let copied = ssh.run_with_input(&format!("cat > {INITRAMFS}"), &initramfs)?;
        ensure!(copied.status.success(), "copying the initramfs: {copied:?}");
    }
    let guest = Guest::new(distribution, 11);
    let line = format!("maxcpus=1 {}", command_line(&guest));
    let files = ["--kernel", KERNEL, "--initramfs", INITRAMFS];
    create(world, &guest, &[files, ["--disk", "size=32MiB", "--command-line", &line]].concat())?;
    Ok(guest)
}

fn command_line(guest: &Guest) -> String {
    let (address, fill_mib) = (guest.address(), guest.fill_mib);
    format!(
        "console=hvc0 drover.ip={address}/24 drover.fill_mib={fill_mib} drover.disk=/dev/xvda drover.disk_kib=512"
    )
}

/// Creates the domain on the first host, and waits until it reports writes over its network.
fn create(world: &World, guest: &Guest, flags: &[&str]) -> Result<()> {
    let (name, mac, address) = (&guest.name, guest.mac(), guest.address());
    let create = format!(
        "domain create {name} --platform xen --node {} --memory 256MiB --vcpus 2 \
         --net mac={mac},address={address}",
        HOSTS[0]
    );
    let arguments: Vec<&str> = create.split(' ').chain(flags.iter().copied()).collect();
    run_operation(world, &arguments).map_err(|error| with_console(world, guest, &error))?;
    wait_for_writes(world, guest, 0).map(drop)
}

fn migrate(world: &World, guest: &Guest) -> Result<()> {
    run_operation(world, &["domain", "migrate", &guest.name, "--to", HOSTS[1]])
        .map_err(|error| with_console(world, guest, &error))?;
    check_disk_and_memory(world, guest)
}

fn check_disk_and_memory(world: &World, guest: &Guest) -> Result<()> {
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
    written.map_err(|error| with_console(world, guest, &error))
}

/// Adds the domain's state and its serial console to an error.
fn with_console(world: &World, guest: &Guest, error: &Error) -> Error {
    let [state, console] = ["show", "console"].map(|command| {
        let output = world.vpsctl().run(&["domain", command, &guest.name]);
        output.unwrap_or_else(|error| error.to_string())
    });
    Error::other(format!("{error}\n{state}\nits console:\n{console}"))
}
