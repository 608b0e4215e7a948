//! Prints the steps of a long run, and a line whenever one of them has been silent for a while.

use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

const SILENCE_MAX: Duration = Duration::from_secs(15);

/// Prints each step with the time since its creation.
pub struct Progress {
    begin: Instant,
    /// Passes each step, with its new activity, to the thread that reports silence.
    steps: SyncSender<Option<String>>,
}

impl Progress {
    /// Starts the clock. `activity` names what runs until the first step.
    pub fn start(activity: &str) -> Self {
        let (begin, mut activity) = (Instant::now(), activity.to_owned());
        let (steps, received) = sync_channel::<Option<String>>(1);
        std::thread::spawn(move || {
            loop {
                match received.recv_timeout(SILENCE_MAX) {
                    Ok(next) => activity = next.unwrap_or(activity),
                    Err(RecvTimeoutError::Timeout) => print(begin, &format!("  still {activity}")),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        });
        Self { begin, steps }
    }

    /// Announces an activity, such as "starting three hosts".
    pub fn begin(&self, activity: &str) {
        print(self.begin, activity);
        let _ = self.steps.send(Some(activity.to_owned()));
    }

    /// Prints a result of the current activity.
    pub fn say(&self, text: &str) {
        print(self.begin, text);
        let _ = self.steps.send(None);
    }

    /// The time from the start to this moment, as the steps show it.
    pub fn seconds_at(&self, moment: Instant) -> f64 {
        moment.duration_since(self.begin).as_secs_f64()
    }
}

fn print(begin: Instant, text: &str) {
    let text = text.trim_end().replace('\n', "\n           ");
    println!("[{:6.1} s] {text}", begin.elapsed().as_secs_f64());
}
