//! Every command and flag, defined once with the text of its help; one module for the nouns that
//! belong together.

mod access;
mod backup;
mod billing;
mod cluster;
mod domain;
mod firewall;
mod network;
mod node;
mod placement;
mod storage;

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use drover_proto::v1::MigrationLimits;
use drover_types::{FieldError, MigrationRequest};

pub(crate) use self::{
    access::{AuditArgs, ContextCommand, LoginArgs, TokenCommand},
    backup::{BackupCommand, CreateBackupArgs, NewDomainArgs, RestoreBackupArgs},
    billing::{PlanArgs, PlanCommand, TenantCommand, UsageCommand, VpsCommand, WebhookCommand},
    cluster::{
        BalanceArgs, ClusterCommand, ClusterMaintenanceArgs, EventsArgs, InitArgs, MemberCommand,
        OperationCommand, PolicyCommand,
    },
    domain::{
        CdromArgs, ConsoleArgs, CreateArgs, DomainCommand, FirmwareKind, GuestKind, ImportXlArgs,
        OnDrain, PlatformKind, ReinstallArgs, RescueArgs, ResizeArgs, Restart, SeedArgs,
        SetDomainArgs, VncArgs,
    },
    firewall::{AddRuleArgs, FirewallCommand, SetFirewallArgs},
    network::{CreateNetworkArgs, NetworkCommand},
    node::{
        DeclareDeadArgs, DrainArgs, MaintenanceCommand, NodeCommand, OrphanCommand, SetNodeArgs,
    },
    placement::PlacementArgs,
    storage::{
        CreateVolumeArgs, Format, ImageCommand, ImageName, ImportArgs, PoolCommand,
        SnapshotCommand, VolumeCommand,
    },
};
use crate::{error::Error, parse};

const EXIT_CODES: &str = "\
Exit codes:
  0    done
  1    any other error
  2    wrong usage, or an argument that the controller refused
  3    a resource that was named does not exist
  4    conflict: it exists already, is busy, or its state forbids this
  5    no node has the room, or a quota or the token's rate is used up
  6    --timeout has passed; operations go on, imports and backups are ended
  7    the plan has blockers, or the drain left domains where they were
  8    unavailable: no controller answers, or none leads
  9    not allowed: no valid token, or its role may not do this
  130  interrupted by Ctrl-C; operations go on, imports and backups are ended

Examples:
  vpsctl cluster status
  vpsctl image import debian13 --file debian13.qcow2
  vpsctl domain create web1 --memory 1GiB --disk image=debian13,size=10GiB --network lan
  vpsctl node drain host1 --dry-run
  vpsctl -o json domain list | jq -r '.[] | select(.state == \"running\").name'";

/// Manages a Drover cluster: nodes, the domains (virtual machines) on them, and the operations
/// that change them.
///
/// Commands that change something wait until it is done and show the progress on stderr; --detach
/// prints the operation's name instead. Results are on stdout.
#[derive(Debug, Parser)]
#[command(version = drover_telemetry::VERSION, name = "vpsctl", after_help = EXIT_CODES, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Controllers, HOST:PORT each; when one does not answer, the next is asked [default: those of
    /// vpsctl login, else 127.0.0.1:7400]
    #[arg(
        long,
        global = true,
        env = "DROVER_SERVER",
        value_name = "ADDR[,ADDR…]",
        value_delimiter = ',',
        value_parser = parse::server
    )]
    pub(crate) server: Vec<String>,

    /// The cluster's root certificate (ca.crt of `vpsctl cluster init`): TLS is spoken, and only with the cluster's
    /// own controllers
    #[arg(long, global = true, env = "DROVER_CA", value_name = "FILE")]
    pub(crate) ca: Option<std::path::PathBuf>,

    /// Which login to use or to make [default: that of vpsctl context use, else default]
    #[arg(long, global = true, env = "DROVER_CONTEXT", value_name = "NAME", value_parser = parse::context)]
    pub(crate) context: Option<String>,

    /// With list, show, status and top: print again whenever the answer changes, until Ctrl-C or --timeout
    #[arg(short, long, global = true)]
    pub(crate) watch: bool,

    /// A table for people, JSON or YAML for programs, or the names alone
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "table")]
    pub(crate) output: Output,

    /// Give up after this long, such as 30s [default: when the operation ends]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) timeout: Option<Duration>,
}

