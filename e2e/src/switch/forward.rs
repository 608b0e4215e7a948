//! MAC learning and forwarding decisions, without I/O.

use std::collections::HashMap;

use super::{Segment, Traffic};

/// Maximum number of recorded MAC address moves. Later ones are dropped.
const MOVES_MAX: usize = 10_000;

/// Maximum number of learned addresses, which bounds memory use under MAC flooding.
const ADDRESSES_MAX: usize = 1024;
/// The Ethernet header: destination, source and type.
pub(super) const FRAME_BYTES_MIN: usize = 14;

pub(super) type Mac = [u8; 6];

/// The MAC address table.
#[derive(Debug, Default)]
pub(super) struct Table {
    seen: HashMap<(Segment, Mac), usize>,
    /// The index of each address's last move, kept even after the link is disconnected.
    last_move: HashMap<(Segment, Mac), usize>,
    moves: Vec<Move>,
}

/// Records that an address appeared on a new port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) segment: Segment,
    pub(super) mac: Mac,
    pub(super) port: usize,
    pub(super) traffic: Traffic,
}

/// Where one frame goes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// To one port.
    To(usize),
    /// To every other port of the segment.
    Flood,
    /// Dropped, because the destination is on the ingress port or the frame is too short.
    Nowhere,
}

impl Table {
    /// Learns the frame's source and finds its destination.
    pub(super) fn route(&mut self, segment: Segment, from: usize, frame: &[u8]) -> Route {
        if frame.len() < FRAME_BYTES_MIN {
            return Route::Nowhere;
        }
        let (destination, source) = (mac(&frame[..6]), mac(&frame[6..12]));
        let room = self.seen.len() < ADDRESSES_MAX;
        if !is_multicast(source) && (room || self.seen.contains_key(&(segment, source))) {
            self.seen.insert((segment, source), from);
            if !is_announcement(frame) {
                self.record(segment, source, from, frame);
            }
        }
        if is_multicast(destination) {
            return Route::Flood;
        }
        match self.seen.get(&(segment, destination)) {
            Some(port) if *port == from => Route::Nowhere,
            Some(port) => Route::To(*port),
            None => Route::Flood,
        }
    }

    fn record(&mut self, segment: Segment, mac: Mac, port: usize, frame: &[u8]) {
        let last = self.last_move.get(&(segment, mac)).copied();
        let index = match last.filter(|index| self.moves[*index].port == port) {
            Some(index) => index,
            None if self.moves.len() < MOVES_MAX => {
                self.last_move.insert((segment, mac), self.moves.len());
                self.moves.push(Move { segment, mac, port, traffic: Traffic::default() });
                self.moves.len() - 1
            }
            None => return,
        };
        let traffic = &mut self.moves[index].traffic;
        match beacon_ms(frame) {
            Some(time) => traffic.last_beacon_ms = Some(time),
            None => traffic.other_frames += 1,
        }
    }

    /// The history of address moves. An address that flaps between ports is used by two machines.
    pub(super) fn moves(&self) -> &[Move] {
        &self.moves
    }

    /// Removes the addresses learned on a disconnected port.
    pub(super) fn forget(&mut self, port: usize) {
        self.seen.retain(|_, p| *p != port);
    }
}

fn mac(bytes: &[u8]) -> Mac {
    let mut mac = [0; 6];
    mac.copy_from_slice(bytes);
    mac
}

/// The guest's time in a beacon of the lab's guest, which is a UDP datagram over IPv4.
fn beacon_ms(frame: &[u8]) -> Option<u64> {
    std::str::from_utf8(frame.get(42..)?.strip_prefix(b"beacon ")?).ok()?.parse().ok()
}

/// ARP and RARP do not prove where a guest runs: a destination sends them while the source's last
/// frames may still be in flight.
fn is_announcement(frame: &[u8]) -> bool {
    matches!(frame[12..14], [0x08, 0x06] | [0x80, 0x35])
}

