//! `vpsctl tenant`, `plan`, `vps`, `usage` and `webhook`.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use drover_proto::v1::{DiskLimits, Quota, SuspensionCause, TrafficThreshold};
use drover_types::{MemoryBytes, Vcpus};

use super::{
    AccountOrderArgs, AddOnArgs, Detach, ProtectionArgs, SeedArgs, Yes, domain::DomainName,
};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum TenantCommand {
    /// Create a tenant, which owns the domains labelled tenant=NAME
    #[command(after_help = "Example:\n  vpsctl tenant create acme --quota domains=5,memory=64GiB")]
    Create(TenantArgs),
    /// Change a tenant
    Set(TenantArgs),
    /// List tenants and their quota usage
    List {
        /// Only tenants with this text in their name, display name or external ID
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
    },
    /// Show one tenant
    Show(TenantName),
    /// Print the path of a single-use sign-on link to all of the tenant's resources in the web UI
    Link(TenantName),
    /// Delete a tenant that has no domains or volumes, and revoke its tokens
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
    /// Human-readable name
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// The quota: any of domains=N,vcpus=N,memory=SIZE,disk=SIZE,ipv4=N,
    /// private-networks=N,images=N,image-size=SIZE. An omitted limit is kept; none resets a limit or
    /// all. The default is no limit, except for 16 private networks, 5 images of 100GiB in total and,
    /// with ordering, 100 domains and 10TiB of disk
    #[arg(long, value_name = "LIMITS", value_parser = parse::billing::quota)]
    pub(crate) quota: Option<parse::Change<Quota>>,
    /// Let the tenant order, change and delete domains and volumes itself
    #[arg(long, value_name = "BOOL")]
    pub(crate) ordering: Option<bool>,
    /// Reject the tenant's orders that would raise its monthly cost above this amount; or none
    #[arg(long, value_name = "AMOUNT", value_parser = parse::billing::amount)]
    pub(crate) spending_limit: Option<String>,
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
      --traffic 1TiB --threshold 80 --threshold 100=10Mbit --price monthly=4.00 \\
      --location fra,ams --cpu-cap 50 --disk-limits iops=2000 --block-mail true"
    )]
    Create(Box<PlanArgs>),
    /// Create a new version of a plan; existing domains keep their version
    #[command(after_help = "\
