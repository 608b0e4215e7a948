//! `vpsctl operation`, `vpsctl cluster` and `vpsctl events`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use drover_types::ClusterId;

use super::{Detach, Limits, TakeOverArgs, Yes};
use crate::parse::{self, PolicyChange};

#[derive(Debug, Subcommand)]
pub(crate) enum OperationCommand {
    /// List operations, newest first
    List {
        /// Only operations in progress
        #[arg(long)]
        active: bool,
        /// Only operations on this resource: domains/NAME, nodes/NAME, volumes/NAME or cluster
        #[arg(long, value_name = "RESOURCE", value_parser = parse::subject)]
        target: Option<String>,
    },
    /// Show one operation
    Show(OperationName),
    /// Wait for an operation to finish and show its progress
    #[command(after_help = "\
Example:
  vpsctl operation wait 6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a --timeout 5m

The exit code reflects the result: 0 if the operation succeeded, 6 if the timeout expired.")]
    Wait(OperationName),
    /// Cancel an operation and wait for it to stop
    ///
    /// A cancelled drain starts no more migrations, and finishes those in progress unless
    /// --migrations is given; migrated domains stay on their new nodes.
    /// Stop and delete operations cannot be cancelled, nor can an
    /// operation past its point of no return (exit code 4).
    Cancel {
        #[command(flatten)]
        name: OperationName,
        /// Also cancel the migrations that a drain, a balance or the end of maintenance has in progress
        #[arg(long)]
        migrations: bool,
        #[command(flatten)]
        detach: Detach,
    },
}

#[derive(Args, Debug)]
pub(crate) struct OperationName {
    /// The operation: its UUID or operations/UUID
    #[arg(value_name = "OPERATION", value_parser = parse::operation)]
    pub(crate) operation: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the leader, members, node and domain counts, and TLS status; works without a leader
    Status,
    /// Generate the cluster's certificate authority (CA) and admin token as local files
    ///
    /// Copy DIR/controller to every controller (--tls-dir), and pass DIR/ca.crt to vpsctl (--ca).
    /// The token is written to DIR/controller/admin-token unless that file exists. DIR/root.key is
    /// needed only for --renew: store it outside the cluster. No controller is contacted.
    #[command(after_help = "\
Examples:
  vpsctl cluster init /root/drover-ca --cluster-id lab
  vpsctl cluster init /root/drover-ca --cluster-id lab --renew     renew the intermediate CA")]
    Init(InitArgs),
    /// Require TLS and a token for all API calls; fails while any peer still connects without TLS
    RequireTls,
    /// Relieve contended nodes by migrating domains
    ///
    /// A node is contended while its guests demand more than 85 % of its CPU or uplink. Unlike
    /// automatic balancing, this command does not wait for the contention to last.
    #[command(after_help = "\
Examples:
  vpsctl cluster balance --dry-run                 list the migrations, or why none would help
  vpsctl cluster balance --apply --moves-max 2     run the best two")]
    Balance(BalanceArgs),
    /// Manage the controllers (Raft members)
    #[command(subcommand)]
    Member(MemberCommand),
    /// Back up the cluster state to a file while the cluster is running
    ///
    /// Restore it with `drover-controller restore`. The file does not include the disks of domains:
    /// use `vpsctl backup` for those.
    #[command(after_help = "Example:\n  vpsctl cluster backup /var/backups/drover/cluster.bak")]
    Backup {
        /// The output file, replaced only when the new backup is complete; - for stdout
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Number of previous backups to keep, as FILE.1 (the newest) to FILE.N
        #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=1000))]
        keep: u16,
    },
    /// Make this cluster the writer of its backup targets, and stop the previous one
    ///
    /// Until then, a restored cluster makes and deletes no backups, posts no webhooks and rebuilds
    /// no domain automatically. Run `vpsctl backup import` first.
    #[command(after_help = "Example:\n  vpsctl cluster take-over --yes")]
    TakeOver(TakeOverArgs),
    /// Manage the cluster policy: load balancing, the machine version, automatic restart and backups
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Run rolling maintenance: drain each node, run a command, and migrate its domains back
    ///
    /// The command runs in a local shell once per node, with the node's name in DROVER_NODE and its
    /// agent's address in DROVER_NODE_ADDRESS. The run stops if a drain is incomplete, the command
    /// fails, a node or one of its pools does not become ready again, or a domain does not migrate
    /// back. A node waits for its turn while the quorum needs its controller.
    ///
    /// Ctrl-C pauses the run and leaves the current nodes in maintenance. To resume, repeat the
    /// command with --run NAME. `node maintenance end` returns a single node to service.
    #[command(after_help = "\
Examples:
  vpsctl cluster maintenance --label rack=a --between 'ssh $DROVER_NODE apt-get -y upgrade'
  vpsctl cluster maintenance --all --reboots --between 'ssh $DROVER_NODE reboot' --run kernel-6.12")]
    Maintenance(ClusterMaintenanceArgs),
}

