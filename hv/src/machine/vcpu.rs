//! A vCPU: a thread that runs the guest (`Runner`), and the handle by which the machine commands
//! it ([`Vcpu`]).
//!
//! The thread is either in the guest or *parked*, waiting for the next command. It begins parked.
//! To get it out of the guest, the handle sets `immediate_exit` in `kvm_run` and sends a signal.
//!
//! No command is missed, however the two interleave: the handle queues the command before it sets
//! the flag, and the thread clears the flag before it checks for commands. Before the thread parks
//! it calls KVM_RUN once more with the flag set: KVM then completes an I/O instruction whose exit
//! was handled, so that the registers are consistent.
//!
//! While the domain's lease is expired, a thread that should run stays out of the guest, but still
//! takes commands (`vcpu_lease`). It does the same while its last write is
//! [pending](WriteOutcome::Pending). That needs no saved state, because a pause succeeds only when
//! the disks' requests have ended.

use std::cell::Cell;
use std::io;
use std::os::unix::thread::{JoinHandleExt, RawPthread};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use drover_vmm_api::lease::POLL_INTERVAL;
use kvm_bindings::KVM_EXIT_XEN;
use kvm_ioctls::{VcpuExit, VcpuFd};
use parking_lot::Mutex;
use rustix::process::Pid;
use rustix::thread::gettid;
use vmm_sys_util::signal::{SIGRTMIN, register_signal_handler};

use super::clock::StoppedClock;
use super::cpu_cap::CappedVcpu;
use super::hyper_v;
use super::slowdown::{Slowdown, VcpuThrottle};
use super::vcpu_lease::VcpuLease;
use super::vcpu_state::{self, VcpuStateError, VcpuStates};
use super::xen::XenGuest;
use crate::jail::{ThreadKind, restrict};
use crate::loader::LoadedKernel;
use crate::platform::{GuestExit, WriteOutcome, WriteProbe};
use crate::state::StateSection;

/// Saving a vCPU's state needs the most stack, some 10 KiB.
const STACK_BYTES: usize = 128 << 10;
/// Longest wait for a vCPU's thread. KVM_RUN returns within microseconds of the signal, but an
/// overloaded host may schedule the thread late.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Capacity for a [`VcpuCommand::Park`] that timed out, followed by [`VcpuCommand::Run`].
const COMMANDS_MAX: usize = 2;
/// The interval at which a pending write is checked. It may be pending for minutes.
const PENDING_WRITE_INTERVAL: Duration = Duration::from_millis(10);

/// Port I/O and MMIO dispatch, called concurrently from all vCPU threads.
pub trait Bus: Send + Sync {
    /// Handles a read of a port.
    fn read_port(&self, port: u16, data: &mut [u8]);
    /// Handles a port write.
    fn write_port(&self, port: u16, data: &[u8]) -> WriteOutcome;
    /// How long a rate limit delays the vCPU after an access to this port.
    fn port_delay(&self, port: u16) -> Duration;
    /// Handles an MMIO read.
    fn read_memory(&self, address: u64, data: &mut [u8]);
    /// Handles an MMIO write.
    fn write_memory(&self, address: u64, data: &[u8]) -> WriteOutcome;
}

/// Called on a vCPU thread when the guest exits. It must not block.
pub type OnExit = Arc<dyn Fn(GuestExit) + Send + Sync>;

enum VcpuCommand {
    /// Enter the guest.
    Run,
    /// Park, and reply once the vCPU has left guest mode.
    Park(SyncSender<()>),
    Save(Instant, SyncSender<Result<StateSection, VcpuStateError>>),
    Restore(StateSection, Option<StoppedClock>, SyncSender<Result<(), VcpuStateError>>),
    /// Set the registers for a kernel's entry.
    SetEntry(LoadedKernel, SyncSender<Result<(), VcpuStateError>>),
    /// Tell the guest that it was paused.
    NotifyPaused(SyncSender<()>),
    /// End the thread.
    End,
}

/// The machine's handle of a vCPU. Dropping it ends the thread.
pub struct Vcpu {
    index: u32,
    interrupter: Interrupter,
    commands: SyncSender<VcpuCommand>,
    /// The thread's id, once it has started.
    tid: Arc<OnceLock<Pid>>,
    thread: Option<JoinHandle<()>>,
}

impl std::fmt::Debug for Vcpu {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vcpu").field("index", &self.index).finish_non_exhaustive()
    }
}

/// Kicks a vCPU thread out of guest mode.
#[derive(Clone)]
pub(super) struct Interrupter {
    /// `kvm_run.immediate_exit`, while the thread lives.
    immediate_exit: Arc<Mutex<Option<FlagPointer>>>,
    thread: RawPthread,
}

