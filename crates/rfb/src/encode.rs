//! Encodes framebuffer updates for a viewer: Tight (palettes and zlib) or Raw.
//!
//! Most rectangles of a text screen have two colours and need one bit per pixel before zlib. Tight
//! can also reset its zlib stream, which lets a viewer stay connected across a live migration.

use flate2::{Compress, Compression, FlushCompress};

use crate::{PixelFormat, Rectangle, encoding};

/// Tight compression control: solid fill, and explicit filter. With neither, plain pixel data
/// follows.
const FILL: u8 = 0x80;
const FILTERED: u8 = 0x40;
/// Resets zlib stream 0, the only one in use.
const RESET: u8 = 1;
const PALETTE_FILTER: u8 = 1;
const PALETTE_MAX: usize = 256;
/// Shorter data is not compressed.
const COMPRESSED_MIN: usize = 12;
/// Maximum length that Tight can encode, in bytes.
const LENGTH_MAX: usize = (1 << 22) - 1;
/// The side of the cursor, a black dot with a white border, and the mask that rounds its corners.
const CURSOR_SIDE: u16 = 5;
const CURSOR_MASK: [u8; CURSOR_SIDE as usize] = [0x70, 0xf8, 0xf8, 0xf8, 0x70];

/// A server's state for one viewer: the capabilities of the viewer, and the size that it knows.
#[derive(Debug)]
pub struct Encoder {
    format: PixelFormat,
    /// `None`: Raw.
    tight: Option<Stream>,
    size: (u16, u16),
    /// The viewer supports the DesktopSize pseudo-encoding.
    resizes: bool,
    /// The pseudo-encodings that the viewer has listed since its last update.
    unanswered: Vec<i32>,
}

#[derive(Debug)]
struct Stream {
    zlib: Compress,
    is_new: bool,
}

impl Encoder {
    /// Creates an encoder for a viewer that has received this size in the handshake.
    pub fn new(size: (u16, u16)) -> Self {
        Self { format: PixelFormat::XRGB, tight: None, size, resizes: false, unanswered: vec![] }
    }

    /// The screen's width and height, as the viewer knows them.
    pub fn size(&self) -> (u16, u16) {
        self.size
    }

    /// Handles the viewer's SetPixelFormat.
    pub fn set_format(&mut self, format: PixelFormat) {
        self.format = format;
    }

    /// Handles the viewer's SetEncodings.
    pub fn set_encodings(&mut self, encodings: &[i32]) {
        if !encodings.contains(&encoding::TIGHT) {
            self.tight = None;
        } else if self.tight.is_none() {
            let zlib = Compress::new(Compression::fast(), true);
            self.tight = Some(Stream { zlib, is_new: true });
        }
        self.resizes = encodings.contains(&encoding::DESKTOP_SIZE);
        self.unanswered = vec![encoding::EXTENDED_KEYS, encoding::CURSOR, encoding::DESKTOP_SIZE];
        self.unanswered.retain(|number| encodings.contains(number));
    }

    /// Appends the messages that must precede an update of a screen of this size. Returns true if
    /// the viewer was resized, and therefore needs all pixels.
    pub fn prepare(&mut self, size: (u16, u16), messages: &mut Vec<Vec<u8>>) -> bool {
        let unanswered = std::mem::take(&mut self.unanswered);
        if unanswered.contains(&encoding::EXTENDED_KEYS) {
            messages.push(pseudo_update(Rectangle::NONE, encoding::EXTENDED_KEYS));
        }
        if unanswered.contains(&encoding::CURSOR) {
            messages.push(self.cursor());
        }
        // A viewer that was connected to another server may have a different size.
        let is_resized =
            unanswered.contains(&encoding::DESKTOP_SIZE) || self.resizes && size != self.size;
        if is_resized {
            self.size = size;
            let area = Rectangle { width: size.0, height: size.1, ..Rectangle::NONE };
            messages.push(pseudo_update(area, encoding::DESKTOP_SIZE));
        }
        is_resized
    }

    /// The update that sets the viewer's cursor. Without one, noVNC hides the pointer, although a
    /// guest in text mode draws none. A dot does not cover the arrow of a guest that does.
    fn cursor(&self) -> Vec<u8> {
        let (side, centre) = (CURSOR_SIDE, CURSOR_SIDE / 2);
        let area = Rectangle { x: centre, y: centre, width: side, height: side };
        let mut message = pseudo_update(area, encoding::CURSOR);
        for at in 0..side * side {
            let is_inside = [at / side, at % side].iter().all(|at| (1..side - 1).contains(at));
            self.format.write(if is_inside { 0 } else { 0xff_ffff }, &mut message);
        }
        message.extend(CURSOR_MASK);
        message
    }

    /// The beginning of a FramebufferUpdate message with this many rectangles.
    pub fn begin_update(rectangles: u16) -> Vec<u8> {
        [[0, 0], rectangles.to_be_bytes()].concat()
    }

