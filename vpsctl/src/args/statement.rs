//! `vpsctl price` and `statement`.

use clap::{Args, Subcommand};

use crate::parse::{
    self,
    billing::{PriceChange, amount, price},
};

#[derive(Debug, Subcommand)]
pub(crate) enum PriceCommand {
    /// Show the prices of everything except plans
    #[command(alias = "list")]
    Show,
    /// Change prices from now on, also for existing resources; the others are kept
    #[command(after_help = "\
A PRICE is hourly=AMOUNT, monthly=AMOUNT or both, comma-separated. With both, the monthly amount is
a cap. An omitted amount is kept; none removes an amount or the whole price.

Example:
  vpsctl price set --currency EUR --volume monthly=0.05 --ipv4 hourly=0.002,monthly=1")]
    Set(Box<SetPricesArgs>),
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub(crate) struct SetPricesArgs {
    /// The currency of all prices, such as EUR; required the first time
    #[arg(long, value_name = "CODE")]
    pub(crate) currency: Option<String>,
    /// For each GiB of a tenant's volume or of a disk add-on
    #[arg(long = "volume", value_name = "PRICE", value_parser = price)]
    pub(crate) volume_price: Option<PriceChange>,
    /// For each floating or unassigned primary IPv4 address, and each IPv4 address of a domain after its first
    #[arg(long, value_name = "PRICE", value_parser = price)]
    pub(crate) ipv4: Option<PriceChange>,
    /// For each floating or unassigned primary IPv6 address
    #[arg(long, value_name = "PRICE", value_parser = price)]
    pub(crate) ipv6: Option<PriceChange>,
    /// For each GiB of a tenant's snapshot or image
    #[arg(long = "snapshot", value_name = "PRICE", value_parser = price)]
    pub(crate) snapshot_price: Option<PriceChange>,
    /// For each GiB of a backup that a tenant has made
    #[arg(long, value_name = "PRICE", value_parser = price)]
    pub(crate) backup: Option<PriceChange>,
    /// For each GiB of a memory add-on
    #[arg(long, value_name = "PRICE", value_parser = price)]
    pub(crate) memory: Option<PriceChange>,
    /// For each GiB above a plan's traffic allowance, or none
    #[arg(long, value_name = "AMOUNT", value_parser = amount)]
    pub(crate) traffic: Option<String>,
    /// Let a VPS that its tenant has ordered earn its traffic allowance by the hour, instead of having
    /// all of it at once [default in the first price list: true]
    #[arg(long, value_name = "BOOL")]
    pub(crate) hourly_allowance: Option<bool>,
    /// The storage pool for tenants' new volumes; none for each node's first pool
    #[arg(long, value_name = "POOL", value_parser = parse::or_none(parse::pool))]
    pub(crate) volume_pool: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum StatementCommand {
    /// Show a tenant's charges in one month
    Show {
        /// The tenant [default: the token's tenant]
        #[arg(long, value_parser = parse::tenant)]
        tenant: Option<String>,
        #[command(flatten)]
        args: StatementArgs,
    },
    /// List one month's statements of all tenants that have charges, including deleted tenants
    #[command(after_help = "Example:\n  vpsctl statement list --month 2026-12 --csv > 2026-12.csv")]
    List(StatementArgs),
    /// Add a line with a negative amount to a tenant's current statement; it cannot be removed
    #[command(
        after_help = "Example:\n  vpsctl statement credit acme 4.50 --reason \"Outage on 3 May\""
    )]
    Credit {
        /// The tenant
        #[arg(value_parser = parse::tenant)]
        tenant: String,
        /// The amount, without a sign or a currency
        #[arg(value_parser = parse::billing::money)]
        amount: String,
        /// One line that the tenant sees
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct StatementArgs {
    /// The month (UTC), at most three months ago [default: the current month so far]
    #[arg(long, value_name = "YYYY-MM", value_parser = parse::billing::month)]
    pub(crate) month: Option<String>,
    /// Print CSV, with a row for each charge
    #[arg(long)]
    pub(crate) csv: bool,
}
