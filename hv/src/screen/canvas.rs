//! A copy of the guest's display that records when each tile last changed.

use std::time::{Duration, Instant};

use drover_rfb::Rectangle;
use drover_terminal::Terminal;
use vm_memory::Bytes;

use super::Display;
use super::mode::{Mode, PIXEL_BYTES};
use crate::console::Console;
use crate::firmware::fw_cfg::{FwCfg, RAMFB, RAMFB_BYTES};
use crate::log_limit::limited;
use crate::vga::{Frame, Vga};

/// Minimum interval between framebuffer reads, across all viewers.
pub(super) const FRAME_TIME: Duration = Duration::from_millis(50);
/// Tile size for change detection, in pixels. A text character is 8 by 16 or 19.
const TILE_WIDTH: usize = 64;
const TILE_HEIGHT: usize = 16;
/// Maximum pixels per rectangle, limited by the buffer size of some viewers.
const RECTANGLE_PIXELS_MAX: usize = 1 << 16;
/// Size of the black screen shown until the guest configures a framebuffer.
const INITIAL_SIZE: (u16, u16) = (640, 480);

/// A shadow copy of the guest's display.
#[derive(Debug)]
pub(super) struct Canvas {
    pub(super) width: u16,
    pub(super) height: u16,
    /// XRGB8888 pixels, without row padding.
    bytes: Vec<u8>,
    /// The number of the frame in which each tile changed last.
    tiles: Vec<u64>,
    /// The current frame number, starting at 1.
    pub(super) number: u64,
    read_at: Option<Instant>,
    /// The guest's last framebuffer configuration, if it was rejected.
    refused: Option<[u8; RAMFB_BYTES]>,
    /// The buffer into which a VGA card draws.
    frame: Frame,
    /// While the console is displayed: its terminal, and the position in its output.
    terminal: Option<(Terminal, u64)>,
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
            frame: Frame::default(),
            terminal: None,
        };
        canvas.resize(width, height);
        canvas
    }
}

impl Canvas {
    /// Reads the display, at most once per `FRAME_TIME`.
    pub(super) fn refresh(&mut self, display: &Display, now: Instant) {
        if self.read_at.is_some_and(|at| now < at + FRAME_TIME) {
            return;
        }
        self.read_at = Some(now);
        let terminal = self.terminal.take();
        match display {
            Display::Vga(vga) => self.read_vga(vga),
            Display::Ramfb(pc) => self.read_ramfb(&pc.fw_cfg),
            Display::Terminal(console) => self.read_console(console, terminal),
        }
    }

    /// Whether a terminal is displayed whose cursor keys are in application mode.
    pub(super) fn has_application_keys(&self) -> bool {
        self.terminal.as_ref().is_some_and(|(terminal, _)| terminal.has_application_keys())
    }

    fn read_vga(&mut self, vga: &Vga) {
        let mut frame = std::mem::take(&mut self.frame);
        vga.render(&mut frame);
        self.set_size((frame.width, frame.height));
        self.write_lines(0, &frame.pixels);
        self.frame = frame;
    }

    fn read_console(&mut self, console: &Console, terminal: Option<(Terminal, u64)>) {
        let is_new = terminal.is_none();
        let (mut terminal, position) = terminal.unwrap_or_default();
        let output = console.read(position, usize::MAX);
        if is_new || !output.bytes.is_empty() {
            terminal.feed(&output.bytes);
            self.set_size(drover_terminal::SIZE);
            for row in 0..drover_terminal::ROWS {
                self.write_lines(row * drover_terminal::ROW_HEIGHT, &terminal.draw_row(row));
            }
        }
        self.terminal = Some((terminal, output.next));
    }

