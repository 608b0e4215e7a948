//! The virtual switch between the hosts: a separate process with several Ethernet segments.
//!
//! QEMU's `-netdev stream` sends each frame over a Unix socket, prefixed by its length (4 bytes,
//! big endian). This machine is connected by one TAP device per segment. The switch learns MAC
//! addresses, floods unknown destinations, and can cut, delay or drop traffic on each link
//! ([`LinkState`], changed through [`Control`]). A port can be moved to a rack's segment, and
//! restricted to one MAC address, as a rented server's port is.
//!
//! It uses one thread and batches its I/O, because it shares the CPU with the emulated hosts.
//! Queues are bounded and drop frames when full.

mod control;
mod engine;
mod forward;
mod tap;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::process::{self, Process};
use crate::{Error, Result, paths};

pub use control::Control;
pub use engine::serve;

/// One of the isolated networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Segment {
    /// Controllers, agents, migrations: 10.77.0.0/24.
    Mgmt,
    /// The domains: 10.78.0.0/24.
    Guest,
    /// The uplinks of the hosts in the first rack.
    Rack1,
    /// The uplinks of the hosts in the second rack.
    Rack2,
}

impl Segment {
    /// All that a host is connected to at first, in the order of its NICs.
    pub const ALL: [Self; 2] = [Self::Mgmt, Self::Guest];
    /// Those that hosts reach only through [`LinkState::moved_to`].
    pub const RACKS: [Self; 2] = [Self::Rack1, Self::Rack2];

    /// Its TAP in the namespace.
    pub fn tap(self) -> &'static str {
        match self {
            Self::Mgmt => "mgmt0",
            Self::Guest => "guest0",
            Self::Rack1 => "rack1",
            Self::Rack2 => "rack2",
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Mgmt => "mgmt",
            Self::Guest => "guest",
            Self::Rack1 | Self::Rack2 => self.tap(),
        }
    }
}

/// A switch port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Port {
    /// This machine's TAP.
    Client(Segment),
    /// A host's NIC.
    Host(usize, Segment),
}

impl Port {
    /// The segment it is on, unless it was moved.
    pub fn segment(self) -> Segment {
        match self {
            Self::Client(segment) | Self::Host(_, segment) => segment,
        }
    }

    /// The socket that the host's QEMU connects to.
    pub fn socket(self, run_dir: &Path) -> PathBuf {
        run_dir.join(format!("{self}.sock"))
    }
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Client(segment) => write!(f, "client-{}", segment.word()),
            Self::Host(number, segment) => write!(f, "host{number}-{}", segment.word()),
        }
    }
}

/// A link's settings, and the faults applied to it in both directions.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct LinkState {
    /// The link is disconnected and drops all frames.
    pub cut: bool,
    /// Delay of each frame, in milliseconds.
    pub delay_ms: u32,
    /// Probability that a frame is lost, 0 to 1.
    pub drop: f64,
    /// The segment that the link is plugged into instead of its own.
    pub moved_to: Option<Segment>,
    /// The only source address that the port accepts.
    pub only_mac: Option<[u8; 6]>,
}

/// One port, as the switch sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PortReport {
    /// The port.
    pub port: Port,
    /// Whether a QEMU (or the TAP) is at its end.
    pub connected: bool,
    /// The link's faults.
    pub link: LinkState,
    /// Frames that came in.
    pub frames_in: u64,
    /// Bytes that came in.
    pub bytes_in: u64,
    /// Frames that came in with `MARK`.
    pub frames_marked: u64,
    /// Frames lost because of [`LinkState`].
    pub frames_lost: u64,
    /// Frames dropped because of [`LinkState::only_mac`].
    pub mac_violations: u64,
    /// Frames dropped because the receiver was too slow.
    pub frames_overflowed: u64,
}

/// Records that a MAC address appeared on a new port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressMove {
    /// `52:54:00:…`.
    pub mac: String,
    /// The new port.
    pub port: Port,
    /// The frames that the address sent there until its next move.
    pub traffic: Traffic,
}

/// A summary of the frames that one address sent on one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// The guest's own time in its last beacon.
    pub last_beacon_ms: Option<u64>,
    /// Frames other than beacons, ARP and RARP.
    pub other_frames: u64,
}

pub(crate) fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Starts the switch of a lab as a process of its own and waits until its TAPs are there.
pub fn start(lab: &str) -> Result<Process> {
    let run_dir = paths::run_dir(lab);
    let log = run_dir.join("switch.log");
    let mut command = Command::new(lab_program()?);
    command.args(["switch", "--name", lab]);
    let process = process::start_detached(command, &log)?;
    process::wait_for("the start of the switch", Duration::from_secs(20), || {
        if !process.is_alive() {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            return Err(Error::other(format!(
                "the switch exited immediately: {}",
                text.trim_end()
            )));
        }
        Ok(control::socket(&run_dir).exists().then_some(()))
    })?;
    Ok(process)
}

/// The path of `drover-lab`, even when called from a test binary.
fn lab_program() -> Result<PathBuf> {
    let me = std::env::current_exe().map_err(Error::io("cannot find", "this program"))?;
    if me.file_name().is_some_and(|n| n == "drover-lab") {
        return Ok(me);
    }
    let built = paths::program("drover-lab");
    if built.exists() { Ok(built) } else { Err(Error::other("drover-lab is not built")) }
}
