//! The command line. Each flag has an environment variable, for the service's environment file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Parser};
use drover_types::{
    BridgeName, CONTROLLER_PORT, ClusterId, HostPort, InterfaceAddress, ManagedBridge, NodeId,
    Rejection, parse_size,
};
use ipnet::IpNet;

use crate::error::Error;
use crate::host::firmware::HostFirmware;
use crate::net::firewall::{AllowedPort, parse_allowed_port};
use crate::storage::PoolFlag;

/// Default port of AgentService.
pub const PORT_DEFAULT: u16 = 7401;
const VCPU_OVERCOMMIT_MAX: u32 = 64;
const MEMORY_OVERCOMMIT_MAX: f64 = 4.0;

/// Drover node agent: runs the domains that the controllers assign to this node.
#[derive(Debug, Clone, Parser)]
#[command(name = "drover-agent", version = drover_telemetry::VERSION, about, max_term_width = 100)]
#[command(
    after_help = "See `drover-agent shutdown --help` for how domains are handled when the node shuts down, and \
`drover-agent start-local --help` for starting them without a quorum."
)]
pub struct Options {
    /// Name of this node in the cluster: 1 to 63 characters from a-z, 0-9 and '-'
    #[arg(long, env = "DROVER_NODE", value_name = "ID", value_parser = parse_id)]
    pub node: String,
    /// Cluster id; must match the controllers' --cluster-id
    #[arg(long, env = "DROVER_CLUSTER_ID", value_name = "ID", value_parser = parse_cluster)]
    pub cluster_id: String,
    /// Controller address; repeat for each controller. Defaults to the addresses in the join token
    #[arg(
        long = "controller",
        env = "DROVER_CONTROLLERS",
        value_name = "ADDR:PORT",
        value_delimiter = ',',
        required_unless_present_any = ["join_token_file", "join_token"],
        value_parser = parse_controller
    )]
    pub controllers: Vec<String>,
    /// File with a single-use join token from `vpsctl node token`, which the node exchanges for its
    /// certificate. Not needed after joining. Without a certificate the agent connects in
    /// plaintext, which a cluster that requires TLS rejects
    #[arg(long, env = "DROVER_JOIN_TOKEN_FILE", value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// The join token itself. Use the environment variable: flags are visible to other users
    #[arg(
        long,
        env = "DROVER_JOIN_TOKEN",
        value_name = "TOKEN",
        hide = true,
        hide_env_values = true
    )]
    pub join_token: Option<String>,
    /// Listen address for connections from controllers and other agents. Defaults to port 7401 on
    /// the address of --advertise, or else of --migration-address
    #[arg(long, env = "DROVER_LISTEN", value_name = "ADDR:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address at which controllers reach this agent. Defaults to --listen, with a wildcard address
    /// replaced by --migration-address. An address without a port gets port 7401
    #[arg(long, env = "DROVER_ADVERTISE", value_name = "ADDR:PORT", value_parser = parse_advertise)]
    pub advertise: Option<String>,
    /// IP address for incoming live migrations. Required unless --listen is set to a specific
    /// address, which is then the default
    #[arg(long, env = "DROVER_MIGRATION_ADDRESS", value_name = "ADDR")]
    pub migration_address: Option<IpAddr>,
    /// Require encryption for live migrations, which needs kernel TLS. They are unencrypted only
    /// between two nodes with `off`; use that on a dedicated migration network
    #[arg(long, env = "DROVER_MIGRATION_ENCRYPTION", value_name = "on|off", default_value = "on",
          action = ArgAction::Set, value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub migration_encryption: bool,
    /// Compress migrations and disk copies with zstd while the link is the limit, if both nodes allow
    /// it. It takes up to one core for each connection
    #[arg(long, env = "DROVER_MIGRATION_COMPRESSION", value_name = "on|off", default_value = "on",
          action = ArgAction::Set, value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub migration_compression: bool,
    /// When many guests boot while the host's CPUs or disks are busy, the time between two boots. An
    /// idle host boots ten a second; 0s boots all at once
    #[arg(long, env = "DROVER_BOOT_INTERVAL", value_name = "DURATION", default_value = "2s", value_parser = boot_interval)]
    pub boot_interval: std::time::Duration,
    /// Keep guests from sharing a CPU core: by core scheduling, or if the kernel lacks it and reports
    /// SMT as vulnerable, by turning SMT off. `off` gives more throughput, but allows side channels
    /// between guests
    #[arg(long, env = "DROVER_CORE_SCHEDULING", value_name = "on|off", default_value = "on",
          action = ArgAction::Set, value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub core_scheduling: bool,
    /// For tests: register as a paravirtual node on any KVM, whose guests can have stock kernels
    #[arg(long, env = "DROVER_ASSUME_PARAVIRTUAL", hide = true)]
    pub assume_paravirtual: bool,
    /// Let the kernel transfer the frames of virtio interfaces. With `off` the jailed VMM does it,
    /// which is slower but exposes less kernel code to guests
    #[arg(long, env = "DROVER_VHOST_NET", value_name = "on|off", default_value = "on",
          action = ArgAction::Set, value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub vhost_net: bool,
    /// Bypass the host's page cache for the disks of domains with machine version 3 or later.
    /// Disks in RBD pools always bypass it, and those on Btrfs, md mirrors or DRBD never do
    #[arg(long, env = "DROVER_DIRECT_IO", value_name = "on|off", default_value = "on",
          action = ArgAction::Set, value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub direct_io: bool,
    /// Keep each domain that fits into one NUMA node on that node's CPUs and memory
    #[arg(long, env = "DROVER_NUMA_PLACEMENT", value_name = "on|off", default_value = "on",
          action = ArgAction::Set, value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pub numa_placement: bool,
    /// Directory for persistent state: the node's identity and the domain records
    #[arg(long, env = "DROVER_STATE_DIR", value_name = "DIR", default_value = "/var/lib/drover")]
    pub state_dir: PathBuf,
    /// Runtime directory for VMM sockets; need not survive a reboot
    #[arg(long, env = "DROVER_RUN_DIR", value_name = "DIR", default_value = "/run/drover")]
    pub run_dir: PathBuf,
    /// Path of the drover-vmm executable
    #[arg(
        long,
        env = "DROVER_VMM",
        value_name = "FILE",
        default_value = "/usr/local/bin/drover-vmm"
    )]
    pub vmm: PathBuf,
    /// The firmware of guests.
    #[command(flatten)]
    pub firmware: HostFirmware,
    /// Default bridge for domain interfaces; created if it does not exist
    #[arg(long, env = "DROVER_BRIDGE", value_name = "NAME", default_value = "br0")]
    pub bridge: String,
    /// Interface through which this node routes the traffic of routed networks; repeat for each.
    /// Turns on IP forwarding, and blocks all other forwarding from uplinks and bridges
    #[arg(long = "uplink", env = "DROVER_UPLINKS", value_name = "NAME", value_delimiter = ',',
          value_parser = parse_uplink)]
    pub uplinks: Vec<String>,
    /// Public subnet behind an uplink that routed guests must not reach; repeat for each. Private
    /// ranges, the cluster's machines and networks on other interfaces are blocked without it
    #[arg(long = "management-network", env = "DROVER_MANAGEMENT_NETWORKS", value_name = "SUBNET",
          value_delimiter = ',', value_parser = parse_management_network)]
    pub management_networks: Vec<IpNet>,
    /// IP address of this node for private networks and forwarded traffic. All nodes need the same
    /// IP version. Defaults to --migration-address
    #[arg(long, env = "DROVER_TUNNEL_ADDRESS", value_name = "ADDR", value_parser = parse_tunnel_address)]
    pub tunnel_address: Option<IpAddr>,
    /// Program that has the provider route a failover subnet, its argument, to this node
    #[arg(long, env = "DROVER_FAILOVER_HOOK", value_name = "FILE")]
    pub failover_hook: Option<PathBuf>,
    /// Port of the cluster's machines that this node's guests may connect to, such as udp/53; repeat
    /// for each port. All other ports are blocked
    #[arg(long = "domain-port", env = "DROVER_DOMAIN_PORTS", value_name = "PROTOCOL/PORT",
          value_delimiter = ',', default_value = "udp/67,udp/547", value_parser = parse_allowed_port)]
    pub domain_ports: Vec<AllowedPort>,
    /// Storage pool: ID=lvm:VG/THINPOOL, ID=zfs:POOL/DATASET, ID=dir:/path, ID=shared:/path for a
    /// filesystem that several nodes mount, or ID=rbd:POOL/NAMESPACE for Ceph, optionally with
    /// ",user=NAME" and ",conf=FILE". Append ",overcommit=2.0" to allow allocating twice the pool's
    /// size. Repeat for each pool, or separate pools with ';'
    #[arg(long = "pool", env = "DROVER_POOLS", value_name = "ID=POOL", value_delimiter = ';')]
    pub pools: Vec<PoolFlag>,
    /// Hardware watchdog, such as /dev/watchdog. It resets the host if the host hangs, or fails to
    /// pause a guest whose lease has expired. It is armed only while the node runs a domain with
    /// automatic restart. Disabled by default
    #[arg(long, env = "DROVER_WATCHDOG", value_name = "DEVICE")]
    pub watchdog: Option<PathBuf>,
    /// Number of vCPUs that may be allocated per CPU core
    #[arg(long, env = "DROVER_VCPU_OVERCOMMIT", value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(VCPU_OVERCOMMIT_MAX)))]
    pub vcpu_overcommit: u32,
    /// Memory reserved for the node itself, such as 512MiB or 4GiB, in addition to the cache of
    /// ZFS pools [default: 10 %, at least 512MiB]
    #[arg(long, env = "DROVER_MEMORY_RESERVED", value_name = "SIZE", value_parser = parse_size)]
    pub memory_reserved: Option<u64>,
    /// Ratio of the memory that may be allocated to the memory that is available to domains, from 1
    /// to 4. If an overcommitted node runs short of memory, the cluster migrates domains off it
    #[arg(long, env = "DROVER_MEMORY_OVERCOMMIT", value_name = "RATIO", default_value = "1",
          value_parser = parse_memory_overcommit)]
    pub memory_overcommit: f64,
    /// Serve Prometheus metrics at /metrics on this address, without TLS or authentication.
    /// Disabled by default
    #[arg(long, env = "DROVER_METRICS_LISTEN", value_name = "ADDR:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// OTLP collector for traces, as `http[s]://HOST:PORT`. Defaults to OTEL_EXPORTER_OTLP_ENDPOINT
    #[arg(long, value_name = "URL")]
    pub otlp_endpoint: Option<String>,
}

