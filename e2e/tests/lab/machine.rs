//! The hardware of machine version 5, as Debian sees it.

use drover_e2e::Result;
use drover_e2e::cluster::list;
use drover_e2e::process::wait_for;
use drover_e2e::vps::{self, BOOT_TIMEOUT, Vps};

use crate::directory_backups::TARGET;
use crate::ensure;
use crate::firmware::{COPY_TIMEOUT, create, succeeds};
use crate::scenario::{Scenario, migrations, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_tpm_and_legacy_drivers_survive_migrations).long(),
    scenario!(uefi_variables_follow_a_migration_without_uefi).long(),
    scenario!(a_pc_has_timers_grows_loses_an_interface_and_runs_memtest).long(),
];

const SECRET: &str = "sealed-secret";
/// The handle makes the sealed object part of the TPM's permanent state.
const SEAL: &str = "set -e; sudo tpm2_createprimary -Q -G ecc -c parent
    printf sealed-secret | sudo tpm2_create -Q -C parent -i - -c sealed
    sudo tpm2_evictcontrol -Q -c sealed 0x81000042";
const UNSEAL: &str = "sudo tpm2_unseal -c 0x81000042";
/// Writes and verifies the disk until the file `stop` exists, and then leaves its verdict.
const EXERCISE_DISK: &str = "(until [ -e stop ]; do head -c 256k /dev/urandom > /dev/shm/new
    dd if=/dev/shm/new of=data bs=64k oflag=direct conv=fsync status=none
    dd if=data bs=64k iflag=direct status=none | cmp - /dev/shm/new || exit; sleep 0.2
    done; echo intact > verdict) > /dev/null 2>&1 &";

fn operate(world: &World, line: &str) -> Result<()> {
    succeeds(world, world.vpsctl().start(&Vec::from_iter(line.split(' ')))?)
}

/// Asserts that a script in the guest prints this text, at the latest after a while.
fn prints(world: &World, vps: &Vps, script: &str, expected: &str) -> Result<()> {
    let mut last = String::new();
    let waited = wait_for(script, TIMEOUT, || {
        last = vps.run(&world.cluster, script).unwrap_or_else(|error| error.to_string());
        Ok((last.trim() == expected).then_some(()))
    });
    ensure!(waited.is_ok(), "`{script}` should print {expected:?}, but printed {last:?}");
    Ok(())
}

fn a_tpm_and_legacy_drivers_survive_migrations(world: &mut World) -> Result<()> {
    // Whether the disk's and the interface's drivers have accepted VIRTIO_F_VERSION_1.
    const MODERN: &str =
        "cut -c33 /sys/block/vda/device/features /sys/class/net/e*/device/features | xargs";
    const PRINT_BOOT: &str = "cat /proc/sys/kernel/random/boot_id /sys/class/tpm/tpm0/pcr-sha256/4";
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let (vps, _) = create(world, "hybrid", &["--firmware", "uefi", "--tpm"])?;
    prints(world, &vps, MODERN, "1 1")?;
    vps.run(&world.cluster, SEAL)?;
    let legacy = "sudo sed -i 's/ console=ttyS0/ virtio_pci.force_legacy=1&/' /boot/grub/grub.cfg";
    vps.run(&world.cluster, legacy)?;
    vps.reboot(&world.cluster)?;
    prints(world, &vps, MODERN, "0 0")?;
    prints(world, &vps, UNSEAL, SECRET)?;

    let boot = vps.run(&world.cluster, PRINT_BOOT)?;
    ensure!(!boot.contains(&"0".repeat(64)), "the firmware should measure the boot: {boot}");
    vps.run(&world.cluster, EXERCISE_DISK)?;
    for host in ["host2", "host1"].iter().cycle().take(migrations()?) {
        operate(world, &format!("domain migrate vps1 --to {host}"))?;
    }
    crate::handoff::upgrade(world, "host1")?;
    prints(world, &vps, "touch stop; cat verdict", "intact")?;
    prints(world, &vps, PRINT_BOOT, boot.trim())?;
    prints(world, &vps, UNSEAL, SECRET)?;

    vps.run(&world.cluster, "sync")?;
    operate(world, "snapshot create vps1 sealed")?;
    crate::directory_backups::add_target(world, &world.lab().ssh("host1")?)?;
    let backup = world.vpsctl().start(&["backup", "create", "vps1", "--target", TARGET])?;
    let backup = world.cluster.wait_operation(&backup, COPY_TIMEOUT)?;
    let backup = backup["backup"].as_str().unwrap_or_default();
    for restore in ["snapshot restore sealed", &format!("backup restore {backup}")] {
        vps.run(&world.cluster, "sudo tpm2_evictcontrol -Q -c 0x81000042")?;
        ensure!(vps.run(&world.cluster, UNSEAL).is_err(), "the secret should be gone");
        operate(world, &format!("{restore} --allow-restart --yes"))?;
        vps.wait_ssh(&world.cluster)?;
        prints(world, &vps, UNSEAL, SECRET)?;
    }
    world.vpsctl().run(&["snapshot", "delete", "sealed", "--yes"])?;
    operate(world, "domain delete vps1 --force")?;

    operate(world, &format!("backup restore {backup} --copy --name copy --node host1"))?;
    let copy = Vps::quick(&world.cluster, "copy");
    copy.wait_ssh(&world.cluster)?;
    let handles = "sudo tpm2_getcap handles-persistent > handles && grep -c 81000042 handles; :";
    prints(world, &copy, handles, "0")?;
    operate(world, "domain delete copy --force")?;
    crate::directory_backups::delete_target(world)
}

