//! A cap on log messages that a guest can trigger at will, which would otherwise fill the host's
//! disk (I6).

use std::sync::atomic::{AtomicU32, Ordering};

const MESSAGES_MAX: u32 = 8;

/// `limited!(warn, …)` is `tracing::warn!(…)` for the first [`MESSAGES_MAX`] times that this line
/// runs in a process.
macro_rules! limited {
    ($level:ident, $($message:tt)+) => {{
        static LOGGED: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        if $crate::log_limit::admit(&LOGGED) {
            tracing::$level!($($message)+);
        }
    }};
}
pub(crate) use limited;

/// Counts one more message, unless the cap is reached.
pub(crate) fn admit(logged: &AtomicU32) -> bool {
    let next = |count| (count < MESSAGES_MAX).then_some(count + 1);
    logged.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_repeated_message_is_logged_eight_times() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || {
            (0..100).for_each(|attempt| limited!(warn, attempt, "refused"));
        });
        assert_eq!(std::fs::read_to_string(log.path()).unwrap().lines().count(), 8);
    }
}
