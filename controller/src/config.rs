//! The command line of `drover-controller`, and what it must be to make sense.
//!
//! [`Args`] is what was typed (flags first, then the environment), [`Config`] what it means.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use crate::api::HISTORY_MAX;
use crate::api::access::take_admin_token;
use crate::raft::MEMBERS_MAX;
use crate::store::MemberId;

const CLUSTER_ID_LENGTH_MAX: usize = 63;
const NODE_LEASE_MIN: Duration = Duration::from_secs(3);
const NODE_LEASE_MAX: Duration = Duration::from_secs(600);
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The controller of a Drover cluster: one of (usually) three members that replicate the
/// cluster's state with Raft. Any member answers any call.
///
/// It ends with 0 after SIGTERM or SIGINT, 2 when the flags make no sense, 1 when it cannot go
/// on; the last line says why.
///
/// `drover-controller restore --help` tells how a cluster is brought back from a backup, and
/// `drover-controller backup --help` how to make one after the quorum is lost.
#[derive(Clone, Debug, Parser)]
#[command(name = "drover-controller", version = drover_telemetry::VERSION, max_term_width = 100)]
pub struct Args {
    /// This member's number, 1 or more; one of those that --member names.
    #[arg(long, env = "DROVER_ID", value_name = "NUMBER")]
    pub id: MemberId,

    /// Directory of its data. Made at the first start, for this member of this cluster.
    #[arg(long, env = "DROVER_DATA_DIR", value_name = "DIRECTORY")]
    pub data_dir: PathBuf,

    /// Where it listens, for gRPC: API, agents, other members. The default is 0.0.0.0:7400.
    #[arg(long, env = "DROVER_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<String>,

    /// Where others reach it. The address that --member gives this member unless set; the
    /// two must be equal.
    #[arg(long, env = "DROVER_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<String>,

    /// The cluster's name; members and agents with another one are refused.
    #[arg(long, env = "DROVER_CLUSTER_ID", value_name = "NAME")]
    pub cluster_id: String,

    /// A member and where it is reached, itself included; once for each (in the environment:
    /// separated by commas). None means that this member is alone. They make the group when the cluster is
    /// started; later they only help to find it.
    #[arg(
        long = "member",
        env = "DROVER_MEMBERS",
        value_name = "NUMBER=HOST:PORT",
        value_delimiter = ','
    )]
    pub members: Vec<String>,

    /// The cluster runs already: with an empty --data-dir this member waits until `vpsctl cluster member
    /// add` has told the others of it, and gets everything from them. Name some of them with --member.
    #[arg(long, env = "DROVER_JOIN")]
    pub join: bool,

    /// Directory of the cluster's authority for certificates: ca.crt, tls.crt and tls.key, as `vpsctl cluster
    /// init` makes them, or a mounted Secret of cert-manager. With it, TLS is spoken with all who can. Files that
    /// change are read again.
    #[arg(long, env = "DROVER_TLS_DIR", value_name = "DIRECTORY")]
    pub tls_dir: Option<PathBuf>,

    /// Serves nobody without TLS, and no call without a token, as after `vpsctl cluster require-tls`: for new
    /// clusters, with --admin-token-file, and for members that join a closed one. Needs --tls-dir.
    #[arg(long, env = "DROVER_REQUIRE_TLS")]
    pub require_tls: bool,

    /// Where health checks are answered without TLS and nothing else is, for Kubernetes' probes. They are
    /// answered at --listen too.
    #[arg(long, env = "DROVER_HEALTH_LISTEN", value_name = "IP:PORT")]
    pub health_listen: Option<String>,

    /// Where /metrics is served, without TLS and to whoever asks; nowhere without it.
    #[arg(long, env = "DROVER_METRICS_LISTEN", value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,

    /// Where billing systems and browsers are served: the API as REST and gRPC, and the console; nowhere without it.
    /// It speaks HTTPS with the
    /// certificate of --web-tls-dir, or else with one of --tls-dir's authority. At a loopback address, which is for a
    /// proxy or a tunnel, it speaks plain HTTP unless --web-tls-dir or --web-name is given.
    #[arg(long, env = "DROVER_WEB_LISTEN", value_name = "IP:PORT")]
    pub web_listen: Option<String>,

    /// Directory with tls.crt and tls.key for --web-listen, which browsers trust. They are read again each minute.
    #[arg(long, env = "DROVER_WEB_TLS_DIR", value_name = "DIRECTORY", requires = "web_listen")]
    pub web_tls_dir: Option<PathBuf>,

    /// A further host name or IP address in the certificate that the cluster's authority makes for --web-listen,
    /// beside this member's own; once for each (in the environment: separated by commas).
    #[arg(long = "web-name", env = "DROVER_WEB_NAMES", value_name = "HOST", value_delimiter = ',', requires_all = ["web_listen", "tls_dir"], conflicts_with = "web_tls_dir")]
    pub web_names: Vec<String>,

    /// Collector of traces, http[s]://HOST:PORT; none are sent without it.
    #[arg(long, env = "OTEL_EXPORTER_OTLP_ENDPOINT", value_name = "URL")]
    pub otlp_endpoint: Option<String>,

    /// A node that is not heard for so long is lost (3s to 10m).
    #[arg(long, env = "DROVER_NODE_LEASE", value_name = "DURATION", default_value = "15s")]
    pub node_lease: String,

    /// How often agents report at least (100ms to a third of the lease).
    #[arg(long, env = "DROVER_REPORT_INTERVAL", value_name = "DURATION", default_value = "1s")]
    pub report_interval: String,

    /// Most operations (of 30 days) and request ids (of a day) that are kept. At this number, only administrators and
    /// operators can add more, though domains can still be stopped, suspended and terminated.
    /// Each takes about 1 KiB of every member's memory; give all the same number.
    #[arg(long, env = "DROVER_HISTORY_MAX", value_name = "NUMBER", default_value_t = HISTORY_MAX, value_parser = clap::value_parser!(u32).range(1..))]
    pub history_max: u32,

    /// File with an administrator's token, which needs no row in the cluster: give all members the same one.
    #[arg(long, env = "DROVER_ADMIN_TOKEN_FILE", value_name = "FILE")]
    pub admin_token_file: Option<PathBuf>,
}

