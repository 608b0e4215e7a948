//! Keeps the destination from timing out while the source has no data to send.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use super::MigrationError;
use super::link::Link;
use super::wire::{EXTENTS_NONE, MessageKind};

/// Idle time on the first connection after which an empty message is sent. The destination gives
/// up after [`IDLE_TIMEOUT`](super::IDLE_TIMEOUT).
const INTERVAL: Duration = Duration::from_secs(5);
const STACK_BYTES: usize = 64 << 10;

/// Sends an empty message if the connection has been idle for too long.
pub(super) fn send_if_idle(link: &mut Link) -> Result<(), MigrationError> {
    if link.idle_for() < INTERVAL { Ok(()) } else { link.send(MessageKind::Disk, &EXTENTS_NONE) }
}

/// Runs a blocking step whose duration grows with the guest's size, while another thread sends
/// keepalives. They end at `deadline`, so that a hung source does not hold the destination forever.
pub(super) fn during<T>(
    link: &mut Link,
    deadline: Instant,
    step: impl FnOnce() -> Result<T, MigrationError>,
) -> Result<T, MigrationError> {
    std::thread::scope(|scope| {
        let (running, finished) = sync_channel::<()>(0);
        let send = move || -> Result<(), MigrationError> {
            loop {
                let waited = finished.recv_timeout(INTERVAL.saturating_sub(link.idle_for()));
                if waited != Err(RecvTimeoutError::Timeout) || Instant::now() >= deadline {
                    return Ok(());
                }
                send_if_idle(link)?;
            }
        };
        let sender = std::thread::Builder::new()
            .name("keepalive".into())
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, send)
            .map_err(MigrationError::link("starting the keepalive thread"))?;
        let result = step();
        drop(running);
        sender.join().unwrap_or(Err(MigrationError::Internal("the keepalive thread panicked")))?;
        result
    })
}