fn parse_uplink(text: &str) -> Result<String, String> {
    let name = text.trim();
    let is_usable = BridgeName::parse(name).is_ok() && ManagedBridge::from_name(name).is_none();
    let expected = "expected the name of one of the host's interfaces, such as eth0";
    is_usable.then(|| name.to_owned()).ok_or_else(|| expected.to_owned())
}

fn parse_management_network(text: &str) -> Result<IpNet, String> {
    let subnet = text.trim().parse().or_else(|_| text.trim().parse::<IpAddr>().map(IpNet::from));
    subnet.map_err(|_| "expected a subnet or address, such as 10.0.0.0/8 or fd00::/8".to_owned())
}

fn parse_tunnel_address(text: &str) -> Result<IpAddr, Rejection> {
    text.parse().map(InterfaceAddress::ip)
}

fn parse_memory_overcommit(text: &str) -> Result<f64, String> {
    let ratio =
        text.trim().parse().ok().filter(|ratio| (1.0..=MEMORY_OVERCOMMIT_MAX).contains(ratio));
    ratio.ok_or_else(|| format!("expected a number from 1 to {MEMORY_OVERCOMMIT_MAX}, such as 1.5"))
}

/// The node's addresses, derived from the flags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// The listen address of AgentService.
    pub listen: SocketAddr,
    /// host:port of AgentService, for the controllers.
    pub advertise: String,
    /// `ADDR:0`, the listen address for incoming migrations.
    pub migration_listen: String,
    /// The node's end of the tunnels between nodes.
    pub tunnel: IpAddr,
}

