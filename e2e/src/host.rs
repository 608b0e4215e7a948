//! One host: a Debian machine in QEMU.

use std::path::PathBuf;
use std::process::Command;

use serde::{Deserialize, Serialize};

use crate::process::{self, Process, run};
use crate::{Error, Result, paths, switch};

/// Maximum number of hosts in a lab.
pub const HOSTS_MAX: usize = 8;

/// Size of a host's data disk. It is sparse, and guest discards free space on this machine.
const DATA_DISK_BYTES: u64 = 16 << 30;

/// A host's hardware.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostSpec {
    /// 1 for host1.
    pub number: usize,
    /// Emulated cores.
    pub vcpus: usize,
    /// Memory, in MiB.
    pub memory_mib: usize,
    /// Whether the host has two NUMA nodes, each with `vcpus` cores and half of the memory.
    #[serde(default)]
    pub has_numa: bool,
    /// The kernel of a host without hardware virtualization.
    pub pvm_kernel: Option<PathBuf>,
    /// The TSC frequency that the host's kernel assumes, instead of this machine's.
    pub tsc_khz: Option<u32>,
}

impl HostSpec {
    /// Its name: host1.
    pub fn name(&self) -> String {
        format!("host{}", self.number)
    }
    /// Its management address, without the prefix length.
    pub fn address(&self) -> String {
        format!("10.77.0.{}", 100 + self.number)
    }
}

/// The MAC address of a host's NIC: 0 for `eth0`.
pub(crate) fn mac(number: usize, nic: usize) -> [u8; 6] {
    [0x52, 0x54, 0, 0x77, nic as u8, number as u8]
}

/// The files of one host in the lab of a given name.
#[derive(Debug, Clone)]
pub struct HostFiles {
    /// The writable overlay of the shared root disk.
    pub overlay: PathBuf,
    /// The data disk, which holds the host's volumes.
    pub data: PathBuf,
    /// The serial console log, kept across restarts.
    pub console: PathBuf,
    /// QEMU's own messages.
    pub qemu_log: PathBuf,
    /// QEMU's control socket.
    pub qmp: PathBuf,
    /// The socket of the open SSH connection.
    pub ssh_control: PathBuf,
}

impl HostFiles {
    /// Their paths; creates nothing.
    pub fn of(lab: &str, host: &str) -> Self {
        let run = paths::run_dir(lab);
        Self {
            overlay: paths::disk_dir(lab).join(format!("{host}.qcow2")),
            data: paths::disk_dir(lab).join(format!("{host}-data.qcow2")),
            console: run.join(format!("{host}.console")),
            qemu_log: run.join(format!("{host}.qemu.log")),
            qmp: run.join(format!("{host}.qmp")),
            ssh_control: run.join(format!("{host}.ssh")),
        }
    }
}

/// Files that all hosts of a lab share.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CommonDisks {
    /// The stock kernel.
    pub kernel: PathBuf,
    /// The initramfs of hosts and guests.
    pub initramfs: PathBuf,
    /// The root disk under every overlay.
    pub root: PathBuf,
    /// Our programs and the guests' kernel.
    pub payload: PathBuf,
}

/// The name of this machine's CPU, on which all measurements depend.
pub fn cpu_model() -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    name.map_or("unknown", |(_, name)| name.trim()).to_owned()
}

/// Whether the hosts can run on KVM. `/dev/kvm` alone is not enough: some sandboxes have one that
/// cannot run a stock kernel.
pub fn has_hardware_virtualization() -> bool {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    cpuinfo
        .lines()
        .filter(|l| l.starts_with("flags"))
        .any(|l| l.split_whitespace().any(|f| f == "svm" || f == "vmx"))
        && std::path::Path::new("/dev/kvm").exists()
}

/// Creates a host's root overlay and an empty data disk, on which the host creates its pool at
/// first boot.
pub fn make_disks(lab: &str, spec: &HostSpec, common: &CommonDisks) -> Result<()> {
    let files = HostFiles::of(lab, &spec.name());
    run(Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"])
        .arg(&common.root)
        .arg(&files.overlay))?;
    run(Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2"])
        .arg(&files.data)
        .arg(DATA_DISK_BYTES.to_string()))
    .map(|_| ())
}