/// How answers are written to stdout.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Json,
    Yaml,
    Name,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Hosts that run domains: list, cordon, drain, maintain
    #[command(subcommand)]
    Node(NodeCommand),
    /// Virtual machines: create, list, set, start, stop, migrate, resize, reinstall, rescue, save
    #[command(subcommand)]
    Domain(DomainCommand),
    /// Disk images that volumes are made of: import, list, delete
    #[command(subcommand)]
    Image(ImageCommand),
    /// Block devices of domains: create, list, attach, detach, delete
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Snapshots of a domain's disks: create, list, restore, delete
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Backups of domains in a directory of this machine: create, list, restore, verify
    #[command(subcommand)]
    Backup(BackupCommand),
    /// The storage pools in which nodes keep volumes: list
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Networks that give domains their addresses: create, list, delete
    #[command(subcommand)]
    Network(NetworkCommand),
    /// What a domain's network interfaces let through: rules, the source check, limits
    #[command(subcommand)]
    Firewall(FirewallCommand),
    /// Customers and their quotas: create, list, set, delete
    #[command(subcommand)]
    Tenant(TenantCommand),
    /// What is sold: create, list, set, delete
    #[command(subcommand)]
    Plan(PlanCommand),
    /// The life of a sold domain: order, suspend, change the plan, terminate, addresses
    #[command(subcommand)]
    Vps(VpsCommand),
    /// What domains have used: this month, the last day, an export
    #[command(subcommand)]
    Usage(UsageCommand),
    /// URLs that events are posted to: create, list, retry, delete
    #[command(subcommand)]
    Webhook(WebhookCommand),
    /// The busiest nodes and domains; on a terminal it keeps itself up to date
    Top {
        /// Only this node and its domains
        #[arg(long, value_parser = parse::node)]
        node: Option<String>,
        /// So many of each
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: usize,
    },
    /// Check the controllers and each host, and say what to do; ends with 1 when a check fails
    Doctor {
        /// Only this node
        #[arg(long, value_parser = parse::node)]
        node: Option<String>,
        /// Also show what is well
        #[arg(long)]
        all: bool,
    },
    /// Changes under way and done: list, wait, cancel
    #[command(subcommand)]
    Operation(OperationCommand),
    /// The cluster as a whole: members, backup, balance, policy, maintenance
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// What happened in the cluster, in the order in which it was committed
    Events(EventsArgs),
    /// Keep a token and the controllers that it is for
    Login(LoginArgs),
    /// Remove the token that was kept
    Logout,
    /// Logins to several clusters: list, use
    #[command(subcommand)]
    Context(ContextCommand),
    /// Show whose token is used, and its role
    Whoami,
    /// Tokens of people and programs: create, list, revoke
    #[command(subcommand)]
    Token(TokenCommand),
    /// Who changed what, and whose calls were refused
    Audit(AuditArgs),
    /// Write a man page for each command
    #[command(after_help = "Example:\n  vpsctl man /usr/local/share/man/man1")]
    Man {
        /// Where to
        directory: std::path::PathBuf,
    },
    /// Print the completion script of a shell; it completes the cluster's names, too
    #[command(after_help = "Example:\n  vpsctl completions bash > /etc/bash_completion.d/vpsctl")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Detach {
    /// Do not wait: print the operation's name
    #[arg(long)]
    pub(crate) detach: bool,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Yes {
    /// Do not ask for confirmation; needed where there is no terminal
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Migration limits")]
pub(crate) struct Limits {
    /// Longest pause of the guest to aim at [default: 100ms]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) downtime: Option<Duration>,
    /// Passes over memory and disks; after these the domain moves if its pause would be at most 4
    /// times --downtime, and stays where it is otherwise [default: 30]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds_max: Option<u32>,
    /// Bytes to send; after these as with --rounds-max [default: 8 times its memory and disks]
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    pub(crate) bytes_max: Option<u64>,
    /// Time to copy; after this as with --rounds-max [default: 10m, and the time that its memory
    /// and disks take at 10MiB a second]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) time_max: Option<Duration>,
    /// Bytes a second, such as 100MiB [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    pub(crate) bandwidth_max: Option<u64>,
    /// Never slow a guest down that writes faster than it can be sent: it stays where it is then
    #[arg(long)]
    pub(crate) no_throttle: bool,
}

impl Limits {
    /// As the API has them; `None` when the defaults are wanted.
    ///
    /// # Errors
    /// One is out of the range that the API accepts.
    pub(crate) fn message(&self) -> Result<Option<MigrationLimits>, Error> {
        let request = MigrationRequest {
            downtime: self.downtime.unwrap_or_default(),
            rounds_max: self.rounds_max.unwrap_or_default(),
            total_time: self.time_max.unwrap_or_default(),
            ..MigrationRequest::default()
        };
        drover_types::MigrationLimits::new(request, 0, 0).map_err(|error| {
            let FieldError { field, value, accepted } = error;
            let flag = match field.as_str() {
                "total_time" => "time-max".to_owned(),
                field => field.replace('_', "-"),
            };
            Error::Usage(format!("--{flag}: {value}; accepted: {accepted}"))
        })?;
        let limits = MigrationLimits {
            downtime: self.downtime.map(proto_duration),
            rounds_max: self.rounds_max.unwrap_or_default(),
            bytes_max: self.bytes_max.unwrap_or_default(),
            total_time: self.time_max.map(proto_duration),
            bandwidth_max: self.bandwidth_max.unwrap_or_default(),
            no_throttle: self.no_throttle,
        };
        Ok((limits != MigrationLimits::default()).then_some(limits))
    }
}

/// A duration as the API has it; far below its limit of 10,000 years.
pub(crate) fn proto_duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: duration.subsec_nanos().cast_signed(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    /// clap's own checks of the definitions, and a help text on everything.
    #[test]
    fn definitions_hold() {
        Cli::command().debug_assert();
        let mut missing = Vec::new();
        walk(&Cli::command(), &mut missing);
        assert!(missing.is_empty(), "without help: {missing:?}");
    }

    fn walk(command: &clap::Command, missing: &mut Vec<String>) {
        for argument in command.get_arguments().filter(|a| a.get_help().is_none()) {
            missing.push(format!("{} {}", command.get_name(), argument.get_id()));
        }
        for sub in command.get_subcommands() {
            if sub.get_about().is_none() {
                missing.push(sub.get_name().to_owned());
            }
            walk(sub, missing);
        }
    }

    #[test]
    fn defaults_are_left_to_the_controller() {
        let cli = Cli::try_parse_from(["vpsctl", "node", "drain", "host1"]).unwrap();
        let Command::Node(NodeCommand::Drain(drain)) = cli.command else { panic!("no drain") };
        assert_eq!(drain.name.node, "nodes/host1");
        assert_eq!(drain.limits.message().unwrap(), None);
        let cli = Cli::try_parse_from(["vpsctl", "node", "drain", "host1", "--downtime", "50ms"]);
        let Command::Node(NodeCommand::Drain(drain)) = cli.unwrap().command else { panic!() };
        let downtime = drain.limits.message().unwrap().unwrap().downtime.unwrap();
        assert_eq!((downtime.seconds, downtime.nanos), (0, 50_000_000));
    }

    /// In the API's words, and with the flag's name.
    #[test]
    fn limits_of_a_migration_are_checked_here() {
        for (flag, expected) in [
            ("--downtime=20s", "--downtime: 20 s; accepted: a duration above 0 and up to 10 s"),
            ("--time-max=25h", "--time-max: 90000 s; accepted: "),
            ("--rounds-max=1001", "--rounds-max: 1001; accepted: 0 to 1000"),
        ] {
            let cli = Cli::try_parse_from(["vpsctl", "node", "drain", "host1", flag]).unwrap();
            let Command::Node(NodeCommand::Drain(drain)) = cli.command else { panic!() };
            let refused = drain.limits.message().unwrap_err().to_string();
            assert!(refused.starts_with(expected), "{refused}");
        }
    }

    fn create(more: &[&str]) -> CreateArgs {
        let line = ["vpsctl", "domain", "create", "a", "--memory=1GiB"];
        let cli = Cli::try_parse_from(line.iter().chain(more)).unwrap();
        let Command::Domain(DomainCommand::Create(create)) = cli.command else { panic!() };
        *create
    }

    #[test]
    fn interfaces_stand_alone_or_have_settings() {
        let create =
            create(&["--kernel=/k", "--net", "--net", "address=10.0.0.1", "--label", "a=b"]);
        assert_eq!(create.interfaces.0.len(), 2);
        assert_eq!(create.interfaces.0[1].addresses, ["10.0.0.1"]);
        assert_eq!(create.memory.get(), 1 << 30);
    }

    /// The guest's first interface is the one that was typed first.
    #[test]
    fn interfaces_keep_the_order_of_both_flags() {
        let typed = ["--network=lan", "--net", "--net=bridge=br1", "--network", "dmz"];
        let create = create(&[&["--kernel=/k"], &typed[..]].concat());
        let seen: Vec<_> = create.interfaces.0.iter().map(|i| (&*i.network, &*i.bridge)).collect();
        assert_eq!(seen, [("networks/lan", ""), ("", ""), ("", "br1"), ("networks/dmz", "")]);
    }

    #[test]
    fn something_must_boot() {
        assert_eq!(create(&["--disk=image=debian13"]).kernel, None);
        for missing in [&[][..], &["--initramfs=/i"], &["--disk=size=1GiB", "--initramfs=/i"]] {
            let line = ["vpsctl", "domain", "create", "a", "--memory=1GiB"];
            let refused = Cli::try_parse_from(line.iter().chain(missing)).unwrap_err().to_string();
            assert!(refused.contains("--kernel <PATH>"), "{missing:?}: {refused}");
        }
    }

    #[test]
    fn servers_are_split_and_checked() {
        let cli = Cli::try_parse_from(["vpsctl", "--server", "a,b:1", "node", "list"]).unwrap();
        assert_eq!(cli.global.server, ["a:7400", "b:1"]);
        assert!(Cli::try_parse_from(["vpsctl", "--server", "http://a", "node", "list"]).is_err());
    }
}
