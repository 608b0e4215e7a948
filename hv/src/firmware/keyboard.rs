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
/// The status register when read, and the command register when written.
pub const STATUS: u16 = ports::KEYBOARD_COMMAND;

/// Size of the keyboard's output buffer, as in real hardware. Linux treats the controller as absent
/// if data remains after 16 reads.
const QUEUE_BYTES_MAX: usize = 16;
/// Maximum number of queued controller responses. Guests read each one before the next command.
const RESPONSES_MAX: usize = 16;

/// Bits of the status register.
mod status {
    pub(super) const HAS_DATA: u8 = 1;
    pub(super) const SELF_TESTED: u8 = 1 << 2;
    pub(super) const COMMAND: u8 = 1 << 3;
    pub(super) const UNLOCKED: u8 = 1 << 4;
    /// The data came from the auxiliary (mouse) port.
    pub(super) const MOUSE: u8 = 1 << 5;
}

/// Bits of the controller's configuration byte.
mod configuration {
    pub(super) const INTERRUPT: u8 = 1;
    pub(super) const SELF_TESTED: u8 = 1 << 2;
    pub(super) const KEYBOARD_OFF: u8 = 1 << 4;
    pub(super) const MOUSE_OFF: u8 = 1 << 5;
    pub(super) const TRANSLATED: u8 = 1 << 6;
}

/// Commands to the controller.
mod i8042 {
    pub(super) const READ_CONFIGURATION: u8 = 0x20;
    pub(super) const WRITE_CONFIGURATION: u8 = 0x60;
    pub(super) const DISABLE_MOUSE: u8 = 0xa7;
    pub(super) const ENABLE_MOUSE: u8 = 0xa8;
    pub(super) const TEST_MOUSE: u8 = 0xa9;
    pub(super) const SELF_TEST: u8 = 0xaa;
    pub(super) const TEST_KEYBOARD: u8 = 0xab;
    pub(super) const DISABLE_KEYBOARD: u8 = 0xad;
    pub(super) const ENABLE_KEYBOARD: u8 = 0xae;
    pub(super) const READ_INPUT_PORT: u8 = 0xc0;
    pub(super) const READ_OUTPUT_PORT: u8 = 0xd0;
    pub(super) const WRITE_OUTPUT_PORT: u8 = 0xd1;
    pub(super) const KEYBOARD_LOOPBACK: u8 = 0xd2;
    pub(super) const MOUSE_LOOPBACK: u8 = 0xd3;
    pub(super) const WRITE_MOUSE: u8 = 0xd4;
}

/// Commands to the keyboard.
mod ps2 {
    pub(super) const SET_LEDS: u8 = 0xed;
    pub(super) const ECHO: u8 = 0xee;
    pub(super) const SCAN_CODE_SET: u8 = 0xf0;
    pub(super) const IDENTIFY: u8 = 0xf2;
    pub(super) const SET_TYPEMATIC: u8 = 0xf3;
    pub(super) const ENABLE_SCANNING: u8 = 0xf4;
    pub(super) const DISABLE_SCANNING: u8 = 0xf5;
    pub(super) const SET_DEFAULTS: u8 = 0xf6;
    pub(super) const RESET: u8 = 0xff;
}

/// Responses of the keyboard.
mod response {
    pub(super) const ACKNOWLEDGED: u8 = 0xfa;
    pub(super) const RESEND: u8 = 0xfe;
    pub(super) const TESTED: u8 = 0xaa;
    pub(super) const ECHO: u8 = 0xee;
    pub(super) const ID: [u8; 2] = [0xab, 0x83];
}
/// The lowest keyboard command byte. Parameters are always smaller.
const FIRST_COMMAND: u8 = 0xed;
/// The break (key release) prefix in scan code set 2.
const BREAK_PREFIX: u8 = 0xf0;
/// The bit that marks a key release in scan code set 1.
const RELEASED_BIT: u8 = 0x80;
/// The prefix of extended scan codes.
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
/// The Pause key's combined make and break sequence, in set 2 and in set 1.
const PAUSE: [&[u8]; 2] =
    [&[0xe1, 0x14, 0x77, 0xe1, 0xf0, 0x14, 0xf0, 0x77], &[0xe1, 0x1d, 0x45, 0xe1, 0x9d, 0xc5]];

