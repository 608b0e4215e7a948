//! The screen of a machine with [firmware](crate::firmware), shown to VNC viewers.
//!
//! ```text
//! guest ─► RAM ─► Screen: a copy, and which tiles changed when ─► viewers, each at its own pace
//!  ▲      (ramfb)                                                    │
//!  └───────────────────────── keyboard ◄─────────────────────────────┘ keys
//! ```
//!
//! The guest draws into a framebuffer in its own memory and writes the address to the fw_cfg file
//! [`RAMFB`]. Drawing causes no VM exits, so while a viewer is connected, `canvas` polls the
//! framebuffer several times per second and compares it with the previous frame. Without viewers
//! the screen has no overhead.
//!
//! There is no VGA card, so text written to VGA memory (0xB8000) is not displayed.
//!
//! `viewer` implements the protocol, `encode` compresses updates, and `keys` maps keysyms to keys.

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

/// Maximum number of viewers per domain. Each may buffer a frame of several MiB.
pub const VIEWERS_MAX: usize = 8;

/// A domain's screen. It persists across guest reboots.
#[derive(Debug)]
pub struct Screen {
    /// The domain's id, the title of viewers' windows.
    name: String,
    canvas: Mutex<Canvas>,
    viewers: Arc<Semaphore>,
}

impl Screen {
    /// Creates the screen of the named domain.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.trim_start_matches("domains/").to_owned(),
            canvas: Mutex::default(),
            viewers: Arc::new(Semaphore::new(VIEWERS_MAX)),
        }
    }

    /// The lock is held while a frame is read or encoded; only other viewers wait for it.
    fn canvas(&self) -> MutexGuard<'_, Canvas> {
        self.canvas.lock()
    }

    /// Reserves a viewer slot, if one is free.
    pub fn enter(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.viewers).try_acquire_owned().ok()
    }
}

/// Why a machine has no screen.
pub fn missing(pc: Option<&PcPorts>, is_bios: bool) -> Option<&'static str> {
    let Some(pc) = pc else {
        return Some("it was booted without firmware and has only a serial console");
    };
    if pc.fw_cfg.file(RAMFB).is_none() {
        return Some("it was started by an older version; reboot it to get a screen");
    }
    if is_bios && pc.fw_cfg.file(VIDEO_ROM).is_none() {
        return Some("the node lacks the VGA BIOS vgabios-ramfb.bin (Debian package seabios)");
    }
    None
}
