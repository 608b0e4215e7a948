//! The state machine of a source. It does no I/O, so that a simulator can crash it between any two
//! steps.
//!
//! ```text
//! Idle ─► Connecting ─► Greeting ─► Joining ─► CopyingDisks ─► Copying ─┐     the guest runs
//! ┌─────────────────────────────────────────────────────────────────────┘
//! └► Stopping ─► Sending ─► AwaitingReady ─► HandingOver ─┐                  the guest is paused
//! ════════════════════════════════════════════════════════╪═══════ handover.json is on disk ═══
//! ┌───────────────────────────────────────────────────────┘
//! └► Releasing ─► Committing ─► Succeeded
//! ```
//!
//! A failure before the hand-over leads to `Failed`, by way of `Resuming` if the guest may be
//! paused. A failure after it leads to `HandedOver`. From there only the controller's decision
//! leads on: `Relocking`, `TakingOver`, `Owner`.

use super::IllegalTransition;

/// The states of a source. The guest runs in all states up to [`Copying`](Self::Copying).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SourceState {
    /// The initial state.
    Idle,
    /// The first connection is being made.
    Connecting,
    /// Sending HELLO and waiting for the response.
    Greeting,
    /// Opening the additional connections.
    Joining,
    /// Copying the disks.
    CopyingDisks,
    /// Copying memory and newly dirtied blocks.
    Copying,
    /// The guest is being paused, and its state saved.
    Stopping,
    /// Sending the remaining data and the state.
    Sending,
    /// The destination restores the state.
    AwaitingReady,
    /// `handover.json` is being written.
    HandingOver,
    /// `handover.json` is on disk, and the disks are being closed.
    Releasing,
    /// Sending COMMIT and waiting for RUNNING.
    Committing,
    /// The migration has failed before the hand-over, and the guest is being resumed here.
    Resuming,
    /// The destination runs the guest.
    Succeeded,
    /// The guest runs here as if nothing had happened.
    Failed,
    /// The guest was handed over, and the destination has not confirmed that it runs: the
    /// controller decides.
    HandedOver,
    /// The controller has decided that the guest runs here, and its disks are being locked.
    Relocking,
    /// The controller has returned the guest to this VMM, which is resuming it.
    TakingOver,
    /// The guest runs here again by the controller's decision.
    Owner,
}

/// The events of a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceEvent {
    /// The migration starts.
    Start,
    /// The first connection is made.
    Connected,
    /// WELCOME was received.
    Welcomed,
    /// All additional connections are established.
    Joined,
    /// A round has ended, and another is worthwhile.
    RoundDone,
    /// The disks are copied, except for a remainder that is sent along with memory.
    DisksCopied,
    /// A memory round has ended, and the remainder fits in the allowed downtime.
    Converged,
    /// The guest is paused, and its state is saved.
    Stopped,
    /// The last data and the state are sent.
    LastSent,
    /// READY was received.
    ReadyReceived,
    /// `handover.json` is on disk.
    HandoverWritten,
    /// `handover.json` could not be written, and is certainly not on disk.
    HandoverWithdrawn,
    /// Writing `handover.json` failed, but the file may still be on disk.
    HandoverUnclear,
    /// The disks are closed and unlocked.
    DisksReleased,
    /// RUNNING was received.
    RunningReceived,
    /// The action has failed: the connection, the machine, a limit, or a cancellation.
    Failed,
    /// The guest runs again.
    Resumed,
    /// The controller has decided under a greater epoch that the guest runs here.
    TakeOver,
    /// The disks are open and locked again.
    DisksLocked,
}

