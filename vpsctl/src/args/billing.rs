//! `vpsctl tenant`, `plan`, `vps`, `usage` and `webhook`.

use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::v1::{Quota, TrafficThreshold};
use drover_types::{MemoryBytes, Vcpus};

use super::{Detach, SeedArgs, Yes, domain::DomainName};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum TenantCommand {
    /// Create a tenant; domains with the label tenant=NAME are its own
    #[command(after_help = "Example:\n  vpsctl tenant create acme --quota domains=5,memory=64GiB")]
    Create(TenantArgs),
    /// Change a tenant
    Set(TenantArgs),
    /// List the tenants with what they use of their quotas
    List,
    /// Show one tenant
    Show(TenantName),
    /// Delete a tenant that has no domains, and revoke its tokens
    Delete(TenantName),
}

#[derive(Args, Debug)]
pub(crate) struct TenantName {
    /// The tenant's name, such as acme
    #[arg(value_name = "NAME", value_parser = parse::tenant)]
    pub(crate) tenant: String,
}

#[derive(Args, Debug)]
pub(crate) struct TenantArgs {
    #[command(flatten)]
    pub(crate) name: TenantName,
    /// Its name for people
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// The whole quota: some of domains=N,vcpus=N,memory=SIZE,disk=SIZE,ipv4=N; or none
    #[arg(long, value_name = "LIMITS", value_parser = parse::billing::quota)]
    pub(crate) quota: Option<Quota>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    /// Create a plan
    #[command(
        mut_arg("memory", |flag| flag.required(true)),
        mut_arg("disk", |flag| flag.required(true)),
        after_help = "\
Example:
  vpsctl plan create small --memory 1GiB --disk 20GiB --network lan --port 1Gbit \\
      --traffic 1TiB --threshold 80 --threshold 100=10Mbit --metadata month=4.00"
    )]
    Create(Box<PlanArgs>),
    /// Make a plan's next version; domains keep the one that they were sold
    Set(Box<PlanArgs>),
    /// List the plans in their newest versions
    List,
    /// Show one plan
    Show {
        #[command(flatten)]
        name: PlanName,
        /// Which version [default: the newest]
        #[arg(value_name = "VERSION")]
        number: Option<u32>,
    },
    /// Delete a plan that no domain has
    Delete(PlanName),
}

#[derive(Args, Debug)]
pub(crate) struct PlanName {
    /// The plan's name, such as small
    #[arg(value_name = "NAME", value_parser = parse::plan)]
    pub(crate) plan: String,
}

