//! The destination's state machine. Like the source's, it does no I/O.
//!
//! ```text
//! Idle ─► Listening ◄─► Greeting ─► Joining ─► Receiving ─► Restoring ─► Syncing ─► Ready ─┐
//! ┌──────────────── COMMIT, or the controller decides that the guest runs here ────────────┘
//! └► Locking ─► Resuming ─► Running
//! ```
//!
//! A failure leads to `Failed`, except in two states. In `Greeting` it only rejects the connection.
//! In `Ready` the source may have handed the guest over: the destination then waits for the
//! controller's decision, unless the source itself has aborted the migration.

use super::IllegalTransition;

/// The states of a destination. The guest runs here only in [`Running`](Self::Running).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DestinationState {
    /// The initial state.
    Idle,
    /// Waiting for a connection.
    Listening,
    /// Receiving and validating HELLO on a new connection.
    Greeting,
    /// The source is accepted; waiting for its additional connections.
    Joining,
    /// Receiving blocks and pages.
    Receiving,
    /// The state was received and is being restored.
    Restoring,
    /// The disks are being synced.
    Syncing,
    /// All data is received and durable; waiting for COMMIT or the controller's decision.
    Ready,
    /// Disks that both hosts share are being opened and locked.
    Locking,
    /// The guest is being resumed.
    Resuming,
    /// The guest runs here.
    Running,
    /// The guest did not run here and never will.
    Failed,
}

/// The events of a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationEvent {
    /// The migration starts.
    Start,
    /// A peer has connected.
    Connected,
    /// The connection is from the source, and its machine is compatible.
    Accepted,
    /// All additional connections are established.
    Joined,
    /// The connection is not from the source.
    Rejected,
    /// All data and the state were received.
    StateReceived,
    /// The state is restored.
    Restored,
    /// The disks are durable.
    Synced,
    /// COMMIT was received.
    CommitReceived,
    /// The connection is broken.
    LinkLost,
    /// The source has aborted the migration, which it can do only before the hand-over.
    Aborted,
    /// The controller has decided that the guest runs here.
    TakeOver,
    /// All disks are open and locked.
    DisksLocked,
    /// The guest runs.
    Resumed,
    /// The action has failed for another reason.
    Failed,
}

/// The actions of a destination. Each results in an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationAction {
    /// Wait for a connection.
    Listen,
    /// Receive HELLO and answer it.
    Greet,
    /// Accept the additional connections that WELCOME allowed.
    Join,
    /// Receive blocks and pages until the state arrives.
    Receive,
    /// Restore the state.
    Restore,
    /// Sync the disks.
    SyncDisks,
    /// Send READY; wait for COMMIT, the loss of the connection, or the controller's decision.
    AwaitCommit,
    /// Wait for the controller's decision.
    AwaitController,
    /// Open and lock the disks that both hosts share.
    LockDisks,
    /// Resume the guest, announce its addresses, send RUNNING.
    Resume,
    /// End the migration.
    Finish,
}

/// The state machine of a destination.
#[derive(Debug, Clone)]
pub struct DestinationMachine {
    state: DestinationState,
}

impl Default for DestinationMachine {
    fn default() -> Self {
        Self::new()
    }
}

impl DestinationMachine {
    /// A machine in the initial state.
    pub fn new() -> Self {
        Self { state: DestinationState::Idle }
    }

    /// The current state.
    pub fn state(&self) -> DestinationState {
        self.state
    }

    /// Handles an event and returns the next action.
    ///
    /// # Errors
    /// Fails, leaving the state unchanged, if the event is illegal in the current state.
    pub fn step(
        &mut self,
        event: DestinationEvent,
    ) -> Result<DestinationAction, IllegalTransition> {
        let Some((state, action)) = transition(self.state, event) else {
            return Err(IllegalTransition::new("destination", self.state, event));
        };
        self.state = state;
        Ok(action)
    }
}

