//! Links and frames for the tests of all cards, and the tests of UDP segmentation.

use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use drover_types::MacAddress;
use drover_vmm_api::{checksum, tap};
use parking_lot::Mutex;
use virtio_bindings::virtio_net::VIRTIO_NET_HDR_GSO_UDP_L4;

use super::frame::{ETHERNET_BYTES, HEADER_BYTES, Header, field, set_field};
use super::tap::{Backend, Offloads, iovec, vectored};
use super::udp_segmentation::{self, SEGMENTS_MAX};
use super::{HostLink, Tap};
use crate::virtio::tests::wait_until;

pub(crate) const MAC: MacAddress = MacAddress::from_bytes([0x52, 0x54, 0, 1, 2, 3]);
pub(crate) const PEER: [u8; 6] = [0x52, 0x54, 0, 7, 7, 7];
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// One end of a socket pair, in place of a tap.
pub(crate) struct SocketTap {
    pub(crate) socket: UnixDatagram,
    /// `None` until the card has set them.
    pub(crate) offloads: Mutex<Option<Offloads>>,
}

impl Backend for SocketTap {
    fn fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
    unsafe fn read(&self, buffers: &[libc::iovec]) -> io::Result<usize> {
        // SAFETY: the caller guarantees that the buffers are valid.
        unsafe { vectored(libc::readv, self.fd(), buffers) }
    }
    unsafe fn write(&self, buffers: &[libc::iovec]) -> io::Result<usize> {
        // SAFETY: the caller guarantees that the buffers are valid.
        unsafe { vectored(libc::writev, self.fd(), buffers) }
    }
    fn configure(&self, offloads: Offloads, _: usize) -> io::Result<()> {
        *self.offloads.lock() = Some(offloads);
        Ok(())
    }
}

impl SocketTap {
    pub(crate) fn new(socket: UnixDatagram) -> Arc<Self> {
        socket.set_nonblocking(true).unwrap();
        Arc::new(Self { socket, offloads: Mutex::default() })
    }
}

/// The test's side of a link.
pub(crate) struct SocketLink {
    /// The network.
    pub(crate) wire: UnixDatagram,
    /// The card's end, for peeking.
    pub(crate) tap: Arc<SocketTap>,
}

impl SocketLink {
    /// A link that announces an address of each IP version, and its other side.
    pub(crate) fn pair() -> (HostLink, Self) {
        let (wire, socket) = UnixDatagram::pair().unwrap();
        wire.set_nonblocking(true).unwrap();
        let tap = SocketTap::new(socket);
        let addresses = vec!["10.78.0.11".parse().unwrap(), "fd00::1".parse().unwrap()];
        (HostLink::new(Arc::clone(&tap) as _, addresses), Self { wire, tap })
    }

    /// The next frame that the card has sent, with its header.
    pub(crate) fn take(&self) -> Option<Vec<u8>> {
        let mut bytes = vec![0; 70_000];
        let length = self.wire.recv(&mut bytes).ok()?;
        bytes.truncate(length);
        Some(bytes)
    }

    /// Like [`take`](Self::take), but waits for the frame.
    pub(crate) fn sent(&self) -> Vec<u8> {
        let mut frame = None;
        wait_until("a frame on the wire", || {
            frame = self.take();
            frame.is_some()
        });
        frame.unwrap()
    }
}

/// A frame from the guest with a TCP or UDP packet.
#[derive(Clone, Copy)]
pub(crate) struct Packet {
    pub(crate) is_ipv4: bool,
    pub(crate) protocol: u8,
    pub(crate) payload_bytes: usize,
}

impl Packet {
    pub(crate) fn transport_start(self) -> usize {
        ETHERNET_BYTES + if self.is_ipv4 { 20 } else { 40 }
    }

    pub(crate) fn checksum_offset(self) -> usize {
        if self.protocol == TCP { 16 } else { 6 }
    }

    pub(crate) fn payload_start(self) -> usize {
        self.transport_start() + if self.protocol == TCP { 20 } else { 8 }
    }

    /// The sum of the frame's pseudo-header with this length.
    pub(crate) fn pseudo_sum(self, frame: &[u8], length: usize) -> u16 {
        let addresses = &frame[if self.is_ipv4 { 26..34 } else { 22..54 }];
        [self.protocol.into(), length as u16]
            .into_iter()
            .fold(checksum::sum(addresses), checksum::add)
    }