/// A physical key, identified by its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(u8);

impl Key {
    /// The Pause key, which has a special scan code sequence.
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
            (_, false) => bytes.extend([BREAK_PREFIX, SET_2[usize::from(code) - 1]]),
        }
        bytes
    }
}

/// The guest has asked the controller to reset the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResetRequested;

/// The emulated 8042 controller and its keyboard.
pub struct Keyboard {
    line: Box<dyn LevelLine>,
    /// `None` in a guest that was started without a keyboard.
    registers: Mutex<Option<Registers>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Registers {
    configuration: u8,
    /// A controller command that is waiting for its parameter.
    command: Option<u8>,
    /// Whether the last write went to the command register.
    was_command: bool,
    /// The next byte that the guest reads.
    data: Option<u8>,
    /// Whether `data` came from the mouse port.
    from_mouse: bool,
    /// Queued controller responses.
    responses: VecDeque<u8>,
    /// A keyboard command that is waiting for its parameter.
    keyboard_command: Option<u8>,
    /// Pending keyboard output, in scan code set `set`.
    queue: VecDeque<u8>,
    /// Whether scanning is enabled.
    reports: bool,
    set: u8,
    /// Translation has consumed a break prefix and is waiting for the key's code.
    releasing: bool,
    /// Bitmap of pressed keys, indexed by key code.
    pressed: [u64; 4],
}

impl Default for Registers {
    /// The power-on state.
    fn default() -> Self {
        use configuration::{KEYBOARD_OFF, MOUSE_OFF, TRANSLATED};
        Self {
            configuration: KEYBOARD_OFF | MOUSE_OFF | TRANSLATED,
            command: None,
            was_command: false,
            data: None,
            from_mouse: false,
            responses: VecDeque::new(),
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

    /// Applies `change` to the registers and updates the interrupt line. Returns `None` if the
    /// guest has no keyboard.
    fn with<T>(&self, change: impl FnOnce(&mut Registers) -> T) -> Option<T> {
        let mut registers = self.registers();
        let registers = registers.as_mut()?;
        let before = registers.level();
        let had_data = registers.data.is_some();
        let answer = change(registers);
        let taken = had_data && registers.data.is_none();
        registers.load();
        // Set the line under the lock, so that it changes in the same order as the registers. Each
        // byte gets its own rising edge.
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
        // Without a controller, the port reads as unassigned.
        data.fill(value.unwrap_or(0xff));
    }

    /// Handles a write to a port.
    ///
    /// # Errors
    /// Returns `ResetRequested` if the write resets the machine.
    pub fn write(&self, port: u16, data: &[u8]) -> Result<(), ResetRequested> {
        let &[byte] = data else { return Ok(()) };
        // The reset command also works in a guest without a keyboard.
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
            out.bytes(&Vec::from(registers.responses.clone()));
            out.raw(&byte(registers.keyboard_command));
            out.bytes(&Vec::from(registers.queue.clone()));
            out.bool(registers.reports);
            out.u8(registers.set);
            out.bool(registers.releasing);
            registers.pressed.iter().for_each(|keys| out.u64(*keys));
        }))
    }

    /// Restores the state. If its section is absent, the guest has no keyboard. Pressed keys are
    /// released, because the viewer's key state is not migrated.
    ///
    /// # Errors
    /// Fails if the section is malformed.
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
        restored.responses = Vec::from(fields.bytes("answers", RESPONSES_MAX)?).into();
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
    /// Whether the interrupt line is asserted.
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

    /// Refills the data register if it is empty.
    fn load(&mut self) {
        while self.data.is_none() {
            self.from_mouse = false;
            if let Some(answer) = self.responses.pop_front() {
                self.data = Some(answer);
            } else if self.configuration & configuration::KEYBOARD_OFF != 0 {
                return;
            } else {
                let Some(byte) = self.queue.pop_front() else { return };
                self.data = self.translate(byte);
            }
        }
    }

