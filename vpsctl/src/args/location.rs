//! `vpsctl location` and `vpsctl stock`, and the flags for add-ons.

use clap::{Args, Subcommand};
use drover_proto::v1::AddOns;

use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum LocationCommand {
    /// Create a location, which consists of the nodes labelled location=NAME
    #[command(after_help = "\
Example:
  vpsctl location create fra --display-name Frankfurt --network fra-public
  vpsctl node set host1 --label location=fra")]
    Create(SetLocationArgs),
    /// Change a location's display name or network
    Set(SetLocationArgs),
    /// List the locations
    List,
    /// Delete a location that no domain or plan names
    Delete(LocationName),
}

#[derive(Args, Debug)]
pub(crate) struct LocationName {
    /// The location's name, such as fra
    #[arg(value_name = "NAME", value_parser = parse::location)]
    pub(crate) location: String,
}

#[derive(Args, Debug)]
pub(crate) struct SetLocationArgs {
    #[command(flatten)]
    pub(crate) name: LocationName,
    /// Human-readable name, which customers see
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// The network of orders in this location, instead of the plan's; or none
    #[arg(long, value_name = "NETWORK", value_parser = parse::or_none(parse::network))]
    pub(crate) network: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct StockArgs {
    /// Only this plan
    #[arg(long, value_parser = parse::plan)]
    pub(crate) plan: Option<String>,
    /// Only this location
    #[arg(long, value_parser = parse::location)]
    pub(crate) location: Option<String>,
    /// Count orders in this network [default: the location's or the plan's]
    #[arg(long, value_parser = parse::network)]
    pub(crate) network: Option<String>,
    #[command(flatten)]
    pub(crate) add_ons: AddOnArgs,
}

#[derive(Args, Debug)]
pub(crate) struct AddOnArgs {
    /// Memory in addition to the plan's, such as 2GiB, or none
    #[arg(long, value_name = "SIZE", value_parser = parse::billing::extra_bytes)]
    extra_memory: Option<u64>,
    /// Disk space in addition to the plan's, such as 50GiB, or none
    #[arg(long, value_name = "SIZE", value_parser = parse::billing::extra_bytes)]
    extra_disk: Option<u64>,
    /// The number of additional IPv4 addresses
    #[arg(long, value_name = "N", value_parser = parse::number)]
    extra_ipv4: Option<u32>,
}

impl AddOnArgs {
    /// Whether any flag is given.
    pub(crate) fn is_given(&self) -> bool {
        self.extra_memory.or(self.extra_disk).is_some() || self.extra_ipv4.is_some()
    }

    /// Applies the flags to the current add-ons; `None` without any flag.
    pub(crate) fn applied_to(&self, stored: AddOns) -> Option<AddOns> {
        self.is_given().then(|| AddOns {
            memory_bytes: self.extra_memory.unwrap_or(stored.memory_bytes),
            disk_bytes: self.extra_disk.unwrap_or(stored.disk_bytes),
            ipv4_addresses: self.extra_ipv4.unwrap_or(stored.ipv4_addresses),
        })
    }
}
