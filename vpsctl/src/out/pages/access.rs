//! Text output for tokens, the identity provider and the audit log.

use std::time::SystemTime;

use drover_proto::v1::{AuditEntry, OidcProvider, Token, WhoAmIResponse};
use prost_types::Timestamp;

use super::{Page, cluster::seconds_only, yes_or_empty};
use crate::out::{
    human::{age, enum_name, or_dash, period, short, short_or_dash},
    table::Table,
};

fn role(role: drover_proto::v1::Role) -> String {
    enum_name(role.as_str_name(), "ROLE_")
}

fn time(time: Option<&Timestamp>) -> String {
    time.map(|time| seconds_only(&time.to_string())).unwrap_or_default()
}

/// A one-line summary of a token.
pub(crate) fn token_line(token: &Token) -> String {
    let mut line = format!("{}, role {}", short(&token.name), role(token.role()));
    if !token.tenant.is_empty() {
        line.push_str(&format!(" of {}", token.tenant));
    }
    if token.may_order {
        line.push_str(", may order");
    }
    match token.expire_time.as_ref() {
        Some(end) => line.push_str(&format!(", expires {}", time(Some(end)))),
        None => line.push_str(", never expires"),
    }
    line
}

/// A revoked token, and what was revoked with it.
pub(crate) fn revocation(token: &Token) -> String {
    let also = token.also_revoked.clone().unwrap_or_default();
    let mut text = format!("{} is revoked\n", short(&token.name));
    for name in &also.tokens {
        text.push_str(&format!("also revoked: {}\n", short(name)));
    }
    for (count, kind) in [
        (also.token_count.saturating_sub(also.tokens.len() as u32), "further token"),
        (also.link_count, "sign-on link"),
        (also.join_token_count, "join token"),
    ] {
        match count {
            0 => {}
            1 => text.push_str(&format!("also revoked: 1 {kind}\n")),
            _ => text.push_str(&format!("also revoked: {count} {kind}s\n")),
        }
    }
    text
}

/// The tokens, by name.
pub(crate) fn tokens(tokens: &[Token], now: SystemTime) -> String {
    let header = ["NAME", "ROLE", "TENANT", "STATE", "EXPIRES", "LAST USE", "AGE", "PERSON"];
    let columns = header.len() - usize::from(tokens.iter().all(|token| token.person.is_empty()));
    let mut table = Table::new(&header[..columns]);
    for token in tokens {
        let state = match token {
            token if token.valid => "valid",
            token if token.revoke_time.is_some() => "revoked",
            _ => "expired",
        };
        let cells = [
            short(&token.name).to_owned(),
            role(token.role()),
            or_dash(&token.tenant),
            state.to_owned(),
            or_dash(&time(token.expire_time.as_ref())),
            or_dash(&time(token.last_use_time.as_ref())),
            age(token.create_time.as_ref(), now),
            or_dash(&token.person),
        ];
        table.row(cells[..columns].to_vec());
    }
    table.optional_column("CREATED BY", tokens.iter().map(|it| short(&it.creator).to_owned()));
    table.optional_column("MAY ORDER", tokens.iter().map(|it| yes_or_empty(it.may_order)));
    table.render()
}

/// The caller's identity.
pub(crate) fn who(me: &WhoAmIResponse) -> String {
    let mut page = Page::default();
    match &me.token {
        Some(token) => {
            let name = match short(&token.name) {
                "" if token.role() == drover_proto::v1::Role::Tenant => "from a sign-on link",
                "" => "admin token (--admin-token-file)",
                name => name,
            };
            page.line("token", name);
            page.line("person", &token.person);
            page.line("role", &role(token.role()));
            page.line("tenant", &token.tenant);
            page.line("may order", &yes_or_empty(token.may_order));
            page.line("domain", short(&me.domain));
            page.line("expires", &time(token.expire_time.as_ref()));
        }
        None => page.line("token", "none"),
    }
    let closed = if me.closed { "authentication required" } else { "authentication not required" };
    page.line("cluster", closed);
    page.text
}

/// The identity provider.
pub(crate) fn oidc_provider(provider: &OidcProvider) -> String {
    if provider.issuer.is_empty() {
        return "no identity provider is configured: see vpsctl oidc set --help\n".to_owned();
    }
    let mut page = Page::default();
    page.line("issuer", &provider.issuer);
    page.line("client ID", &provider.client_id);
    page.line("display name", &provider.display_name);
    for url in &provider.redirect_urls {
        page.line("redirect URL", url);
    }
    page.line("scopes", &provider.scopes.join(", "));
    page.line("groups claim", &provider.groups_claim);
    for entry in &provider.roles {
        page.line("group", &format!("{}: {}", entry.group, role(entry.role())));
    }
    page.line("session", &provider.session_lifetime.as_ref().map(period).unwrap_or_default());
    page.line("trusts", if provider.ca_pem.is_empty() { "system CAs" } else { "custom CAs" });
    page.text
}

/// The audit log, oldest first. A session is shown by its person.
pub(crate) fn audit(entries: &[AuditEntry]) -> String {
    let mut table = Table::new(&["TIME", "TOKEN", "ROLE", "CALL", "TARGET", "OUTCOME", "FROM"]);
    for entry in entries {
        let outcome = match entry.count {
            0 | 1 => entry.outcome.clone(),
            count => format!("{} ({count} times)", entry.outcome),
        };
        let role = if entry.role == 0 { String::new() } else { role(entry.role()) };
        table.row(vec![
            time(entry.time.as_ref()),
            if entry.person.is_empty() {
                short_or_dash(&entry.token)
            } else {
                entry.person.clone()
            },
            or_dash(&role),
            entry.method.clone(),
            or_dash(&entry.target),
            outcome,
            or_dash(&entry.address),
        ]);
    }
    table.optional_column("CHANGES", entries.iter().map(|it| super::changes::summary(&it.changes)));
    table.render()
}
