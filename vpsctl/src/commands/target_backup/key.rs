//! The master key's file.

use std::{io::Write, path::Path};

use drover_backup::MasterSecretKey;

use crate::commands::new_file::{NewFile, failed};
use crate::{
    args::KeyCommand,
    commands::{Context, files},
    error::Error,
};

/// A key file has a few hundred bytes.
const KEY_FILE_BYTES_MAX: usize = 16 << 10;

pub(in crate::commands) fn run(context: &Context, command: &KeyCommand) -> Result<(), Error> {
    let KeyCommand::Create { file: path } = command;
    let key = MasterSecretKey::generate();
    let new = NewFile::create(path)?;
    new.handle()?.write_all(key.to_file_text().as_bytes()).map_err(|e| failed(path, &e))?;
    new.finish()?;
    let (file, public_key) = (path.display().to_string(), key.public().to_string());
    let view = serde_json::json!({ "file": file, "public_key": public_key });
    context.answer(
        || Ok(format!("{view:#}\n")),
        || format!("{file} is created; its public key is {public_key}\n"),
    )?;
    eprintln!(
        "Keep copies away from the cluster: if that is lost, only this key opens its backups."
    );
    Ok(())
}

/// Reads `--key-file`.
pub(super) fn read(path: &Path) -> Result<MasterSecretKey, Error> {
    const FLAG: &str = "--key-file";
    let bytes = files::read(FLAG, path, KEY_FILE_BYTES_MAX)?;
    MasterSecretKey::parse(&bytes)
        .map_err(|error| files::refused(FLAG, path, &format!("cannot be used: {error}")))
}
