//! The orders of access of real drivers.

use super::*;
use crate::e1000::eeprom::{CS, DI, DO, DONE, GNT, REQ, SK, START, WORDS};
use crate::e1000::phy::{self, control, mdic};
use crate::e1000::{IOADDR, IODATA};

/// Bits of STATUS.
const LINK_UP: u32 = 1 << 1;
const MODE: u32 = 0xc1;
const GIGABIT_FULL_DUPLEX: u32 = 0x81;
const LINUX_INTERRUPTS: u32 = cause::RXT0 | cause::TXDW | cause::RXDMT0 | cause::LSC;

impl Driver {
    fn phy(&self, operation: u32, register: usize, value: u16) -> u16 {
        let address = 1 << mdic::PHY_SHIFT | (register as u32) << mdic::REGISTER_SHIFT;
        self.write(MDIC, operation | address | u32::from(value));
        let result = self.read(MDIC);
        assert_eq!(result & (mdic::READY | mdic::ERROR), mdic::READY);
        result as u16
    }

    fn change_phy_control(&self, set: u16, clear: u16) {
        let value = self.phy(mdic::READ, phy::CONTROL, 0);
        self.phy(mdic::WRITE, phy::CONTROL, value & !clear | set);
    }

    /// One clock pulse with a bit for the EEPROM. Returns its output while the clock was high.
    fn pulse(&self, bit: bool) -> bool {
        let pins = self.read(EECD) & !(DI | DO) | if bit { DI } else { 0 };
        self.write(EECD, pins);
        self.write(EECD, pins | SK);
        let output = self.read(EECD) & DO != 0;
        self.write(EECD, pins);
        output
    }

    /// Reads words as Intel's shared code does, which Linux and the BSDs use.
    fn microwire_words(&self, addresses: std::ops::Range<u16>) -> Vec<u16> {
        self.set_bits(EECD, REQ);
        assert_ne!(self.read(EECD) & GNT, 0);
        self.write(EECD, REQ | CS);
        let word = |address: u16| {
            (0..9).rev().for_each(|bit| _ = self.pulse((0b110 << 6 | address) >> bit & 1 != 0));
            let word = (0..16).fold(0, |word, _| word << 1 | u16::from(self.pulse(false)));
            // The standby sequence selects the chip while the clock is high.
            [0, SK, SK | CS, CS].into_iter().for_each(|pins| self.write(EECD, REQ | pins));
            word
        };
        let words = addresses.map(word).collect();
        self.write(EECD, 0);
        words
    }

    /// The reset of Linux and FreeBSD, which use the ports for it.
    fn reset_through_ports(&self) {
        for (register, value) in [(IMC, u32::MAX), (RCTL, 0), (TCTL, 8)] {
            self.write(register, value);
        }
        self.card.write_ports(IOADDR, &(CTRL as u32).to_le_bytes());
        self.card.write_ports(IODATA, &(self.read(CTRL) | ctrl::RST).to_le_bytes());
        assert_eq!((self.read(CTRL) & ctrl::RST, self.read(ICR)), (0, 0));
    }

    /// The probe and `init_hw` of Intel's shared code, up to the start of the negotiation.
    fn init_hardware(&self) {
        self.reset_through_ports();
        let words = self.microwire_words(0..WORDS as u16);
        assert_eq!(words.iter().fold(0u16, |sum, word| sum.wrapping_add(*word)), 0xbaba);
        assert_eq!(words[..3], [0x5452, 0x0100, 0x0302]);
        self.write(VET, 0);
        (RA.start..VFTA + 0x200).step_by(4).for_each(|register| self.write(register, 0));
        self.write(RA.start, u32::from(words[1]) << 16 | u32::from(words[0]));
        self.write(RA.start + 4, 1 << 31 | u32::from(words[2]));
        let id = [phy::ID_HIGH, phy::ID_LOW].map(|register| self.phy(mdic::READ, register, 0));
        assert_eq!(id, [0x0141, 0x0c20]);
        self.change_phy_control(control::RESET, 0);
        self.phy(mdic::WRITE, phy::ADVERTISEMENT, 0x0de1);
        self.phy(mdic::WRITE, phy::GIGABIT_CONTROL, 0x0200);
        self.change_phy_control(control::NEGOTIATE | control::RESTART, 0);
        STATISTICS.step_by(4).for_each(|counter| _ = self.read(counter));
        self.write(VET, 0x8100);
    }

    /// Handles link interrupts until the PHY reports a link.
    fn wait_for_link(&self) {
        const UP: u16 = phy::status::LINK | phy::status::NEGOTIATED;
        while self.interrupt() & cause::LSC == 0 || self.phy(mdic::READ, phy::STATUS, 0) & UP != UP
        {
        }
        assert_eq!(self.read(STATUS) & (LINK_UP | MODE), LINK_UP | GIGABIT_FULL_DUPLEX);
    }
}

