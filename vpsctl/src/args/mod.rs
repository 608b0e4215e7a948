//! The clap definitions of all commands and flags, grouped by resource. Their doc comments become
//! `--help`, the man pages and the command list in `docs/vpsctl.md`.

mod abuse;
mod access;
mod account;
mod backup;
mod backup_target;
mod billing;
mod catalog;
mod cluster;
pub(crate) mod devices;
mod domain;
mod domain_list;
mod firewall;
mod floating;
mod import;
pub(crate) mod inspect;
mod location;
mod network;
mod node;
mod placement;
mod port_forward;
mod protection;
#[cfg(test)]
mod reference;
mod settings;
mod sign_in;
mod ssh_key;
mod statement;
mod storage;

use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use drover_proto::v1::MigrationLimits;
use drover_types::{FieldError, MigrationRequest};

pub(crate) use self::{
    abuse::{AbuseCommand, ReportedTime},
    access::{AuditArgs, ContextCommand, LoginArgs, TokenCommand},
    account::{
        AccountOrderArgs, FirewallTargetArgs, ForTenant, PlacementGroupCommand, ResourceCommand,
        ResourceKind, SetResourceArgs, SharedFirewallCommand,
    },
    backup::{BackupCommand, BackupPlace, NewDomainArgs, RestoreBackupArgs},
    backup_target::{
        CreateTargetArgs, ImportBackupsArgs, KeyCommand, LocationArgs, NodeCredentials,
        OfflineArgs, OfflineCommand, TakeOverArgs, TargetCommand, TargetSettings, UpdateTargetArgs,
    },
    billing::{
        ChangePlanArgs, PlanArgs, PlanCommand, TenantArgs, TenantCommand, UsageCommand, VpsCommand,
        WebhookCommand,
    },
    catalog::{CatalogCommand, PullArgs},
    cluster::{
        BalanceArgs, ClusterCommand, ClusterMaintenanceArgs, EventsArgs, InitArgs, MemberCommand,
        OperationCommand, PolicyCommand,
    },
    domain::{
        CdromArgs, ConsoleArgs, CreateArgs, DomainCommand, FirmwareKind, GuestKind, ImportXlArgs,
        OnDrain, PlatformKind, ReinstallArgs, RescueArgs, ResizeArgs, Restart, SeedArgs,
        SetDomainArgs, StopArgs, SystemArgs, VncArgs,
    },
    domain_list::ListArgs,
    firewall::{AddRuleArgs, FirewallCommand, ProviderCommand, RuleArgs, SetFirewallArgs, Switch},
    floating::{CreateFloatingArgs, FloatingCommand},
    import::{ImportDomainArgs, SourcePlatform},
    location::{AddOnArgs, LocationCommand, StockArgs},
    network::{
        CreateNetworkArgs, ModeArgs, NetworkCommand, NetworkSettings, SetNetworkArgs, UpstreamKind,
    },
    node::{
        DeclareDeadArgs, DrainArgs, MaintenanceCommand, NodeCommand, OrphanCommand, SetNodeArgs,
        VerifyNodeArgs,
    },
    placement::PlacementArgs,
    port_forward::PortForwardCommand,
    protection::ProtectionArgs,
    settings::{SetSettingsArgs, SettingsCommand},
    sign_in::{OidcCommand, SetOidcArgs},
    ssh_key::SshKeyCommand,
    statement::{PriceCommand, SetPricesArgs, StatementArgs, StatementCommand},
    storage::{
        CreateImageArgs, CreateVolumeArgs, Format, ImageCommand, ImageName, ImportArgs,
        PoolCommand, SetImageArgs, SnapshotCommand, VolumeCommand,
    },
};
use crate::{error::Error, parse, setup};

const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    other error, or a failed doctor check
  2    invalid usage or argument
  3    resource not found
  4    conflict: the resource already exists, is busy, or is in the wrong state
  5    insufficient capacity, or a quota or rate limit was exceeded
  6    --timeout expired; operations continue, imports and local backups are aborted
  7    some domains were not migrated, rebuilt or imported, or a dry run found that they cannot be
  8    unavailable: no controller is reachable, or there is no leader
  9    access denied: no valid token, or its role lacks the permission
  130  interrupted by Ctrl-C; operations continue, imports and local backups are aborted