#[derive(Args, Debug)]
pub(crate) struct InitArgs {
    /// The output directory; created if missing
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// The cluster ID; must match the controllers' --cluster-id
    #[arg(long, env = "DROVER_CLUSTER_ID", value_name = "NAME")]
    pub(crate) cluster_id: ClusterId,
    /// Issue a new intermediate CA certificate and key for the controllers from the existing root
    /// CA
    #[arg(long)]
    pub(crate) renew: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the controllers
    List,
    /// Add a controller and wait until it is a voting member
    ///
    /// Start the new controller with an empty data directory and --join. It replicates the cluster
    /// state before it can vote.
    #[command(after_help = "\
Example:
  vpsctl cluster member add 4 --address 10.0.0.4:7400")]
    Add {
        /// The member ID, 1 or higher
        #[arg(value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// The address at which other controllers reach it
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
        /// Do not wait
        #[arg(long)]
        detach: bool,
    },
    /// Remove a controller; a leader transfers leadership first
    Remove {
        /// The member ID
        #[arg(value_name = "NUMBER")]
        id: u64,
        #[command(flatten)]
        yes: Yes,
    },
    /// Re-add a controller that lost its data directory, under the same member ID
    ///
    /// Also use it after the directory was damaged or rolled back. Then start the controller with an empty
    /// --data-dir, --join, and the other members in --member.
    Replace {
        /// The member ID
        #[arg(value_name = "NUMBER")]
        id: u64,
        /// The address at which other controllers reach it [default: unchanged]
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// Do not wait
        #[arg(long)]
        detach: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Show the cluster policy
    Show,
    /// Change the cluster policy; omitted settings are unchanged
    #[command(after_help = "\
Examples:
  vpsctl cluster policy set balance=on
  vpsctl cluster policy set moves-per-hour=10,at-once=2,rest=12h,gain=15,quiet=22:00-06:00
  vpsctl cluster policy set balance=off
  vpsctl cluster policy set placement=spread
  vpsctl cluster policy set machine-version=8
  vpsctl cluster policy set failover.paused=true
  vpsctl cluster policy set backups.jobs-per-node=4 backups.bytes-per-second=100MiB

Settings:
  placement        pack or spread: prefer the fullest or the emptiest node that is not busy [pack]
  balance          on or off: live migrations relieve nodes whose CPU or uplink stays above 85 %
  moves-per-hour   maximum migrations per hour [6]
  at-once          maximum concurrent migrations [1]
  rest             cooldown before a domain can be migrated again [6h]
  gain             a destination may exceed 80 % load only if it stays this many percent below
                   the source [10]
  quiet            daily window in UTC without migrations, or none
  machine-version  virtual hardware that domains get at their next start: 1 to 8. Raising it
                   prevents a rollback of the controllers; lowering it needs a confirmation
  cpu-name         the CPU's name in guests of machine version 5: up to 47 ASCII characters without
                   a comma, or default
  paravirtual-kernel
                   the image with the kernel of guests on paravirtual nodes, or none

Settings of automatic restart and backups (0 selects the default):
  failover.paused           true or false: restart no domain automatically [false]
  failover.lost-nodes-max   hold if more nodes are lost within ten minutes [a tenth, at least 1]
  failover.starts-per-node  domains that start or are rebuilt on one node at a time [4]
  failover.backup-age-hours the oldest backup for an automatic rebuild [48, or two intervals]
  backups.jobs-per-node     backups, verifications and deletions on one node at a time [2]
  backups.bytes-per-second  bandwidth of each backup and verification [no limit]

Other settings:
  address-history-days  how long vpsctl network history lists past holders, up to 3650 [180]
  encrypt-private-networks
                        on or off: the default for new private networks, also tenants' [on]")]
    Set {
        /// KEY=VALUE pairs, separated by commas or spaces
        #[arg(value_name = "SETTINGS", required = true, value_parser = parse::policy)]
        settings: Vec<PolicyChange>,
        #[command(flatten)]
        yes: Yes,
    },
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("which").args(["label", "all"]).required(true))]
pub(crate) struct ClusterMaintenanceArgs {
    /// Select nodes with this label; may be repeated, and all must match
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::node_label)]
    pub(crate) label: Vec<String>,
    /// Select all nodes
    #[arg(long)]
    pub(crate) all: bool,
    /// Number of nodes to maintain concurrently
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) at_once: u32,
    /// Shell command to run for each node once it is drained
    #[arg(long, value_name = "COMMAND")]
    pub(crate) between: String,
    /// The command reboots the node: ignore its exit status and wait for the reboot
    #[arg(long)]
    pub(crate) reboots: bool,
    /// Maximum time to wait for a node, its pools or a controller to become ready again
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse::duration)]
    pub(crate) back_within: Duration,
    /// Name of this run; nodes that it has already completed are skipped [default: generated]
    #[arg(long, value_name = "NAME")]
    pub(crate) run: Option<String>,
    /// Do not migrate the domains back
    #[arg(long)]
    pub(crate) leave_domains: bool,
    #[command(flatten)]
    pub(crate) limits: Limits,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("what").args(["dry_run", "apply"]).required(true))]
pub(crate) struct BalanceArgs {
    /// Print the proposed migrations without running them
    #[arg(long, conflicts_with_all = ["detach", "Limits"])]
    pub(crate) dry_run: bool,
    /// Run the migrations
    #[arg(long)]
    pub(crate) apply: bool,
    /// Maximum number of migrations [default: 5]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) moves_max: Option<u32>,
    #[command(flatten)]
    pub(crate) detach: Detach,
    #[command(flatten)]
    pub(crate) limits: Limits,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  vpsctl events --subject domains/web1
  vpsctl events --follow                  recent events, then new ones, until Ctrl-C
  vpsctl events --since 1200 -o json      one JSON object per line")]
pub(crate) struct EventsArgs {
    /// Print new events as they happen, until Ctrl-C or --timeout
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Show the events after this revision instead of the most recent ones
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) since: Option<u64>,
    /// Only events about this resource: domains/NAME, nodes/NAME, volumes/NAME, operations/UUID or
    /// cluster
    #[arg(long, value_name = "RESOURCE", value_parser = parse::subject)]
    pub(crate) subject: Option<String>,
    /// Number of recent events to show, 1 to 1000
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1000),
        conflicts_with = "since"
    )]
    pub(crate) limit: u32,
}
