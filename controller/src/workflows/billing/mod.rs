//! Billing: the products that a provider sells, and its customers' usage.
//!
//! - [`tenant`], [`plan`], [`location`], [`external_id`]: rows managed by a billing system
//! - [`admission`]: quota checks for every API call
//! - [`order`], [`change_plan`], [`stock`]: selling a plan; `supply` provides the addresses
//! - `quote`: the terms that a plan change compares, and the price that a customer was shown
//! - [`contract`]: suspension and termination; `suspension` keeps the causes apart
//! - [`address`]: additional addresses and reverse DNS
//! - [`ledger`]: records usage exactly once, and closes hours; `provisioned` describes a domain,
//!   and `ledger_time` distrusts a wrong clock
//! - [`pending_backups`], [`transfer`], `holdings`: the usage of backups, of previous owners, and
//!   outside domains
//! - [`periods`], [`traffic`]: count traffic between resets, and enforce its thresholds
//! - `charges`: prices, statements and spending limits
//! - [`hourly`], [`isolation`]: the abuse desk

pub mod address;
pub mod admission;
pub mod change_plan;
pub(crate) mod charges;
pub mod contract;
pub mod external_id;
mod holdings;
pub mod hourly;
pub mod isolation;
pub mod ledger;
pub(crate) mod ledger_time;
pub mod location;
pub(crate) mod move_to_grow;
pub mod order;
pub mod pending_backups;
pub mod periods;
pub mod plan;
mod provisioned;
pub(crate) mod quote;
pub mod remove_interface;
pub mod ssh_key;
pub mod stock;
mod supply;
mod suspension;
pub mod tenant;
pub mod traffic;
pub mod transfer;