    /// Appends a rectangle of at most 65,536 pixels, which are given row by row as 0x00RRGGBB.
    pub fn rectangle(
        &mut self,
        area: Rectangle,
        pixels: impl Iterator<Item = u32> + Clone,
        out: &mut Vec<u8>,
    ) {
        let Some(stream) = &mut self.tight else {
            header(area, encoding::RAW, out);
            return pixels.for_each(|pixel| self.format.write(pixel, out));
        };
        header(area, encoding::TIGHT, out);
        let format = self.format;
        let write = |pixel: u32, out: &mut Vec<u8>| match format.is_packed_by_tight() {
            true => out.extend(&pixel.to_be_bytes()[1..]),
            false => format.write(pixel, out),
        };
        let palette = palette(pixels.clone());
        let mut data = Vec::new();
        match &palette[..] {
            [colour] => {
                out.push(FILL);
                return write(*colour, out);
            }
            [] => {
                out.push(stream.control());
                pixels.for_each(|pixel| write(pixel, &mut data));
            }
            colours => {
                out.extend([
                    stream.control() | FILTERED,
                    PALETTE_FILTER,
                    (colours.len() - 1) as u8,
                ]);
                colours.iter().for_each(|colour| write(*colour, out));
                indexes(pixels, area.width, colours, &mut data);
            }
        }
        if data.len() < COMPRESSED_MIN {
            return out.extend(data);
        }
        let packed = stream.compress(&data);
        assert!(packed.len() <= LENGTH_MAX, "a rectangle has at most 256 KiB");
        write_length(packed.len(), out);
        out.extend(packed);
    }
}

impl Stream {
    fn control(&mut self) -> u8 {
        if std::mem::take(&mut self.is_new) { RESET } else { 0 }
    }

    fn compress(&mut self, data: &[u8]) -> Vec<u8> {
        let mut packed = Vec::with_capacity(data.len() / 2 + 64);
        let begin = self.zlib.total_in();
        loop {
            let taken = (self.zlib.total_in() - begin) as usize;
            // It fails only for a stream that was finished.
            let _ = self.zlib.compress_vec(&data[taken..], &mut packed, FlushCompress::Sync);
            if packed.len() < packed.capacity() {
                return packed;
            }
            packed.reserve(data.len() / 2 + 64);
        }
    }
}

/// An update with a single pseudo-encoding rectangle.
fn pseudo_update(area: Rectangle, encoding: i32) -> Vec<u8> {
    let mut message = Encoder::begin_update(1);
    header(area, encoding, &mut message);
    message
}

/// Appends a rectangle header.
fn header(area: Rectangle, encoding: i32, out: &mut Vec<u8>) {
    out.extend(area.encode());
    out.extend(encoding.to_be_bytes());
}

/// The colours of a rectangle, in ascending order; none when there are too many.
fn palette(pixels: impl Iterator<Item = u32>) -> Vec<u32> {
    let mut colours = Vec::new();
    let mut last = None;
    for pixel in pixels {
        if last == Some(pixel) {
            continue;
        }
        last = Some(pixel);
        if let Err(at) = colours.binary_search(&pixel) {
            if colours.len() == PALETTE_MAX {
                return vec![];
            }
            colours.insert(at, pixel);
        }
    }
    colours
}

/// Appends the pixels as palette indices: one bit each for two colours, otherwise one byte. Rows
/// are byte-aligned.
fn indexes(pixels: impl Iterator<Item = u32>, width: u16, palette: &[u32], out: &mut Vec<u8>) {
    if let [_, second] = *palette {
        let mut column = 0;
        for pixel in pixels {
            if column % 8 == 0 {
                out.push(0);
            }
            if pixel == second
                && let Some(byte) = out.last_mut()
            {
                *byte |= 0x80 >> (column % 8);
            }
            column = (column + 1) % width;
        }
        return;
    }
    let mut last = (palette[0], 0);
    out.extend(pixels.map(|pixel| {
        if pixel != last.0 {
            last = (pixel, palette.binary_search(&pixel).unwrap_or(0) as u8);
        }
        last.1
    }));
}

/// Appends a Tight compact length: seven bits per byte, least significant first, and eight in the
/// third byte.
fn write_length(length: usize, out: &mut Vec<u8>) {
    match length {
        0..0x80 => out.push(length as u8),
        0x80..0x4000 => out.extend([length as u8 | 0x80, (length >> 7) as u8]),
        _ => out.extend([length as u8 | 0x80, (length >> 7) as u8 | 0x80, (length >> 14) as u8]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_viewer_receives_a_cursor_once_if_it_supports_one() {
        let mut encoder = Encoder::new((8, 8));
        let mut messages = Vec::new();
        encoder.set_encodings(&[encoding::TIGHT]);
        assert!(!encoder.prepare((9, 9), &mut messages), "it cannot be resized");
        encoder.set_encodings(&[encoding::CURSOR]);
        for _ in 0..2 {
            encoder.prepare((8, 8), &mut messages);
        }
        let [message] = &messages[..] else { panic!("{messages:?}") };
        // RFC 6143, section 7.8.1: the hotspot and the size, the pixels, and the mask.
        assert_eq!(message[..16], [0, 0, 0, 1, 0, 2, 0, 2, 0, 5, 0, 5, 0xff, 0xff, 0xff, 0x11]);
        let (pixels, mask) = message[16..].split_at(25 * 4);
        assert_eq!((&pixels[4..8], &pixels[48..52]), (&[255, 255, 255, 0][..], &[0; 4][..]));
        assert_eq!(mask, CURSOR_MASK);
    }
}
