//! Imports guests from Xen configuration files and migrates them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use drover_e2e::client::{fetch_path, fetch_slow};
use drover_e2e::guests::Guest;
use drover_e2e::image::{GuestImage, ensure_fio};
use drover_e2e::process::{run, wait_for};
use drover_e2e::vps::{self, BOOT_TIMEOUT, Vps};
use drover_e2e::{Error, Result, paths};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::{grow, run_operation};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(fio_verifies_over_twenty_moves).long(),
    scenario!(eight_vcpus_start_and_move).long(),
    scenario!(a_xen_tools_guest_is_imported).long(),
];

const HOSTS: [&str; 2] = ["host1", "host2"];
/// Writes random blocks, and reads each one back soon after.
const FIO: &str = "/fio?--name=verify&--filename=/dev/xvda&--thread&--direct=1&--ioengine=io_uring&--iodepth=8&\
                   --rw=randwrite&--bsrange=4k-128k&--rate=512k&--verify=crc32c&--verify_backlog=32&--verify_fatal=1&\
                   --time_based&--runtime=60";
const FIO_TIMEOUT: Duration = Duration::from_secs(300);

/// As xen-tools writes it: a volume for the root filesystem and one for swap, each a partition to the guest.
const XEN_TOOLS: &str = "\
#
# Configuration file for the Xen instance shop.example.org, created
# by xen-tools 4.9.2 on Tue Mar  3 10:11:12 2026.
#
kernel      = '/usr/lib/xen/boot/pv-grub-x86_64.gz'
extra       = '(hd0,1)/boot/grub/menu.lst'
vcpus       = '1'
memory      = '512'
root        = '/dev/xvda2 ro'
disk        = [
                  'phy:/dev/vg0/shop.example.org-disk,xvda2,w',
                  'phy:/dev/vg0/shop.example.org-swap,xvda1,w',
              ]
name        = 'shop.example.org'
vif         = [ 'mac=00:16:3E:0A:0B:0C,bridge=xenbr0' ]
on_poweroff = 'destroy'
on_reboot   = 'restart'
on_crash    = 'restart'
";

/// Makes that guest's two volumes of the lab's Debian: `$1` is its disk, `$2` its owner's key.
const MAKE_VOLUMES: &str = r#"
dd if="$1" of=disk.img bs=1M skip=1 count=1022 conv=sparse status=none
truncate -s 32M swap.img; chmod 600 swap.img; mkswap -q swap.img
printf '/dev/xvda2 / ext4 errors=remount-ro 0 1\n/dev/xvda1 none swap sw 0 0\n' > fstab
printf 'instance-id: shop\nlocal-hostname: shop\n' > meta-data
printf '#cloud-config\nssh_authorized_keys: ["%s"]\n' "$(cat "$2")" > user-data
echo '{version: 2, ethernets: {eth0: {match: {macaddress: "00:16:3e:0a:0b:0c"}, addresses: [10.78.0.150/24]}}}' > network-config
printf '%s\n' 'cd /etc' 'rm fstab' 'write fstab fstab' 'mkdir /var/lib/cloud' 'mkdir /var/lib/cloud/seed' \
    'mkdir /var/lib/cloud/seed/nocloud' 'cd /var/lib/cloud/seed/nocloud' 'write meta-data meta-data' \
    'write user-data user-data' 'write network-config network-config' | debugfs -w -f - disk.img
e2fsck -fy disk.img || [ $? = 1 ]
"#;

/// Stands for the old host's disk.
fn old_host(world: &World) -> Result<PathBuf> {
    let folder = paths::disk_dir(world.lab().name()).join("xen-host");
    fs::create_dir_all(&folder).map_err(|e| Error::other(format!("{}: {e}", folder.display())))?;
    Ok(folder)
}

fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<String> {
    fs::write(path, content).map_err(|e| Error::other(format!("{}: {e}", path.display())))?;
    Ok(path.display().to_string())
}

