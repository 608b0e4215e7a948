//! The small guest: a stock kernel with our own init, which boots in seconds.

use std::net::Ipv4Addr;
use std::time::Duration;

use drover_types::ROUTED_GATEWAY;

use crate::client::{fetch_path, fetch_slow};
use crate::speed::scaled;
use crate::vpsctl::Vpsctl;
use crate::{Error, Result, tools};

const KERNEL: &str = "/var/lib/drover/boot/vmlinuz";
pub(crate) const INITRAMFS: &str = "/var/lib/drover/boot/initramfs.img";
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Configuration of a test domain.
#[derive(Debug, Clone)]
pub struct Guest {
    /// The domain's name.
    pub name: String,
    /// The last part of its address 10.78.0.x, and of its MAC.
    pub number: u8,
    /// 1 to 8.
    pub vcpus: u32,
    /// MiB.
    pub memory_mib: u32,
    /// Memory that a process of the guest keeps dirtying, MiB.
    pub dirty_mib: u32,
    /// Delay between passes over the dirtied memory.
    pub dirty_interval_ms: u32,
    /// Memory filled with random data for later verification, MiB.
    pub fill_mib: u32,
    /// Memory filled with the mark that the switch looks for, MiB.
    pub mark_mib: u32,
    /// A disk, as `--disk` takes it, which a process of the guest keeps writing to.
    pub disk: Option<String>,
    /// Disk write rate, in KiB/s.
    pub disk_kib: u32,
    /// Broadcast five frames a second, which show the switch where the guest runs.
    pub has_beacon: bool,
    /// Print kernel messages on the console, which is slow on an emulated host.
    pub kernel_messages: bool,
    /// The path of its initramfs on the hosts.
    pub initramfs: &'static str,
    /// Its kernel on the hosts.
    pub kernel: &'static str,
    /// Extra flags for `vpsctl domain create`.
    pub flags: &'static [&'static str],
    /// A routed network and an address in it, which replace the bridged ones. Needs busybox.
    pub routed: Option<(String, Ipv4Addr)>,
}

impl Guest {
    /// Defaults to one vCPU and 128 MiB, of which 1 MiB is dirtied twice a second and 8 MiB is
    /// random data.
    pub fn new(name: impl Into<String>, number: u8) -> Self {
        Self {
            name: name.into(),
            number,
            vcpus: 1,
            memory_mib: 128,
            dirty_mib: 1,
            dirty_interval_ms: 500,
            fill_mib: 8,
            mark_mib: 0,
            disk: None,
            disk_kib: 2048,
            has_beacon: false,
            kernel_messages: false,
            initramfs: INITRAMFS,
            kernel: KERNEL,
            flags: &[],
            routed: None,
        }
    }

    /// An idle guest with busybox, which [`tools::install_busybox`] puts on the hosts.
    pub fn with_busybox(name: impl Into<String>, number: u8) -> Self {
        let initramfs = tools::BUSYBOX_INITRAMFS;
        Self { initramfs, dirty_mib: 0, fill_mib: 1, ..Self::new(name, number) }
    }

    /// The address of its first interface.
    pub fn address(&self) -> Ipv4Addr {
        match self.routed {
            Some((_, address)) => address,
            None => Ipv4Addr::new(10, 78, 0, self.number),
        }
    }

    /// The guest's MAC address.
    pub fn mac(&self) -> String {
        format!("52:54:00:78:00:{:02x}", self.number)
    }

    /// Its kernel's command line.
    pub fn command_line(&self) -> String {
        let disk = match self.disk {
            Some(_) => {
                format!(
                    " drover.disk=/dev/vda drover.disk_kib={} drover.disk_check=1",
                    self.disk_kib
                )
            }
            None => String::new(),
        };
        let beacon = if self.has_beacon { " drover.beacon=10.78.0.255:9" } else { "" };
        let subnet = match self.routed {
            Some(_) => format!("/32 drover.gateway={ROUTED_GATEWAY}"),
            None => "/24".to_owned(),
        };
        format!(
            "console=ttyS0{} panic=-1 drover.ip={}{subnet} drover.dirty_mib={} \
             drover.dirty_interval_ms={} drover.fill_mib={} drover.mark_mib={}{disk}{beacon}",
            if self.kernel_messages { "" } else { " quiet" },
            self.address(),
            self.dirty_mib,
            self.dirty_interval_ms,
            self.fill_mib,
            self.mark_mib
        )
    }