/// How a controller runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This member.
    pub id: MemberId,
    /// Its data.
    pub data_dir: PathBuf,
    /// Where it listens.
    pub listen: SocketAddr,
    /// Where others reach it, `host:port`.
    pub advertise: String,
    /// The cluster.
    pub cluster_id: String,
    /// The `host:port` of members, this one's too.
    pub members: BTreeMap<MemberId, String>,
    /// An empty data directory waits for the group's state.
    pub join: bool,
    /// The authority for certificates; plain without it.
    pub tls_dir: Option<PathBuf>,
    /// Nobody is served without TLS.
    pub require_tls: bool,
    /// Where health checks alone are answered.
    pub health_listen: Option<SocketAddr>,
    /// Where `/metrics` is served.
    pub metrics_listen: Option<SocketAddr>,
    /// The port of the REST API and the console.
    pub web: Option<WebConfig>,
    /// Collector of traces.
    pub otlp_endpoint: Option<String>,
    /// After this, a silent node is lost.
    pub node_lease: Duration,
    /// How often agents report at least.
    pub report_interval: Duration,
    /// Most operations and request ids that are kept.
    pub history_max: u32,
}

/// The web port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebConfig {
    /// Where it listens.
    pub listen: SocketAddr,
    /// Plain HTTP without it.
    pub tls: Option<WebTls>,
}

/// Where the web port's certificate comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebTls {
    /// A directory with `tls.crt` and `tls.key`.
    Files(PathBuf),
    /// The cluster's authority makes one for these names.
    Authority(Vec<String>),
}

/// A flag that makes no sense: which one, its value, and what is accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{flag} \"{value}\": {expected}")]
pub struct ConfigError {
    flag: &'static str,
    value: String,
    expected: String,
}

fn wrong(flag: &'static str, value: impl ToString, expected: impl Into<String>) -> ConfigError {
    ConfigError { flag, value: value.to_string(), expected: expected.into() }
}

impl ConfigError {
    /// Of a flag with a value that makes no sense; `expected` says what does.
    #[must_use]
    pub fn new(flag: &'static str, value: &str, expected: &str) -> Self {
        wrong(flag, value, expected)
    }
}

