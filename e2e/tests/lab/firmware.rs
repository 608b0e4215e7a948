//! Boots the disk layouts of various distributions, directly or through BIOS and UEFI firmware,
//! and boots from CDs.

use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_e2e::process::{run, wait_for};
use drover_e2e::vps::{self, BOOT_TIMEOUT, Vps};
use drover_e2e::{Error, Result, image, paths};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::screen::{Owner, screenshot};
use crate::world::World;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_bios_boots_what_the_hypervisor_cannot_read).long(),
    scenario!(uefi_boots_it_too_and_keeps_its_variables).long(),
    scenario!(every_boot_loader_works).long(),
    scenario!(the_windows_machine_boots_and_migrates).long(),
    scenario!(plain_iso).long(),
    scenario!(once_from_cd).long(),
];

/// Timeout for creating or copying a disk on emulated cores.
pub(crate) const COPY_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for the guest agent to set the clock.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(90);
/// The CDs print the hardware clock's date, and then set it to this one.
const SET_DATE: &str = "2040-01-01";
/// Prints the boot id and a checksum of the guest's data.
const PRINT_STATE: &str = "cat /proc/sys/kernel/random/boot_id; sha256sum data";

pub(crate) fn succeeds(world: &World, operation: String) -> Result<()> {
    let ended = world.cluster.wait_operation(&operation, COPY_TIMEOUT)?;
    ensure!(ended["state"] == "succeeded", "{operation} should succeed: {ended:#}");
    Ok(())
}

/// Creates a VPS on host1 from a disk with this layout, and returns how it was booted.
pub(crate) fn create(world: &World, layout: &str, flags: &[&str]) -> Result<(Vps, String)> {
    let (vpsctl, image) = (world.vpsctl(), format!("layout-{layout}"));
    if vpsctl.call(&["image", "show", &image])?.code != 0 {
        let file = image::ensure_layout(layout)?.to_string_lossy().into_owned();
        vpsctl.run(&["image", "import", &image, "--file", &file, "--node", "host1"])?;
    }
    let mut vps = Vps::quick(&world.cluster, "vps1");
    vps.image = image;
    vps.disk_gib = 2;
    vps.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    succeeds(world, vps.create(&vpsctl, Some("host1"))?)?;
    vps.wait_ssh(&world.cluster)?;
    let shown = vpsctl.run(&["domain", "show", "vps1"])?;
    let is_how = |line: &&str| line.starts_with("firmware") || line.starts_with("kernel");
    let how = shown.lines().find(is_how).unwrap_or_default().to_owned();
    ensure!(!how.is_empty() && !how.contains("/dev/"), "it should say how it boots: {shown}");
    let firmware = flags.iter().skip_while(|flag| **flag != "--firmware").nth(1);
    ensure!(firmware.is_none_or(|kind| how.contains(kind)), "{flags:?} have no effect: {how}");
    println!("  {layout}: {how}");
    Ok((vps, how))
}

fn delete(world: &World) -> Result<()> {
    succeeds(world, world.vpsctl().start(&["domain", "delete", "vps1", "--force"])?)
}