Examples:
  vpsctl cluster status
  vpsctl image import debian13 --file debian13.qcow2
  vpsctl domain create web1 --memory 1GiB --disk image=debian13,size=10GiB --network lan
  vpsctl node drain host1 --dry-run
  vpsctl -o json domain list | jq -r '.[] | select(.state == \"running\").name'";

/// Manage a Drover cluster: nodes (hypervisor hosts), domains (virtual machines), storage and
/// networks.
///
/// Commands that start an operation wait for it and show its progress on stderr; --detach prints
/// the operation's name instead. Results go to stdout.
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
    /// Controller addresses (HOST:PORT), tried in turn [default: the saved login, otherwise
    /// 127.0.0.1:7400]
    #[arg(
        long,
        global = true,
        env = "DROVER_SERVER",
        value_name = "ADDR[,ADDR…]",
        value_delimiter = ',',
        value_parser = parse::server
    )]
    pub(crate) server: Vec<String>,

    /// CA certificate of the cluster (ca.crt). Enables TLS and verifies the controllers against it
    #[arg(long, global = true, env = "DROVER_CA", value_name = "FILE")]
    pub(crate) ca: Option<std::path::PathBuf>,

    /// Without --ca, send and receive tokens unencrypted also beyond this machine
    #[arg(long, global = true, env = "DROVER_ALLOW_PLAINTEXT", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) allow_plaintext: bool,

    /// The saved login to use or create [default: the one selected by vpsctl context use]
    #[arg(long, global = true, env = "DROVER_CONTEXT", value_name = "NAME", value_parser = parse::context)]
    pub(crate) context: Option<String>,

    /// With list, show, status, top, stock, metrics, events and audit: print updates until Ctrl-C or
    /// --timeout
    #[arg(short, long, global = true)]
    pub(crate) watch: bool,

    /// Output format
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "table")]
    pub(crate) output: Output,

    /// Stop waiting after this long, such as 30s [default: no limit]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) timeout: Option<Duration>,
}

