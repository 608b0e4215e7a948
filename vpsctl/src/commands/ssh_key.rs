//! `vpsctl ssh-key`.

use std::{path::Path, time::SystemTime};

use drover_proto::v1::{
    CreateSshKeyRequest, DeleteSshKeyRequest, ListSshKeysRequest, SshKey,
    ssh_key_service_client::SshKeyServiceClient,
};
use drover_types::SshKeyId;

use super::{Context, call, files, request_id};
use crate::{
    args::SshKeyCommand,
    error::{Error, Exit},
    out::{human::short, json, pages},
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
            let request = CreateSshKeyRequest {
                ssh_key: Some(key.clone()),
                request_id: request_id(),
                metadata: None,
            };
            let key = match call!(context, SshKeyServiceClient::create_ssh_key, request) {
                Ok(created) => created,
                Err(error) if error.exit() == Exit::Conflict => {
                    return Err(duplicate(context, &key).await.unwrap_or(error));
                }
                Err(error) => return Err(explain_tenant(error, &key.tenant)),
            };
            let page = || pages::ssh_keys(std::slice::from_ref(&key), SystemTime::now());
            context.answer(|| json::object(&key), page)
        }
        SshKeyCommand::List(owner) => {
            let keys = list(context, &owner.tenant.unwrap_or_default()).await?;
            context.answer(|| json::array(&keys), || pages::ssh_keys(&keys, SystemTime::now()))
        }
        SshKeyCommand::Delete { key, owner } => {
            let id = find(context, key.trim(), &owner.tenant.unwrap_or_default()).await?;
            let name = SshKeyId::name_of(&id);
            let request = DeleteSshKeyRequest { name: name.clone(), request_id: request_id() };
            call!(context, SshKeyServiceClient::delete_ssh_key, request)?;
            context.gone(&name, &format!("{id} is deleted"))
        }
    }
}

async fn list(context: &Context, tenant: &str) -> Result<Vec<SshKey>, Error> {
    let request = ListSshKeysRequest { tenant: tenant.to_owned() };
    let listed = call!(context, SshKeyServiceClient::list_ssh_keys, request);
    Ok(listed.map_err(|error| explain_tenant(error, tenant))?.ssh_keys)
}

/// Replaces the rejection of an empty tenant, which only a tenant's token may omit.
fn explain_tenant(error: Error, tenant: &str) -> Error {
    if tenant.is_empty() && error.rejects_field("tenant") {
        return Error::Usage("SSH keys belong to a tenant: add --tenant TENANT".into());
    }
    error
}

/// The error for a key that is already stored, possibly with another comment.
async fn duplicate(context: &Context, key: &SshKey) -> Option<Error> {
    let data = key.public_key.split_whitespace().nth(1)?;
    let keys = list(context, &key.tenant).await.ok()?;
    let same = keys.iter().find(|key| key.public_key.split_whitespace().nth(1) == Some(data))?;
    let (name, id) = (&same.display_name, short(&same.name));
    Some(Error::Conflict(format!("this key is already stored as {name:?} ({id})")))
}

/// The UUID of the key with this UUID or display name.
async fn find(context: &Context, text: &str, tenant: &str) -> Result<String, Error> {
    let id = SshKeyId::bare(text);
    if tenant.is_empty() && uuid::Uuid::try_parse(id).is_ok() {
        return Ok(id.to_owned());
    }
    let mut keys = list(context, tenant).await?;
    keys.retain(|key| key.display_name == text || short(&key.name) == id);
    match &keys[..] {
        [key] => Ok(short(&key.name).to_owned()),
        [] => Err(Error::Missing(format!("no key is named {text:?}: see vpsctl ssh-key list"))),
        _ => Err(Error::Usage(format!(
            "several keys are named {text:?}: give the UUID from vpsctl ssh-key list"
        ))),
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
