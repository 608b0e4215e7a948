//! `vpsctl login`, `logout`, `whoami`, `token` and `audit`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1;

use crate::parse;

#[derive(Args, Debug)]
#[command(after_help = "\
Reads the token from a prompt, stdin or a file. The token and the --ca certificate are saved in
$XDG_CONFIG_HOME/drover/login.json (under ~/.config by default), readable only by you, and are used
only with these servers. Scripts can set DROVER_TOKEN or DROVER_TOKEN_FILE instead.

Examples:
  vpsctl login --server 10.0.0.1,10.0.0.2,10.0.0.3 --ca ca.crt
  vpsctl login --context staging --server 10.1.0.1 --ca staging.crt     a second cluster
  vpsctl login --ca ca.crt --token-file /run/secrets/drover")]
pub(crate) struct LoginArgs {
    /// Read the token from this file
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List saved logins
    List,
    /// Select the login to use when --context is not given
    Use {
        /// The name given to vpsctl login --context, or default
        #[arg(value_name = "NAME", value_parser = parse::context)]
        chosen: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print its secret, which is shown only once
    #[command(after_help = "\
Permissions by role:
  administrator  everything
  operator       nodes, drains, migrations, images, networks, snapshots; reads everything except
                 webhooks, tokens and the audit log
  support        power, rescue and consoles of domains; reads everything except user data,
                 snapshot contents, webhooks, tokens and the audit log
  billing        tenants, plans, orders; creates, resizes, stops and deletes domains and volumes
  tenant         power, consoles, rescue, ISOs, firewall rules, snapshots, backups and
                 reinstallation of its own domains: those with the label tenant=TENANT; its images,
                 private networks, floating addresses, SSH keys and tokens

With a tenant's token, give only a name, and optionally --expires. It gets the prefix TENANT--.

Examples:
  vpsctl token create whmcs --role billing --expires 365d
  vpsctl token create panel-acme --role tenant --tenant acme
  vpsctl token create terraform --expires 90d     as the tenant acme: acme--terraform
  vpsctl -o json token create ci --role support | jq -r .secret")]
    Create(CreateTokenArgs),
    /// List tokens, without their secrets
    List,
    /// Revoke a token, and the tokens, sign-on links and join tokens that descend from it
    ///
    /// Open consoles and watch streams end too. Use this for a token that has leaked. To replace a
    /// token and keep what it has created, use vpsctl token rotate.
    Revoke {
        #[command(flatten)]
        name: TokenName,
        #[command(flatten)]
        yes: super::Yes,
    },
    /// Replace a token's secret and print the new one; what the token has created stays valid
    ///
    /// The previous secret stops working at once. An expired token becomes valid again. After
    /// rotating your own token, save the new secret with vpsctl login.
    #[command(after_help = "\
Examples:
  vpsctl token rotate whmcs
  vpsctl token rotate whmcs --expires 365d")]
    Rotate {
        #[command(flatten)]
        name: TokenName,
        /// Lifetime from now, such as 12h or 30d [default: as long as before]
        #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
        expires: Option<Duration>,
    },
}

#[derive(Args, Debug)]
pub(crate) struct TokenName {
    /// The token's name, such as ci or tokens/ci
    #[arg(value_name = "NAME", value_parser = parse::token)]
    pub(crate) token: String,
}

#[derive(Args, Debug)]
pub(crate) struct CreateTokenArgs {
    #[command(flatten)]
    pub(crate) name: TokenName,
    /// The role that determines its permissions; required unless a tenant creates the token
    #[arg(long)]
    pub(crate) role: Option<Role>,
    /// The tenant whose domains it can access; required with --role tenant
    #[arg(long, value_name = "TENANT", required_if_eq("role", "tenant"))]
    pub(crate) tenant: Option<String>,
    /// Let a tenant's token order, change and delete domains and volumes, while the tenant has
    /// ordering enabled
    #[arg(long)]
    pub(crate) may_order: bool,
    /// Lifetime, such as 12h or 30d [default: never expires]
    #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
    pub(crate) expires: Option<Duration>,
    /// Rate limit in API calls per second [default: 100 for tenants, unlimited for administrators,
    /// otherwise 500]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,
}

/// A token's role.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Role {
    Administrator,
    Operator,
    Support,
    Billing,
    Tenant,
}

impl From<Role> for v1::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Administrator => Self::Administrator,
            Role::Operator => Self::Operator,
            Role::Support => Self::Support,
            Role::Billing => Self::Billing,
            Role::Tenant => Self::Tenant,
        }
    }
}

#[derive(Args, Debug)]
#[command(after_help = "\
The audit log records changes and denied calls, including those without a valid token. It omits
successful reads, and the anonymous calls that a cluster without required authentication accepts.

Examples:
  vpsctl audit --since 2h
  vpsctl audit --search ada@example.com
  vpsctl -o json audit --since 7d | jq '.[] | select(.token == \"tokens/ci\")'")]
pub(crate) struct AuditArgs {
    /// Show all entries newer than this, such as 2h or 7d [default: only the most recent]
    #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
    pub(crate) since: Option<Duration>,
    /// Only entries with this text in their person, token, tenant, call, target, outcome or address
    #[arg(long, value_name = "TEXT")]
    pub(crate) search: Option<String>,
    /// Number of recent entries to show, 1 to 1000
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1000),
        conflicts_with = "since"
    )]
    pub(crate) limit: u32,
}
