//! Terminal prompts: confirmation of destructive commands, and passwords.

use std::io::{BufRead, IsTerminal, Read, Write};

use drover_types::{GuestPassword, decode_text};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

use crate::{args::Yes, error::Error, wait::interrupts};

/// Allows for UTF-16 with a byte-order mark and a line ending, plus one byte to detect overflow.
const INPUT_BYTES_MAX: u64 = 2 * GuestPassword::BYTES_MAX as u64 + 7;

/// Succeeds with `--yes` or after confirmation. `what` describes the consequence.
///
/// # Errors
/// A usage error without a terminal; otherwise any answer other than yes.
pub(crate) fn confirm(yes: Yes, what: &str) -> Result<(), Error> {
    match yes.yes {
        true => Ok(()),
        false if is_terminal() => ask(what),
        false => Err(Error::Usage(format!("--yes is required without a terminal: {what}"))),
    }
}

/// As [`confirm`], for commands that scripts may run without `--yes`: those get a warning.
pub(crate) fn confirm_or_warn(yes: Yes, what: &str) -> Result<(), Error> {
    if !yes.yes && !is_terminal() {
        eprintln!("warning: {what} (--yes hides this warning)");
        return Ok(());
    }
    confirm(yes, what)
}

/// Whether prompting is possible.
pub(crate) fn is_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks the user to confirm by typing the node's name.
pub(crate) fn confirm_powered_off(name: &str) -> Result<(), Error> {
    if !is_terminal() {
        return Err(Error::Usage(format!(
            "--is-off {name} is required without a terminal, to confirm that the host is \
             powered off; nothing was changed"
        )));
    }
    match line(&format!("Type {name} to confirm that the host is powered off: "))?.trim() == name {
        true => Ok(()),
        false => Err(Error::Local("not confirmed: nothing was changed".to_owned())),
    }
}

fn line(question: &str) -> Result<String, Error> {
    eprint!("{question}");
    let _ = std::io::stderr().flush();
    let mut answer = String::new();
    std::io::stdin()
        .lock()
        .read_line(&mut answer)
        .map_err(|e| Error::Local(format!("cannot read the terminal: {e}")))?;
    Ok(answer)
}

fn ask(what: &str) -> Result<(), Error> {
    let answer = line(&format!("{what}. Continue? [y/N] "))?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::Local("not confirmed: nothing was changed".to_owned())),
    }
}

/// Reads a new password: twice without echo on a terminal, otherwise one line from stdin.
pub(crate) async fn new_password() -> Result<String, Error> {
    if !std::io::stdin().is_terminal() {
        let mut bytes = Vec::new();
        std::io::stdin()
            .lock()
            .take(INPUT_BYTES_MAX)
            .read_to_end(&mut bytes)
            .map_err(|e| Error::Local(format!("stdin: {e}")))?;
        return parse_password(&bytes);
    }
    let mut interrupt = interrupts()?;
    let hidden = EchoGuard::enter()?;
    eprintln!("The password is not shown as you type.");
    let first = read_terminal_line("New password: ", &mut interrupt).await?;
    let again = read_terminal_line("Retype new password: ", &mut interrupt).await?;
    drop(hidden);
    if first != again {
        return Err(Error::Usage("password: the entries do not match; try again".to_owned()));
    }
    parse_password(&first)
}

/// Reads one line from the terminal without echo.
pub(crate) async fn read_secret(prompt: &str) -> Result<Vec<u8>, Error> {
    let mut interrupt = interrupts()?;
    let _hidden = EchoGuard::enter()?;
    read_terminal_line(prompt, &mut interrupt).await
}

/// Reads one line from the terminal on a detached thread, because the read cannot be cancelled.
async fn read_terminal_line(
    prompt: &str,
    interrupt: &mut tokio::signal::unix::Signal,
) -> Result<Vec<u8>, Error> {
    eprint!("{prompt}");
    let _ = std::io::stderr().flush();
    let (sender, line) = oneshot::channel();
    let read = move || {
        let mut bytes = Vec::new();
        let read = std::io::stdin().lock().take(INPUT_BYTES_MAX).read_until(b'\n', &mut bytes);
        let _ = sender.send(read.map(|_| bytes));
    };
    let failed = |e: std::io::Error| Error::Local(format!("cannot read the terminal: {e}"));
    std::thread::Builder::new().name("stdin".to_owned()).spawn(read).map_err(failed)?;
    let line = tokio::select! {
        line = line => line,
        _ = interrupt.recv() => {
            eprintln!();
            return Err(Error::Aborted {
                what: "reading the terminal".to_owned(),
                how: crate::error::AbortCause::Interrupted,
            });
        }
    };
    eprintln!();
    line.map_err(|_| Error::Local("cannot read the terminal".to_owned()))?.map_err(failed)
}

/// Reads one line, in UTF-8 or, with a byte-order mark, in UTF-16. An error never repeats the
/// password.
fn parse_password(bytes: &[u8]) -> Result<String, Error> {
    let refused = |why: &str| Err(Error::Usage(format!("password: {why}")));
    let Some(text) = decode_text(bytes) else {
        return refused("is not valid UTF-8");
    };
    let line = text.strip_suffix('\n').unwrap_or(&text);
    let line = line.strip_suffix('\r').unwrap_or(line);
    if line.contains('\n') {
        return refused("must be a single line");
    }
    match GuestPassword::parse(line) {
        Ok(password) => Ok(password.reveal().to_owned()),
        Err(rejection) => {
            refused(&format!("{}; accepted: {}", rejection.value, rejection.accepted))
        }
    }
}

/// Disables terminal echo until dropped.
struct EchoGuard {
    before: Termios,
}

impl EchoGuard {
    fn enter() -> Result<Self, Error> {
        let failed = |e| Error::Local(format!("cannot disable terminal echo: {e}"));
        let before = tcgetattr(rustix::stdio::stdin()).map_err(failed)?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(rustix::stdio::stdin(), OptionalActions::Flush, &hidden).map_err(failed)?;
        Ok(Self { before })
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Drain, &self.before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A single line is accepted in any common encoding, and errors never include it.
    #[test]
    fn a_password_is_one_line() {
        let utf16: Vec<u8> =
            "\u{feff}größe\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse_password(&utf16).unwrap(), "größe");
        for ok in ["secret", "secret\n", "secret\r\n", "\u{feff}secret\r\n"] {
            assert_eq!(parse_password(ok.as_bytes()).unwrap(), "secret");
        }
        assert_eq!(parse_password(&[b'a'; 1024]).unwrap().len(), 1024);
        for (bad, expected) in [
            (&b""[..], "password: is empty"),
            (b"\n", "password: is empty"),
            (b"secret\nmore\n", "password: must be a single line"),
            (b"secret\xff", "password: is not valid UTF-8"),
            (b"secret\0", "password: has a control character; accepted: 1 to 1024 bytes"),
            (&[b'a'; 1025], "password: has 1025 bytes; accepted: 1 to 1024 bytes"),
        ] {
            let error = parse_password(bad).unwrap_err().to_string();
            assert!(error.starts_with(expected) && !error.contains("secret"), "{error}");
        }
    }
}