fn a_xen_tools_guest_is_imported(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let (vps, vpsctl) = (Vps::new(&world.cluster, "shop-example-org"), world.vpsctl());
    let (folder, name) = (old_host(world)?, vps.name.as_str());
    let mut make = Command::new("sh");
    make.current_dir(&folder).args(["-ec", MAKE_VOLUMES, "sh"]);
    run(make.arg(GuestImage::ensure()?.raw()).arg(vps.public_key()?))?;
    let file = write(&folder.join("shop.cfg"), XEN_TOOLS)?;
    let root = format!("--disk=xvda2={}/disk.img", folder.display());
    let swap = format!("--disk=xvda1={}/swap.img", folder.display());
    let import = |network| {
        let own = "--address=10.78.0.150";
        ["domain", "import-xl", &file, &root, &swap, own, "--node=host1", "--network", network]
    };

    let refused = vpsctl.call(&import("typo"))?;
    ensure!(refused.code != 0 && refused.err.contains("typo"), "a wrong network: {refused:?}");
    ensure!(
        !vpsctl.run(&["image", "list"])?.contains(name),
        "disks were sent for a domain that is refused"
    );
    vpsctl.run(&import(vps::NETWORK))?;
    ensure!(!world.cluster.domain(name)?.is_running(), "it runs before it is wanted");
    run_operation(world, &["domain", "start", name])?;
    vps.wait_ssh(&world.cluster)?;
    for device in ["xvda1", "xvda2"] {
        vpsctl.run(&["image", "delete", &format!("{name}-{device}")])?;
    }

    grow(world, &vps)?;
    run_operation(world, &["volume", "create", "data", "--size", "32MiB", "--node", "host1"])?;
    vpsctl.run(&["volume", "attach", "data", name])?;
    run_operation(world, &["domain", "migrate", name, "--to", "host2"])?;
    let look =
        "findmnt -no SOURCE /; sudo swapon --noheadings --show=NAME; sudo cat /dev/xvdb | wc -c";
    let found = vps.run(&world.cluster, look)?;
    ensure!(found.lines().eq(["/dev/xvda2", "/dev/xvda1", "33554432"]), "its disks: {found}");
    vpsctl.run(&["volume", "detach", "data"])?;
    vpsctl.run(&["volume", "delete", "data"]).map(drop)
}

/// Imports and starts a guest whose kernel, Debian's, lies on its host. Its console shows what is more urgent than
/// `log_level`.
fn start_with_host_kernel(
    world: &World,
    guest: &Guest,
    initramfs: &str,
    log_level: u8,
) -> Result<()> {
    let folder = old_host(world)?;
    let disk = write(&folder.join("data.img"), vec![0; 32 << 20])?;
    let Guest { name, vcpus, memory_mib, fill_mib, .. } = guest;
    let (mac, address) = (guest.mac(), guest.address());
    let text = format!(
        r#"# PVH, kernel from dom0
type = "pvh"
name = "{name}"
kernel = "/var/lib/drover/boot/vmlinuz"
ramdisk = "{initramfs}"
extra = "console=hvc0 loglevel={log_level} panic=-1 drover.ip={address}/24 drover.fill_mib={fill_mib}"
memory = {memory_mib}
vcpus = {vcpus}
vif = [ "mac={mac},ip={address},bridge=br0" ]
disk = [ "format=raw, vdev=xvda, access=rw, target={disk}" ]
on_reboot = "destroy"
"#
    );
    let file = write(&folder.join("pvh.cfg"), text)?;
    world.vpsctl().run(&["domain", "import-xl", &file, "--node", HOSTS[0], "--start"])?;
    world.vpsctl().run(&["image", "delete", &format!("{name}-xvda")])?;
    let netns = world.lab().netns();
    netns.run(|| wait_for("its page", BOOT_TIMEOUT, || Ok(fetch_path(address, "/").ok().map(drop))))
}

fn console(world: &World, guest: &Guest) -> Result<String> {
    world.vpsctl().run(&["domain", "console", &guest.name])
}

