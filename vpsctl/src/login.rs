//! Resolves the controller addresses and credentials from flags, the environment and saved logins.
//!
//! A saved token is sent only to the servers that it was saved for.

use std::{
    collections::BTreeMap,
    io::Read,
    path::{Path, PathBuf},
};

use drover_atomic_file::{AtomicFile, private};
use drover_telemetry::TraceClient;
use serde::{Deserialize, Serialize};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::Interceptor,
};

use crate::error::Error;

/// Used without `--server` or a saved login.
const SERVER_DEFAULT: &str = "127.0.0.1:7400";
/// The name of the default login.
const CONTEXT_DEFAULT: &str = "default";
/// Names the context that `vpsctl context use` has chosen.
const CHOSEN_FILE: &str = "context";
const TOKEN_BYTES_MAX: usize = 256;
/// A root certificate and a token are a few KiB.
const FILE_BYTES_MAX: u64 = 256 << 10;
/// Any other text in a certificate file is ignored.
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

/// A login saved by `vpsctl login`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Login {
    pub(crate) servers: Vec<String>,
    pub(crate) token: String,
    /// The cluster's root certificate, PEM; empty when it was not given.
    #[serde(default)]
    pub(crate) ca: String,
}

/// Adds a bearer token to each call.
#[derive(Clone)]
pub(crate) struct Credentials(Option<MetadataValue<Ascii>>);

impl Credentials {
    /// Only `client::Authorizer` calls this, once it has checked the connection.
    pub(crate) fn add_to(&self, request: Request<()>) -> Result<Request<()>, Status> {
        let mut request = TraceClient.call(request)?;
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }

    /// Creates credentials. Pass `None` for calls that need no token.
    pub(crate) fn new(token: Option<&str>) -> Result<Self, Error> {
        let header = |token: &str| {
            let mut value = MetadataValue::try_from(format!("Bearer {token}"))
                .map_err(|_| Error::Usage("the token contains invalid characters".into()))?;
            // Keeps the token out of logs.
            value.set_sensitive(true);
            Ok(value)
        };
        token.map(header).transpose().map(Self)
    }

    pub(crate) fn has_token(&self) -> bool {
        self.0.is_some()
    }
}

/// `$XDG_CONFIG_HOME/drover`, or `~/.config/drover`.
fn directory() -> Option<PathBuf> {
    let named = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = || named("HOME").map(|home| home.join(".config"));
    Some(named("XDG_CONFIG_HOME").or_else(home)?.join("drover"))
}

/// The active context: `--context`, or else the one selected with `context use`.
pub(crate) fn context(given: Option<String>) -> String {
    let chosen = || crate::parse::context(read(&directory()?.join(CHOSEN_FILE)).ok()?.trim()).ok();
    given.or_else(chosen).unwrap_or_else(|| CONTEXT_DEFAULT.to_owned())
}

/// Selects the context for later commands.
pub(crate) fn choose(context: &str) -> Result<(), Error> {
    let is_known = context == CONTEXT_DEFAULT || Login::load(context)?.is_some();
    let path = directory().filter(|_| is_known).ok_or_else(|| no_login(context))?.join(CHOSEN_FILE);
    write(&path, context).map_err(|error| Error::Local(format!("{}: {error}", path.display())))
}

fn no_login(context: &str) -> Error {
    Error::Usage(format!(
        "context {context} has no login: create one with vpsctl login --context {context}, or \
         see vpsctl context list"
    ))
}

/// Resolves the servers, the token and the saved CA certificate, if any. `given` are the servers
/// from the command line.
///
/// # Errors
/// A file cannot be read, or contains no token.
pub(crate) fn find(
    context: &str,
    given: &[String],
) -> Result<(Vec<String>, Credentials, Option<String>), Error> {
    let kept = Login::load(context)?;
    let servers = match (given, &kept) {
        // A command for one cluster must never go to another one.
        ([], None) if context != CONTEXT_DEFAULT => return Err(no_login(context)),
        ([], None) => vec![SERVER_DEFAULT.to_owned()],
        ([], Some(kept)) => kept.servers.clone(),
        (given, _) => given.to_vec(),
    };
    let (token, ca) = match kept.filter(|kept| kept.is_for(&servers)) {
        Some(kept) => (Some(kept.token), Some(kept.ca).filter(|ca| !ca.is_empty())),
        None => (None, None),
    };
    let token = environment()?.or(token);
    Ok((servers, Credentials::new(token.as_deref())?, ca))
}

/// The servers for `vpsctl login`: from the command line, or else from the saved login if it is
/// readable.
pub(crate) fn servers_to_log_in(
    context: &str,
    given: &[String],
) -> Result<(Vec<String>, Credentials, Option<String>), Error> {
    let kept = || Login::load(context).ok().flatten().map(|kept| kept.servers);
    let servers = match given {
        [] => kept().unwrap_or_else(|| vec![SERVER_DEFAULT.to_owned()]),
        given => given.to_vec(),
    };
    Ok((servers, Credentials::new(None)?, None))
}

