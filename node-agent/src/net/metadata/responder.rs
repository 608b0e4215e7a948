//! Answers one interface's ARP requests and TCP segments for the service's address. Does no I/O.
//!
//! This is as much of TCP (RFC 9293) as one short request over a tap needs: segments are accepted only in
//! order, no options are negotiated, and the server closes after its response. Checksums are not
//! verified, because a guest leaves them to its device.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TcpHeader, TcpSlice, TransportSlice};

use super::documents::{Documents, refusal};
use crate::net::tap_socket::SERVER_MAC;

const PORT: u16 = 80;
/// Further connections get no answer, so their clients try again.
pub(super) const CONNECTIONS_MAX: usize = 32;
pub(super) const CONNECTION_TIME: Duration = Duration::from_secs(10);
/// Also the window, so that a guest with segmentation offload sends no larger segment.
const REQUEST_BYTES_MAX: u16 = 4096;
/// The largest segment with the longest headers.
pub(super) const FRAME_BYTES_MAX: usize = REQUEST_BYTES_MAX as usize + 14 + 60 + 60;
/// The size that every client accepts.
const SEGMENT_BYTES: usize = 536;
/// The EtherType and the start of an ARP packet for IPv4, up to the last byte of its operation.
const ARP: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];

type Frame = Vec<u8>;

#[derive(Debug, Clone)]
pub(super) struct Responder {
    mac: [u8; 6],
    address: Ipv4Addr,
    documents: Arc<Documents>,
    connections: Vec<Connection>,
}

/// The addresses of a segment, which its answer swaps.
#[derive(Debug, Clone, Copy)]
struct Endpoints {
    client: SocketAddrV4,
    server: SocketAddrV4,
    client_mac: [u8; 6],
    /// That of the guest's router, unless the service is on its link.
    server_mac: [u8; 6],
}

#[derive(Debug, Clone)]
struct Connection {
    ends: Endpoints,
    deadline: Instant,
    /// The sequence number after the SYN, in both directions. Nobody else can send on the tap, so it
    /// need not be unpredictable.
    start: u32,
    /// The client's next sequence number.
    expected: u32,
    request: Vec<u8>,
    response: Option<Vec<u8>>,
    /// These count the response's bytes, and one more for its FIN.
    sent: usize,
    acknowledged: usize,
    window: usize,
    has_client_closed: bool,
}

impl Responder {
    pub(super) fn new(mac: [u8; 6], address: Ipv4Addr, documents: Arc<Documents>) -> Self {
        Self { mac, address, documents, connections: Vec::new() }
    }

    pub(super) fn has_connections(&self) -> bool {
        !self.connections.is_empty()
    }

    /// The frames that answer a guest's frame.
    pub(super) fn answer(&mut self, frame: &[u8], now: Instant) -> Vec<Frame> {
        // Other machines behind the interface, such as nested guests, are not this domain.
        if frame.get(6..12) != Some(&self.mac[..]) {
            return Vec::new();
        }
        if let Some(reply) = self.answer_arp(frame) {
            return vec![reply];
        }
        let Ok(packet) = SlicedPacket::from_ethernet(frame) else { return Vec::new() };
        let (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Tcp(tcp)), Some(server_mac)) =
            (packet.net, packet.transport, frame.first_chunk())
        else {
            return Vec::new();
        };
        if ip.header().destination_addr() != self.address {
            return Vec::new();
        }
        let ends = Endpoints {
            client: SocketAddrV4::new(ip.header().source_addr(), tcp.source_port()),
            server: SocketAddrV4::new(self.address, tcp.destination_port()),
            client_mac: self.mac,
            server_mac: *server_mac,
        };
        self.answer_segment(ends, &tcp, now)
    }

    /// Forgets old connections, and sends again what the others have not acknowledged.
    pub(super) fn retransmit(&mut self, now: Instant) -> Vec<Frame> {
        self.connections.retain(|connection| now < connection.deadline);
        let again = |connection: &mut Connection| {
            connection.sent = connection.acknowledged;
            connection.send()
        };
        self.connections.iter_mut().flat_map(again).collect()
    }

    fn answer_arp(&self, frame: &[u8]) -> Option<Frame> {
        let (sender, target) = (frame.get(22..32)?, frame.get(38..42)?);
        let is_request = frame[12..21] == ARP && frame[21] == 1 && target == self.address.octets();
        is_request
            .then(|| [&self.mac, &SERVER_MAC, &ARP[..], &[2], &SERVER_MAC, target, sender].concat())
    }

    fn answer_segment(&mut self, ends: Endpoints, tcp: &TcpSlice<'_>, now: Instant) -> Vec<Frame> {
        let is_own =
            |it: &Connection| (it.ends.client, it.ends.server) == (ends.client, ends.server);
        let start = tcp.sequence_number().wrapping_add(1);
        if tcp.rst() {
            self.connections.retain(|connection| !is_own(connection));
            return Vec::new();
        }
        if tcp.syn() && !tcp.ack() && ends.server.port() == PORT {
            let is_replaced = |it: &Connection| is_own(it) && it.start != start;
            self.connections.retain(|it| now < it.deadline && !is_replaced(it));
            if !self.connections.iter().any(is_own) {
                if self.connections.len() == CONNECTIONS_MAX {
                    return Vec::new();
                }
                self.connections.push(Connection::new(ends, start, now));
            }
            return vec![ends.frame(tcp.sequence_number(), start, &[], |header| header.syn = true)];
        }
        let Some(index) = self.connections.iter().position(is_own) else {
            // Another port, or a connection that has expired or began on another node.
            let sequence = if tcp.ack() { tcp.acknowledgment_number() } else { 0 };
            return vec![ends.frame(sequence, start, &[], |header| header.rst = true)];
        };
        let connection = &mut self.connections[index];
        let frames = connection.receive(tcp, &self.documents);
        if connection.has_ended() {
            self.connections.swap_remove(index);
        }
        frames
    }
}

