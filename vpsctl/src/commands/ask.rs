//! Questions to the person at the terminal: confirmation before data is deleted, and passwords.

use std::io::{BufRead, IsTerminal, Read, Write};

use drover_types::{GuestPassword, decode_text};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

use crate::{args::Yes, error::Error, wait::interrupts};

/// With room for a byte-order mark and the line's end in UTF-16, and one to see that it is too much.
const INPUT_BYTES_MAX: u64 = 2 * GuestPassword::BYTES_MAX as u64 + 7;

/// Goes on with `--yes`, or when a person confirms. `what` says what is lost.
///
/// # Errors
/// Wrong usage where there is no terminal; otherwise any answer but yes.
pub(super) fn confirm(yes: Yes, what: &str) -> Result<(), Error> {
    match yes.yes {
        true => Ok(()),
        false if is_terminal() => ask(what),
        false => {
            Err(Error::Usage(format!("--yes: is missing: {what}, and there is no terminal to ask")))
        }
    }
}

/// As [`confirm`], for commands that scripts may run without `--yes`: those get a warning.
pub(super) fn confirm_or_warn(yes: Yes, what: &str) -> Result<(), Error> {
    if !yes.yes && !is_terminal() {
        eprintln!("warning: {what} (--yes hides this warning)");
        return Ok(());
    }
    confirm(yes, what)
}

/// Whether somebody can read a question and answer it.
pub(super) fn is_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Has a name typed again, where there is a terminal.
pub(super) fn typed_again(name: &str) -> Result<(), Error> {
    if !is_terminal() {
        return Err(Error::Usage(format!(
            "no terminal to ask on: give --is-off {name} when its host is off; nothing was changed"
        )));
    }
    match line(&format!("Type {name} if its host is off: "))?.trim() == name {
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
    let answer = line(&format!("{what}. Go on? [y/N] "))?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::Local("not confirmed: nothing was changed".to_owned())),
    }
}

/// A new password: typed twice and unseen on a terminal, else one line of the standard input.
pub(super) async fn new_password() -> Result<String, Error> {
    if !std::io::stdin().is_terminal() {
        let mut bytes = Vec::new();
        std::io::stdin()
            .lock()
            .take(INPUT_BYTES_MAX)
            .read_to_end(&mut bytes)
            .map_err(|e| Error::Local(format!("stdin: {e}")))?;
        return checked(&bytes);
    }
    let mut interrupt = interrupts()?;
    let hidden = Hidden::enter()?;
    eprintln!("what is typed is not shown");
    let first = typed("New password: ", &mut interrupt).await?;
    let again = typed("Once more: ", &mut interrupt).await?;
    drop(hidden);
    if first != again {
        return Err(Error::Usage("password: the two are not the same; try again".to_owned()));
    }
    checked(&first)
}

/// One line of the terminal that is not shown while it is typed.
pub(super) async fn unseen(prompt: &str) -> Result<Vec<u8>, Error> {
    let mut interrupt = interrupts()?;
    let _hidden = Hidden::enter()?;
    typed(prompt, &mut interrupt).await
}

/// One line of the terminal. A thread of its own reads it, which ends with the process: a read of
/// the terminal cannot be cancelled.
async fn typed(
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
            return Err(Error::Broken {
                what: "reading the terminal".to_owned(),
                how: crate::error::Broken::Interrupted,
            });
        }
    };
    eprintln!();
    line.map_err(|_| Error::Local("cannot read the terminal".to_owned()))?.map_err(failed)
}

/// Reads one line, in UTF-8 or, with a byte-order mark, in UTF-16. An error never repeats the
/// password.
fn checked(bytes: &[u8]) -> Result<String, Error> {
    let refused = |why: &str| Err(Error::Usage(format!("password: {why}")));
    let Some(text) = decode_text(bytes) else {
        return refused("is no text: UTF-8 is expected");
    };
    let line = text.strip_suffix('\n').unwrap_or(&text);
    let line = line.strip_suffix('\r').unwrap_or(line);
    if line.contains('\n') {
        return refused("has more than one line: one is expected");
    }
    match GuestPassword::parse(line) {
        Ok(password) => Ok(password.reveal().to_owned()),
        Err(rejection) => {
            refused(&format!("{}; accepted: {}", rejection.value, rejection.accepted))
        }
    }
}

/// The terminal without echo; as it was when dropped.
struct Hidden {
    before: Termios,
}

impl Hidden {
    fn enter() -> Result<Self, Error> {
        let failed = |e| Error::Local(format!("cannot hide what is typed: {e}"));
        let before = tcgetattr(rustix::stdio::stdin()).map_err(failed)?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(rustix::stdio::stdin(), OptionalActions::Flush, &hidden).map_err(failed)?;
        Ok(Self { before })
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        let _ = tcsetattr(rustix::stdio::stdin(), OptionalActions::Drain, &self.before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One line, however an editor or a shell saved it; a refusal never repeats it.
    #[test]
    fn a_password_is_one_line() {
        let utf16: Vec<u8> =
            "\u{feff}größe\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(checked(&utf16).unwrap(), "größe");
        for ok in ["secret", "secret\n", "secret\r\n", "\u{feff}secret\r\n"] {
            assert_eq!(checked(ok.as_bytes()).unwrap(), "secret");
        }
        assert_eq!(checked(&[b'a'; 1024]).unwrap().len(), 1024);
        for (bad, expected) in [
            (&b""[..], "password: is empty"),
            (b"\n", "password: is empty"),
            (b"secret\nmore\n", "password: has more than one line"),
            (b"secret\xff", "password: is no text"),
            (b"secret\0", "password: has a control character; accepted: 1 to 1024 bytes"),
            (&[b'a'; 1025], "password: has 1025 bytes; accepted: 1 to 1024 bytes"),
        ] {
            let error = checked(bad).unwrap_err().to_string();
            assert!(error.starts_with(expected) && !error.contains("secret"), "{error}");
        }
    }
}
