//! The time that a VMM's vCPU threads were ready to run but had no core.
//!
//! The source is the run delay in `/proc/PID/task/TID/schedstat`, from which KVM also derives the
//! guest's steal time. It needs `CONFIG_SCHED_INFO`, but not the sysctl `kernel.sched_schedstats`.
//! A CPU cap, CPU credits and a migration's throttle put the thread to sleep, which is no delay.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use drover_proto::v1::{DomainSpec, DomainUsage};

/// The VMM lets each vCPU use this much, whatever the domain's limit.
const VCPU_PERCENT_MIN: u32 = 5;

/// A thread's counters.
#[derive(Clone, Copy, Debug, PartialEq)]
struct SchedStat {
    running: Duration,
    waiting: Duration,
}

impl SchedStat {
    fn read(thread: &Path) -> Option<Self> {
        let text = fs::read_to_string(thread.join("schedstat")).ok()?;
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
        let (running, waiting, slices) = (numbers.next()??, numbers.next()??, numbers.next()??);
        let [running, waiting] = [running, waiting].map(Duration::from_nanos);
        // A kernel that does not keep the counters shows zeros.
        (slices > 0).then_some(Self { running, waiting })
    }
}

/// Whether the kernel measures run delays.
pub(super) fn is_supported(proc: &Path) -> bool {
    SchedStat::read(&proc.join("self")).is_some()
}

/// The limit that the domain's cap or its exhausted credits now set on its vCPUs, in millicores.
pub(crate) fn cpu_limit(spec: &DomainSpec, usage: Option<DomainUsage>) -> Option<u32> {
    let is_exhausted = usage.is_some_and(|usage| usage.cpu_credit_seconds == Some(0));
    let baseline = spec.cpu_credits.filter(|_| is_exhausted).map_or(0, |own| own.baseline_percent);
    let percent = [spec.cpu_cap_percent, baseline].into_iter().filter(|limit| *limit != 0).min()?;
    Some(percent.max(spec.vcpus.saturating_mul(VCPU_PERCENT_MIN)).saturating_mul(10))
}

/// The vCPU threads of one VMM, with their counters at the last sample.
#[derive(Debug, Default)]
pub(super) struct VcpuThreads {
    threads: BTreeMap<u32, SchedStat>,
    /// Two listings in a row have found the same threads; a single one may precede the start of
    /// some. They are then listed again only when one ends, as at a reboot, because a running
    /// machine never gains a vCPU: hot-add starts a new process.
    is_complete: bool,
}

impl VcpuThreads {
    /// The waiting in the time since the last call, in millicores. `None` if no thread existed at
    /// both times. `tasks` is the VMM's `/proc/PID/task`, and `limit` its [`cpu_limit`].
    pub(super) fn sample(
        &mut self,
        tasks: &Path,
        elapsed: Duration,
        limit: Option<u32>,
    ) -> Option<f64> {
        let read = |tid: u32| Some((tid, SchedStat::read(&tasks.join(tid.to_string()))?));
        let known = self.is_complete.then(|| self.threads.keys().copied().map(read).collect());
        let threads: BTreeMap<u32, SchedStat> =
            known.flatten().unwrap_or_else(|| list_vcpus(tasks).filter_map(read).collect());
        self.is_complete = !threads.is_empty() && threads.keys().eq(self.threads.keys());
        let before = std::mem::replace(&mut self.threads, threads);
        let changes = self.threads.iter().filter_map(|(tid, now)| {
            let before = before.get(tid)?;
            let running = now.running.saturating_sub(before.running);
            // The kernel adds a delay only when it ends, so it may have begun before the interval.
            let waiting = now.waiting.saturating_sub(before.waiting);
            Some((running, waiting.min(elapsed.saturating_sub(running))))
        });
        let (running, waiting) = changes.reduce(|sum, one| (sum.0 + one.0, sum.1 + one.1))?;
        let millicores = |time: Duration| 1000.0 * time.div_duration_f64(elapsed);
        // A limited vCPU that waits sleeps less afterwards. It has lost only the part of its limit
        // that it could not use.
        let unused = limit.map_or(f64::MAX, |limit| f64::from(limit) - millicores(running));
        Some(millicores(waiting).min(unused).max(0.0))
    }
}

