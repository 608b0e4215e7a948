//! A terminal for serial consoles that are shown over VNC.
//!
//! [`Terminal`] interprets a guest's output and draws it as pixels. [`Keyboard`] translates a
//! viewer's key events into the guest's input. The VMM uses both for a guest without a graphics
//! device, and the agent draws the serial log of a stopped domain.
//!
//! The output is untrusted (I6): memory is constant, the work per byte is bounded, and a panic in
//! the emulator only clears the terminal. Queries, such as for the cursor position, get no reply,
//! because the output may be a replay of old history.

mod colour;
mod font;
mod keyboard;
#[cfg(test)]
mod tests;

use std::panic::{AssertUnwindSafe, catch_unwind};

use avt::ansi::Function;

use font::{GLYPH_HEIGHT, GLYPH_WIDTH};
pub use keyboard::Keyboard;

/// A serial line does not report its size, so programs assume 80 by 24 characters.
const COLUMNS: u16 = 80;
/// The number of text rows.
pub const ROWS: u16 = 24;
/// The height of a text row in pixels.
pub const ROW_HEIGHT: u16 = GLYPH_HEIGHT as u16;
/// The terminal's width and height in pixels.
pub const SIZE: (u16, u16) = (COLUMNS * GLYPH_WIDTH as u16, ROWS * ROW_HEIGHT);
/// Only this many bytes at the end of a longer output are interpreted: 34 full screens.
pub const BACKLOG_BYTES: usize = 64 << 10;
const PIXEL_BYTES: usize = 4;

/// The state of a VT220-like terminal without scrollback.
pub struct Terminal {
    parser: avt::Parser,
    emulator: avt::Terminal,
    /// The first bytes of a UTF-8 character whose other bytes have not arrived.
    incomplete: Vec<u8>,
}

impl std::fmt::Debug for Terminal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Terminal").finish_non_exhaustive()
    }
}

impl Default for Terminal {
    fn default() -> Self {
        let emulator = avt::Terminal::new(COLUMNS.into(), ROWS.into()).expect("the size is not 0");
        Self { parser: avt::Parser::new(), emulator, incomplete: Vec::new() }
    }
}

impl Terminal {
    /// Interprets the next part of the guest's output.
    pub fn feed(&mut self, output: &[u8]) {
        let output = &output[output.len().saturating_sub(BACKLOG_BYTES)..];
        if catch_unwind(AssertUnwindSafe(|| self.decode(output))).is_err() {
            *self = Self::default();
        }
    }

    fn decode(&mut self, output: &[u8]) {
        let bytes = [&std::mem::take(&mut self.incomplete), output].concat();
        let mut chunks = bytes.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            self.interpret(chunk.valid());
            match str::from_utf8(chunk.invalid()) {
                Ok(_) => {}
                Err(error) if error.error_len().is_none() && chunks.peek().is_none() => {
                    self.incomplete = chunk.invalid().to_vec();
                }
                Err(_) => self.interpret("\u{fffd}"),
            }
        }
    }

    fn interpret(&mut self, text: &str) {
        for function in self.parser.feed(text) {
            // One at a time, because rows that have scrolled out are freed only after each call.
            self.emulator.execute(match function {
                // Otherwise eight bytes could print 65,535 characters.
                Function::Rep(count) => Function::Rep(count.min(COLUMNS)),
                function => function,
            });
        }
    }

    /// Whether the guest has selected the application mode of the cursor keys (DECCKM).
    pub fn has_application_keys(&self) -> bool {
        self.emulator.cursor_key_app_mode()
    }

    /// Draws one text row: [`ROW_HEIGHT`] lines of XRGB8888 pixels.
    pub fn draw_row(&self, row: u16) -> Vec<u8> {
        let line_bytes = usize::from(SIZE.0) * PIXEL_BYTES;
        let mut pixels = vec![0; line_bytes * GLYPH_HEIGHT];
        // After a character in the last column, the cursor is beyond it.
        let cursor = self.emulator.cursor().position();
        let cursor = cursor.map(|(column, row)| (column.min(usize::from(COLUMNS) - 1), row));
        let cells = self.emulator.screen().row(row.into()).map_or(&[][..], avt::Row::cells);
        for (column, cell) in cells.iter().take(COLUMNS.into()).enumerate() {
            let mut colours = colour::of(cell.pen());
            if cell.pen().is_inverse() != (cursor == Some((column, row.into()))) {
                colours.reverse();
            }
            let mut glyph = font::glyph(cell.char());
            if cell.pen().is_underline() {
                glyph[GLYPH_HEIGHT - 2] = 0xff;
            }
            for (line, bits) in pixels.chunks_exact_mut(line_bytes).zip(glyph) {
                let line =
                    line.as_chunks_mut::<PIXEL_BYTES>().0.iter_mut().skip(column * GLYPH_WIDTH);
                for (x, pixel) in line.take(GLYPH_WIDTH).enumerate() {
                    let colour = colours[usize::from(bits & (0x80 >> x) != 0)];
                    pixel.copy_from_slice(&colour.to_le_bytes());
                }
            }
        }
        pixels
    }
}
