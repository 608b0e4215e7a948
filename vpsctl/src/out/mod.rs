//! Output on stdout: human-readable text, or JSON, YAML and names for scripts.

#[macro_use]
pub(crate) mod escape;

pub(crate) mod csv;
pub(crate) mod human;
pub(crate) mod json;
pub(crate) mod pages;
pub(crate) mod table;

use std::{cell::RefCell, io::Write, sync::OnceLock};

use rustix::fs::{FileType, Mode, Stat};
use serde_json::Value;

use crate::{args::Output, error::Error};

static FORMAT: OnceLock<Output> = OnceLock::new();

tokio::task_local! {
    static CAPTURED: RefCell<String>;
}

/// Sets the format of [`print_data`]. Only the first call has an effect.
pub(crate) fn set_format(format: Output) {
    FORMAT.get_or_init(|| format);
}

/// Prints a JSON result in the selected format.
pub(crate) fn print_data(json: &str) -> Result<(), Error> {
    let value =
        || serde_json::from_str::<Value>(json).map_err(|error| Error::Local(error.to_string()));
    match FORMAT.get() {
        Some(Output::Yaml) => {
            let yaml = serde_saphyr::to_string(&value()?)
                .map_err(|error| Error::Local(error.to_string()))?;
            // An escape would change the value of an unquoted string.
            print_unescaped(&format!("---\n{yaml}"))
        }
        Some(Output::Name) => {
            let value = value()?;
            let items =
                value.as_array().map_or_else(|| std::slice::from_ref(&value), Vec::as_slice);
            // Print a nameless item in full: it may contain a secret that is shown only once.
            let line = |item: &Value| {
                item["name"].as_str().map_or_else(|| item.to_string(), str::to_owned) + "\n"
            };
            print(&items.iter().map(line).collect::<String>())
        }
        _ => print(json),
    }
}

/// Runs a command and returns its output instead of printing it.
pub(crate) fn captured(
    command: impl Future<Output = Result<(), Error>>,
) -> impl Future<Output = Result<String, Error>> {
    let command = Box::pin(command);
    CAPTURED
        .scope(RefCell::default(), async { command.await.map(|()| CAPTURED.with(RefCell::take)) })
}

/// Writes and flushes [escaped](escape) text without adding a newline.
pub(crate) fn print(text: &str) -> Result<(), Error> {
    print_unescaped(&escape::escape(text))
}

fn print_unescaped(text: &str) -> Result<(), Error> {
    CAPTURED
        .try_with(|stored| stored.borrow_mut().push_str(text))
        .or_else(|_| print_bytes(text.as_bytes()))
}

/// If stdout is redirected to a file, sets its mode to 0600. Call this before printing a secret.
pub(crate) fn make_private() {
    let stdout = std::io::stdout();
    let is_file = |stat: Stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    if rustix::fs::fstat(&stdout).is_ok_and(is_file)
        && let Err(error) = rustix::fs::fchmod(&stdout, Mode::RUSR | Mode::WUSR)
    {
        eprintln!("warning: cannot make the output file private: {error}");
    }
}

/// Writes raw bytes, such as serial console output.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<(), Error> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|e| match e.kind() {
        std::io::ErrorKind::BrokenPipe => Error::PipeClosed,
        _ => Error::Local(format!("stdout: {e}")),
    })
}