/// The output format on stdout.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Json,
    Yaml,
    Name,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Setup(setup::SetupArgs),
    Join(setup::JoinArgs),
    #[command(name = "join-command")]
    PrintJoin(setup::JoinCommandArgs),
    /// Manage nodes (hypervisor hosts)
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage domains (virtual machines)
    #[command(subcommand)]
    Domain(DomainCommand),
    /// Manage disk images
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage volumes (virtual disks)
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Manage disk snapshots
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Back up and restore domains
    ///
    /// The cluster writes its backups to a backup target (S3 or a mounted directory), on a schedule
    /// or on request, and names them by UUID. Given a directory argument DIR, the commands create,
    /// list, restore, delete and verify work on backups in that directory of this machine instead.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Inspect storage pools
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Manage networks and their IP address ranges
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Manage floating IP addresses, which move between a tenant's domains
    #[command(subcommand)]
    Floating(FloatingCommand),
    /// Manage the port forwards of a domain that shares its IPv4 address (NAT)
    #[command(subcommand)]
    PortForward(PortForwardCommand),
    /// Manage a domain's firewall rules, anti-spoofing and rate limits
    #[command(subcommand)]
    Firewall(FirewallCommand),
    /// Manage tenants (customers) and their quotas
    #[command(subcommand)]
    Tenant(TenantCommand),
    /// Manage VPS plans
    #[command(subcommand)]
    Plan(PlanCommand),
    /// Manage locations, the sites in which VPSes are sold
    #[command(subcommand)]
    Location(LocationCommand),
    /// Show how many more VPSes of each plan fit in each location
    ///
    /// Plans share the capacity, so the numbers cannot be added.
    #[command(after_help = "Example:\n  vpsctl stock --location fra --extra-ipv4 1")]
    Stock(StockArgs),
    /// Order, suspend, upgrade and terminate customers' VPSes
    #[command(subcommand)]
    Vps(VpsCommand),
    /// List, rename, label and protect a tenant's resources
    Resource(ForTenant<ResourceCommand>),
    /// Manage placement groups, which keep a tenant's domains on different nodes
    PlacementGroup(ForTenant<PlacementGroupCommand>),
    /// Manage the prices of volumes, addresses, snapshots, backups, add-ons and traffic
    #[command(subcommand)]
    Price(PriceCommand),
    /// Show and export tenants' monthly charges
    #[command(subcommand)]
    Statement(StatementCommand),
    /// Show and export metered usage
    #[command(subcommand)]
    Usage(UsageCommand),
    /// Trace abuse reports to customers, and list the top senders of traffic
    #[command(subcommand)]
    Abuse(AbuseCommand),
    /// Manage webhooks, which post events to a URL
    #[command(subcommand)]
    Webhook(WebhookCommand),
    /// Show the busiest nodes and domains; refreshes automatically on a terminal
    Top {
        /// Only this node and its domains
        #[arg(long, value_parser = parse::node)]
        node: Option<String>,
        /// Maximum number of nodes and of domains to show
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: usize,
    },
    /// Check the health of controllers and nodes, and suggest fixes; exits with status 1 if a check
    /// fails
    Doctor {
        /// Only this node
        #[arg(long, value_parser = parse::node)]
        node: Option<String>,
        /// Also list checks that passed
        #[arg(long)]
        all: bool,
    },
    /// Collect versions, hardware, settings, health checks, events and logs for a bug report
    ///
    /// The archive has no secrets, user data or console output. It does have the names and addresses
    /// of nodes, domains and tenants, so read it before you publish it. Needs an administrator's token.
    SupportBundle {
        /// The new archive
        #[arg(default_value = "drover-support.tar.gz")]
        file: std::path::PathBuf,
    },
    /// Track and cancel long-running operations
    #[command(subcommand)]
    Operation(OperationCommand),
    /// Manage controllers, cluster backups, load balancing and rolling maintenance
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show cluster events in commit order
    Events(EventsArgs),
    /// Save a token and the controller addresses for later commands
    Login(LoginArgs),
    /// Remove the saved login
    Logout,
    /// Switch between saved logins for different clusters
    #[command(subcommand)]
    Context(ContextCommand),
    /// Show the current token's name and role
    Whoami,
    /// Manage API tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Manage the OpenID Connect provider through which staff sign in to the web UI
    #[command(subcommand)]
    Oidc(OidcCommand),
    /// Manage tenants' stored SSH keys
    #[command(subcommand)]
    SshKey(SshKeyCommand),
    /// Manage the web UI's branding and the default rescue image
    #[command(subcommand)]
    Settings(SettingsCommand),
    /// Show the audit log of changes and denied calls
    Audit(AuditArgs),
    /// Write a man page for each command
    #[command(after_help = "Example:\n  vpsctl man /usr/local/share/man/man1")]
    Man {
        /// The output directory
        directory: std::path::PathBuf,
    },
    /// Print a shell completion script, which also completes resource names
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
    /// Skip the confirmation prompt; use this in scripts
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Migration limits")]
pub(crate) struct Limits {
    /// Target for the maximum downtime [default: 100ms]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) downtime: Option<Duration>,
    /// Maximum pre-copy rounds. At the limit the migration completes if the expected downtime is at
    /// most 4 times --downtime, and is aborted otherwise [default: 30]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds_max: Option<u32>,
    /// Maximum bytes to send; enforced like --rounds-max [default: 8 times the size of memory and
    /// disks]
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    pub(crate) bytes_max: Option<u64>,
    /// Maximum pre-copy time; enforced like --rounds-max [default: as long as the copy makes progress]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) time_max: Option<Duration>,
    /// Bandwidth limit of each migration in bytes per second, such as 100MiB [default: a share of
    /// the node's; see `node set --copy-bandwidth`]
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    pub(crate) bandwidth_max: Option<u64>,
    /// Disable auto-converge: do not throttle a guest that writes faster than its data can be sent,
    /// even if the migration then fails
    #[arg(long)]
    pub(crate) no_throttle: bool,
}

impl Limits {
    /// Converts the limits to their API message; `None` if all are defaults.
    ///
    /// # Errors
    /// A limit is outside the range that the API accepts.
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

/// Converts a duration to protobuf. Parsed durations are far below its limit of 10,000 years.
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
