//! A client of QEMU's guest agent (`qemu-ga`), which runs in the guest. The protocol is JSON: one
//! command a line, one command at a time.
//!
//! The port may hold the rest of an earlier call that ended at its deadline, or that a migration
//! interrupted. So each call begins with the byte 0xff, at which the agent discards an incomplete
//! line, and with the command `guest-sync-delimited` and a random number. The agent's answer to it
//! begins with 0xff too; everything before it belongs to earlier calls and is skipped.
//!
//! The agent is a program of the tenant, and its answers are untrusted: they are bounded in size
//! and time, parsed before they are used, and never logged.

mod mounts;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use std::sync::Arc;

use drover_types::StablePhrase::NoGuestAgent;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use crate::virtio::console::{Connection, Port, PortClosed};
use drover_types::FieldError;

#[cfg(test)]
mod tests;

/// Maximum size of a command.
pub const COMMAND_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a response.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Maximum number of bytes that are skipped in one call until the agent has answered
/// `guest-sync-delimited`.
const STALE_BYTES_MAX: usize = 4 << 20;
/// Shortest timeout of a call.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(1);
/// Longest timeout of a call. Freezing the filesystems of a busy guest may take minutes.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// Maximum number of characters kept from the agent's error message.
const REASON_CHARS_MAX: usize = 300;
/// The byte that precedes `guest-sync-delimited` and its response. It never occurs in UTF-8.
const SENTINEL: u8 = 0xff;

/// Why a call of the guest's agent returned no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    /// The command is malformed.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// Other calls occupied the agent until the deadline.
    #[error("the guest agent was busy with other calls for {waited:?}")]
    Busy {
        /// The call's timeout.
        waited: Duration,
    },
    /// The guest agent did not respond.
    #[error("{NoGuestAgent} in the guest answered within {waited:?}")]
    NoAnswer {
        /// The call's timeout.
        waited: Duration,
    },
    /// No program in the guest has the port open.
    #[error("the guest agent is not running: install and start qemu-guest-agent in the guest")]
    Closed,
    /// The response is too large.
    #[error("the guest agent answered with more than {limit} bytes")]
    TooLarge {
        /// The limit.
        limit: usize,
    },
    /// The response violates the protocol.
    #[error("the guest agent sent an invalid response: {reason}")]
    Malformed {
        /// A description of the problem.
        reason: String,
    },
    /// The agent returned an error.
    #[error("the guest agent returned an error: {class}: {description}")]
    Refused {
        /// The agent's class of error.
        class: String,
        /// The agent's message.
        description: String,
    },
}

impl From<PortClosed> for AgentError {
    fn from(_: PortClosed) -> Self {
        Self::Closed
    }
}

/// The client of one guest's agent.
#[derive(Debug)]
pub struct GuestAgent {
    port: Arc<Port>,
    /// Held during a call, as the agent serves one at a time.
    call: Mutex<()>,
}

impl GuestAgent {
    /// A client for the agent on this port.
    pub fn new(port: Arc<Port>) -> Self {
        Self { port, call: Mutex::default() }
    }

    /// Sends a command such as `{"execute":"guest-ping"}` and returns its result as JSON. Commands
    /// that have no response (`guest-shutdown`) end with [`AgentError::NoAnswer`].
    ///
    /// # Errors
    /// Fails if there is no result within the timeout. The agent may still have executed the
    /// command.
    pub async fn call(&self, command: &str, timeout: Duration) -> Result<String, AgentError> {
        check(command)?;
        let deadline = Instant::now() + timeout;
        let busy = AgentError::Busy { waited: timeout };
        let _call = timeout_at(deadline, self.call.lock()).await.map_err(|_| busy)?;
        let silent = AgentError::NoAnswer { waited: timeout };
        timeout_at(deadline, self.exchange(command)).await.map_err(|_| silent)?
    }

