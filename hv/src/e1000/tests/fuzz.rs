//! Any input from the guest leaves a card that migrates, and that works after a reset (I6).

use drover_fuzz::Script;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::state::StateError;
use crate::test_fuzz::{self, CONFIGURE, FuzzedDevice, HOST, READ, WRITE};

/// Addresses with this bit are ports.
const PORT: u32 = 1 << 31;

impl FuzzedDevice for Driver {
    fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    fn write(&mut self, address: u32, data: &[u8]) {
        match address & PORT {
            0 => self.card.write_window(address.into(), &data[..data.len().min(8)]),
            _ => self.card.write_ports((address % 64).into(), &data[..data.len().min(4)]),
        }
        while self.network.take().is_some() {}
    }

    fn read(&mut self, address: u32, data: &mut [u8]) {
        let length = data.len().min(8);
        match address & PORT {
            0 => self.card.read_window(address.into(), &mut data[..length]),
            _ => self.card.read_ports((address % 64).into(), &mut data[..length]),
        }
    }

    fn configure(&mut self, offset: usize, data: &[u8]) {
        self.card.write_config(offset, data);
    }

    /// Bypasses the worker, so that an input always takes the same path.
    fn host(&mut self, _: u32, data: &[u8]) {
        let mut buffer = data.to_vec();
        buffer.resize(crate::e1000::receive::BUFFER_BYTES, 0);
        let length = data.len().min(buffer.len());
        self.card.worker.with(|card| card.receive(&mut buffer, length));
    }

    fn save(&mut self) -> MachineState {
        self.card.pause().unwrap();
        self.state()
    }

    fn restore(&mut self, state: &MachineState) -> Result<(), StateError> {
        *self = Self::with_link(SocketLink::pair(), self.memory.clone());
        self.card.restore(SLOT.into(), state).map(|()| self.card.resume())
    }
}

#[test]
fn fuzz_e1000() {
    let seed = |receive_control: u32| {
        let mut driver = Driver::enabled();
        let script = test_fuzz::record(&driver.memory.clone(), RECEIVE_BUFFERS, || {
            driver.post(8);
            driver.put_frame(&[&frame(60)], IC | VLE | 50 << 16, 34 << 8);
            driver.put_context(tcp(true, 20), None);
            driver.put_frame(&[&tcp(true, 20).frame()], DEXT | DATA, IXSM | TXSM);
            driver.put_segmented(tcp(receive_control == RECEIVING, 400), 100, Some(5));
        });
        let writes = [
            (CTRL, ctrl::VME),
            (EERD, 1),
            (EECD, 7),
            (MDIC, 0x0420_1200),
            (MDIC, 0x0420_0140),
            (IMS, u32::MAX),
            (RDBAL, RECEIVE_RING as u32),
            (RDBAL + LENGTH, 256),
            (RDBAL + TAIL, 8),
            (RCTL, receive_control),
            (TDBAL, TRANSMIT_RING as u32),
            (TDBAL + LENGTH, 256),
            (TCTL, TCTL_EN),
            (TDT, driver.next.0),
            (PORT as usize, ICR as u32),
        ];
        let script = script.with(CONFIGURE, PCI_COMMAND as u32, &ENABLED.to_le_bytes());
        let write = |script: Script, (at, value): (usize, u32)| {
            script.with(WRITE, at as u32, &value.to_le_bytes())
        };
        let script = writes.into_iter().fold(script, write).with(READ, PORT + 4, &[0; 4]);
        test_fuzz::finish(script.with(HOST, 0, &plain(&tagged(&frame(300), 5))))
    };
    let seeds = [RECEIVING, rctl::EN | rctl::LPE | 3 << rctl::BSIZE_SHIFT].map(seed);
    drover_fuzz::run("e1000", seeds, |input| test_fuzz::play(Driver::enabled(), input));
}

#[test]
fn random_descriptors_and_registers_harm_only_the_card() {
    let rings = [RDBAL, TDBAL].map(|first| [0, 4, LENGTH, HEAD, TAIL].map(|at| first + at));
    let registers =
        [&[CTRL, RCTL, TCTL, EECD, EERD, MDIC, VET, ITR, ICS, IMS], rings.as_flattened()].concat();
    for seed in 0..40 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut driver = Driver::started(RECEIVING | rctl::UPE | rctl::MPE);
        let number = |random: &mut StdRng| random.random::<u32>() >> random.random_range(0..32);
        driver.memory.write_slice(&tcp(seed % 2 == 0, 300).frame(), GuestAddress(0)).unwrap();
        for _ in 0..200 {
            let offsets = |random: &mut StdRng| number(random) & 0xffff_3f3f;
            let command = random.random::<u32>() & 0xff10_0000 | number(random) >> 16;
            let last = random.random();
            match command & (DEXT | DATA) {
                DEXT => driver.put([offsets(random), offsets(random), command, last]),
                _ if random.random() => driver.put([0, 0, command, last]),
                _ => driver.put([number(random), number(random) >> 28, command, last]),
            }
            driver.kick();
            driver.host(0, &plain(&frame(random.random_range(0..3000))));
            if random.random_ratio(1, 20) {
                let (register, value) = (*registers.choose(random).unwrap(), number(random));
                FuzzedDevice::write(&mut driver, register as u32, &value.to_le_bytes());
            }
        }
        let mut driver = driver.migrated();
        Driver::write(&driver, CTRL, ctrl::RST | ctrl::PHY_RST);
        driver.card.resume();
        driver.start(RECEIVING);
        driver.send(&frame(99));
        driver.arrive(&frame(98));
        assert_eq!(
            (driver.network.sent(), driver.received().frame),
            (plain(&frame(99)), frame(98))
        );
    }
}
