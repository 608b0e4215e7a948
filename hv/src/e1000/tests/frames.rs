//! Offloads, filters, lengths and statistics.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use virtio_bindings::virtio_net::{VIRTIO_NET_HDR_GSO_TCPV4, VIRTIO_NET_HDR_GSO_TCPV6};

use super::*;
use crate::net::tests::BridgedTaps;

#[test]
fn a_segmented_frame_reaches_the_tap_whole_with_its_lengths() {
    let mut driver = Driver::started(RECEIVING);
    for (is_ipv4, kind) in [(true, VIRTIO_NET_HDR_GSO_TCPV4), (false, VIRTIO_NET_HDR_GSO_TCPV6)] {
        let packet = tcp(is_ipv4, 60_000);
        driver.put_segmented(packet, 1400, None);
        driver.kick();
        let sent = driver.network.take().unwrap();
        let (segmentation, headers_bytes) = (kind as u8, packet.payload_start() as u16);
        let header = Header { segmentation, headers_bytes, segment_bytes: 1400, ..packet.header() };
        assert_eq!(Header::parse(&sent), Some(header));
        assert!(sent[HEADER_BYTES..] == packet.frame());
        let wire_bytes = 60_000 + 43 * (packet.payload_start() + CRC_BYTES) as u32;
        let counters = [TSCTC, SENT.good_frames, SENT.bytes[0], SENT.bytes[0] + 4];
        assert_eq!(counters.map(|counter| driver.read(counter)), [1, 43, wire_bytes, 0]);
    }
    driver.put_segmented(tcp(true, 3000), 0, None);
    driver.kick();
    assert_eq!((driver.network.take(), driver.read(TSCTFC), driver.is_done()), (None, 1, true));
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn the_kernel_makes_valid_segments_of_the_cards_frames() {
    let test = || {
        let taps = BridgedTaps::new();
        let mut driver = Driver::enabled_with((taps.link(), SocketLink::pair().1));
        driver.start(RECEIVING);
        driver.set_bits(CTRL, ctrl::VME);
        for (is_ipv4, payload_bytes, tag) in
            [(true, 65_000, None), (false, 9001, None), (true, 5000, Some(7)), (true, 100, None)]
        {
            let packet = tcp(is_ipv4, payload_bytes);
            driver.put_segmented(packet, 1400, tag);
            driver.kick();
            let mut payload = Vec::new();
            for mut segment in taps.forwarded(payload_bytes.div_ceil(1400)) {
                if tag.is_some() {
                    assert!(segment.drain(12..16).eq([0x81, 0, 0, 7]));
                }
                payload.extend(packet.verify(&segment));
            }
            assert!(payload == packet.frame()[packet.payload_start()..]);
        }
    };
    std::thread::spawn(test).join().unwrap();
}

#[test]
fn the_card_computes_a_checksum_that_ends_before_the_frame() {
    let mut driver = Driver::started(RECEIVING);
    let (packet, trailer) = (tcp(true, 1000), [0xaa; 10]);
    let last = packet.frame().len() as u32 - 1;
    driver.put([0, 34 | 50 << 8 | last << 16, DEXT, 0]);
    driver.put_frame(&[&packet.frame(), &trailer], DEXT | DATA, TXSM);
    driver.kick();
    let sent = driver.network.take().unwrap();
    assert_eq!(Header::parse(&sent), Some(Header::default()));
    packet.verify(sent[HEADER_BYTES..].strip_suffix(&trailer).unwrap());
}

#[test]
fn a_legacy_descriptor_inserts_a_checksum_and_a_tag() {
    let mut driver = Driver::started(RECEIVING);
    let packet = tcp(true, 500);
    let mut send = |control| {
        driver.write(CTRL, control);
        driver.put_frame(&[&packet.frame()], IC | VLE | 50 << 16, 0x2005 << 16 | 34 << 8);
        driver.kick();
        with_checksum(&driver.network.take().unwrap())
    };
    let untagged = send(0);
    packet.verify(&untagged);
    assert_eq!(send(ctrl::VME), tagged(&untagged, 0x2005));
}

#[test]
fn a_frame_waits_for_its_last_descriptor_and_for_bus_mastering() {
    let mut driver = Driver::started(RECEIVING);
    driver.put_frame(&[&frame(100)[..30], &frame(100)[30..]], 0, 0);
    driver.write(TDT, 1);
    driver.card.write_config(PCI_COMMAND, &pci::command::MEMORY.to_le_bytes());
    driver.kick();
    assert_eq!((driver.network.take(), driver.read(TDBAL + HEAD)), (None, 0));
    driver.card.write_config(PCI_COMMAND, &ENABLED.to_le_bytes());
    assert_eq!(driver.network.sent(), plain(&frame(100)));
    assert_eq!(driver.read(ICR), cause::TXDW | cause::TXQE);
}

#[test]
fn the_worker_finishes_a_long_ring() {
    let driver = Driver::started(RECEIVING);
    let context = [0, 0, DEXT | RS, 0];
    (0..1000).for_each(|index| driver.memory.write_obj(context, at(TRANSMIT_RING, index)).unwrap());
    driver.write(TDBAL + LENGTH, 1024 * DESCRIPTOR_BYTES as u32);
    driver.write(TDT, 1000);
    wait_until("an empty ring", || driver.read(TDBAL + HEAD) == 1000);
}

#[test]
fn filters_select_by_address_hash_and_vlan() {
    const GROUP: [u8; 6] = [1, 0, 0x5e, 0, 0x34, 0x12];
    let (own, to) = (frame(70), |destination| frame_to(destination, 70));
    let cases = [
        (0, vec![], to(PEER), false),
        (rctl::UPE, vec![], to(PEER), true),
        (0, vec![(RA.end - 8, 0x0700_5452), (RA.end - 4, 0x0707)], to(PEER), false),
        (0, vec![(RA.end - 8, 0x0700_5452), (RA.end - 4, 0x8000_0707)], to(PEER), true),
        (rctl::UPE, vec![], to(BROADCAST), false),
        (rctl::BAM, vec![], to(BROADCAST), true),
        (rctl::BAM | rctl::UPE, vec![], to(GROUP), false),
        (rctl::MPE, vec![], to(GROUP), true),
        // The hashes 0x123 and 0x234.
        (0, vec![(MTA + 4 * 9, 1 << 3)], to(GROUP), true),
        (3 << rctl::MO_SHIFT, vec![(MTA + 4 * 9, 1 << 3)], to(GROUP), false),
        (3 << rctl::MO_SHIFT, vec![(MTA + 4 * 17, 1 << 20)], to(GROUP), true),
        (0, vec![], tagged(&own, 37), true),
        (rctl::VFE, vec![], tagged(&own, 37), false),
        (rctl::VFE, vec![(VFTA + 4, 1 << 5)], tagged(&own, 0xe000 | 37), true),
    ];
    for (number, (control, writes, candidate, passes)) in cases.into_iter().enumerate() {
        let mut driver = Driver::started(rctl::EN | rctl::SECRC | control);
        writes.into_iter().for_each(|(register, value)| driver.write(register, value));
        driver.arrive(&candidate);
        driver.arrive(&frame(61));
        assert_eq!(driver.received().frame, if passes { candidate } else { frame(61) }, "{number}");
    }
}

#[test]
fn a_vlan_tag_moves_into_the_descriptor() {
    let mut driver = Driver::started(RECEIVING);
    driver.set_bits(CTRL, ctrl::VME);
    driver.arrive(&tagged(&frame(1514), 0x2005));
    assert_eq!(
        driver.received(),
        Received { frame: frame(1514), descriptors: 1, tag: Some(0x2005) }
    );
}

#[test]
fn long_frames_need_their_switch_and_enough_buffers() {
    let mut driver = Driver::started(RECEIVING);
    [1519, 1518].into_iter().for_each(|length| driver.arrive(&frame(length)));
    assert_eq!((driver.received().frame.len(), driver.read(ROC)), (1518, 1));

    driver.write(RCTL, RECEIVING | rctl::LPE | rctl::BSEX | 3 << rctl::BSIZE_SHIFT);
    [20_000, 9014].into_iter().for_each(|length| driver.arrive(&frame(length)));
    assert_eq!(driver.received(), Received { frame: frame(9014), descriptors: 3, tag: None });

    // The remaining buffers of 256 bytes are too few.
    driver.write(RCTL, RECEIVING | rctl::LPE | 3 << rctl::BSIZE_SHIFT);
    [16_000, 10_000].into_iter().for_each(|length| driver.arrive(&frame(length)));
    assert_eq!(driver.received().descriptors, 40);
    assert_eq!([ROC, MPC, MPC].map(|counter| driver.read(counter)), [1, 1, 0]);
    assert_eq!(driver.read(ICR), cause::RXT0 | cause::RXO | cause::RXDMT0);
    assert_eq!(driver.counters.dropped.load(Ordering::SeqCst), 3);
}

#[test]
fn frames_that_need_offloads_are_neither_requested_nor_delivered() {
    let mut driver = Driver::started(RECEIVING);
    assert_eq!(*driver.network.tap.offloads.lock(), Some(Default::default()));
    let header = tcp(true, 0).header().to_bytes();
    driver.network.wire.send(&[&header[..], &frame(100)].concat()).unwrap();
    driver.arrive(&frame(61));
    assert_eq!(driver.received().frame, frame(61));
}

#[test]
fn frames_wait_for_buffers_but_not_for_a_disabled_receiver() {
    let mut driver = Driver::enabled();
    driver.arrive(&frame(60));
    driver.place_rings();
    driver.write(RCTL, RECEIVING);
    (61..64).for_each(|length| driver.arrive(&frame_to(BROADCAST, length)));
    for length in 61..64 {
        driver.post(1);
        assert_eq!(driver.received().frame, frame_to(BROADCAST, length));
    }
    let [low, high] = [RECEIVED.bytes[0], RECEIVED.bytes[0] + 4];
    let counters = [RECEIVED.good_frames, RECEIVED.broadcasts, low, low, high, low];
    assert_eq!(counters.map(|counter| driver.read(counter)), [3, 3, 198, 198, 0, 0]);
    assert_eq!(driver.counters.rx_bytes.load(Ordering::SeqCst), 186);
}

/// Frames of any length and division pass unchanged while the rings wrap and the card migrates.
#[test]
fn random_frames_pass_in_both_directions_across_migrations() {
    for seed in 0..4 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut driver =
            Driver::started(RECEIVING | rctl::LPE | (seed as u32) << rctl::BSIZE_SHIFT);
        for _ in 0..100 {
            let bytes = frame(random.random_range(60..9000));
            let (first, rest) = bytes.split_at(random.random_range(0..60));
            let parts = [first].into_iter().chain(rest.chunks(random.random_range(200..5000)));
            let command = if random.random() { DEXT | DATA } else { 0 };
            driver.put_frame(&parts.collect::<Vec<_>>(), command, 0);
            if random.random_ratio(1, 10) {
                driver = driver.migrated();
                driver.card.resume();
            }
            driver.kick();
            assert!(driver.network.sent() == plain(&bytes) && driver.is_done(), "seed {seed}");
            driver.arrive(&bytes);
            let received = driver.received();
            assert!(received.frame == bytes, "seed {seed}");
            driver.post(received.descriptors as u32);
        }
    }
}
