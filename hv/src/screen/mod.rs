//! The screen of a machine with [firmware](crate::firmware), shown to VNC viewers.
//!
//! ```text
//! guest ─► RAM ─► Screen: a copy, and which tiles changed when ─► viewers, each at its own pace
//!  ▲      (ramfb)                                                    │
//!  └───────────────────────── keyboard ◄─────────────────────────────┘ keys
//! ```
//!
//! The guest draws into its own memory, and says where by the file [`RAMFB`] of the firmware
//! configuration device. The machine does not see the drawing. So while somebody looks, the picture is
//! read some times a second ([`canvas`]) and compared with the last one. When nobody looks, the screen
//! costs nothing.
//!
//! A guest that writes text to the memory of a VGA card (0xB8000) draws nothing: there is no such card.
//!
//! [`viewer`] speaks the protocol, [`encode`] packs pictures, and [`keys`] finds the key for a symbol.

pub mod canvas;
mod encode;
mod keys;
mod mode;
#[cfg(test)]
mod tests;
pub mod viewer;

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::firmware::PcPorts;
use crate::firmware::files::VIDEO_ROM;
use crate::firmware::fw_cfg::RAMFB;
use canvas::Canvas;

/// Most viewers of a domain. Each may have a picture of some MiB on its way.
pub const VIEWERS_MAX: usize = 8;

/// A domain's screen. It stays when the guest reboots.
#[derive(Debug)]
pub struct Screen {
    /// The domain's id, the title of viewers' windows.
    name: String,
    canvas: Mutex<Canvas>,
    viewers: Arc<Semaphore>,
}

impl Screen {
    /// Of the domain with this name.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.trim_start_matches("domains/").to_owned(),
            canvas: Mutex::default(),
            viewers: Arc::new(Semaphore::new(VIEWERS_MAX)),
        }
    }

    /// Locked for as long as a picture is read or packed: only other viewers wait for it.
    fn canvas(&self) -> MutexGuard<'_, Canvas> {
        self.canvas.lock()
    }

    /// A place among the viewers, if one is free.
    pub fn enter(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.viewers).try_acquire_owned().ok()
    }
}

/// Why a machine has no screen.
pub fn missing(pc: Option<&PcPorts>, is_bios: bool) -> Option<&'static str> {
    let Some(pc) = pc else {
        return Some("it was booted without firmware, and has a serial console only");
    };
    if pc.fw_cfg.file(RAMFB).is_none() {
        return Some("it was started by an older version: it gets a screen when it reboots");
    }
    if is_bios && pc.fw_cfg.file(VIDEO_ROM).is_none() {
        return Some(
            "its BIOS draws no picture, as the node lacks vgabios-ramfb.bin (Debian's package \
             seabios)",
        );
    }
    None
}
