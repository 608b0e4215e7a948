//! QEMU's control protocol: JSON lines on a unix socket.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::process::wait_for;
use crate::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Also limits the time between events, which can be long when migrating on a busy machine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);

/// An open connection.
pub(crate) struct Qmp {
    reader: BufReader<UnixStream>,
    writer: UnixStream,
    /// Events received while waiting for a response.
    events: Vec<Value>,
}

impl Qmp {
    /// Connects once the socket exists and negotiates the protocol. Gives up if `still_runs` fails.
    pub(crate) fn connect(path: &Path, mut still_runs: impl FnMut() -> Result<()>) -> Result<Self> {
        let stream = wait_for("QEMU's control socket", CONNECT_TIMEOUT, || {
            still_runs()?;
            Ok(UnixStream::connect(path).ok())
        })?;
        stream
            .set_read_timeout(Some(crate::speed::scaled(ANSWER_TIMEOUT)))
            .map_err(Error::io("cannot use", path))?;
        let writer = stream.try_clone().map_err(Error::io("cannot use", path))?;
        let mut qmp = Self { reader: BufReader::new(stream), writer, events: Vec::new() };
        qmp.read()?;
        qmp.execute("qmp_capabilities", Value::Null)?;
        Ok(qmp)
    }

    /// Executes a command and returns its result.
    pub(crate) fn execute(&mut self, command: &str, arguments: Value) -> Result<Value> {
        let mut request = json!({ "execute": command });
        if !arguments.is_null() {
            request["arguments"] = arguments;
        }
        writeln!(self.writer, "{request}").map_err(|e| Error::other(format!("{command}: {e}")))?;
        loop {
            let mut answer = self.read()?;
            if let Some(error) = answer.get("error") {
                return Err(Error::other(format!("QEMU refused {command}: {error}")));
            }
            if answer.get("return").is_some() {
                return Ok(answer["return"].take());
            }
            self.events.push(answer);
        }
    }

    /// Waits for a matching event, starting with those buffered since the last wait.
    #[cfg(any(test, feature = "bench"))]
    pub(crate) fn wait_event<T>(
        &mut self,
        timeout: Duration,
        mut wanted: impl FnMut(&Value) -> Result<Option<T>>,
    ) -> Result<T> {
        let start = std::time::Instant::now();
        for event in std::mem::take(&mut self.events) {
            if let Some(found) = wanted(&event)? {
                return Ok(found);
            }
        }
        while start.elapsed() < timeout {
            let event = self.read()?;
            if let Some(found) = wanted(&event)? {
                return Ok(found);
            }
        }
        Err(Error::Timeout { what: "an event of QEMU".to_owned(), seconds: timeout.as_secs() })
    }

    /// Waits until a migration (to or from a file) is over.
    pub(crate) fn wait_migration(&mut self, timeout: Duration) -> Result<()> {
        wait_for("the end of QEMU's migration", timeout, || {
            let state = self.execute("query-migrate", Value::Null)?;
            match state["status"].as_str() {
                Some("completed") => Ok(Some(())),
                Some("failed" | "cancelled") => {
                    Err(Error::other(format!("QEMU's migration failed: {state}")))
                }
                _ => {
                    std::thread::sleep(POLL_INTERVAL);
                    Ok(None)
                }
            }
        })
    }

    fn read(&mut self) -> Result<Value> {
        let mut line = String::new();
        let read =
            self.reader.read_line(&mut line).map_err(|e| Error::other(format!("QMP: {e}")))?;
        if read == 0 {
            return Err(Error::other("QMP: QEMU has ended"));
        }
        serde_json::from_str(&line).map_err(|e| Error::other(format!("QMP: {line:?}: {e}")))
    }
}