fn is_multicast(mac: Mac) -> bool {
    mac[0] & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(to: u8, from: u8) -> Vec<u8> {
        let mut bytes = vec![2, 0, 0, 0, 0, to, 2, 0, 0, 0, 0, from, 8, 0];
        if to == 0xff {
            bytes[..6].fill(0xff);
        }
        bytes
    }

    /// A domain that moves announces itself from its new host: the next frame must go there.
    #[test]
    fn an_address_that_moves_is_followed() {
        let mut table = Table::default();
        assert_eq!(table.route(Segment::Guest, 0, &frame(9, 1)), Route::Flood, "9 is unknown");
        assert_eq!(table.route(Segment::Guest, 1, &frame(1, 9)), Route::To(0));
        assert_eq!(table.route(Segment::Guest, 0, &frame(9, 1)), Route::To(1));
        // 9 announces itself by a broadcast on port 2.
        assert_eq!(table.route(Segment::Guest, 2, &frame(0xff, 9)), Route::Flood);
        assert_eq!(table.route(Segment::Guest, 0, &frame(9, 1)), Route::To(2));
        let ports = |mac: u8| -> Vec<usize> {
            table.moves().iter().filter(|m| m.mac[5] == mac).map(|m| m.port).collect()
        };
        assert_eq!((ports(1), ports(9)), (vec![0], vec![1, 2]));
    }

    /// An announcement updates forwarding, but only other traffic is recorded as a move.
    #[test]
    fn an_announcement_is_not_recorded_as_a_move() {
        let mut table = Table::default();
        let mut announcement = frame(0xff, 9);
        announcement[12..14].copy_from_slice(&[0x80, 0x35]);
        table.route(Segment::Guest, 1, &frame(1, 9));
        table.route(Segment::Guest, 2, &announcement);
        assert_eq!(table.route(Segment::Guest, 0, &frame(9, 1)), Route::To(2));
        table.route(Segment::Guest, 1, &frame(1, 9));
        let ports = |table: &Table| -> Vec<usize> {
            table.moves().iter().filter(|m| m.mac[5] == 9).map(|m| m.port).collect()
        };
        assert_eq!(ports(&table), [1]);
        table.route(Segment::Guest, 2, &announcement);
        table.route(Segment::Guest, 2, &frame(1, 9));
        assert_eq!(ports(&table), [1, 2]);
    }

    #[test]
    fn each_move_has_its_last_beacon_and_counts_other_frames() {
        let beacon = |ms: u64| [frame(0xff, 9), vec![0; 28], format!("beacon {ms:012}").into()];
        let mut table = Table::default();
        for (port, frame) in [
            (1, beacon(200).concat()),
            (1, frame(1, 9)),
            (1, beacon(400).concat()),
            (2, frame(1, 9)),
            (1, beacon(600).concat()),
        ] {
            table.route(Segment::Guest, port, &frame);
        }
        let traffic = table.moves().iter().map(|m| m.traffic);
        let found: Vec<_> = traffic.map(|t| (t.last_beacon_ms, t.other_frames)).collect();
        assert_eq!(found, [(Some(400), 1), (None, 1), (Some(600), 0)]);
    }

    /// Reconnecting a link is not recorded as a move.
    #[test]
    fn the_same_port_again_is_no_move() {
        let mut table = Table::default();
        table.route(Segment::Guest, 1, &frame(0xff, 9));
        table.forget(1);
        table.route(Segment::Guest, 1, &frame(0xff, 9));
        assert_eq!(table.moves().len(), 1);
    }

    #[test]
    fn segments_are_isolated() {
        let mut table = Table::default();
        table.route(Segment::Guest, 1, &frame(0xff, 9));
        assert_eq!(table.route(Segment::Mgmt, 0, &frame(9, 1)), Route::Flood);
    }

    #[test]
    fn frames_for_the_ingress_port_are_dropped() {
        let mut table = Table::default();
        table.route(Segment::Guest, 1, &frame(0xff, 9));
        assert_eq!(table.route(Segment::Guest, 1, &frame(9, 8)), Route::Nowhere);
        assert_eq!(table.route(Segment::Guest, 1, &[0; 13]), Route::Nowhere, "too short");
    }

    /// MAC flooding neither exhausts memory nor disrupts other guests.
    #[test]
    fn the_table_is_bounded() {
        let mut table = Table::default();
        table.route(Segment::Guest, 0, &frame(0xff, 1));
        for n in 0..10_000_u32 {
            let mut bytes = frame(0xff, 0);
            bytes[7..11].copy_from_slice(&n.to_be_bytes());
            table.route(Segment::Guest, 1, &bytes);
        }
        assert_eq!(table.seen.len(), ADDRESSES_MAX);
        assert_eq!(table.route(Segment::Guest, 2, &frame(1, 2)), Route::To(0));
        table.forget(1);
        assert_eq!(table.seen.len(), 1, "only 1 on port 0 is left: 2 came when it was full");
    }
}
