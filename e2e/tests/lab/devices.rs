//! virtio-scsi, AHCI and the e1000, under the drivers of Linux, the firmware and other systems.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use drover_e2e::client::Watch;
use drover_e2e::cluster::list;
use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::process::wait_for;
use drover_e2e::vps::BOOT_TIMEOUT;
use drover_e2e::{Error, Result, image, paths, tools};
use serde_json::Value;

use crate::directory_backups::{TARGET, add_target, delete_target};
use crate::ensure;
use crate::firmware::serial_text;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_guest_without_virtio_survives_ten_migrations).long(),
    scenario!(scsi_and_further_buses_work_with_interrupt_pins).long(),
    scenario!(other_systems_drivers_work).long(),
];

const NAME: &str = "web1";

fn operate(world: &World, line: &str) -> Result<Value> {
    crate::xen::run_operation(world, &Vec::from_iter(line.split_whitespace()))
}

fn run(world: &World, line: &str) -> Result<String> {
    world.vpsctl().run(&Vec::from_iter(line.split_whitespace()))
}

fn import(world: &World, name: &str, file: &Path) -> Result<()> {
    let file = file.to_string_lossy();
    let import = ["image", "import", name, "--file", &file, "--format", "raw", "--node", "host1"];
    world.vpsctl().run(&import).map(drop)
}

/// The small guest with Debian's generic kernel, on a disk that boots through GRUB. It loads only the
/// modules of its devices, and keeps writing to `/dev/sda`.
struct Subject<'a> {
    world: &'a World,
    guest: Guest,
}

impl<'a> Subject<'a> {
    /// `interface` has further settings of `--net`, each after a comma.
    fn start(world: &'a World, arguments: &str, interface: &str, flags: &str) -> Result<Self> {
        let guest = Guest { disk: Some(String::new()), disk_kib: 512, ..Guest::new(NAME, 11) };
        let folder = paths::disk_dir(world.lab().name());
        let (kernel, mut content) = image::ensure_guest_kernel("generic")?;
        let (busybox, initramfs) = (image::ensure_busybox()?, folder.join("generic.img"));
        content.extend(fs::read(&busybox).map_err(Error::io("cannot read", &busybox))?);
        fs::write(&initramfs, content).map_err(Error::io("cannot write", &initramfs))?;
        let line = format!("{} {arguments}", guest.command_line().replace("/dev/vda", "/dev/sda"));
        import(world, "generic", &image::make_medium(&kernel, &initramfs, &line, &folder)?)?;
        let net = format!("mac={},address={}{interface}", guest.mac(), guest.address());
        let disk = "image=generic,size=64MiB";
        let create = format!("domain create {NAME} --memory 256MiB --node host1 --disk {disk}");
        operate(world, &format!("{create} --net {net} {flags}"))?;
        let subject = Self { world, guest };
        subject.writes()?;
        Ok(subject)
    }

    /// Waits for further writes, and checks that none has gone wrong.
    fn writes(&self) -> Result<DiskFigures> {
        let mut first = None;
        let waited = wait_for("the guest's writes", BOOT_TIMEOUT, || {
            let now = self.world.lab().netns().run(|| DiskFigures::of(&self.guest)).ok();
            Ok(now.filter(|now| now.writes > *first.get_or_insert(now.writes) + 8))
        });
        let figures = waited.map_err(|error| with_console(self.world, NAME, &error))?;
        ensure!(figures.wrong == 0, "writes were lost: {figures:?}");
        Ok(figures)
    }

    fn shell(&self, script: &str) -> Result<String> {
        self.world.lab().netns().run(|| tools::shell(self.guest.address(), script))
    }

    /// Waits until the script prints this text.
    fn prints(&self, script: &str, expected: &str) -> Result<()> {
        let mut last = String::new();
        let waited = wait_for(script, TIMEOUT, || {
            last = self.shell(script).unwrap_or_else(|error| error.to_string());
            Ok((last.trim() == expected).then_some(()))
        });
        ensure!(waited.is_ok(), "`{script}` should print {expected:?}, but printed {last:?}");
        Ok(())
    }

    /// Migrates between host1 and host2, upgrades in place on host1, and verifies memory and disk.
    fn moves_unnoticed(&self, migrations: usize) -> Result<()> {
        let (world, netns) = (self.world, self.world.lab().netns());
        let watch = Watch::start(&netns, &[(NAME.to_owned(), self.guest.address())])?;
        watch.wait_all_answer(TIMEOUT)?;
        watch.forget();
        for host in ["host2", "host1"].iter().cycle().take(migrations) {
            let moved = operate(world, &format!("domain migrate {NAME} --to {host}"))?;
            println!("  migrated with {} µs of downtime", moved["migration"]["pause_us"]);
            self.writes()?;
        }
        crate::handoff::upgrade(world, "host1")?;
        self.writes()?;
        world.unnoticed(watch)?;
        netns.run(|| self.guest.check_memory().and_then(|()| self.guest.check_disk()))?;
        let complaints = "dmesg | grep -iE 'nobody cared|exception|i/o error|hang|abort|timed out' \
                          | grep -viE 'change|gpt'; true";
        self.prints(complaints, "")
    }

