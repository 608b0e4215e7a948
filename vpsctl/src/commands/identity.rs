//! `vpsctl cluster init`, `cluster require-tls`, `node token` and `node revoke`: identities of machines.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::Write,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use drover_identity::{Trust, create_intermediate, create_root};
use drover_proto::v1::{
    CreateJoinTokenRequest, ListLinksRequest, ListLinksResponse, RequireTlsRequest,
    RevokeNodeRequest, identity_service_client::IdentityServiceClient,
};
use tokio::time::timeout;

use super::{Context, call};
use crate::{args::InitArgs, error::Error, login, out::human::short};

/// The root's certificate, for `--ca` and for the controllers.
const ROOT_FILE: &str = "ca.crt";
const ROOT_KEY_FILE: &str = "root.key";
/// What the controllers take with `--tls-dir`.
const CONTROLLER_DIR: &str = "controller";
/// For the controllers to ask each other how everybody speaks.
const LINKS_WAIT: Duration = Duration::from_secs(5);

/// The certificate that `--ca` names; None without it.
pub(super) fn root_certificate(ca: Option<&Path>) -> Result<Option<String>, Error> {
    let Some(path) = ca.filter(|path| !path.as_os_str().is_empty()) else { return Ok(None) };
    let wrong = |reason: String| Error::Usage(format!("--ca: {}: {reason}", path.display()));
    login::read_certificate(path).map(Some).map_err(wrong)
}

/// Whom a root certificate makes believed.
pub(super) fn trust(pem: &str) -> Result<Trust, Error> {
    Trust::new(pem, None).map_err(|e| Error::Usage(format!("--ca: {e}")))
}

/// Makes the cluster's authority as files.
pub(super) fn init(context: &Context, args: &InitArgs) -> Result<(), Error> {
    let InitArgs { dir, cluster_id, renew } = args;
    let (root_path, key_path) = (dir.join(ROOT_FILE), dir.join(ROOT_KEY_FILE));
    let controllers = dir.join(CONTROLLER_DIR);
    let made = |e: drover_identity::Error| Error::Local(format!("{}: {e}", dir.display()));
    if root_path.exists() && key_path.try_exists().is_ok_and(|exists| !exists) {
        let message = format!(
            "{} is missing; nothing was changed. Put it back, or if it is lost, run cluster init on a new \
             directory: see \"Replacing the certificate authority\" in the manual",
            key_path.display()
        );
        return Err(if *renew { Error::Local(message) } else { Error::Conflict(message) });
    }
    let (root, root_key) = match (root_path.exists() || key_path.exists(), renew) {
        (true, false) => {
            return Err(Error::Conflict(format!(
                "{}: an authority is there already; nothing was changed. --renew makes it new files for the \
                 controllers",
                dir.display()
            )));
        }
        (true, true) => (read(&root_path)?, read(&key_path)?),
        (false, true) => {
            return Err(Error::Usage(format!("--renew: {}: there is no authority", dir.display())));
        }
        (false, false) => create_root(cluster_id).map_err(made)?,
    };
    let (chain, key) = create_intermediate(cluster_id, &root, &root_key).map_err(made)?;
    for dir in [dir, &controllers] {
        let mut builder = DirBuilder::new();
        let made = builder.recursive(true).mode(0o700).create(dir);
        made.map_err(|e| Error::Local(format!("{}: {e}", dir.display())))?;
    }
    if !renew {
        write(&key_path, &root_key, 0o600)?;
        write(&root_path, &root, 0o644)?;
    }
    // The key first: controllers that read meanwhile keep what they have until both fit.
    write(&controllers.join("tls.key"), &key, 0o600)?;
    write(&controllers.join("tls.crt"), &chain, 0o644)?;
    write(&controllers.join(ROOT_FILE), &root, 0o644)?;
    let json = || {
        let files = serde_json::json!({
            "ca": root_path, "root_key": key_path, "controller_dir": controllers
        });
        Ok(format!("{files:#}\n"))
    };
    context.answer(json, || {
        format!(
            "{} is for each controller: --tls-dir\n\
             {} is for vpsctl: --ca, or DROVER_CA\n\
             {} makes new ones of the first: keep it where no host can read it\n",
            controllers.display(),
            root_path.display(),
            key_path.display()
        )
    })
}

fn read(path: &Path) -> Result<String, Error> {
    let bytes = fs::read(path).map_err(|e| Error::Local(format!("{}: {e}", path.display())))?;
    Ok(drover_types::decode_lines(&bytes))
}

/// Replaces the file at once.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    let mut new = PathBuf::from(path);
    new.as_mut_os_string().push(".new");
    let write = || {
        // An older one might have other permissions.
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().map_err(|e: std::io::Error| Error::Local(format!("{}: {e}", path.display())))
}

pub(super) async fn create_token(
    context: &Context,
    node: String,
    replace: bool,
) -> Result<(), Error> {
    let request = CreateJoinTokenRequest { node, replace };
    let token = call!(context, IdentityServiceClient::create_join_token, request)?;
    let json = || {
        let expires = token.expire_time.as_ref().map(ToString::to_string);
        let token = serde_json::json!({
            "token": token.token, "node": token.node, "expire_time": expires
        });
        Ok(format!("{token:#}\n"))
    };
    // The token alone, so that it can be sent on to a file.
    context.answer(json, || format!("{}\n", token.token))?;
    if !context.json {
        let id = short(&token.node);
        eprintln!("good once, within an hour, for {id}: drover-agent --join-token-file FILE");
    }
    Ok(())
}

pub(super) async fn revoke(context: &Context, name: String) -> Result<(), Error> {
    let request = RevokeNodeRequest { name: name.clone() };
    call!(context, IdentityServiceClient::revoke_node, request)?;
    let json = || Ok(format!("{}\n", serde_json::json!({ "name": name })));
    let id = short(&name);
    context.answer(json, || {
        format!("{id} is revoked: nobody serves its agent. Its domains run on. Back in: vpsctl node token {id}\n")
    })
}

pub(super) async fn require_tls(context: &Context) -> Result<(), Error> {
    call!(context, IdentityServiceClient::require_tls, RequireTlsRequest {})?;
    let json = || Ok(format!("{}\n", serde_json::json!({ "tls_required": true })));
    context.answer(json, || "nobody is served without TLS from now on\n".to_owned())
}

/// How everybody speaks; None where the controllers cannot say: older ones do not know the call.
pub(super) async fn links(context: &Context) -> Option<ListLinksResponse> {
    let asked = context.cluster.call(|rpc| async move {
        IdentityServiceClient::new(rpc).list_links(ListLinksRequest {}).await
    });
    match timeout(LINKS_WAIT, asked).await {
        Ok(Ok(links)) => Some(links),
        Ok(Err(error)) => {
            tracing::debug!(%error, "no links");
            None
        }
        Err(_) => None,
    }
}
