//! The flags of `vpsctl setup`, `vpsctl join` and `vpsctl join-command`.

use std::{
    fs::File,
    io::Read,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, ValueEnum};
use drover_types::{BridgeName, ClusterId, ManagedBridge, NodeId};

use crate::{args::UpstreamKind, error::Error, parse};

/// Larger than any token, also in UTF-16.
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// Create a cluster on this machine
///
/// Creates the certificate authority (CA), the admin token and a storage pool, starts the
/// controller and the agent, logs you in, and prints the commands that add more machines. Run it as
/// root after installing the packages. On a terminal it asks for settings not specified by flags.
///
/// It is safe to run again, even after an interruption. It never overwrites an existing
/// configuration, and does not change the host's interfaces.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  vpsctl setup
  vpsctl setup --disk /dev/sdb --address 10.0.0.1 --yes
  vpsctl setup --zfs-mirror /dev/sdb,/dev/sdc

A rented server, to which the hosting provider routes subnets:
  vpsctl setup --routed 203.0.113.8/29 --routed 2001:db8:0:5::/64")]
pub(crate) struct SetupArgs {
    /// Name of the new cluster [default: main]
    #[arg(long, value_name = "NAME")]
    pub(super) cluster_id: Option<ClusterId>,
    /// Run only a controller on this machine, and no guests
    #[arg(long)]
    pub(super) controller_only: bool,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
}

/// Add this machine to a cluster as a node, a controller or both
///
/// `vpsctl setup` and `vpsctl join-command` print this command with a token. Run it as root after
/// installing the packages. On a terminal it asks for settings not specified by flags.
///
/// It is safe to run again, for example after an interruption or to add the other role.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  vpsctl join --role both --token-file token --disk /dev/sdb

A node for the cluster's routed networks, and a rented server with a subnet of its own:
  vpsctl join --token-file token --uplink eth0
  vpsctl join --token-file token --routed 203.0.113.16/29")]
pub(crate) struct JoinArgs {
    /// The join token. Other users of this machine can see it in the process list
    #[arg(required_unless_present = "token_file", conflicts_with = "token_file")]
    token: Option<String>,
    /// Read the token, or a printed join command, from this file; - is standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Role of this machine
    #[arg(long, default_value = "node")]
    pub(super) role: Role,
    #[command(flatten)]
    pub(super) machine: MachineArgs,
}

/// Print a command that adds machines to this cluster
///
/// Any number of machines can use the command until its token expires. A token for nodes can only
/// add nodes with new names. A token for controllers gives full control of the cluster, and creating
/// one requires the admin token in /etc/drover/controller.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  vpsctl join-command --role both --expires 10m")]
pub(crate) struct JoinCommandArgs {
    /// Role of the new machines
    #[arg(long, default_value = "node")]
    pub(super) role: Role,
    /// Lifetime of the token, at most 24h [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(super) expires: Option<Duration>,
    /// Revoke the tokens of all earlier join commands
    #[arg(long)]
    pub(super) revoke_others: bool,
}

#[derive(Args, Clone, Debug, Default)]
pub(super) struct MachineArgs {
    /// IP address at which other machines reach this one [default: detected]
    #[arg(long, value_name = "IP")]
    pub(super) address: Option<IpAddr>,
    /// Name of this node [default: the short host name]
    #[arg(long, value_parser = node_name)]
    pub(super) name: Option<String>,
    /// Empty disk or partition for an LVM thin pool. By default, a directory pool is used
    #[arg(long, value_name = "DEVICE", groups = ["storage", "disks"])]
    pub(super) disk: Option<PathBuf>,
    /// Two empty disks or partitions for a new ZFS mirror
    #[arg(long, value_name = "DEVICE,DEVICE", groups = ["storage", "disks"], value_parser = two_devices)]
    pub(super) zfs_mirror: Option<[PathBuf; 2]>,
    /// New or empty dataset in an existing zpool, for a ZFS pool
    #[arg(long, value_name = "POOL/DATASET", group = "storage", value_parser = dataset_name)]
    pub(super) zfs_dataset: Option<String>,
    /// Confirm that all data on a device of --disk or --zfs-mirror may be destroyed, by naming it
    /// again; may be repeated
    #[arg(long, value_name = "DEVICE", requires = "disks")]
    pub(super) wipe_disk: Vec<PathBuf>,
    /// New or empty directory for a directory pool [default: /var/lib/drover/pool]
    #[arg(long, value_name = "DIRECTORY", group = "storage", value_parser = plain_path)]
    pub(super) pool_dir: Option<PathBuf>,
    /// Name of the pool. Domains migrate between pools of the same name [default: local]
    #[arg(long, value_name = "NAME", value_parser = parse::pool)]
    pub(super) pool_name: Option<String>,
    /// Bridge that connects guests to the network [default: br0]
    #[arg(long, value_name = "NAME", value_parser = bridge_name)]
    pub(super) bridge: Option<String>,
    /// Add rules to ufw, firewalld and Docker, where they are in use, that pass guests' traffic
    #[arg(long)]
    pub(super) allow_forwarding: bool,
    /// Accept the defaults without asking. This neither wipes a disk nor changes the host's firewall
    #[arg(long)]
    pub(super) yes: bool,
    /// Prefix of the system's files, so that tests can set up several machines on one host
    #[arg(long, hide = true, default_value = "/")]
    pub(super) root: PathBuf,
    #[command(flatten)]
    pub(super) routed: RoutedArgs,
}