/// The table of legal transitions.
fn transition(
    state: DestinationState,
    event: DestinationEvent,
) -> Option<(DestinationState, DestinationAction)> {
    use {DestinationAction as A, DestinationEvent as E, DestinationState as S};
    Some(match (state, event) {
        (S::Idle, E::Start) => (S::Listening, A::Listen),
        (S::Listening, E::Connected) => (S::Greeting, A::Greet),
        // A connection that is not from the source must not end the migration.
        (S::Greeting, E::Rejected | E::LinkLost) => (S::Listening, A::Listen),
        (S::Greeting, E::Accepted) => (S::Joining, A::Join),
        (S::Joining, E::Joined) => (S::Receiving, A::Receive),
        (S::Receiving, E::StateReceived) => (S::Restoring, A::Restore),
        (S::Restoring, E::Restored) => (S::Syncing, A::SyncDisks),
        (S::Syncing, E::Synced) => (S::Ready, A::AwaitCommit),
        (S::Ready, E::CommitReceived | E::TakeOver) => (S::Locking, A::LockDisks),
        (S::Locking, E::DisksLocked) => (S::Resuming, A::Resume),
        // The source may have handed the guest over: only the controller can decide.
        (S::Ready, E::LinkLost | E::Failed) => (S::Ready, A::AwaitController),
        // The source has not handed the guest over, and never will.
        (S::Joining | S::Receiving | S::Restoring | S::Syncing | S::Ready, E::Aborted) => {
            (S::Failed, A::Finish)
        }
        (S::Resuming, E::Resumed) => (S::Running, A::Finish),
        (S::Listening | S::Greeting, E::Failed)
        | (S::Joining | S::Receiving | S::Restoring | S::Syncing, E::Failed | E::LinkLost)
        | (S::Locking | S::Resuming, E::Failed) => (S::Failed, A::Finish),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use DestinationEvent as E;
    use DestinationState as S;

    const STATES: [S; 12] = [
        S::Idle,
        S::Listening,
        S::Greeting,
        S::Joining,
        S::Receiving,
        S::Restoring,
        S::Syncing,
        S::Ready,
        S::Locking,
        S::Resuming,
        S::Running,
        S::Failed,
    ];
    const EVENTS: [E; 15] = [
        E::Start,
        E::Connected,
        E::Accepted,
        E::Joined,
        E::Rejected,
        E::StateReceived,
        E::Restored,
        E::Synced,
        E::CommitReceived,
        E::LinkLost,
        E::Aborted,
        E::TakeOver,
        E::DisksLocked,
        E::Resumed,
        E::Failed,
    ];

    /// I1: the guest is resumed only after READY and then COMMIT or the controller's decision, and
    /// when the disks are locked.
    #[test]
    fn only_commit_or_a_decision_resumes_and_only_when_ready() {
        for state in STATES {
            for event in EVENTS {
                let action = transition(state, event).map(|(_, action)| action);
                let locks = action == Some(DestinationAction::LockDisks);
                let allowed = state == S::Ready && matches!(event, E::CommitReceived | E::TakeOver);
                assert_eq!(locks, allowed, "{state:?} {event:?}");
                let resumes = action == Some(DestinationAction::Resume);
                let locked = state == S::Locking && event == E::DisksLocked;
                assert_eq!(resumes, locked, "{state:?} {event:?}");
            }
        }
    }

    /// READY is sent only when the disks are durable.
    #[test]
    fn ready_is_sent_only_after_disks_are_synced() {
        for (state, event) in STATES.iter().flat_map(|s| EVENTS.map(|event| (*s, event))) {
            let action = transition(state, event).map(|(_, action)| action);
            let ready = action == Some(DestinationAction::AwaitCommit);
            assert_eq!(ready, event == E::Synced && state == S::Syncing, "{state:?} {event:?}");
        }
    }

    /// A failed destination stays failed, as its memory may be incomplete.
    #[test]
    fn a_failed_destination_stays_failed() {
        assert!(EVENTS.iter().all(|event| transition(S::Failed, *event).is_none()));
    }
}
