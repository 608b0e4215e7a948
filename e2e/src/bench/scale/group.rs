//! Three controllers on loopback, with data on this machine's disk.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use drover_proto::v1::GetStatusRequest;
use drover_proto::v1::cluster_service_client::ClusterServiceClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;

use super::agents::CLUSTER_ID;
use crate::process::{Process, start_detached, wait_for};
use crate::{Error, Result, paths};

const MEMBERS: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const GRACE: Duration = Duration::from_secs(20);

/// A Raft group. Dropping it stops the members and removes their data.
pub(super) struct Group {
    program: PathBuf,
    dir: PathBuf,
    addresses: Vec<String>,
    pub(super) web_addresses: Vec<String>,
    pub(super) metrics_addresses: Vec<String>,
    members: Vec<Option<Process>>,
}

impl Group {
    pub(super) fn start() -> Result<Self> {
        Self::start_program(paths::program("drover-controller"))
    }

    pub(super) fn start_program(program: PathBuf) -> Result<Self> {
        // Keep all listeners open together, so that the ports are distinct.
        let ports: std::io::Result<Vec<_>> =
            (0..3 * MEMBERS).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
        let addresses = ports.and_then(|ports| {
            ports.iter().map(|port| Ok(port.local_addr()?.to_string())).collect()
        });
        let mut addresses: Vec<String> =
            addresses.map_err(|e| Error::other(format!("no free port: {e}")))?;
        let metrics_addresses = addresses.split_off(2 * MEMBERS);
        let web_addresses = addresses.split_off(MEMBERS);
        let dir = paths::disk_dir(&format!("scale-{}-{}", std::process::id(), addresses[0]));
        fs::create_dir_all(&dir).map_err(Error::io("cannot create", &dir))?;
        let members = vec![None; MEMBERS];
        let mut group = Self { program, dir, addresses, web_addresses, metrics_addresses, members };
        (0..MEMBERS).try_for_each(|id| group.start_member(id))?;
        Ok(group)
    }

    pub(super) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Starts the member with this zero-based index on its existing data.
    pub(super) fn start_member(&mut self, id: usize) -> Result<()> {
        // It must also end if the benchmark is killed.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(&self.program);
        let number = |id: usize| (id + 1).to_string();
        command.args(["--id", &number(id), "--cluster-id", CLUSTER_ID]);
        command.args(["--listen", &self.addresses[id], "--web-listen", &self.web_addresses[id]]);
        command.args(["--metrics-listen", &self.metrics_addresses[id], "--hetzner-api"]);
        command.arg("--data-dir").arg(self.dir.join(number(id)));
        for (member, address) in self.addresses.iter().enumerate() {
            command.args(["--member", &format!("{}={address}", number(member))]);
        }
        self.members[id] = Some(start_detached(command, &self.log(id))?);
        Ok(())
    }

    fn log(&self, id: usize) -> PathBuf {
        self.dir.join(format!("{}.log", id + 1))
    }

    /// The last lines of all logs.
    pub(super) fn logs(&self) -> String {
        let last = |id| {
            let text = fs::read_to_string(self.log(id)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().rev().take(10).collect();
            format!(
                "controller {}:\n{}",
                id + 1,
                lines.into_iter().rev().collect::<Vec<_>>().join("\n")
            )
        };
        (0..MEMBERS).map(last).collect::<Vec<_>>().join("\n")
    }

    /// Kills a member with SIGKILL.
    pub(super) fn kill(&mut self, id: usize) -> Result<()> {
        let Some(process) = self.members[id].take() else { return Ok(()) };
        process.kill()?;
        // Its other threads keep its ports and its lock until they have freed its memory.
        let is_gone =
            || !process.is_alive() && !PathBuf::from(format!("/proc/{}", process.pid)).exists();
        wait_for("the end of a controller", GRACE, || Ok(is_gone().then_some(())))
    }

    /// Kills all members, and starts them again after `offline`. That gets their data directories,
    /// beginning with the leader's, which has every log entry.
    pub(super) fn restart<T>(
        &mut self,
        leader: usize,
        offline: impl FnOnce(&[PathBuf]) -> Result<T>,
    ) -> Result<T> {
        let ids = (0..MEMBERS).map(|step| (leader + step) % MEMBERS);
        ids.clone().rev().try_for_each(|id| self.kill(id))?;
        let result = offline(&Vec::from_iter(ids.map(|id| self.dir.join((id + 1).to_string()))))?;
        (0..MEMBERS).try_for_each(|id| self.start_member(id))?;
        Ok(result)
    }

    /// Creates the directory of a backup target.
    pub(super) fn backup_directory(&self) -> Result<String> {
        let dir = self.dir.join("backups");
        fs::create_dir_all(&dir).map_err(Error::io("cannot create", &dir))?;
        Ok(dir.display().to_string())
    }

    /// Waits for a leader and returns its zero-based index.
    pub(super) async fn wait_leader(&self, limit: Duration) -> Result<usize> {
        let begun = Instant::now();
        while begun.elapsed() < limit {
            for address in &self.addresses {
                let endpoint = Endpoint::from_shared(format!("http://{address}"))
                    .map_err(|e| Error::other(format!("{address}: {e}")))?;
                let mut client = ClusterServiceClient::new(endpoint.connect_lazy());
                let status = timeout(ATTEMPT_TIMEOUT, client.get_status(GetStatusRequest {})).await;
                if let Ok(Ok(status)) = status
                    && let Some(id) = status.into_inner().leader_id.checked_sub(1)
                    && let Ok(id) = usize::try_from(id)
                    && self.members.get(id).is_some_and(Option::is_some)
                {
                    return Ok(id);
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
        Err(Error::Timeout { what: "a leader".into(), seconds: limit.as_secs() })
    }

    fn process(&self, id: usize) -> Result<Process> {
        self.members[id].ok_or_else(|| Error::other(format!("controller {} does not run", id + 1)))
    }

    /// Processor time that a member has used since it started.
    pub(super) fn cpu(&self, id: usize) -> Result<Duration> {
        crate::bench::cpu_time(self.process(id)?.pid)
    }

    /// A member's anonymous resident memory.
    pub(super) fn memory_mib(&self, id: usize) -> Result<u64> {
        let path = PathBuf::from(format!("/proc/{}/status", self.process(id)?.pid));
        let text = fs::read_to_string(&path).map_err(Error::io("cannot read", &path))?;
        let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        kib.map(|kib| kib / 1024).ok_or_else(|| Error::other("no RssAnon in /proc"))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        for process in self.members.iter().flatten() {
            // An unclean shutdown is harmless, because the data is removed.
            let _ = process.stop(GRACE);
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}
