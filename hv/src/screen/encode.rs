//! Encodes framebuffer rectangles for a viewer: Tight (palettes and zlib) or Raw.
//!
//! Most rectangles of a text screen have two colours and need one bit per pixel before zlib. Tight
//! can also reset its zlib stream, which lets a viewer stay connected across a live migration.

use drover_rfb::{PixelFormat, Rectangle, encoding};
use flate2::{Compress, Compression, FlushCompress};

use super::canvas::Canvas;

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

/// The state of a viewer's encoding.
pub(super) struct Encoder {
    pub(super) format: PixelFormat,
    /// `None`: Raw.
    tight: Option<Stream>,
}

struct Stream {
    zlib: Compress,
    is_new: bool,
}

impl Encoder {
    /// Creates an encoder for a viewer that has not listed its encodings yet.
    pub(super) fn new() -> Self {
        Self { format: PixelFormat::XRGB, tight: None }
    }

    /// Selects Tight or Raw encoding.
    pub(super) fn set_tight(&mut self, is_wanted: bool) {
        if !is_wanted {
            self.tight = None;
        } else if self.tight.is_none() {
            let zlib = Compress::new(Compression::fast(), true);
            self.tight = Some(Stream { zlib, is_new: true });
        }
    }

    /// Appends a rectangle of the framebuffer.
    pub(super) fn rectangle(&mut self, canvas: &Canvas, area: Rectangle, out: &mut Vec<u8>) {
        let Some(stream) = &mut self.tight else {
            header(area, encoding::RAW, out);
            return canvas.pixels(area).for_each(|pixel| self.format.write(pixel, out));
        };
        header(area, encoding::TIGHT, out);
        let format = self.format;
        let write = |pixel: u32, out: &mut Vec<u8>| match format.is_packed_by_tight() {
            true => out.extend(&pixel.to_be_bytes()[1..]),
            false => format.write(pixel, out),
        };
        let palette = palette(canvas, area);
        let mut data = Vec::new();
        match &palette[..] {
            [colour] => {
                out.push(FILL);
                return write(*colour, out);
            }
            [] => {
                out.push(stream.control());
                canvas.pixels(area).for_each(|pixel| write(pixel, &mut data));
            }
            colours => {
                out.extend([
                    stream.control() | FILTERED,
                    PALETTE_FILTER,
                    (colours.len() - 1) as u8,
                ]);
                colours.iter().for_each(|colour| write(*colour, out));
                indexes(canvas, area, colours, &mut data);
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

/// Appends a rectangle header.
pub(super) fn header(area: Rectangle, encoding: i32, out: &mut Vec<u8>) {
    for number in [area.x, area.y, area.width, area.height] {
        out.extend(number.to_be_bytes());
    }
    out.extend(encoding.to_be_bytes());
}

/// The colours of a rectangle, in ascending order; none when there are too many.
fn palette(canvas: &Canvas, area: Rectangle) -> Vec<u32> {
    let mut colours = Vec::new();
    let mut last = None;
    for pixel in canvas.pixels(area) {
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
fn indexes(canvas: &Canvas, area: Rectangle, palette: &[u32], out: &mut Vec<u8>) {
    if let [_, second] = *palette {
        let mut column = 0;
        for pixel in canvas.pixels(area) {
            if column % 8 == 0 {
                out.push(0);
            }
            if pixel == second
                && let Some(byte) = out.last_mut()
            {
                *byte |= 0x80 >> (column % 8);
            }
            column = (column + 1) % area.width;
        }
        return;
    }
    let mut last = (palette[0], 0);
    out.extend(canvas.pixels(area).map(|pixel| {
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