    /// Attaches a disk, which gets the bus of the first one, and detaches it after a migration.
    fn gains_and_loses_a_disk(&self) -> Result<()> {
        const DISKS: &str = "ls /sys/block | xargs";
        run(self.world, &format!("volume create extra --size 16MiB --for {NAME}"))?;
        run(self.world, &format!("volume attach extra {NAME}"))?;
        self.prints(DISKS, "sda sdb")?;
        self.shell("echo kept | dd of=/dev/sdb conv=fsync")?;
        for host in ["host2", "host1"] {
            operate(self.world, &format!("domain migrate {NAME} --to {host}"))?;
        }
        self.prints("head -c 4 /dev/sdb", "kept")?;
        self.prints("blkdiscard /dev/sdb && tr -d '\\0' < /dev/sdb | wc -c", "0")?;
        run(self.world, "volume detach extra")?;
        self.prints(DISKS, "sda")?;
        run(self.world, "volume delete extra --yes").map(drop)
    }

    /// The disk's rate limit, the firewall and the usage counters apply.
    fn is_limited_and_metered(&self) -> Result<()> {
        let world = self.world;
        operate(world, &format!("domain resize {NAME} --limit 0=bps=1MiB"))?;
        let read = "a=$(date +%s); dd if=/dev/sda of=/dev/null bs=256k count=32 iflag=direct \
                    2>/dev/null && echo $(($(date +%s) - a))";
        let seconds = self.shell(read)?;
        ensure!(seconds.trim().parse().is_ok_and(|it: u32| it >= 7), "8 MiB took {seconds} s");
        operate(world, &format!("domain resize {NAME} --limit 0=none"))?;

        for (command, is_open) in
            [("isolate web1 --reason spam", false), ("end-isolation web1", true)]
        {
            run(world, &format!("vps {command}"))?;
            wait_for(command, TIMEOUT, || {
                let address = (self.guest.address(), 80).into();
                let connect = || Ok(TcpStream::connect_timeout(&address, Duration::from_secs(2)));
                Ok((world.lab().netns().run(connect)?.is_ok() == is_open).then_some(()))
            })?;
        }
        wait_for("its usage", TIMEOUT, || {
            let hours = world.vpsctl().json(&["usage", "show", NAME])?;
            let has = |key| list(&hours).any(|hour| hour["consumed"][key].as_u64() > Some(0));
            let keys = ["net_in_bytes", "net_out_bytes", "disk_written_bytes"];
            Ok(keys.into_iter().all(has).then_some(()))
        })
    }

    /// Saves and resumes the guest, and then restores a snapshot and a backup of the running guest.
    fn is_saved_and_restored(&self) -> Result<()> {
        let world = self.world;
        let boot_id = || world.lab().netns().run(|| self.guest.boot_id());
        let before = boot_id()?;
        operate(world, &format!("domain save {NAME}"))?;
        operate(world, &format!("domain restore {NAME}"))?;
        let flushed = self.writes()?.flushed;
        ensure!(boot_id()? == before, "it has rebooted");
        operate(world, &format!("snapshot create {NAME} running"))?;
        add_target(world, &world.lab().ssh("host1")?)?;
        let backup = operate(world, &format!("backup create {NAME} --target {TARGET}"))?;
        let backup = backup["backup"].as_str().unwrap_or_default();
        for restore in ["snapshot restore running", &format!("backup restore {backup}")] {
            operate(world, &format!("{restore} --allow-restart --yes"))?;
            let restored = self.writes()?;
            ensure!(restored.kept >= flushed, "{restore}: {flushed} were flushed: {restored:?}");
        }
        run(world, "snapshot delete running --yes")?;
        delete_target(world)
    }

    fn delete(self) -> Result<()> {
        operate(self.world, &format!("domain delete {NAME} --force"))?;
        run(self.world, "image delete generic --yes").map(drop)
    }
}

fn with_console(world: &World, name: &str, error: &Error) -> Error {
    let console = serial_text(world, name).unwrap_or_else(|error| error.to_string());
    Error::other(format!("{error}; its console:\n{console}"))
}

const VIRTIO_MODULES: &str = "grep -o '^virtio[a-z_]*' /proc/modules | sort | xargs";
const SECTORS: &str = "cat /sys/block/sda/size";