/// The token of `DROVER_TOKEN`, or else of the file that `DROVER_TOKEN_FILE` names.
fn environment() -> Result<Option<String>, Error> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(token) = set("DROVER_TOKEN") {
        let token = token.into_string().unwrap_or_default();
        return check(&token).map(Some).map_err(|why| Error::Usage(format!("DROVER_TOKEN {why}")));
    }
    let Some(file) = set("DROVER_TOKEN_FILE") else { return Ok(None) };
    read_token(Path::new(&file))
        .map(Some)
        .map_err(|why| Error::Usage(format!("DROVER_TOKEN_FILE {why}")))
}

/// Reads a token from a file, ignoring surrounding whitespace.
pub(crate) fn read_token(file: &Path) -> Result<String, String> {
    if file.try_exists().is_ok_and(|exists| !exists) {
        // The value may be the token itself, so it is not printed.
        return Err(
            "does not name an existing file: expected a path, not the token itself".to_owned()
        );
    }
    let token = read(file).map_err(|error| error.to_string()).and_then(|text| check(&text));
    token.map_err(|why| format!("{}: {why}", file.display()))
}

/// Trims and validates a token. Errors never include it.
pub(crate) fn check(text: &str) -> Result<String, String> {
    let token = text.trim_start_matches('\u{feff}').trim();
    match token {
        "" => Err("is empty: a token is expected".to_owned()),
        _ if token.len() > TOKEN_BYTES_MAX || !token.bytes().all(|b| b.is_ascii_graphic()) => {
            Err("is not a valid token: expected one word, such as drover_1f0c…".to_owned())
        }
        token => Ok(token.to_owned()),
    }
}

/// Reads a PEM file that must contain at least one certificate.
pub(crate) fn read_certificate(file: &Path) -> Result<String, String> {
    let text = read(file).map_err(|error| error.to_string())?;
    match text.contains(CERTIFICATE) {
        true => Ok(text),
        false => Err(format!("contains no PEM certificate ({CERTIFICATE})")),
    }
}

fn read(file: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(file)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(drover_types::decode_lines(&bytes))
}

impl Login {
    fn path(context: &str) -> Option<PathBuf> {
        Some(match context {
            CONTEXT_DEFAULT => directory()?.join("login.json"),
            name => directory()?.join(format!("contexts/{name}.json")),
        })
    }

    /// All readable logins, by context name.
    pub(crate) fn all() -> BTreeMap<String, Self> {
        let files = directory().and_then(|directory| directory.join("contexts").read_dir().ok());
        let names = files.into_iter().flatten().filter_map(|file| {
            Some(file.ok()?.file_name().to_str()?.strip_suffix(".json")?.to_owned())
        });
        names
            .chain([CONTEXT_DEFAULT.to_owned()])
            .filter_map(|name| Self::load(&name).ok()?.map(|kept| (name, kept)))
            .collect()
    }

    fn load(context: &str) -> Result<Option<Self>, Error> {
        let Some(path) = Self::path(context) else { return Ok(None) };
        let failed = |why: &dyn std::fmt::Display| {
            let path = path.display();
            Error::Local(format!(
                "{path}: {why}; overwrite it with vpsctl login, or remove it with vpsctl logout"
            ))
        };
        match read(&path) {
            Ok(text) => serde_json::from_str(&text).map(Some).map_err(|error| failed(&error)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Whether the login was saved for all of these servers.
    fn is_for(&self, servers: &[String]) -> bool {
        servers.iter().all(|server| self.servers.contains(server))
    }

    /// Saves the login, readable only by the current user.
    pub(crate) fn save(&self, context: &str) -> Result<PathBuf, Error> {
        let path = Self::path(context)
            .ok_or_else(|| Error::Local("neither XDG_CONFIG_HOME nor HOME is set".to_owned()))?;
        let text = serde_json::to_string_pretty(self).map_err(|e| Error::Local(e.to_string()))?;
        write(&path, &text).map_err(|e| Error::Local(format!("{}: {e}", path.display())))?;
        Ok(path)
    }

    /// Removes the saved login. Returns false if there was none.
    pub(crate) fn remove(context: &str) -> Result<bool, Error> {
        let Some(path) = Self::path(context) else { return Ok(false) };
        match std::fs::remove_file(&path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(Error::Local(format!("{}: {error}", path.display()))),
        }
    }
}

/// Replaces the file atomically with mode 0600, regardless of the old file's mode.
fn write(path: &Path, text: &str) -> std::io::Result<()> {
    if let Some(directory) = path.parent() {
        private::create_dir(directory)?;
    }
    let new = path.with_extension(format!("{}.new", std::process::id()));
    AtomicFile::new(path).via(new).write(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word_with_blanks_around_it() {
        for good in ["drover_1", " drover_1\r\n", "\u{feff}drover_1\n\n"] {
            assert_eq!(check(good).unwrap(), "drover_1");
        }
        for bad in ["", " \n", "drover_1 drover_2", "drover_1\0", "größe", &"a".repeat(257)] {
            let why = check(bad).unwrap_err();
            assert!(bad.trim().is_empty() || !why.contains(bad.trim()), "{why}");
        }
    }

    #[test]
    fn a_saved_token_is_sent_only_to_its_servers() {
        let servers = |all: &[&str]| all.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>();
        let login = Login { servers: servers(&["a:1", "b:1"]), ..Login::default() };
        assert!(login.is_for(&servers(&["b:1"])));
        assert!(!login.is_for(&servers(&["b:1", "c:1"])));
    }
}
