//! UDP segmentation for hosts whose taps lack it, so that a guest has the same hardware on all
//! hosts. The datagrams equal those that Linux's `__udp_gso_segment` makes.

use drover_vmm_api::checksum;
use virtio_bindings::virtio_net::VIRTIO_NET_HDR_GSO_UDP_L4;

use super::frame::{ETHERTYPE, Header, VLAN_TAG_BYTES, field, is_ipv4, set_field, set_ip_length};

/// Linux's limit, `UDP_MAX_SEGMENTS`.
pub(super) const SEGMENTS_MAX: usize = 128;
/// The EtherTypes of 802.1Q and 802.1ad.
const VLAN_TYPES: [u16; 2] = [0x8100, 0x88a8];
const IPV4_ID: usize = 4;
const UDP_BYTES: usize = 8;
const UDP_LENGTH: usize = 4;
const UDP_CHECKSUM: usize = 6;

/// Whether the header at the start of `packet` requests UDP segmentation.
pub(super) fn is_requested(packet: &[u8]) -> bool {
    Header::parse(packet).is_some_and(|it| u32::from(it.segmentation) == VIRTIO_NET_HDR_GSO_UDP_L4)
}

/// Splits a frame after a virtio header of `header_bytes` into datagrams, each with such a header.
/// Their checksums are left to the kernel. `None` if the frame is malformed.
pub(super) fn split(packet: &[u8], header_bytes: usize) -> Option<Vec<Vec<u8>>> {
    let (request, frame) = (Header::parse(packet)?, packet.get(header_bytes..)?);
    let (udp, _) = request.checksum.filter(|(_, offset)| usize::from(*offset) == UDP_CHECKSUM)?;
    let (udp, segment_bytes) = (usize::from(udp), usize::from(request.segment_bytes));
    let mut ethertype = ETHERTYPE;
    while VLAN_TYPES.contains(&field(frame, ethertype)?) {
        ethertype += VLAN_TAG_BYTES;
    }
    let ip = ethertype + 2;
    let (headers, payload) = frame.split_at_checked(udp + UDP_BYTES)?;
    if !(1..=segment_bytes * SEGMENTS_MAX).contains(&payload.len()) {
        return None;
    }
    let (old_sum, old_length) =
        (field(frame, udp + UDP_CHECKSUM)?, field(frame, udp + UDP_LENGTH)?);
    let sum_without_length = checksum::add(old_sum, !old_length);
    let header = Header { checksum: request.checksum, ..Header::default() }.to_bytes();

    let datagram = |(payload, number): (&[u8], u16)| {
        let mut packet = [&header[..header_bytes], headers, payload].concat();
        let frame = &mut packet[header_bytes..];
        let length = u16::try_from(UDP_BYTES + payload.len()).ok()?;
        set_field(frame, udp + UDP_LENGTH, length)?;
        set_field(frame, udp + UDP_CHECKSUM, checksum::add(sum_without_length, length))?;
        let ip_header = frame.get_mut(ip..udp)?;
        if is_ipv4(ip_header) {
            set_field(ip_header, IPV4_ID, field(ip_header, IPV4_ID)?.wrapping_add(number))?;
        }
        set_ip_length(ip_header, udp - ip + usize::from(length))?;
        Some(packet)
    };
    payload.chunks(segment_bytes).zip(0..).map(datagram).collect()
}
