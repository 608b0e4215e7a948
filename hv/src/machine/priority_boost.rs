//! Raises vCPU priority for one second after a live migration. The guest has to catch up: its
//! memory is not in the page tables yet, the CPU caches are cold, and packets have queued up during
//! the downtime. Nice values have no effect across cgroups, so there the agent raises the cgroup's
//! CPU weight instead.

use std::time::Duration;

use rustix::process::{Pid, getpriority_process, setpriority_process};

/// Gives a thread nine times the CPU time of an ordinary one, when both compete for a CPU.
const NICE: i32 = -10;
/// How long the boost lasts. It is short, so that arriving guests do not starve the others.
const BOOST_TIME: Duration = Duration::from_secs(1);

/// Boosts these threads for [`BOOST_TIME`]. Does nothing without the capability `CAP_SYS_NICE`.
pub(super) fn boost_priority(threads: Vec<Pid>) {
    let mut before = Vec::new();
    for thread in threads {
        if let Ok(nice) = getpriority_process(Some(thread))
            && setpriority_process(Some(thread), nice + NICE).is_ok()
        {
            before.push((thread, nice));
        }
    }
    if before.is_empty() {
        return;
    }
    let give_back = move |before: &[(Pid, i32)]| {
        for (thread, nice) in before {
            // Fails when the thread has ended with its machine.
            let _ = setpriority_process(Some(*thread), *nice);
        }
    };
    let kept = before.clone();
    let ends = std::thread::Builder::new().name("boost".into()).spawn(move || {
        std::thread::sleep(BOOST_TIME);
        give_back(&kept);
    });
    if let Err(error) = ends {
        tracing::warn!(
            %error,
            "cannot start the timer thread: skipping the priority boost after migration"
        );
        give_back(&before);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Instant;

    use rustix::thread::gettid;

    use super::*;

    /// The original priority is restored, with or without `CAP_SYS_NICE`.
    #[test]
    fn the_boost_ends() {
        let (tell, told) = sync_channel(1);
        let (end, ended) = sync_channel::<()>(1);
        let thread = std::thread::spawn(move || {
            tell.send(gettid()).unwrap();
            let _ = ended.recv();
        });
        let tid = told.recv().unwrap();
        let nice = || getpriority_process(Some(tid)).unwrap();
        let before = nice();
        boost_priority(vec![tid]);
        assert!(nice() == before || nice() == before + NICE);
        let deadline = Instant::now() + 20 * BOOST_TIME;
        while nice() != before {
            assert!(Instant::now() < deadline, "the boost does not end");
            std::thread::sleep(Duration::from_millis(20));
        }
        drop(end);
        thread.join().unwrap();
    }
}
