//! MSI (PCI Local Bus 3.0, 6.8.1) with one message, which is in the function's configuration space.

use std::io;
use std::sync::Arc;

use vmm_sys_util::eventfd::EventFd;

use super::{ConfigSpace, MsiMessage, Wiring};

const CAPABILITY_ID: u8 = 0x05;
/// Offsets in the capability.
const CONTROL: usize = 2;
const ADDRESS: usize = 4;
const DATA: usize = 12;
/// Bits of the control register.
const ENABLE: u16 = 1;
const HAS_64_BITS: u16 = 1 << 7;

/// The MSI capability of a function.
pub(crate) struct Msi {
    wiring: Arc<dyn Wiring>,
    fd: EventFd,
    line: u32,
    capability: usize,
}

impl Msi {
    /// Adds the capability to a function, and assigns it an interrupt line.
    pub(crate) fn new(wiring: Arc<dyn Wiring>, config: &mut ConfigSpace) -> io::Result<Self> {
        let body = [&HAS_64_BITS.to_le_bytes()[..], &[0; 10]].concat();
        let capability = usize::from(config.add_capability(CAPABILITY_ID, &body));
        config.allow(capability + CONTROL, &ENABLE.to_le_bytes());
        config.allow(capability + ADDRESS, &(!3u64).to_le_bytes());
        config.allow(capability + DATA, &[0xff; 2]);
        let fd = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?;
        Ok(Self { line: wiring.add_irqfd(&fd)?, wiring, fd, capability })
    }

    /// Stages the route of the message in `config`. Returns whether MSI is enabled.
    pub(crate) fn stage(&self, config: &ConfigSpace) -> bool {
        let is_enabled = config.u16_at(self.capability + CONTROL) & ENABLE != 0;
        if is_enabled {
            let word = |offset| u64::from(config.u32_at(self.capability + offset));
            let address = word(ADDRESS) | word(ADDRESS + 4) << 32;
            let data = config.u16_at(self.capability + DATA).into();
            self.wiring.stage_msi(self.line, MsiMessage { address, data });
        }
        is_enabled
    }

    /// Makes a staged route take effect. A guest whose message KVM rejects gets no interrupts.
    pub(crate) fn commit(&self) {
        if let Err(error) = self.wiring.commit_msi() {
            tracing::debug!(%error, "KVM rejected an MSI message configured by the guest");
        }
    }

    /// Sends the message.
    pub(crate) fn raise(&self) {
        // Fails only when the counter is full, and then the interrupt is on its way anyway.
        let _ = self.fd.write(1);
    }

    /// Frees the interrupt line, when the function leaves the bus.
    pub(crate) fn release(&self) {
        if let Err(error) = self.wiring.remove_irqfd(&self.fd, self.line) {
            tracing::warn!(
                %error, line = self.line,
                "an interrupt line of a removed PCI function could not be freed"
            );
        }
    }
}
