//! Process 1 of the lab's guests, in an initramfs with a stock kernel and a few of its modules.
//!
//! It loads `/modules/*`, takes its address from the kernel command line, answers HTTP with a
//! counter that lives in memory, keeps memory dirty on request, and obeys the power button, its
//! console and HTTP, so that a test can end the guest in each way that a guest can end.
//!
//! | parameter | meaning |
//! | --- | --- |
//! | `drover.ip=10.78.0.11/24` | address of eth0; `dhcp` needs busybox |
//! | `drover.gateway=169.254.0.1` | an on-link default gateway; needs busybox |
//! | `drover.dirty_mib=2` | a process repeatedly dirties and verifies this much memory |
//! | `drover.dirty_interval_ms=20` | the delay between passes (0: none) |
//! | `drover.disk=/dev/vda` | a process writes to this disk, on its last quarter, with flushes, and checks what it wrote; all of it for `GET /check-disk` |
//! | `drover.disk_kib=2048` | the write rate in KiB/s |
//! | `drover.disk_check=1` | first report the write number up to which an earlier boot's writes survived |
//! | `drover.fill_mib=16` | memory filled once with noise, checked by `GET /check` |
//! | `drover.mark_mib=1` | memory filled once with a marker that the lab's switch detects |
//! | `drover.beacon=10.78.0.255:9` | broadcast the guest's time to this UDP address five times a second |
//! | `drover.all_drivers=1` | load all of `/drivers/*`, for hot-plug; otherwise only those of the PCI devices at boot |
//! | `drover.root=/dev/vda` | not a guest but a lab host: mount this as root, run its init |
//!
//! The same binary starts the lab's hosts ([`host`]), because there too a module has to be
//! loaded before the disk can be mounted, and nothing else.

mod control;
mod disk;
mod drivers;
mod host;
mod http;
mod kvmclock;
mod load;
mod sys;

use std::net::{TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_guest::{MARK, probe};

use crate::load::Shared;

/// Present only if the initramfs includes it.
const BUSYBOX: &str = "/usr/bin/busybox";

fn main() {
    // Process 1 must not end: the kernel would panic, and the panic would hide the reason.
    if let Err(error) = run() {
        println!("drover-guest: {error}");
    }
    loop {
        std::thread::sleep(Duration::from_secs(3600));
    }
}

fn run() -> Result<(), String> {
    drover_test_guest::boot::mount_kernel_filesystems()?;
    sys::load_modules()?;
    let options = Options::read()?;
    if let Some(device) = &options.root {
        return host::hand_over(device);
    }

    drivers::load(options.all_drivers);
    let shared = Shared::new()?;
    match options.address.as_deref() {
        Some("dhcp") => {
            let script =
                "/usr/bin/ip link set eth0 up && /usr/bin/udhcpc -q -t 0 -s /etc/use-lease";
            sys::run_program(BUSYBOX, ["sh", "-c", script].into_iter())?;
        }
        Some(address) => sys::configure_network("eth0", address)?,
        None => {}
    }
    if let Some(gateway) = &options.gateway {
        let route = ["ip", "route", "add", "default", "via", gateway, "dev", "eth0", "onlink"];
        sys::run_program(BUSYBOX, route.into_iter())?;
    }
    // Before the first thread: a child of a threaded process may not allocate.
    load::start_dirtying(shared, options.dirty_mib, options.dirty_interval)?;
    if let Some(device) = &options.disk {
        disk::start_writing(shared, device, options.disk_kib, options.disk_check)?;
    }
    let fill = Arc::new(load::Fill::new(options.fill_mib));
    // Kept as long as the guest lives.
    std::hint::black_box(MARK.repeat((options.mark_mib << 20) / MARK.len()).leak());
    control::watch_power_button();
    control::watch_console(shared);
    if options.address.is_some() {
        let listener = TcpListener::bind(("0.0.0.0", probe::ECHO_PORT));
        probe::serve_echo(listener.map_err(|e| format!("cannot listen on the echo port: {e}"))?);
        http::serve(shared, &fill)?;
    }
    println!(
        "drover-guest: ready address={} uptime={} boot_id={}",
        options.address.as_deref().unwrap_or("none"),
        sys::uptime_seconds(),
        sys::boot_id()
    );

    let beacon = options.beacon.as_deref().map(open_beacon).transpose();
    let beacon = beacon.map_err(|e| format!("drover.beacon: {e}"))?;
    let start = Instant::now();
    let mut ticks = 0;
    let mut clocks = load::Clocks::default();
    loop {
        // One thread wakes for all of this: each wake costs an emulated host a millisecond.
        std::thread::sleep(Duration::from_millis(200));
        clocks.look(shared);
        // A lost datagram does not matter.
        let _ = beacon.as_ref().map(|socket| socket.send(beacon_text(start).as_bytes()));
        sys::reap_children();
        let due = start.elapsed().as_secs();
        shared.count(due.saturating_sub(ticks));
        ticks = due;
    }
}

/// The lab's switch reads the time, to tell frames that were queued from new ones.
fn beacon_text(start: Instant) -> String {
    format!("beacon {:012}", start.elapsed().as_millis())
}

fn open_beacon(address: &str) -> std::io::Result<UdpSocket> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_broadcast(true)?;
    socket.connect(address)?;
    Ok(socket)
}

/// Settings from the kernel command line.
struct Options {
    address: Option<String>,
    gateway: Option<String>,
    beacon: Option<String>,
    root: Option<String>,
    dirty_mib: usize,
    dirty_interval: Duration,
    disk: Option<String>,
    disk_kib: usize,
    disk_check: bool,
    all_drivers: bool,
    fill_mib: usize,
    mark_mib: usize,
}

impl Options {
    fn read() -> Result<Self, String> {
        let line = std::fs::read_to_string("/proc/cmdline")
            .map_err(|e| format!("cannot read /proc/cmdline: {e}"))?;
        let value = |key: &str| {
            line.split_whitespace().find_map(|w| w.strip_prefix(key)?.strip_prefix('='))
        };
        let number = |key: &str, default: usize| match value(key) {
            None => Ok(default),
            Some(text) => {
                text.parse().map_err(|_| format!("{key}={text}: a whole number is expected"))
            }
        };
        Ok(Self {
            address: value("drover.ip").map(str::to_owned),
            gateway: value("drover.gateway").map(str::to_owned),
            beacon: value("drover.beacon").map(str::to_owned),
            root: value("drover.root").map(str::to_owned),
            dirty_mib: number("drover.dirty_mib", 0)?,
            dirty_interval: Duration::from_millis(number("drover.dirty_interval_ms", 20)? as u64),
            disk: value("drover.disk").map(str::to_owned),
            disk_kib: number("drover.disk_kib", 2048)?,
            disk_check: number("drover.disk_check", 0)? != 0,
            all_drivers: number("drover.all_drivers", 0)? != 0,
            fill_mib: number("drover.fill_mib", 0)?,
            mark_mib: number("drover.mark_mib", 0)?,
        })
    }
}
