//! Human-readable output: a table for a list, and a page of labelled lines for a single resource.

mod abuse;
mod access;
mod account;
mod backup;
mod backup_target;
mod billing;
mod catalog;
mod changes;
mod cluster;
mod contention;
mod doctor;
mod domain;
mod firewall;
mod floating;
pub(crate) mod inspect;
mod location;
mod moves;
pub(crate) mod nat;
mod network;
mod node;
mod operation;
mod protection;
mod self_service;
mod snapshot;
mod statement;
mod storage;
mod target_backup;
mod usage;

use std::fmt::Write;

pub(crate) use self::{
    abuse::{abuse_sources, top_senders},
    access::{audit, oidc_provider, revocation, token_line, tokens, who},
    account::{metadata, resource, resources, tenant_volumes},
    backup::{VerifyReport, backed_up, backups, verified},
    backup_target::{backup_target, backup_targets, target_content},
    billing::{contract, deliveries, plan, plan_change, plans, tenants, webhooks},
    catalog::{catalog, catalog_settings, pulled},
    cluster::{cluster, event, links, members, policy},
    doctor::findings,
    domain::{domain, domains, guest},
    firewall::{firewall, provider_rules},
    floating::{floating_address, floating_addresses, floating_holder},
    location::{locations, stock},
    moves::{balance_plan, bases, blocked, drain_estimates, drain_plan, left, moves_done},
    network::{address_holders, network, networks},
    node::{node, nodes},
    operation::{done, has_report, migration, operation, operations},
    self_service::{settings, ssh_keys},
    snapshot::{snapshot, snapshots},
    statement::{price_list, statement, statements},
    storage::{image, images, imported, pools, volume, volumes},
    target_backup::{expiring_backups, rebuilt, target_backup, target_backups},
    usage::{hours, months, top, traffic_periods},
};

/// Lines of `label  value`; those without a value are left out.
#[derive(Default)]
struct Page {
    text: String,
}

impl Page {
    fn line(&mut self, label: &str, value: &str) {
        if !value.is_empty() && value != "-" {
            let _ = writeln!(self.text, "{label:<13} {value}");
        }
    }
}

/// A cell of an optional column.
fn yes_or_empty(is_set: bool) -> String {
    if is_set { "yes" } else { "" }.to_owned()
}

/// Thousandths of a core as `1.25 cores`.
fn cores(millicores: u32) -> String {
    format!("{:.2} cores", f64::from(millicores) / 1000.0)
}

fn with_reason(state: &str, reason: &str) -> String {
    if reason.is_empty() { state.to_owned() } else { format!("{state}: {reason}") }
}
