//! The virtio header of a tap's frames, and the fields of a frame that offloads change.

use drover_vmm_api::checksum;
use virtio_bindings::virtio_net::VIRTIO_NET_HDR_F_NEEDS_CSUM;

/// The header before each frame: `virtio_net_hdr_v1`.
pub(crate) const HEADER_BYTES: usize = 12;
/// Length of an Ethernet header, and so of the shortest frame that a tap accepts.
pub(crate) const ETHERNET_BYTES: usize = 14;
/// Offset of a frame's EtherType, or of its VLAN tag.
pub(crate) const ETHERTYPE: usize = 12;
pub(crate) const VLAN_TAG_BYTES: usize = 4;
/// Longest frame of a tap: 64 KiB with an Ethernet and a VLAN header.
pub(crate) const FRAME_BYTES_MAX: usize = 65536 + ETHERNET_BYTES + VLAN_TAG_BYTES;
pub(crate) const IPV4_BYTES_MIN: usize = 20;
const IPV6_BYTES: usize = 40;

/// Offsets in the IP headers.
const IPV4_LENGTH: usize = 2;
const IPV4_CHECKSUM: usize = 10;
const IPV6_PAYLOAD_LENGTH: usize = 4;

/// The work that a frame still needs (virtio 1.2, 5.1.6). The default is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Header {
    /// The start of the bytes that a missing checksum covers, and its offset from there. The field
    /// holds the sum of the pseudo-header.
    pub(crate) checksum: Option<(u16, u16)>,
    /// `VIRTIO_NET_HDR_GSO_…`.
    pub(crate) segmentation: u8,
    /// The length of the headers that each segment repeats.
    pub(crate) headers_bytes: u16,
    /// The most payload in a segment.
    pub(crate) segment_bytes: u16,
}

impl Header {
    /// Reads the header at the start of `packet`, with or without its buffer count.
    pub(crate) fn parse(packet: &[u8]) -> Option<Self> {
        let bytes: &[u8; 10] = packet.first_chunk()?;
        let word = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let needs_checksum = u32::from(bytes[0]) & VIRTIO_NET_HDR_F_NEEDS_CSUM != 0;
        Some(Self {
            checksum: needs_checksum.then(|| (word(6), word(8))),
            segmentation: bytes[1],
            headers_bytes: word(2),
            segment_bytes: word(4),
        })
    }

    pub(crate) fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let flags = self.checksum.map_or(0, |_| VIRTIO_NET_HDR_F_NEEDS_CSUM as u8);
        let (start, offset) = self.checksum.unwrap_or_default();
        let first = u16::from_le_bytes([flags, self.segmentation]);
        let words = [first, self.headers_bytes, self.segment_bytes, start, offset, 0];
        std::array::from_fn(|at| words[at / 2].to_le_bytes()[at % 2])
    }
}

/// The big-endian field at this offset.
pub(crate) fn field(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(crate) fn set_field(bytes: &mut [u8], at: usize, value: u16) -> Option<()> {
    *bytes.get_mut(at..)?.first_chunk_mut()? = value.to_be_bytes();
    Some(())
}

/// Whether the IP header is one of version 4.
pub(crate) fn is_ipv4(header: &[u8]) -> bool {
    header.first().is_some_and(|byte| byte >> 4 == 4)
}

/// Makes an IP header that of a packet of `packet_bytes`. Fails if it is truncated, or if the packet
/// is too long for it.
pub(crate) fn set_ip_length(header: &mut [u8], packet_bytes: usize) -> Option<()> {
    if !is_ipv4(header) {
        let payload = packet_bytes.checked_sub(IPV6_BYTES)?.try_into().ok()?;
        return set_field(header, IPV6_PAYLOAD_LENGTH, payload);
    }
    let header_bytes = 4 * usize::from(header[0] & 0xf);
    let header = header.get_mut(..header_bytes)?;
    set_field(header, IPV4_LENGTH, packet_bytes.try_into().ok()?)?;
    set_field(header, IPV4_CHECKSUM, 0)?;
    set_field(header, IPV4_CHECKSUM, !checksum::sum(header))
}