/// The actions of a source. Each results in an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAction {
    /// Make the first connection.
    Connect,
    /// Send HELLO, and wait for the answer.
    Greet,
    /// Open the additional connections that WELCOME allows.
    Join,
    /// Make one pass over the disks.
    CopyDisks,
    /// Make one pass over memory, and over blocks that were written meanwhile.
    CopyRound,
    /// Pause the guest and save its state.
    Stop,
    /// Send the last blocks, the last pages and the state.
    SendLast,
    /// Wait for READY.
    AwaitReady,
    /// Write `handover.json`.
    WriteHandover,
    /// Close and unlock the disks, so that this VMM cannot write to them any more.
    ReleaseDisks,
    /// Send COMMIT, and wait for RUNNING.
    Commit,
    /// Open and lock the disks.
    LockDisks,
    /// Resume the guest here.
    Resume,
    /// End: the source does nothing more by itself.
    Finish,
}

/// The state machine of a source.
#[derive(Debug, Clone)]
pub struct SourceMachine {
    state: SourceState,
}

impl Default for SourceMachine {
    fn default() -> Self {
        Self::new()
    }
}

impl SourceMachine {
    /// A machine in the initial state.
    pub fn new() -> Self {
        Self { state: SourceState::Idle }
    }

    /// The current state.
    pub fn state(&self) -> SourceState {
        self.state
    }

    /// Handles an event and returns the next action.
    ///
    /// # Errors
    /// Fails, leaving the state unchanged, if the event is illegal in the current state.
    pub fn step(&mut self, event: SourceEvent) -> Result<SourceAction, IllegalTransition> {
        let Some((state, action)) = transition(self.state, event) else {
            return Err(IllegalTransition::new("source", self.state, event));
        };
        self.state = state;
        Ok(action)
    }
}

