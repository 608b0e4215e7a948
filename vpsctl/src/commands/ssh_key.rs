//! `vpsctl ssh-key`.

use std::{path::Path, time::SystemTime};

use drover_proto::v1::{
    CreateSshKeyRequest, DeleteSshKeyRequest, ListSshKeysRequest, SshKey,
    ssh_key_service_client::SshKeyServiceClient,
};

use super::{Context, call, files, request_id};
use crate::{
    args::SshKeyCommand,
    error::Error,
    out::{json, pages},
};

pub(super) async fn run(context: &Context, command: SshKeyCommand) -> Result<(), Error> {
    match command {
        SshKeyCommand::Add { file, display_name, owner } => {
            let key = SshKey {
                tenant: owner.tenant.unwrap_or_default(),
                display_name: display_name.unwrap_or_default(),
                public_key: only_key(&file)?,
                ..SshKey::default()
            };
            let request = CreateSshKeyRequest { ssh_key: Some(key), request_id: request_id() };
            let key = call!(context, SshKeyServiceClient::create_ssh_key, request)?;
            let page = || pages::ssh_keys(std::slice::from_ref(&key), SystemTime::now());
            context.answer(|| json::object(&key), page)
        }
        SshKeyCommand::List(owner) => {
            let request = ListSshKeysRequest { tenant: owner.tenant.unwrap_or_default() };
            let keys = call!(context, SshKeyServiceClient::list_ssh_keys, request)?.ssh_keys;
            context.answer(|| json::array(&keys), || pages::ssh_keys(&keys, SystemTime::now()))
        }
        SshKeyCommand::Delete { key } => {
            let id = key.trim().trim_start_matches("sshKeys/");
            let name = format!("sshKeys/{id}");
            let request = DeleteSshKeyRequest { name: name.clone(), request_id: request_id() };
            call!(context, SshKeyServiceClient::delete_ssh_key, request)?;
            context.gone(&name, &format!("{id} is deleted"))
        }
    }
}

/// Parses the file here, so that a private key never leaves this machine.
fn only_key(path: &Path) -> Result<String, Error> {
    match &files::keys_in("FILE", path)?[..] {
        [key] => Ok(key.as_str().to_owned()),
        keys => {
            let why = format!("contains {} keys: add them one at a time", keys.len());
            Err(files::refused("FILE", path, &why))
        }
    }
}