impl Args {
    /// What the flags mean.
    ///
    /// # Errors
    /// The first flag that makes no sense.
    pub fn validate(self) -> Result<Config, ConfigError> {
        if self.id == 0 {
            return Err(wrong("--id", 0, "members are numbered from 1"));
        }
        let name = &self.cluster_id;
        let fits = (1..=CLUSTER_ID_LENGTH_MAX).contains(&name.len())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !fits {
            let expected = format!(
                "1 to {CLUSTER_ID_LENGTH_MAX} letters, digits, '-', '_' and '.' are accepted"
            );
            return Err(wrong("--cluster-id", name, expected));
        }
        if self.data_dir.as_os_str().is_empty() {
            return Err(wrong("--data-dir", "", "give the path of a directory"));
        }
        let listen = self.listen.as_deref().unwrap_or("0.0.0.0:7400");
        let listen: SocketAddr = listen
            .parse()
            .map_err(|_| wrong("--listen", listen, "give IP:PORT, like 0.0.0.0:7400"))?;
        let (advertise, members) = self.addresses(listen)?;
        if self.join && members.len() < 2 {
            return Err(wrong("--join", "", "name a member that runs with --member, and this one"));
        }
        let (node_lease, report_interval) = self.times()?;
        if let Some(file) = &self.admin_token_file {
            take_admin_token(file)
                .map_err(|expected| wrong("--admin-token-file", file.display(), expected))?;
        }
        if self.require_tls && self.tls_dir.is_none() {
            return Err(wrong("--require-tls", "", "give --tls-dir too"));
        }
        let web = self.web(&advertise)?;
        let health_listen = self.health_listen.filter(|listen| !listen.is_empty());
        let health_listen = health_listen
            .map(|listen| {
                let expected = "give IP:PORT, like 0.0.0.0:7480";
                listen.parse().map_err(|_| wrong("--health-listen", &listen, expected))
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
            health_listen,
            metrics_listen: self.metrics_listen,
            web,
            otlp_endpoint: self.otlp_endpoint.filter(|url| !url.is_empty()),
            node_lease,
            report_interval,
            history_max: self.history_max,
        })
    }

    fn web(&self, advertise: &str) -> Result<Option<WebConfig>, ConfigError> {
        let Some(text) = self.web_listen.as_ref().filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let listen: SocketAddr = text
            .parse()
            .map_err(|_| wrong("--web-listen", text, "give IP:PORT, like 0.0.0.0:7443"))?;
        let tls = match &self.web_tls_dir {
            Some(dir) => Some(WebTls::Files(dir.clone())),
            None if self.tls_dir.is_none()
                || listen.ip().is_loopback() && self.web_names.is_empty() =>
            {
                None
            }
            None => {
                let own = advertise.rsplit_once(':').unwrap_or_default().0.trim_matches(['[', ']']);
                let names = self
                    .web_names
                    .iter()
                    .map(|name| name.trim())
                    .filter(|name| !name.is_empty())
                    .chain([own]);
                Some(WebTls::Authority(names.map(str::to_owned).collect()))
            }
        };
        Ok(Some(WebConfig { listen, tls }))
    }

    fn addresses(
        &self,
        listen: SocketAddr,
    ) -> Result<(String, BTreeMap<MemberId, String>), ConfigError> {
        let mut members = BTreeMap::new();
        for text in self.members.iter().filter(|text| !text.is_empty()) {
            let (id, address) = parse_member(text)?;
            if members.values().any(|known| *known == address) {
                return Err(wrong("--member", text, "two members have this address"));
            }
            if members.insert(id, address).is_some() {
                return Err(wrong("--member", text, "this member is named twice"));
            }
        }
        if let Some(address) = &self.advertise {
            check_address("--advertise", address)?;
        }
        if members.is_empty() {
            // Existing installations and the default address work on one machine, and must still start.
            // `doctor` reports their address.
            let is_new = !self.data_dir.join("db").exists();
            if is_new
                && self.listen.is_some()
                && self.advertise.is_none()
                && listen.ip().is_unspecified()
            {
                let expected = "other machines cannot connect to a wildcard address: add --advertise HOST:PORT";
                return Err(wrong("--listen", listen, expected));
            }
            let address = self.advertise.clone().unwrap_or_else(|| listen.to_string());
            members.insert(self.id, address);
        }
        if members.len() > MEMBERS_MAX {
            let expected = format!("at most {MEMBERS_MAX} members are accepted");
            return Err(wrong("--member", members.len(), expected));
        }
        let ids: Vec<_> = members.keys().collect();
        let own = members.get(&self.id).ok_or_else(|| {
            wrong("--id", self.id, format!("--member names {ids:?}; name this member too"))
        })?;
        match &self.advertise {
            Some(address) if address != own => {
                let expected = format!("--member gives member {} the address {own}", self.id);
                Err(wrong("--advertise", address, expected))
            }
            _ => Ok((own.clone(), members)),
        }
    }

