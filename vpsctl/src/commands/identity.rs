//! Commands for the certificate authority (CA) and node certificates: `cluster init`, `cluster
//! require-tls`, `node token` and `node revoke`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use drover_atomic_file::AtomicFile;
use drover_identity::{Trust, create_intermediate, create_root};
use drover_proto::v1::{
    CreateJoinTokenRequest, ListLinksRequest, ListLinksResponse, RequireTlsRequest,
    RevokeNodeRequest, identity_service_client::IdentityServiceClient,
};
use tokio::time::timeout;
use uuid::Uuid;

use super::{Context, call};
use crate::{args::InitArgs, error::Error, login, out::human::short};

/// The root CA certificate, for `--ca` and for the controllers.
const ROOT_FILE: &str = "ca.crt";
const ROOT_KEY_FILE: &str = "root.key";
/// The directory for the controllers' `--tls-dir`.
const CONTROLLER_DIR: &str = "controller";
/// The time allowed for the leader to collect every controller's connections.
const LINKS_WAIT: Duration = Duration::from_secs(5);

/// Reads the certificate given by `--ca`, if any.
pub(super) fn root_certificate(ca: Option<&Path>) -> Result<Option<String>, Error> {
    let Some(path) = ca.filter(|path| !path.as_os_str().is_empty()) else { return Ok(None) };
    let wrong = |reason: String| Error::Usage(format!("--ca: {}: {reason}", path.display()));
    login::read_certificate(path).map(Some).map_err(wrong)
}

/// Parses a CA certificate as the trust anchor.
pub(crate) fn trust(pem: &str) -> Result<Trust, Error> {
    Trust::new(pem, None).map_err(|e| Error::Usage(format!("--ca: {e}")))
}

/// The paths of the files that `cluster init` writes.
pub(crate) struct CaFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) root_key: PathBuf,
    pub(crate) controller_dir: PathBuf,
    pub(crate) admin_token: PathBuf,
}

impl CaFiles {
    pub(crate) fn at(dir: &Path) -> Self {
        let controller_dir = dir.join(CONTROLLER_DIR);
        Self {
            certificate: dir.join(ROOT_FILE),
            root_key: dir.join(ROOT_KEY_FILE),
            admin_token: controller_dir.join("admin-token"),
            controller_dir,
        }
    }
}

pub(super) fn init(context: &Context, args: &InitArgs) -> Result<(), Error> {
    let files = create_ca(&args.dir, args.cluster_id.as_str(), args.renew)?;
    let json = || {
        let paths = serde_json::json!({
            "ca": files.certificate, "root_key": files.root_key, "controller_dir": files.controller_dir
        });
        Ok(format!("{paths:#}\n"))
    };
    let purposes = [
        (&files.controller_dir, "copy to every controller (--tls-dir)"),
        (&files.admin_token, "admin token (--admin-token-file, vpsctl login --token-file)"),
        (&files.certificate, "CA certificate for vpsctl (--ca or DROVER_CA)"),
        (&files.root_key, "root CA key, needed only for --renew; store it outside the cluster"),
    ];
    context.answer(json, || {
        let present = purposes.iter().filter(|(path, _)| path.exists());
        present.map(|(path, purpose)| format!("{}: {purpose}\n", path.display())).collect()
    })
}

