//! The command line of `drover-controller` and its validation.
//!
//! [`Args`] holds the raw flags and environment variables, [`Config`] the validated settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::Parser;
use drover_types::{ClusterId, HostPort, Rejection};

use crate::api::access::take_admin_token;
use crate::api::{HISTORY_MAX, SecretFiles};
use crate::raft::MEMBERS_MAX;
use crate::store::MemberId;

const NODE_LEASE_MIN: Duration = Duration::from_secs(3);
const NODE_LEASE_MAX: Duration = Duration::from_secs(600);
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Runs a Drover controller: one of usually three members that replicate the cluster state with
/// Raft. Clients can connect to any member.
///
/// Exit status: 0 after SIGTERM or SIGINT, 1 after a fatal error, 2 for invalid flags. The last
/// line of output gives the reason.
///
/// See `drover-controller restore --help` to restore a cluster from a backup, and
/// `drover-controller backup --help` to create a backup after the quorum is lost.
#[derive(Clone, Debug, Parser)]
#[command(name = "drover-controller", version = drover_telemetry::VERSION, max_term_width = 100)]
pub struct Args {
    /// Member id of this controller, 1 or more. Must appear in --member, if that is set.
    #[arg(long, env = "DROVER_ID", value_name = "NUMBER")]
    pub id: MemberId,

    /// Data directory. Created on first start, and tied to this member and cluster.
    #[arg(long, env = "DROVER_DATA_DIR", value_name = "DIRECTORY")]
    pub data_dir: PathBuf,

    /// Listen address for gRPC from clients, agents and other controllers. Default: 0.0.0.0:7400.
    #[arg(long, env = "DROVER_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<String>,

    /// Address at which other machines reach this controller. Defaults to its --member address, and
    /// must match it.
    #[arg(long, env = "DROVER_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<String>,

    /// Cluster name. Controllers and agents with a different name are rejected.
    #[arg(long, env = "DROVER_CLUSTER_ID", value_name = "NAME")]
    pub cluster_id: String,