/// Afterwards the guest changes to virtio devices, as after the installation of their drivers.
fn a_guest_without_virtio_survives_ten_migrations(world: &mut World) -> Result<()> {
    let flags = "--firmware bios --disk-bus sata --interface-model e1000";
    let subject = Subject::start(world, "", "", flags)?;
    subject.prints(VIRTIO_MODULES, "")?;
    subject.moves_unnoticed(10)?;
    subject.gains_and_loses_a_disk()?;
    subject.is_limited_and_metered()?;

    const INTERFACES: &str = "ls -d /sys/bus/pci/drivers/e1000/0* | wc -l";
    operate(world, "domain add-interface web1 mac=52:54:00:00:05:05")?;
    subject.prints(INTERFACES, "2")?;
    operate(world, "domain remove-interface web1 52:54:00:00:05:05")?;
    subject.prints(INTERFACES, "1")?;
    subject.is_saved_and_restored()?;

    let grown = operate(world, "domain resize web1 --disk 0=128MiB")?;
    ensure!(grown["status_message"].to_string().contains("restart"), "{grown:#}");
    subject.writes()?;
    operate(world, "domain set-system web1 --disk-bus scsi --interface-model virtio")?;
    subject.prints(VIRTIO_MODULES, "virtio_net virtio_scsi")?;
    subject.prints(SECTORS, "262144")?;
    subject.delete()
}

/// The guest has no MSI, and its interface is on bus 6, as under Proxmox's Q35 machine.
fn scsi_and_further_buses_work_with_interrupt_pins(world: &mut World) -> Result<()> {
    const UUID: &str = "324e6eaf-d1d1-4bf6-bf41-b9bb6c91fb87";
    let flags = format!("--firmware uefi --vcpus 2 --disk-bus scsi --smbios-uuid {UUID}");
    let subject = Subject::start(world, "pci=nomsi", ",pci-bus=6,slot=18", &flags)?;
    subject.prints("basename $(readlink -f /sys/class/net/eth0/device/..)", "0000:06:12.0")?;
    subject.prints("cat /sys/class/dmi/id/product_uuid", UUID)?;
    subject.moves_unnoticed(2)?;
    subject.gains_and_loses_a_disk()?;
    subject.is_limited_and_metered()?;
    subject.is_saved_and_restored()?;
    operate(world, "domain resize web1 --disk 0=128MiB")?;
    subject.prints(SECTORS, "262144")?;
    subject.delete()?;

    // With only the PICs, which older systems use.
    let flags = "--firmware bios --disk-bus sata --interface-model e1000";
    let subject = Subject::start(world, "pci=nomsi noapic", ",pci-bus=1", flags)?;
    subject.prints("grep -E 'ahci|eth0' /proc/interrupts | grep -vc XT-PIC; true", "0")?;
    subject.moves_unnoticed(2)?;
    subject.delete()
}

/// Both firmwares boot iPXE from both controllers, and its e1000 driver gets an address. GRUB's own
/// AHCI driver loads GNU Mach, whose driver reads the partition table.
fn other_systems_drivers_work(world: &mut World) -> Result<()> {
    run(world, "network create leased --subnet 10.100.0.0/24 --gateway 10.100.0.1 --dhcp on")?;
    let leased: &[&str] = &["82540em", "net0: 10.100.0."];
    let mach: &[&str] = &["loaded with GRUB's driver: 0", "sd0: Drover Disk", "sd0s2"];
    for system in ["ipxe", "mach"] {
        import(world, system, &image::ensure_driver_disk(system)?)?;
    }
    for (system, firmware, bus, expected) in [
        ("ipxe", "bios", "scsi", leased),
        ("ipxe", "bios", "sata", leased),
        ("ipxe", "uefi", "scsi", leased),
        ("ipxe", "uefi", "sata", leased),
        ("mach", "bios", "sata", mach),
    ] {
        let create = format!(
            "domain create {NAME} --memory 256MiB --node host1 --firmware {firmware} --guest other \
             --disk image={system},bus={bus} --net network=leased,model=e1000"
        );
        operate(world, &create)?;
        wait_for(&format!("{system} under {firmware} on {bus}: {expected:?}"), TIMEOUT, || {
            let text = serial_text(world, NAME)?;
            Ok(expected.iter().all(|words| text.contains(words)).then_some(()))
        })
        .map_err(|error| with_console(world, NAME, &error))?;
        operate(world, &format!("domain delete {NAME} --force"))?;
    }
    for line in ["image delete ipxe --yes", "image delete mach --yes", "network delete leased"] {
        run(world, line)?;
    }
    Ok(())
}
