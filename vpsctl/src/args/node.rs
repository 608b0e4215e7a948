//! `vpsctl node`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Detach, Limits, Yes};
use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes with their state and capacity
    List,
    /// Show one node
    Show(NodeName),
    /// Mark a node unschedulable; its current domains are not affected
    Cordon(NodeName),
    /// Mark a node schedulable again after a cordon or drain
    Uncordon(NodeName),
    /// Migrate all domains off a node; running domains are migrated live
    ///
    /// The node is cordoned first, and the drain ends when its snapshots and detached volumes have
    /// moved too. Ctrl-C only stops waiting: the drain continues, and vpsctl prints the commands to
    /// watch or cancel it. Exits with status 7 if domains remain on the node.
    #[command(after_help = "\
Examples:
  vpsctl node drain host1 --dry-run    show where each domain would go, and which cannot move
  vpsctl node drain host1              drain it, and watch
  vpsctl node drain host1 --detach     drain it, and print the operation's name")]
    Drain(DrainArgs),
    /// Show whether each node could be drained right now, and how long that would take
    ///
    /// Each line assumes that only this node is drained. Changes nothing. Exits with status 7 if a
    /// node could not be drained; `node drain NODE --dry-run` lists all of its obstacles.
    Drainable,
    /// Move a node's running guests to the VMM that is installed there, without migrating them
    ///
    /// Each guest is paused briefly; no memory or disk data is copied. If the new VMM fails to take
    /// over, the guest keeps running in the old one. Exits with status 7 if a domain could not be
    /// upgraded.
    #[command(after_help = "\
Examples:
  vpsctl node upgrade-vmms host1 --domain test1    try the new VMM with one domain
  vpsctl node upgrade-vmms host1                   upgrade all others")]
    UpgradeVmms {
        #[command(flatten)]
        name: NodeName,
        /// Upgrade only this domain; may be repeated
        #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
        domain: Vec<String>,
    },
    /// Test a node with a temporary guest, and print a report
    ///
    /// The guest checks its CPUs, clock, memory, disk and network. It then migrates to another node
    /// and back, and repeats the checks after each migration. The node may be cordoned or in
    /// maintenance. The guest is deleted at the end, also after Ctrl-C. Exits with status 1 if a
    /// check fails.
    #[command(after_help = "\
Examples:
  vpsctl node verify host4 --network lan
  vpsctl node verify host4 --peer host1 --pool ssd -o json > report.json")]
    Verify(VerifyNodeArgs),
    /// Remove an empty node from the cluster, and revoke its certificate
    Delete(NodeName),
    /// List the bases on a node: copies of other nodes' disks, which shorten migrations to it
    ///
    /// A base cannot be booted. It is deleted when it expires, when its pool is 80 % full, or with
    /// the deletion, reinstallation or transfer of its domain.
    Bases(NodeName),
    /// Change a node's labels, which placement rules and rolling maintenance select on, or its
    /// bandwidth for migrations
    #[command(
        after_help = "Examples:\n  vpsctl node set host1 --label rack=a --label class=nvme\n  vpsctl node set host1 --copy-bandwidth 50MiB"
    )]
    Set(SetNodeArgs),
    /// Drain a node for maintenance, and migrate its domains back afterwards
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
    /// Declare a lost node permanently down, so that its domains can be recovered
    ///
    /// Power the host off (fence it) first: Drover cannot tell a dead host from an unreachable one.
    /// If it is still running, its domains can run twice and corrupt shared disks.
    ///
    /// Domains without local disks start on other nodes. The others can be deleted, reinstalled or
    /// restored from their backups with `node rebuild`; their disks on the node are kept. If the
    /// node reconnects, its agent stops all its guests, and it stays out of service until `node
    /// readmit`.
    #[command(after_help = "\
Examples:
  vpsctl node declare-dead host3                       prompt for confirmation
  vpsctl node declare-dead host3 --is-off host3        confirm without a prompt")]
    DeclareDead(DeclareDeadArgs),
    /// Restore the domains whose local disks are on a dead node from their newest backups
    ///
    /// The domains are restored on other nodes in the background, and started if they were running.
    /// They lose what was written after the backup; their old disks are kept as detached volumes.
    /// Exits with status 7 if a domain has no backup, or if its newest one lacks a disk, was made
    /// for another tenant, or belongs to a later domain with the same name.
    #[command(after_help = "\