#[derive(Args, Debug)]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    pub(crate) name: PlanName,
    /// Its name for people
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// Virtual CPUs; a new plan has 1 otherwise
    #[arg(long, value_name = "N", value_parser = parse::vcpus)]
    pub(crate) vcpus: Option<Vcpus>,
    /// Memory, such as 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: Option<MemoryBytes>,
    /// Its disk, such as 20GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_bytes)]
    pub(crate) disk: Option<u64>,
    /// The disk's pool
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// The network that gives its addresses
    #[arg(long, value_name = "NETWORK", value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// The port's speed, such as 1Gbit, or off
    #[arg(long, value_name = "RATE", value_parser = parse::firewall::bandwidth)]
    pub(crate) port: Option<u64>,
    /// Traffic in a month, such as 1TiB
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    pub(crate) traffic: Option<u64>,
    /// Whether only what is sent counts as traffic
    #[arg(long, value_name = "BOOL")]
    pub(crate) incoming_is_free: Option<bool>,
    /// At a percent of the traffic: an event (80), a slower port (100=10Mbit) or 150=suspend; may be repeated
    #[arg(long, value_name = "PERCENT[=ACTION]", value_parser = parse::billing::threshold)]
    pub(crate) threshold: Vec<TrafficThreshold>,
    /// Snapshots that the tenant may keep
    #[arg(long, value_name = "N")]
    pub(crate) snapshots: Option<u32>,
    /// Backups that the tenant may make in a month
    #[arg(long, value_name = "N")]
    pub(crate) backups: Option<u32>,
    /// A price, or whatever else the billing system reads; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label)]
    pub(crate) metadata: Vec<(String, String)>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum VpsCommand {
    /// Create and start a tenant's domain by a plan
    #[command(
        after_help = "Example:\n  vpsctl vps order --tenant acme --plan small --image debian13 --ssh-key key.pub"
    )]
    Order(Box<OrderArgs>),
    /// Stop a domain, and let nobody start it
    Suspend {
        #[command(flatten)]
        name: DomainName,
        /// What its tenant is told
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// End a suspension; a domain that ran starts again
    Unsuspend(DomainName),
    /// Give a domain the newest version of a plan, and say what waits for its restart
    ChangePlan {
        #[command(flatten)]
        name: DomainName,
        /// The plan
        #[arg(value_parser = parse::plan)]
        plan: String,
        /// Leave the disk as it is; needed for a plan with a smaller one
        #[arg(long)]
        keep_disk: bool,
        /// Say what would change, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Stop a domain now, and delete it later
    Terminate {
        #[command(flatten)]
        name: DomainName,
        /// How long this can be undone [default: 7d]
        #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
        undo_period: Option<Duration>,
        #[command(flatten)]
        yes: Yes,
    },
    /// Keep a terminated domain; one that ran starts again
    Undo(DomainName),
    /// Give a domain's first interface another address, and print it
    AddAddress {
        #[command(flatten)]
        name: DomainName,
        /// The address [default: the network chooses]
        address: Option<String>,
        /// From this network [default: the interface's own]
        #[arg(long, value_parser = parse::network)]
        network: Option<String>,
        /// Choose one of IPv6
        #[arg(long, conflicts_with = "address")]
        ipv6: bool,
    },
    /// Take an address from a domain
    RemoveAddress {
        #[command(flatten)]
        name: DomainName,
        /// The address
        address: String,
    },
    /// Set the reverse DNS name of an address; a webhook hands it on
    ReverseDns {
        #[command(flatten)]
        name: DomainName,
        /// One of the domain's addresses
        address: String,
        /// Its name [default: none any more]
        host_name: Option<String>,
    },
    /// Print the path of a link that opens the domain in the browser, once
    Link(DomainName),
}

#[derive(Args, Debug)]
pub(crate) struct OrderArgs {
    /// The domain's name [default: one is chosen]
    #[arg(value_parser = parse::domain)]
    pub(crate) name: Option<String>,
    /// Whose it is
    #[arg(long, value_parser = parse::tenant)]
    pub(crate) tenant: String,
    /// What it gets
    #[arg(long, value_parser = parse::plan)]
    pub(crate) plan: String,
    /// What its disk is filled with
    #[arg(long, value_parser = parse::image)]
    pub(crate) image: String,
    /// Where its addresses come from [default: the plan's network]
    #[arg(long, value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// The billing system's id of it
    #[arg(long, value_name = "TEXT")]
    pub(crate) external_id: Option<String>,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UsageCommand {
    /// List what each domain has used in this month
    List,
    /// Show a domain's last 24 hours
    Show(DomainName),
    /// Print the records of all closed hours as CSV, or as JSON lines; the next cursor goes to stderr
    Export {
        /// Go on behind this cursor
        #[arg(long)]
        cursor: Option<String>,
        /// Only this tenant's
        #[arg(long, value_parser = parse::tenant)]
        tenant: Option<String>,
        /// Also the hours that are not closed yet; they come again
        #[arg(long)]
        include_open: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum WebhookCommand {
    /// Have events posted to a URL, and print the secret of their signatures: it is shown this once
    Create {
        #[command(flatten)]
        name: WebhookName,
        /// http://… or https://…
        url: String,
        /// Only events with this reason, such as REVERSE_DNS_CHANGED; may be repeated
        #[arg(long)]
        reason: Vec<String>,
    },
    /// Change a webhook's URL or reasons, or rotate its secret; queued events are kept
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Update {
        #[command(flatten)]
        name: WebhookName,
        /// The new URL: http://… or https://…
        #[arg(long, group = "change")]
        url: Option<String>,
        /// Only events with this reason; may be repeated, and replaces the current list
        #[arg(long, group = "change")]
        reason: Vec<String>,
        /// Post all events
        #[arg(long, group = "change", conflicts_with = "reason")]
        all_reasons: bool,
        /// Generate and print a new secret; the previous one also signs for 24 hours
        #[arg(long, group = "change")]
        rotate_secret: bool,
    },
    /// List the webhooks
    List,
    /// Show what a webhook has not delivered, and why
    Show(WebhookName),
    /// Try all that is not delivered now
    Retry(WebhookName),
    /// Delete a webhook, with what it has not delivered
    Delete(WebhookName),
}

#[derive(Args, Debug)]
pub(crate) struct WebhookName {
    /// The webhook's name, such as dns
    #[arg(value_name = "NAME", value_parser = parse::webhook)]
    pub(crate) webhook: String,
}