    fn times(&self) -> Result<(Duration, Duration), ConfigError> {
        let lease = humantime::parse_duration(&self.node_lease)
            .ok()
            .filter(|lease| (NODE_LEASE_MIN..=NODE_LEASE_MAX).contains(lease))
            .ok_or_else(|| wrong("--node-lease", &self.node_lease, "give 3s to 10m"))?;
        let interval = humantime::parse_duration(&self.report_interval)
            .ok()
            .filter(|interval| (REPORT_INTERVAL_MIN..=lease / 3).contains(interval))
            .ok_or_else(|| {
                let expected = "give 100ms to a third of --node-lease";
                wrong("--report-interval", &self.report_interval, expected)
            })?;
        Ok((lease, interval))
    }
}

fn parse_member(text: &str) -> Result<(MemberId, String), ConfigError> {
    let expected = "give NUMBER=HOST:PORT, like 1=10.0.0.1:7400; numbers begin with 1";
    let (id, address) = text.split_once('=').ok_or_else(|| wrong("--member", text, expected))?;
    let id: MemberId = id.parse().map_err(|_| wrong("--member", text, expected))?;
    if id == 0 {
        return Err(wrong("--member", text, expected));
    }
    check_address("--member", address)?;
    Ok((id, address.to_owned()))
}

/// Whether others can call this `host:port`.
#[must_use]
pub fn is_address(address: &str) -> bool {
    check_address("", address).is_ok()
}

fn check_address(flag: &'static str, address: &str) -> Result<(), ConfigError> {
    let good = address.rsplit_once(':').is_some_and(|(host, port)| {
        let bracketed = host.starts_with('[') && host.ends_with(']');
        let plain = !host.is_empty() && !host.contains([':', '/', ' ', '@']);
        (bracketed || plain) && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    // A wildcard is a place to listen at, not one to call.
    let wildcard = address.parse::<SocketAddr>().is_ok_and(|a| a.ip().is_unspecified());
    match (good, wildcard) {
        (true, false) => Ok(()),
        (true, true) => Err(wrong(flag, address, "nobody can be reached at a wildcard address")),
        (false, _) => Err(wrong(flag, address, "give HOST:PORT, like 10.0.0.1:7400")),
    }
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
    fn alone() {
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
    fn nonsense() {
        let cases = [
            ("--id 0", "--id \"0\": members are numbered from 1"),
            ("--id 4", "--id \"4\": --member names [1, 2, 3]"),
            ("--cluster-id a/b", "--cluster-id \"a/b\": 1 to 63 letters"),
            ("--listen lab", "--listen \"lab\": give IP:PORT"),
            ("--advertise 10.0.0.9:7400", "--advertise \"10.0.0.9:7400\": --member gives member 2"),
            ("--member 4", "--member \"4\": give NUMBER=HOST:PORT"),
            ("--member 0=a:1", "--member \"0=a:1\": give NUMBER=HOST:PORT"),
            ("--member 3=b:1", "--member \"3=b:1\": this member is named twice"),
            ("--member 4=10.0.0.1:7400", "two members have this address"),
            ("--member 4=a:0", "--member \"a:0\": give HOST:PORT"),
            ("--member 4=0.0.0.0:7400", "wildcard"),
            ("--require-tls", "--require-tls \"\": give --tls-dir too"),
            ("--health-listen 80", "--health-listen \"80\": give IP:PORT"),
            ("--node-lease 1s", "--node-lease \"1s\": give 3s to 10m"),
            ("--node-lease soon", "--node-lease \"soon\""),
            ("--report-interval 10s", "--report-interval \"10s\": give 100ms to a third"),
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