    /// Starts creating the domain and returns the operation's name. Without `node`, the scheduler
    /// chooses one.
    pub fn create(&self, vpsctl: &Vpsctl, node: Option<&str>) -> Result<String> {
        self.create_with(vpsctl, node, &[])
    }

    /// As [`create`](Self::create), with more flags.
    pub fn create_with(
        &self,
        vpsctl: &Vpsctl,
        node: Option<&str>,
        flags: &[&str],
    ) -> Result<String> {
        let memory = format!("{}MiB", self.memory_mib);
        let vcpus = self.vcpus.to_string();
        let mut net = format!("mac={},address={}", self.mac(), self.address());
        net.extend(self.routed.as_ref().map(|(network, _)| format!(",network={network}")));
        let line = self.command_line();
        let mut arguments = vec!["domain", "create", &self.name, "--memory", &memory];
        arguments.extend(["--vcpus", &vcpus, "--kernel", self.kernel]);
        arguments.extend(["--initramfs", self.initramfs]);
        arguments.extend(["--command-line", &line, "--net", &net]);
        if let Some(disk) = &self.disk {
            arguments.extend(["--disk", disk]);
        }
        if let Some(node) = node {
            arguments.extend(["--node", node]);
        }
        arguments.extend(self.flags.iter().chain(flags));
        vpsctl.start(&arguments)
    }

    /// Reads the id of the guest's current boot. The calling thread must be in the lab's namespace.
    pub fn boot_id(&self) -> Result<String> {
        let body = fetch_path(self.address(), "/")?;
        let id = body.lines().find_map(|line| line.strip_prefix("boot_id ")).map(str::to_owned);
        id.ok_or_else(|| Error::other(format!("{}: no boot id in {body:?}", self.name)))
    }

    /// Asks the guest to verify its memory. The calling thread must be in the lab's namespace.
    pub fn check_memory(&self) -> Result<()> {
        let body = fetch_slow(self.address(), "/check", scaled(CHECK_TIMEOUT))?;
        let good = format!("filled_mib {}\nwrong_words 0\n", self.fill_mib);
        if body == good {
            return Ok(());
        }
        Err(Error::other(format!("{}: memory is not as it was filled: {body:?}", self.name)))
    }

    /// Asks the guest to read back all that it has written to its disk. The calling thread must be
    /// in the lab's namespace.
    pub fn check_disk(&self) -> Result<()> {
        let body = fetch_slow(self.address(), "/check-disk", scaled(CHECK_TIMEOUT))?;
        if body.ends_with("\nwrong_blocks 0\n") && !body.starts_with("checked_blocks 0\n") {
            return Ok(());
        }
        Err(Error::other(format!("{}: the disk is not as it was written: {body:?}", self.name)))
    }
}

/// The counters of a guest's disk workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskFigures {
    /// Blocks that were written and flushed.
    pub writes: u64,
    /// Blocks that could not be written or failed verification.
    pub wrong: u64,
    /// The subset of `wrong` caused by I/O errors.
    pub failed: u64,
    /// The number of the newest write that was flushed.
    pub flushed: u64,
    /// All writes up to this number were found on the disk at boot.
    pub kept: u64,
}

impl DiskFigures {
    /// Fetches the counters over HTTP. The calling thread must be in the lab's namespace.
    pub fn of(guest: &Guest) -> Result<Self> {
        let body = fetch_path(guest.address(), "/")?;
        Self::parse(&body)
            .ok_or_else(|| Error::other(format!("{}: no figures of a disk: {body:?}", guest.name)))
    }

    /// Reads the counters from the guest's page.
    pub fn parse(body: &str) -> Option<Self> {
        let figure =
            |key: &str| body.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok());
        Some(Self {
            writes: figure("disk_writes ")?,
            wrong: figure("disk_wrong ")?,
            failed: figure("disk_failed ")?,
            flushed: figure("disk_flushed ")?,
            kept: figure("disk_kept ")?,
        })
    }
}
