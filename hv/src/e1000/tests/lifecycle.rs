//! Interrupts, pauses, migrations, leases and removal.

use std::time::{Duration, Instant};

use vm_memory::GuestMemoryBackend;
use vm_memory::bitmap::Bitmap;

use super::*;
use crate::test_lease;

#[test]
fn the_pin_follows_the_causes_the_mask_and_the_command_register() {
    let driver = Driver::enabled();
    driver.write(ICS, cause::RXT0 | cause::TXDW);
    assert!(!driver.line.is_active());
    driver.write(IMS, cause::RXT0);
    assert!(driver.line.is_active());
    driver.card.write_config(PCI_COMMAND, &(ENABLED | pci::command::INTX_DISABLE).to_le_bytes());
    let mut pci_status = [0];
    driver.card.read_config(6, &mut pci_status);
    assert_eq!((driver.line.is_active(), pci_status), (false, [8]));
    driver.write(ICR, cause::RXT0);
    assert_eq!(
        [ICS, ICR, ICR].map(|register| driver.read(register)),
        [cause::TXDW, cause::TXDW, 0]
    );
}

#[test]
fn interrupts_keep_the_distance_that_the_driver_has_set() {
    let driver = Driver::enabled();
    driver.write(ITR, 40_000);
    driver.write(IMS, cause::RXT0);
    let began = Instant::now();
    for _ in 0..4 {
        driver.write(ICS, cause::RXT0);
        assert_eq!(driver.interrupt(), cause::RXT0);
    }
    assert!(began.elapsed() >= 3 * Duration::from_nanos(40_000 * 256));
}

#[test]
fn a_slow_driver_gets_fewer_interrupts_for_sent_frames() {
    let driver = Driver::enabled();
    driver.write(IMS, cause::TXDW);
    driver.write(ICS, cause::TXDW);
    assert_eq!(driver.interrupt(), cause::TXDW);
    std::thread::sleep(Duration::from_millis(1));
    let began = Instant::now();
    driver.write(IMS, cause::TXDW);
    driver.write(ICS, cause::TXDW);
    assert_eq!(driver.interrupt(), cause::TXDW);
    assert!(began.elapsed() >= Duration::from_millis(3));
}

#[test]
fn a_migration_keeps_the_interrupt_the_contexts_and_unsent_frames() {
    let mut driver = Driver::started(RECEIVING);
    let packet = tcp(true, 100);
    driver.write(IMS, cause::TXQE);
    driver.put_context(packet, None);
    driver.kick();
    driver.card.pause().unwrap();
    driver.put_frame(&[&packet.frame()], DEXT | DATA, TXSM);
    driver.kick();

    let moved = driver.migrated();
    assert_eq!((driver.network.take(), moved.network.take()), (None, None));
    assert!(!moved.line.is_active());
    moved.card.resume();
    assert!(moved.line.is_active());
    packet.verify(&with_checksum(&moved.network.sent()));
}

#[test]
fn a_paused_card_leaves_frames_in_the_tap_for_its_successor() {
    let driver = Driver::started(RECEIVING);
    driver.card.pause().unwrap();
    driver.arrive(&frame(70));
    std::thread::sleep(test_lease::OBSERVATION);
    let mut link = HostLink::new(Arc::clone(&driver.network.tap) as _, Vec::new());
    link.is_inherited = true;
    let mut successor = Driver::with_link((link, SocketLink::pair().1), driver.memory.clone());
    successor.card.restore(SLOT.into(), &driver.state()).unwrap();
    successor.card.resume();
    assert_eq!(successor.received().frame, frame(70));
}

#[test]
fn redirected_frames_wait_for_the_guest_which_is_announced_with_its_current_address() {
    let driver = Driver::started(RECEIVING);
    driver.write(RA.start + 4, 0x8000_0909);
    let address = [0x52, 0x54, 0, 1, 9, 9];
    let mut moved = driver.migrated();
    let expect_announcements = |moved: &Driver, rounds: usize| {
        (0..3 * rounds)
            .for_each(|_| assert_eq!(moved.network.sent()[HEADER_BYTES + 6..][..6], address));
    };
    moved.arrive(&frame_to(address, 60));
    moved.card.redirect_traffic();
    expect_announcements(&moved, 1);
    moved.arrive(&frame_to(address, 61));
    moved.card.restore(SLOT.into(), &driver.state()).unwrap();
    moved.card.resume();
    moved.card.announce();
    assert_eq!(moved.received().frame.len(), 61);
    expect_announcements(&moved, 2);
    assert_eq!(moved.counters.tx_bytes.load(Ordering::SeqCst), 0);
}

#[test]
fn written_descriptors_and_buffers_are_dirty() {
    let mut driver = Driver::started(RECEIVING);
    driver.put_frame(&[&frame(60)], 0, 0);
    let memory = driver.memory.clone();
    let bitmap = std::ops::Deref::deref(memory.iter().next().unwrap()).bitmap();
    bitmap.reset();
    driver.kick();
    driver.arrive(&frame(60));
    wait_until("a receive cause", || driver.read(ICR) & cause::RXT0 != 0);
    let pages = [TRANSMIT_RING, RECEIVE_RING, RECEIVE_BUFFERS, TRANSMIT_BUFFERS];
    assert_eq!(pages.map(|at| bitmap.dirty_at(at as usize)), [true, true, true, false]);
}

#[test]
fn nothing_is_sent_or_received_without_the_lease() {
    let ((file, lease), (mut link, network)) = (test_lease::expired(), SocketLink::pair());
    link.lease = lease;
    let mut driver = Driver::enabled_with((link, network));
    driver.start(RECEIVING);
    driver.send(&frame(60));
    driver.card.announce();
    driver.arrive(&frame(61));
    std::thread::sleep(test_lease::OBSERVATION);
    assert_eq!((driver.network.take(), driver.read(RDBAL + HEAD)), (None, 0));

    file.set_deadline(test_lease::distant());
    assert_eq!(driver.received().frame, frame(61));
    assert_eq!(driver.network.sent()[HEADER_BYTES..][..6], BROADCAST);
}

#[test]
fn a_removed_interface_loses_its_link_for_good() {
    let driver = Driver::started(RECEIVING);
    driver.write(IMS, cause::LSC);
    driver.card.disconnect();
    assert_eq!(driver.interrupt(), cause::LSC);
    driver.card.disconnect();
    assert_eq!(driver.read(ICR), 0);
    driver.write(CTRL, ctrl::RST | ctrl::PHY_RST);
    assert_eq!(driver.read(STATUS) & 2, 0);
}
