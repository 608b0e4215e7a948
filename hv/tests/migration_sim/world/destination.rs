//! The simulated destination.

use super::network::Message;
use super::{DA, DE, DS, World};

impl World {
    pub(super) fn step_destination(&mut self) -> bool {
        let Some(action) = self.destination.as_ref().and_then(|d| d.action) else {
            if self.destination.as_ref().is_some_and(|d| d.machine.state() == DS::Idle) {
                self.destination_event(DE::Start);
                return true;
            }
            return false;
        };
        match action {
            // The source's step connects. The destination stops listening when the source has
            // ended.
            DA::Listen if self.source_has_ended() => self.destination_event(DE::Failed),
            DA::Listen => return false,
            DA::Greet => match self.network.read(0, true, false, &mut self.chance) {
                Some(Some(Message::Hello)) => {
                    self.reply(0, Message::Welcome);
                    self.destination_event(DE::Accepted);
                }
                Some(Some(_)) => self.destination_event(DE::Rejected),
                Some(None) => self.destination_event(DE::LinkLost),
                None => return false,
            },
            DA::Join => {
                if self.destination.as_ref().is_some_and(|d| d.joined == self.network.count()) {
                    self.destination_event(DE::Joined);
                    return true;
                }
                match self.network.read_any(0, &mut self.chance) {
                    Some(Some((connection @ 1.., Message::Join))) => {
                        if let Some(destination) = &mut self.destination {
                            destination.joined += 1;
                        }
                        self.reply(connection, Message::Joined);
                    }
                    Some(Some((0, Message::Abort))) => self.destination_event(DE::Aborted),
                    Some(Some(other)) => panic!("{other:?} before all connections have joined"),
                    Some(None) => self.destination_event(DE::LinkLost),
                    None => return false,
                }
            }
            DA::Receive => return self.receive(),
            DA::Restore => {
                let failed = self.chance.one_in(self.faults.restore);
                self.destination_event(if failed { DE::Failed } else { DE::Restored });
            }
            DA::SyncDisks => {
                let failed = self.chance.one_in(self.faults.disk);
                if !failed {
                    self.disk.sync_destination();
                }
                self.destination_event(if failed { DE::Failed } else { DE::Synced });
            }
            DA::LockDisks => {
                assert!(
                    !self.disk.shared || !self.disk.open_at_source,
                    "both sides have locked the disk"
                );
                let failed = self.chance.one_in(self.faults.disk * 4);
                self.disk.open_at_destination = !failed;
                self.destination_event(if failed { DE::Failed } else { DE::DisksLocked });
            }
            DA::AwaitCommit => return self.await_commit(),
            DA::AwaitController => return false,
            DA::Resume => {
                self.disk.check_handover();
                if let Some(destination) = &mut self.destination {
                    destination.runs = true;
                }
                self.moved = true;
                self.reply(0, Message::Running);
                self.destination_event(DE::Resumed);
            }
            DA::Finish => return false,
        }
        true
    }

    /// Receives a message from any connection. After a ROUND or STATE on the first connection,
    /// reads only the others until the message's totals are reached.
    fn receive(&mut self) -> bool {
        let Some(destination) = &mut self.destination else { return false };
        let confirmed = match &destination.pending {
            Some(Message::Round(totals) | Message::State(totals)) => {
                destination.received.reaches(*totals).then_some(*totals)
            }
            _ => None,
        };
        if let Some(totals) = confirmed {
            if destination.pending.take() == Some(Message::State(totals)) {
                assert_eq!(
                    destination.received, totals,
                    "the totals of STATE differ from the received data"
                );
                self.destination_event(DE::StateReceived);
            } else {
                self.disk.sync_destination();
                self.reply(0, Message::RoundAck);
            }
            return true;
        }
        let from = usize::from(destination.pending.is_some());
        match self.network.read_any(from, &mut self.chance) {
            Some(Some((_, Message::Abort))) => self.destination_event(DE::Aborted),
            Some(Some((0, message @ (Message::Round(_) | Message::State(_))))) => {
                destination.pending = Some(message);
            }
            Some(Some((_, message))) => {
                destination.received.add(message.counts());
                match message {
                    Message::Pages => {}
                    Message::Blocks(blocks) => self.disk.receive(&blocks),
                    other => panic!("{other:?} among pages"),
                }
            }
            Some(None) => self.destination_event(DE::LinkLost),
            None => return false,
        }
        true
    }

    fn await_commit(&mut self) -> bool {
        if let Some(destination) = &mut self.destination
            && !std::mem::replace(&mut destination.ready_sent, true)
        {
            if !self.reply(0, Message::Ready) {
                self.destination_event(DE::LinkLost);
            }
            return true;
        }
        match self.network.read(0, true, false, &mut self.chance) {
            Some(Some(Message::Commit)) => self.destination_event(DE::CommitReceived),
            Some(Some(Message::Abort)) => self.destination_event(DE::Aborted),
            Some(Some(_)) => self.destination_event(DE::Failed),
            Some(None) => self.destination_event(DE::LinkLost),
            None => return false,
        }
        true
    }
}