impl Endpoints {
    fn frame(
        &self,
        sequence: u32,
        expected: u32,
        data: &[u8],
        set: impl Fn(&mut TcpHeader),
    ) -> Frame {
        let (server, client) = (self.server, self.client);
        let mut header = TcpHeader::new(server.port(), client.port(), sequence, REQUEST_BYTES_MAX);
        (header.ack, header.acknowledgment_number) = (true, expected);
        set(&mut header);
        let headers = PacketBuilder::ethernet2(self.server_mac, self.client_mac)
            .ipv4(server.ip().octets(), client.ip().octets(), 64)
            .tcp_header(header);
        let mut frame = Vec::new();
        // Fails only for a payload that is larger than any segment.
        let _ = headers.write(&mut frame, data);
        frame
    }
}

impl Connection {
    fn new(ends: Endpoints, start: u32, now: Instant) -> Self {
        Self {
            ends,
            deadline: now + CONNECTION_TIME,
            start,
            expected: start,
            request: Vec::new(),
            response: None,
            sent: 0,
            acknowledged: 0,
            window: 0,
            has_client_closed: false,
        }
    }

    fn has_ended(&self) -> bool {
        self.has_client_closed
            && self.response.as_ref().is_some_and(|it| self.acknowledged > it.len())
    }

    fn receive(&mut self, tcp: &TcpSlice<'_>, documents: &Documents) -> Vec<Frame> {
        let acknowledged = tcp.acknowledgment_number().wrapping_sub(self.start) as usize;
        if tcp.ack() && (self.acknowledged..=self.sent).contains(&acknowledged) {
            (self.acknowledged, self.window) = (acknowledged, tcp.window_size().into());
        }
        let data = tcp.payload();
        if tcp.sequence_number() == self.expected && !self.has_client_closed {
            self.expected = self.expected.wrapping_add(data.len() as u32 + u32::from(tcp.fin()));
            self.has_client_closed = tcp.fin();
            if self.response.is_none() {
                self.request.extend(data);
                self.response = self.respond(documents);
            }
        }
        let mut frames = self.send();
        if frames.is_empty() && (tcp.fin() || !data.is_empty()) {
            frames.push(self.ends.frame(self.sequence(), self.expected, &[], |_| {}));
        }
        frames
    }

    /// `None` until the request's headers are complete.
    fn respond(&self, documents: &Documents) -> Option<Vec<u8>> {
        let has = |end: &[u8]| self.request.windows(end.len()).any(|bytes| bytes == end);
        if has(b"\n\r\n") || has(b"\n\n") {
            Some(documents.respond(&self.request))
        } else if self.request.len() >= REQUEST_BYTES_MAX.into() {
            Some(refusal("431 Request Header Fields Too Large"))
        } else {
            self.has_client_closed.then(Vec::new)
        }
    }

    fn sequence(&self) -> u32 {
        self.start.wrapping_add(self.sent as u32)
    }

    /// The further segments of the response that the client's window allows. There are few even if
    /// the window is tiny, because each but the last is full.
    fn send(&mut self) -> Vec<Frame> {
        let mut frames = Vec::new();
        while let Some(rest) = self.response.as_ref().and_then(|it| it.get(self.sent..)) {
            let allowed = (self.acknowledged + self.window).saturating_sub(self.sent);
            let data = &rest[..rest.len().min(SEGMENT_BYTES).min(allowed)];
            let is_last = data.len() == rest.len();
            if data.is_empty() && !is_last {
                break;
            }
            let flags = |header: &mut TcpHeader| (header.psh, header.fin) = (is_last, is_last);
            frames.push(self.ends.frame(self.sequence(), self.expected, data, flags));
            self.sent += data.len() + usize::from(is_last);
        }
        frames
    }
}
