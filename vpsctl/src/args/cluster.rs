//! `vpsctl operation`, `vpsctl cluster` and `vpsctl events`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use super::{Detach, Limits, Yes};
use crate::parse::{self, PolicyChange};

#[derive(Debug, Subcommand)]
pub(crate) enum OperationCommand {
    /// List operations, newest first
    List {
        /// Only those under way
        #[arg(long)]
        active: bool,
        /// Only those on this resource: domains/NAME, nodes/NAME, volumes/NAME or cluster
        #[arg(long, value_name = "RESOURCE", value_parser = parse::subject)]
        target: Option<String>,
    },
    /// Show one operation
    Show(OperationName),
    /// Wait until an operation has ended, and show its progress
    #[command(after_help = "\
Example:
  vpsctl operation wait 6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a --timeout 5m

The exit code is that of the operation: 0 when it succeeded, 6 when it is not done in time.")]
    Wait(OperationName),
    /// Cancel an operation, and wait until it has ended
    ///
    /// A drain starts no more migrations and waits for those under way; domains that have moved stay
    /// on their new nodes. Stopping and deleting cannot be cancelled, nor an operation past its point
    /// of no return (exit code 4).
    Cancel {
        #[command(flatten)]
        name: OperationName,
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
    /// Show the leader, the members, the numbers of nodes and domains, and who speaks TLS; needs no leader
    Status,
    /// Make the authority from which machines get their certificates, as files; asks no controller
    ///
    /// DIR/controller is for all controllers (--tls-dir), DIR/ca.crt for vpsctl (--ca). DIR/root.key is only needed to
    /// renew the first: keep it off all hosts.
    #[command(after_help = "\
Examples:
  vpsctl cluster init /root/drover-ca --cluster-id lab
  vpsctl cluster init /root/drover-ca --cluster-id lab --renew     new files for the controllers, of the same root")]
    Init(InitArgs),
    /// Serve nobody without TLS any more, and no call without a token; refused while somebody speaks without TLS
    RequireTls,
    /// Balance the nodes' measured load by migrations
    #[command(after_help = "\
Examples:
  vpsctl cluster balance --dry-run                 the moves it proposes, best first
  vpsctl cluster balance --apply --moves-max 2     make the best two")]
    Balance(BalanceArgs),
    /// The controllers: list, add, remove, replace
    #[command(subcommand)]
    Member(MemberCommand),
    /// Save everything that the controllers keep to a file; the cluster goes on meanwhile
    ///
    /// `drover-controller restore` makes a new group of controllers of it. Guests' disks are not in it: see
    /// `vpsctl backup`.
    #[command(after_help = "Example:\n  vpsctl cluster backup /var/backups/drover/cluster.bak")]
    Backup {
        /// The file, which is replaced once the new one is whole; - for the standard output
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Keep so many earlier backups beside it, as FILE.1 (the newest) to FILE.N
        #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=1000))]
        keep: u16,
    },
    /// What the cluster does by itself: balancing
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Maintain many hosts, some at a time: empty each, run a command, bring its domains home
    ///
    /// The command runs on this machine, in a shell, once for each host, with its name in DROVER_NODE and its
    /// agent's address in DROVER_NODE_ADDRESS. It stops at the first host that cannot be emptied, whose command
    /// fails, or that does not come back. Ctrl-C pauses: hosts that are being maintained stay so. The same line
    /// with --run NAME goes on where it was. `node maintenance end` gives one host back.
    #[command(after_help = "\
Examples:
  vpsctl cluster maintenance --label rack=a --between 'ssh $DROVER_NODE apt-get -y upgrade'
  vpsctl cluster maintenance --all --reboots --between 'ssh $DROVER_NODE reboot' --run kernel-6.12")]
    Maintenance(ClusterMaintenanceArgs),
}

#[derive(Args, Debug)]
pub(crate) struct InitArgs {
    /// The directory, which is made
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// The cluster's id, as its controllers are started with
    #[arg(long, env = "DROVER_CLUSTER_ID", value_name = "NAME")]
    pub(crate) cluster_id: String,
    /// Make a new certificate and key for the controllers, signed by the root that is there
    #[arg(long)]
    pub(crate) renew: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the controllers
    List,
    /// Add a controller, and wait until it has a vote
    ///
    /// Start it with an empty data directory and --join: it gets everything from the others first.
    #[command(after_help = "\
Example:
  vpsctl cluster member add 4 --address 10.0.0.4:7400")]
    Add {
        /// Its number, 1 or more
        #[arg(value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// Where the others reach it
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
        /// Do not wait
        #[arg(long)]
        detach: bool,
    },
    /// Remove a controller; one that leads hands over first
    Remove {
        /// Its number
        #[arg(value_name = "NUMBER")]
        id: u64,
        #[command(flatten)]
        yes: Yes,
    },
    /// Let a controller come back under its number that has lost its data directory
    ///
    /// Also use it after the directory was damaged or rolled back. Then start the controller with an empty
    /// --data-dir, --join, and the other members in --member.
    Replace {
        /// Its number
        #[arg(value_name = "NUMBER")]
        id: u64,
        /// Where the others reach it from now on [default: as before]
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// Do not wait
        #[arg(long)]
        detach: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Show the policy
    Show,
    /// Change the policy; what is not named stays
    #[command(after_help = "\
Examples:
  vpsctl cluster policy set balance=on
  vpsctl cluster policy set moves-per-hour=10,at-once=2,rest=12h,gain=15,quiet=22:00-06:00
  vpsctl cluster policy set balance=off

Settings:
  balance          on or off: live migrations even out the nodes' CPU load, measured over minutes
  moves-per-hour   at most so many [6]
  at-once          so many at the same time [1]
  rest             how long a domain stays where it was moved to [6h]
  gain             what a move must win, in percent of the imbalance [10]
  quiet            hours of the day in UTC in which nothing is moved, or none")]
    Set {
        /// KEY=VALUE, joined by commas
        #[arg(value_name = "SETTINGS", value_parser = parse::policy)]
        settings: PolicyChange,
    },
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("which").args(["label", "all"]).required(true))]
pub(crate) struct ClusterMaintenanceArgs {
    /// Hosts with this label, KEY=VALUE; may be repeated, and all must match
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::node_label)]
    pub(crate) label: Vec<String>,
    /// All hosts
    #[arg(long)]
    pub(crate) all: bool,
    /// So many at the same time
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) at_once: u32,
    /// What is done with each host while it is empty
    #[arg(long, value_name = "COMMAND")]
    pub(crate) between: String,
    /// The command reboots the host: wait until it has
    #[arg(long)]
    pub(crate) reboots: bool,
    /// How long a host may take to come back
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse::duration)]
    pub(crate) back_within: Duration,
    /// A name for this maintenance: hosts that it is done with are left out [default: a new one]
    #[arg(long, value_name = "NAME")]
    pub(crate) run: Option<String>,
    /// Leave the domains where they went
    #[arg(long)]
    pub(crate) leave_domains: bool,
    #[command(flatten)]
    pub(crate) limits: Limits,
}

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("what").args(["dry_run", "apply"]).required(true))]
pub(crate) struct BalanceArgs {
    /// Print the moves and change nothing
    #[arg(long, conflicts_with_all = ["detach", "Limits"])]
    pub(crate) dry_run: bool,
    /// Make the moves
    #[arg(long)]
    pub(crate) apply: bool,
    /// At most so many moves [default: 5]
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
  vpsctl events --follow                  the newest, then new ones, until Ctrl-C
  vpsctl events --since 1200 -o json      one JSON object a line")]
pub(crate) struct EventsArgs {
    /// Print new events as they happen, until Ctrl-C or --timeout
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Begin after this revision instead of with the newest events
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) since: Option<u64>,
    /// Only events about this: domains/NAME, nodes/NAME, volumes/NAME, operations/UUID or cluster
    #[arg(long, value_name = "RESOURCE", value_parser = parse::subject)]
    pub(crate) subject: Option<String>,
    /// How many of the newest, 1 to 1000
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1000),
        conflicts_with = "since"
    )]
    pub(crate) limit: u32,
}