    /// The frame as a network stack passes it to a driver: the checksum is that of the
    /// pseudo-header.
    pub(crate) fn frame(self) -> Vec<u8> {
        let length = self.payload_start() - self.transport_start() + self.payload_bytes;
        let mut frame = [PEER, MAC.bytes()].concat();
        if self.is_ipv4 {
            frame.extend([8, 0, 0x45, 0]);
            frame.extend((20 + length as u16).to_be_bytes());
            frame.extend([0xff, 0xff, 0x40, 0, 64, self.protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
            let sum = checksum::sum(&frame[ETHERNET_BYTES..]);
            set_field(&mut frame, 24, !sum).unwrap();
        } else {
            frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
            frame.extend((length as u16).to_be_bytes());
            frame.extend([self.protocol, 64]);
            frame.extend(
                [1, 2].map(|host| Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host).octets()).concat(),
            );
        }
        frame.extend([0x30, 0x39, 0, 80]);
        match self.protocol {
            TCP => frame.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x18, 1, 0, 0, 0, 0, 0]),
            _ => frame.extend([(length as u16).to_be_bytes(), [0; 2]].concat()),
        }
        frame.extend((0..self.payload_bytes).map(|index| (index % 251) as u8));
        let sum = self.pseudo_sum(&frame, length);
        set_field(&mut frame, self.transport_start() + self.checksum_offset(), sum).unwrap();
        frame
    }

    /// The header that leaves the checksum to the tap.
    pub(crate) fn header(self) -> Header {
        let checksum = Some((self.transport_start() as u16, self.checksum_offset() as u16));
        Header { checksum, ..Header::default() }
    }

    /// Checks the lengths and checksums of a segment as a receiver does, and returns its payload.
    pub(crate) fn verify(self, frame: &[u8]) -> Vec<u8> {
        let (ip, transport) =
            frame[ETHERNET_BYTES..].split_at(self.transport_start() - ETHERNET_BYTES);
        if self.is_ipv4 {
            let length = (ip.len() + transport.len()) as u16;
            assert_eq!((field(ip, 2), checksum::sum(ip)), (Some(length), 0xffff));
        } else {
            assert_eq!(field(ip, 4), Some(transport.len() as u16));
        }
        if self.protocol == UDP {
            assert_eq!(field(transport, 4), Some(transport.len() as u16));
        }
        let sum = checksum::add(self.pseudo_sum(frame, transport.len()), checksum::sum(transport));
        assert_eq!(sum, 0xffff);
        frame[self.payload_start()..].to_vec()
    }
}

/// The frame of a packet with a header, after the checksum was computed as the kernel does.
pub(crate) fn with_checksum(packet: &[u8]) -> Vec<u8> {
    let mut frame = packet[HEADER_BYTES..].to_vec();
    if let Some((start, offset)) = Header::parse(packet).unwrap().checksum {
        let sum = checksum::sum(&frame[start.into()..]);
        set_field(&mut frame, (start + offset).into(), !sum).unwrap();
    }
    frame
}

/// Two taps on a bridge, in a network namespace that the calling thread enters.
pub(crate) struct BridgedTaps([Tap; 2]);

impl BridgedTaps {
    pub(crate) fn new() -> Self {
        // SAFETY: unshare changes only the calling thread, which is the test's own.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
        let ip = |words: &str| {
            assert!(Command::new("ip").args(words.split(' ')).status().unwrap().success())
        };
        ip("link add br0 up type bridge");
        Self(["guest", "peer"].map(|name| {
            let tap = Tap::from(OwnedFd::from(tap::open_queue(name, false).unwrap()));
            tap.configure(Offloads::default(), HEADER_BYTES).unwrap();
            ip(&format!("link set {name} master br0 up"));
            tap
        }))
    }

    pub(crate) fn link(&self) -> HostLink {
        HostLink::new(Arc::new(self.0[0].clone()), Vec::new())
    }

    /// The guest's next frames, as the kernel delivers them to a peer without offloads.
    pub(crate) fn forwarded(&self, count: usize) -> Vec<Vec<u8>> {
        let (mut frames, mut buffer) = (Vec::new(), vec![0; 70_000]);
        wait_until("the forwarded frames", || {
            if let Ok(length) = self.0[1].read_bytes(&mut buffer) {
                let frame = &buffer[HEADER_BYTES..length];
                frames.extend(frame.starts_with(&PEER).then(|| frame.to_vec()));
            }
            frames.len() == count
        });
        frames
    }
}

/// A UDP packet with the header that requests its segmentation.
pub(crate) fn udp_request(
    is_ipv4: bool,
    payload_bytes: usize,
    segment_bytes: u16,
) -> (Packet, Vec<u8>) {
    let packet = Packet { is_ipv4, protocol: UDP, payload_bytes };
    let segmentation = VIRTIO_NET_HDR_GSO_UDP_L4 as u8;
    let headers_bytes = packet.payload_start() as u16;
    let header = Header { segmentation, headers_bytes, segment_bytes, ..packet.header() };
    (packet, [&header.to_bytes()[..], &packet.frame()].concat())
}

