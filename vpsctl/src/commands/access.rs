//! `vpsctl login`, `logout`, `whoami`, `token` and `audit`.

use std::{
    io::{IsTerminal, Read},
    time::SystemTime,
};

use drover_proto::v1::{
    CreateTokenRequest, GetSignInOptionsRequest, ListAuditRequest, ListTokensRequest,
    RevokeTokenRequest, Role, RotateTokenRequest, Token, WhoAmIRequest,
    access_service_client::AccessServiceClient, sign_in_service_client::SignInServiceClient,
};

use super::{Context, all_pages, call, prompt};
use crate::{
    args::{AuditArgs, ContextCommand, LoginArgs, TokenCommand, Yes, proto_duration},
    error::Error,
    login::{self, Credentials, Login},
    out::{human::short, json, pages, print, print_data, table::Table},
};

/// Longer than any token.
const INPUT_BYTES_MAX: u64 = 4096;

/// Verifies the token with a controller, then saves it.
pub(super) async fn login(
    context: &Context,
    args: &LoginArgs,
    kept_as: &str,
    ca: Option<String>,
) -> Result<(), Error> {
    let token = match &args.token_file {
        Some(file) => {
            login::read_token(file).map_err(|why| Error::Usage(format!("--token-file {why}")))?
        }
        None => read_token_input().await?,
    };
    let servers = context.cluster.servers();
    let credentials = Credentials::new(Some(&token))?;
    let context = Context { cluster: context.cluster.with(credentials), json: context.json };
    let me = call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {})?;
    let path = Login { servers, token, ca: ca.unwrap_or_default() }.save(kept_as)?;
    let page = || format!("{}saved in      {}\n", pages::who(&me), path.display());
    context.answer(|| json::object(&me), page)
}

/// Reads the token from the terminal without echo, or from stdin.
async fn read_token_input() -> Result<String, Error> {
    let bytes = match std::io::stdin().is_terminal() {
        true => prompt::read_secret("Token (not shown): ").await?,
        false => {
            let mut bytes = Vec::new();
            std::io::stdin()
                .lock()
                .take(INPUT_BYTES_MAX)
                .read_to_end(&mut bytes)
                .map_err(|e| Error::Local(format!("stdin: {e}")))?;
            bytes
        }
    };
    let text = drover_types::decode_lines(&bytes);
    login::check(&text).map_err(|why| Error::Usage(format!("the input {why}")))
}

/// Removes the saved login. The token stays valid until it is revoked or expires.
pub(super) fn logout(kept_as: &str) -> Result<(), Error> {
    print(match Login::remove(kept_as)? {
        true => "logged out; the token itself stays valid until it is revoked or expires\n",
        false => "not logged in\n",
    })
}

pub(super) fn context(command: &ContextCommand, current: &str, as_data: bool) -> Result<(), Error> {
    let current = match command {
        ContextCommand::List => current,
        ContextCommand::Use { chosen } => login::choose(chosen).map(|()| chosen)?,
    };
    let (mut table, mut values) = (Table::new(&["NAME", "CURRENT", "SERVERS"]), Vec::new());
    for (name, kept) in Login::all() {
        values.push(serde_json::json!({ "name": name, "current": name == current, "servers": kept.servers }));
        let mark = if name == current { "yes" } else { "-" };
        table.row(vec![name, mark.into(), kept.servers.join(",")]);
    }
    if as_data { print_data(&json::values(values)) } else { print(&table.render()) }
}

pub(super) async fn whoami(context: &Context) -> Result<(), Error> {
    let me = call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {})?;
    context.answer(|| json::object(&me), || pages::who(&me))
}

/// The id of the caller's tenant; `None` for staff.
pub(super) async fn own_tenant(context: &Context) -> Result<Option<String>, Error> {
    let me = call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {})?;
    Ok(me.token.filter(|token| token.role() == Role::Tenant).map(|token| token.tenant))
}

