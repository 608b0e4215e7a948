//! Sends requests to the test guest over its serial console.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use drover_proto::v1::{ConsoleInput, ConsoleOutput};
use drover_test_guest::protocol::{BOOT_ID, CheckResult, FATAL, ResponseLine};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Streaming;

use crate::commands::{Context, console};
use crate::error::Error;

/// The time for a boot or for one check, long enough for an emulated host.
const TIMEOUT: Duration = Duration::from_secs(180);
const LINES_MAX: usize = 60;
const LINE_BYTES_MAX: usize = 400;
const CLOCK_SAMPLES: usize = 3;

/// The guest's clock compared with this machine's, in seconds.
#[derive(Clone, Copy)]
pub(super) struct ClockOffset {
    pub(super) ahead: f64,
    /// Half of the round trip time.
    pub(super) uncertainty: f64,
}

/// The console of the test guest.
#[derive(Default)]
pub(super) struct GuestConsole {
    streams: Option<(Streaming<ConsoleOutput>, mpsc::Sender<ConsoleInput>)>,
    last_id: u32,
    unread: VecDeque<u8>,
    /// The latest lines, for the report of a failure.
    pub(super) lines: VecDeque<String>,
}

fn closed() -> Error {
    Error::Local("the test guest's console has closed".into())
}

impl GuestConsole {
    /// Connects to the guest on its current node.
    pub(super) async fn attach(&mut self, context: &Context, domain: &str) -> Result<(), Error> {
        self.streams = Some(console::attach(context, domain, true).await?);
        Ok(())
    }

    pub(super) async fn wait_for_boot(&mut self) -> Result<(), Error> {
        self.response(BOOT_ID).await.map(drop)
    }

    /// Connects to a new guest, and reads its output up to a line with this text.
    pub(super) async fn read_from_start(
        &mut self,
        context: &Context,
        domain: &str,
        text: &str,
    ) -> Result<(), Error> {
        self.attach(context, domain).await?;
        let seen = async {
            while !self.line().await?.contains(text) {}
            Ok(())
        };
        let late = |_| Err(Error::Local(format!("it did not print \"{text}\" within {TIMEOUT:?}")));
        timeout(TIMEOUT, seen).await.unwrap_or_else(late)
    }

    pub(super) async fn request(&mut self, text: &str) -> Result<Vec<CheckResult>, Error> {
        self.last_id += 1;
        let data = format!("{} {text}\n", self.last_id).into_bytes().into();
        let (_, input) = self.streams.as_ref().ok_or_else(closed)?;
        input.try_send(ConsoleInput { data, ..ConsoleInput::default() }).map_err(|_| closed())?;
        self.response(self.last_id).await
    }

    /// Returns the sample with the shortest round trip.
    pub(super) async fn clock_offset(&mut self) -> Result<ClockOffset, Error> {
        let mut best = ClockOffset { ahead: 0.0, uncertainty: f64::MAX };
        for _ in 0..CLOCK_SAMPLES {
            let start = Instant::now();
            let sent = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
            let results = self.request("time").await?;
            let uncertainty = start.elapsed().as_secs_f64() / 2.0;
            let Some(Ok(micros)) = results.first().map(|time| time.message.parse::<u64>()) else {
                return Err(Error::Local("the test guest did not report its time".into()));
            };
            if uncertainty < best.uncertainty {
                best = ClockOffset { ahead: micros as f64 / 1e6 - sent - uncertainty, uncertainty };
            }
        }
        Ok(best)
    }

    async fn response(&mut self, id: u32) -> Result<Vec<CheckResult>, Error> {
        let (mut results, mut deadline) = (Vec::new(), Instant::now() + TIMEOUT);
        while results.len() < LINES_MAX {
            let Ok(line) = timeout_at(deadline, self.line()).await else { break };
            let line = line?;
            if line.contains(FATAL) || line.contains("end Kernel panic") {
                return Err(Error::Local(line));
            }
            let Some(line) = ResponseLine::parse(&line).filter(|line| line.id == id) else {
                continue;
            };
            let Some(result) = line.result else { return Ok(results) };
            results.push(result);
            deadline = Instant::now() + TIMEOUT;
        }
        Err(Error::Local(format!("the test guest did not answer within {TIMEOUT:?}")))
    }

    /// Reads a line, and removes its control characters.
    async fn line(&mut self) -> Result<String, Error> {
        let (output, _) = self.streams.as_mut().ok_or_else(closed)?;
        let mut line = Vec::new();
        loop {
            match self.unread.pop_front() {
                None => self.unread.extend(output.message().await?.ok_or_else(closed)?.data),
                Some(b'\n') => break,
                Some(byte) if line.len() < LINE_BYTES_MAX => line.push(byte),
                Some(_) => {}
            }
        }
        let line = String::from_utf8_lossy(&line).replace(char::is_control, "");
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(line.clone());
        Ok(line)
    }
}