impl Interrupter {
    pub(super) fn interrupt(&self) {
        let flag = self.immediate_exit.lock();
        if let Some(flag) = *flag {
            flag.set(1);
            // SAFETY: the thread is alive, because it removes the flag pointer under this lock
            // before it exits.
            unsafe { libc::pthread_kill(self.thread, kick_signal()) };
        }
    }
}

/// Points into the vCPU's mapped `kvm_run`.
#[derive(Clone, Copy)]
struct FlagPointer(*mut u8);

// SAFETY: the pointer is only accessed atomically, and only until the thread that owns the mapping
// removes it from `Interrupter::immediate_exit`.
unsafe impl Send for FlagPointer {}

impl FlagPointer {
    fn set(self, value: u8) {
        // SAFETY: the byte is inside of the live mapping (see above), and the kernel reads it as
        // a byte, too.
        unsafe { AtomicU8::from_ptr(self.0) }.store(value, Ordering::SeqCst);
    }
}

/// The signal that interrupts KVM_RUN.
fn kick_signal() -> libc::c_int {
    SIGRTMIN()
}

thread_local! {
    /// The flag of the vCPU that this thread runs. It has no destructor and needs no
    /// initialisation, so a signal handler may read it.
    static OWN_FLAG: Cell<Option<FlagPointer>> = const { Cell::new(None) };
}

/// Sets the flag, so that a timer's signal that arrives just before KVM_RUN is not lost.
extern "C" fn handle_kick(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {
    if let Some(flag) = OWN_FLAG.get() {
        flag.set(1);
    }
}

/// Installs the handler for the signal that interrupts KVM_RUN. To be called once.
pub fn install_kick_handler() -> io::Result<()> {
    register_signal_handler(kick_signal(), handle_kick).map_err(io::Error::from)
}

impl Vcpu {
    /// Starts a vCPU's thread, parked.
    ///
    /// # Errors
    /// When the system cannot create a thread.
    pub(super) fn spawn(
        index: u32,
        mut fd: VcpuFd,
        states: VcpuStates,
        bus: Arc<dyn Bus>,
        on_exit: OnExit,
        slowdown: &Slowdown,
        xen: Option<Arc<XenGuest>>,
    ) -> io::Result<Self> {
        let flag = FlagPointer(&raw mut fd.get_kvm_run().immediate_exit);
        let immediate_exit = Arc::new(Mutex::new(Some(flag)));
        let (commands, receiver) = sync_channel(COMMANDS_MAX);
        let tid = Arc::new(OnceLock::new());
        let tid_there = Arc::clone(&tid);
        let runner = Runner {
            index,
            fd,
            flag,
            states,
            bus,
            on_exit,
            xen,
            immediate_exit: Arc::clone(&immediate_exit),
            receiver,
            debt: VcpuThrottle::new(Arc::clone(&slowdown.percent)),
            cap: CappedVcpu::new(slowdown.cap.clone()),
            lease: VcpuLease::new(slowdown.lease.clone()),
            pending_write: None,
        };
        let thread = std::thread::Builder::new()
            .name(format!("vcpu{index}"))
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let _ = tid_there.set(gettid());
                restrict(ThreadKind::Vcpu);
                runner.run();
            })?;
        let interrupter = Interrupter { immediate_exit, thread: thread.as_pthread_t() };
        Ok(Self { index, interrupter, commands, tid, thread: Some(thread) })
    }

    /// The thread's id, once it has started.
    pub(super) fn tid(&self) -> Option<Pid> {
        self.tid.get().copied()
    }

    /// Resumes the vCPU. It must be parked or have a park request pending.
    pub fn run(&self) {
        // Send no signal, which would interrupt the guest immediately. Failure is harmless: either
        // the thread has exited, which the next command reports, or the queue is full and already
        // ends with `Run`.
        let _ = self.commands.try_send(VcpuCommand::Run);
    }

    /// Asks the vCPU to park without blocking, so that several can park in parallel. Wait with
    /// [`PendingReply::wait`].
    pub fn park(&self) -> PendingReply<()> {
        self.send_command(VcpuCommand::Park)
    }

    /// Sets the registers for a kernel's entry. The vCPU must be parked and never have run.
    pub fn set_entry(&self, kernel: LoadedKernel) -> PendingReply<Result<(), VcpuStateError>> {
        self.send_command(|reply| VcpuCommand::SetEntry(kernel, reply))
    }

    /// Saves the state, with the TSC as it was `at` that time. The vCPU must have been parked by
    /// then.
    pub fn save(&self, at: Instant) -> PendingReply<Result<StateSection, VcpuStateError>> {
        self.send_command(|reply| VcpuCommand::Save(at, reply))
    }

    /// Restores a state. The vCPU must be parked.
    pub(super) fn restore(
        &self,
        section: StateSection,
        clock: Option<StoppedClock>,
    ) -> PendingReply<Result<(), VcpuStateError>> {
        self.send_command(|reply| VcpuCommand::Restore(section, clock, reply))
    }

    /// Tells the guest that it was paused (KVM_KVMCLOCK_CTRL), so that its soft lockup watchdog
    /// does not report the pause. The vCPU must be parked.
    pub fn notify_paused(&self) -> PendingReply<()> {
        self.send_command(VcpuCommand::NotifyPaused)
    }

    fn send_command<T>(
        &self,
        command: impl FnOnce(SyncSender<T>) -> VcpuCommand,
    ) -> PendingReply<T> {
        let (reply, receiver) = sync_channel(1);
        // Fails if the thread has exited or the queue is full. That drops the reply sender, so the
        // receiver reports an error.
        if self.commands.try_send(command(reply)).is_ok() {
            self.interrupter.interrupt();
        }
        PendingReply { index: self.index, receiver }
    }

    pub(super) fn interrupter(&self) -> Interrupter {
        self.interrupter.clone()
    }
}

