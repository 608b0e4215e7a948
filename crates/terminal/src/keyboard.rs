//! Translates key events into the bytes that a terminal sends.
//!
//! Only keysyms are used, not scan codes, so the viewer's keyboard layout applies.

use std::collections::BTreeSet;

use xkeysym::Keysym;

const ESCAPE: u8 = 0x1b;
/// The Backspace key sends DEL, which is Linux's default erase character.
const DELETE: u8 = 0x7f;
/// The numbers of F5 to F12 in a VT220's escape sequences.
const FUNCTION_KEYS: [u8; 8] = [15, 17, 18, 19, 20, 21, 23, 24];

const SHIFT: &[Keysym] = &[Keysym::Shift_L, Keysym::Shift_R];
const CONTROL: &[Keysym] = &[Keysym::Control_L, Keysym::Control_R];
const ALT: &[Keysym] = &[Keysym::Alt_L, Keysym::Alt_R, Keysym::Meta_L, Keysym::Meta_R];

/// One viewer's keyboard.
#[derive(Debug, Default)]
pub struct Keyboard {
    /// The modifier keys that are down.
    held: BTreeSet<Keysym>,
}

impl Keyboard {
    /// Handles the press or release of the key with this X11 keysym, and returns the input for the
    /// guest. `application_keys` is [`Terminal::has_application_keys`](crate::Terminal).
    pub fn press(&mut self, symbol: u32, down: bool, application_keys: bool) -> Vec<u8> {
        let key = Keysym::new(symbol);
        if !down {
            self.held.remove(&key);
            // Shift turns Alt into Meta, so the release may have the other keysym.
            if ALT.contains(&key) {
                self.held.retain(|key| !ALT.contains(key));
            }
            return vec![];
        }
        if [SHIFT, CONTROL, ALT].iter().any(|keys| keys.contains(&key)) {
            self.held.insert(key);
            return vec![];
        }
        match self.sequence(key, application_keys) {
            Some(sequence) => [&[ESCAPE], sequence.as_bytes()].concat(),
            None => self.character(key).unwrap_or_default(),
        }
    }

    fn holds(&self, keys: &[Keysym]) -> bool {
        keys.iter().any(|key| self.held.contains(key))
    }

    /// The escape sequence of a key that is no character, without the leading ESC.
    fn sequence(&self, key: Keysym, application_keys: bool) -> Option<String> {
        let arrow = |letter| format!("{}{letter}", if application_keys { 'O' } else { '[' });
        let numbered = |number: u8| format!("[{number}~");
        Some(match key {
            Keysym::Up | Keysym::KP_Up => arrow('A'),
            Keysym::Down | Keysym::KP_Down => arrow('B'),
            Keysym::Right | Keysym::KP_Right => arrow('C'),
            Keysym::Left | Keysym::KP_Left => arrow('D'),
            Keysym::Home | Keysym::KP_Home => numbered(1),
            Keysym::Insert | Keysym::KP_Insert => numbered(2),
            Keysym::Delete | Keysym::KP_Delete => numbered(3),
            Keysym::End | Keysym::KP_End => numbered(4),
            Keysym::Page_Up | Keysym::KP_Page_Up => numbered(5),
            Keysym::Page_Down | Keysym::KP_Page_Down => numbered(6),
            Keysym::ISO_Left_Tab => "[Z".to_owned(),
            Keysym::Tab if self.holds(SHIFT) => "[Z".to_owned(),
            _ => match key.raw().checked_sub(Keysym::F1.raw())? {
                index @ ..4 => format!("O{}", char::from(b'P' + index as u8)),
                index => numbered(*FUNCTION_KEYS.get(index as usize - 4)?),
            },
        })
    }

    fn character(&self, key: Keysym) -> Option<Vec<u8>> {
        let character = if key == Keysym::BackSpace { DELETE.into() } else { key.key_char()? };
        // Windows reports AltGr as these two keys.
        if self.holds(&[Keysym::Control_L]) && self.holds(&[Keysym::Alt_R]) {
            return Some(character.to_string().into_bytes());
        }
        let mut bytes = if self.holds(ALT) { vec![ESCAPE] } else { vec![] };
        match character {
            ' ' | '@'..='_' | 'a'..='z' if self.holds(CONTROL) => {
                bytes.push(character as u8 & 0x1f);
            }
            _ => bytes.extend(character.to_string().into_bytes()),
        }
        Some(bytes)
    }
}
