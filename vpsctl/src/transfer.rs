//! Transfer progress on stderr: a bar on a terminal, otherwise a line at the start, one at the end,
//! and occasional updates in between.

use std::{
    io::IsTerminal,
    time::{Duration, Instant},
};

use drover_types::format_size;
use indicatif::ProgressBar;

use crate::progress::{LINE_INTERVAL, TICK, style};

/// Shows one transfer until it is dropped.
pub(crate) struct Transfer {
    title: String,
    /// The status shown once all bytes are read.
    at_end: &'static str,
    began: Instant,
    display: Display,
}

enum Display {
    Bar(ProgressBar),
    /// The time of the last line, and whether the transfer was complete then.
    Lines(Option<(Instant, bool)>),
}

impl Transfer {
    /// A bar when stderr is a terminal.
    pub(crate) fn new(title: String, at_end: &'static str) -> Self {
        let began = Instant::now();
        if !std::io::stderr().is_terminal() {
            return Self { title, at_end, began, display: Display::Lines(None) };
        }
        let bar = ProgressBar::new(100);
        bar.set_style(style("{spinner} {prefix} [{bar:20}] {pos:>3}% {elapsed} {wide_msg}"));
        bar.set_prefix(title.clone());
        bar.enable_steady_tick(TICK);
        Self { title, at_end, began, display: Display::Bar(bar) }
    }

    /// Reports progress in bytes. A total of 0 means unknown.
    pub(crate) fn update(&mut self, done: u64, total: u64) {
        let now = Instant::now();
        if let Some(line) = self.show(done, total, now) {
            eprintln!("{line}");
        }
    }

    /// Updates the display and returns a line if one is due. Always `None` on a terminal.
    fn show(&mut self, done: u64, total: u64, now: Instant) -> Option<String> {
        let text = text(done, total, now.duration_since(self.began), self.at_end);
        let is_complete = total > 0 && done >= total;
        match &mut self.display {
            Display::Bar(bar) => {
                bar.set_position(percent(done, total).unwrap_or_default());
                bar.set_message(text);
                None
            }
            Display::Lines(Some((last, was_complete)))
                if *was_complete == is_complete && now.duration_since(*last) < LINE_INTERVAL =>
            {
                None
            }
            Display::Lines(last) => {
                *last = Some((now, is_complete));
                let percent = percent(done, total).map(|p| format!(" ({p}%)")).unwrap_or_default();
                Some(format!("{}: {text}{percent}", self.title))
            }
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if let Display::Bar(bar) = &self.display {
            bar.finish_and_clear();
        }
    }
}

fn percent(done: u64, total: u64) -> Option<u64> {
    let percent = u128::from(done) * 100 / u128::from((total > 0).then_some(total)?);
    // The actual size can exceed the announced size.
    Some(u64::try_from(percent).unwrap_or(100).min(100))
}

/// Formats progress as `512 MiB of 3 GiB, 100 MiB/s`. Once complete, `at_end` replaces the rate.
fn text(done: u64, total: u64, elapsed: Duration, at_end: &str) -> String {
    let of = if total > 0 { format!(" of {}", format_size(total)) } else { String::new() };
    if total > 0 && done >= total {
        return format!("{}{of} {at_end}", format_size(done));
    }
    let seconds = elapsed.as_secs_f64();
    // The rate is unreliable during the first second.
    let rate = if seconds < 1.0 {
        String::new()
    } else {
        format!(", {}/s", format_size((done as f64 / seconds) as u64))
    };
    format!("{}{of}{rate}", format_size(done))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A log gets the start, the end and rare updates, however often progress is reported.
    #[test]
    fn lines_are_rare_without_a_terminal() {
        let began = Instant::now();
        let display = Display::Lines(None);
        let mut transfer = Transfer {
            title: "import image a".to_owned(),
            at_end: "read, finalizing the image",
            began,
            display,
        };
        let mut show =
            |done, ms| transfer.show(done, 1000 * MIB, began + Duration::from_millis(ms));
        assert_eq!(show(0, 10).unwrap(), "import image a: 0 B of 1000 MiB (0%)");
        assert_eq!(show(100 * MIB, 1000), None);
        assert_eq!(show(400 * MIB, 30_009), None);
        let line = "import image a: 501 MiB of 1000 MiB, 10 MiB/s (50%)";
        assert_eq!(show(501 * MIB, 50_100).unwrap(), line);
        assert_eq!(show(600 * MIB, 60_000), None);
        let line = "import image a: 1000 MiB of 1000 MiB read, finalizing the image (100%)";
        assert_eq!(show(1000 * MIB, 61_000).unwrap(), line);
        assert_eq!(show(1000 * MIB, 62_000), None);
    }

    /// A download's size can be unknown, or larger than announced.
    #[test]
    fn odd_totals_are_shown_as_they_are() {
        assert_eq!(text(3 * MIB, 0, Duration::from_secs(2), "read"), "3 MiB, 1.5 MiB/s");
        assert_eq!(percent(3 * MIB, 0), None);
        assert_eq!(percent(3 * MIB, MIB), Some(100));
        assert_eq!(percent(u64::MAX, 1), Some(100));
    }
}
