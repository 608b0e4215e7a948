//! The serial port: a 16550 UART at COM1. Its output goes to the [`Console`], its input comes from
//! users who are attached to it.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use vm_superio::Trigger;
use vm_superio::serial::{NoEvents, Serial, SerialState};
use vmm_sys_util::eventfd::EventFd;

use crate::console::Console;
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// Maximum bytes of input queued for the guest; more is dropped.
const INPUT_BYTES_MAX: usize = 4096;
/// The data register (while the divisor latch is not selected).
const DATA: u8 = 0;
/// Interrupt identification register: no interrupt is pending.
const NONE_PENDING: u8 = 1;
/// Length of the UART's FIFO in `vm-superio`, bytes.
const FIFO_BYTES_MAX: usize = 0x40;
/// Bytes of console history that migrate with the guest.
const HISTORY_SAVED_BYTES: usize = 64 << 10;

/// The serial port.
pub struct SerialPort {
    console: Arc<Console>,
    interrupt: Arc<EventFd>,
    state: Mutex<UartState>,
}

impl std::fmt::Debug for SerialPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SerialPort").finish_non_exhaustive()
    }
}

struct UartState {
    uart: Serial<Interrupt, NoEvents, Output>,
    input: VecDeque<u8>,
}

struct Interrupt(Arc<EventFd>);

impl Trigger for Interrupt {
    type E = io::Error;
    fn trigger(&self) -> io::Result<()> {
        self.0.write(1)
    }
}

struct Output(Arc<Console>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.push(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SerialPort {
    /// A port whose output goes to `console`. `interrupt` raises its interrupt line.
    pub fn new(console: Arc<Console>, interrupt: EventFd) -> Self {
        let interrupt = Arc::new(interrupt);
        let uart = Serial::new(Interrupt(Arc::clone(&interrupt)), Output(Arc::clone(&console)));
        let state = Mutex::new(UartState { uart, input: VecDeque::new() });
        Self { console, interrupt, state }
    }

    fn state(&self) -> MutexGuard<'_, UartState> {
        self.state.lock()
    }

    /// Handles a read of a register. A longer access reads it several times.
    pub fn read(&self, register: u8, data: &mut [u8]) {
        let mut state = self.state();
        for byte in data {
            *byte = state.uart.read(register);
            if register == DATA {
                state.feed();
            }
        }
    }

    /// Handles a write to a register. A longer access writes it several times.
    pub fn write(&self, register: u8, data: &[u8]) {
        let mut state = self.state();
        for &byte in data {
            // Fails only when the eventfd's counter is full, and then an interrupt is pending.
            let _ = state.uart.write(register, byte);
        }
    }

    /// Queues user input. Returns the number of bytes accepted; the rest is dropped.
    pub fn add_input(&self, bytes: &[u8]) -> usize {
        let mut state = self.state();
        let free_bytes = INPUT_BYTES_MAX - state.input.len();
        let taken = bytes.len().min(free_bytes);
        state.input.extend(&bytes[..taken]);
        if !state.feed() {
            // The guest has not read earlier input: its interrupt may have been lost.
            self.raise_pending(&state);
        }
        taken
    }

    /// Raises a pending interrupt again after a pause or a migration. The interrupt line is edge
    /// triggered: the edge may have been lost, and the UART raises no second one.
    pub fn resume(&self) {
        self.raise_pending(&self.state());
    }

    fn raise_pending(&self, state: &UartState) {
        if state.uart.state().interrupt_identification & NONE_PENDING == 0 {
            // Fails only when the counter is full, and then the interrupt is on its way anyway.
            let _ = self.interrupt.write(1);
        }
    }

    /// Saves the state, with the end of the console's history.
    pub fn save(&self) -> StateSection {
        let state = self.state();
        let uart = state.uart.state();
        let history = self.console.tail(HISTORY_SAVED_BYTES);
        state::section(kind::SERIAL, 0, 1, |out| {
            for register in [
                uart.baud_divisor_low,
                uart.baud_divisor_high,
                uart.interrupt_enable,
                uart.interrupt_identification,
                uart.line_control,
                uart.line_status,
                uart.modem_control,
                uart.modem_status,
                uart.scratch,
            ] {
                out.u8(register);
            }
            out.bytes(&uart.in_buffer);
            let (front, back) = state.input.as_slices();
            out.bytes(&[front, back].concat());
            out.bytes(&history);
        })
    }

    /// Restores a state. A pending interrupt is raised by [`resume`](Self::resume), as the
    /// interrupt controllers may be restored later.
    ///
    /// # Errors
    /// When the section is missing or malformed.
    pub fn restore(&self, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::SERIAL, 0)?, 1)?;
        let mut register = || fields.u8("serial register");
        let mut uart = SerialState {
            baud_divisor_low: register()?,
            baud_divisor_high: register()?,
            interrupt_enable: register()?,
            interrupt_identification: register()?,
            line_control: register()?,
            line_status: register()?,
            modem_control: register()?,
            modem_status: register()?,
            scratch: register()?,
            in_buffer: Vec::new(),
        };
        uart.in_buffer = fields.bytes("serial fifo", FIFO_BYTES_MAX)?.to_vec();
        let input = fields.bytes("serial input", INPUT_BYTES_MAX)?;
        let history = fields.bytes("serial history", HISTORY_SAVED_BYTES)?;
        fields.finish("serial")?;

        let interrupt = Interrupt(Arc::clone(&self.interrupt));
        let output = Output(Arc::clone(&self.console));
        let uart = Serial::from_state(&uart, interrupt, NoEvents, output)
            .map_err(|error| StateError::value("serial registers", error, "a valid state"))?;
        *self.state() = UartState { uart, input: input.iter().copied().collect() };
        self.console.replace(history);
        Ok(())
    }
}

