//! The jobs that migrate, save and resume guests. The host is a single machine, so they run its
//! VMMs without an agent.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use drover_proto::cpu::known::{EAX, EBX, ECX, EDX};
use drover_proto::v1::{CpuFeatureWord, CpuFeatures};
use drover_proto::vmm::v1::SaveRequest;
use drover_types::{MIB, MachineVersion};
use drover_vmm_api::host::probe_cpu_model;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::bochs::QUICK_BOOT;
use super::{SAPPHIRE_RAPIDS, WORK, create_dir, ensure, write};
use crate::child::ChildProcess;
use crate::client::{Watch, fetch_path};
use crate::guests::Guest;
use crate::netns::Netns;
use crate::process::run;
use crate::vmm::{CALL_TIMEOUT, VMM_USER, Vmm, refused, runtime, within};
use crate::{Error, Result, tools};

/// The host's clock counts instructions, so this is several minutes for an observer.
const TIMEOUT: Duration = Duration::from_secs(60);
const MEMORY_BYTES: u64 = 160 * MIB;
const DISK_BYTES: u64 = 8 * MIB;
/// A saved state needs at most this much more than the guest's memory.
const STATE_BYTES_MAX: u64 = 64 * MIB;
/// KVM also updates kvmclock for other reasons, but not at each of 100 VM exits.
const CLOCK_UPDATES_MAX: u32 = 10;
const TSC_WARNING: &str = "cannot scale the TSC";
/// A bridge with the client's address, and a tap for each end of a migration.
const NETWORK: &str = "modprobe -a tun bridge
    ip link add br0 type bridge forward_delay 0 stp_state 0 mcast_snooping 0
    ip address add 10.78.0.1/24 dev br0
    ip link set br0 up
    for tap in tap0 tap1; do ip tuntap add dev $tap mode tap; ip link set $tap master br0 up; done";

/// Migrates the small guest with the host's features. Then boots it as a Haswell, and saves it.
pub(super) fn save() -> Result<()> {
    let (guest, netns) = (small_guest(), network()?);
    let boot = |job, config| {
        create_file(&work("disk"), DISK_BYTES)?;
        let mut domain = Domain::start(job, 1, config)?;
        domain.wait_console("drover-guest: ready", true).map(|()| domain)
    };
    let mut native = small_config(&guest);
    native["cpu_model"] = Value::Null;
    migrate_unnoticed(&mut boot("native", native)?, &guest, &netns)?;

    let mut domain = boot("save", small_config(&guest))?;
    let flags = tools::shell(guest.address(), "grep -m1 ^flags /proc/cpuinfo")?;
    ensure(flags.contains(" avx2") && !flags.contains("cmp_legacy"), format!("wrong {flags}"))?;
    // Bochs's Haswell lacks the controls for Spectre v2 that this host's guests need.
    let refusal = domain.migrate().err().map(|error| error.to_string()).unwrap_or_default();
    ensure(refusal.contains("Spectre v2"), format!("the migration was not refused: {refusal}"))?;
    write(&work("boot-id"), guest.boot_id()?)?;
    domain.save(&work("saved"))
}

/// Resumes the guest of [`save`] on a CPU whose TSC is slightly slower, and cannot be scaled.
pub(super) fn resume() -> Result<()> {
    let (guest, netns) = (small_guest(), network()?);
    let (host, model) = (probe_cpu_model().map_err(|e| Error::other(e.to_string()))?, haswell());
    let is_slower = host.tsc_khz < model.tsc_khz && host.has_tsc_of(&model);
    ensure(is_slower && !host.tsc_scaling, format!("this CPU cannot show the case: {host:?}"))?;
    let mut config = small_config(&guest);
    config["restore"] = json!(work("saved"));
    let mut domain = Domain::start("resume", 3, config)?;
    let check_tsc = |domain: &Domain| {
        let updates = fetch_path(guest.address(), "/clock-updates")?;
        println!("{updates} updates of kvmclock in 100 VM exits");
        let are_few = updates.parse::<u32>().is_ok_and(|count| count <= CLOCK_UPDATES_MAX);
        ensure(are_few, "KVM updates kvmclock at each VM exit")?;
        ensure(read(&domain.dir.join("log"))?.contains(TSC_WARNING), "the VMM has not warned")
    };
    ensure(guest.boot_id()? == read(&work("boot-id"))?, "the guest has booted again")?;
    check_tsc(&domain)?;
    migrate_unnoticed(&mut domain, &guest, &netns)?;
    // This VMM warns only if the state still has the guest's own rate.
    check_tsc(&domain)
}