Example:
  vpsctl plan set small --backup target=offsite,every=1d,daily=7 --failover restart")]
    Set(Box<PlanArgs>),
    /// List the latest version of each plan; a tenant sees those that it can order
    List,
    /// Show one plan
    Show {
        #[command(flatten)]
        name: PlanName,
        /// The version to show [default: the latest]
        #[arg(value_name = "VERSION")]
        number: Option<u32>,
    },
    /// Delete a plan that no domain uses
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
    /// Human-readable name
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// Virtual CPUs [default for a new plan: 1]
    #[arg(long, value_name = "N", value_parser = parse::vcpus)]
    pub(crate) vcpus: Option<Vcpus>,
    /// Memory, such as 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory)]
    pub(crate) memory: Option<MemoryBytes>,
    /// Disk size, such as 20GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::disk_bytes)]
    pub(crate) disk: Option<u64>,
    /// Storage pool for the disk
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
    /// Network to assign addresses from
    #[arg(long, value_name = "NETWORK", value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// Bandwidth limit (port speed), such as 1Gbit, or off
    #[arg(long, value_name = "RATE", value_parser = parse::firewall::bandwidth)]
    pub(crate) port: Option<u64>,
    /// Sell it only in these locations, comma-separated; the first is the default for orders
    #[arg(long, value_name = "LOCATION", value_delimiter = ',', value_parser = parse::location)]
    pub(crate) location: Vec<String>,
    /// Sell it in all locations
    #[arg(long, conflicts_with = "location")]
    pub(crate) all_locations: bool,
    /// Limit all vCPUs together to this percentage of one host CPU; 0 removes the cap
    #[arg(long, value_name = "PERCENT", value_parser = parse::cpu_cap)]
    pub(crate) cpu_cap: Option<u32>,
    /// CPU credits, such as baseline=20,budget=2h: it earns 20 % of one host CPU, and saves up to 2 CPU hours for bursts; or none
    #[arg(long, value_name = "CREDITS", value_parser = parse::or_none(parse::cpu_credits))]
    pub(crate) cpu_credits: Option<drover_proto::v1::CpuCredits>,
    /// I/O limits of the disk: iops=…, bps=… or both, comma-separated. An omitted limit is kept; none
    /// removes a limit or both
    #[arg(long, value_name = "LIMITS", value_parser = parse::limits_change)]
    pub(crate) disk_limits: Option<parse::Change<DiskLimits>>,
    /// Limit in packets per second and direction, or off
    #[arg(long, value_name = "N", value_parser = parse::firewall::packets)]
    pub(crate) packets: Option<u64>,
    /// Give each VPS a routed IPv6 prefix of this length, such as 56; none for what its network
    /// provides
    #[arg(long, value_name = "LENGTH", value_parser = parse::or_none(parse::billing::prefix_length))]
    pub(crate) ipv6_prefix: Option<u32>,
    /// Block outgoing mail (TCP port 25) until it is allowed with vpsctl vps allow-mail
    #[arg(long, value_name = "BOOL")]
    pub(crate) block_mail: Option<bool>,
    /// Reset the traffic count on the order's day of the month, instead of the first
    #[arg(long, value_name = "BOOL")]
    pub(crate) traffic_resets_on_order_day: Option<bool>,
    /// Let tenants change the guest system, firmware and TPM, for example to install Windows
    #[arg(long, value_name = "BOOL")]
    pub(crate) allow_system_change: Option<bool>,
    /// Let its domains also run on paravirtual nodes, whose isolation is weaker (experimental)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) paravirtual: Option<bool>,
    /// Monthly traffic allowance, such as 1TiB
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    pub(crate) traffic: Option<u64>,
    /// Count only outgoing traffic against the allowance [default for a new plan: true]
    #[arg(long, value_name = "BOOL")]
    pub(crate) incoming_is_free: Option<bool>,
    /// Action at a percentage of the allowance: emit an event (80), throttle (100=10Mbit) or
    /// suspend (150=suspend); may be repeated. The other thresholds are kept
    #[arg(long, value_name = "PERCENT[=ACTION]", value_parser = parse::billing::threshold)]
    pub(crate) threshold: Vec<TrafficThreshold>,
    /// Remove the threshold at this percentage; may be repeated
    #[arg(long, value_name = "PERCENT", value_parser = parse::number)]
    pub(crate) unset_threshold: Vec<u32>,
    /// Maximum number of snapshots that the tenant can keep
    #[arg(long, value_name = "N")]
    pub(crate) snapshots: Option<u32>,
    /// Maximum number of backups that the tenant can create per month
    #[arg(long, value_name = "N")]
    pub(crate) backups: Option<u32>,
    #[command(flatten)]
    pub(crate) protection: ProtectionArgs,
    /// Let tenants that have ordering enabled order the plan themselves
    #[arg(long, value_name = "BOOL")]
    pub(crate) orderable: Option<bool>,
    /// The price in statements: hourly=AMOUNT, monthly=AMOUNT or both, comma-separated. With both,
    /// the monthly amount is a cap. An omitted amount is kept; none removes an amount or the price
    #[arg(long, value_parser = parse::billing::price)]
    pub(crate) price: Option<parse::billing::PriceChange>,
    /// Make the backup policy optional, at this price in the form of --price; none includes it again
    #[arg(long, value_name = "PRICE", value_parser = parse::billing::price)]
    pub(crate) backup_price: Option<parse::billing::PriceChange>,
    /// Metadata for the billing system; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label)]
    pub(crate) metadata: Vec<(String, String)>,
    /// Remove a key of the metadata; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) unset_metadata: Vec<String>,
}

fn cause(names: &'static [&'static str]) -> impl TypedValueParser<Value = SuspensionCause> {
    PossibleValuesParser::new(names.iter().copied()).map(|name| {
        let name = format!("SUSPENSION_CAUSE_{}", name.to_ascii_uppercase());
        SuspensionCause::from_str_name(&name).unwrap_or_default()
    })
}

#[derive(Debug, Subcommand)]
pub(crate) enum VpsCommand {
    /// Create and start a VPS for a tenant from a plan
    #[command(
        after_help = "Example:\n  vpsctl vps order --tenant acme --plan small --image debian13 --ssh-key key.pub"
    )]
    Order(Box<OrderArgs>),
    /// Stop a domain and prevent it from being started
    Suspend {
        #[command(flatten)]
        name: DomainName,
        /// The reason shown to the tenant
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Suspensions with different causes are lifted separately
        #[arg(long, default_value = "billing", value_parser = cause(&["billing", "abuse"]))]
        cause: SuspensionCause,
    },
    /// Lift a suspension; if no other remains, start the domain if it was running before
    Unsuspend {
        #[command(flatten)]
        name: DomainName,
        /// The suspension to lift [default: billing, or traffic if that is the only one]
        #[arg(long, value_parser = cause(&["billing", "traffic", "abuse"]))]
        cause: Option<SuspensionCause>,
    },
    /// Cut all network traffic of a domain; the guest keeps running, and its consoles keep working
    #[command(
        after_help = "Example:\n  vpsctl vps isolate web1 --reason 'sends spam, ticket 4711'"
    )]
    Isolate {
        #[command(flatten)]
        name: DomainName,
        /// The reason shown to the tenant
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Restore the network of an isolated domain
    EndIsolation(DomainName),
    /// Switch a domain to a plan, and list every change with its old and new value
    ///
    /// On a terminal, it shows the changes and asks first. The new price applies once the guest has
    /// the new size.
    ///
    /// Each --extra flag sets the total of that add-on; the others stay. A lower --extra-ipv4
    /// releases the addresses that were added last.
    ChangePlan(ChangePlanArgs),
    /// Let a domain send mail (TCP port 25), although its plan or network blocks it
    AllowMail {
        #[command(flatten)]
        name: DomainName,
        /// Remove the exception
        #[arg(long)]
        revoke: bool,
    },
    /// Stop a domain and schedule its deletion
    Terminate {
        #[command(flatten)]
        name: DomainName,
        /// Time until deletion, during which the termination can be undone [default: 7d]
        #[arg(long, value_name = "DURATION", value_parser = parse::lifetime)]
        undo_period: Option<Duration>,
        #[command(flatten)]
        yes: Yes,
    },
    /// Undo a termination, and start the domain if it was running before
    Undo(DomainName),
    /// Add an IP address to a domain's first interface and print it
    AddAddress {
        #[command(flatten)]
        name: DomainName,
        /// The address [default: assigned from the network]
        address: Option<String>,
        /// Network to assign it from [default: the interface's network]
        #[arg(long, value_parser = parse::network)]
        network: Option<String>,
        /// Assign an IPv6 address
        #[arg(long, conflicts_with = "address")]
        ipv6: bool,
    },
    /// Remove an IP address from a domain
    RemoveAddress {
        #[command(flatten)]
        name: DomainName,
        /// The address
        address: String,
    },
    /// Set the reverse DNS (PTR) name of an address; a webhook delivers it to your DNS system
    ReverseDns {
        #[command(flatten)]
        name: DomainName,
        /// One of the domain's addresses
        address: String,
        /// The host name; omit it to remove the entry
        host_name: Option<String>,
    },
    /// Print the path of a single-use sign-on link to the domain's page in the web UI
    Link(DomainName),
}

