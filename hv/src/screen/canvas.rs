//! A copy of the guest's framebuffer that records when each tile last changed.

use std::time::{Duration, Instant};

use drover_rfb::Rectangle;
use vm_memory::Bytes;

use super::mode::{Mode, PIXEL_BYTES};
use crate::firmware::fw_cfg::{FwCfg, RAMFB, RAMFB_BYTES};
use crate::log_limit::limited;
use crate::memory::GuestMemory;

/// Minimum interval between framebuffer reads, across all viewers.
pub(super) const FRAME_TIME: Duration = Duration::from_millis(50);
/// Tile size for change detection, in pixels. A text character is 8 by 16 or 19.
const TILE_WIDTH: usize = 64;
const TILE_HEIGHT: usize = 16;
/// Maximum pixels per rectangle, limited by the buffer size of some viewers.
const RECTANGLE_PIXELS_MAX: usize = 1 << 16;
/// Size of the black screen shown until the guest configures a framebuffer.
const INITIAL_SIZE: (u16, u16) = (640, 480);

/// A shadow copy of the guest's framebuffer.
#[derive(Debug)]
pub struct Canvas {
    pub(super) width: u16,
    pub(super) height: u16,
    /// Pixels in the guest's format, without row padding.
    bytes: Vec<u8>,
    /// The number of the frame in which each tile changed last.
    tiles: Vec<u64>,
    /// The current frame number, starting at 1.
    pub(super) number: u64,
    read_at: Option<Instant>,
    /// The guest's last framebuffer configuration, if it was rejected.
    refused: Option<[u8; RAMFB_BYTES]>,
}

impl Default for Canvas {
    fn default() -> Self {
        let (width, height) = INITIAL_SIZE;
        let mut canvas = Self {
            width: 0,
            height: 0,
            bytes: vec![],
            tiles: vec![],
            number: 0,
            read_at: None,
            refused: None,
        };
        canvas.resize(width, height);
        canvas
    }
}

impl Canvas {
    /// Reads the guest's framebuffer, at most once per `FRAME_TIME`.
    pub(super) fn refresh(&mut self, fw_cfg: &FwCfg, now: Instant) {
        if self.read_at.is_some_and(|at| now < at + FRAME_TIME) {
            return;
        }
        self.read_at = Some(now);
        let memory = fw_cfg.memory();
        match self.mode(fw_cfg) {
            Some(mode) => self.read(&mode, memory),
            // The guest has rebooted, or draws somewhere else.
            None if self.bytes.iter().any(|byte| *byte != 0) => {
                self.resize(self.width, self.height)
            }
            None => {}
        }
    }

    fn mode(&mut self, fw_cfg: &FwCfg) -> Option<Mode> {
        let file = fw_cfg.file(RAMFB)?.try_into().ok()?;
        match Mode::read(&file, fw_cfg.memory()) {
            Ok(mode) => mode,
            Err(reason) => {
                if self.refused.replace(file) != Some(file) {
                    limited!(warn, %reason, "cannot display the guest's framebuffer");
                }
                None
            }
        }
    }

    /// Starts over with a black frame.
    fn resize(&mut self, width: u16, height: u16) {
        (self.width, self.height) = (width, height);
        self.number += 1;
        let (columns, rows) = self.columns_and_rows();
        self.tiles = vec![self.number; columns * rows];
        self.bytes = vec![0; usize::from(height) * self.line_bytes()];
    }

    fn line_bytes(&self) -> usize {
        usize::from(self.width) * PIXEL_BYTES as usize
    }

    fn columns_and_rows(&self) -> (usize, usize) {
        let (width, height) = (usize::from(self.width), usize::from(self.height));
        (width.div_ceil(TILE_WIDTH), height.div_ceil(TILE_HEIGHT))
    }

    fn read(&mut self, mode: &Mode, memory: &GuestMemory) {
        const SEGMENT: usize = TILE_WIDTH * PIXEL_BYTES as usize;
        if (mode.width, mode.height) != (self.width, self.height) {
            self.resize(mode.width, mode.height);
        }
        let mut line = vec![0; self.line_bytes()];
        let (columns, _) = self.columns_and_rows();
        let number = self.number + 1;
        for (y, old) in (0..self.height).zip(self.bytes.chunks_exact_mut(line.len())) {
            // Its range was checked, and memory does not shrink.
            if memory.read_slice(&mut line, mode.line(y)).is_err() || line == old {
                continue;
            }
            let tiles = &mut self.tiles[usize::from(y) / TILE_HEIGHT * columns..][..columns];
            let segments = old.chunks_mut(SEGMENT).zip(line.chunks(SEGMENT));
            for (tile, (old, new)) in tiles.iter_mut().zip(segments) {
                if old != new {
                    old.copy_from_slice(new);
                    *tile = number;
                }
            }
            self.number = number;
        }
    }

