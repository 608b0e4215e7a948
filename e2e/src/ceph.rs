//! A Ceph cluster with an RBD pool and an S3 server, run by `e2e/ceph-cluster`.
//!
//! It runs natively in the lab's network namespace, outlives any host, and ends with the lab.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::run;
use crate::{Cluster, Error, Lab, Result, paths, pools};

/// The RBD pool's ID on every host. It sorts after the LVM pool, which remains the default.
pub const POOL: &str = "vms";
/// The RBD pool's specification on a host.
pub const SPEC: &str = "rbd:vms/drover,user=drover";
/// The Ceph pool and namespace, as `rbd` takes them.
pub const NAMESPACE: &str = "vms/drover";
const ADDRESS: &str = "10.77.0.1";
const ACCESS_KEY: &str = "drover";
const SECRET_KEY: &str = "drover-secret";

/// A lab's running Ceph cluster.
#[derive(Debug, Clone)]
pub struct Ceph {
    lab: Lab,
    dir: PathBuf,
}

impl Ceph {
    /// Starts Ceph unless it is running.
    pub fn start(lab: &Lab) -> Result<Self> {
        let ceph = Self { lab: lab.clone(), dir: paths::disk_dir(lab.name()).join("ceph") };
        if !ceph.dir.exists() {
            run(ceph.script("start")?.arg(ADDRESS))?;
            ["mon", "mgr", "osd"].into_iter().try_for_each(|name| ceph.link_log(name))?;
        }
        Ok(ceph)
    }

    fn script(&self, action: &str) -> Result<Command> {
        let mut command =
            self.lab.netns().command(paths::source_dir()?.join("e2e/ceph-cluster"))?;
        command.arg(action).arg(&self.dir);
        Ok(command)
    }

    /// Makes a server's log one of those that are saved after a failure.
    fn link_log(&self, server: &str) -> Result<()> {
        let link = paths::run_dir(self.lab.name()).join(format!("ceph-{server}.log"));
        std::os::unix::fs::symlink(self.dir.join(format!("{server}.log")), &link)
            .map_err(Error::io("cannot create", &link))
    }

    /// Runs one of Ceph's tools as the administrator, and returns its output.
    pub fn tool(&self, arguments: &[&str]) -> Result<String> {
        run(self.script("run")?.args(["timeout", "120"]).args(arguments))
    }

    /// Runs a program of this machine beside Ceph's tools, and returns its output.
    pub fn run_client(&self, program: &Path, arguments: &[&str]) -> Result<String> {
        crate::image::copy(program, &self.dir.join("client"))?;
        self.tool(&[&["/etc/ceph/client"], arguments].concat())
    }

    /// The names of all RBD images, including those in the trash.
    pub fn images(&self) -> Result<Vec<String>> {
        let (listed, trash) = (
            self.tool(&["rbd", "ls", NAMESPACE])?,
            self.tool(&["rbd", "trash", "ls", "--all", NAMESPACE])?,
        );
        Ok(listed.lines().chain(trash.lines()).map(str::to_owned).collect())
    }

    /// Installs the configuration and a node's key on every host.
    pub fn install_clients(&self) -> Result<()> {
        for host in self.lab.hosts()? {
            let ssh = self.lab.ssh(&host)?;
            ssh.push(&self.dir.join("client.conf"), "/etc/ceph/ceph.conf")?;
            ssh.push(&self.dir.join("ceph.client.drover.keyring"), "/etc/ceph")?;
        }
        Ok(())
    }

    /// Adds the RBD pool to every agent.
    pub fn add_pool(&self, cluster: &Cluster) -> Result<()> {
        self.install_clients()?;
        pools::add(cluster, POOL, SPEC)
    }

    /// Removes the RBD pool from every agent.
    pub fn remove_pool(&self, cluster: &Cluster) -> Result<()> {
        pools::remove(cluster, POOL)
    }

    /// Creates a bucket, starting the S3 server first if needed. Returns the flags that tell
    /// `vpsctl` its location.
    pub fn create_bucket(&self, bucket: &str) -> Result<Vec<String>> {
        let (secret, endpoint) = (self.dir.join("s3-secret"), format!("http://{ADDRESS}:7480"));
        if !secret.exists() {
            run(&mut self.script("start-s3")?)?;
            self.link_log("rgw")?;
            std::fs::write(&secret, SECRET_KEY).map_err(Error::io("cannot write", &secret))?;
        }
        self.lab.ssh("host1")?.run(&format!(
            "curl -fsS --max-time 60 -X PUT --aws-sigv4 aws:amz:us-east-1:s3 \
             --user {ACCESS_KEY}:{SECRET_KEY} {endpoint}/{bucket}"
        ))?;
        let secret = secret.to_string_lossy();
        let flags = [
            "--endpoint",
            &endpoint,
            "--bucket",
            bucket,
            "--access-key",
            ACCESS_KEY,
            "--secret-key-file",
            &secret,
        ];
        Ok(flags.map(str::to_owned).into())
    }
}