/// Migrates `e2e/image/bochs/pae-guest.s`.
pub(super) fn pae() -> Result<()> {
    let config = json!({ "kernel": work("pae-guest"), "memory_bytes": 64 * MIB });
    let mut domain = Domain::start("pae", 1, config)?;
    domain.wait_console("..", false)?;
    domain.migrate()?;
    domain.wait_console("..", false)
}

fn small_guest() -> Guest {
    Guest { disk: Some(String::new()), disk_kib: 256, fill_mib: 4, ..Guest::new("intel", 11) }
}

fn small_config(guest: &Guest) -> Value {
    json!({
        "memory_bytes": MEMORY_BYTES,
        "cpu_model": haswell(),
        "kernel": work("vmlinuz"),
        "initramfs": work("initramfs"),
        "command_line": format!("{} {QUICK_BOOT}", guest.command_line()),
        "interfaces": [{ "mac": guest.mac(), "addresses": [guest.address()] }],
        "disks": [{ "path": work("disk"), "serial": "a", "shared": true }],
    })
}

/// The common features of Bochs's two CPUs, as their agents report them. Its Sapphire Rapids has RSBA.
fn haswell() -> CpuFeatures {
    const RSBA_AND_PSCHANGE_MC_NO: u64 = 1 << 2 | 1 << 6;
    let words = [
        (1, 0, ECX, 0xf7fa_3203),
        (1, 0, EDX, 0x178b_fbff),
        (6, 0, EAX, 0x4),
        (7, 0, EBX, 0x5a9),
        (7, 0, EDX, 0x2000_0000),
        (0xd, 0, EAX, 0x7),
        (0xd, 1, EAX, 0x1),
        (0x4000_0001, 0, EAX, 0x100_2aeb),
        (0x8000_0001, 0, ECX, 0x23),
        (0x8000_0001, 0, EDX, 0x2c10_0800),
    ];
    let word = |(leaf, subleaf, register, bits)| CpuFeatureWord { leaf, subleaf, register, bits };
    CpuFeatures {
        vendor: "GenuineIntel".into(),
        words: words.map(word).into(),
        signature: 0x306c3,
        arch_capabilities: RSBA_AND_PSCHANGE_MC_NO,
        physical_address_bits: 39,
        tsc_khz: SAPPHIRE_RAPIDS.mhz * 1000,
        ..CpuFeatures::default()
    }
}

/// Sets up the guests' network. The client needs a name for the host's own namespace.
fn network() -> Result<Netns> {
    let netns = Netns::named("host");
    run(Command::new("ip").args(["netns", "attach", netns.name(), "1"]))?;
    netns.shell(NETWORK)?;
    Ok(netns)
}

/// Migrates the guest while a client watches it, and then checks its memory and disk.
fn migrate_unnoticed(domain: &mut Domain, guest: &Guest, netns: &Netns) -> Result<()> {
    let watch = Watch::start(netns, &[(guest.name.clone(), guest.address())])?;
    watch.wait_all_answer(TIMEOUT)?;
    domain.migrate()?;
    watch.check_unnoticed()?;
    guest.check_memory()?;
    guest.check_disk()?;
    println!("the client has noticed nothing, and the guest's memory and disk are intact");
    Ok(())
}

/// A guest, and the VMM that runs it.
struct Domain {
    job: &'static str,
    epoch: u64,
    config: Value,
    /// The VMM's configuration, socket, log and state directory.
    dir: PathBuf,
    vmm: Vmm,
    runtime: Runtime,
}

