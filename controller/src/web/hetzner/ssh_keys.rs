//! SSH keys.

use base64::prelude::{BASE64_STANDARD, Engine};
use drover_proto::v1::{CreateSshKeyRequest, Resource, SshKey};
use md5::{Digest, Md5};

use super::api::Api;
use super::collections::show;
use super::error::Result;
use super::input::Labels;
use super::json::{Json, time};
use super::resource::{Page, metadata, named, ssh_key};

input! {
    Create { name: String, labels: Labels, public_key: String }
}

/// As `ssh-keygen -l -E md5` prints it. Clients compare it with their own.
fn fingerprint(line: &str) -> Option<String> {
    let key = drover_types::SshKey::parse(line).ok()?;
    let blob = key.as_str()[key.options().len()..].split_ascii_whitespace().nth(1)?;
    let digest = Md5::digest(BASE64_STANDARD.decode(blob).ok()?);
    Some(digest.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":"))
}

pub(super) fn render(page: &Page) -> Vec<Json> {
    let render_key = |resource: &Resource| {
        object! {
            id: resource.number,
            name: metadata(resource).display_name,
            created: time(resource.create_time),
            labels: metadata(resource).labels,
            public_key: ssh_key(resource).public_key,
            fingerprint: fingerprint(&ssh_key(resource).public_key),
        }
    };
    page.resources.iter().map(render_key).collect()
}

pub(super) async fn create(api: &Api, given: Create) -> Result<Json> {
    let ssh_key = Some(SshKey { public_key: given.public_key, ..SshKey::default() });
    let request = CreateSshKeyRequest {
        ssh_key,
        metadata: named(given.name, given.labels)?,
        ..Default::default()
    };
    show(api, &api.change::<SshKey>(request).await?.name).await
}
