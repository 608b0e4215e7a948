//! The bitmap font Spleen, which covers Latin, Cyrillic and box-drawing characters.
//!
//! Its 8x16 size is a PSF1 file, which the loader in `spleen_font` 0.2 misreads: it swaps two
//! header fields and takes the Unicode table for UTF-8.

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub(crate) const GLYPH_WIDTH: usize = 8;
pub(crate) const GLYPH_HEIGHT: usize = 16;
const HEADER_BYTES: usize = 4;
const GLYPH_COUNT: usize = 512;
/// Ends the list of a glyph's characters in the Unicode table.
const SEPARATOR: [u8; 2] = [0xff; 2];

/// One byte per line, with the leftmost pixel in the highest bit.
type Glyph = [u8; GLYPH_HEIGHT];

static GLYPHS: LazyLock<BTreeMap<u32, &Glyph>> = LazyLock::new(|| {
    let font = &spleen_font::FONT_8X16[HEADER_BYTES..];
    let (glyphs, table) = font.split_at(GLYPH_COUNT * GLYPH_HEIGHT);
    let lists = table.as_chunks().0.split(|code| *code == SEPARATOR);
    let entries = lists.zip(glyphs.as_chunks().0).flat_map(|(codes, glyph)| {
        codes.iter().map(move |code| (u16::from_le_bytes(*code).into(), glyph))
    });
    entries.collect()
});

/// The glyph of a character, or of U+FFFD if the font lacks it.
pub(crate) fn glyph(character: char) -> Glyph {
    let find = |character: char| GLYPHS.get(&character.into()).map(|glyph| **glyph);
    find(character).or_else(|| find(char::REPLACEMENT_CHARACTER)).unwrap_or_default()
}