/// The table of legal transitions.
fn transition(state: SourceState, event: SourceEvent) -> Option<(SourceState, SourceAction)> {
    use {SourceAction as A, SourceEvent as E, SourceState as S};
    Some(match (state, event) {
        (S::Idle, E::Start) => (S::Connecting, A::Connect),
        (S::Connecting, E::Connected) => (S::Greeting, A::Greet),
        (S::Greeting, E::Welcomed) => (S::Joining, A::Join),
        (S::Joining, E::Joined) | (S::CopyingDisks, E::RoundDone) => {
            (S::CopyingDisks, A::CopyDisks)
        }
        (S::CopyingDisks, E::DisksCopied) => (S::Copying, A::CopyRound),
        (S::Copying, E::RoundDone) => (S::Copying, A::CopyRound),
        (S::Copying, E::Converged) => (S::Stopping, A::Stop),
        (S::Stopping, E::Stopped) => (S::Sending, A::SendLast),
        (S::Sending, E::LastSent) => (S::AwaitingReady, A::AwaitReady),
        (S::AwaitingReady, E::ReadyReceived) => (S::HandingOver, A::WriteHandover),

        // The guest was not paused: there is nothing to undo.
        (S::Connecting | S::Greeting | S::Joining | S::CopyingDisks | S::Copying, E::Failed) => {
            (S::Failed, A::Finish)
        }
        // The guest may be paused, and `handover.json` is not on disk: it is resumed here.
        (S::Stopping | S::Sending | S::AwaitingReady | S::HandingOver, E::Failed)
        | (S::HandingOver, E::HandoverWithdrawn) => (S::Resuming, A::Resume),
        (S::Resuming, E::Resumed) => (S::Failed, A::Finish),

        // The hand-over. After it only the controller's decision makes the guest run here.
        (S::HandingOver, E::HandoverWritten) => (S::Releasing, A::ReleaseDisks),
        (S::Releasing, E::DisksReleased) => (S::Committing, A::Commit),
        // No COMMIT while the disks may be locked here, as the destination could not open them.
        (S::HandingOver, E::HandoverUnclear)
        | (S::Releasing | S::Committing | S::Relocking, E::Failed) => (S::HandedOver, A::Finish),
        (S::Committing, E::RunningReceived) => (S::Succeeded, A::Finish),
        // The guest is resumed only after its disks were locked.
        (S::HandedOver, E::TakeOver) => (S::Relocking, A::LockDisks),
        (S::Relocking, E::DisksLocked) => (S::TakingOver, A::Resume),
        (S::TakingOver, E::Resumed) => (S::Owner, A::Finish),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use SourceEvent as E;
    use SourceState as S;

    const STATES: [S; 19] = [
        S::Idle,
        S::Connecting,
        S::Greeting,
        S::Joining,
        S::CopyingDisks,
        S::Copying,
        S::Stopping,
        S::Sending,
        S::AwaitingReady,
        S::HandingOver,
        S::Releasing,
        S::Committing,
        S::Resuming,
        S::Succeeded,
        S::Failed,
        S::HandedOver,
        S::Relocking,
        S::TakingOver,
        S::Owner,
    ];
    const EVENTS: [E; 19] = [
        E::Start,
        E::Connected,
        E::Welcomed,
        E::Joined,
        E::RoundDone,
        E::DisksCopied,
        E::Converged,
        E::Stopped,
        E::LastSent,
        E::ReadyReceived,
        E::HandoverWritten,
        E::HandoverWithdrawn,
        E::HandoverUnclear,
        E::DisksReleased,
        E::RunningReceived,
        E::Failed,
        E::Resumed,
        E::TakeOver,
        E::DisksLocked,
    ];

    /// I1: after the hand-over no sequence of events leads to a resume without the controller's
    /// decision.
    #[test]
    fn nothing_but_a_decision_resumes_after_the_hand_over() {
        let mut reached = vec![S::Releasing, S::HandedOver, S::Succeeded];
        let mut next = 0;
        while let Some(state) = reached.get(next).copied() {
            next += 1;
            for event in EVENTS.into_iter().filter(|event| *event != E::TakeOver) {
                if let Some((to, action)) = transition(state, event) {
                    assert_ne!(action, SourceAction::Resume, "{state:?} {event:?}");
                    if !reached.contains(&to) {
                        reached.push(to);
                    }
                }
            }
        }
    }

    /// I5: any failure before the hand-over leaves the guest running.
    #[test]
    fn every_failure_before_the_hand_over_ends_with_the_guest_running() {
        for state in STATES {
            let stopped = [S::Stopping, S::Sending, S::AwaitingReady, S::HandingOver];
            let running = [S::Connecting, S::Greeting, S::Joining, S::CopyingDisks, S::Copying];
            match transition(state, E::Failed) {
                Some((to, _)) if running.contains(&state) => assert_eq!(to, S::Failed),
                Some((to, action)) if stopped.contains(&state) => {
                    assert_eq!((to, action), (S::Resuming, SourceAction::Resume));
                    assert_eq!(transition(to, E::Resumed).map(|(to, _)| to), Some(S::Failed));
                }
                Some((to, _)) => {
                    assert!([S::Releasing, S::Committing, S::Relocking].contains(&state));
                    assert_eq!(to, S::HandedOver);
                }
                None => assert!(!running.contains(&state) && !stopped.contains(&state)),
            }
        }
    }

    /// COMMIT is sent only when the disks are closed, and a source that takes over has locked them
    /// before.
    #[test]
    fn disks_are_unlocked_before_commit_and_locked_before_take_over() {
        for (state, event) in STATES.iter().flat_map(|s| EVENTS.map(|event| (*s, event))) {
            let Some((to, action)) = transition(state, event) else { continue };
            let released = event == E::DisksReleased;
            assert_eq!(action == SourceAction::Commit, released, "{state:?} {event:?}");
            assert_eq!(to == S::TakingOver, event == E::DisksLocked, "{state:?} {event:?}");
        }
    }

    #[test]
    fn an_illegal_event_changes_nothing() {
        let mut machine = SourceMachine::new();
        assert!(machine.step(E::ReadyReceived).is_err());
        assert_eq!(machine.state(), S::Idle);
    }
}