    /// Id and address of a member. Repeat for each member, including this one (comma-separated in
    /// the variable); omit for a single controller. Defines the membership of a new cluster, and is
    /// used only for discovery afterwards.
    #[arg(
        long = "member",
        env = "DROVER_MEMBERS",
        value_name = "NUMBER=HOST:PORT",
        value_delimiter = ','
    )]
    pub members: Vec<String>,

    /// Join an existing cluster. With an empty --data-dir, wait for `vpsctl cluster member add`,
    /// then copy the state from the leader. List existing members with --member.
    #[arg(long, env = "DROVER_JOIN")]
    pub join: bool,

    /// Directory with the cluster's certificate authority (CA): ca.crt, tls.crt and tls.key from
    /// `vpsctl cluster init` or a cert-manager Secret. Enables mutual TLS (mTLS) with peers that
    /// support it. Changed files are reloaded.
    #[arg(long, env = "DROVER_TLS_DIR", value_name = "DIRECTORY")]
    pub tls_dir: Option<PathBuf>,

    /// Reject plaintext connections and unauthenticated API calls, as `vpsctl cluster require-tls`
    /// does. Use it for a new cluster (with --admin-token-file), or to join one that requires TLS.
    /// Requires --tls-dir.
    #[arg(long, env = "DROVER_REQUIRE_TLS")]
    pub require_tls: bool,

    /// Let API tokens cross the network unencrypted. Without --tls-dir, this is required to forward
    /// calls with a token to the leader, and to serve plain HTTP beyond loopback on --web-listen.
    #[arg(long, env = "DROVER_ALLOW_PLAINTEXT")]
    pub allow_plaintext: bool,

    /// Additional plaintext address that serves only gRPC health checks, for Kubernetes probes.
    #[arg(long, env = "DROVER_HEALTH_LISTEN", value_name = "IP:PORT")]
    pub health_listen: Option<String>,

    /// Address that serves Prometheus metrics at /metrics, without TLS or authentication. Disabled
    /// by default.
    #[arg(long, env = "DROVER_METRICS_LISTEN", value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,

    /// Address for the web UI and the public API (REST and gRPC). Disabled by default. Uses HTTPS
    /// with the certificate in --web-tls-dir, or one issued by the CA in --tls-dir. A loopback
    /// address, for a proxy or tunnel, uses plain HTTP unless --web-tls-dir or --web-name is set.
    /// Other addresses need a certificate, or --allow-plaintext.
    #[arg(long, env = "DROVER_WEB_LISTEN", value_name = "IP:PORT")]
    pub web_listen: Option<String>,

    /// Directory with a browser-trusted tls.crt and tls.key for --web-listen. Reloaded every
    /// minute.
    #[arg(long, env = "DROVER_WEB_TLS_DIR", value_name = "DIRECTORY", requires = "web_listen")]
    pub web_tls_dir: Option<PathBuf>,

    /// Additional host name or IP address for the --web-listen certificate issued by the cluster
    /// CA. Can be repeated (comma-separated in the variable).
    #[arg(long = "web-name", env = "DROVER_WEB_NAMES", value_name = "HOST", value_delimiter = ',', requires_all = ["web_listen", "tls_dir"], conflicts_with = "web_tls_dir")]
    pub web_names: Vec<String>,

    /// Also serve an API that is compatible with Hetzner Cloud's on --web-listen, at /hetzner/v1.
    /// Only tenants that can order may use it.
    #[arg(long, env = "DROVER_HETZNER_API")]
    pub hetzner_api: bool,

    /// OpenTelemetry trace collector, as an HTTP or HTTPS URL. Tracing is disabled by default.
    #[arg(long, env = "OTEL_EXPORTER_OTLP_ENDPOINT", value_name = "URL")]
    pub otlp_endpoint: Option<String>,

    /// Time without a heartbeat after which a node is marked LOST (3s to 10m).
    #[arg(long, env = "DROVER_NODE_LEASE", value_name = "DURATION", default_value = "15s")]
    pub node_lease: String,

    /// Maximum time between agent heartbeats (100ms to a third of --node-lease).
    #[arg(long, env = "DROVER_REPORT_INTERVAL", value_name = "DURATION", default_value = "1s")]
    pub report_interval: String,

    /// Maximum number of stored operations (kept for 30 days) and request ids (kept for one day).
    /// At the limit, only administrators and operators can add more, but domains can still be
    /// stopped, suspended and terminated. Each entry uses about 1 KiB of memory. Above 100,000
    /// operations, those of successful scheduled backups are removed early. Set the same value on
    /// all controllers.
    #[arg(long, env = "DROVER_HISTORY_MAX", value_name = "NUMBER", default_value_t = HISTORY_MAX, value_parser = clap::value_parser!(u32).range(1..))]
    pub history_max: u32,

    /// File with an administrator token that is accepted in addition to the tokens stored in the
    /// cluster. Use the same token on all controllers.
    #[arg(long, env = "DROVER_ADMIN_TOKEN_FILE", value_name = "FILE")]
    pub admin_token_file: Option<PathBuf>,

    /// Let `vpsctl join` add controllers. A machine with a join token for controllers then receives
    /// the files in --tls-dir and the admin token.
    #[arg(long, env = "DROVER_ALLOW_CONTROLLER_JOIN")]
    pub allow_controller_join: bool,
}

/// The validated settings of a controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This controller's member id.
    pub id: MemberId,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The gRPC listen address.
    pub listen: SocketAddr,
    /// The advertised `host:port`.
    pub advertise: String,
    /// The cluster name.
    pub cluster_id: String,
    /// The `host:port` of each member, including this one.
    pub members: BTreeMap<MemberId, String>,
    /// With an empty data directory, join an existing cluster instead of creating one.
    pub join: bool,
    /// The CA directory. TLS is disabled without it.
    pub tls_dir: Option<PathBuf>,
    /// TLS and authentication are required.
    pub require_tls: bool,
    /// Tokens may cross the network unencrypted.
    pub allow_plaintext: bool,
    /// The listen address that serves only health checks.
    pub health_listen: Option<SocketAddr>,
    /// Where `/metrics` is served.
    pub metrics_listen: Option<SocketAddr>,
    /// The port of the REST API and the web UI.
    pub web: Option<WebConfig>,
    /// The URL of the trace collector.
    pub otlp_endpoint: Option<String>,
    /// Time without a heartbeat after which a node is marked LOST.
    pub node_lease: Duration,
    /// Maximum time between agent reports.
    pub report_interval: Duration,
    /// Maximum number of stored operations and request ids.
    pub history_max: u32,
    /// The files that joining controllers receive, if they may join.
    pub secret_files: Option<SecretFiles>,
}

/// The web port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebConfig {
    /// The listen address.
    pub listen: SocketAddr,
    /// The certificate source; `None` for plain HTTP.
    pub tls: Option<WebTls>,
    /// Whether it serves the Hetzner-compatible API.
    pub hetzner_api: bool,
}

