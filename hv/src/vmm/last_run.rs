//! Writes the [files](drover_vmm_api::last_run) from which the agent serves a stopped guest's
//! output.
//!
//! A thread of its own appends to the serial log, so that the log survives a killed VMM and a slow
//! disk never delays the guest. The screen is read only at exit, as polling it would cost CPU time.
//! Nothing is flushed to disk, and a failure is only logged.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use drover_atomic_file::AtomicFile;
use drover_vmm_api::last_run::{LOG_BYTES, LOG_FILE, SCREEN_FILE};
use parking_lot::Mutex;

use crate::console::Console;
use crate::log_limit::limited;
use crate::screen::{self, Display};

/// Output is collected for this long before it is written. A killed VMM loses that much.
const WRITE_DELAY: Duration = Duration::from_secs(1);
const STACK_BYTES: usize = 64 << 10;

/// Records the output of this VMM's guest.
pub(super) struct Recorder {
    directory: PathBuf,
    console: Arc<Console>,
    log: Mutex<Log>,
}

#[derive(Default)]
struct Log {
    /// `None` before the first write and after a failed one.
    file: Option<File>,
    length: usize,
    /// The position in the console's output up to which the file is written.
    position: u64,
}

impl Recorder {
    /// Starts the thread that writes the serial log. The directory must belong to this process.
    pub(super) fn start(directory: &Path, console: &Arc<Console>) -> Arc<Self> {
        let (directory, console) = (directory.to_owned(), Arc::clone(console));
        let recorder = Arc::new(Self { directory, console, log: Mutex::default() });
        let thread = std::thread::Builder::new().name("serial-log".into()).stack_size(STACK_BYTES);
        let writer = Arc::clone(&recorder);
        if let Err(error) = thread.spawn(move || writer.follow_console()) {
            tracing::warn!(%error, "the serial log will be written only at exit");
        }
        recorder
    }

    fn follow_console(&self) {
        let mut position = 0;
        loop {
            self.console.wait_for_output(position);
            std::thread::sleep(WRITE_DELAY);
            position = self.write_log();
        }
    }

    /// Writes the rest of the serial log, and the content of the display.
    pub(super) fn finish(&self, display: Option<Display>) {
        self.write_log();
        // The agent draws a terminal from the log.
        let display = display.filter(|display| !matches!(display, Display::Terminal(_)));
        if let Some(Err(error)) = display.map(|display| self.write_screen(&display)) {
            tracing::warn!(%error, "cannot save the last screen");
        }
    }

    fn write_screen(&self, display: &Display) -> io::Result<()> {
        let Some(image) = screen::screenshot(display)? else { return Ok(()) };
        self.replace(SCREEN_FILE, &image).map(drop)
    }

    /// Writes the new output, and returns the position after it.
    fn write_log(&self) -> u64 {
        let mut log = self.log.lock();
        if let Err(error) = self.extend(&mut log) {
            limited!(warn, %error, "cannot write the serial log");
        }
        log.position
    }

    fn extend(&self, log: &mut Log) -> io::Result<()> {
        let output = self.console.read(log.position, usize::MAX);
        if output.bytes.is_empty() {
            return Ok(());
        }
        let length = log.length + output.bytes.len();
        // The history has a gap after a burst of output, and starts over after a migration.
        let can_append = length <= 2 * LOG_BYTES && self.console.has_history_before(log.position);
        if let Some(mut file) = log.file.take().filter(|_| can_append) {
            (log.length, log.position) = (length, output.next);
            file.write_all(&output.bytes)?;
            log.file = Some(file);
        } else {
            let history = self.console.read(0, LOG_BYTES);
            (log.length, log.position) = (history.bytes.len(), history.next);
            log.file = Some(self.replace(LOG_FILE, &history.bytes)?);
        }
        Ok(())
    }

    /// Replaces a file atomically, and returns it open.
    fn replace(&self, name: &str, content: &[u8]) -> io::Result<File> {
        AtomicFile::new(&self.directory.join(name)).volatile().write_with(|file| {
            file.write_all(content)?;
            file.try_clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use rand::rngs::StdRng;
    use rand::{Rng, RngExt, SeedableRng};

    use std::fs;

    use super::*;

    #[test]
    fn the_log_is_written_while_the_guest_runs() {
        let (directory, console) = (tempfile::tempdir().unwrap(), Arc::default());
        let recorder = Recorder::start(directory.path(), &console);
        console.push(b"booting\n");
        let path = directory.path().join(LOG_FILE);
        let deadline = Instant::now() + Duration::from_secs(60);
        while !path.exists() {
            assert!(Instant::now() < deadline, "no log");
            std::thread::sleep(Duration::from_millis(20));
        }
        console.push(b"panic\n");
        recorder.finish(Some(Display::Terminal(console)));
        assert_eq!(fs::read(path).unwrap(), b"booting\npanic\n");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    /// With bursts that overflow the history, migrations, and writes that fail.
    #[test]
    fn the_log_is_bounded_and_ends_with_the_history() {
        let mut random = StdRng::seed_from_u64(1);
        let directory = tempfile::tempdir().unwrap();
        let console = Arc::new(Console::default());
        let mut recorder = Recorder {
            directory: directory.path().join("missing"),
            console: Arc::clone(&console),
            log: Mutex::default(),
        };
        console.push(b"first");
        assert_eq!(recorder.write_log(), 5, "a failed write is not repeated without new output");
        recorder.directory.pop();
        for round in 0..100 {
            let bytes_max = 1 << random.random_range(1..20);
            let mut output = vec![0; random.random_range(1..bytes_max)];
            random.fill_bytes(&mut output);
            if round % 20 == 19 {
                console.replace(&output)
            } else {
                console.push(&output)
            }
            recorder.write_log();
            let log = fs::read(directory.path().join(LOG_FILE)).unwrap();
            assert!(log.len() <= 2 * LOG_BYTES, "round {round}");
            let shown = &log[log.len().saturating_sub(LOG_BYTES)..];
            assert!(shown == console.tail(LOG_BYTES), "round {round}");
        }
    }
}
