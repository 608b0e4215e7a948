//! System calls: kernel modules, network, child processes and shutdown.

use std::ffi::CString;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};

use drover_test_guest::boot;
use rustix::net::{AddressFamily, SocketType, socket};
use rustix::process::{WaitOptions, wait};
use rustix::system::{RebootCommand, reboot};
use rustix::time::{ClockId, clock_gettime};

/// Loads the initramfs's modules, and logs failures. A missing device is not a failure.
pub(crate) fn load_modules() -> Result<(), String> {
    for path in boot::modules_in(boot::MODULE_DIR.as_ref())? {
        let parameters = module_parameters(&path.to_string_lossy());
        if let Err(error) = parameters.and_then(|parameters| boot::load_module(&path, &parameters))
            && error.raw_os_error() != Some(libc::ENODEV)
        {
            println!("drover-guest: module {}: {error}", path.display());
        }
    }
    Ok(())
}

/// The parameters for the file `NN-module.ko` on the kernel command line, as modprobe passes them.
fn module_parameters(path: &str) -> io::Result<CString> {
    let name = path.split_once('-').map_or(path, |(_, name)| name);
    let prefix = name.trim_end_matches("ko").replace('-', "_");
    // On an emulated host, the transmit interrupt for a frame costs more than the frame itself.
    let line = format!("virtio_net.napi_tx=0 {}", std::fs::read_to_string("/proc/cmdline")?);
    let words = line.split_whitespace().filter_map(|word| word.strip_prefix(&prefix));
    Ok(CString::new(words.collect::<Vec<_>>().join(" "))?)
}

/// Gives `interface` an address (`10.78.0.11/24`) and brings it and `lo` up.
pub(crate) fn configure_network(interface: &str, address: &str) -> Result<(), String> {
    let bad = || format!("drover.ip={address}: expected like 10.78.0.11/24");
    let (ip, bits) = address.split_once('/').ok_or_else(bad)?;
    let ip: Ipv4Addr = ip.parse().map_err(|_| bad())?;
    let bits: u32 = bits.parse().ok().filter(|b| (1..=32).contains(b)).ok_or_else(bad)?;
    let mask = Ipv4Addr::from(u32::MAX << (32 - bits));

    let socket = socket(AddressFamily::INET, SocketType::DGRAM, None)
        .map_err(|e| format!("cannot open a socket: {e}"))?;
    let failed = |what: &str, e: io::Error| format!("{interface}: cannot {what}: {e}");
    wait_for_interface(interface)?;
    set_address(&socket, interface, libc::SIOCSIFADDR, ip).map_err(|e| failed("set address", e))?;
    set_address(&socket, interface, libc::SIOCSIFNETMASK, mask)
        .map_err(|e| failed("set netmask", e))?;
    bring_up(&socket, interface).map_err(|e| failed("bring up", e))?;
    bring_up(&socket, "lo").map_err(|e| format!("lo: {e}"))
}

fn wait_for_interface(interface: &str) -> Result<(), String> {
    let path = format!("/sys/class/net/{interface}");
    for _ in 0..500 {
        if std::path::Path::new(&path).exists() {
            return Ok(());
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    Err(format!("{interface}: no such network device after 5 s"))
}

fn interface_request(interface: &str) -> libc::ifreq {
    // SAFETY: all zeroes is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(interface.bytes().take(15)) {
        *to = from as libc::c_char;
    }
    request
}

fn set_address(
    socket: &OwnedFd,
    interface: &str,
    what: libc::c_ulong,
    address: Ipv4Addr,
) -> io::Result<()> {
    let mut request = interface_request(interface);
    let inet = libc::sockaddr_in {
        sin_family: libc::AF_INET as libc::sa_family_t,
        sin_port: 0,
        sin_addr: libc::in_addr { s_addr: u32::from(address).to_be() },
        sin_zero: [0; 8],
    };
    // SAFETY: sockaddr and sockaddr_in have the same size, and any bytes are valid in both.
    request.ifr_ifru.ifru_addr =
        unsafe { std::mem::transmute::<libc::sockaddr_in, libc::sockaddr>(inet) };
    // SAFETY: the ioctl reads one ifreq.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), what, &request) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn bring_up(socket: &OwnedFd, interface: &str) -> io::Result<()> {
    let mut request = interface_request(interface);
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: the ioctl reads one ifreq.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Held while a thread waits for a child process.
static WAITED_FOR: Mutex<()> = Mutex::new(());

/// Runs a program and returns its standard output, or an error with its messages.
pub(crate) fn run_program<'a>(
    program: &str,
    arguments: impl Iterator<Item = &'a str>,
) -> Result<String, String> {
    let _alone = WAITED_FOR.lock().unwrap_or_else(PoisonError::into_inner);
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|e| format!("cannot run {program}: {e}\n"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("{program}: {}: {said}{text}\n", output.status))
}

/// Reaps all exited children, as PID 1 must.
pub(crate) fn reap_children() {
    // Do not reap a child that another thread is waiting for.
    let Ok(_alone) = WAITED_FOR.try_lock() else { return };
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        println!("drover-guest: process {pid} ended with status {:#x}", status.as_raw());
    }
}

/// A guest-initiated shutdown.
#[derive(Clone, Copy)]
pub(crate) enum End {
    PowerOff,
    Reboot,
    Panic,
}

impl End {
    pub(crate) fn from_word(word: &str) -> Option<Self> {
        match word {
            "poweroff" => Some(Self::PowerOff),
            "reboot" => Some(Self::Reboot),
            "panic" => Some(Self::Panic),
            _ => None,
        }
    }

    /// Ends the guest.
    pub(crate) fn run(self) {
        let command = match self {
            Self::PowerOff => RebootCommand::PowerOff,
            Self::Reboot => RebootCommand::Restart,
            Self::Panic => {
                let done = std::fs::write("/proc/sysrq-trigger", "c");
                println!("drover-guest: still here after the panic: {done:?}");
                return;
            }
        };
        rustix::fs::sync();
        println!("drover-guest: reboot() has returned: {:?}", reboot(command));
    }
}

/// Nanoseconds on one of the kernel's clocks.
pub(crate) fn clock_ns(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

/// Seconds since the kernel started.
pub(crate) fn uptime_seconds() -> String {
    format!("{:.2}", clock_ns(ClockId::Boottime) as f64 / 1e9)
}

/// The kernel's boot id, which changes on every boot.
pub(crate) fn boot_id() -> &'static str {
    static ID: OnceLock<String> = OnceLock::new();
    ID.get_or_init(|| {
        let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
        text.unwrap_or_default().trim().to_owned()
    })
}