    /// Translates set 2 to set 1 if translation is enabled. The break prefix is merged into the
    /// following byte.
    fn translate(&mut self, byte: u8) -> Option<u8> {
        if self.configuration & configuration::TRANSLATED == 0 {
            return Some(byte);
        }
        if byte == BREAK_PREFIX {
            self.releasing = true;
            return None;
        }
        let released = if std::mem::take(&mut self.releasing) { RELEASED_BIT } else { 0 };
        let code = SET_2.iter().position(|other| *other == byte);
        Some(code.map_or(byte, |at| at as u8 + 1) | released)
    }

    fn respond(&mut self, byte: u8) {
        if self.responses.len() < RESPONSES_MAX {
            self.responses.push_back(byte);
        }
    }

    /// Delivers a byte from the mouse port, which has no device attached.
    fn respond_as_mouse(&mut self, byte: u8) {
        if self.data.is_none() {
            (self.data, self.from_mouse) = (Some(byte), true);
        }
    }

    fn write_command(&mut self, command: u8) {
        self.was_command = true;
        self.command = None;
        match command {
            i8042::READ_CONFIGURATION => self.respond(self.configuration),
            i8042::DISABLE_MOUSE => self.configuration |= configuration::MOUSE_OFF,
            i8042::ENABLE_MOUSE => self.configuration &= !configuration::MOUSE_OFF,
            // Mouse interface test: report a stuck clock line, because there is no mouse.
            i8042::TEST_MOUSE => self.respond(1),
            i8042::SELF_TEST => {
                self.configuration |= configuration::SELF_TESTED;
                self.respond(0x55);
            }
            // Keyboard interface test: passed.
            i8042::TEST_KEYBOARD => self.respond(0),
            i8042::DISABLE_KEYBOARD => self.configuration |= configuration::KEYBOARD_OFF,
            i8042::ENABLE_KEYBOARD => self.configuration &= !configuration::KEYBOARD_OFF,
            // Input port: keyboard unlocked. Output port: reset inactive, A20 enabled.
            i8042::READ_INPUT_PORT => self.respond(0x80),
            i8042::READ_OUTPUT_PORT => self.respond(0x03),
            i8042::WRITE_CONFIGURATION | i8042::WRITE_OUTPUT_PORT..=i8042::WRITE_MOUSE => {
                self.command = Some(command);
            }
            _ => {}
        }
    }

    fn write_data(&mut self, byte: u8) -> Result<(), ResetRequested> {
        self.was_command = false;
        match self.command.take() {
            None => {
                self.configuration &= !configuration::KEYBOARD_OFF;
                self.handle_keyboard_command(byte);
            }
            Some(i8042::WRITE_CONFIGURATION) => self.configuration = byte,
            // Bit 0 of the output port is the CPU's active-low reset line.
            Some(i8042::WRITE_OUTPUT_PORT) if byte & 1 == 0 => return Err(ResetRequested),
            // Echo the byte. There is no mouse, so both commands produce keyboard output.
            Some(i8042::KEYBOARD_LOOPBACK | i8042::MOUSE_LOOPBACK) => self.respond(byte),
            Some(i8042::WRITE_MOUSE) => self.respond_as_mouse(response::RESEND),
            Some(_) => {}
        }
        Ok(())
    }