/// Where the web port's certificate comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebTls {
    /// A directory with `tls.crt` and `tls.key`.
    Files(PathBuf),
    /// Issued by the cluster CA for these names.
    Authority(Vec<String>),
}

/// An invalid flag, with its value and the accepted values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{flag} \"{value}\": {expected}")]
pub struct ConfigError {
    flag: &'static str,
    value: String,
    expected: String,
}

fn invalid_flag(
    flag: &'static str,
    value: impl ToString,
    expected: impl Into<String>,
) -> ConfigError {
    ConfigError { flag, value: value.to_string(), expected: expected.into() }
}

impl ConfigError {
    /// An error for `flag`; `expected` describes the accepted values.
    #[must_use]
    pub fn new(flag: &'static str, value: &str, expected: &str) -> Self {
        invalid_flag(flag, value, expected)
    }
}

impl Args {
    /// Validates the flags.
    ///
    /// # Errors
    /// The first invalid flag.
    pub fn validate(self) -> Result<Config, ConfigError> {
        if self.id == 0 {
            return Err(invalid_flag("--id", 0, "members are numbered from 1"));
        }
        parse_value::<ClusterId>("--cluster-id", &self.cluster_id)?;
        if self.data_dir.as_os_str().is_empty() {
            return Err(invalid_flag("--data-dir", "", "expected the path of a directory"));
        }
        let listen = self.listen.as_deref().unwrap_or("0.0.0.0:7400");
        let listen: SocketAddr = listen.parse().map_err(|_| {
            invalid_flag("--listen", listen, "expected IP:PORT, such as 0.0.0.0:7400")
        })?;
        let (advertise, members) = self.addresses(listen)?;
        if self.join && members.len() < 2 {
            return Err(invalid_flag(
                "--join",
                "",
                "requires --member for this controller and for at least one running member",
            ));
        }
        let (node_lease, report_interval) = self.times()?;
        if let Some(file) = &self.admin_token_file {
            take_admin_token(file)
                .map_err(|expected| invalid_flag("--admin-token-file", file.display(), expected))?;
        }
        if self.require_tls && self.tls_dir.is_none() {
            return Err(invalid_flag("--require-tls", "", "requires --tls-dir"));
        }
        let web = self.web(&advertise)?;
        let secret_files = self.secret_files()?;
        let health_listen = self.health_listen.filter(|listen| !listen.is_empty());
        let health_listen = health_listen
            .map(|listen| {
                let expected = "expected IP:PORT, such as 0.0.0.0:7480";
                listen.parse().map_err(|_| invalid_flag("--health-listen", &listen, expected))
            })
            .transpose()?;
        Ok(Config {
            id: self.id,
            data_dir: self.data_dir,
            listen,
            advertise,
            cluster_id: self.cluster_id,
            members,
            join: self.join,
            tls_dir: self.tls_dir,
            require_tls: self.require_tls,
            allow_plaintext: self.allow_plaintext,
            health_listen,
            metrics_listen: self.metrics_listen,
            web,
            otlp_endpoint: self.otlp_endpoint.filter(|url| !url.is_empty()),
            node_lease,
            report_interval,
            history_max: self.history_max,
            secret_files,
        })
    }

    fn secret_files(&self) -> Result<Option<SecretFiles>, ConfigError> {
        match (self.allow_controller_join, self.tls_dir.clone(), self.admin_token_file.clone()) {
            (false, ..) => Ok(None),
            (true, Some(tls_dir), Some(admin_token_file)) => {
                Ok(Some(SecretFiles { tls_dir, admin_token_file }))
            }
            _ => Err(invalid_flag(
                "--allow-controller-join",
                "",
                "requires --tls-dir and --admin-token-file",
            )),
        }
    }