/// Writes a root CA, the controllers' intermediate CA and an admin token to `dir`. With `renew`,
/// replaces only the intermediate CA.
pub(crate) fn create_ca(dir: &Path, cluster_id: &str, renew: bool) -> Result<CaFiles, Error> {
    let files = CaFiles::at(dir);
    let CaFiles {
        certificate: root_path,
        root_key: key_path,
        controller_dir: controllers,
        admin_token,
    } = &files;
    let made = |e: drover_identity::Error| Error::Local(format!("{}: {e}", dir.display()));
    if root_path.exists() && key_path.try_exists().is_ok_and(|exists| !exists) {
        let message = format!(
            "{} is missing; nothing was changed. Restore the file, or if it is lost, run \
             cluster init on a new directory: see \"Replacing the certificate authority\" in \
             the manual",
            key_path.display()
        );
        return Err(if renew { Error::Local(message) } else { Error::Conflict(message) });
    }
    let (root, root_key) = match (root_path.exists() || key_path.exists(), renew) {
        (true, false) => {
            return Err(Error::Conflict(format!(
                "{} already contains a CA; nothing was changed. Use --renew to issue a new \
                 certificate for the controllers",
                dir.display()
            )));
        }
        (true, true) => (read(root_path)?, read(key_path)?),
        (false, true) => {
            return Err(Error::Usage(format!("--renew: {} does not contain a CA", dir.display())));
        }
        (false, false) => create_root(cluster_id).map_err(made)?,
    };
    let (chain, key) = create_intermediate(cluster_id, &root, &root_key).map_err(made)?;
    for dir in [dir, controllers] {
        drover_atomic_file::private::create_dir(dir)
            .map_err(|e| Error::Local(format!("{}: {e}", dir.display())))?;
    }
    if !renew {
        write(key_path, &root_key, 0o600)?;
        write(root_path, &root, 0o644)?;
    }
    // Running controllers keep their current pair until the new key and certificate match.
    write(&controllers.join("tls.key"), &key, 0o600)?;
    write(&controllers.join("tls.crt"), &chain, 0o644)?;
    write(&controllers.join(ROOT_FILE), &root, 0o644)?;
    // A renewed directory is copied to running controllers, whose token must not change.
    if !renew && admin_token.symlink_metadata().is_err() {
        // Two version 4 UUIDs contain 244 bits from the operating system's random generator.
        let token = format!("drover_{}{}\n", Uuid::new_v4().simple(), Uuid::new_v4().simple());
        write(admin_token, &token, 0o600)?;
    }
    Ok(files)
}

fn read(path: &Path) -> Result<String, Error> {
    let bytes = fs::read(path).map_err(|e| Error::Local(format!("{}: {e}", path.display())))?;
    Ok(drover_types::decode_lines(&bytes))
}

/// Replaces the file atomically.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    AtomicFile::new(path)
        .mode(mode)
        .write(text)
        .map_err(|e| Error::Local(format!("{}: {e}", path.display())))
}

pub(super) async fn create_token(
    context: &Context,
    node: String,
    replace: bool,
) -> Result<(), Error> {
    let request = CreateJoinTokenRequest { node, replace, ..Default::default() };
    let token = call!(context, IdentityServiceClient::create_join_token, request)?;
    let json = || {
        let expires = token.expire_time.as_ref().map(ToString::to_string);
        let token = serde_json::json!({
            "token": token.token, "node": token.node, "expire_time": expires
        });
        Ok(format!("{token:#}\n"))
    };
    // Print only the token, so that stdout can be redirected to a file.
    context.answer(json, || format!("{}\n", token.token))?;
    if !context.json {
        let id = short(&token.node);
        eprintln!(
            "single-use token for {id}, valid for one hour: pass it to drover-agent \
         --join-token-file FILE"
        );
    }
    Ok(())
}

pub(super) async fn revoke(context: &Context, name: String) -> Result<(), Error> {
    let request = RevokeNodeRequest { name: name.clone() };
    call!(context, IdentityServiceClient::revoke_node, request)?;
    let json = || Ok(format!("{}\n", serde_json::json!({ "name": name })));
    let id = short(&name);
    context.answer(json, || {
        format!(
            "{id} is revoked: its agent is locked out, and its domains keep running. To rejoin: \
         vpsctl node token {id}\n"
        )
    })
}

pub(super) async fn require_tls(context: &Context) -> Result<(), Error> {
    call!(context, IdentityServiceClient::require_tls, RequireTlsRequest {})?;
    let json = || Ok(format!("{}\n", serde_json::json!({ "tls_required": true })));
    context.answer(json, || "TLS and authentication are now required\n".to_owned())
}

/// The TLS status of all connections; `None` on failure, as with controllers that predate the call.
pub(super) async fn links(context: &Context) -> Option<ListLinksResponse> {
    let asked = context.cluster.call(|rpc| async move {
        IdentityServiceClient::new(rpc).list_links(ListLinksRequest {}).await
    });
    match timeout(LINKS_WAIT, asked).await {
        Ok(Ok(links)) => Some(links),
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot list connections");
            None
        }
        Err(_) => None,
    }
}
