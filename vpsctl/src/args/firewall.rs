//! `vpsctl firewall`.

use clap::{Args, Subcommand, ValueEnum};
use drover_proto::v1::{FirewallAction, FirewallDirection, SourceCheck};

use super::{ForTenant, SharedFirewallCommand, domain::DomainName};
use crate::parse;
use crate::parse::firewall::Service;

#[derive(Debug, Subcommand)]
pub(crate) enum FirewallCommand {
    /// Show a domain's firewall rules, rate limits and dropped packet counts
    Show(DomainName),
    /// Set a domain's default firewall actions, anti-spoofing and rate limits
    #[command(after_help = "\
Examples:
  vpsctl firewall set web1 --incoming drop
  vpsctl firewall set web1 --bandwidth 200Mbit --packets 50000
  vpsctl firewall set router1 --source-check off")]
    Set(SetFirewallArgs),
    /// Add a rule that accepts new connections
    #[command(after_help = "\
Examples:
  vpsctl firewall allow web1 in tcp/80,443
  vpsctl firewall allow web1 in tcp/22 --remote 203.0.113.0/24
  vpsctl firewall allow web1 in icmp
  vpsctl firewall allow web1 in gre --remote 198.51.100.7")]
    Allow(AddRuleArgs),
    /// Add a rule that drops new connections
    #[command(after_help = "\
Example:
  vpsctl firewall deny web1 out tcp/25")]
    Deny(AddRuleArgs),
    /// Remove rules by their numbers
    Remove {
        #[command(flatten)]
        name: DomainName,
        /// Rule numbers, as listed by `firewall show`
        #[arg(required = true, value_name = "NUMBER")]
        number: Vec<usize>,
    },
    /// Manage rules that a domain's own firewall cannot override
    #[command(
        subcommand,
        after_help = "\
The rules of the domain, its plan and its network are evaluated in this order, and the first match
applies. Connections that they do not deny pass on to the domain's own firewall.

Examples:
  vpsctl firewall provider deny networks/public out tcp/25
  vpsctl firewall provider allow domains/mail1 out tcp/25"
    )]
    Provider(ProviderCommand),
    /// Manage firewalls that several domains of a tenant share
    #[command(after_help = "\
Examples:
  vpsctl firewall shared create web
  vpsctl firewall shared allow web in tcp/22,80,443
  vpsctl firewall shared attach web --selector role=web")]
    Shared(ForTenant<SharedFirewallCommand>),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ProviderCommand {
    /// List the provider rules of a network, plan or domain
    Show(RuleOwner),
    /// Add a rule that exempts new connections from later provider rules
    Allow {
        #[command(flatten)]
        owner: RuleOwner,
        #[command(flatten)]
        rule: RuleArgs,
    },
    /// Add a rule that drops new connections
    Deny {
        #[command(flatten)]
        owner: RuleOwner,
        #[command(flatten)]
        rule: RuleArgs,
    },
    /// Remove provider rules by their numbers
    Remove {
        #[command(flatten)]
        owner: RuleOwner,
        /// Rule numbers, as listed by `firewall provider show`
        #[arg(required = true, value_name = "NUMBER")]
        number: Vec<usize>,
    },
}

#[derive(Args, Debug)]
pub(crate) struct RuleOwner {
    /// networks/NAME, plans/NAME or domains/NAME. A change to a plan creates a new version of it
    #[arg(value_name = "OWNER", value_parser = parse::firewall::rule_owner)]
    pub(crate) name: String,
}

#[derive(Args, Debug)]
pub(crate) struct SetFirewallArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// Default action for incoming connections that match no rule
    #[arg(long, value_name = "ACTION")]
    pub(crate) incoming: Option<Action>,
    /// Default action for outgoing connections that match no rule
    #[arg(long, value_name = "ACTION")]
    pub(crate) outgoing: Option<Action>,
    /// Anti-spoofing: drop packets that are not from the domain's own MAC and IP addresses
    #[arg(long, value_name = "on|off")]
    pub(crate) source_check: Option<Switch>,
    /// Bandwidth limit per interface and direction, such as 200Mbit; off for no limit
    #[arg(long, value_name = "RATE", value_parser = parse::firewall::bandwidth)]
    pub(crate) bandwidth: Option<u64>,
    /// Limit in packets per second, per interface and direction; off for no limit
    #[arg(long, value_name = "N", value_parser = parse::firewall::packets)]
    pub(crate) packets: Option<u64>,
}

#[derive(Args, Debug)]
pub(crate) struct AddRuleArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    #[command(flatten)]
    pub(crate) rule: RuleArgs,
}

#[derive(Args, Debug)]
pub(crate) struct RuleArgs {
    /// Direction of the connections
    #[arg(value_name = "DIRECTION")]
    pub(crate) direction: Direction,
    /// PROTOCOL or PROTOCOL/PORTS: tcp/80,443, udp/5000-5010, icmp (pings), gre, ip/47, any
    #[arg(value_name = "SERVICE", value_parser = parse::firewall::service)]
    pub(crate) service: Service,
    /// Match only these remote addresses or subnets, comma-separated
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = parse::firewall::remote)]
    pub(crate) remote: Vec<String>,
    /// Insert the rule at this position; the first matching rule applies [default: last]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) at: Option<usize>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Action {
    Accept,
    Drop,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Switch {
    On,
    Off,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Direction {
    /// To the domain
    In,
    /// From the domain
    Out,
}

impl From<Action> for FirewallAction {
    fn from(action: Action) -> Self {
        match action {
            Action::Accept => Self::Accept,
            Action::Drop => Self::Drop,
        }
    }
}

impl From<Switch> for SourceCheck {
    fn from(switch: Switch) -> Self {
        match switch {
            Switch::On => Self::On,
            Switch::Off => Self::Off,
        }
    }
}

impl From<Direction> for FirewallDirection {
    fn from(direction: Direction) -> Self {
        match direction {
            Direction::In => Self::Incoming,
            Direction::Out => Self::Outgoing,
        }
    }
}
