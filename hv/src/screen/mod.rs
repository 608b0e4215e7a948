//! A domain's screen, keyboard and pointer, for VNC viewers.
//!
//! ```text
//! guest ─► Display ─► Canvas: a copy, and which tiles changed when ─► viewers, each at its own pace
//!  ▲                                                                     │
//!  └──────────────────── keyboard or console, tablet ◄───────────────────┘ keys, pointer
//! ```
//!
//! The [`Display`] is a VGA card, a framebuffer in guest memory, or the serial console drawn as a
//! terminal. Drawing causes no VM exits, so while a viewer is connected, `canvas` polls the display
//! several times per second and compares it with the previous frame. Without viewers there is no
//! canvas, and the screen has no overhead. A terminal is rebuilt from the console's history, which
//! migrates with the guest.
//!
//! `viewer` implements the protocol, `keys` maps keysyms to keys, and `pointer` maps pointer events
//! to the tablet.
//!
//! A directly booted guest gets the terminal, because cloud kernels have no display drivers and a
//! terminal costs nothing at boot.

mod canvas;
mod keys;
mod mode;
mod pointer;
#[cfg(test)]
mod tests;
pub mod viewer;

use std::sync::{Arc, Weak};
use std::time::Instant;

use drover_types::DomainId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::console::Console;
use crate::firmware::PcPorts;
use crate::vga::Vga;
use canvas::Canvas;
pub use pointer::TabletReport;

/// Maximum number of viewers per domain. Each may buffer a frame of several MiB.
pub const VIEWERS_MAX: usize = 8;

/// The source of a screen's pixels.
#[derive(Debug)]
pub enum Display {
    /// The VGA card of a machine with firmware, from machine version 4 on.
    Vga(Arc<Vga>),
    /// A framebuffer in guest memory, whose address the firmware writes to a fw_cfg file. Text that
    /// is written to VGA memory (0xB8000) is not displayed.
    Ramfb(Arc<PcPorts>),
    /// The console of a machine without a graphics device. Keys go to the console too.
    Terminal(Arc<Console>),
}

/// The devices that viewers use. They belong to the current machine, which a reboot replaces.
pub trait Peripherals: Send + Sync {
    /// The display; `None` while there is no machine.
    fn display(&self) -> Option<Display>;
    /// The devices with the PS/2 keyboard, if the machine has firmware.
    fn pc(&self) -> Option<Arc<PcPorts>>;
    /// Sends input to the console.
    fn type_in(&self, bytes: &[u8]);
    /// Updates the tablet, if the machine has one.
    fn point(&self, report: TabletReport);
}

/// A domain's screen. It persists across guest reboots.
#[derive(Debug)]
pub struct Screen {
    /// The domain's id, the title of viewers' windows.
    name: String,
    canvas: Mutex<Weak<Mutex<Canvas>>>,
    viewers: Arc<Semaphore>,
}

impl Screen {
    /// Creates the screen of the named domain.
    pub fn new(name: &str) -> Self {
        Self {
            name: DomainId::bare(name).to_owned(),
            canvas: Mutex::default(),
            viewers: Arc::new(Semaphore::new(VIEWERS_MAX)),
        }
    }

    /// The canvas that all viewers share. It is freed when the last one leaves.
    fn canvas(&self) -> Arc<Mutex<Canvas>> {
        let mut shared = self.canvas.lock();
        let canvas = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&canvas);
        canvas
    }

    /// Reserves a viewer slot, if one is free.
    pub fn enter(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.viewers).try_acquire_owned().ok()
    }
}

/// The display's content as a PNG image; `None` if it is black.
///
/// # Errors
/// If the encoder fails.
pub fn screenshot(display: &Display) -> Result<Option<Vec<u8>>, png::EncodingError> {
    let mut canvas = Canvas::default();
    canvas.refresh(display, Instant::now());
    let rgb = canvas.rgb();
    if rgb.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let mut image = Vec::new();
    let mut encoder = png::Encoder::new(&mut image, canvas.width.into(), canvas.height.into());
    encoder.set_color(png::ColorType::Rgb);
    encoder.set_compression(png::Compression::Fast);
    let mut writer = encoder.write_header()?;
    writer.write_image_data(&rgb)?;
    writer.finish()?;
    Ok(Some(image))
}
