//! The simulated connections. Messages keep their order within a connection, but not between two.
//! All messages except data use the first connection.

use std::collections::VecDeque;

use drover_hv::migration::wire::TransferTotals;

use super::super::SeededRng;
use super::super::disk::Version;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message {
    Hello,
    Welcome,
    Join,
    Joined,
    Pages,
    Blocks(Vec<(usize, Version)>),
    Round(TransferTotals),
    RoundAck,
    State(TransferTotals),
    Ready,
    Commit,
    Running,
    Abort,
}

impl Message {
    /// The pages and bytes of disks that both sides add to their totals.
    pub(super) fn counts(&self) -> TransferTotals {
        match self {
            Self::Pages => TransferTotals { pages: 1, disk_bytes: 0 },
            Self::Blocks(blocks) => TransferTotals { pages: 0, disk_bytes: blocks.len() as u64 },
            _ => TransferTotals::default(),
        }
    }
}

#[derive(Default)]
struct Connection {
    to_destination: VecDeque<Message>,
    to_source: VecDeque<Message>,
    cut: bool,
}

/// The result of a read: `None` without a message, `Some(None)` at the end of the connection.
pub(super) type Read = Option<Option<Message>>;

pub(super) struct Network {
    connections: Vec<Connection>,
    /// Whether both sides have the connections open.
    pub(super) connected: bool,
    /// Whether the network works.
    pub(super) up: bool,
}

impl Network {
    pub(super) fn new(count: usize) -> Self {
        let connections = (0..count).map(|_| Connection::default()).collect();
        Self { connections, connected: false, up: true }
    }

    pub(super) fn count(&self) -> usize {
        self.connections.len()
    }

    pub(super) fn is_lost(&self, connection: usize) -> bool {
        !self.connected || self.connections[connection].cut
    }

    fn any_lost(&self) -> bool {
        (0..self.count()).any(|connection| self.is_lost(connection))
    }

    /// Sends ABORT on the first connection, if possible, and closes all of them.
    pub(super) fn abort(&mut self, to_destination: bool) {
        if !self.connections[0].cut {
            self.queue(0, to_destination).push_back(Message::Abort);
        }
        self.connected = false;
    }

    fn queue(&mut self, connection: usize, to_destination: bool) -> &mut VecDeque<Message> {
        let connection = &mut self.connections[connection];
        if to_destination { &mut connection.to_destination } else { &mut connection.to_source }
    }

    /// Sends a message. It is lost when the connection is cut, which the sender may not notice:
    /// then this returns true nevertheless.
    pub(super) fn send(
        &mut self,
        connection: usize,
        to_destination: bool,
        message: Message,
        chance: &mut SeededRng,
    ) -> bool {
        if self.is_lost(connection) {
            return self.connections[connection].cut && chance.one_in(2);
        }
        self.queue(connection, to_destination).push_back(message);
        true
    }

    /// The next message of one connection. With `all`, the end of any connection counts as the end
    /// of this one.
    pub(super) fn read(
        &mut self,
        connection: usize,
        to_destination: bool,
        all: bool,
        chance: &mut SeededRng,
    ) -> Read {
        let lost = self.is_lost(connection) || (all && self.any_lost());
        // The end of a connection may be noticed before or after a message that has arrived.
        if lost && all && chance.one_in(2) {
            return Some(None);
        }
        match self.queue(connection, to_destination).pop_front() {
            Some(message) => Some(Some(message)),
            None if lost => Some(None),
            None => None,
        }
    }

    /// The next message to the destination on any connection from the index `from` on.
    pub(super) fn read_any(
        &mut self,
        from: usize,
        chance: &mut SeededRng,
    ) -> Option<Option<(usize, Message)>> {
        let full: Vec<usize> = (from..self.count())
            .filter(|n| !self.connections[*n].to_destination.is_empty())
            .collect();
        let lost = self.any_lost();
        if full.is_empty() || (lost && chance.one_in(2)) {
            return lost.then_some(None);
        }
        let connection = full[chance.below(full.len())];
        let message = self.connections[connection].to_destination.pop_front();
        Some(message.map(|message| (connection, message)))
    }

    /// Cuts one connection or all. Messages in transit arrive or are lost.
    pub(super) fn cut(&mut self, one: Option<usize>, chance: &mut SeededRng) {
        self.up &= one.is_some();
        let all = 0..self.connections.len();
        for connection in all.filter(|connection| one.is_none_or(|one| one == *connection)) {
            let connection = &mut self.connections[connection];
            connection.cut = true;
            for queue in [&mut connection.to_source, &mut connection.to_destination] {
                if chance.one_in(2) {
                    queue.clear();
                }
            }
        }
    }
}