Examples:
  vpsctl node rebuild host3 --dry-run    list each domain with the age of its backup
  vpsctl node rebuild host3")]
    Rebuild {
        #[command(flatten)]
        name: NodeName,
        /// Also use replicas from before a transfer, which may hold data that was deleted since
        #[arg(long)]
        allow_before_transfer: bool,
        /// List the domains and their backups without changing anything
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        yes: Yes,
    },
    /// Print a single-use join token for a node, valid for one hour
    ///
    /// The node keeps its domains if it has joined before.
    #[command(after_help = "\
Example:
  vpsctl node token host1 | ssh host1 'umask 077; cat > /etc/drover/join-token'")]
    Token {
        #[command(flatten)]
        name: NodeName,
        /// For a reinstalled host: take over the registered node with its domains and disks. The
        /// old installation must be gone, or its domains run twice
        #[arg(long)]
        replace: bool,
    },
    /// Adopt or delete a domain that the controllers have no record of; `vpsctl doctor` lists them
    #[command(subcommand)]
    Orphan(OrphanCommand),
    /// Revoke a node's certificate; its agent is locked out within a second, and its domains keep
    /// running
    ///
    /// Domains with automatic restart are paused instead, and restart on other nodes.
    Revoke(NodeName),
    /// Return a node that was declared dead to the cluster
    ///
    /// Domains whose disks exist only on this node are reassigned to it, stopped.
    Readmit(NodeName),
}

#[derive(Args, Debug)]
pub(crate) struct VerifyNodeArgs {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// The node to migrate to, which may be cordoned [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) peer: Option<String>,
    /// Use a free address of this bridged network, and check that its gateway answers [default: test
    /// only the node's default bridge]
    #[arg(long, value_name = "NETWORK", value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// The pool for the guest's disk [default: the node's first pool]
    #[arg(long, value_name = "POOL", value_parser = parse::pool)]
    pub(crate) pool: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct DeclareDeadArgs {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// Repeat the node's name to confirm that it is powered off
    #[arg(long, value_name = "NODE", value_parser = parse::node)]
    pub(crate) is_off: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct SetNodeArgs {
    #[command(flatten)]
    pub(crate) name: NodeName,
    /// Add or change a label, KEY=VALUE; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label, required_unless_present_any = ["unset_label", "copy_bandwidth"])]
    pub(crate) label: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) unset_label: Vec<String>,
    /// Bytes per second that the node's migrations and disk copies share, such as 50MiB; or auto, to
    /// use what other traffic leaves idle. It also applies to running copies
    #[arg(long, value_name = "SIZE|auto", value_parser = copy_bandwidth)]
    pub(crate) copy_bandwidth: Option<u64>,
}

fn copy_bandwidth(text: &str) -> Result<u64, String> {
    match parse::bytes(text) {
        _ if text.eq_ignore_ascii_case("auto") => Ok(0),
        Ok(bytes) if bytes >= 1 << 20 => Ok(bytes),
        _ => Err("expected bytes per second, at least 1MiB, or auto".into()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Copy a node's disks to their planned destinations in advance, while its domains keep running
    ///
    /// A drain within the next 7 days then sends only memory and the blocks that have changed. The
    /// copies yield to guests' traffic, and block no action on a domain. Repeat it to bring them up
    /// to date. Exits with status 7 if a disk was not copied.
    #[command(after_help = "\
Examples:
  vpsctl node maintenance prepare host1 --detach    the day before
  vpsctl node maintenance start host1 --dry-run     show the saving and the time
  vpsctl node maintenance start host1")]
    Prepare {
        #[command(flatten)]
        name: NodeName,
        #[command(flatten)]
        detach: Detach,
    },
    /// Drain a node and record which domains to migrate back
    Start(DrainArgs),
    /// Uncordon a node and migrate its domains back
    End {
        #[command(flatten)]
        name: NodeName,
        /// Leave the domains where they are for good; their snapshots follow them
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
    /// Print the migration plan without running it
    #[arg(long, conflicts_with_all = ["detach", "deadline", "downtime", "rounds_max", "bytes_max", "time_max", "no_throttle"])]
    pub(crate) dry_run: bool,
    /// Stop the drain after this long, leaving the remaining domains on the node [default: at least
    /// 1h, and as long as a migration makes progress]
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
