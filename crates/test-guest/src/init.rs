//! Starts the guest's user space, and answers requests.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;

use rustix::fs::{MemfdFlags, memfd_create};

use crate::kernel_log::KernelLog;
use crate::protocol::{BOOT_ID, CheckResult, FATAL, ResponseLine, Status};
use crate::workload::Workload;
use crate::{Result, boot, clock, context, cpu, disk_speed, hot_add, network};

const MEMORY_BYTES: usize = 16 << 20;
const DISK: &str = "/dev/vda";
const DISK_BYTES: usize = 8 << 20;

/// Process 1. The checks run in a child process, so that an illegal instruction is reported instead
/// of causing a kernel panic.
pub fn run() -> ! {
    let child = || Command::new("/init").arg("serve").status().map_err(context("/init"));
    match prepare().and_then(|()| child()) {
        Ok(status) => println!("{FATAL}: {status}"),
        Err(error) => println!("{FATAL}: {error}"),
    }
    loop {
        std::thread::park();
    }
}

fn prepare() -> Result<()> {
    boot::mount_kernel_filesystems()?;
    // Added memory stays offline until it is checked. A kernel without hot-add lacks the file.
    let _ = std::fs::write("/sys/devices/system/memory/auto_online_blocks", "offline");
    for path in boot::modules_in(boot::MODULE_DIR.as_ref())? {
        boot::load_module(&path, c"").map_err(context(path.display()))?;
    }
    network::enable_interfaces()
}

/// Starts the workloads, and answers requests until the console closes.
pub fn serve() -> Result<()> {
    let mut checks = Checks::start()?;
    println!("\n{}", ResponseLine { id: BOOT_ID, result: None });
    for line in std::io::stdin().lines() {
        let line = line.map_err(context("the console"))?;
        let words: Vec<_> = line.split_whitespace().collect();
        let Some(Ok(id)) = words.first().map(|id| id.parse()) else { continue };
        match words[1..] {
            ["time"] => respond(id, "time", Status::Error, clock::unix_micros()),
            ["hot-add"] => respond(id, "hot-add", Status::Error, hot_add::check()),
            ["check"] => checks.run(id),
            ["check", address, gateway] => {
                checks.run(id);
                respond(id, "gateway", Status::Error, network::check_gateway(address, gateway));
            }
            _ => respond(id, "request", Status::Error, Err(format!("unknown request: {line}"))),
        }
        println!("{}", ResponseLine { id, result: None });
    }
    Ok(())
}

fn respond(id: u32, check: &str, on_failure: Status, outcome: Result<String>) {
    let status = if outcome.is_ok() { Status::Ok } else { on_failure };
    let (Ok(message) | Err(message)) = outcome;
    let result = Some(CheckResult { status, check: check.into(), message });
    println!("{}", ResponseLine { id, result });
}

/// The state that checks compare with after a migration.
struct Checks {
    /// Measured before the workloads start, and reported once.
    disk_speed: Option<Result<String>>,
    features_at_boot: cpu::Features,
    memory: Workload,
    disk: Workload,
    kernel_log: KernelLog,
}

impl Checks {
    fn start() -> Result<Self> {
        let memory = memfd_create("workload", MemfdFlags::empty()).map_err(context("memfd"))?;
        let mut options = File::options();
        options.read(true).write(true).custom_flags(libc::O_DIRECT);
        let disk = options.open(DISK).map_err(context(DISK))?;
        Ok(Self {
            disk_speed: Some(disk_speed::check(DISK.as_ref())),
            features_at_boot: cpu::features(),
            memory: Workload::start(memory.into(), MEMORY_BYTES).map_err(context("memory"))?,
            disk: Workload::start(disk, DISK_BYTES).map_err(context("disk"))?,
            kernel_log: KernelLog::open()?,
        })
    }

    fn run(&mut self, id: u32) {
        respond(id, "cpu", Status::Error, cpu::check(&self.features_at_boot));
        respond(id, "clock", Status::Error, clock::check());
        respond(id, "memory", Status::Error, self.memory.check());
        let disk = self.disk.check().and_then(|verified| {
            Ok(format!("{verified}; a flushed write takes {:.1?}", self.disk.write_latency()?))
        });
        respond(id, "disk", Status::Error, disk);
        if let Some(speed) = self.disk_speed.take() {
            respond(id, "disk-speed", Status::Error, speed);
        }
        respond(id, "network", Status::Error, network::check_transfer());
        respond(id, "kernel", Status::Warning, self.kernel_log.check());
    }
}