impl UartState {
    /// Moves waiting input into the UART's FIFO; false when there is none or no space.
    fn feed(&mut self) -> bool {
        // At most a quarter of the FIFO, as drivers that poll expect short bursts.
        const BURST_BYTES: usize = FIFO_BYTES_MAX / 4;
        let held = FIFO_BYTES_MAX - self.uart.fifo_capacity();
        let count = BURST_BYTES.saturating_sub(held).min(self.input.len());
        if count == 0 {
            return false;
        }
        let bytes: Vec<u8> = self.input.drain(..count).collect();
        // Cannot overflow, as the capacity was checked. An interrupt that cannot be raised is
        // pending.
        let _ = self.uart.enqueue_raw_bytes(&bytes);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port() -> (SerialPort, Arc<Console>, EventFd) {
        let console = Arc::new(Console::default());
        let interrupt = EventFd::new(libc::EFD_NONBLOCK).unwrap();
        let peer = interrupt.try_clone().unwrap();
        (SerialPort::new(Arc::clone(&console), interrupt), console, peer)
    }

    fn read(port: &SerialPort, register: u8) -> u8 {
        let mut data = [0];
        port.read(register, &mut data);
        data[0]
    }

    #[test]
    fn output_reaches_the_console() {
        let (port, console, _) = port();
        port.write(DATA, b"hi");
        assert_eq!(console.read(0, 10).bytes, b"hi");
    }

    /// More input than the FIFO holds: the guest reads all of it in order.
    #[test]
    fn input_arrives_complete() {
        let (port, _, interrupt) = port();
        port.write(1, &[1]);
        let text: Vec<u8> = (0..200u8).collect();
        assert_eq!(port.add_input(&text), 200);
        assert_eq!(interrupt.read().unwrap(), 1);
        let mut got = Vec::new();
        while read(&port, 5) & 1 != 0 {
            got.push(read(&port, DATA));
        }
        assert_eq!(got, text);
        assert_eq!(port.add_input(&[b'x'; 5000]), INPUT_BYTES_MAX);
    }

    /// An edge may be lost while the guest has masked the line, or in a migration. The UART itself
    /// raises no second one before the guest has read its registers.
    #[test]
    fn a_lost_interrupt_is_raised_again() {
        let (port, _, interrupt) = port();
        port.write(1, &[1]);
        port.resume();
        assert!(interrupt.read().is_err(), "nothing is pending");
        port.add_input(&[b'x'; 20]);
        assert_eq!(interrupt.read().unwrap(), 1);
        for _ in 0..2 {
            port.add_input(b"x");
            assert_eq!(interrupt.read().unwrap(), 1);
            port.resume();
            assert_eq!(interrupt.read().unwrap(), 1);
        }
        read(&port, 2);
        port.resume();
        assert!(interrupt.read().is_err(), "the guest has read it");
    }

    #[test]
    fn state_and_history_are_migrated() {
        let (source, _, _) = port();
        source.write(1, &[1]);
        source.write(7, &[0x5a]);
        source.write(DATA, b"boot messages");
        source.add_input(b"abcdefghijklmnopqrstuvwxyz");
        let state = MachineState { sections: vec![source.save()] };
        let (destination, console, interrupt) = port();
        destination.restore(&state).unwrap();
        // Twice, as after a rehearsal.
        destination.restore(&state).unwrap();
        assert_eq!(read(&destination, 7), 0x5a);
        while interrupt.read().is_ok() {}
        destination.resume();
        assert!(interrupt.read().unwrap() > 0, "the pending interrupt is raised again");
        let typed: Vec<u8> = (0..26).map(|_| read(&destination, DATA)).collect();
        assert_eq!(typed, b"abcdefghijklmnopqrstuvwxyz");
        assert_eq!(console.tail(100), b"boot messages");
    }
}
