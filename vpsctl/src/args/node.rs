//! `vpsctl node`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Detach, Limits, Yes};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes with their state and room
    List,
    /// Show one node
    Show(NodeName),
    /// Place no new domains on a node; those that it has stay
    Cordon(NodeName),
    /// Place domains on a node again, also after a drain
    Uncordon(NodeName),
    /// Migrate every domain off a node, running ones live
    ///
    /// The node is cordoned first. Ctrl-C stops watching: the drain goes on, and the message says
    /// how to watch it again or cancel it. Exit code 7 when domains are left on the node.
    #[command(after_help = "\
Examples:
  vpsctl node drain host1 --dry-run    show where each domain would go, and which cannot move
  vpsctl node drain host1              drain it, and watch
  vpsctl node drain host1 --detach     drain it, and print the operation's name")]
    Drain(DrainArgs),
    /// Remove a node that has no domain from the cluster
    Delete(NodeName),
    /// Change a node's labels, by which domains are placed and maintenance goes
    #[command(after_help = "Example:\n  vpsctl node set host1 --label rack=a --label class=nvme")]
    Set(SetNodeArgs),
    /// Empty a node for work on it, and bring its domains home afterwards
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
    /// Say that a lost host is off for good, so that its domains are free
    ///
    /// Nobody but a person can know that a silent host is off. If it runs on, its domains run twice, and may
    /// ruin disks that they share. See that it has no power, or cut it.
    ///
    /// Domains without disks on the host start elsewhere. The others can be deleted, reinstalled, or have a
    /// backup restored onto them; their disks on the host are kept. Should the host come back, its agent ends
    /// what runs there, until `node readmit`.
    #[command(after_help = "\
Examples:
  vpsctl node declare-dead host3                       asks what must be checked
  vpsctl node declare-dead host3 --is-off host3        where there is no terminal: the name, typed again")]
    DeclareDead(DeclareDeadArgs),
    /// Print a token with which a node joins: good once, for an hour, for this name
    ///
    /// The node keeps its domains if it has joined before.
    #[command(after_help = "\
Example:
  vpsctl node token host1 | ssh host1 'umask 077; cat > /etc/drover/join-token'")]
    Token {
        #[command(flatten)]
        name: NodeName,
        /// For a reinstalled host: take over the registered node with its domains and disks. The old
        /// installation must be gone, or its domains run twice
        #[arg(long)]
        replace: bool,
    },
    /// Adopt or delete a domain that the controllers have no record of; `vpsctl doctor` lists them
    #[command(subcommand)]
    Orphan(OrphanCommand),
    /// Take a node's certificate away: within a second no machine serves its agent. Its domains run on
    Revoke(NodeName),
    /// Let a node take part again that was declared dead, and is back
    ///
    /// Domains whose disks are still only there go back to it, stopped.
    Readmit(NodeName),
}

#[derive(Args, Debug)]
pub(crate) struct DeclareDeadArgs {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// The node's name once more: its host is off
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) is_off: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct SetNodeArgs {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// Add or change a label, KEY=VALUE; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label, required_unless_present = "unset_label")]
    pub(crate) label: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) unset_label: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Drain a node; its domains remember where they were
    Start(DrainArgs),
    /// Place domains on the node again, and bring those home that were moved away
    End {
        #[command(flatten)]
        name: NodeName,
        /// Leave the domains where they are
        #[arg(long)]
        leave_domains: bool,
        #[command(flatten)]
        detach: Detach,
        #[command(flatten)]
        limits: Limits,
    },
}

#[derive(Args, Debug)]
pub(crate) struct NodeName {
    /// The node, such as host1 or nodes/host1
    #[arg(value_name = "NODE", value_parser = parse::node)]
    pub(crate) node: String,
}

#[derive(Args, Debug)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// Print the whole plan and change nothing
    #[arg(long, conflicts_with_all = ["detach", "deadline", "Limits"])]
    pub(crate) dry_run: bool,
    /// End the drain after this long, and leave the other domains on the node [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) deadline: Option<Duration>,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) limits: Limits,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OrphanCommand {
    /// Recreate an orphan's record from its node's copy; a running guest keeps running
    Adopt(OrphanName),
    /// Stop an orphan and delete its disks, or delete a volume or snapshot data that has no record
    Delete {
        #[command(flatten)]
        orphan: OrphanName,
        #[command(flatten)]
        yes: Yes,
    },
}

#[derive(Args, Debug)]
pub(crate) struct OrphanName {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// The orphan's uid, as `vpsctl doctor` shows it
    pub(crate) uid: String,
}