/// The same volume has the TPM's state.
fn uefi_variables_follow_a_migration_without_uefi(world: &mut World) -> Result<()> {
    let vpsctl = world.vpsctl();
    let checksum = |host: &str| {
        let volumes = vpsctl.json(&["volume", "list", "--domain", "pc"])?;
        let variables = list(&volumes).find(|volume| volume["size_bytes"] == 1 << 20);
        let uid = variables.and_then(|volume| volume["uid"].as_str()).unwrap_or("none");
        let path = format!("/dev/drover/drover_volume_{uid}");
        world.lab().ssh(host)?.run(&format!("test -b {path} && head -c 1M {path} | sha256sum"))
    };
    // Unlike an empty disk, this medium keeps the BIOS from stopping the domain.
    crate::firmware::import_plain_iso(world, "blue")?;
    operate(world, "domain create pc --memory 256MiB --firmware uefi --cdrom blue --node host1")?;
    crate::firmware::wait_for_menu(world, "pc", crate::firmware::BLUE)?;
    for line in ["stop pc --force", "set-system pc --firmware bios"] {
        operate(world, &format!("domain {line}"))?;
    }
    let before = checksum("host1")?;
    let empty = world.lab().ssh("host1")?.run("head -c 1M /dev/zero | sha256sum")?;
    operate(world, "domain migrate pc --to host2")?;
    ensure!(before != empty && checksum("host2")? == before, "the variables are lost");
    let domain = vpsctl.json(&["domain", "show", "pc"])?;
    ensure!(domain["state_reason"].as_str().unwrap_or_default().is_empty(), "{domain:#}");
    operate(world, "domain delete pc --force")?;
    vpsctl.run(&["image", "delete", "blue", "--yes"]).map(drop)
}

fn a_pc_has_timers_grows_loses_an_interface_and_runs_memtest(world: &mut World) -> Result<()> {
    const MAC: &str = "52:54:00:00:05:05";
    const NAMES: &str = "ls /sys/class/net | xargs";
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let (vps, _) = create(world, "hybrid", &["--firmware", "bios"])?;
    vps.run(&world.cluster, "echo +1 | sudo tee /sys/class/rtc/rtc0/wakealarm")?;
    for (script, expected) in [
        ("grep -c 'model name.*[A-Za-z]\\{3\\}.*$' /proc/cpuinfo", "1"),
        ("awk '/rtc0/ { print ($2 > 0) }' /proc/interrupts", "1"),
        ("grep -ow hpet /sys/devices/system/clocksource/*/available_clocksource", "hpet"),
        // The bounce buffers for the CD drives' DMA into added memory.
        ("sudo dmesg | grep -c 'software IO TLB: mapped'", "1"),
        ("test $(cat /sys/block/vda/queue/discard_granularity) -ge 65536 && echo large", "large"),
    ] {
        prints(world, &vps, script, expected)?;
    }
    operate(world, "domain resize vps1 --vcpus 2")?;
    prints(world, &vps, "sudo chcpu --enable 1 > /dev/null; nproc", "2")?;

    let names = vps.run(&world.cluster, NAMES)?;
    operate(world, &format!("domain add-interface vps1 mac={MAC}"))?;
    prints(world, &vps, "ls /sys/class/net | wc -l", "3")?;
    operate(world, &format!("domain remove-interface vps1 {MAC}"))?;
    prints(world, &vps, NAMES, names.trim())?;
    let again = ["domain", "add-interface", "vps1", &format!("mac={MAC}")];
    world.refuses(&again, 2, &["next start"])?;
    operate(world, "domain migrate vps1 --to host2")?;
    prints(world, &vps, NAMES, names.trim())?;

    the_support_bundle_has_every_machine(world)?;

    let menu = "linux16 /boot/memtest86+x64.bin console=ttyS0,115200 nopause";
    vps.run(
        &world.cluster,
        &format!(
            "sudo sed -i 's#^\\s*linux\\s.*#{menu}#; /^\\s*initrd/d' /boot/grub/grub.cfg; sync"
        ),
    )?;
    operate(world, "domain restart vps1 --force")?;
    wait_for("memtest86+ to reach its long tests", BOOT_TIMEOUT, || {
        let log = world.vpsctl().run(&["domain", "console", "vps1", "--history-only"])?;
        Ok(log.contains("[Moving inversions").then_some(()))
    })?;
    operate(world, "domain delete vps1 --force")
}

fn the_support_bundle_has_every_machine(world: &World) -> Result<()> {
    let file = drover_e2e::paths::run_dir(world.lab().name()).join("support.tar.gz");
    let answer = world.vpsctl().call(&["support-bundle", &file.to_string_lossy()])?;
    ensure!(answer.code == 0 && answer.err.is_empty(), "something is missing: {answer:?}");
    let text = drover_e2e::process::run(std::process::Command::new("tar").arg("-xzOf").arg(&file))?;
    ensure!(text.contains("DROVER_NODE=host3") && text.contains("/kvm_amd/"), "it lacks the nodes");
    for secret in ["PRIVATE KEY", "drover-join-", "ssh-ed25519", "login:"] {
        ensure!(!text.contains(secret), "it has {secret:?}");
    }
    Ok(())
}
