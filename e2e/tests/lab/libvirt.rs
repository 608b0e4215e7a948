//! Imports a guest that runs under real libvirt and QEMU.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use drover_e2e::client::fetch_slow;
use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::image::{RootImage, ensure_layout, make_medium};
use drover_e2e::libvirt::Libvirt;
use drover_e2e::process::{run, wait_for};
use drover_e2e::vps::{self, BOOT_TIMEOUT};
use drover_e2e::{Error, Result, paths};
use serde_json::Value;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(a_serving_guest_moves_in).long(), scenario!(a_guest_keeps_its_device_names).long()];

const POLL: Duration = Duration::from_millis(250);

/// The guest is routed, so that the lab's route to its address returns to the switch when it stops.
/// Debian's GRUB hangs without a graphics card.
const XML: &str = "\
<domain type='qemu'>
  <name>NAME</name>
  <memory unit='MiB'>MEMORY</memory>
  <vcpu>1</vcpu>
  <os><type arch='x86_64' machine='MACHINE'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2'/>
      <source file='DISK'/>
      TARGET
    </disk>
    CONTROLLER
    <interface type='ethernet'>
      <mac address='MAC_ADDRESS'/>
      <source><ip address='10.78.0.2' prefix='32' peer='IP_ADDRESS'/></source>
      <model type='virtio'/>
      SLOT
    </interface>
    <serial type='null'/>
    <video><model type='vga'/></video>
  </devices>
</domain>";