impl Domain {
    /// Boots or resumes a guest with one vCPU.
    fn start(job: &'static str, epoch: u64, mut config: Value) -> Result<Self> {
        println!("starting the guest");
        config["uid"] = json!("b0000000-0000-4000-8000-000000000002");
        config["name"] = json!("domains/intel");
        config["vcpus"] = json!(1);
        config["machine_version"] = json!(MachineVersion::LATEST.number());
        config["on_reboot"] = json!("stop");
        let runtime = runtime()?;
        let (dir, mut vmm) = runtime.block_on(launch(job, epoch, config.clone(), &[]))?;
        runtime.block_on(vmm.wait_running())?;
        if let Some(fields) = config.as_object_mut() {
            fields.remove("restore");
        }
        Ok(Self { job, epoch, config, dir, vmm, runtime })
    }

    /// Waits until the console has this text: since the boot `with_history`, or else from now on.
    fn wait_console(&mut self, text: &str, with_history: bool) -> Result<()> {
        let mut seen = String::new();
        let reading = async {
            let mut console = self.vmm.console().await?;
            while !seen.contains(text) {
                let output = console.message().await.map_err(refused)?;
                let output = output.ok_or_else(|| Error::other("the guest has ended"))?;
                if with_history || !output.history {
                    seen += &String::from_utf8_lossy(&output.data);
                }
            }
            Ok(())
        };
        let result = self.runtime.block_on(within(&format!("{text:?}"), TIMEOUT, reading));
        println!("the guest's console: {seen:?}");
        result?
    }

    fn migrate(&mut self) -> Result<()> {
        println!("migrating the guest");
        let epoch = self.epoch + 1;
        (self.dir, self.vmm) = self.runtime.block_on(async {
            let (dir, mut to) =
                launch(self.job, epoch, self.config.clone(), &["--incoming"]).await?;
            self.vmm.migrate(&mut to, epoch, format!("intel-{epoch}"), None).await?;
            self.vmm.quit().await?;
            Ok::<_, Error>((dir, to))
        })?;
        self.epoch = epoch;
        Ok(())
    }

    fn save(mut self, to: &Path) -> Result<()> {
        println!("saving the guest");
        // The jail shows no other folder.
        let file = self.dir.join("state/saved");
        create_file(&file, MEMORY_BYTES + STATE_BYTES_MAX)?;
        let call = self.vmm.client.save(SaveRequest { path: file.display().to_string() });
        // A VMM that has saved its guest may exit before it responds.
        let answer = self.runtime.block_on(within("Save", CALL_TIMEOUT, call))?;
        self.vmm.process.wait_end().map_err(|error| answer.err().map_or(error, refused))?;
        fs::rename(&file, to).map_err(Error::io("cannot move", &file))
    }
}

/// Starts a jailed VMM in a new folder among the logs.
async fn launch(
    job: &str,
    epoch: u64,
    mut config: Value,
    flags: &[&str],
) -> Result<(PathBuf, Vmm)> {
    let dir = work(&format!("jobs/{job}-vmm{epoch}"));
    create_dir(&dir.join("state"))?;
    config["epoch"] = json!(epoch);
    if let Some(interface) = config.pointer_mut("/interfaces/0") {
        interface["tap"] = json!(format!("tap{}", epoch % 2));
    }
    write(&dir.join("config"), config.to_string())?;
    let mut command = Command::new("drover-vmm");
    command.args(["run", "--jail-user", VMM_USER]).args(flags);
    for (flag, name) in [("--config", "config"), ("--socket", "api"), ("--state-dir", "state")] {
        command.arg(flag).arg(dir.join(name));
    }
    let vmm =
        Vmm::connect(ChildProcess::start(command, &dir.join("log"))?, &dir.join("api")).await?;
    Ok((dir, vmm))
}

fn work(name: &str) -> PathBuf {
    Path::new(WORK).join(name)
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(Error::io("cannot read", path))
}

/// Creates a sparse file that the jail's user can write.
fn create_file(path: &Path, bytes: u64) -> Result<()> {
    let file = File::create(path).map_err(Error::io("cannot create", path))?;
    let sized =
        file.set_len(bytes).and_then(|()| file.set_permissions(Permissions::from_mode(0o666)));
    sized.map_err(Error::io("cannot write", path))
}