    fn web(&self, advertise: &str) -> Result<Option<WebConfig>, ConfigError> {
        let Some(text) = self.web_listen.as_ref().filter(|text| !text.is_empty()) else {
            if self.hetzner_api {
                return Err(invalid_flag(
                    "--web-listen",
                    "",
                    "expected IP:PORT, which --hetzner-api needs",
                ));
            }
            return Ok(None);
        };
        let listen: SocketAddr = text.parse().map_err(|_| {
            invalid_flag("--web-listen", text, "expected IP:PORT, such as 0.0.0.0:7443")
        })?;
        let tls = match &self.web_tls_dir {
            Some(dir) => Some(WebTls::Files(dir.clone())),
            None if self.tls_dir.is_none()
                || listen.ip().is_loopback() && self.web_names.is_empty() =>
            {
                None
            }
            None => {
                let own = advertise.parse::<HostPort>().ok();
                let names = self
                    .web_names
                    .iter()
                    .map(|name| name.trim())
                    .filter(|name| !name.is_empty())
                    .chain(own.as_ref().map(HostPort::host));
                Some(WebTls::Authority(names.map(str::to_owned).collect()))
            }
        };
        if tls.is_none() && !listen.ip().to_canonical().is_loopback() && !self.allow_plaintext {
            let expected = "tokens would cross the network unencrypted: add --tls-dir or \
                            --web-tls-dir, use a loopback address, or add --allow-plaintext";
            return Err(invalid_flag("--web-listen", text, expected));
        }
        Ok(Some(WebConfig { listen, tls, hetzner_api: self.hetzner_api }))
    }

    fn addresses(
        &self,
        listen: SocketAddr,
    ) -> Result<(String, BTreeMap<MemberId, String>), ConfigError> {
        let mut members = BTreeMap::new();
        for text in self.members.iter().filter(|text| !text.is_empty()) {
            let (id, address) = parse_member(text)?;
            if members.values().any(|known| *known == address) {
                return Err(invalid_flag("--member", text, "two members have this address"));
            }
            if members.insert(id, address).is_some() {
                return Err(invalid_flag("--member", text, "this member is named twice"));
            }
        }
        if let Some(address) = &self.advertise {
            check_address("--advertise", address)?;
        }
        if members.is_empty() {
            // Existing installations and the default address work on one machine, and must still
            // start. `doctor` reports their address.
            let is_new = !self.data_dir.join("db").exists();
            if is_new
                && self.listen.is_some()
                && self.advertise.is_none()
                && listen.ip().is_unspecified()
            {
                let expected = "other machines cannot connect to a wildcard address: add --advertise HOST:PORT";
                return Err(invalid_flag("--listen", listen, expected));
            }
            let address = self.advertise.clone().unwrap_or_else(|| listen.to_string());
            members.insert(self.id, address);
        }
        if members.len() > MEMBERS_MAX {
            let expected = format!("at most {MEMBERS_MAX} members are accepted");
            return Err(invalid_flag("--member", members.len(), expected));
        }
        let ids: Vec<_> = members.keys().collect();
        let own = members.get(&self.id).ok_or_else(|| {
            invalid_flag(
                "--id",
                self.id,
                format!("--member names {ids:?}; add this member to the list"),
            )
        })?;
        match &self.advertise {
            Some(address) if address != own => {
                let expected = format!("--member gives member {} the address {own}", self.id);
                Err(invalid_flag("--advertise", address, expected))
            }
            _ => Ok((own.clone(), members)),
        }
    }

    fn times(&self) -> Result<(Duration, Duration), ConfigError> {
        let lease = humantime::parse_duration(&self.node_lease)
            .ok()
            .filter(|lease| (NODE_LEASE_MIN..=NODE_LEASE_MAX).contains(lease))
            .ok_or_else(|| invalid_flag("--node-lease", &self.node_lease, "expected 3s to 10m"))?;
        let interval = humantime::parse_duration(&self.report_interval)
            .ok()
            .filter(|interval| (REPORT_INTERVAL_MIN..=lease / 3).contains(interval))
            .ok_or_else(|| {
                let expected = "expected 100ms to a third of --node-lease";
                invalid_flag("--report-interval", &self.report_interval, expected)
            })?;
        Ok((lease, interval))
    }
}

fn parse_member(text: &str) -> Result<(MemberId, String), ConfigError> {
    let expected = "expected NUMBER=HOST:PORT with a number of 1 or more, such as 1=10.0.0.1:7400";
    let (id, address) =
        text.split_once('=').ok_or_else(|| invalid_flag("--member", text, expected))?;
    let id: MemberId = id.parse().map_err(|_| invalid_flag("--member", text, expected))?;
    if id == 0 {
        return Err(invalid_flag("--member", text, expected));
    }
    check_address("--member", address)?;
    Ok((id, address.to_owned()))
}

fn check_address(flag: &'static str, address: &str) -> Result<(), ConfigError> {
    if parse_value::<HostPort>(flag, address)?.is_wildcard() {
        return Err(invalid_flag(
            flag,
            address,
            "other machines cannot connect to a wildcard address",
        ));
    }
    Ok(())
}