/// Starts a host's QEMU, resuming from `state` if given.
pub fn start(
    lab: &str,
    spec: &HostSpec,
    common: &CommonDisks,
    state: Option<&std::path::Path>,
) -> Result<Process> {
    let files = HostFiles::of(lab, &spec.name());
    let name = spec.name();
    let run_dir = paths::run_dir(lab);
    let (kernel, options, hidden) = match &spec.pvm_kernel {
        Some(kernel) => (kernel, " nokaslr", ",svm=off,vmx=off"),
        None => (&common.kernel, "", ""),
    };
    // With a wrong frequency, the TSC cannot keep the host's time.
    let tsc = spec.tsc_khz.map(|khz| format!(" tsc_early_khz={khz} clocksource=acpi_pm"));
    let append = format!(
        "console=ttyS0 quiet loglevel=4 panic=5 net.ifnames=0 mitigations=off tsc=reliable \
         no_timer_check kvm.halt_poll_ns=0 drover.root=/dev/vda drover.address={}/24 \
         systemd.hostname={name}{options}{}",
        spec.address(),
        tsc.unwrap_or_default()
    );
    let mut command = Command::new("qemu-system-x86_64");
    // Use huge pages for the emulator's frequently accessed tables.
    command.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
    command.args([
        "-name",
        &format!("drover-{lab}-{name}"),
        "-machine",
        "q35,sata=off,hpet=off,vmport=off",
    ]);
    if has_hardware_virtualization() {
        command.args(["-accel", "kvm", "-cpu", &format!("host{hidden}")]);
    } else {
        // Disable features that are slow to emulate: five-level paging; fast string instructions,
        // which kernels prefer but TCG executes byte by byte; and SMAP, which needs a second set of
        // translations for user memory.
        command.args(["-accel", "tcg,thread=multi,tb-size=512"]);
        let cpu = "max,la57=off,erms=off,fsrm=off,fzrm=off,fsrs=off,fsrc=off,smap=off";
        command.args(["-cpu", &format!("{cpu}{hidden}")]);
    }
    let mut cores = spec.vcpus.to_string();
    if spec.has_numa {
        cores = format!("sockets=2,cores={cores}");
        for node in 0..2 {
            let memory = format!("memory-backend-ram,id=ram{node},size={}M", spec.memory_mib / 2);
            command.args([
                "-object",
                &memory,
                "-numa",
                &format!("node,nodeid={node},memdev=ram{node}"),
            ]);
            command.args(["-numa", &format!("cpu,node-id={node},socket-id={node}")]);
        }
    }
    command
        .args(["-smp", &cores, "-m", &format!("{}M", spec.memory_mib)])
        .args(["-nodefaults", "-no-user-config", "-display", "none"])
        .arg("-kernel")
        .arg(kernel)
        .arg("-initrd")
        .arg(&common.initramfs)
        .args(["-append", &append])
        .args([
            "-drive",
            &format!(
                "if=none,id=root,format=qcow2,cache=unsafe,discard=unmap,file={}",
                files.overlay.display()
            ),
        ])
        .args(["-device", "virtio-blk-pci,drive=root"])
        .args([
            "-drive",
            &format!("if=none,id=payload,format=raw,readonly=on,file={}", common.payload.display()),
        ])
        .args(["-device", "virtio-blk-pci,drive=payload"])
        .args([
            "-drive",
            &format!(
                "if=none,id=data,format=qcow2,cache=unsafe,discard=unmap,file={}",
                files.data.display()
            ),
        ])
        .args(["-device", "virtio-blk-pci,drive=data"])
        .args(["-device", "virtio-rng-pci"])
        .args(["-chardev", &format!("file,id=serial,append=on,path={}", files.console.display())])
        .args(["-serial", "chardev:serial"])
        .args(["-qmp", &format!("unix:{},server=on,wait=off", files.qmp.display())]);
    for (nic, segment) in switch::Segment::ALL.into_iter().enumerate() {
        let socket = switch::Port::Host(spec.number, segment).socket(&run_dir);
        command
            .args([
                "-netdev",
                &format!(
                    "stream,id=net{nic},server=off,addr.type=unix,addr.path={},reconnect-ms=500",
                    socket.display()
                ),
            ])
            .args([
                "-device",
                &format!(
                    "virtio-net-pci,netdev=net{nic},romfile=,mac={}",
                    switch::mac_text(mac(spec.number, nic))
                ),
            ]);
    }
    if let Some(state) = state {
        command.args(["-incoming", &format!("file:{}", state.display())]);
    }
    let process = process::start_detached(command, &files.qemu_log)?;
    // Report a QEMU that exits at startup now, instead of timing out on its host.
    process::wait_for(&format!("QEMU of {name}"), std::time::Duration::from_secs(20), || {
        if !process.is_alive() {
            let log = std::fs::read_to_string(&files.qemu_log).unwrap_or_default();
            return Err(Error::other(format!(
                "QEMU of {name} exited immediately: {}",
                log.trim_end()
            )));
        }
        Ok(files.qmp.exists().then_some(()))
    })?;
    Ok(process)
}
