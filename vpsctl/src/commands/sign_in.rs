//! `vpsctl oidc` and `vpsctl tenant link`.

use std::path::Path;

use drover_proto::v1::{
    CreateTenantLinkRequest, DeleteOidcProviderRequest, GetOidcProviderRequest, OidcProvider,
    SetOidcProviderRequest, sign_in_service_client::SignInServiceClient,
};
use drover_types::decode_lines;

use super::{Context, call, files, prompt, request_id};
use crate::{
    args::{OidcCommand, SetOidcArgs, proto_duration},
    error::Error,
    login,
    out::{json, pages},
};

const SECRET_VARIABLE: &str = "DROVER_OIDC_CLIENT_SECRET";
const SECRET_FILE_BYTES_MAX: usize = 4 << 10;

pub(super) async fn run(context: &Context, command: OidcCommand) -> Result<(), Error> {
    let provider = match command {
        OidcCommand::Show => get(context).await?,
        OidcCommand::Set(args) => set(context, *args).await?,
        OidcCommand::Delete(yes) => {
            prompt::confirm(
                yes,
                "the identity provider will be removed, and all its sessions ended",
            )?;
            let request = DeleteOidcProviderRequest { request_id: request_id() };
            call!(context, SignInServiceClient::delete_oidc_provider, request)?;
            return context.gone("oidcProvider", "the identity provider is removed");
        }
    };
    context.answer(|| json::object(&provider), || pages::oidc_provider(&provider))
}

pub(super) async fn link(context: &Context, tenant: String) -> Result<(), Error> {
    let request = CreateTenantLinkRequest { name: tenant, request_id: request_id() };
    let link = call!(context, SignInServiceClient::create_tenant_link, request)?;
    context.answer(|| json::object(&link), || format!("{}\n", link.path))
}

async fn get(context: &Context) -> Result<OidcProvider, Error> {
    call!(context, SignInServiceClient::get_oidc_provider, GetOidcProviderRequest {})
}

async fn set(context: &Context, args: SetOidcArgs) -> Result<OidcProvider, Error> {
    let client_secret = secret(args.client_secret_file.as_deref())?;
    let ca_pem = args.ca_file.as_deref().map(certificates).transpose()?;
    let stored = get(context).await?;
    let provider = OidcProvider {
        issuer: args.issuer.unwrap_or(stored.issuer),
        client_id: args.client_id.unwrap_or(stored.client_id),
        client_secret,
        redirect_urls: or_stored(args.redirect_url, stored.redirect_urls),
        display_name: args.display_name.unwrap_or(stored.display_name),
        scopes: or_stored(args.scope, stored.scopes),
        groups_claim: args.groups_claim.unwrap_or(stored.groups_claim),
        roles: or_stored(args.group, stored.roles),
        session_lifetime: args.session_lifetime.map(proto_duration).or(stored.session_lifetime),
        ca_pem: ca_pem.unwrap_or(stored.ca_pem),
    };
    let required = [
        ("--issuer", provider.issuer.is_empty()),
        ("--client-id", provider.client_id.is_empty()),
        ("--redirect-url", provider.redirect_urls.is_empty()),
        ("--group", provider.roles.is_empty()),
    ];
    let missing: Vec<_> =
        required.iter().filter(|(_, is_missing)| *is_missing).map(|(flag, _)| *flag).collect();
    if !missing.is_empty() {
        return Err(Error::Usage(format!("the identity provider needs {}", missing.join(", "))));
    }
    let request = SetOidcProviderRequest { provider: Some(provider), request_id: request_id() };
    call!(context, SignInServiceClient::set_oidc_provider, request)
}

fn or_stored<T>(given: Vec<T>, stored: Vec<T>) -> Vec<T> {
    if given.is_empty() { stored } else { given }
}

/// The client secret from its file or the environment; empty if there is none.
fn secret(file: Option<&Path>) -> Result<String, Error> {
    const FLAG: &str = "--client-secret-file";
    let Some(path) = file else { return Ok(std::env::var(SECRET_VARIABLE).unwrap_or_default()) };
    if path.try_exists().is_ok_and(|exists| !exists) {
        // The value may be the secret itself, so it is not printed.
        return Err(Error::Usage(format!("{FLAG} does not name an existing file")));
    }
    match decode_lines(&files::read(FLAG, path, SECRET_FILE_BYTES_MAX)?).trim() {
        secret if secret.is_empty() || secret.contains(char::is_control) => {
            Err(files::refused(FLAG, path, "must contain only the client secret, on one line"))
        }
        secret => Ok(secret.to_owned()),
    }
}

fn certificates(path: &Path) -> Result<String, Error> {
    if path == Path::new("none") {
        return Ok(String::new());
    }
    login::read_certificate(path).map_err(|why| files::refused("--ca-file", path, &why))
}