fn parse_value<T: FromStr<Err = Rejection>>(
    flag: &'static str,
    text: &str,
) -> Result<T, ConfigError> {
    T::from_str(text)
        .map_err(|error| invalid_flag(flag, text, format!("expected {}", error.accepted)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str) -> Result<Config, ConfigError> {
        let program = std::iter::once("drover-controller");
        Args::try_parse_from(program.chain(flags.split_whitespace())).unwrap().validate()
    }

    const THREE: &str = "--id 2 --data-dir d --listen 127.0.0.1:7402 --cluster-id lab \
        --member 1=10.0.0.1:7400 --member 2=host-2:7400 --member 3=[::1]:7400";

    #[test]
    fn three_members() {
        let config = parse(THREE).unwrap();
        assert_eq!(config.advertise, "host-2:7400");
        assert_eq!(config.members.len(), 3);
        assert_eq!(config.node_lease, Duration::from_secs(15));
        assert_eq!(config.report_interval, Duration::from_secs(1));
    }

    #[test]
    fn the_web_port_serves_plain_http_on_loopback_or_on_request() {
        for flags in ["127.0.0.1:7443", "[::1]:7443", "0.0.0.0:7443 --allow-plaintext"] {
            let config = parse(&format!("{THREE} --web-listen {flags}")).unwrap();
            assert_eq!(config.web.unwrap().tls, None);
        }
    }

    #[test]
    fn single_member() {
        let config = parse("--id 1 --data-dir d --listen 127.0.0.1:7400 --cluster-id lab").unwrap();
        assert_eq!(config.members, BTreeMap::from([(1, "127.0.0.1:7400".to_owned())]));
    }

    #[test]
    fn a_new_cluster_does_not_advertise_a_wildcard() {
        let dir = tempfile::tempdir().unwrap();
        let flags = format!("--id 1 --data-dir {} --cluster-id lab", dir.path().display());
        parse(&flags).unwrap();
        let flags = format!("{flags} --listen 0.0.0.0:7400");
        assert!(parse(&flags).unwrap_err().to_string().contains("add --advertise"));
        parse(&format!("{flags} --advertise host1:7400")).unwrap();
        std::fs::create_dir(dir.path().join("db")).unwrap();
        parse(&flags).unwrap();
    }

    /// Each error names the flag and what would be accepted.
    #[test]
    fn invalid_flags_are_rejected() {
        let cases = [
            ("--id 0", "--id \"0\": members are numbered from 1"),
            ("--id 4", "--id \"4\": --member names [1, 2, 3]"),
            ("--cluster-id a/b", "--cluster-id \"a/b\": expected 1 to 63 letters"),
            ("--listen lab", "--listen \"lab\": expected IP:PORT"),
            ("--advertise 10.0.0.9:7400", "--advertise \"10.0.0.9:7400\": --member gives member 2"),
            ("--member 4", "--member \"4\": expected NUMBER=HOST:PORT"),
            ("--member 0=a:1", "--member \"0=a:1\": expected NUMBER=HOST:PORT"),
            ("--member 3=b:1", "--member \"3=b:1\": this member is named twice"),
            ("--member 4=10.0.0.1:7400", "two members have this address"),
            ("--member 4=a:0", "--member \"a:0\": expected HOST:PORT"),
            ("--member 4=0.0.0.0:7400", "wildcard"),
            ("--require-tls", "--require-tls \"\": requires --tls-dir"),
            ("--allow-controller-join", "requires --tls-dir and --admin-token-file"),
            ("--web-listen 0.0.0.0:7443", "tokens would cross the network unencrypted"),
            ("--health-listen 80", "--health-listen \"80\": expected IP:PORT"),
            ("--node-lease 1s", "--node-lease \"1s\": expected 3s to 10m"),
            ("--node-lease soon", "--node-lease \"soon\""),
            ("--report-interval 10s", "--report-interval \"10s\": expected 100ms to a third"),
        ];
        for (flags, expected) in cases {
            let mut args = THREE.to_owned();
            for flag in ["--id", "--listen", "--cluster-id"] {
                if flags.starts_with(flag) {
                    let at = args.find(flag).unwrap();
                    let end = args[at..].match_indices(" --").next().unwrap().0;
                    args.replace_range(at..at + end, "");
                }
            }
            let error = parse(&format!("{args} {flags}")).unwrap_err().to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