    /// Sets the wall clock of a guest that was restored from a file. It still has the time of the
    /// save.
    pub async fn set_wall_clock(&self) {
        const TIMEOUT: Duration = Duration::from_secs(30);
        // Ping first: if the agent were busy, the timestamp in the command would become stale.
        let mut set = self.call(r#"{"execute":"guest-ping"}"#, TIMEOUT).await;
        if set.is_ok() {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
            let command = format!(r#"{{"execute":"guest-set-time","arguments":{{"time":{now}}}}}"#);
            set = self.call(&command, TIMEOUT).await;
        }
        match set {
            // Without an RTC to update, the agent reports an error even though it has set the time.
            Ok(_) | Err(AgentError::Refused { .. }) => tracing::info!("set the guest's clock"),
            Err(error) => tracing::warn!(
                %error,
                "cannot set the guest's clock: it stays behind until the guest synchronises it"
            ),
        }
    }

    async fn exchange(&self, command: &str) -> Result<String, AgentError> {
        let mut lines = Lines { connection: self.port.connect()?, unread: Vec::new() };
        lines.synchronize().await?;
        lines.connection.send(command.as_bytes());
        lines.connection.send(b"\n");
        let answer = lines.next().await?;
        parse_response(&answer)
    }
}

/// The agent's output, line by line.
struct Lines<'a> {
    connection: Connection<'a>,
    unread: Vec<u8>,
}

impl Lines<'_> {
    /// Discards responses to earlier calls, so that the next line belongs to the next command.
    async fn synchronize(&mut self) -> Result<(), AgentError> {
        // Use a random ID, because a counter would restart after a migration.
        let id = Uuid::new_v4().as_u128() as u32;
        self.connection.send(&[SENTINEL]);
        let command =
            format!("{{\"execute\":\"guest-sync-delimited\",\"arguments\":{{\"id\":{id}}}}}\n");
        self.connection.send(command.as_bytes());
        let mut stale_bytes = 0;
        loop {
            let sentinel = self.unread.iter().position(|byte| *byte == SENTINEL);
            let Some(sentinel) = sentinel else {
                stale_bytes += self.unread.len();
                if stale_bytes > STALE_BYTES_MAX {
                    return Err(AgentError::TooLarge { limit: STALE_BYTES_MAX });
                }
                self.unread = self.connection.receive().await?;
                continue;
            };
            stale_bytes += sentinel + 1;
            self.unread.drain(..=sentinel);
            let answer = self.next().await?;
            stale_bytes += answer.len();
            // A different ID belongs to an earlier call that timed out.
            if parse_response(&answer).is_ok_and(|echo| echo == id.to_string()) {
                return Ok(());
            }
        }
    }

    /// The next line that is not empty, without its newline.
    async fn next(&mut self) -> Result<Vec<u8>, AgentError> {
        let mut searched = 0;
        loop {
            let end = self.unread[searched..].iter().position(|byte| *byte == b'\n');
            if let Some(end) = end {
                let rest = self.unread.split_off(searched + end + 1);
                let mut line = std::mem::replace(&mut self.unread, rest);
                line.pop();
                searched = 0;
                if !line.trim_ascii().is_empty() {
                    return Ok(line);
                }
                continue;
            }
            searched = self.unread.len();
            if searched > ANSWER_BYTES_MAX {
                return Err(AgentError::TooLarge { limit: ANSWER_BYTES_MAX });
            }
            let more = self.connection.receive().await?;
            self.unread.extend(more);
        }
    }
}

/// Checks that a command is one JSON object with `execute`.
fn check(command: &str) -> Result<(), FieldError> {
    #[derive(Deserialize)]
    struct Command<'a> {
        #[serde(borrow, rename = "execute")]
        _execute: std::borrow::Cow<'a, str>,
    }
    if command.len() > COMMAND_BYTES_MAX {
        let value = format!("{} bytes", command.len());
        return Err(FieldError::new(
            "command",
            value,
            format!("at most {COMMAND_BYTES_MAX} bytes"),
        ));
    }
    match serde_json::from_str::<Command<'_>>(command) {
        // serde accepts a list of the fields' values, too.
        Ok(_) if command.trim_start().starts_with('{') => Ok(()),
        Ok(_) => Err(FieldError::new("command", command, "a JSON object")),
        Err(error) => {
            let accepted = "a JSON object with \"execute\", as in {\"execute\":\"guest-ping\"}";
            Err(FieldError::new("command", error, accepted))
        }
    }
}

/// Extracts the result from a response line.
fn parse_response(line: &[u8]) -> Result<String, AgentError> {
    #[derive(Deserialize)]
    struct Answer<'a> {
        #[serde(borrow, rename = "return")]
        result: Option<&'a RawValue>,
        #[serde(borrow)]
        error: Option<Fault<'a>>,
    }
    #[derive(Deserialize, Default)]
    #[serde(default)]
    struct Fault<'a> {
        #[serde(borrow)]
        class: std::borrow::Cow<'a, str>,
        #[serde(borrow)]
        desc: std::borrow::Cow<'a, str>,
    }
    let malformed = |reason: &str| AgentError::Malformed { reason: printable(reason) };
    let answer: Answer<'_> =
        serde_json::from_slice(line).map_err(|error| malformed(&error.to_string()))?;
    match answer {
        Answer { error: Some(fault), .. } => Err(AgentError::Refused {
            class: printable(&fault.class),
            description: printable(&fault.desc),
        }),
        Answer { result: Some(result), .. } => Ok(result.get().to_owned()),
        Answer { .. } => Err(malformed("it has neither \"return\" nor \"error\"")),
    }
}

/// Text from the guest for an error message: shortened, without control characters.
fn printable(text: &str) -> String {
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().take(REASON_CHARS_MAX).map(plain).collect()
}
