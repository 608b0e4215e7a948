//! `vpsctl oidc`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1::{self, GroupRole};

use super::{Yes, access::Role};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum OidcCommand {
    /// Show the identity provider, without its client secret
    Show,
    /// Configure or change the identity provider
    #[command(after_help = "\
Settings without a flag keep their values, and a repeatable flag replaces the whole list. Changing
--issuer, --client-id, --groups-claim or --group ends the sessions that it may affect.

Examples:
  vpsctl oidc set --issuer https://id.example.com/realms/staff --client-id drover \\
      --client-secret-file client.secret --redirect-url https://panel.example.com/ \\
      --group admins=administrator --group helpdesk=support
  vpsctl oidc set --session-lifetime 8h")]
    Set(Box<SetOidcArgs>),
    /// Remove the identity provider, and end all sessions of staff; tokens keep working
    Delete(Yes),
}

#[derive(Args, Debug)]
pub(crate) struct SetOidcArgs {
    /// The issuer URL, exactly as in the provider's discovery document
    #[arg(long, value_name = "URL")]
    pub(crate) issuer: Option<String>,
    /// The ID of the client that is registered at the provider
    #[arg(long, value_name = "ID")]
    pub(crate) client_id: Option<String>,
    /// A file with the client secret [default: the variable DROVER_OIDC_CLIENT_SECRET, or else the
    /// stored secret if issuer and client ID are unchanged]
    #[arg(long, value_name = "FILE")]
    pub(crate) client_secret_file: Option<PathBuf>,
    /// A public URL of the web UI, as registered at the provider; repeatable
    #[arg(long, value_name = "URL")]
    pub(crate) redirect_url: Vec<String>,
    /// The role of a group's members: administrator, operator, support or billing; repeatable, and
    /// the first match applies
    #[arg(long, value_name = "GROUP=ROLE", value_parser = group_role)]
    pub(crate) group: Vec<GroupRole>,
    /// The claim that lists the groups, with dots for nested claims [default: groups]
    #[arg(long, value_name = "CLAIM")]
    pub(crate) groups_claim: Option<String>,
    /// Scopes to request in addition to openid [default: profile,email]
    #[arg(long, value_name = "SCOPE[,SCOPE…]", value_delimiter = ',')]
    pub(crate) scope: Vec<String>,
    /// The name on the sign-in button
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// The lifetime of a session, from 5m to 7d [default: 12h]
    #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
    pub(crate) session_lifetime: Option<Duration>,
    /// CA certificates (PEM) of the provider, or none to trust the controllers' system CAs
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
}

/// Splits at the last `=`, because LDAP group names contain others.
fn group_role(text: &str) -> Result<GroupRole, String> {
    let parts = text.rsplit_once('=');
    match parts.map(|(group, role)| (group, Role::from_str(role.trim(), true))) {
        Some((group, Ok(role))) if !matches!(role, Role::Tenant) => {
            Ok(GroupRole { group: group.to_owned(), role: v1::Role::from(role).into() })
        }
        _ => Err("expected GROUP=ROLE, with the role administrator, operator, support or billing"
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_name_may_contain_equals_signs() {
        let entry = group_role("cn=Help Desk,dc=example=Support").unwrap();
        assert_eq!((&*entry.group, entry.role()), ("cn=Help Desk,dc=example", v1::Role::Support));
        for wrong in ["admins", "admins=king", "customers=tenant"] {
            assert!(group_role(wrong).is_err(), "{wrong}");
        }
    }
}
