//! `vpsctl login`, `logout`, `whoami`, `token` and `audit`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1;

use crate::parse;

#[derive(Args, Debug)]
#[command(after_help = "\
The token is typed at a prompt, or read from stdin or a file. It is kept in
$XDG_CONFIG_HOME/drover/login.json (~/.config), readable by this user alone, and is sent to these
servers only; so is the certificate of --ca. Programs set DROVER_TOKEN or DROVER_TOKEN_FILE instead.

Examples:
  vpsctl login --server 10.0.0.1,10.0.0.2,10.0.0.3
  vpsctl login --context staging --server 10.1.0.1     a second cluster: see vpsctl context
  vpsctl login --token-file /run/secrets/drover")]
pub(crate) struct LoginArgs {
    /// A file with the token
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List the logins that are kept
    List,
    /// Use this login wherever --context names no other
    Use {
        /// As it was given to vpsctl login --context, or default
        #[arg(value_name = "NAME", value_parser = parse::context)]
        chosen: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token and print it: it is shown this once
    #[command(after_help = "\
What a token of each role may do:
  administrator  everything
  operator       nodes, drains, migrations, images, networks, snapshots; reads everything
  support        power, rescue and consoles of domains; reads everything
  billing        tenants, plans, orders; creates, resizes, stops and deletes domains and volumes
  tenant         power, consoles, snapshots and reinstallation of its own domains: those with the
                 label tenant=TENANT

Examples:
  vpsctl token create whmcs --role billing --expires 365d
  vpsctl token create panel-acme --role tenant --tenant acme
  vpsctl -o json token create ci --role support | jq -r .secret")]
    Create(CreateTokenArgs),
    /// List the tokens, without what is secret
    List,
    /// Refuse a token from now on; its open consoles and watches end
    Revoke(TokenName),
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
    /// What it may do
    #[arg(long)]
    pub(crate) role: Role,
    /// Whose domains it is for; with the role tenant
    #[arg(long, value_name = "TENANT", required_if_eq("role", "tenant"))]
    pub(crate) tenant: Option<String>,
    /// It ends after this long, such as 12h or 30d [default: it does not]
    #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
    pub(crate) expires: Option<Duration>,
    /// Calls that it may make in a second [default: 100 as tenant, no limit as administrator, else 500]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,
}

/// What a token may do.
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
Changes and refused calls are written down, reads are not; nor are calls without a token.

Examples:
  vpsctl audit --since 2h
  vpsctl -o json audit --since 7d | jq '.[] | select(.token == \"tokens/ci\")'")]
pub(crate) struct AuditArgs {
    /// Everything since then, such as 2h or 7d ago [default: the newest]
    #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
    pub(crate) since: Option<Duration>,
    /// How many of the newest, 1 to 1000
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1000),
        conflicts_with = "since"
    )]
    pub(crate) limit: u32,
}
