//! The keyboard: a PS/2 keyboard behind an 8042 controller, at ports 0x60 and 0x64 with interrupt
//! 1, as every PC has it. There is no mouse.
//!
//! ```text
//! press() ─► keyboard: scan codes (16 bytes) ─► controller: translation ─► data register ─► guest
//!                       answers to commands      its own answers first     interrupt 1
//! ```
//!
//! The device implements the commands that SeaBIOS, OVMF (`Ps2KeyboardDxe`), GRUB (`at_keyboard`)
//! and Linux (`i8042`, `atkbd`) use, and closely related ones.
//!
//! A guest that was started by a VMM without this device must not see it appear after a migration,
//! so the ports stay unassigned until that guest reboots.

use std::collections::VecDeque;

use parking_lot::{Mutex, MutexGuard};

use crate::platform::{LevelLine, ports};
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// The data register.
pub const DATA: u16 = ports::KEYBOARD_DATA;
/// Reads as the status, and takes the controller's commands.
pub const STATUS: u16 = ports::KEYBOARD_COMMAND;

/// Bytes that wait in the keyboard, as in a real one. Linux takes a controller for absent that
/// still has some after 16.
const QUEUE_BYTES_MAX: usize = 16;
/// Answers of the controller that wait. A guest reads each before it asks on.
const ANSWERS_MAX: usize = 16;

/// Bits of the status.
mod status {
    pub(super) const HAS_DATA: u8 = 1;
    pub(super) const SELF_TESTED: u8 = 1 << 2;
    pub(super) const COMMAND: u8 = 1 << 3;
    pub(super) const UNLOCKED: u8 = 1 << 4;
    /// The data is the mouse's.
    pub(super) const MOUSE: u8 = 1 << 5;
}

/// Bits of the controller's configuration.
mod configuration {
    pub(super) const INTERRUPT: u8 = 1;
    pub(super) const SELF_TESTED: u8 = 1 << 2;
    pub(super) const KEYBOARD_OFF: u8 = 1 << 4;
    pub(super) const MOUSE_OFF: u8 = 1 << 5;
    pub(super) const TRANSLATED: u8 = 1 << 6;
}

/// Responses of the keyboard.
mod response {
    pub(super) const ACKNOWLEDGED: u8 = 0xfa;
    pub(super) const AGAIN: u8 = 0xfe;
    pub(super) const TESTED: u8 = 0xaa;
    pub(super) const ECHO: u8 = 0xee;
    pub(super) const ID: [u8; 2] = [0xab, 0x83];
}
/// The keyboard's commands begin here, and no values of theirs.
const FIRST_COMMAND: u8 = 0xed;
/// Before the code of a key that is released, in set 2.
const RELEASED: u8 = 0xf0;
/// The bit that marks a key release in scan code set 1.
const RELEASED_BIT: u8 = 0x80;
/// Before the code of a key that the first PCs did not have.
const EXTENDED: u8 = 0xe0;

/// Scan code set 2, indexed by set 1 codes starting at 1. The table also applies after the
/// [`EXTENDED`] prefix.
#[rustfmt::skip]
const SET_2: [u8; 0x58] = [
    // Escape, the digits, '-', '=', backspace, tab.
    0x76, 0x16, 0x1e, 0x26, 0x25, 0x2e, 0x36, 0x3d, 0x3e, 0x46, 0x45, 0x4e, 0x55, 0x66, 0x0d,
    // Q to P, '[', ']', enter, control.
    0x15, 0x1d, 0x24, 0x2d, 0x2c, 0x35, 0x3c, 0x43, 0x44, 0x4d, 0x54, 0x5b, 0x5a, 0x14,
    // A to L, ';', ''', '`', shift, '\'.
    0x1c, 0x1b, 0x23, 0x2b, 0x34, 0x33, 0x3b, 0x42, 0x4b, 0x4c, 0x52, 0x0e, 0x12, 0x5d,
    // Z to M, ',', '.', '/', right shift, the number pad's '*', alt, space, caps lock.
    0x1a, 0x22, 0x21, 0x2a, 0x32, 0x31, 0x3a, 0x41, 0x49, 0x4a, 0x59, 0x7c, 0x11, 0x29, 0x58,
    // F1 to F10, num lock, scroll lock.
    0x05, 0x06, 0x04, 0x0c, 0x03, 0x0b, 0x83, 0x0a, 0x01, 0x09, 0x77, 0x7e,
    // The number pad: 7, 8, 9, '-', 4, 5, 6, '+', 1, 2, 3, 0, '.'.
    0x6c, 0x75, 0x7d, 0x7b, 0x6b, 0x73, 0x74, 0x79, 0x69, 0x72, 0x7a, 0x70, 0x71,
    // System request, none, the key beside the left shift, F11, F12.
    0x84, 0x60, 0x61, 0x78, 0x07,
];
/// Pause is pressed and released at once, in set 2 and in set 1.
const PAUSE: [&[u8]; 2] =
    [&[0xe1, 0x14, 0x77, 0xe1, 0xf0, 0x14, 0xf0, 0x77], &[0xe1, 0x1d, 0x45, 0xe1, 0x9d, 0xc5]];