fn fio_verifies_over_twenty_moves(world: &mut World) -> Result<()> {
    for host in HOSTS {
        let ssh = world.lab().ssh(host)?;
        ssh.push(&ensure_fio()?, "/tmp/fio.cpio")?;
        ssh.run(
            "cat /var/lib/drover/boot/initramfs.img /tmp/fio.cpio > /var/tmp/fio.img && rm /tmp/fio.cpio",
        )?;
    }
    let guest = Guest { memory_mib: 384, ..Guest::new("db1", 11) };
    start_with_host_kernel(world, &guest, "/var/tmp/fio.img", 5)?;
    let (world, netns) = (&*world, world.lab().netns());
    let booted = console(world, &guest)?;
    ensure!(!booted.is_empty(), "its console is silent");
    let moves = || {
        // The first, a middle and the last one of the calls that have to succeed.
        [2, 6, 10].into_iter().try_for_each(|step| fail_restore_at(world, &guest, step))?;
        let mut pauses = Vec::new();
        for number in 1..=20 {
            let moved = run_operation(
                world,
                &["domain", "migrate", &guest.name, "--to", HOSTS[number % 2]],
            )?;
            pauses.push(moved["migration"]["pause_us"].to_string());
        }
        println!("  pauses, µs: {}", pauses.join(" "));
        Ok(())
    };
    std::thread::scope(|scope| {
        let moves = scope.spawn(moves);
        while !moves.is_finished() {
            let printed = netns
                .run(|| fetch_slow(guest.address(), FIO, drover_e2e::speed::scaled(FIO_TIMEOUT)))?;
            ensure!(
                printed.contains("err= 0") && printed.contains("READ:"),
                "fio has not verified its writes: {printed}"
            );
        }
        moves.join().unwrap_or_else(|_| Err(Error::other("the moves have panicked")))
    })?;
    netns.run(|| guest.check_memory())?;
    let log = console(world, &guest)?;
    let since = log.strip_prefix(&booted).unwrap_or(&log).to_lowercase();
    println!("  its kernel's warnings since the boot: {since:?}");
    // These messages only reflect the slow emulated CPU.
    let is_slow_host = |line: &str| {
        ["hrtimer: interrupt took", "long readout interval"]
            .iter()
            .any(|words| line.contains(words))
    };
    ensure!(since.lines().all(is_slow_host), "its kernel has noticed: {since}");
    Ok(())
}

/// KVM refuses one step of restoring the paused guest at its destination, so the source has to start its timers and
/// rings again (I5).
fn fail_restore_at(world: &World, guest: &Guest, step: u32) -> Result<()> {
    let operation = world.vpsctl().start(&["domain", "migrate", &guest.name, "--to", HOSTS[1]])?;
    // When memory arrives, the rehearsal of the restore is over.
    let fail = format!(
        "for i in $(seq 600); do pid=$(pgrep -x drover-vmm) && grep -qE 'RssShmem:\\s*[0-9]{{5}}' /proc/$pid/status && break; \
         sleep 0.1; done; kill -STOP $pid; thread=$(grep -l vcpu0 /proc/$pid/task/*/comm | cut -d/ -f5); \
         (sleep 2; kill -CONT $pid) & timeout 100 strace -qq -p $thread -e trace=ioctl -e inject=ioctl:error=EIO:when={step} 2>&1 | grep -c INJECTED"
    );
    world.lab().ssh(HOSTS[1])?.run(&fail)?;
    println!("  a restore that fails: {}", world.fails(&operation)?["error"]["message"]);
    wait_for("a clean destination", TIMEOUT, || {
        Ok(world.volumes_on(HOSTS[1])?.is_empty().then_some(()))
    })
}

fn eight_vcpus_start_and_move(world: &mut World) -> Result<()> {
    let world = &*world;
    let promise = |vcpus: u32| {
        HOSTS.into_iter().try_for_each(|host| {
            let set = format!("sed -i 's/OVERCOMMIT=.*/OVERCOMMIT={vcpus}/' /etc/drover/agent.env; systemctl restart drover-agent");
            world.lab().ssh(host)?.run(&set)?;
            wait_for("the node's new capacity", TIMEOUT, || {
                let node = world.vpsctl().json(&["node", "show", host])?;
                Ok((node["capacity"]["vcpus"] == vcpus).then_some(()))
            })
        })
    };
    let story = || {
        let guest = Guest { vcpus: 8, memory_mib: 192, ..Guest::new("wide", 12) };
        start_with_host_kernel(world, &guest, "/var/lib/drover/boot/initramfs.img", 7)?;
        let log = console(world, &guest)?;
        ensure!(
            log.contains("Brought up 1 node, 8 CPUs") && log.contains("xvda"),
            "its boot: {log}"
        );
        run_operation(world, &["domain", "migrate", &guest.name, "--to", HOSTS[1]])?;
        world.lab().netns().run(|| guest.check_memory())
    };
    promise(8)?;
    let result = story();
    promise(4)?;
    result
}
