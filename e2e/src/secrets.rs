//! The CA and administrator token of a lab's cluster, stored next to the controllers' data.

use std::fs::{self, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::Command;

use crate::cluster::CLUSTER_ID;
use crate::process::run;
use crate::{Error, Result, paths};

/// The files of one lab.
#[derive(Debug, Clone)]
pub struct Secrets {
    dir: PathBuf,
}

impl Secrets {
    /// Those of the lab of that name, whether they are there or not.
    pub fn of(lab: &str) -> Self {
        Self { dir: paths::disk_dir(lab).join("secrets") }
    }

    /// Makes them, unless they are there.
    pub fn ensure(&self) -> Result<()> {
        let token = self.admin_token();
        if token.exists() {
            return Ok(());
        }
        let mut command = Command::new(paths::program("vpsctl"));
        command.args(["cluster", "init", "--cluster-id", CLUSTER_ID]).arg(&self.dir);
        run(&mut command)?;
        let mut random = [0; 32];
        let urandom = PathBuf::from("/dev/urandom");
        let read = fs::File::open(&urandom).and_then(|mut file| file.read_exact(&mut random));
        read.map_err(Error::io("cannot read", &urandom))?;
        let digits: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
        let new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&token);
        let written = new.and_then(|mut file| writeln!(file, "drover_{digits}"));
        written.map_err(Error::io("cannot write", &token))
    }

    /// What the controllers take with `--tls-dir`.
    pub fn tls_dir(&self) -> PathBuf {
        self.dir.join("controller")
    }

    /// The root's certificate, for `vpsctl`.
    pub fn ca(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// A file with an administrator's token.
    pub fn admin_token(&self) -> PathBuf {
        self.dir.join("admin-token")
    }
}
