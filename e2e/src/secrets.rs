//! The CA and administrator token of a lab's cluster, stored next to the controllers' data.

use std::path::PathBuf;
use std::process::Command;

use crate::cluster::CLUSTER_ID;
use crate::process::run;
use crate::{Result, paths};

/// The files of one lab.
#[derive(Debug, Clone)]
pub struct Secrets {
    dir: PathBuf,
}

impl Secrets {
    /// Returns the paths for a lab. The files may not exist yet.
    pub fn of(lab: &str) -> Self {
        Self { dir: paths::disk_dir(lab).join("secrets") }
    }

    /// Creates the CA and the token, unless they exist.
    pub fn ensure(&self) -> Result<()> {
        let token = self.admin_token();
        if token.exists() {
            return Ok(());
        }
        let mut command = Command::new(paths::program("vpsctl"));
        command.args(["cluster", "init", "--cluster-id", CLUSTER_ID]).arg(&self.dir);
        run(&mut command).map(drop)
    }

    /// The controllers' `--tls-dir`.
    pub fn tls_dir(&self) -> PathBuf {
        self.dir.join("controller")
    }

    /// The root CA certificate, for `vpsctl`.
    pub fn ca(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// A file with an administrator's token.
    pub fn admin_token(&self) -> PathBuf {
        self.tls_dir().join("admin-token")
    }
}