/// A key, by where it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(u8);

impl Key {
    /// Pause has a code of its own.
    pub const PAUSE: Self = Self(0xc6);

    /// The key with this code in set 1; 0x80 is added to those that have the prefix 0xe0.
    pub fn new(code: u32) -> Option<Self> {
        let code = u8::try_from(code).ok()?;
        (1..=SET_2.len()).contains(&usize::from(code & !RELEASED_BIT)).then_some(Self(code))
    }

    fn bytes(self, down: bool, set: u8) -> Vec<u8> {
        if self == Self::PAUSE {
            return if down { PAUSE[usize::from(set == 1)].to_vec() } else { vec![] };
        }
        let mut bytes = if self.0 & RELEASED_BIT != 0 { vec![EXTENDED] } else { vec![] };
        let code = self.0 & !RELEASED_BIT;
        match (set, down) {
            (1, true) => bytes.push(code),
            (1, false) => bytes.push(code | RELEASED_BIT),
            (_, true) => bytes.push(SET_2[usize::from(code) - 1]),
            (_, false) => bytes.extend([RELEASED, SET_2[usize::from(code) - 1]]),
        }
        bytes
    }
}

/// The guest has asked the controller to reset the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResetRequested;

/// The device.
pub struct Keyboard {
    line: Box<dyn LevelLine>,
    /// `None` in a guest that was started without a keyboard.
    registers: Mutex<Option<Registers>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Registers {
    configuration: u8,
    /// The controller's command that waits for its data.
    command: Option<u8>,
    /// The last byte came as a command.
    was_command: bool,
    /// The next byte that the guest reads.
    data: Option<u8>,
    /// The byte above is from the mouse's port.
    from_mouse: bool,
    /// Answers of the controller.
    answers: VecDeque<u8>,
    /// The keyboard's command that waits for its data.
    keyboard_command: Option<u8>,
    /// Pending keyboard output, in scan code set `set`.
    queue: VecDeque<u8>,
    /// The keyboard reports keys.
    reports: bool,
    set: u8,
    /// A key's release was half translated.
    releasing: bool,
    /// Keys that are pressed, by their code.
    pressed: [u64; 4],
}

impl Default for Registers {
    /// After power-on.
    fn default() -> Self {
        use configuration::{KEYBOARD_OFF, MOUSE_OFF, TRANSLATED};
        Self {
            configuration: KEYBOARD_OFF | MOUSE_OFF | TRANSLATED,
            command: None,
            was_command: false,
            data: None,
            from_mouse: false,
            answers: VecDeque::new(),
            keyboard_command: None,
            queue: VecDeque::new(),
            reports: true,
            set: 2,
            releasing: false,
            pressed: [0; 4],
        }
    }
}

impl std::fmt::Debug for Keyboard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyboard").finish_non_exhaustive()
    }
}

impl Keyboard {
    /// The device after power-on. `line` is its interrupt.
    pub fn new(line: Box<dyn LevelLine>) -> Self {
        Self { line, registers: Mutex::new(Some(Registers::default())) }
    }

