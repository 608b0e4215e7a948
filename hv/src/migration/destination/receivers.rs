//! The destination's additional connections. Each gets its own thread before JOIN is received and
//! checked, so a silent connection or a wrong token does not delay the others.

use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use drover_vmm_api::sockets::CONNECT_TIMEOUT;
use parking_lot::Mutex;

use super::super::encryption;
use super::super::link::{Link, protocol_error, wait_for};
use super::super::low_priority::LowPriorityGuard;
use super::super::wire::{self, Join, MessageKind};
use super::super::{IDLE_TIMEOUT, MigrationError};
use super::inbox::{Buffers, Inbox};

const STACK_BYTES: usize = 128 << 10;

/// Checks JOIN messages.
struct JoinCheck {
    migration_id: String,
    token: String,
    /// Whether each connection has joined, by index. Index 0, the HELLO connection, is always set.
    joined: Mutex<Vec<bool>>,
}

impl JoinCheck {
    /// Accepts a connection that belongs to the migration and has an unused index. The error text
    /// is sent to the peer.
    fn accept(&self, payload: &[u8]) -> Result<(), String> {
        let join = Join::decode(payload).map_err(|error| error.to_string())?;
        let known =
            join.migration_id == self.migration_id && wire::same_secret(&join.token, &self.token);
        if !known {
            return Err("this migration is not expected here".into());
        }
        let mut joined = self.joined.lock();
        let last = joined.len() - 1;
        match joined.get_mut(usize::from(join.index)) {
            Some(here) if !*here => {
                *here = true;
                Ok(())
            }
            Some(_) => Err(format!("index: {}; accepted: an unused index", join.index)),
            None => Err(format!("index: {}; accepted: 1 to {last}", join.index)),
        }
    }
}

/// The additional connections and their threads. Dropping it stops the threads.
pub(super) struct Receivers {
    check: Arc<JoinCheck>,
    threads: Vec<(TcpStream, JoinHandle<()>)>,
}

impl Receivers {
    /// Expects this many connections, including the first.
    pub(super) fn new(migration_id: &str, token: &str, connections: u16) -> Self {
        let mut joined = vec![false; usize::from(connections.max(1))];
        joined[0] = true;
        let check = JoinCheck {
            migration_id: migration_id.to_owned(),
            token: token.to_owned(),
            joined: Mutex::new(joined),
        };
        Self { check: Arc::new(check), threads: Vec::new() }
    }

    /// Whether all connections have joined.
    pub(super) fn are_complete(&self) -> bool {
        let joined = self.check.joined.lock();
        joined.iter().all(|joined| *joined)
    }

    /// Whether there are no additional connections.
    pub(super) fn are_none(&self) -> bool {
        self.threads.is_empty()
    }

    /// Adds a connection that was accepted, with a thread for it.
    pub(super) fn add(
        &mut self,
        stream: TcpStream,
        inbox: &Arc<Inbox>,
    ) -> Result<(), MigrationError> {
        let link = Link::new(stream)?;
        let handle = link.handle()?;
        let (check, inbox) = (Arc::clone(&self.check), Arc::clone(inbox));
        let thread = std::thread::Builder::new()
            .name("mover-link".into())
            .stack_size(STACK_BYTES)
            .spawn(move || receive(link, &check, &inbox))
            .map_err(MigrationError::link("starting a thread for a connection"))?;
        self.threads.push((handle, thread));
        Ok(())
    }
}

impl Drop for Receivers {
    fn drop(&mut self) {
        for (socket, thread) in self.threads.drain(..) {
            // Unblocks a thread in network I/O. Fails if the connection is already broken.
            let _ = socket.shutdown(Shutdown::Both);
            if thread.join().is_err() {
                tracing::error!("a migration connection thread panicked");
            }
        }
    }
}

fn receive(mut link: Link, check: &JoinCheck, inbox: &Inbox) {
    // The source joins its connections one by one. After an error, the next step fails too.
    let _ = wait_for(&[link.stream().as_fd()], Some(CONNECT_TIMEOUT));
    let first = encryption::as_destination(&mut link, &check.token)
        .and_then(|()| link.receive_first(MessageKind::Join).map_err(|error| error.to_string()));
    if let Err(why) = first.and_then(|message| check.accept(&message.payload)) {
        tracing::warn!(
            why,
            "rejected an additional connection that is not from the migration's source"
        );
        // Fails when the connection is broken.
        let _ = link.send(MessageKind::Refuse, &wire::encode_reason(&why));
        return link.close();
    }
    // Wake the main migration thread to check whether all connections have joined.
    inbox.failure.wake();
    let Err(error) = receive_all(&mut link, inbox);
    inbox.fail(error);
}

/// Receives data until the connection ends.
fn receive_all(link: &mut Link, inbox: &Inbox) -> Result<!, MigrationError> {
    link.send(MessageKind::Joined, &[])?;
    let mut priority = LowPriorityGuard::begin();
    let mut buffers = Buffers::default();
    loop {
        // No timeout, because the source may use only the other connections. The main migration
        // thread shuts this one down when the migration ends, and keepalive detects a lost source.
        let waited = wait_for(&[link.stream().as_fd()], None);
        waited.map_err(MigrationError::link("receiving"))?;
        let message = link.receive(IDLE_TIMEOUT)?;
        if !inbox.is_first_pass() {
            priority.end();
        }
        priority.end_in_time();
        if message.kind == MessageKind::Abort {
            let why = wire::decode_reason(&message.payload).map_err(protocol_error)?;
            return Err(MigrationError::Aborted(why));
        }
        inbox.receive_data(link, &message, &mut buffers)?;
    }
}