    /// Handles a keyboard command. Its response replaces any pending key events.
    fn handle_keyboard_command(&mut self, byte: u8) {
        self.queue.clear();
        self.releasing = false;
        // A command byte where a parameter is expected starts a new command, as after a reboot.
        let command = self.keyboard_command.take().filter(|_| byte < FIRST_COMMAND);
        let answer: &[u8] = match command {
            // LEDs and the typematic rate are ignored. The viewer handles key repeat.
            Some(ps2::SET_LEDS | ps2::SET_TYPEMATIC) => &[response::ACKNOWLEDGED],
            Some(ps2::SCAN_CODE_SET) => match byte {
                0 => &[response::ACKNOWLEDGED, self.set],
                1 | 2 => {
                    self.set = byte;
                    &[response::ACKNOWLEDGED]
                }
                _ => &[response::RESEND],
            },
            _ => match byte {
                ps2::SET_LEDS | ps2::SCAN_CODE_SET | ps2::SET_TYPEMATIC => {
                    self.keyboard_command = Some(byte);
                    &[response::ACKNOWLEDGED]
                }
                ps2::ECHO => &[response::ECHO],
                ps2::IDENTIFY => &[response::ACKNOWLEDGED, response::ID[0], response::ID[1]],
                ps2::ENABLE_SCANNING..=ps2::SET_DEFAULTS => {
                    self.reports = byte != ps2::DISABLE_SCANNING;
                    if byte != ps2::ENABLE_SCANNING {
                        self.set = 2;
                    }
                    &[response::ACKNOWLEDGED]
                }
                // Key type commands for scan code set 3: ignored.
                0xf7..=0xfa => &[response::ACKNOWLEDGED],
                ps2::RESET => {
                    (self.reports, self.set, self.pressed) = (true, 2, [0; 4]);
                    &[response::ACKNOWLEDGED, response::TESTED]
                }
                _ => &[response::RESEND],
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

    /// An interrupt line that counts rising edges.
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

    /// Reads a byte if one is available, like a polling driver.
    fn next(keyboard: &Keyboard) -> Option<u8> {
        (read(keyboard, STATUS) & status::HAS_DATA != 0).then(|| read(keyboard, DATA))
    }

    fn all(keyboard: &Keyboard) -> Vec<u8> {
        std::iter::from_fn(|| next(keyboard)).collect()
    }

    /// Writes each `(port, byte)` pair and returns the response bytes.
    fn exchange(keyboard: &Keyboard, bytes: &[(u16, u8)]) -> Vec<u8> {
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

    /// Follows `src/hw/ps2port.c` in SeaBIOS 1.16.
    fn set_up_as_seabios(keyboard: &Keyboard) {
        assert!(all(keyboard).is_empty());
        assert!(exchange(keyboard, &[(STATUS, 0xad), (STATUS, 0xa7)]).is_empty());
        assert_eq!(exchange(keyboard, &[(STATUS, 0xaa)]), [0x55]);
        assert_eq!(exchange(keyboard, &[(STATUS, 0xab)]), [0]);
        let open = [(STATUS, 0x60), (DATA, 0x20)];
        for (command, answer) in [(0xff, &[0xfa, 0xaa][..]), (0xf5, &[0xfa]), (0xf0, &[0xfa])] {
            exchange(keyboard, &open);
            assert_eq!(exchange(keyboard, &[(DATA, command)]), answer);
        }
        assert_eq!(exchange(keyboard, &[(DATA, 2)]), [0xfa]);
        assert_eq!(exchange(keyboard, &[(DATA, 0xf4)]), [0xfa]);
        exchange(keyboard, &[(STATUS, 0x60), (DATA, 0x61)]);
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

    /// Follows edk2's polling driver, `Ps2KbdCtrller.c`.
    #[test]
    fn uefi_finds_the_keyboard() {
        let (keyboard, _) = device();
        assert_eq!(read(&keyboard, STATUS) & status::SELF_TESTED, 0);
        exchange(&keyboard, &[(STATUS, 0xad), (STATUS, 0xa7)]);
        assert_eq!(exchange(&keyboard, &[(STATUS, 0xaa)]), [0x55]);
        exchange(&keyboard, &[(STATUS, 0x60), (DATA, 0x67)]);
        assert_ne!(read(&keyboard, STATUS) & status::SELF_TESTED, 0);
        assert_eq!(exchange(&keyboard, &[(DATA, 0xf4)]), [0xfa]);
        assert_eq!(exchange(&keyboard, &[(STATUS, 0xab)]), [0]);
        assert_eq!(exchange(&keyboard, &[(DATA, 0xff)]), [0xfa, 0xaa]);
        for (command, value) in [(0xf0, 2), (0xed, 0)] {
            assert_eq!(exchange(&keyboard, &[(DATA, command)]), [0xfa]);
            assert_eq!(exchange(&keyboard, &[(DATA, value)]), [0xfa]);
        }
        tap(&keyboard, 0x1c);
        assert_eq!(all(&keyboard), [0x1c, 0x9c]);
    }

    /// Follows Linux's `i8042.c` and `atkbd.c`.
    #[test]
    fn linux_finds_a_keyboard_and_no_mouse() {
        let (keyboard, line) = device();
        set_up_as_seabios(&keyboard);
        let configuration = exchange(&keyboard, &[(STATUS, 0x20)]);
        assert_eq!(configuration, [0x61]);
        exchange(&keyboard, &[(STATUS, 0x60), (DATA, 0x70)]);
        // The mouse loopback returns the byte without the mouse status bit, and the interface test
        // fails.
        keyboard.write(STATUS, &[0xd3]).unwrap();
        keyboard.write(DATA, &[0x5a]).unwrap();
        assert_eq!(read(&keyboard, STATUS) & (status::HAS_DATA | status::MOUSE), 1);
        assert_eq!(all(&keyboard), [0x5a]);
        assert_eq!(exchange(&keyboard, &[(STATUS, 0xa9)]), [1]);
        exchange(&keyboard, &[(STATUS, 0x60), (DATA, 0x61)]);
        assert_eq!(exchange(&keyboard, &[(DATA, 0xf2)]), [0xfa, 0xab, 0x41], "its id, translated");
        assert_eq!(exchange(&keyboard, &[(DATA, 0xf3)]), [0xfa]);
        assert_eq!(exchange(&keyboard, &[(DATA, 0)]), [0xfa]);
        assert_eq!(exchange(&keyboard, &[(DATA, 0xf4)]), [0xfa]);
        let before = line.edges.load(Ordering::SeqCst);
        tap(&keyboard, 0x2a);
        assert_eq!(all(&keyboard), [0x2a, 0xaa]);
        assert_eq!(line.edges.load(Ordering::SeqCst) - before, 2);
        assert_eq!(keyboard.write(STATUS, &[0xfe]), Err(ResetRequested));
    }

    /// Follows GRUB's `at_keyboard`, which selects set 1 on the keyboard itself.
    #[test]
    fn the_guest_selects_the_scan_code_set() {
        let (keyboard, _) = device();
        exchange(&keyboard, &[(STATUS, 0x60), (DATA, 0)]);
        tap(&keyboard, 0xc8);
        assert_eq!(all(&keyboard), [0xe0, 0x75, 0xe0, 0xf0, 0x75], "set 2");
        assert_eq!(exchange(&keyboard, &[(DATA, 0xf0)]), [0xfa]);
        assert_eq!(exchange(&keyboard, &[(DATA, 3)]), [0xfe]);
        exchange(&keyboard, &[(DATA, 0xf0), (DATA, 1)]);
        exchange(&keyboard, &[(DATA, 0xf0)]);
        assert_eq!(exchange(&keyboard, &[(DATA, 0)]), [0xfa, 1]);
        tap(&keyboard, 0xc8);
        assert_eq!(all(&keyboard), [0xe0, 0x48, 0xe0, 0xc8], "set 1");
    }

    #[test]
    fn a_full_queue_rejects_whole_key_events() {
        let (keyboard, _) = device();
        exchange(&keyboard, &[(STATUS, 0xae)]);
        let key = Key::new(0x1e).unwrap();
        let taken = (0..100).filter(|at| keyboard.press(key, at % 2 == 0)).count();
        assert!((8..=17).contains(&taken), "{taken}");
        let read = all(&keyboard);
        assert_eq!(read.len(), taken);
        assert!(read.iter().all(|byte| byte & 0x7f == 0x1e));
        assert!(keyboard.press(key, true));
    }

    #[test]
    fn migration_preserves_a_partly_read_scan_code() {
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
        // The restore releases the shift key.
        assert_eq!(all(&destination), [0x48, 0xe0, 0xc8, 0xaa]);
    }

    /// A guest started by a version without a keyboard never gains one by migration.
    #[test]
    fn migration_does_not_add_a_keyboard() {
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
    fn the_device_recovers_from_random_input() {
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
        exchange(&keyboard, &[(STATUS, 0xad)]);
        set_up_as_seabios(&keyboard);
    }
}