    fn registers(&self) -> MutexGuard<'_, Option<Registers>> {
        self.registers.lock()
    }

    /// Changes the registers, if there is a keyboard, and the interrupt line after them.
    fn with<T>(&self, change: impl FnOnce(&mut Registers) -> T) -> Option<T> {
        let mut registers = self.registers();
        let registers = registers.as_mut()?;
        let before = registers.level();
        let had_data = registers.data.is_some();
        let answer = change(registers);
        let taken = had_data && registers.data.is_none();
        registers.load();
        // Under the lock, so that the line changes in the same order as the registers. Each byte
        // has an edge of its own.
        if before && (taken || !registers.level()) {
            self.line.set(false);
        }
        if registers.level() && (!before || taken) {
            self.line.set(true);
        }
        Some(answer)
    }

    /// Presses or releases a key. Returns false if the keyboard buffer is full.
    pub fn press(&self, key: Key, down: bool) -> bool {
        self.with(|registers| registers.press(key, down)).unwrap_or(true)
    }

    /// Handles a read of a port.
    pub fn read(&self, port: u16, data: &mut [u8]) {
        let value = self.with(|registers| match port {
            DATA => registers.data.take().unwrap_or(0),
            _ => registers.status(),
        });
        // Without a controller nothing answers.
        data.fill(value.unwrap_or(0xff));
    }

    /// Handles a write to a port.
    ///
    /// # Errors
    /// When it resets the machine.
    pub fn write(&self, port: u16, data: &[u8]) -> Result<(), ResetRequested> {
        let &[byte] = data else { return Ok(()) };
        // This works without a keyboard as well.
        if port == STATUS && byte == ports::KEYBOARD_RESET {
            return Err(ResetRequested);
        }
        self.with(|registers| match port {
            DATA => registers.write_data(byte),
            _ => {
                registers.write_command(byte);
                Ok(())
            }
        })
        .unwrap_or(Ok(()))
    }

    /// Raises a pending interrupt again after a pause or a migration, as its edge may have been
    /// lost.
    pub fn resume(&self) {
        if self.registers().as_ref().is_some_and(Registers::level) {
            self.line.set(false);
            self.line.set(true);
        }
    }

    /// Saves the state, if there is a keyboard.
    pub fn save(&self) -> Option<StateSection> {
        let registers = self.registers();
        let registers = registers.as_ref()?;
        let byte = |value: Option<u8>| [u8::from(value.is_some()), value.unwrap_or(0)];
        Some(state::section(kind::KEYBOARD, 0, 1, |out| {
            out.u8(registers.configuration);
            out.raw(&byte(registers.command));
            out.bool(registers.was_command);
            out.raw(&byte(registers.data));
            out.bool(registers.from_mouse);
            out.bytes(&Vec::from(registers.answers.clone()));
            out.raw(&byte(registers.keyboard_command));
            out.bytes(&Vec::from(registers.queue.clone()));
            out.bool(registers.reports);
            out.u8(registers.set);
            out.bool(registers.releasing);
            registers.pressed.iter().for_each(|keys| out.u64(*keys));
        }))
    }

    /// Restores a state. Without a section for it, the guest has no keyboard. Keys that were
    /// pressed are released: who held them is not here.
    ///
    /// # Errors
    /// When the section is malformed.
    pub fn restore(&self, state: &MachineState) -> Result<(), StateError> {
        let Ok(section) = state::find(state, kind::KEYBOARD, 0) else {
            *self.registers() = None;
            return Ok(());
        };
        let mut fields = state::fields(section, 1)?;
        let mut restored =
            Registers { configuration: fields.u8("configuration")?, ..Default::default() };
        let byte = |fields: &mut state::Decoder<'_>, name| {
            let is_some = fields.bool(name)?;
            fields.u8(name).map(|value| is_some.then_some(value))
        };
        restored.command = byte(&mut fields, "controller's command")?;
        restored.was_command = fields.bool("last was a command")?;
        restored.data = byte(&mut fields, "data register")?;
        restored.from_mouse = fields.bool("data of the mouse")?;
        restored.answers = Vec::from(fields.bytes("answers", ANSWERS_MAX)?).into();
        restored.keyboard_command = byte(&mut fields, "keyboard's command")?;
        restored.queue = Vec::from(fields.bytes("keyboard's queue", QUEUE_BYTES_MAX)?).into();
        restored.reports = fields.bool("keyboard reports keys")?;
        restored.set = fields.u8("scan code set")?;
        restored.releasing = fields.bool("key is released")?;
        for keys in &mut restored.pressed {
            *keys = fields.u64("pressed keys")?;
        }
        fields.finish("keyboard")?;
        if !matches!(restored.set, 1 | 2) {
            return Err(StateError::value("scan code set", restored.set, "1 or 2"));
        }
        restored.release_all();
        *self.registers() = Some(restored);
        Ok(())
    }
}