fn boot_interval(text: &str) -> Result<std::time::Duration, &'static str> {
    humantime::parse_duration(text)
        .ok()
        .filter(|time| time.as_secs_f64() <= 60.0)
        .ok_or("expected 0s to 60s")
}

impl Options {
    /// The node's addresses.
    ///
    /// # Errors
    /// The flags name no address that other nodes can reach.
    pub fn addresses(&self) -> Result<Addresses, Error> {
        let given = self.listen.map(|listen| listen.ip()).filter(|ip| !ip.is_unspecified());
        let migration = match self.migration_address {
            Some(address) if address.is_unspecified() => {
                return Err(Error::Flag {
                    flag: "--migration-address",
                    reason: format!(
                        "{address} is a wildcard; specify an address that other nodes can reach"
                    ),
                });
            }
            Some(address) => address,
            None => given.ok_or_else(|| Error::Flag {
                flag: "--migration-address",
                reason: "required unless --listen has a specific address; specify an address that \
                     other nodes can reach"
                    .into(),
            })?,
        };
        let listen = self.listen.unwrap_or_else(|| {
            let ip = match &self.advertise {
                // A host name may resolve to any local address.
                Some(advertise) => {
                    advertised_ip(advertise).unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into())
                }
                None => migration,
            };
            SocketAddr::new(ip, PORT_DEFAULT)
        });
        let advertise = match &self.advertise {
            Some(advertise) => advertise.clone(),
            None => SocketAddr::new(given.unwrap_or(migration), listen.port()).to_string(),
        };
        let migration_listen = SocketAddr::new(migration, 0).to_string();
        let tunnel = self.tunnel_address.unwrap_or(migration);
        Ok(Addresses { listen, advertise, migration_listen, tunnel })
    }

    /// Checks the flags that name files and directories of this host.
    pub fn check(&self) -> Result<(), Error> {
        use std::os::unix::fs::PermissionsExt;
        let bad = |flag, reason: String| Err(Error::Flag { flag, reason });
        if let Some(listen) = self.listen
            && listen.port() == 0
            && self.advertise.is_none()
        {
            return bad("--listen", format!("{listen}: the port must not be 0"));
        }
        self.firmware.check()?;
        let hook = self.failover_hook.iter().map(|hook| ("--failover-hook", hook));
        for (flag, program) in [("--vmm", &self.vmm)].into_iter().chain(hook) {
            match std::fs::metadata(program) {
                Err(err) => bad(flag, format!("{}: {err}", program.display())),
                Ok(meta) if !meta.is_file() || meta.permissions().mode() & 0o111 == 0 => {
                    bad(flag, format!("{}: not an executable file", program.display()))
                }
                Ok(_) => Ok(()),
            }?;
        }
        for (flag, dir) in [("--state-dir", &self.state_dir), ("--run-dir", &self.run_dir)] {
            if !dir.is_absolute() {
                return bad(flag, format!("{}: expected an absolute path", dir.display()));
            }
        }
        // Unix socket paths are limited to 107 characters; this is the longest one used.
        let socket = self.run_dir.join("domains/00000000-0000-0000-0000-000000000000/vmm.sock");
        if socket.as_os_str().len() > 107 {
            let longest = 107 - (socket.as_os_str().len() - self.run_dir.as_os_str().len());
            return bad(
                "--run-dir",
                format!("the path is too long for Unix sockets; use at most {longest} characters"),
            );
        }
        Ok(())
    }
}

