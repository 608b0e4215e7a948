//! Maps X11 keysyms to the keys of a US keyboard.
//!
//! Viewers that send scan codes work with any layout; this table is for those that send only
//! keysyms. Shift arrives as a separate key event, so shifted and unshifted symbols map to the same
//! key.

use crate::firmware::keyboard::Key;

/// Keyboard rows: first scan code (set 1), unshifted characters, shifted characters.
const CHARACTERS: [(u8, &str, &str); 4] = [
    (0x02, "1234567890-=", "!@#$%^&*()_+"),
    (0x10, "qwertyuiop[]", "QWERTYUIOP{}"),
    (0x1e, "asdfghjkl;'`", "ASDFGHJKL:\"~"),
    (0x2b, "\\zxcvbnm,./", "|ZXCVBNM<>?"),
];

/// The other keys as (X11 keysym, scan code). Bit 0x80 stands for the 0xe0 prefix.
#[rustfmt::skip]
const OTHERS: &[(u32, u8)] = &[
    (0x20, 0x39), (0xff08, 0x0e), (0xff09, 0x0f), (0xfe20, 0x0f), (0xff0d, 0x1c), (0xff1b, 0x01),
    // Shift, Control, Caps Lock, Alt, Meta and Super, Menu, AltGr.
    (0xffe1, 0x2a), (0xffe2, 0x36), (0xffe3, 0x1d), (0xffe4, 0x9d), (0xffe5, 0x3a), (0xffe9, 0x38),
    (0xffea, 0xb8), (0xffe7, 0xdb), (0xffe8, 0xdc), (0xffeb, 0xdb), (0xffec, 0xdc), (0xff67, 0xdd),
    (0xfe03, 0xb8), (0xff7e, 0xb8),
    // Home, arrows, pages, end, insert, delete.
    (0xff50, 0xc7), (0xff51, 0xcb), (0xff52, 0xc8), (0xff53, 0xcd), (0xff54, 0xd0), (0xff55, 0xc9),
    (0xff56, 0xd1), (0xff57, 0xcf), (0xff63, 0xd2), (0xffff, 0xd3),
    // Scroll lock, num lock, print, system request, pause and break.
    (0xff14, 0x46), (0xff7f, 0x45), (0xff61, 0xb7), (0xff15, 0x54), (0xff13, 0xc6), (0xff6b, 0xc6),
    // The number pad: enter, 7 home to 9 page up, and so on; then its operators and digits.
    (0xff8d, 0x9c), (0xff95, 0x47), (0xff96, 0x4b), (0xff97, 0x48), (0xff98, 0x4d), (0xff99, 0x50),
    (0xff9a, 0x49), (0xff9b, 0x51), (0xff9c, 0x4f), (0xff9d, 0x4c), (0xff9e, 0x52), (0xff9f, 0x53),
    (0xffaa, 0x37), (0xffab, 0x4e), (0xffad, 0x4a), (0xffae, 0x53), (0xffaf, 0xb5), (0xffb0, 0x52),
    (0xffb1, 0x4f), (0xffb2, 0x50), (0xffb3, 0x51), (0xffb4, 0x4b), (0xffb5, 0x4c), (0xffb6, 0x4d),
    (0xffb7, 0x47), (0xffb8, 0x48), (0xffb9, 0x49),
    // F11 and F12 do not follow F10.
    (0xffc8, 0x57), (0xffc9, 0x58),
];
/// F1 to F10 have consecutive codes.
const F1: u32 = 0xffbe;
const F1_CODE: u32 = 0x3b;

/// The key with this symbol, if there is one.
pub(super) fn for_symbol(symbol: u32) -> Option<Key> {
    if (F1..F1 + 10).contains(&symbol) {
        return Key::new(symbol - F1 + F1_CODE);
    }
    if let Some((_, code)) = OTHERS.iter().find(|(other, _)| *other == symbol) {
        return Key::new((*code).into());
    }
    let character = char::from_u32(symbol).filter(char::is_ascii_graphic)?;
    CHARACTERS.iter().find_map(|(first, below, above)| {
        let place = below.find(character).or_else(|| above.find(character))?;
        Key::new(u32::from(*first) + place as u32)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_character_has_a_key() {
        let codes = |text: &str| -> Vec<Option<Key>> {
            text.chars().map(|character| for_symbol(character.into())).collect()
        };
        let keys = |codes: &[u32]| -> Vec<Option<Key>> {
            codes.iter().map(|code| Key::new(*code)).collect()
        };
        assert_eq!(codes("rT5%\\|m? "), keys(&[0x13, 0x14, 6, 6, 0x2b, 0x2b, 0x32, 0x35, 0x39]));
        for character in ' '..='~' {
            assert!(for_symbol(character.into()).is_some(), "{character}");
        }
        // Return, F1, F10, F12, up, the number pad's 5.
        let symbols = [0xff0d, 0xffbe, 0xffc7, 0xffc9, 0xff52, 0xffb5];
        let expected = keys(&[0x1c, 0x3b, 0x44, 0x58, 0xc8, 0x4c]);
        assert_eq!(symbols.map(for_symbol), expected[..]);
        assert_eq!(for_symbol(0xff00), None);
        assert_eq!(for_symbol(u32::MAX), None);
    }
}
