//! Text output for tokens and the audit log.

use std::time::SystemTime;

use drover_proto::v1::{AuditEntry, Token, WhoAmIResponse};
use prost_types::Timestamp;

use super::{Page, cluster::seconds_only};
use crate::out::{
    human::{age, enum_name, or_dash, short, short_or_dash},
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
    match token.expire_time.as_ref() {
        Some(end) => line.push_str(&format!(", expires {}", time(Some(end)))),
        None => line.push_str(", never expires"),
    }
    line
}

/// The tokens, by name.
pub(crate) fn tokens(tokens: &[Token], now: SystemTime) -> String {
    let mut table = Table::new(&["NAME", "ROLE", "TENANT", "STATE", "EXPIRES", "LAST USE", "AGE"]);
    for token in tokens {
        let state = match token {
            token if token.valid => "valid",
            token if token.revoke_time.is_some() => "revoked",
            _ => "expired",
        };
        table.row(vec![
            short(&token.name).to_owned(),
            role(token.role()),
            or_dash(&token.tenant),
            state.to_owned(),
            or_dash(&time(token.expire_time.as_ref())),
            or_dash(&time(token.last_use_time.as_ref())),
            age(token.create_time.as_ref(), now),
        ]);
    }
    table.render()
}

/// The caller's identity.
pub(crate) fn who(me: &WhoAmIResponse) -> String {
    let mut page = Page::default();
    match &me.token {
        Some(token) => {
            let name = if token.name.is_empty() { "admin token (--admin-token-file)" } else { "" };
            page.line("token", if name.is_empty() { short(&token.name) } else { name });
            page.line("role", &role(token.role()));
            page.line("tenant", &token.tenant);
            page.line("expires", &time(token.expire_time.as_ref()));
        }
        None => page.line("token", "none"),
    }
    let closed = if me.closed { "authentication required" } else { "authentication not required" };
    page.line("cluster", closed);
    page.text
}

/// The audit log, oldest first.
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
            short_or_dash(&entry.token),
            or_dash(&role),
            entry.method.clone(),
            or_dash(&entry.target),
            outcome,
            or_dash(&entry.address),
        ]);
    }
    table.render()
}