const ROUTED: &str = "Routed mode";

#[derive(Args, Clone, Debug, Default)]
pub(super) struct RoutedArgs {
    /// Create a routed network with this subnet; repeat for IPv4 and IPv6. It needs no bridge, and
    /// guests' MAC addresses never reach the uplink
    #[arg(long = "routed", help_heading = ROUTED, value_name = "SUBNET", value_parser = parse::subnet)]
    pub(super) subnets: Vec<String>,
    /// How the upstream router finds the node for an address [default: static, to this node]
    #[arg(long, help_heading = ROUTED, requires = "subnets")]
    pub(super) upstream: Option<UpstreamKind>,
    /// Name of the routed network [default: public; for join, public-NODE]
    #[arg(long, help_heading = ROUTED, requires = "subnets", value_name = "NAME", value_parser = parse::network)]
    pub(super) network_name: Option<String>,
    /// Route guests' traffic through this interface; may be repeated [default with --routed or
    /// --failover-hook: the interface of the default route]
    #[arg(long = "uplink", help_heading = ROUTED, value_name = "INTERFACE", value_parser = uplink_name)]
    pub(super) uplinks: Vec<String>,
    /// Program that makes the hosting provider route a failover subnet to this node; see
    /// /usr/share/drover/failover
    #[arg(long, help_heading = ROUTED, value_name = "FILE", value_parser = plain_path)]
    pub(super) failover_hook: Option<PathBuf>,
}

impl RoutedArgs {
    /// Whether the flags make this machine route for its guests.
    pub(super) fn is_given(&self) -> bool {
        !self.subnets.is_empty() || !self.uplinks.is_empty() || self.failover_hook.is_some()
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum Role {
    /// Runs guests
    Node,
    /// Stores the cluster's state and serves the API
    Controller,
    /// Node and controller
    Both,
}

impl Role {
    pub(super) fn has_node(self) -> bool {
        self != Self::Controller
    }

    pub(super) fn has_controller(self) -> bool {
        self != Self::Node
    }
}

impl JoinArgs {
    pub(super) fn read_token(&self) -> Result<String, Error> {
        let Some(path) = &self.token_file else {
            return Ok(self.token.clone().unwrap_or_default());
        };
        let mut bytes = Vec::new();
        let read = if path == Path::new("-") {
            std::io::stdin().take(TOKEN_FILE_BYTES_MAX).read_to_end(&mut bytes)
        } else {
            File::open(path)
                .and_then(|file| file.take(TOKEN_FILE_BYTES_MAX).read_to_end(&mut bytes))
        };
        // The path is not printed: it may be the token itself, given by mistake.
        read.map_err(|error| Error::Usage(format!("cannot read --token-file: {error}")))?;
        let text = drover_types::decode_lines(&bytes);
        // The token ends a printed command, and may be wrapped over several lines.
        Ok(text[text.rfind("drover-join-").unwrap_or(0)..].to_owned())
    }
}

pub(super) fn node_name(text: &str) -> Result<String, String> {
    NodeId::parse(text).map(|id| id.as_str().to_owned()).map_err(|error| error.to_string())
}

pub(super) fn bridge_name(text: &str) -> Result<String, String> {
    BridgeName::parse(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

fn two_devices(text: &str) -> Result<[PathBuf; 2], String> {
    let paths: Vec<_> =
        text.split(',').filter(|path| !path.is_empty()).map(PathBuf::from).collect();
    paths.try_into().map_err(|_| "expected two devices, such as /dev/sdb,/dev/sdc".into())
}

fn dataset_name(text: &str) -> Result<String, String> {
    let expected = "expected a zpool and a dataset in it, such as tank/drover: at most 48 letters, \
                    digits, '.', '_' and '-'";
    let spec = format!("zfs:{text}").parse::<drover_storage::PoolSpec>();
    spec.map(|_| text.to_owned()).map_err(|_| expected.into())
}

fn uplink_name(text: &str) -> Result<String, String> {
    if BridgeName::parse(text).is_err() || text == "lo" || ManagedBridge::from_name(text).is_some()
    {
        return Err("expected the interface that leads to the upstream router, such as eth0".into());
    }
    Ok(text.to_owned())
}

/// Accepts only characters that have no special meaning to systemd or in `DROVER_POOLS`.
pub(super) fn plain_path(text: &str) -> Result<PathBuf, String> {
    if text.starts_with('/') && text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        return Ok(text.into());
    }
    Err("expected an absolute path of letters, digits, '.', '_' and '-'".into())
}