    fn read_ramfb(&mut self, fw_cfg: &FwCfg) {
        let Some(mode) = self.mode(fw_cfg) else {
            // The guest has rebooted, or draws somewhere else.
            return self.clear();
        };
        self.set_size((mode.width, mode.height));
        let mut line = vec![0; self.line_bytes()];
        for y in 0..self.height {
            // Its range was checked, and memory does not shrink.
            if fw_cfg.memory().read_slice(&mut line, mode.line(y)).is_ok() {
                self.write_lines(y, &line);
            }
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

    fn clear(&mut self) {
        if self.bytes.iter().any(|byte| *byte != 0) {
            self.resize(self.width, self.height);
        }
    }

    fn set_size(&mut self, (width, height): (u16, u16)) {
        if (width, height) != (self.width, self.height) {
            self.resize(width, height);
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

    /// Copies whole lines of pixels, beginning at line `first`, and marks the tiles that change.
    fn write_lines(&mut self, first: u16, pixels: &[u8]) {
        const SEGMENT: usize = TILE_WIDTH * PIXEL_BYTES as usize;
        let (line_bytes, (columns, _)) = (self.line_bytes(), self.columns_and_rows());
        let number = self.number + 1;
        let old = self.bytes.chunks_exact_mut(line_bytes).skip(first.into());
        for ((y, old), line) in (first..self.height).zip(old).zip(pixels.chunks_exact(line_bytes)) {
            if line == old {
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

    /// The red, green and blue bytes of all pixels.
    pub(super) fn rgb(&self) -> Vec<u8> {
        let pixels = self.bytes.as_chunks().0.iter();
        pixels.flat_map(|&[blue, green, red, _]| [red, green, blue]).collect()
    }

    /// The pixels of `area`, row by row, as 0x00RRGGBB.
    pub(super) fn pixels(&self, area: Rectangle) -> impl Iterator<Item = u32> + Clone + '_ {
        let start = usize::from(area.x) * PIXEL_BYTES as usize;
        let length = usize::from(area.width) * PIXEL_BYTES as usize;
        let lines = self.bytes.chunks_exact(self.line_bytes()).skip(area.y.into());
        lines.take(area.height.into()).flat_map(move |line| {
            let pixels =
                line[start..start + length].as_chunks::<{ PIXEL_BYTES as usize }>().0.iter();
            pixels.map(|pixel| u32::from_le_bytes([pixel[0], pixel[1], pixel[2], 0]))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use vm_memory::GuestAddress;

    use super::*;
    use crate::memory::{Layout, VIDEO_START};
    use crate::screen::Peripherals;
    use crate::screen::tests::Guest;
    use crate::vga::VGA_CLASS;

    /// A reboot can replace a terminal by firmware, whose card then changes modes.
    #[test]
    fn the_canvas_follows_the_display_and_its_mode() {
        let memory = Layout::new(2 << 20).with_video().create().unwrap();
        let vga = Arc::new(Vga::new(memory.clone(), VGA_CLASS, Box::new(|_| {})));
        let (mut canvas, mut now) = (Canvas::default(), Instant::now());
        let mut refresh = |canvas: &mut Canvas, display| {
            now += FRAME_TIME;
            canvas.refresh(&display, now);
            (canvas.width, canvas.height)
        };
        assert_eq!(refresh(&mut canvas, Display::Terminal(Arc::default())), (640, 384));
        refresh(&mut canvas, Display::Vga(Arc::clone(&vga)));
        assert!(canvas.rgb().iter().all(|byte| *byte == 0));
        // The VBE registers: width, height, depth, and the enabled linear framebuffer.
        for (index, value) in [(1u16, 800u16), (2, 600), (3, 32), (4, 0x41)] {
            vga.write_port(0x1ce, &index.to_le_bytes());
            vga.write_port(0x1cf, &value.to_le_bytes());
        }
        assert_eq!(refresh(&mut canvas, Display::Vga(Arc::clone(&vga))), (800, 600));
        let seen = canvas.number;
        memory.write_obj(0x12_3456u32, GuestAddress(VIDEO_START + 800 * 600 * 4 - 4)).unwrap();
        refresh(&mut canvas, Display::Vga(vga));
        assert_eq!(canvas.changes(seen), [Rectangle { x: 768, y: 592, width: 32, height: 8 }]);
        assert!(canvas.rgb().ends_with(&[0x12, 0x34, 0x56]));
    }

    #[test]
    fn changes_are_found_by_tiles() {
        let guest = Guest::new(200, 50);
        let display = guest.display().unwrap();
        let mut now = Instant::now();
        let mut canvas = Canvas::default();
        let mut refresh = |canvas: &mut Canvas| {
            now += FRAME_TIME;
            canvas.refresh(&display, now);
        };
        refresh(&mut canvas);
        assert_eq!((canvas.width, canvas.height), (200, 50));
        assert_eq!(canvas.changes(0), [Rectangle { x: 0, y: 0, width: 200, height: 50 }]);
        let seen = canvas.number;
        refresh(&mut canvas);
        assert_eq!(canvas.changes(seen), []);
        // The last column and row are cut off.
        guest.draw(199, 49, 0xff12_3456);
        guest.draw(64, 15, 1);
        guest.draw(64, 16, 1);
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
        guest.draw(0, 0, 7);
        canvas.refresh(&display, now);
        assert_eq!(canvas.changes(seen), []);
    }

    #[test]
    fn a_reboot_leaves_the_screen_black() {
        let guest = Guest::new(64, 16);
        let display = guest.display().unwrap();
        guest.draw(0, 0, 5);
        let mut canvas = Canvas::default();
        let now = Instant::now();
        canvas.refresh(&display, now);
        let seen = canvas.number;
        guest.pc.fw_cfg.set_files(vec![(RAMFB, vec![0; 28])]);
        canvas.refresh(&display, now + FRAME_TIME);
        assert_eq!(canvas.changes(seen).len(), 1);
        assert!(canvas.pixels(canvas.changes(seen)[0]).all(|pixel| pixel == 0));
        let seen = canvas.number;
        canvas.refresh(&display, now + 2 * FRAME_TIME);
        assert_eq!(canvas.changes(seen), []);
    }
}