/// Drains the VPS's node while the guest writes, then saves, restores and reboots the VPS.
fn check_lifecycle(world: &World, vps: &Vps) -> Result<()> {
    let vpsctl = world.vpsctl();
    let write = "dd if=/dev/urandom of=data bs=1M count=16 status=none; sync; \
                 (while sleep 1; do date >> log; sync; done) > /dev/null 2>&1 &";
    vps.run(&world.cluster, write)?;
    let before = vps.run(&world.cluster, PRINT_STATE)?;
    succeeds(world, vpsctl.start(&["node", "drain", "host1"])?)?;
    world.wait_domain("vps1", "runs elsewhere", |d| d.is_running() && d.host() != "host1")?;
    vpsctl.run(&["node", "uncordon", "host1"])?;
    let after = vps.run(&world.cluster, PRINT_STATE)?;
    ensure!(after == before, "another boot or other data: {before} {after}");

    // A restore needs the same machine type. A snapshot is taken while the guest runs.
    succeeds(world, vpsctl.start(&["domain", "save", "vps1"])?)?;
    succeeds(world, vpsctl.start(&["domain", "restore", "vps1"])?)?;
    let woken = wait_for("the restored guest", BOOT_TIMEOUT, || {
        Ok(vps.run(&world.cluster, PRINT_STATE).ok())
    })?;
    ensure!(woken == before, "another boot or other data: {before} {woken}");
    // The clock stopped while the guest was saved, and the guest agent corrects it.
    wait_for("its clock to be right", CLOCK_TIMEOUT, || {
        let its = vps.run(&world.cluster, "date +%s")?.trim().parse::<u64>().unwrap_or(0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        Ok((its.abs_diff(now) < 10).then_some(()))
    })?;
    succeeds(world, vpsctl.start(&["snapshot", "create", "vps1", "running"])?)?;
    vpsctl.run(&["snapshot", "delete", "running", "--yes"])?;

    // The firmware must also work on the new node.
    vps.reboot(&world.cluster)?;
    let rebooted = vps.run(&world.cluster, PRINT_STATE)?;
    let data = |look: &str| look.lines().nth(1).map(str::to_owned);
    ensure!(data(&rebooted) == data(&before), "other data: {before} {rebooted}");
    Ok(())
}

/// A btrfs root selects the BIOS automatically.
fn a_bios_boots_what_the_hypervisor_cannot_read(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let (vps, how) = create(world, "btrfs", &[])?;
    ensure!(how.contains("bios"), "a BIOS should boot it: {how}");
    let system = vps.run(&world.cluster, "findmnt -no FSTYPE,OPTIONS /")?;
    ensure!(system.starts_with("btrfs") && system.contains("subvol=/@"), "it runs from {system}");
    check_lifecycle(world, &vps)?;
    delete(world)
}

/// Boots an XFS root with a UEFI boot loader. UEFI variables set by the guest survive migration and
/// a restart.
fn uefi_boots_it_too_and_keeps_its_variables(world: &mut World) -> Result<()> {
    const VARIABLE: &str =
        "/sys/firmware/efi/efivars/DroverTest-5f4e3d2c-1b0a-4c6d-8e7f-102132435465";
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let (vps, how) = create(world, "xfs", &[])?;
    ensure!(how.contains("uefi"), "UEFI should boot it: {how}");
    let system = vps.run(&world.cluster, "findmnt -no FSTYPE /")?;
    ensure!(system.starts_with("xfs"), "it runs from {system}");
    // The attributes (non-volatile, with boot-service and runtime access), then the value.
    let set = format!(r"printf '\007\000\000\000kept' | sudo tee {VARIABLE} > /dev/null");
    vps.run(&world.cluster, &set)?;
    let kept = || -> Result<()> {
        let value = vps.run(&world.cluster, &format!("sudo tail -c 4 {VARIABLE}"))?;
        ensure!(value == "kept", "the variable should be there: {value:?}");
        Ok(())
    };
    check_lifecycle(world, &vps)?;
    kept()?;
    let vpsctl = world.vpsctl();
    succeeds(world, vpsctl.start(&["domain", "stop", "vps1"])?)?;
    succeeds(world, vpsctl.start(&["domain", "start", "vps1"])?)?;
    vps.wait_ssh(&world.cluster)?;
    kept()?;
    delete(world)
}

/// Covers other distributions' boot loaders, on disks built from Debian's packages.
fn every_boot_loader_works(world: &mut World) -> Result<()> {
    let extlinux = ("extlinux", &[][..], "kernel");
    let systemd_boot = ("systemd-boot", &["--firmware", "uefi"][..], "uefi");
    let grub = ("hybrid", &[][..], "kernel");
    boots(
        world,
        &[grub, extlinux, ("lvm", &[], "bios"), systemd_boot, ("systemd-boot", &[], "kernel")],
    )
}

/// Linux stands in for Windows: the machine with Hyper-V's interface boots and migrates, and its
/// hardware clock shows local time.
fn the_windows_machine_boots_and_migrates(world: &mut World) -> Result<()> {
    const AHEAD_S: u64 = 9 * 3600;
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let flags = ["--firmware", "uefi", "--guest", "windows", "--clock-zone", "asia/tokyo"];
    let (vps, _) = create(world, "hybrid", &flags)?;
    succeeds(world, world.vpsctl().start(&["domain", "migrate", "vps1", "--to", "host2"])?)?;
    crate::handoff::upgrade(world, "host2")?;
    let shown = vps.run(&world.cluster, "cat /sys/class/rtc/rtc0/since_epoch")?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let ahead = shown.trim().parse::<u64>().unwrap_or(0).saturating_sub(now);
    ensure!(ahead.abs_diff(AHEAD_S) < 60, "the clock is {ahead} s ahead of UTC");
    delete(world)
}

/// A CD without a partition table shows its menu under BIOS. The domain migrates, its media are
/// changed, and the screen of a failed boot stays readable. Then the CD boots under UEFI.
fn plain_iso(world: &mut World) -> Result<()> {
    const NAME: &str = "cd1";
    let vpsctl = world.vpsctl();
    let operate = |line: &str| succeeds(world, vpsctl.start(&Vec::from_iter(line.split(' ')))?);
    let cdrom = |words: &[&str]| vpsctl.run(&[&["domain", "cdrom", NAME], words].concat());
    let reboot = || {
        Owner::of(world, NAME).and_then(|mut owner| {
            owner.sees()?;
            owner.types("")?;
            // The key has arrived once the next picture has.
            owner.sees()
        })
    };
    for colour in ["blue", "red"] {
        import_plain_iso(world, colour)?;
    }
    operate("domain create cd1 --memory 256MiB --disk size=16MiB --cdrom blue --node host1")?;
    wait_for_menu(world, NAME, BLUE)?;
    let picture = paths::run_dir(world.lab().name()).join("plain-iso.png");
    vpsctl.run(&["domain", "screenshot", NAME, &picture.to_string_lossy()])?;
    println!("  the menu: {}", picture.display());

    // With the first drive empty, the second one boots.
    cdrom(&["red", "--drive", "2"])?;
    operate("domain migrate cd1 --to host2")?;
    wait_for_menu(world, NAME, BLUE)?;
    // Adding a vCPU hands the guest to a new VMM.
    for step in ["save cd1", "start cd1", "resize cd1 --vcpus 2"] {
        operate(&format!("domain {step}"))?;
    }
    wait_for_menu(world, NAME, BLUE)?;
    cdrom(&["--eject", "--drive", "1"])?;
    let shown = vpsctl.run(&["domain", "show", NAME])?;
    ensure!(shown.contains("cd drive 2") && !shown.contains("cd drive 1"), "{shown}");
    reboot()?;
    wait_for_menu(world, NAME, RED)?;

    cdrom(&["--eject"])?;
    // The viewer's connection may end with the domain.
    let pressed = reboot().map(drop);
    let stopped = world.wait_domain(NAME, "finds nothing to boot", |domain| !domain.is_running());
    stopped.map_err(|error| Error::other(format!("{error}; the key press: {pressed:?}")))?;
    wait_for("the last screen and the serial log", BOOT_TIMEOUT, || {
        let log = serial_text(world, NAME).unwrap_or_default();
        let Ok((_, pixels)) = screenshot(world, NAME) else { return Ok(None) };
        let has_text = pixels.as_chunks::<3>().0.iter().any(|rgb| rgb.iter().all(|c| *c > 0x80));
        Ok((has_text && !shows_menu(&pixels, RED) && log.contains("bootable")).then_some(()))
    })?;
    operate("domain delete cd1 --force")?;

    operate("domain create cd1 --memory 256MiB --firmware uefi --cdrom blue --node host1")?;
    wait_for_menu(world, NAME, BLUE)?;
    operate("domain delete cd1 --force")?;
    for colour in ["blue", "red"] {
        vpsctl.run(&["image", "delete", colour, "--yes"])?;
    }
    Ok(())
}

/// The serial log without escape sequences, which SeaBIOS inserts even inside words.
pub(crate) fn serial_text(world: &World, name: &str) -> Result<String> {
    let log = world.vpsctl().run(&["domain", "console", name, "--history-only"])?;
    Ok(anstream::adapter::strip_str(&log).to_string())
}

/// The positions of two colours in a pixel.
const RED: usize = 0;
pub(crate) const BLUE: usize = 2;

/// A directly booted VPS, whose disk has no boot loader, starts from a CD and returns to its own
/// system: by a reboot on another node, and by a stop and start. The hardware clock keeps its date.
fn once_from_cd(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let vpsctl = world.vpsctl();
    let operate = |line: &str| succeeds(world, vpsctl.start(&Vec::from_iter(line.split(' ')))?);
    import_plain_iso(world, "blue")?;
    let vps = Vps::quick(&world.cluster, "vps1");
    succeeds(world, vps.create(&vpsctl, Some("host1"))?)?;
    vps.wait_ssh(&world.cluster)?;
    vps.run(&world.cluster, "sudo dd if=/dev/zero of=/dev/vda bs=440 count=1 conv=fsync")?;
    let from_cd = || {
        operate("domain stop vps1")?;
        operate("domain start vps1 --from-cd")?;
        wait_for_menu(world, "vps1", BLUE)?;
        serial_text(world, "vps1")
    };
    vpsctl.run(&["domain", "cdrom", "vps1", "blue"])?;
    let log = from_cd()?;
    ensure!(!log.contains(SET_DATE), "the clock should be right at first: {log}");
    operate("domain migrate vps1 --to host2")?;
    let mut owner = Owner::of(world, "vps1")?;
    owner.sees()?;
    owner.types("")?;
    vps.wait_ssh(&world.cluster)?;
    drop(owner);

    let log = from_cd()?;
    ensure!(log.contains(SET_DATE), "the clock should have kept its date: {log}");
    operate("domain stop vps1 --force")?;
    operate("domain start vps1")?;
    vps.wait_ssh(&world.cluster)?;
    delete(world)?;
    vpsctl.run(&["image", "delete", "blue", "--yes"]).map(drop)
}

/// Imports a CD that is named after the colour of its GRUB menu. The only entry reboots.
pub(crate) fn import_plain_iso(world: &World, colour: &str) -> Result<()> {
    let folder = paths::run_dir(world.lab().name());
    let (menu, iso) = (folder.join("grub.cfg"), folder.join(format!("{colour}.iso")));
    let text = format!(
        "date\ndate {SET_DATE}\nset menu_color_normal=white/{colour}\nmenuentry Reboot {{\n  reboot\n}}\n"
    );
    std::fs::write(&menu, text).map_err(|e| Error::other(format!("{}: {e}", menu.display())))?;
    let program = paths::source_dir()?.join("e2e/image/make-plain-medium");
    run(Command::new(program).arg(&menu).arg(&iso))?;
    let file = iso.to_string_lossy();
    world.vpsctl().run(&["image", "import", colour, "--file", &file, "--node", "host1"]).map(drop)
}

/// Whether a tenth of the screen has this primary colour.
fn shows_menu(pixels: &[u8], colour: usize) -> bool {
    let pixels = pixels.as_chunks::<3>().0;
    let has_colour = |rgb: &&[u8; 3]| (0..3).all(|part| (rgb[part] > 0x80) == (part == colour));
    pixels.iter().filter(has_colour).count() > pixels.len() / 10
}

pub(crate) fn wait_for_menu(world: &World, name: &str, colour: usize) -> Result<()> {
    wait_for("the CD's menu", BOOT_TIMEOUT, || {
        std::thread::sleep(Duration::from_secs(1));
        Ok(shows_menu(&screenshot(world, name)?.1, colour).then_some(()))
    })
}

/// Creates and deletes a VPS for each tuple of layout, flags and expected boot method.
fn boots(world: &World, disks: &[(&str, &[&str], &str)]) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    for (layout, flags, expected) in disks {
        let (_, how) = create(world, layout, flags)?;
        ensure!(
            how.contains(*expected),
            "{layout} with {flags:?} should boot by {expected}: {how}"
        );
        delete(world)?;
    }
    Ok(())
}
