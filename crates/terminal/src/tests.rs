//! Tests of drawing, of keys, and of hostile output.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use xkeysym::Keysym;

use super::*;

fn showing(output: &[u8]) -> Terminal {
    let mut terminal = Terminal::default();
    terminal.feed(output);
    terminal
}

fn picture(terminal: &Terminal) -> Vec<u8> {
    (0..ROWS).flat_map(|row| terminal.draw_row(row)).collect()
}

fn text(terminal: &Terminal, row: usize) -> String {
    terminal.emulator.screen().row(row).unwrap().text().trim_end().to_owned()
}

/// The pixels of a cell in the first row.
fn cell(terminal: &Terminal, column: usize) -> Vec<u32> {
    let pixels = terminal.draw_row(0);
    let lines = pixels.as_chunks().0.chunks(SIZE.0.into());
    let pixels = lines.flat_map(|line| &line[column * GLYPH_WIDTH..][..GLYPH_WIDTH]);
    pixels.map(|pixel| u32::from_le_bytes(*pixel)).collect()
}

#[test]
fn glyphs_are_found_by_their_characters() {
    assert_eq!(spleen_font::FONT_8X16[..4], [0x36, 0x04, 3, 16], "512 glyphs and a table");
    assert_eq!((font::glyph(' '), font::glyph('█')), ([0; 16], [0xff; 16]));
    assert_eq!(font::glyph('▌'), [0xf0; 16]);
    let missing = font::glyph('漢');
    assert_ne!(missing, [0; 16]);
    for character in ('!'..='~').chain("äŁж┌€".chars()) {
        assert!(![missing, [0; 16]].contains(&font::glyph(character)), "{character}");
    }
}

#[test]
fn cells_have_their_colours_and_the_cursor_is_inverse() {
    let terminal =
        showing("\x1b[1;31;44m▌\x1b[0;7m \x1b[0;38;5;67m█\x1b[48;5;255m \x1b[m".as_bytes());
    assert_eq!(cell(&terminal, 0), [[0xff_5555; 4], [0x00_00aa; 4]].concat().repeat(16));
    for (column, colour) in [(1, 0xaa_aaaa), (2, 0x5f_87af), (3, 0xee_eeee), (4, 0xaa_aaaa), (5, 0)]
    {
        assert_eq!(cell(&terminal, column), [colour; 128], "{column}");
    }
    assert!(picture(&showing(b"\x1b[?25l")).iter().all(|byte| *byte == 0));
}

#[test]
fn output_scrolls_and_may_draw_lines() {
    let lines: String = (0..100_000).map(|number| format!("line {number}\r\n")).collect();
    let mut terminal = showing(lines.as_bytes());
    assert_eq!([0, 22].map(|row| text(&terminal, row)), ["line 99977", "line 99999"]);
    terminal.feed(b"\x1b[H\x1b[2J\x1b(0lqk\x1b(B \xff \xe2\x82!");
    assert_eq!(text(&terminal, 0), "┌─┐ \u{fffd} \u{fffd}!");
}

#[test]
fn a_repeat_count_is_limited_to_one_row() {
    let terminal = showing(b"x\x1b[65535b");
    assert_eq!([1, 2].map(|row| text(&terminal, row)), ["x", ""]);
}

/// Random escape sequences, with extreme parameters, between text and invalid UTF-8.
fn hostile_output(random: &mut StdRng) -> Vec<u8> {
    const NUMBERS: &[u32] = &[0, 1, 2, 3, 4, 6, 7, 8, 23, 24, 25, 79, 80, 81, 1049, 65535, 1 << 31];
    let mut output = Vec::new();
    for _ in 0..300 {
        let [first, second] = [(); 2].map(|()| NUMBERS.choose(random).unwrap());
        let last = char::from(random.random_range(b'@'..=b'~'));
        match random.random_range(0..6) {
            0 => output.extend(format!("\x1b[{first};{second}{last}").bytes()),
            1 => output.extend(format!("\x1b[{first}{last}").bytes()),
            2 => {
                output.extend(format!("\x1b[?{first}{}", ['h', 'l'][*second as usize % 2]).bytes())
            }
            3 => output.extend([0x1b, random.random_range(b' '..=b'~')]),
            4 => output.extend("a漢e\u{301}\t\r\n".repeat(random.random_range(0..3)).bytes()),
            _ => output.extend(random.random::<[u8; 3]>()),
        }
    }
    output
}

#[test]
fn hostile_output_gives_the_same_picture_however_it_is_split() {
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let output = hostile_output(&mut random);
        let mut split = Terminal::default();
        // Not through `feed`, which would hide a panic.
        output.chunks(random.random_range(1..9)).for_each(|part| split.decode(part));
        assert!(split.incomplete.len() < 4, "seed {seed}");
        assert_eq!(split.emulator.screen().all_rows().count(), usize::from(ROWS), "seed {seed}");
        assert!(picture(&split) == picture(&showing(&output)), "seed {seed}");
    }
}

/// Presses the keys in this order, and releases them all.
fn chord(keyboard: &mut Keyboard, keys: &[Keysym]) -> String {
    let events = [true, false].into_iter().flat_map(|down| keys.iter().map(move |key| (key, down)));
    let bytes = events.flat_map(|(key, down)| keyboard.press(key.raw(), down, false));
    String::from_utf8(bytes.collect()).unwrap()
}

#[test]
fn keys_become_terminal_input() {
    use Keysym as K;
    let mut keyboard = Keyboard::default();
    for (keys, expected) in [
        (&[K::Shift_L, K::A][..], "A"),
        (&[K::Control_L, K::c], "\x03"),
        (&[K::Control_R, K::Shift_L, K::D], "\x04"),
        (&[K::Control_L, K::space], "\0"),
        (&[K::Alt_L, K::b], "\x1bb"),
        (&[K::Control_L, K::Alt_R, K::at], "@"),
        (&[K::ISO_Level3_Shift, K::EuroSign], "€"),
        (&[K::adiaeresis, K::Cyrillic_zhe, K::new(0x0100_6f22)], "äж漢"),
        (&[K::Return, K::KP_Enter, K::BackSpace, K::Tab, K::Escape, K::KP_7], "\r\r\x7f\t\x1b7"),
        (&[K::Shift_R, K::Tab], "\x1b[Z"),
        (&[K::Up, K::KP_Left, K::Home, K::Delete], "\x1b[A\x1b[D\x1b[1~\x1b[3~"),
        (&[K::F1, K::F4, K::F5, K::F12], "\x1bOP\x1bOS\x1b[15~\x1b[24~"),
        (&[K::Caps_Lock, K::F13, K::Super_L, K::NoSymbol, K::new(u32::MAX)], ""),
    ] {
        assert_eq!(chord(&mut keyboard, keys), expected, "{keys:?}");
    }
    let application_keys = showing(b"\x1b[?1h").has_application_keys();
    assert_eq!(keyboard.press(K::Down.raw(), true, application_keys), b"\x1bOB");
}

#[test]
fn any_keysym_gives_a_short_input() {
    let mut random = StdRng::seed_from_u64(1);
    let mut keyboard = Keyboard::default();
    for symbol in (0..=0xffff).chain(0x0100_d700..0x0100_e100).chain([0x0110_ffff, 0x0111_0000]) {
        assert!(keyboard.press(symbol, true, random.random()).len() <= 5, "{symbol:#x}");
    }
}