impl Registers {
    /// Whether the interrupt line is up.
    fn level(&self) -> bool {
        self.data.is_some()
            && !self.from_mouse
            && self.configuration & configuration::INTERRUPT != 0
    }

    fn status(&self) -> u8 {
        let mut status = status::UNLOCKED;
        if self.data.is_some() {
            status |= status::HAS_DATA;
            if self.from_mouse {
                status |= status::MOUSE;
            }
        }
        if self.configuration & configuration::SELF_TESTED != 0 {
            status |= status::SELF_TESTED;
        }
        if self.was_command {
            status |= status::COMMAND;
        }
        status
    }

    /// Fills the data register, if the guest has read it.
    fn load(&mut self) {
        while self.data.is_none() {
            self.from_mouse = false;
            if let Some(answer) = self.answers.pop_front() {
                self.data = Some(answer);
            } else if self.configuration & configuration::KEYBOARD_OFF != 0 {
                return;
            } else {
                let Some(byte) = self.queue.pop_front() else { return };
                self.data = self.translate(byte);
            }
        }
    }

    /// Turns set 2 into set 1, if the guest has asked for that. A release is one byte there.
    fn translate(&mut self, byte: u8) -> Option<u8> {
        if self.configuration & configuration::TRANSLATED == 0 {
            return Some(byte);
        }
        if byte == RELEASED {
            self.releasing = true;
            return None;
        }
        let released = if std::mem::take(&mut self.releasing) { RELEASED_BIT } else { 0 };
        let code = SET_2.iter().position(|other| *other == byte);
        Some(code.map_or(byte, |at| at as u8 + 1) | released)
    }

    fn answer(&mut self, byte: u8) {
        if self.answers.len() < ANSWERS_MAX {
            self.answers.push_back(byte);
        }
    }

    /// Delivers a byte from the mouse port, which has no device attached.
    fn answer_of_mouse(&mut self, byte: u8) {
        if self.data.is_none() {
            (self.data, self.from_mouse) = (Some(byte), true);
        }
    }

    fn write_command(&mut self, command: u8) {
        self.was_command = true;
        self.command = None;
        match command {
            0x20 => self.answer(self.configuration),
            0xa7 => self.configuration |= configuration::MOUSE_OFF,
            0xa8 => self.configuration &= !configuration::MOUSE_OFF,
            // The mouse's port: its clock is stuck, as nothing is there.
            0xa9 => self.answer(1),
            0xaa => {
                self.configuration |= configuration::SELF_TESTED;
                self.answer(0x55);
            }
            // The keyboard's port is well.
            0xab => self.answer(0),
            0xad => self.configuration |= configuration::KEYBOARD_OFF,
            0xae => self.configuration &= !configuration::KEYBOARD_OFF,
            // Input port: the keyboard is not locked. Output port: no reset, addresses of all bits.
            0xc0 => self.answer(0x80),
            0xd0 => self.answer(0x03),
            0x60 | 0xd1..=0xd4 => self.command = Some(command),
            _ => {}
        }
    }

    fn write_data(&mut self, byte: u8) -> Result<(), ResetRequested> {
        self.was_command = false;
        match self.command.take() {
            None => {
                self.configuration &= !configuration::KEYBOARD_OFF;
                self.ask_keyboard(byte);
            }
            Some(0x60) => self.configuration = byte,
            // The output port's lowest bit holds the CPU's reset line.
            Some(0xd1) if byte & 1 == 0 => return Err(ResetRequested),
            // Echo the byte as keyboard output (0xd2) or mouse output (0xd3; there is no mouse).
            Some(0xd2 | 0xd3) => self.answer(byte),
            Some(0xd4) => self.answer_of_mouse(response::AGAIN),
            Some(_) => {}
        }
        Ok(())
    }