/// The machine, the disk's target and controller, and the interface's slot in [`XML`].
type Hardware = [&'static str; 4];
const PC: Hardware =
    ["pc", "<target dev='vda' bus='virtio'/>", "", "<address type='pci' slot='3'/>"];
const Q35: Hardware = [
    "q35",
    "<target dev='sda' bus='scsi'/><serial>system-disk</serial>",
    "<controller type='scsi' model='virtio-scsi'/>",
    "",
];

/// Defines and starts a guest whose disk is an overlay of this size on `template`.
fn start_source(
    libvirt: &Libvirt,
    guest: &Guest,
    hardware: Hardware,
    (template, size): (&Path, &str),
    folder: &Path,
) -> Result<()> {
    let (disk, file) = (folder.join("disk.qcow2"), folder.join("guest.xml"));
    let mut create = Command::new("qemu-img");
    run(create
        .args(["create", "-f", "qcow2", "-F", "raw", "-b"])
        .args([template, &disk])
        .arg(size))?;
    let mut xml = XML.to_owned();
    for (word, value) in ["MACHINE", "TARGET", "CONTROLLER", "SLOT"].into_iter().zip(hardware) {
        xml = xml.replace(word, value);
    }
    let xml = xml.replace("NAME", &guest.name).replace("MEMORY", &guest.memory_mib.to_string());
    let xml = xml.replace("MAC_ADDRESS", &guest.mac());
    let xml = xml.replace("IP_ADDRESS", &guest.address().to_string());
    let written = fs::write(&file, xml.replace("DISK", &disk.to_string_lossy()));
    written.map_err(|e| Error::other(format!("{}: {e}", file.display())))?;
    libvirt.virsh(&["define", &file.to_string_lossy()])?;
    libvirt.virsh(&["start", &guest.name]).map(drop)
}

/// Runs `vpsctl domain import` with these further flags, and returns its report.
fn import(world: &World, libvirt: &Libvirt, name: &str, flags: &[&str]) -> Result<Value> {
    let arguments = ["domain", "import", name, "--from=libvirt", "--node=host1", "-ojson"];
    let report = run(libvirt.select(&mut world.vpsctl().command(&arguments)?).args(flags))?;
    serde_json::from_str(&report).map_err(|e| Error::other(format!("{e} in {report}")))
}

fn a_serving_guest_moves_in(world: &mut World) -> Result<()> {
    vps::wait_pools(&world.cluster)?;
    let (netns, vpsctl) = (world.lab().netns(), world.vpsctl());
    let lab = paths::disk_dir(world.lab().name());
    let folder = lab.join("libvirt");
    let guest = Guest {
        memory_mib: 192,
        disk: Some(String::new()),
        disk_kib: 256,
        dirty_mib: 0,
        fill_mib: 1,
        ..Guest::new("moved", 21)
    };
    let libvirt = Libvirt::start(&netns, &folder)?;
    let (kernel, initramfs) = (RootImage::ensure()?.kernel(), lab.join("initramfs.img"));
    let template = make_medium(&kernel, &initramfs, &guest.command_line(), &folder)?;
    start_source(&libvirt, &guest, PC, (&template, "96M"), &folder)?;
    let figures = || netns.run(|| DiskFigures::of(&guest));
    let writing =
        || wait_for("its page", BOOT_TIMEOUT, || Ok(figures().ok().filter(|now| now.flushed > 0)));
    writing()?;
    let import = |flags: &[&str]| import(world, &libvirt, &guest.name, flags);

    let checked = import(&["--dry-run"])?;
    ensure!(checked["state"] == "checked" && world.cluster.domains()?.is_empty(), "{checked:#}");
    let precopied = import(&[])?;
    ensure!(precopied["state"] == "precopied", "{precopied:#}");
    ensure!(
        vpsctl.call(&["domain", "start", &guest.name])?.code != 0,
        "it starts while its source runs"
    );

    // The source reports no `kept` writes, because its disk was new.
    let mut flushed = figures()?.flushed;
    let report = std::thread::scope(|scope| {
        let finish = scope.spawn(|| import(&["--stop-source", "--start"]));
        while !finish.is_finished() {
            flushed = figures()
                .ok()
                .filter(|now| now.kept == 0)
                .map_or(flushed, |now| now.flushed.max(flushed));
            std::thread::sleep(POLL);
        }
        finish.join().unwrap_or_else(|_| Err(Error::other("the import has panicked")))
    })?;
    println!("  downtime {} s, passes {}", report["downtime_seconds"], report["passes"]);
    ensure!(report["state"] == "imported" && report["started"] == true, "{report:#}");
    let sent = |report: &Value, pass: usize| {
        report["passes"][pass]["sent_bytes"].as_u64().unwrap_or(u64::MAX)
    };
    ensure!(sent(&report, 1) < sent(&precopied, 0), "the final pass sent everything: {report:#}");
    let state = libvirt.virsh(&["domstate", &guest.name])?;
    ensure!(state.trim() == "shut off", "the source is {state}");

    let moved = writing()?;
    ensure!(moved.kept >= flushed && moved.wrong == 0, "{flushed} writes were flushed: {moved:?}");
    let domain = vpsctl.json(&["domain", "show", &guest.name])?;
    let interface = &domain["spec"]["interfaces"][0];
    ensure!(
        interface["mac"] == guest.mac() && interface["addresses"][0] == guest.address().to_string(),
        "{interface}"
    );
    Ok(())
}

/// Debian on virtio-scsi mounts `/dev/sda1` and has a static address on `enp1s0`. Its page lists
/// its root device, its interfaces' and disks' names, its UUID and a digest of `/etc` and `/boot`.
fn a_guest_keeps_its_device_names(world: &mut World) -> Result<()> {
    vps::wait_pools(&world.cluster)?;
    let netns = world.lab().netns();
    let folder = paths::disk_dir(world.lab().name()).join("libvirt-debian");
    let guest = Guest { memory_mib: 512, ..Guest::new("debian", 22) };
    let template = ensure_layout("device-names")?;
    let libvirt = Libvirt::start(&netns, &folder)?;
    start_source(&libvirt, &guest, Q35, (&template, "1536M"), &folder)?;
    let facts = || {
        let page = || netns.run(|| fetch_slow(guest.address(), "/", TIMEOUT));
        let page = wait_for("its page", BOOT_TIMEOUT, || Ok(page().ok()))?;
        // Only Drover's machine has CD drives.
        Ok::<String, Error>(page.split_inclusive('\n').filter(|it| !it.contains("DVD")).collect())
    };
    let before = facts()?;
    let uuid = libvirt.virsh(&["domuuid", &guest.name])?;
    for word in ["/dev/sda1\n", "enp1s0\n", "system-disk\n", uuid.trim()] {
        ensure!(before.contains(word), "no {word:?} under libvirt: {before}");
    }

    let report = import(world, &libvirt, &guest.name, &["--stop-source", "--start"])?;
    ensure!(report["state"] == "imported" && report["started"] == true, "{report:#}");
    let imported = facts()?;
    ensure!(imported == before, "under libvirt:\n{before}\nafter the import:\n{imported}");
    let migrate = ["domain", "migrate", &guest.name, "--to", "host2"];
    crate::firmware::succeeds(world, world.vpsctl().start(&migrate)?)?;
    ensure!(facts()? == before, "the migration has changed its page");
    Ok(())
}