/// The ids of the threads that the VMM has named `vcpuN`.
fn list_vcpus(tasks: &Path) -> impl Iterator<Item = u32> {
    fs::read_dir(tasks).into_iter().flatten().flatten().filter_map(|thread| {
        let name = fs::read_to_string(thread.path().join("comm")).ok()?;
        name.starts_with("vcpu").then(|| thread.file_name().to_str()?.parse().ok())?
    })
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Instant;

    use drover_proto::v1::CpuCredits;
    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Writes a thread's files, with its times in milliseconds.
    pub(in crate::usage) fn thread(tasks: &Path, id: &str, name: &str, times: [u64; 2]) {
        let (thread, [running, waiting]) = (tasks.join(id), times.map(|ms| ms * 1_000_000));
        fs::create_dir_all(&thread).unwrap();
        fs::write(thread.join("comm"), format!("{name}\n")).unwrap();
        fs::write(thread.join("schedstat"), format!("{running} {waiting} 7\n")).unwrap();
    }

    #[test]
    fn vcpu_threads_are_followed_through_a_start_and_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let (tasks, mut vcpus) = (dir.path(), VcpuThreads::default());
        let mut sample = || vcpus.sample(tasks, SECOND, None);
        thread(tasks, "1", "mover", [0, 0]);
        assert_eq!([sample(), sample()], [None, None]);
        thread(tasks, "2", "vcpu0", [0, 9000]);
        assert_eq!(sample(), None);
        thread(tasks, "1", "mover", [0, 500]);
        thread(tasks, "2", "vcpu0", [0, 9250]);
        thread(tasks, "3", "vcpu1", [0, 9000]);
        assert_eq!(sample(), Some(250.0));
        thread(tasks, "2", "vcpu0", [0, 9500]);
        thread(tasks, "3", "vcpu1", [0, 9500]);
        assert_eq!(sample(), Some(750.0));

        thread(tasks, "4", "vcpu0", [0, 0]);
        assert_eq!(sample(), Some(0.0));
        thread(tasks, "4", "vcpu0", [0, 250]);
        assert_eq!(sample(), Some(0.0), "the threads are not listed while all known ones exist");
        ["2", "3"].iter().for_each(|tid| fs::remove_dir_all(tasks.join(tid)).unwrap());
        assert_eq!(sample(), None);
        thread(tasks, "4", "vcpu0", [0, 375]);
        assert_eq!(sample(), Some(125.0));
    }

    #[test]
    fn waiting_is_bounded_by_the_interval_and_by_the_unused_limit() {
        for (times, limit, expected) in [
            ([250, 5000], None, 750.0),
            ([250, 500], Some(250), 0.0),
            ([500, 500], Some(250), 0.0),
            ([125, 875], Some(250), 125.0),
            ([250, 250], Some(1000), 250.0),
        ] {
            let (dir, mut vcpus) = (tempfile::tempdir().unwrap(), VcpuThreads::default());
            thread(dir.path(), "2", "vcpu0", [0, 0]);
            vcpus.sample(dir.path(), SECOND, limit);
            thread(dir.path(), "2", "vcpu0", times);
            assert_eq!(vcpus.sample(dir.path(), SECOND, limit), Some(expected), "{times:?}");
        }
    }

    #[test]
    fn the_baseline_is_a_limit_only_without_credits() {
        let limit = |vcpus, cpu_cap_percent, cpu_credit_seconds| {
            let cpu_credits = Some(CpuCredits { baseline_percent: 20, budget_seconds: 60 });
            let spec = DomainSpec { vcpus, cpu_cap_percent, cpu_credits, ..Default::default() };
            cpu_limit(&spec, Some(DomainUsage { cpu_credit_seconds, ..Default::default() }))
        };
        assert_eq!([limit(1, 0, Some(9)), limit(1, 50, Some(9))], [None, Some(500)]);
        assert_eq!([limit(1, 50, Some(0)), limit(8, 0, Some(0))], [Some(200), Some(400)]);
    }

    #[test]
    fn missing_or_empty_counters_are_no_measurement() {
        let proc = tempfile::tempdir().unwrap();
        assert!(!is_supported(proc.path()));
        fs::create_dir(proc.path().join("self")).unwrap();
        for (text, expected) in [("0 0 0\n", false), ("1 2\n", false), ("0 26 1\n", true)] {
            fs::write(proc.path().join("self/schedstat"), text).unwrap();
            assert_eq!(is_supported(proc.path()), expected, "{text}");
        }
    }

    /// This process plays the VMM. Other load on the machine only makes busy threads wait longer.
    #[test]
    fn busy_vcpus_on_one_core_wait_and_sleeping_ones_do_not() {
        static VCPUS_SPIN: AtomicBool = AtomicBool::new(true);
        static DEVICES_SPIN: AtomicBool = AtomicBool::new(true);
        let mut core = CpuSet::new();
        core.set(sched_getcpu());
        let (done, deadline) = (parking_lot::RwLock::new(()), Instant::now() + 20 * SECOND);
        let mut vcpus = VcpuThreads::default();
        let mut reaches = |wanted: std::ops::Range<f64>| {
            let mut last = Instant::now();
            while last < deadline {
                std::thread::sleep(SECOND / 5);
                let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
                let wait = vcpus.sample(Path::new("/proc/self/task"), elapsed, None);
                if wait.is_some_and(|wait| wanted.contains(&wait)) {
                    return true;
                }
            }
            false
        };
        let reached = std::thread::scope(|scope| {
            let _keeps_threads_alive = done.write();
            for name in ["vcpu1", "vcpu2", "vcpu3", "net", "disk"] {
                let spins = if name.starts_with("vcpu") { &VCPUS_SPIN } else { &DEVICES_SPIN };
                let (core, done) = (&core, &done);
                let run = move || {
                    sched_setaffinity(None, core).unwrap();
                    while spins.load(Ordering::SeqCst) {
                        std::hint::spin_loop();
                    }
                    drop(done.read());
                };
                std::thread::Builder::new().name(name.into()).spawn_scoped(scope, run).unwrap();
            }
            // Each of the three gets at most a fifth of the core.
            let busy = reaches(2000.0..3001.0);
            VCPUS_SPIN.store(false, Ordering::SeqCst);
            let asleep = reaches(0.0..1.0);
            DEVICES_SPIN.store(false, Ordering::SeqCst);
            (busy, asleep)
        });
        assert_eq!(reached, (true, true));
    }
}
