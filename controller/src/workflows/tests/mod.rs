//! The workflows without a network or a clock.
//!
//! - [`lab`]: a store, rows and reports in memory; time is a number
//! - [`migrations`]: every stage of a migration against every report
//! - [`lives`]: domains, nodes and operations through their lives
//! - [`clock`]: deadlines across changes of leader
//! - [`drains`]: drains and balances; [`hosts`]: dead ones, maintenance, load, and a restore
//! - [`disks`]: volumes; [`verbs`]: what operators do to a domain with disks
//! - [`copies`]: moves of what does not run; [`snapshots`], [`volumes`]: what lies on nodes
//! - [`billing`]: contracts, the ledger, webhooks' queues
//! - [`chaos`]: agents that behave as agents do, and a seed that crashes, cuts, loses and
//!   changes leaders: a domain never runs twice, and every operation ends

mod agents;
mod billing;
mod chaos;
mod clock;
mod copies;
mod disks;
mod drains;
mod hosts;
mod lab;
mod lives;
mod migrations;
mod networks;
mod recovery;
mod shared;
mod snapshots;
mod verbs;
mod volumes;
