//! A target's location, from flags or from the API, and its S3 secret.
//!
//! The secret comes only from a file or from Drover's own variable. AWS settings in the environment
//! are never read, so that a target cannot get an administrator's personal credentials by accident.

use std::path::Path;

use drover_backup::{Location, MasterSecretKey, Target};
use drover_proto::v1;
use drover_types::decode_text;

use crate::{
    args::{LocationArgs, NodeCredentials},
    commands::files,
    error::Error,
};

const SECRET_VARIABLE: &str = "DROVER_S3_SECRET_KEY";
const SECRET_FILE_BYTES_MAX: usize = 4 << 10;
const CA_FILE_BYTES_MAX: usize = 256 << 10;

/// The secret key from `--secret-key-file`, or else from the environment. Errors never quote it.
pub(super) fn secret(file: Option<&Path>) -> Result<String, Error> {
    let (source, text) = match file {
        Some(path) => {
            const FLAG: &str = "--secret-key-file";
            (FLAG, read_text(FLAG, path, SECRET_FILE_BYTES_MAX)?)
        }
        None => {
            let text = std::env::var(SECRET_VARIABLE).map_err(|_| {
                Error::Usage(format!(
                    "the S3 secret key is missing: pass --secret-key-file or set {SECRET_VARIABLE}"
                ))
            })?;
            (SECRET_VARIABLE, text)
        }
    };
    one_line(source, &text)
}

fn one_line(source: &str, text: &str) -> Result<String, Error> {
    match text.trim() {
        secret if secret.is_empty() || secret.contains(char::is_control) => {
            Err(Error::Usage(format!("{source}: must contain only the secret key, on one line")))
        }
        secret => Ok(secret.to_owned()),
    }
}

/// The content of `--ca-file`.
pub(super) fn ca_pem(path: &Path) -> Result<String, Error> {
    const FLAG: &str = "--ca-file";
    let text = read_text(FLAG, path, CA_FILE_BYTES_MAX)?;
    // The API returns this text, so a server's combined PEM file would publish its key.
    if text.contains("PRIVATE KEY-----") {
        return Err(files::refused(FLAG, path, "contains a private key: give only certificates"));
    }
    Ok(text)
}

fn read_text(flag: &str, path: &Path, bytes_max: usize) -> Result<String, Error> {
    let bytes = files::read(flag, path, bytes_max)?;
    decode_text(&bytes).ok_or_else(|| files::refused(flag, path, "is not text"))
}

/// The bucket that the flags name, with its secret; `None` for a directory.
pub(super) fn bucket(args: &LocationArgs) -> Result<Option<v1::S3Location>, Error> {
    let Some(endpoint) = args.endpoint.clone() else { return Ok(None) };
    Ok(Some(v1::S3Location {
        endpoint,
        bucket: args.bucket.clone().unwrap_or_default(),
        prefix: args.prefix.clone().unwrap_or_default(),
        region: args.region.clone().unwrap_or_default(),
        access_key_id: args.access_key.clone().unwrap_or_default(),
        secret_access_key: secret(args.secret.secret_key_file.as_deref())?,
        ca_pem: args.ca_file.as_deref().map(ca_pem).transpose()?.unwrap_or_default(),
        virtual_hosted: args.virtual_hosted,
        ..v1::S3Location::default()
    }))
}

/// The nodes' access key ID and secret key, which are both empty if they have none.
pub(super) fn node_credentials(args: &NodeCredentials) -> Result<(String, String), Error> {
    const FLAG: &str = "--node-secret-key-file";
    match (args.node_access_key.as_deref().unwrap_or_default(), &args.node_secret_key_file) {
        ("", None) => Ok(Default::default()),
        (id, Some(path)) if !id.is_empty() => {
            Ok((id.to_owned(), one_line(FLAG, &read_text(FLAG, path, SECRET_FILE_BYTES_MAX)?)?))
        }
        _ => Err(Error::Usage(format!("give both --node-access-key and {FLAG}"))),
    }
}

/// Opens the bucket or, without one, the directory, for reading from this machine.
pub(super) fn open(
    bucket: Option<v1::S3Location>,
    directory: &Path,
    key: &MasterSecretKey,
) -> Result<Target, Error> {
    let location = match bucket {
        Some(s3) => Location::from(s3),
        None => Location::Directory(directory.canonicalize().map_err(|error| {
            let path = directory.display();
            Error::Missing(format!(
                "{path}: {error}; give the target's mount point with --directory"
            ))
        })?),
    };
    Ok(Target::new(&location, key.public())?.with_state_key(Some(key.state_key())))
}
