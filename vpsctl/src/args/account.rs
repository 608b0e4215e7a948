//! `vpsctl resource`, `firewall shared` and `placement-group`.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::RuleArgs;
use crate::parse;

/// A collection of `ListResources`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum ResourceKind {
    #[value(alias = "domains", alias = "vps")]
    Domain,
    #[value(alias = "volumes")]
    Volume,
    #[value(alias = "networks")]
    Network,
    Floating,
    #[value(alias = "images")]
    Image,
    #[value(alias = "ssh-keys")]
    SshKey,
    #[value(alias = "firewalls")]
    Firewall,
    #[value(alias = "placement-groups")]
    PlacementGroup,
    #[value(hide = true)]
    Plan,
}

impl ResourceKind {
    pub(crate) fn collection(self) -> &'static str {
        match self {
            Self::Domain => "domains",
            Self::Volume => "volumes",
            Self::Network => "networks",
            Self::Floating => "floatingAddresses",
            Self::Image => "images",
            Self::SshKey => "sshKeys",
            Self::Firewall => "sharedFirewalls",
            Self::PlacementGroup => "placementGroups",
            Self::Plan => "plans",
        }
    }
}

// A group of commands that all act on one tenant.
#[derive(Args, Debug)]
pub(crate) struct ForTenant<C: Subcommand> {
    /// The tenant [default: the token's tenant]
    #[arg(long, global = true, value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    #[command(subcommand)]
    pub(crate) command: C,
}

#[derive(Args, Debug)]
pub(crate) struct ResourceName {
    /// Its display name or ID
    #[arg(value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) text: String,
}

#[derive(Args, Debug)]
pub(crate) struct NewResource {
    /// Its display name; the ID is generated
    #[arg(value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) display_name: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ResourceCommand {
    /// List a tenant's resources of one kind, with their display names, labels and protections
    List {
        /// The kind of resource
        kind: ResourceKind,
        /// Only those whose labels match, such as role=web,env!=test
        #[arg(long)]
        selector: Option<String>,
    },
    /// Rename, label or protect a tenant's resource
    #[command(after_help = "\
Example:
  vpsctl resource set domain web1 --display-name shop --label role=web --delete-protection true")]
    Set(SetResourceArgs),
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct SetResourceArgs {
    /// The kind of resource
    pub(crate) kind: ResourceKind,
    #[command(flatten)]
    pub(crate) name: ResourceName,
    /// The new display name
    #[arg(long, group = "change", value_name = "TEXT", value_parser = parse::display_name)]
    pub(crate) display_name: Option<String>,
    /// One line of notes
    #[arg(long, group = "change", value_name = "TEXT")]
    pub(crate) description: Option<String>,
    /// Add or change one of the tenant's labels; may be repeated
    #[arg(long, group = "change", value_name = "KEY=VALUE", value_parser = parse::label)]
    pub(crate) label: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long, group = "change", value_name = "KEY")]
    pub(crate) unset_label: Vec<String>,
    /// Prevent the tenant from deleting it
    #[arg(long, group = "change", value_name = "BOOL")]
    pub(crate) delete_protection: Option<bool>,
    /// Prevent the tenant from reinstalling the domain
    #[arg(long, group = "change", value_name = "BOOL")]
    pub(crate) reinstall_protection: Option<bool>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SharedFirewallCommand {
    /// Create a shared firewall without rules
    Create(NewResource),
    /// List a tenant's shared firewalls
    List,
    /// Show a shared firewall's rules and domains
    Show(ResourceName),
    /// Add a rule to a shared firewall; the first outgoing rule blocks all other outgoing connections
    Allow {
        #[command(flatten)]
        name: ResourceName,
        #[command(flatten)]
        rule: RuleArgs,
    },
    /// Remove rules from a shared firewall by their numbers
    Remove {
        #[command(flatten)]
        name: ResourceName,
        /// Rule numbers, as listed by `firewall shared show`
        #[arg(required = true, value_name = "NUMBER")]
        number: Vec<usize>,
    },
    /// Apply a shared firewall to domains, which then drop incoming connections that no rule allows
    Attach(FirewallTargetArgs),
    /// Remove domains or label selectors from a shared firewall
    Detach(FirewallTargetArgs),
    /// Delete a shared firewall that applies to no domain
    Delete(ResourceName),
}

#[derive(Args, Debug)]
pub(crate) struct FirewallTargetArgs {
    #[command(flatten)]
    pub(crate) name: ResourceName,
    /// The domains' display names or IDs
    #[arg(value_name = "DOMAIN", required_unless_present = "selector", value_parser = parse::display_name)]
    pub(crate) domains: Vec<String>,
    /// All present and future domains whose labels match, such as role=web; may be repeated
    #[arg(long)]
    pub(crate) selector: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlacementGroupCommand {
    /// Create a placement group
    Create(NewResource),
    /// List a tenant's placement groups and their domains
    List,
    /// Move a domain into a placement group that has no member on its node
    Add {
        #[command(flatten)]
        name: ResourceName,
        /// The domain's display name or ID
        #[arg(value_name = "DOMAIN", value_parser = parse::display_name)]
        member: String,
    },
    /// Take a domain out of its placement group
    Remove {
        /// The domain's display name or ID
        #[arg(value_name = "DOMAIN", value_parser = parse::display_name)]
        member: String,
    },
    /// Delete a placement group; its domains stay where they are
    Delete(ResourceName),
}

#[derive(Args, Debug, Default, PartialEq)]
pub(crate) struct AccountOrderArgs {
    /// The tenant's name for the VPS, which can be changed later
    #[arg(long, value_name = "TEXT", value_parser = parse::display_name)]
    pub(crate) display_name: Option<String>,
    /// One of the tenant's own labels; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label)]
    pub(crate) label: Vec<(String, String)>,
    /// Authorise a key from vpsctl ssh-key list; may be repeated
    #[arg(long, value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) stored_key: Vec<String>,
    /// Add an interface in this private network; may be repeated
    #[arg(long, value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) private_network: Vec<String>,
    /// Give it no public IPv4 address. With --without-ipv6 too, it needs --private-network
    #[arg(long)]
    pub(crate) without_ipv4: bool,
    /// Give it no public IPv6 address
    #[arg(long)]
    pub(crate) without_ipv6: bool,
    /// Use this unassigned primary address instead of a new one; once for each IP version
    #[arg(long, value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) primary_address: Vec<String>,
    /// Attach this detached volume of the tenant; may be repeated
    #[arg(long = "volume", value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) volumes: Vec<String>,
    /// Apply this shared firewall; may be repeated
    #[arg(long, value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) firewall: Vec<String>,
    /// Create it on a node that has no other member of this placement group
    #[arg(long, value_name = "NAME", value_parser = parse::display_name)]
    pub(crate) placement_group: Option<String>,
}
