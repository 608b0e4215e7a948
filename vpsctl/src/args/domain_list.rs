//! Arguments of `vpsctl domain list`.

use clap::Args;
use drover_proto::v1::DomainState;

use crate::parse;

const STANDINGS: [&str; 3] = ["suspended", "terminated", "isolated"];

#[derive(Args, Debug)]
pub(crate) struct ListArgs {
    /// Only domains on this node
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: Option<String>,
    /// Only domains with this label; may be repeated, and all must match
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = parse::label_filter)]
    pub(crate) label: Vec<String>,
    /// Only domains with this text in their name, external ID, host name, addresses or label
    /// values
    #[arg(long, value_name = "TEXT")]
    pub(crate) search: Option<String>,
    /// Only domains in this state, such as running, stopped, failed or lost; may be repeated
    #[arg(long, value_name = "STATE", value_parser = state, value_delimiter = ',')]
    pub(crate) state: Vec<DomainState>,
    /// Only domains of this tenant
    #[arg(long, value_name = "TENANT", value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    /// Only domains of this plan
    #[arg(long, value_name = "PLAN", value_parser = parse::plan)]
    pub(crate) plan: Option<String>,
    /// Only domains that must run in this location
    #[arg(long, value_name = "LOCATION", value_parser = parse::location)]
    pub(crate) location: Option<String>,
    /// Only domains with this standing
    #[arg(long, value_parser = STANDINGS)]
    pub(crate) standing: Option<String>,
}

fn state(text: &str) -> Result<DomainState, &'static str> {
    if STANDINGS.iter().any(|standing| standing.eq_ignore_ascii_case(text)) {
        return Err("suspended, terminated and isolated are not states: use --standing");
    }
    DomainState::from_str_name(&format!("DOMAIN_STATE_{}", text.to_ascii_uppercase()))
        .filter(|state| *state != DomainState::Unspecified)
        .ok_or(
            "expected pending, starting, running, migrating, stopping, stopped, failed, lost, \
             deleting or saved",
        )
}