    /// The rectangles that changed since frame `after`.
    pub(super) fn changes(&self, after: u64) -> Vec<Rectangle> {
        if after >= self.number {
            return vec![];
        }
        let (columns, _) = self.columns_and_rows();
        let mut found: Vec<Rectangle> = Vec::new();
        for (row, tiles) in self.tiles.chunks_exact(columns).enumerate() {
            let y = (row * TILE_HEIGHT) as u16;
            let height = (TILE_HEIGHT as u16).min(self.height - y);
            let mut column = 0;
            for run in tiles.chunk_by(|one, other| (*one > after) == (*other > after)) {
                let x = (column * TILE_WIDTH) as u16;
                column += run.len();
                if run[0] <= after {
                    continue;
                }
                let width = ((run.len() * TILE_WIDTH) as u16).min(self.width - x);
                // Extend the rectangle above if it spans the same columns.
                let above = found.iter_mut().rev().find(|above| {
                    let pixels = usize::from(width) * usize::from(above.height + height);
                    (above.x, above.width, above.y + above.height) == (x, width, y)
                        && pixels <= RECTANGLE_PIXELS_MAX
                });
                match above {
                    Some(above) => above.height += height,
                    None => found.push(Rectangle { x, y, width, height }),
                }
            }
        }
        found
    }

    /// The pixels of `area`, row by row, as 0x00RRGGBB.
    pub(super) fn pixels(&self, area: Rectangle) -> impl Iterator<Item = u32> + '_ {
        let start = usize::from(area.x) * PIXEL_BYTES as usize;
        let length = usize::from(area.width) * PIXEL_BYTES as usize;
        let lines = self.bytes.chunks_exact(self.line_bytes()).skip(area.y.into());
        lines.take(area.height.into()).flat_map(move |line| {
            let pixels = line[start..start + length].chunks_exact(PIXEL_BYTES as usize);
            pixels.map(|pixel| u32::from_le_bytes([pixel[0], pixel[1], pixel[2], 0]))
        })
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::GuestAddress;

    use super::*;
    use crate::memory;
    use crate::screen::mode;

    const START: u64 = 0x10_0000;

    fn guest(width: u32, height: u32) -> (FwCfg, GuestMemory) {
        let memory = memory::create(16 << 20).unwrap();
        let fw_cfg = FwCfg::new(memory.clone(), 1);
        fw_cfg.set_files(vec![(RAMFB, mode::file(START, width, height, 0))]);
        (fw_cfg, memory)
    }

    #[test]
    fn changes_are_found_by_tiles() {
        let (fw_cfg, memory) = guest(200, 50);
        let mut now = Instant::now();
        let mut canvas = Canvas::default();
        let mut refresh = |canvas: &mut Canvas| {
            now += FRAME_TIME;
            canvas.refresh(&fw_cfg, now);
        };
        refresh(&mut canvas);
        assert_eq!((canvas.width, canvas.height), (200, 50));
        assert_eq!(canvas.changes(0), [Rectangle { x: 0, y: 0, width: 200, height: 50 }]);
        let seen = canvas.number;
        refresh(&mut canvas);
        assert_eq!(canvas.changes(seen), []);
        // The last column and row are cut off.
        let draw = |x: u64, y: u64, pixel: u32| {
            memory.write_obj(pixel, GuestAddress(START + (y * 200 + x) * 4)).unwrap();
        };
        draw(199, 49, 0xff12_3456);
        draw(64, 15, 1);
        draw(64, 16, 1);
        refresh(&mut canvas);
        let changes = canvas.changes(seen);
        let expected = [
            Rectangle { x: 64, y: 0, width: 64, height: 32 },
            Rectangle { x: 192, y: 48, width: 8, height: 2 },
        ];
        assert_eq!(changes, expected);
        assert_eq!(canvas.pixels(changes[1]).last(), Some(0x12_3456));
        assert_eq!(canvas.pixels(changes[0]).filter(|pixel| *pixel == 1).count(), 2);
        // Refreshes are rate-limited.
        let seen = canvas.number;
        draw(0, 0, 7);
        canvas.refresh(&fw_cfg, now);
        assert_eq!(canvas.changes(seen), []);
    }

    #[test]
    fn a_reboot_leaves_the_screen_black() {
        let (fw_cfg, memory) = guest(64, 16);
        memory.write_obj(5u32, GuestAddress(START)).unwrap();
        let mut canvas = Canvas::default();
        let now = Instant::now();
        canvas.refresh(&fw_cfg, now);
        let seen = canvas.number;
        fw_cfg.set_files(vec![(RAMFB, vec![0; 28])]);
        canvas.refresh(&fw_cfg, now + FRAME_TIME);
        assert_eq!(canvas.changes(seen).len(), 1);
        assert!(canvas.pixels(canvas.changes(seen)[0]).all(|pixel| pixel == 0));
        let seen = canvas.number;
        canvas.refresh(&fw_cfg, now + 2 * FRAME_TIME);
        assert_eq!(canvas.changes(seen), []);
    }
}
