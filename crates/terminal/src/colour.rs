//! Converts the colours of terminal cells to pixels, as 0x00RRGGBB.

use avt::{Color, Pen};

/// The 16 colours of the Linux console.
const BASIC: [u32; 16] = [
    0x00_0000, 0xaa_0000, 0x00_aa00, 0xaa_5500, 0x00_00aa, 0xaa_00aa, 0x00_aaaa, 0xaa_aaaa,
    0x55_5555, 0xff_5555, 0x55_ff55, 0xff_ff55, 0x55_55ff, 0xff_55ff, 0x55_ffff, 0xff_ffff,
];
const BLACK: Color = Color::Indexed(0);
const LIGHT_GREY: Color = Color::Indexed(7);
/// The intensities in xterm's colour cube.
const CUBE: [u8; 6] = [0, 95, 135, 175, 215, 255];

/// The background and the foreground. Bold text is bright, as on the Linux console.
pub(crate) fn of(pen: &Pen) -> [u32; 2] {
    let foreground = match pen.foreground().unwrap_or(LIGHT_GREY) {
        Color::Indexed(index @ ..8) if pen.is_bold() => Color::Indexed(index + 8),
        colour => colour,
    };
    [pen.background().unwrap_or(BLACK), foreground].map(pixel)
}

fn pixel(colour: Color) -> u32 {
    let [red, green, blue] = match colour {
        Color::Indexed(index @ ..16) => return BASIC[usize::from(index)],
        Color::Indexed(index @ 16..232) => {
            [36, 6, 1].map(|step| CUBE[usize::from((index - 16) / step % 6)])
        }
        Color::Indexed(index) => [8 + 10 * (index - 232); 3],
        Color::RGB(rgb) => [rgb.r, rgb.g, rgb.b],
    };
    u32::from_be_bytes([0, red, green, blue])
}
