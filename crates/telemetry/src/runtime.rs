//! The settings that the daemons' tokio runtimes share.

use std::time::Duration;

use tokio::runtime::Builder;

/// Tokio wakes its idle blocking threads in turn, so it keeps one for each blocking task that starts
/// within this time. A host with 100 guests starts 20 a second: with the default of 10 s, a daemon
/// would keep the threads of its largest burst, and their memory, for good.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(100);

/// A multi-threaded runtime with I/O and timers, which ends the blocking threads that it no longer needs.
pub fn builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().thread_keep_alive(IDLE_THREAD_LIFETIME);
    builder
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::{Arc, Barrier};
    use std::thread;

    use super::*;

    #[test]
    fn periodic_work_does_not_keep_the_threads_of_a_burst() {
        const BURST: usize = 12;
        const FULL_HOST_INTERVAL: Duration = Duration::from_millis(50);
        builder().build().unwrap().block_on(async {
            let barrier = Arc::new(Barrier::new(BURST));
            let mut burst = tokio::task::JoinSet::new();
            for barrier in vec![barrier; BURST] {
                burst.spawn_blocking(move || (barrier.wait(), thread::current().id()).1);
            }
            let burst = HashSet::<_>::from_iter(burst.join_all().await);
            let mut kept = HashSet::new();
            for round in 0..2 * BURST {
                tokio::time::sleep(FULL_HOST_INTERVAL).await;
                let id = tokio::task::spawn_blocking(|| thread::current().id()).await.unwrap();
                if round >= BURST && burst.contains(&id) {
                    kept.insert(id);
                }
            }
            assert!(kept.len() <= BURST / 3, "{} of {BURST} threads are still in use", kept.len());
        });
    }
}