#[derive(Args, Debug)]
pub(crate) struct OrderArgs {
    /// The domain's name [default: generated]. For a tenant, a name without the prefix TENANT-- is
    /// the default display name and host name instead
    #[arg(value_parser = parse::domain)]
    pub(crate) name: Option<String>,
    /// The tenant that owns the VPS [default: the token's tenant]
    #[arg(long, value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    /// The plan that defines its resources
    #[arg(long, value_parser = parse::billing::ordered_plan)]
    pub(crate) plan: String,
    /// The image to install; ubuntu-24.04 stands for ubuntu-24-04
    #[arg(long, value_parser = parse::billing::ordered_image)]
    pub(crate) image: String,
    /// The location [default: the plan's first]
    #[arg(long, value_parser = parse::location)]
    pub(crate) location: Option<String>,
    #[command(flatten)]
    pub(crate) add_ons: AddOnArgs,
    /// Check quota, capacity and addresses without ordering
    #[arg(long, conflicts_with = "detach")]
    pub(crate) dry_run: bool,
    /// Network to assign addresses from [default: the location's or the plan's network]
    #[arg(long, value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// The ID of this VPS in the billing system
    #[arg(long, value_name = "TEXT")]
    pub(crate) external_id: Option<String>,
    #[command(flatten)]
    pub(crate) account: AccountOrderArgs,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) seed: SeedArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UsageCommand {
    /// List each domain's usage in the current month, and its traffic since the last reset
    List,
    /// Show a domain's hourly usage for the last 24 hours
    Show(DomainName),
    /// List a domain's traffic in its current period and up to 12 earlier ones
    Periods(DomainName),
    /// Export final hourly usage records as CSV or JSON lines; prints the next cursor to stderr
    Export {
        /// Resume after this cursor
        #[arg(long)]
        cursor: Option<String>,
        /// Export only this tenant's records
        #[arg(long, value_parser = parse::tenant)]
        tenant: Option<String>,
        /// Include hours that are not final yet; the next export repeats them
        #[arg(long)]
        include_open: bool,
        /// Export the tenants' unassigned floating addresses, private networks and images instead
        #[arg(long)]
        tenant_records: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum WebhookCommand {
    /// Create a webhook and print its signing secret, which is shown only once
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
    /// Show a webhook's undelivered events and their errors
    Show(WebhookName),
    /// Retry all undelivered events now
    Retry(WebhookName),
    /// Delete a webhook and its undelivered events
    Delete(WebhookName),
}

#[derive(Args, Debug)]
pub(crate) struct WebhookName {
    /// The webhook's name, such as dns
    #[arg(value_name = "NAME", value_parser = parse::webhook)]
    pub(crate) webhook: String,
}

#[derive(Args, Debug)]
pub(crate) struct ChangePlanArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The plan
    #[arg(value_parser = parse::plan)]
    pub(crate) plan: String,
    /// The version of the plan, which only staff may choose [default: the latest]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) version: Option<u32>,
    /// Keep the price that the domain pays now, which only staff may choose
    #[arg(long)]
    pub(crate) keep_price: bool,
    /// Keep the current disk size; required if the plan's disk is smaller, which only staff may choose
    #[arg(long)]
    pub(crate) keep_disk: bool,
    /// Start a stopped domain once it has the new size
    #[arg(long)]
    pub(crate) start: bool,
    /// Show the changes without applying them
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) yes: Yes,
    #[command(flatten)]
    pub(crate) add_ons: AddOnArgs,
}