    /// Handles a keyboard command. Its response replaces any pending key events.
    fn ask_keyboard(&mut self, byte: u8) {
        self.queue.clear();
        self.releasing = false;
        // A command in place of a parameter starts over: the guest has rebooted.
        let command = self.keyboard_command.take().filter(|_| byte < FIRST_COMMAND);
        let answer: &[u8] = match command {
            // Lights, and the rate of repetition, which a viewer has.
            Some(0xed | 0xf3) => &[response::ACKNOWLEDGED],
            Some(0xf0) => match byte {
                0 => &[response::ACKNOWLEDGED, self.set],
                1 | 2 => {
                    self.set = byte;
                    &[response::ACKNOWLEDGED]
                }
                _ => &[response::AGAIN],
            },
            _ => match byte {
                0xed | 0xf0 | 0xf3 => {
                    self.keyboard_command = Some(byte);
                    &[response::ACKNOWLEDGED]
                }
                0xee => &[response::ECHO],
                0xf2 => &[response::ACKNOWLEDGED, response::ID[0], response::ID[1]],
                0xf4..=0xf6 => {
                    self.reports = byte != 0xf5;
                    if byte != 0xf4 {
                        self.set = 2;
                    }
                    &[response::ACKNOWLEDGED]
                }
                // Settings of single keys in set 3.
                0xf7..=0xfa => &[response::ACKNOWLEDGED],
                0xff => {
                    (self.reports, self.set, self.pressed) = (true, 2, [0; 4]);
                    &[response::ACKNOWLEDGED, response::TESTED]
                }
                _ => &[response::AGAIN],
            },
        };
        self.queue.extend(answer);
    }

    fn press(&mut self, key: Key, down: bool) -> bool {
        if !self.reports {
            return true;
        }
        let bytes = key.bytes(down, self.set);
        if self.queue.len() + bytes.len() > QUEUE_BYTES_MAX {
            return false;
        }
        self.queue.extend(bytes);
        let keys = &mut self.pressed[usize::from(key.0 / 64)];
        let bit = 1 << (key.0 % 64);
        *keys = if down { *keys | bit } else { *keys & !bit };
        true
    }

