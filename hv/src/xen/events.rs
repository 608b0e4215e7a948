//! Event channels: the ports through which a Xen guest receives interrupts. The shared info page
//! has one pending bit and one mask bit per port.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, VolatileMemory};

use super::Errno;
use crate::memory::GuestMemory;
use crate::state::{Decoder, Encoder, StateError};

/// Number of ports of a 64-bit guest: 64 words of 64 bits. Port 0 is unused.
pub(crate) const PORTS: u32 = 4096;
/// Offsets of the bitmaps in the shared info page.
const PENDING: u64 = 2048;
const MASKED: u64 = PENDING + PORTS as u64 / 8;

/// The binding of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    /// Another domain may connect to it.
    Unbound { remote: u16, vcpu: u32 },
    /// A virtual interrupt from the hypervisor.
    Virq { virq: u32, vcpu: u32 },
    /// An inter-processor interrupt.
    Ipi { vcpu: u32 },
    /// Bound to a backend device.
    Device { vcpu: u32 },
}

impl Port {
    /// The vCPU that is interrupted.
    pub(super) fn vcpu(self) -> u32 {
        match self {
            Self::Unbound { vcpu, .. }
            | Self::Virq { vcpu, .. }
            | Self::Ipi { vcpu }
            | Self::Device { vcpu } => vcpu,
        }
    }
}

/// The open ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ports(BTreeMap<u32, Port>);

impl Ports {
    pub(super) fn get(&self, port: u32) -> Option<Port> {
        self.0.get(&port).copied()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (u32, Port)> + '_ {
        self.0.iter().map(|(port, what)| (*port, *what))
    }

    /// Allocates the lowest free port.
    pub(super) fn open(&mut self, what: Port) -> Result<u32, Errno> {
        let free = (1..PORTS).find(|port| !self.0.contains_key(port)).ok_or(libc::ENOSPC)?;
        self.0.insert(free, what);
        Ok(free)
    }

    /// Rebinds a device's port to another vCPU.
    pub(super) fn turn_to(&mut self, port: u32, vcpu: u32) -> Result<(), Errno> {
        match self.0.get_mut(&port) {
            Some(Port::Device { vcpu: held } | Port::Unbound { vcpu: held, .. }) => *held = vcpu,
            // VIRQ and IPI ports cannot be rebound.
            _ => return Err(libc::EINVAL),
        }
        Ok(())
    }

    /// Binds a port to a backend device, if it is unbound and reserved for domain 0.
    pub(super) fn bind(&mut self, port: u32) {
        if let Some(what @ Port::Unbound { remote: 0, .. }) = self.0.get_mut(&port) {
            *what = Port::Device { vcpu: what.vcpu() };
        }
    }

    pub(super) fn close(&mut self, port: u32) -> Option<Port> {
        self.0.remove(&port)
    }

    pub(super) fn of_virq(&self, virq: u32, vcpu: u32) -> Option<u32> {
        self.all().find(|(_, what)| *what == Port::Virq { virq, vcpu }).map(|(port, _)| port)
    }

    pub(super) fn save(&self, out: &mut Encoder) {
        out.u32(self.0.len() as u32);
        for (port, what) in self.all() {
            let (kind, first, second) = match what {
                Port::Unbound { remote, vcpu } => (1, remote.into(), vcpu),
                Port::Virq { virq, vcpu } => (4, virq, vcpu),
                Port::Ipi { vcpu } => (5, vcpu, 0),
                Port::Device { vcpu } => (2, vcpu, 0),
            };
            out.u32(port);
            out.u8(kind);
            out.u32(first);
            out.u32(second);
        }
    }

    pub(super) fn restore(vcpus: u32, fields: &mut Decoder<'_>) -> Result<Self, StateError> {
        let wrong = |what, value: u32| {
            StateError::value(what, value, "a valid event channel configuration")
        };
        let mut ports = BTreeMap::new();
        for _ in 0..fields.u32("xen ports")?.min(PORTS) {
            let port = fields.u32("xen port")?;
            let kind = fields.u8("xen port's kind")?;
            let (first, second) = (fields.u32("xen port")?, fields.u32("xen port")?);
            let what = match kind {
                1 => Port::Unbound { remote: first as u16, vcpu: second },
                2 => Port::Device { vcpu: first },
                4 => Port::Virq { virq: first, vcpu: second },
                5 => Port::Ipi { vcpu: first },
                other => return Err(wrong("xen port's kind", other.into())),
            };
            if !(1..PORTS).contains(&port) || what.vcpu() >= vcpus {
                return Err(wrong("xen port", port));
            }
            ports.insert(port, what);
        }
        Ok(Self(ports))
    }
}

/// The output fields of `evtchn_status`: state, vCPU and type-specific data.
pub(super) fn status(port: Option<Port>) -> [u8; 16] {
    let (state, vcpu, more) = match port {
        None => (0, 0, 0),
        Some(Port::Unbound { remote, vcpu }) => (1, vcpu, remote.into()),
        Some(Port::Virq { virq, vcpu }) => (4, vcpu, virq),
        Some(Port::Ipi { vcpu }) => (5, vcpu, 0),
        Some(Port::Device { vcpu }) => (2, vcpu, 0),
    };
    let mut bytes = [0; 16];
    for (at, value) in [(0, state), (4, vcpu), (8, more)] {
        let value: u32 = value;
        bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
    }
    bytes
}

/// Clears a port's bit in the pending or mask bitmap. Returns whether it was set.
fn clear(memory: &GuestMemory, shared_info: u64, field: u64, port: u32) -> bool {
    let word = GuestAddress(shared_info + field + u64::from(port / 64) * 8);
    let bit = 1 << (port % 64);
    let Ok(slice) = memory.get_slice(word, 8) else { return false };
    let word = slice.get_atomic_ref::<AtomicU64>(0);
    word.is_ok_and(|word| word.fetch_and(!bit, Ordering::SeqCst) & bit != 0)
}

/// Unmasks a port and clears its pending bit. Returns true if an event was pending and must be
/// resent.
pub(super) fn unmask(memory: &GuestMemory, shared_info: u64, port: u32) -> bool {
    clear(memory, shared_info, MASKED, port);
    clear(memory, shared_info, PENDING, port)
}

/// The pending selector: one bit per bitmap word that has pending, unmasked events.
pub(super) fn pending(memory: &GuestMemory, shared_info: u64) -> u64 {
    let word = |field: u64, index: u64| {
        memory.read_obj::<u64>(GuestAddress(shared_info + field + index * 8)).unwrap_or(0)
    };
    let has_events = |index: &u64| word(PENDING, *index) & !word(MASKED, *index) != 0;
    (0..64).filter(has_events).fold(0, |words, index| words | 1 << index)
}

/// Clears the pending bit of a closed port.
pub(super) fn forget(memory: &GuestMemory, shared_info: u64, port: u32) {
    clear(memory, shared_info, PENDING, port);
}