/// Sends in several buffers, the first of which ends within the header.
fn send(link: &HostLink, packet: &[u8]) {
    let (first, rest) = packet.split_at(packet.len().min(1));
    let buffers: Vec<_> = [first].into_iter().chain(rest.chunks(700)).map(iovec).collect();
    // SAFETY: the buffers are parts of `packet`.
    unsafe { link.send(&buffers) };
}

#[test]
fn udp_is_segmented_only_for_a_tap_that_lacks_it() {
    for is_ipv4 in [true, false] {
        let (mut link, network) = SocketLink::pair();
        let (packet, request) = udp_request(is_ipv4, 2500, 1200);
        send(&link, &request);
        assert_eq!(network.take().unwrap(), request);

        link.has_udp_segmentation = false;
        send(&link, &request);
        let frames: Vec<_> = std::iter::from_fn(|| network.take()).collect();
        assert!(frames.iter().all(|frame| Header::parse(frame) == Some(packet.header())));
        let payloads: Vec<_> = frames.iter().map(|it| packet.verify(&with_checksum(it))).collect();
        assert_eq!(
            payloads,
            packet.frame()[packet.payload_start()..].chunks(1200).collect::<Vec<_>>()
        );
        let sent_bytes = link.counters.tx_bytes.load(Ordering::SeqCst);
        assert_eq!(sent_bytes, 2 * packet.frame().len() as u64);
    }
}

#[test]
fn udp_is_segmented_behind_a_vlan_tag_and_a_short_header() {
    let (_, request) = udp_request(true, 300, 200);
    let tag = |packet: &[u8]| {
        let mut header = Header::parse(packet).unwrap();
        header.checksum = header.checksum.map(|(start, offset)| (start + 4, offset));
        let (addresses, rest) = packet[HEADER_BYTES..].split_at(12);
        [&header.to_bytes()[..10], addresses, &[0x81, 0, 0, 5], rest].concat()
    };
    let expected = udp_segmentation::split(&request, HEADER_BYTES).unwrap();
    let expected: Vec<_> = expected.iter().map(|packet| tag(packet)).collect();
    assert_eq!(udp_segmentation::split(&tag(&request), 10), Some(expected));
}

#[test]
fn malformed_udp_requests_are_dropped() {
    let (mut link, network) = SocketLink::pair();
    link.has_udp_segmentation = false;
    let mut truncated = udp_request(true, 100, 10).1;
    truncated.truncate(HEADER_BYTES + 38);
    for request in
        [udp_request(true, 100, 0).1, udp_request(true, SEGMENTS_MAX + 1, 1).1, truncated]
    {
        send(&link, &request);
    }
    assert_eq!((network.take(), link.counters.dropped.load(Ordering::SeqCst)), (None, 3));
}

/// The VMM's datagrams are verified on any kernel, and compared with those of one that can make them.
#[test]
#[ignore = "needs root, for network namespaces"]
fn the_kernel_forwards_the_same_datagrams_whoever_segments() {
    let test = || {
        let taps = BridgedTaps::new();
        let is_supported = tap::has_udp_segmentation(None).unwrap();
        assert_eq!(tap::has_udp_segmentation(Some(taps.0[0].file())).unwrap(), is_supported);
        for is_ipv4 in [true, false] {
            let (packet, request) = udp_request(is_ipv4, 4001, 1000);
            let mut link = taps.link();
            assert_eq!(link.backend.write_bytes(&request).is_ok(), is_supported);
            let by_kernel = is_supported.then(|| taps.forwarded(5));
            link.has_udp_segmentation = false;
            send(&link, &request);
            let by_vmm = taps.forwarded(5);
            assert_eq!(by_vmm.iter().flat_map(|frame| packet.verify(frame)).count(), 4001);
            assert!(by_kernel.is_none_or(|frames| frames == by_vmm));
        }
    };
    std::thread::spawn(test).join().unwrap();
}

#[test]
fn a_tap_must_exist() {
    let error = Tap::open("no-such-tap0", 1).unwrap_err().to_string();
    assert!(error.starts_with("tap: no-such-tap0: no such network interface"), "{error}");
    assert!(Tap::open("", 1).is_err() && Tap::open("../lo", 1).is_err());
}

#[test]
fn fuzz_udp_segmentation() {
    let seeds = [true, false].map(|is_ipv4| udp_request(is_ipv4, 100, 30).1);
    drover_fuzz::run("udp_segmentation", seeds, |input| {
        let datagrams = udp_segmentation::split(input, HEADER_BYTES).unwrap_or_default();
        assert!(datagrams.len() <= SEGMENTS_MAX);
        for datagram in datagrams {
            assert!(datagram.len() <= input.len() && !udp_segmentation::is_requested(&datagram));
        }
    });
}