pub(super) async fn token(context: &Context, command: TokenCommand) -> Result<(), Error> {
    match command {
        TokenCommand::Create(args) => {
            let role = args.role.map(Role::from);
            let own = match role {
                None | Some(Role::Tenant) => own_tenant(context).await?,
                Some(_) => None,
            };
            if role.is_none() && own.is_none() {
                return Err(Error::Usage("--role is required".into()));
            }
            super::account::require_support(context, args.may_order).await?;
            let token = Token {
                name: token_name(own, &args.name.token),
                role: role.unwrap_or_default().into(),
                tenant: args.tenant.unwrap_or_default(),
                calls_per_second: args.rate.unwrap_or_default(),
                may_order: args.may_order,
                ..Token::default()
            };
            let lifetime = args.expires.map(proto_duration);
            let request = CreateTokenRequest { token: Some(token), lifetime };
            let created = call!(context, AccessServiceClient::create_token, request)?;
            show_secret(context, || json::object(&created), created.token.as_ref(), &created.secret)
        }
        TokenCommand::List => {
            let request = ListTokensRequest::default();
            let tokens = all_pages!(context, AccessServiceClient::list_tokens, request, tokens);
            context.answer(|| json::array(&tokens), || pages::tokens(&tokens, SystemTime::now()))
        }
        TokenCommand::Revoke { name, yes } => {
            revoke(context, token_name(own_tenant(context).await?, &name.token), yes).await
        }
        TokenCommand::Rotate { name, expires } => {
            let name = token_name(own_tenant(context).await?, &name.token);
            let request = RotateTokenRequest { name, lifetime: expires.map(proto_duration) };
            let rotated = call!(context, AccessServiceClient::rotate_token, request)?;
            show_secret(context, || json::object(&rotated), rotated.token.as_ref(), &rotated.secret)
        }
    }
}

/// Adds the prefix of the calling tenant's tokens, if it is missing.
fn token_name(tenant: Option<String>, given: &str) -> String {
    let (id, prefix) = (short(given), tenant.map(|id| format!("{id}--")).unwrap_or_default());
    format!("tokens/{prefix}{}", id.strip_prefix(prefix.as_str()).unwrap_or(id))
}

fn show_secret(
    context: &Context,
    json: impl FnOnce() -> Result<String, Error>,
    token: Option<&Token>,
    secret: &str,
) -> Result<(), Error> {
    context.answer(json, || format!("{secret}\n"))?;
    if let Some(token) = token.filter(|_| !context.json) {
        eprintln!("{}: save the secret now, it is shown only once", pages::token_line(token));
    }
    Ok(())
}

async fn revoke(context: &Context, name: String, yes: Yes) -> Result<(), Error> {
    if !yes.yes && prompt::is_terminal() {
        let request = ListTokensRequest { ancestor: name.clone(), ..ListTokensRequest::default() };
        let descendants = all_pages!(context, AccessServiceClient::list_tokens, request, tokens);
        if let count @ 1.. = descendants.iter().filter(|token| token.valid).count() {
            let id = short(&name);
            let what = format!(
                "this also revokes the tokens that descend from {id} ({count}); vpsctl token rotate \
                 {id} keeps them"
            );
            prompt::confirm(yes, &what)?;
        }
    }
    let token = call!(context, AccessServiceClient::revoke_token, RevokeTokenRequest { name })?;
    context.answer(|| json::object(&token), || pages::revocation(&token))
}

pub(super) async fn audit(context: &Context, args: &AuditArgs) -> Result<(), Error> {
    if args.search.is_some() {
        // Older controllers would ignore the search. They do not know this call either.
        call!(context, SignInServiceClient::get_sign_in_options, GetSignInOptionsRequest {})?;
    }
    let since = args.since.and_then(|ago| SystemTime::now().checked_sub(ago)).map(Into::into);
    let search = args.search.clone().unwrap_or_default();
    let mut request =
        ListAuditRequest { page_size: args.limit, since, search, ..ListAuditRequest::default() };
    let limit = if args.since.is_some() { usize::MAX } else { args.limit as usize };
    let mut entries = Vec::new();
    // The pages of a search can be short.
    while entries.len() < limit {
        let page = call!(context, AccessServiceClient::list_audit, request.clone())?;
        entries.extend(page.entries);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    entries.truncate(limit);
    // Oldest first, like events.
    entries.reverse();
    context.answer(|| json::array(&entries), || pages::audit(&entries))
}