impl Drop for Vcpu {
    fn drop(&mut self) {
        // Fails only when the thread has ended.
        let _ = self.commands.send(VcpuCommand::End);
        self.interrupter.interrupt();
        if let Some(thread) = self.thread.take() {
            // Any panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// The reply to a command that the thread is executing.
#[derive(Debug)]
#[must_use]
pub struct PendingReply<T> {
    index: u32,
    receiver: Receiver<T>,
}

impl<T> PendingReply<T> {
    /// Waits for the reply.
    ///
    /// # Errors
    /// When the thread has ended or does not reply in time.
    pub fn wait(self) -> Result<T, VcpuStateError> {
        self.receiver.recv_timeout(REPLY_TIMEOUT).map_err(|_| VcpuStateError {
            step: format!("waiting for vCPU {}", self.index),
            reason: format!("its thread did not reply within {REPLY_TIMEOUT:?}"),
        })
    }
}

/// Waits until all vCPUs are parked. If one does not reply, calls `run_on` to resume them, so that
/// a guest reported as running is not left stopped.
///
/// # Errors
/// See [`PendingReply::wait`].
pub(super) fn wait_until_parked(
    parking: Vec<PendingReply<()>>,
    run_on: impl FnOnce(),
) -> Result<(), VcpuStateError> {
    let parked = parking.into_iter().try_for_each(PendingReply::wait);
    if parked.is_err() {
        run_on();
    }
    parked
}

/// The state of the vCPU's thread.
struct Runner {
    index: u32,
    fd: VcpuFd,
    flag: FlagPointer,
    states: VcpuStates,
    bus: Arc<dyn Bus>,
    on_exit: OnExit,
    /// Hypervisor state; only for Xen guests.
    xen: Option<Arc<XenGuest>>,
    immediate_exit: Arc<Mutex<Option<FlagPointer>>>,
    receiver: Receiver<VcpuCommand>,
    /// Throttling state, used during a migration.
    debt: VcpuThrottle,
    cap: CappedVcpu,
    lease: VcpuLease,
    /// It outlasts parking, because the vCPU runs again after a pause that has failed.
    pending_write: Option<WriteProbe>,
}

fn answer<T>(reply: &SyncSender<T>, value: T) {
    // Fails when the caller has stopped waiting. The channel has space for one value.
    let _ = reply.try_send(value);
}

/// The result of one KVM_RUN call.
enum RunResult {
    /// The exit was handled, and the guest can be re-entered.
    Continue,
    /// Continue after a delay. A command ends the delay, so that it cannot hold up a migration.
    ContinueAfter(Duration),
    /// Continue when the pending write has ended.
    WritePending,
    /// A signal or `immediate_exit` interrupted the call.
    Interrupted,
    /// The guest has ended.
    GuestEnded(GuestExit),
}

/// Why the thread has left the guest.
enum LeaveReason {
    /// There is a command to execute.
    Command(VcpuCommand),
    /// The guest has ended.
    GuestEnded(GuestExit),
    /// The handle was dropped without [`VcpuCommand::End`], as the machine's thread has panicked.
    HandleDropped,
}

impl Drop for Runner {
    fn drop(&mut self) {
        // A timer may still fire while the flag is being unmapped.
        OWN_FLAG.set(None);
    }
}

impl Runner {
    fn run(mut self) {
        OWN_FLAG.set(Some(self.flag));
        let mut command = None;
        while self.execute_commands(command.take()) {
            match self.run_guest() {
                LeaveReason::Command(next) => command = Some(next),
                LeaveReason::GuestEnded(exit) => (self.on_exit)(exit),
                LeaveReason::HandleDropped => break,
            }
        }
        // Dropping `fd` unmaps the flag, so the handle must stop writing to it.
        *self.immediate_exit.lock() = None;
    }

    /// Executes commands while the vCPU is parked. Returns true for [`VcpuCommand::Run`] and false
    /// for [`VcpuCommand::End`].
    fn execute_commands(&mut self, first: Option<VcpuCommand>) -> bool {
        let mut next = first;
        loop {
            let Some(command) = next.take().or_else(|| self.receiver.recv().ok()) else {
                return false;
            };
            match command {
                VcpuCommand::Run => return true,
                VcpuCommand::End => return false,
                VcpuCommand::Park(reply) => answer(&reply, ()),
                VcpuCommand::SetEntry(kernel, reply) => {
                    answer(&reply, vcpu_state::set_entry(&self.fd, &kernel));
                }
                VcpuCommand::NotifyPaused(reply) => {
                    // Fails harmlessly if the guest does not use kvmclock.
                    let _ = self.fd.kvmclock_ctrl();
                    answer(&reply, ());
                }
                VcpuCommand::Save(at, reply) => {
                    answer(&reply, self.states.save(&self.fd, self.index, at))
                }
                VcpuCommand::Restore(section, clock, reply) => {
                    answer(&reply, self.states.restore(&self.fd, self.index, &section, clock));
                }
            }
        }
    }

    /// Runs the guest until there is a command or the guest ends.
    fn run_guest(&mut self) -> LeaveReason {
        let mut result = RunResult::Interrupted;
        let mut is_held = false;
        loop {
            let mut wait = Duration::ZERO;
            match result {
                RunResult::Interrupted | RunResult::WritePending => {
                    self.flag.set(0);
                    wait = self.debt.due().max(self.cap.due(kick_signal()));
                    // After clearing the flag, which the lease's timer sets.
                    let was_held = is_held;
                    is_held = !self.lease.may_run(kick_signal());
                    self.pending_write.take_if(|has_ended| has_ended());
                    if is_held {
                        wait = POLL_INTERVAL;
                    } else if self.pending_write.is_some() {
                        (is_held, wait) = (true, PENDING_WRITE_INTERVAL);
                    } else if was_held {
                        // As for `NotifyPaused`.
                        let _ = self.fd.kvmclock_ctrl();
                    }
                }
                RunResult::Continue => {}
                RunResult::ContinueAfter(delay) => wait = delay,
                RunResult::GuestEnded(exit) => return LeaveReason::GuestEnded(exit),
            }
            let next = match wait {
                Duration::ZERO => self.receiver.try_recv(),
                _ => self.receiver.recv_timeout(wait).map_err(|error| match error {
                    RecvTimeoutError::Timeout => TryRecvError::Empty,
                    RecvTimeoutError::Disconnected => TryRecvError::Disconnected,
                }),
            };
            match next {
                Ok(command) => {
                    if let Some(exit) = self.complete() {
                        (self.on_exit)(exit);
                    }
                    return LeaveReason::Command(command);
                }
                Err(TryRecvError::Disconnected) => return LeaveReason::HandleDropped,
                Err(TryRecvError::Empty) if is_held => {}
                Err(TryRecvError::Empty) => result = self.enter(),
            }
        }
    }

    /// Makes KVM complete the instruction whose exit was handled last.
    fn complete(&mut self) -> Option<GuestExit> {
        self.flag.set(1);
        loop {
            match self.enter() {
                RunResult::Continue | RunResult::ContinueAfter(_) | RunResult::WritePending => {}
                RunResult::Interrupted => return None,
                RunResult::GuestEnded(exit) => return Some(exit),
            }
        }
    }

    fn enter(&mut self) -> RunResult {
        let index = self.index;
        let failed =
            |what: String| RunResult::GuestEnded(GuestExit::Error(format!("vCPU {index}: {what}")));
        if let Some(xen) = &self.xen {
            xen.catch_up(index);
        }
        match self.fd.run() {
            Ok(VcpuExit::IoIn(port, data)) => {
                self.bus.read_port(port, data);
                return RunResult::ContinueAfter(self.bus.port_delay(port));
            }
            Ok(VcpuExit::IoOut(port, data)) => {
                let outcome = self.bus.write_port(port, data);
                return self.after_write(outcome);
            }
            Ok(VcpuExit::MmioRead(address, data)) => self.bus.read_memory(address, data),
            Ok(VcpuExit::MmioWrite(address, data)) => {
                let outcome = self.bus.write_memory(address, data);
                return self.after_write(outcome);
            }
            Ok(VcpuExit::Hyperv) => hyper_v::answer(self.fd.get_kvm_run()),
            Ok(VcpuExit::Unsupported(KVM_EXIT_XEN)) => {
                let xen = self.xen.as_ref();
                if let Some(exit) = xen.and_then(|xen| xen.answer(index, &mut self.fd)) {
                    return RunResult::GuestEnded(exit);
                }
            }
            Ok(VcpuExit::Intr) => return RunResult::Interrupted,
            Ok(VcpuExit::Shutdown) => {
                return RunResult::GuestEnded(GuestExit::Crash(format!(
                    "triple fault on vCPU {index}"
                )));
            }
            Ok(VcpuExit::FailEntry(reason, cpu)) => {
                return failed(format!("VM entry failed with reason {reason:#x} on CPU {cpu}"));
            }
            Ok(VcpuExit::InternalError) => return failed(self.internal_error()),
            Ok(VcpuExit::MemoryFault { gpa, .. }) => {
                return failed(format!("guest memory fault at {gpa:#x}"));
            }
            Ok(other) => return failed(format!("unexpected exit {other:?}")),
            Err(error) if matches!(error.errno(), libc::EINTR | libc::EAGAIN) => {
                return RunResult::Interrupted;
            }
            Err(error) => return failed(format!("KVM_RUN: {error}")),
        }
        RunResult::Continue
    }

    fn after_write(&mut self, outcome: WriteOutcome) -> RunResult {
        match outcome {
            WriteOutcome::Done => RunResult::Continue,
            WriteOutcome::Delayed(delay) => RunResult::ContinueAfter(delay),
            WriteOutcome::Pending(has_ended) => {
                self.pending_write = Some(has_ended);
                RunResult::WritePending
            }
            WriteOutcome::Exit(exit) => RunResult::GuestEnded(exit),
        }
    }

    fn internal_error(&mut self) -> String {
        let registers = self.fd.get_regs().map(|r| r.rip).unwrap_or_default();
        // SAFETY: the exit's reason says that this field of the union is the valid one.
        let suberror = unsafe { self.fd.get_kvm_run().__bindgen_anon_1.internal.suberror };
        format!("KVM could not emulate the guest at {registers:#x} (internal error {suberror})")
    }
}

#[cfg(test)]
mod tests {
    use drover_vmm_api::lease::{Deadline, RECHECK_INTERVAL};

    use super::*;
    use crate::test_lease;
    use crate::virtio::tests::wait_until;

    #[test]
    fn the_guest_resumes_if_a_vcpu_fails_to_park() {
        let parking = |answers: [bool; 2]| {
            let replies = answers.into_iter().zip(0..).map(|(answers, index)| {
                let (reply, receiver) = sync_channel(1);
                if answers {
                    answer(&reply, ());
                }
                PendingReply { index, receiver }
            });
            let mut runs = false;
            let parked = wait_until_parked(replies.collect(), || runs = true);
            (parked.is_ok(), runs)
        };
        assert_eq!(parking([true, true]), (true, false));
        assert_eq!(parking([true, false]), (false, true));
    }

    /// A busy loop stands for the guest: like KVM_RUN, it ends when the flag is set.
    #[test]
    fn the_flag_is_set_at_the_deadline_even_if_the_lease_was_unlimited() {
        static FLAG: AtomicU8 = AtomicU8::new(0);
        install_kick_handler().unwrap();
        OWN_FLAG.set(Some(FlagPointer(FLAG.as_ptr())));
        let (file, lease) = test_lease::expired();
        let mut vcpu = VcpuLease::new(lease);
        let run_until_held = |vcpu: &mut VcpuLease| loop {
            wait_until("the timer's signal", || FLAG.swap(0, Ordering::SeqCst) == 1);
            if !vcpu.may_run(kick_signal()) {
                return;
            }
        };
        assert!(!vcpu.may_run(kick_signal()));
        for first in [Deadline::now().after(RECHECK_INTERVAL), Deadline::UNLIMITED] {
            file.set_deadline(first);
            assert!(vcpu.may_run(kick_signal()));
            let deadline = first.min(Deadline::now()).after(test_lease::OBSERVATION);
            file.set_deadline(deadline);
            run_until_held(&mut vcpu);
            assert!(deadline.has_passed());
        }
        OWN_FLAG.set(None);
    }
}