fn advertised_ip(advertise: &str) -> Option<IpAddr> {
    advertise.parse().ok().map(|address: SocketAddr| address.ip())
}

pub(crate) fn parse_id(value: &str) -> Result<String, String> {
    NodeId::parse(value).map(|id| id.as_str().to_owned()).map_err(|error| error.accepted)
}

fn parse_cluster(value: &str) -> Result<String, Rejection> {
    value.parse().map(|id: ClusterId| id.to_string())
}

/// HOST:PORT, or HOST with the default port.
fn parse_controller(value: &str) -> Result<String, Rejection> {
    HostPort::with_default_port(value, CONTROLLER_PORT).map(|address| address.to_string())
}

fn parse_advertise(value: &str) -> Result<String, Rejection> {
    HostPort::with_default_port(value, PORT_DEFAULT).map(|address| address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(extra: &[&str]) -> Result<Options, String> {
        let base = ["drover-agent", "--node", "host1", "--cluster-id", "c1"];
        Options::try_parse_from(base.iter().chain(extra)).map_err(|err| err.to_string())
    }

    #[test]
    fn a_wrong_value_names_its_flag() {
        let controller = ["--controller", "10.77.0.11:7400"];
        assert!(parse(&controller).is_ok());
        assert!(parse(&[]).unwrap_err().contains("--controller"));
        for (flag, value) in [
            ("--node", "a/b"),
            ("--node", ""),
            ("--cluster-id", ""),
            ("--controller", "x:y"),
            ("--controller", "::1"),
            ("--listen", "host"),
            ("--migration-address", "10.77"),
            ("--domain-port", "53"),
            ("--pool", "main"),
            ("--pool", "main=zfs:tank"),
            ("--pool", "MAIN=dir:/srv"),
            ("--vcpu-overcommit", "0"),
            ("--memory-reserved", "12Q"),
            ("--memory-reserved", "99999999999TiB"),
        ] {
            let right = ["--node", "h", "--cluster-id", "c", "--controller", "c1"];
            let others = right.chunks(2).filter(|pair| pair[0] != flag).flatten().copied();
            let args = ["drover-agent"].into_iter().chain(others).chain([flag, value]);
            let Err(err) = Options::try_parse_from(args) else {
                panic!("{flag} {value}: accepted")
            };
            let err = err.to_string();
            assert!(err.contains("invalid value") || err.contains("a value is required"), "{err}");
            assert!(err.contains(flag), "{flag} {value}: {err}");
        }
    }

    #[test]
    fn addresses_follow_from_the_flags() {
        let with = |args: &[&str]| {
            let controller = ["--controller", "c1,c2:7500"];
            let args: Vec<&str> = controller.iter().chain(args).copied().collect();
            let options = parse(&args).unwrap();
            assert_eq!(options.controllers, ["c1:7400", "c2:7500"]);
            options.addresses()
        };
        let err = with(&[]).unwrap_err().to_string();
        assert!(err.starts_with("--migration-address"), "{err}");
        assert!(with(&["--migration-address", "0.0.0.0"]).is_err());
        let both = with(&["--migration-address", "10.77.0.101"]).unwrap();
        assert_eq!(both.advertise, "10.77.0.101:7401");
        assert_eq!(both.migration_listen, "10.77.0.101:0");
        // By default the agent does not listen on guest bridges.
        assert_eq!(both.listen.to_string(), "10.77.0.101:7401");
        let other = ["--migration-address", "10.9.0.1", "--advertise"];
        for (advertise, listen) in
            [("10.77.0.101:99", "10.77.0.101:7401"), ("host1:7401", "0.0.0.0:7401")]
        {
            let told = with(&[&other[..], &[advertise]].concat()).unwrap();
            assert_eq!(
                (told.advertise.as_str(), told.listen.to_string().as_str()),
                (advertise, listen)
            );
        }
        let no_port = with(&[&other[..], &["host1"]].concat()).unwrap();
        assert_eq!(no_port.advertise, "host1:7401");
        let all = with(&["--listen", "0.0.0.0:99", "--migration-address", "10.9.0.1"]).unwrap();
        assert_eq!((all.advertise.as_str(), all.listen.port()), ("10.9.0.1:99", 99));
        let apart = with(&["--listen", "10.1.0.1:99", "--migration-address", "fd00::1"]).unwrap();
        assert_eq!(apart.advertise, "10.1.0.1:99");
        assert_eq!(apart.migration_listen, "[fd00::1]:0");
        let told = with(&["--listen", "10.1.0.1:99", "--advertise", "host1:7401"]).unwrap();
        assert_eq!(told.advertise, "host1:7401");
        assert_eq!(told.migration_listen, "10.1.0.1:0");
    }

    #[test]
    fn pools_are_listed() {
        let controller = ["--controller", "c1"];
        let with = |args: &[&str]| {
            let args: Vec<&str> = controller.iter().chain(args).copied().collect();
            parse(&args).unwrap().pools.into_iter().map(|pool| pool.id).collect::<Vec<_>>()
        };
        assert_eq!(with(&[]), [""; 0]);
        let two = ["main=lvm:vg0/thin,overcommit=2.0", "files=dir:/srv/pool"];
        assert_eq!(with(&["--pool", two[0], "--pool", two[1]]), ["main", "files"]);
        assert_eq!(with(&["--pool", &two.join(";")]), ["main", "files"]);
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!(parse_size("512MiB"), Ok(512 << 20));
        assert_eq!(parse_size("2G"), Ok(2 << 30));
        assert_eq!(parse_size("123"), Ok(123));
        assert!(parse_size("MiB").is_err());
    }
}
