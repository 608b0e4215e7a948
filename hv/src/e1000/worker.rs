//! The card's lock, and the thread that receives frames and serves its timers.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use drover_vmm_api::lease::POLL_INTERVAL;
use parking_lot::{Mutex, MutexGuard};
use vmm_sys_util::eventfd::EventFd;
use vmm_sys_util::timerfd::TimerFd;

use super::card::Card;
use super::receive::BUFFER_BYTES;
use crate::jail::{ThreadKind, restrict};
use crate::log_limit::limited;

/// Maximum frames that are received before an interrupt.
const TURN_FRAMES_MAX: usize = 64;
/// `poll` ignores this descriptor.
const NO_FILE: RawFd = -1;
const NO_TIMEOUT: libc::c_int = -1;

/// A card and its thread. Dropping it ends the thread.
pub(super) struct Worker {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    /// Held, before `inner`, while the thread works. It releases `inner` to read the tap.
    turn: Mutex<()>,
    inner: Mutex<Inner>,
    wake: EventFd,
}

struct Inner {
    card: Card,
    timer: TimerFd,
    /// The time for which the timer is set.
    armed: Option<Instant>,
    /// The thread waits for frames, or will find out by itself whether it should.
    watches_tap: bool,
    has_ended: bool,
}

impl Worker {
    pub(super) fn spawn(name: String, card: Card) -> io::Result<Self> {
        let timer = TimerFd::new()?;
        let inner = Inner { card, timer, armed: None, watches_tap: false, has_ended: false };
        let wake = EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?;
        let shared = Arc::new(Shared { turn: Mutex::new(()), inner: Mutex::new(inner), wake });
        let there = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            restrict(ThreadKind::Device);
            if let Err(error) = there.run() {
                tracing::error!(%error, "an e1000's worker thread failed: the card has stopped");
            }
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Accesses the card. The thread is woken only if it has new work.
    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Card) -> T) -> T {
        let mut inner = self.shared.inner.lock();
        let result = access(&mut inner.card);
        inner.update_interrupt_and_timer();
        let card = &inner.card;
        let has_work =
            card.has_backlog && !card.is_paused || card.can_receive() && !inner.watches_tap;
        inner.watches_tap |= has_work;
        drop(inner);
        if has_work {
            self.shared.wake();
        }
        result
    }

    /// Like [`with`](Self::with), while the thread does not read the tap. `None` after `wait_max`.
    pub(super) fn between_turns<T>(
        &self,
        wait_max: Duration,
        access: impl FnOnce(&mut Card) -> T,
    ) -> Option<T> {
        self.shared.turn.try_lock_for(wait_max).map(|_turn| self.with(access))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.shared.inner.lock().has_ended = true;
        self.shared.wake();
        // Any panic has already been printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn wake(&self) {
        // Fails only when the counter is full, and then the thread wakes anyway.
        let _ = self.wake.write(1);
    }

    fn run(&self) -> io::Result<()> {
        let (mut buffer, mut has_frames) = (vec![0; BUFFER_BYTES], false);
        loop {
            let turn = self.turn.lock();
            let mut inner = self.inner.lock();
            if inner.has_ended {
                return Ok(());
            }
            let (mut files, mut timeout) = ([self.wake.as_raw_fd(), NO_FILE, NO_FILE], NO_TIMEOUT);
            if !inner.card.is_paused && inner.card.link.lease.is_expired() {
                timeout = POLL_INTERVAL.as_millis() as libc::c_int;
            } else if !inner.card.is_paused {
                if has_frames {
                    receive(&mut inner, &mut buffer);
                }
                inner.card.work(Instant::now());
                inner.update_interrupt_and_timer();
                inner.watches_tap = inner.card.can_receive();
                files[1] = inner.timer.as_raw_fd();
                files[2] = if inner.watches_tap { inner.card.link.backend.fd() } else { NO_FILE };
                timeout = if inner.card.has_backlog { 0 } else { NO_TIMEOUT };
            }
            drop((inner, turn));
            let was_woken;
            [was_woken, _, has_frames] = poll(files, timeout)?;
            if was_woken {
                self.wake.read()?;
            }
        }
    }
}

impl Inner {
    /// Setting the timer also clears its expiry, so it is never read.
    fn update_interrupt_and_timer(&mut self) {
        self.card.update_interrupt();
        let deadline = self.card.deadline();
        if std::mem::replace(&mut self.armed, deadline) == deadline {
            return;
        }
        // A zero duration disarms the timer.
        let left = deadline.map_or(Duration::ZERO, |deadline| {
            deadline.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1))
        });
        if let Err(error) = self.timer.reset(left, None) {
            limited!(error, %error, "cannot set an e1000's timer");
        }
    }
}

/// Passes frames from the tap to the card, while it has buffers.
fn receive(inner: &mut MutexGuard<'_, Inner>, buffer: &mut [u8]) {
    let tap = Arc::clone(&inner.card.link.backend);
    for _ in 0..TURN_FRAMES_MAX {
        if !inner.card.can_receive() {
            return;
        }
        match MutexGuard::unlocked(inner, || tap.read_bytes(buffer)) {
            Ok(length) => inner.card.receive(buffer, length),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                let mac = inner.card.current_mac();
                inner.card.link.stop_reading(&error, mac);
            }
        }
    }
}

/// Waits until one of the descriptors is readable or has an error, and returns which are.
fn poll<const N: usize>(files: [RawFd; N], timeout_ms: libc::c_int) -> io::Result<[bool; N]> {
    let mut files = files.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 });
    // SAFETY: the array has N entries, and lives during the call.
    if unsafe { libc::poll(files.as_mut_ptr(), N as libc::nfds_t, timeout_ms) } < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(files.map(|file| file.revents != 0))
}