#[test]
fn linux_probes_opens_and_exchanges_frames() {
    let mut driver = Driver::enabled();
    let mut id = [0; 4];
    driver.card.read_config(0, &mut id);
    assert_eq!(id, [0x86, 0x80, 0x0e, 0x10]);
    assert_eq!(
        (driver.card.window(), driver.card.ports()),
        (Some((0xe030_0000, 0x2_0000)), Some((0xc180, 64)))
    );
    driver.write(PBA, 40);
    driver.init_hardware();
    assert_eq!(driver.read(PBA), 40);

    driver.place_rings();
    driver.write(ITR, 195);
    driver.write(RCTL, rctl::EN | rctl::BAM);
    driver.post(RING - 2);
    driver.write(IMS, LINUX_INTERRUPTS);
    driver.write(ICS, cause::LSC);
    driver.wait_for_link();
    // The watchdog enables the transmitter when the link is up.
    driver.set_bits(TCTL, TCTL_EN);

    driver.arrive(&frame(1514));
    assert_eq!(driver.interrupt() & LINUX_INTERRUPTS, cause::RXT0);
    driver.write(IMC, u32::MAX);
    // The driver cuts the CRC off.
    assert_eq!(driver.received().frame, [frame(1514), vec![0; 4]].concat());
    let reply = tcp(true, 100);
    driver.put_context(reply, None);
    driver.put_frame(&[&reply.frame()], DEXT | DATA, TXSM);
    driver.kick();
    assert!(driver.is_done() && !driver.line.is_active());
    reply.verify(&with_checksum(&driver.network.take().unwrap()));
    driver.write(IMS, LINUX_INTERRUPTS);
    assert_eq!(driver.interrupt() & LINUX_INTERRUPTS, cause::TXDW);
    assert!(!driver.line.is_active());

    // Closing the interface powers the PHY down.
    driver.reset_through_ports();
    driver.change_phy_control(control::POWER_DOWN, 0);
    assert_eq!([STATUS, TDT, IMS].map(|register| driver.read(register) & LINK_UP), [0; 3]);
}

/// FreeBSD loads a checksum context only when the protocol changes, whatever it segments meanwhile.
#[test]
fn freebsd_reuses_its_checksum_context_after_a_segmented_frame() {
    let mut driver = Driver::enabled();
    driver.set_bits(CTRL, ctrl::PHY_RST);
    driver.write(CTRL, driver.read(CTRL) & !ctrl::PHY_RST);
    driver.init_hardware();
    driver.start(RECEIVING);
    driver.write(IMS, LINUX_INTERRUPTS);
    driver.write(ICS, cause::LSC);
    driver.wait_for_link();

    let datagram = Packet { is_ipv4: true, protocol: UDP, payload_bytes: 1001 };
    let mut frame = datagram.frame();
    set_field(&mut frame, 24, 0).unwrap();
    driver.put_context(datagram, None);
    driver.put_frame(&[&frame], DEXT | DATA, IXSM | TXSM);
    driver.put_segmented(tcp(false, 9000), 1440, None);
    driver.put_frame(
        &[&frame[..frame.len() - 4], &frame[frame.len() - 4..]],
        DEXT | DATA,
        IXSM | TXSM,
    );
    driver.kick();
    let sent: Vec<_> = std::iter::from_fn(|| driver.network.take()).collect();
    assert_eq!((sent.len(), &sent[0]), (3, &sent[2]));
    assert_eq!(datagram.verify(&with_checksum(&sent[0])).len(), 1001);
}

/// iPXE touches neither the PHY nor the interrupt mask, and polls ICR.
#[test]
fn ipxe_resets_reads_its_address_and_polls() {
    let mut driver = Driver::enabled();
    driver.write(RA.start, 0);
    let control = driver.read(CTRL);
    driver.write(CTRL, control | ctrl::RST);
    driver.write(CTRL, control | ctrl::SLU);
    assert_ne!(driver.read(STATUS) & LINK_UP, 0);
    assert_eq!([RA.start, RA.start + 4].map(|at| driver.read(at)), [0x0100_5452, 0x8000_0302]);
    // Its fallback detects the layout of EERD by the bit that reports completion.
    driver.write(EERD, START);
    assert_eq!(driver.read(EERD), 0x5452 << 16 | DONE);
    driver.write(EERD, 2 << 8 | START);
    assert_eq!(driver.read(EERD) >> 16, 0x0302);

    driver.place_rings();
    driver.set_bits(TCTL, TCTL_EN);
    driver.set_bits(RCTL, RECEIVING | rctl::UPE | rctl::MPE);
    driver.post(8);
    driver.send(&frame(42));
    assert_eq!(driver.network.take().unwrap(), plain(&frame(42)));
    assert!(driver.read(ICR) & cause::TXDW != 0 && driver.is_done());
    driver.arrive(&frame(42));
    wait_until("a receive cause", || driver.read(ICR) & cause::RXT0 != 0);
    assert_eq!(driver.received().frame, [frame(42), vec![0; 18]].concat());
    assert_eq!(driver.line.edges(), 0);
}

#[test]
fn the_link_has_the_advertised_or_the_forced_mode() {
    let driver = Driver::enabled();
    driver.phy(mdic::WRITE, phy::GIGABIT_CONTROL, 0);
    assert_eq!(driver.read(STATUS) & MODE, 0x41);
    driver.phy(mdic::WRITE, phy::CONTROL, control::RESET);
    assert_eq!(driver.read(STATUS) & (LINK_UP | MODE), LINK_UP);
    driver.set_bits(CTRL, ctrl::PHY_RST);
    assert_eq!(driver.read(STATUS) & MODE, GIGABIT_FULL_DUPLEX);
    driver.write(MDIC, mdic::READ | mdic::INTERRUPT | 2 << mdic::PHY_SHIFT);
    assert_eq!((driver.read(MDIC) & mdic::ERROR, driver.read(ICR)), (mdic::ERROR, cause::MDAC));
}

#[test]
fn an_eeprom_read_and_a_negotiation_continue_after_a_migration() {
    let driver = Driver::enabled();
    driver.write(IMS, cause::LSC);
    driver.change_phy_control(control::RESTART, 0);
    driver.write(EECD, CS);
    (0..9).rev().for_each(|bit| _ = driver.pulse(0b1_1000_0010 >> bit & 1 != 0));
    let byte =
        |driver: &Driver| (0..8).fold(0, |byte, _| byte << 1 | u8::from(driver.pulse(false)));
    assert_eq!(byte(&driver), 3);
    let moved = driver.migrated();
    moved.card.resume();
    assert_eq!(byte(&moved), 2);
    moved.wait_for_link();
}