    fn release_all(&mut self) {
        let is_pressed =
            |keys: &[u64; 4], code: u8| keys[usize::from(code / 64)] >> (code % 64) & 1 != 0;
        for code in 0..=u8::MAX {
            if is_pressed(&self.pressed, code)
                && let Some(key) = Key::new(code.into())
            {
                self.press(key, false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Counts the edges that raise it.
    #[derive(Default)]
    struct Line {
        is_up: AtomicBool,
        edges: AtomicUsize,
    }

    impl LevelLine for Arc<Line> {
        fn set(&self, active: bool) {
            let was_up = self.is_up.swap(active, Ordering::SeqCst);
            self.edges.fetch_add(usize::from(active && !was_up), Ordering::SeqCst);
        }
    }

    fn device() -> (Keyboard, Arc<Line>) {
        let line = Arc::new(Line::default());
        (Keyboard::new(Box::new(Arc::clone(&line))), line)
    }

    fn read(keyboard: &Keyboard, port: u16) -> u8 {
        let mut byte = [0];
        keyboard.read(port, &mut byte);
        byte[0]
    }

    /// What a driver does that polls: waits for data, and reads it.
    fn next(keyboard: &Keyboard) -> Option<u8> {
        (read(keyboard, STATUS) & status::HAS_DATA != 0).then(|| read(keyboard, DATA))
    }

    fn all(keyboard: &Keyboard) -> Vec<u8> {
        std::iter::from_fn(|| next(keyboard)).collect()
    }

    /// Writes bytes, `(STATUS, 0xaa)` for one, and reads what comes back.
    fn ask(keyboard: &Keyboard, bytes: &[(u16, u8)]) -> Vec<u8> {
        for (port, byte) in bytes {
            assert_eq!(read(keyboard, STATUS) & 2, 0, "the controller takes bytes at once");
            keyboard.write(*port, &[*byte]).unwrap();
        }
        all(keyboard)
    }

    fn tap(keyboard: &Keyboard, code: u32) {
        let key = Key::new(code).unwrap();
        assert!(keyboard.press(key, true) && keyboard.press(key, false));
    }

    /// As `src/hw/ps2port.c` in SeaBIOS 1.16 does it.
    fn set_up_as_seabios(keyboard: &Keyboard) {
        assert!(all(keyboard).is_empty());
        assert!(ask(keyboard, &[(STATUS, 0xad), (STATUS, 0xa7)]).is_empty());
        assert_eq!(ask(keyboard, &[(STATUS, 0xaa)]), [0x55]);
        assert_eq!(ask(keyboard, &[(STATUS, 0xab)]), [0]);
        let open = [(STATUS, 0x60), (DATA, 0x20)];
        for (command, answer) in [(0xff, &[0xfa, 0xaa][..]), (0xf5, &[0xfa]), (0xf0, &[0xfa])] {
            ask(keyboard, &open);
            assert_eq!(ask(keyboard, &[(DATA, command)]), answer);
        }
        assert_eq!(ask(keyboard, &[(DATA, 2)]), [0xfa]);
        assert_eq!(ask(keyboard, &[(DATA, 0xf4)]), [0xfa]);
        ask(keyboard, &[(STATUS, 0x60), (DATA, 0x61)]);
    }

    #[test]
    fn a_bios_reads_keys_by_interrupts() {
        let (keyboard, line) = device();
        set_up_as_seabios(&keyboard);
        assert_eq!(line.edges.load(Ordering::SeqCst), 0, "interrupts were off");
        // 'a', the right control key, F7, pause.
        for (code, expected) in [
            (0x1e, &[0x1e, 0x9e][..]),
            (0x9d, &[0xe0, 0x1d, 0xe0, 0x9d]),
            (0x41, &[0x41, 0xc1]),
            (0xc6, &[0xe1, 0x1d, 0x45, 0xe1, 0x9d, 0xc5]),
        ] {
            let before = line.edges.load(Ordering::SeqCst);
            tap(&keyboard, code);
            assert!(line.is_up.load(Ordering::SeqCst));
            assert_eq!(all(&keyboard), expected);
            assert_eq!(line.edges.load(Ordering::SeqCst) - before, expected.len());
            assert!(!line.is_up.load(Ordering::SeqCst));
        }
    }

    /// As `Ps2KbdCtrller.c` in edk2 does it, which polls.
    #[test]
    fn uefi_finds_the_keyboard() {
        let (keyboard, _) = device();
        assert_eq!(read(&keyboard, STATUS) & status::SELF_TESTED, 0);
        ask(&keyboard, &[(STATUS, 0xad), (STATUS, 0xa7)]);
        assert_eq!(ask(&keyboard, &[(STATUS, 0xaa)]), [0x55]);
        ask(&keyboard, &[(STATUS, 0x60), (DATA, 0x67)]);
        assert_ne!(read(&keyboard, STATUS) & status::SELF_TESTED, 0);
        assert_eq!(ask(&keyboard, &[(DATA, 0xf4)]), [0xfa]);
        assert_eq!(ask(&keyboard, &[(STATUS, 0xab)]), [0]);
        assert_eq!(ask(&keyboard, &[(DATA, 0xff)]), [0xfa, 0xaa]);
        for (command, value) in [(0xf0, 2), (0xed, 0)] {
            assert_eq!(ask(&keyboard, &[(DATA, command)]), [0xfa]);
            assert_eq!(ask(&keyboard, &[(DATA, value)]), [0xfa]);
        }
        tap(&keyboard, 0x1c);
        assert_eq!(all(&keyboard), [0x1c, 0x9c]);
    }

    /// As Linux's `i8042.c` and `atkbd.c` do it.
    #[test]
    fn linux_finds_a_keyboard_and_no_mouse() {
        let (keyboard, line) = device();
        set_up_as_seabios(&keyboard);
        let configuration = ask(&keyboard, &[(STATUS, 0x20)]);
        assert_eq!(configuration, [0x61]);
        ask(&keyboard, &[(STATUS, 0x60), (DATA, 0x70)]);
        // The mouse's port returns what it is sent, but not as the mouse's, and fails its test.
        keyboard.write(STATUS, &[0xd3]).unwrap();
        keyboard.write(DATA, &[0x5a]).unwrap();
        assert_eq!(read(&keyboard, STATUS) & (status::HAS_DATA | status::MOUSE), 1);
        assert_eq!(all(&keyboard), [0x5a]);
        assert_eq!(ask(&keyboard, &[(STATUS, 0xa9)]), [1]);
        ask(&keyboard, &[(STATUS, 0x60), (DATA, 0x61)]);
        assert_eq!(ask(&keyboard, &[(DATA, 0xf2)]), [0xfa, 0xab, 0x41], "its id, translated");
        assert_eq!(ask(&keyboard, &[(DATA, 0xf3)]), [0xfa]);
        assert_eq!(ask(&keyboard, &[(DATA, 0)]), [0xfa]);
        assert_eq!(ask(&keyboard, &[(DATA, 0xf4)]), [0xfa]);
        let before = line.edges.load(Ordering::SeqCst);
        tap(&keyboard, 0x2a);
        assert_eq!(all(&keyboard), [0x2a, 0xaa]);
        assert_eq!(line.edges.load(Ordering::SeqCst) - before, 2);
        assert_eq!(keyboard.write(STATUS, &[0xfe]), Err(ResetRequested));
    }

    /// As GRUB's `at_keyboard` does it: it wants set 1 from the keyboard itself.
    #[test]
    fn scan_codes_come_as_the_guest_has_asked() {
        let (keyboard, _) = device();
        ask(&keyboard, &[(STATUS, 0x60), (DATA, 0)]);
        tap(&keyboard, 0xc8);
        assert_eq!(all(&keyboard), [0xe0, 0x75, 0xe0, 0xf0, 0x75], "set 2");
        assert_eq!(ask(&keyboard, &[(DATA, 0xf0)]), [0xfa]);
        assert_eq!(ask(&keyboard, &[(DATA, 3)]), [0xfe]);
        ask(&keyboard, &[(DATA, 0xf0), (DATA, 1)]);
        ask(&keyboard, &[(DATA, 0xf0)]);
        assert_eq!(ask(&keyboard, &[(DATA, 0)]), [0xfa, 1]);
        tap(&keyboard, 0xc8);
        assert_eq!(all(&keyboard), [0xe0, 0x48, 0xe0, 0xc8], "set 1");
    }

    #[test]
    fn keys_that_find_no_room_are_refused_whole() {
        let (keyboard, _) = device();
        ask(&keyboard, &[(STATUS, 0xae)]);
        let key = Key::new(0x1e).unwrap();
        let taken = (0..100).filter(|at| keyboard.press(key, at % 2 == 0)).count();
        assert!((8..=17).contains(&taken), "{taken}");
        let read = all(&keyboard);
        assert_eq!(read.len(), taken);
        assert!(read.iter().all(|byte| byte & 0x7f == 0x1e));
        assert!(keyboard.press(key, true));
    }

    #[test]
    fn a_guest_moves_between_two_bytes() {
        let (source, _) = device();
        set_up_as_seabios(&source);
        let (shift, up) = (Key::new(0x2a).unwrap(), Key::new(0xc8).unwrap());
        assert!(source.press(shift, true) && source.press(up, true) && source.press(up, false));
        assert_eq!(next(&source), Some(0x2a));
        assert_eq!(next(&source), Some(0xe0));
        let state = MachineState { sections: source.save().into_iter().collect() };
        let (destination, line) = device();
        destination.restore(&state).unwrap();
        destination.resume();
        assert_eq!(line.edges.load(Ordering::SeqCst), 1);
        // Who held the shift key stayed at the source.
        assert_eq!(all(&destination), [0x48, 0xe0, 0xc8, 0xaa]);
    }

    /// A guest of a version that had no keyboard has none here, and none where it moves next.
    #[test]
    fn a_guest_without_a_keyboard_stays_so() {
        let (keyboard, line) = device();
        keyboard.restore(&MachineState { sections: vec![] }).unwrap();
        assert_eq!(keyboard.save(), None);
        assert_eq!((read(&keyboard, DATA), read(&keyboard, STATUS)), (0xff, 0xff));
        keyboard.write(STATUS, &[0xaa]).unwrap();
        tap(&keyboard, 0x1e);
        keyboard.resume();
        assert_eq!(read(&keyboard, STATUS), 0xff);
        assert_eq!(line.edges.load(Ordering::SeqCst), 0);
        assert_eq!(keyboard.write(STATUS, &[0xfe]), Err(ResetRequested));
    }

    /// Whatever a guest writes, the device's queues stay bounded, its state can be saved and
    /// restored, and the next driver finds a keyboard.
    #[test]
    fn rubbish_does_no_harm() {
        let mut random = StdRng::seed_from_u64(42);
        let (keyboard, _) = device();
        for _ in 0..50_000 {
            let port = if random.random() { DATA } else { STATUS };
            match random.random_range(0..4) {
                0 => {
                    read(&keyboard, port);
                }
                1 => {
                    let key = Key::new(random.random_range(1..0x59)).unwrap();
                    keyboard.press(key, random.random());
                }
                _ => {
                    let _ = keyboard.write(port, &[random.random()]);
                }
            }
            if random.random_range(0..100) == 0 {
                let state = MachineState { sections: keyboard.save().into_iter().collect() };
                device().0.restore(&state).unwrap();
            }
        }
        ask(&keyboard, &[(STATUS, 0xad)]);
        set_up_as_seabios(&keyboard);
    }
}
