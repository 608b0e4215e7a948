//! The files and system tools of the machine that is being set up.

use std::{
    fmt::Display,
    fs::{self, File},
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use drover_distribution::Distribution;
use serde::de::DeserializeOwned;
use tokio::{process::Command, time::timeout};

use super::{
    args::Role,
    plan::{Installed, Plan},
};
use crate::{commands::identity, error::Error};

// These paths must match the systemd units and the purge scripts in `packaging/debian`.
pub(super) const AGENT_ENV: &str = "/etc/drover/agent.env";
pub(super) const JOIN_TOKEN: &str = "/etc/drover/join-token";
pub(super) const CONTROLLER_ENV: &str = "/etc/drover/controller.env";
pub(super) const CONTROLLER_DIR: &str = "/etc/drover/controller";
pub(super) const CA_DIR: &str = "/etc/drover/ca";
const CONFIG_DIR: &str = "/etc/drover";
const PLAN: &str = "/etc/drover/setup.json";
const CONTROLLER_DATA: &str = "/var/lib/drover-controller/db";
const NODE_IDENTITY: &str = "/var/lib/drover/node";
const NODE_CERTIFICATE: &str = "/var/lib/drover/certificate";

/// The slowest tool is `lvcreate`, which zeroes up to 16 GiB of pool metadata.
const TOOL_TIMEOUT: Duration = Duration::from_secs(900);

/// This machine, locked against a second setup.
pub(super) struct Host {
    root: PathBuf,
    _lock: File,
}

impl Host {
    /// Checks for root privileges, systemd and the role's packages, and takes the lock.
    pub(super) fn lock(root: &Path, role: Role) -> Result<Self, Error> {
        let user = rustix::process::geteuid();
        if !user.is_root() && fs::metadata(root).map_err(at(root))?.uid() != user.as_raw() {
            return Err(Error::Local(
                "this command configures system services: run it as root".into(),
            ));
        }
        for (package, needed) in
            [("drover-controller", role.has_controller()), ("drover-agent", role.has_node())]
        {
            let is_in = |directory| root.join(directory).join(package).exists();
            if needed && !is_in("usr/bin") && !is_in("usr/local/bin") {
                return Err(Error::Local(format!(
                    "the package {package} is not installed: {}",
                    Distribution::of_root(root).install_own(package)
                )));
            }
        }
        if !root.join("run/systemd/system").exists() {
            return Err(Error::Local("this command requires a machine that runs systemd".into()));
        }
        let config = root.join(CONFIG_DIR.trim_start_matches('/'));
        let lock = File::open(&config).map_err(at(&config))?;
        lock.try_lock().map_err(|_| {
            Error::Conflict("another vpsctl setup or vpsctl join is running on this machine".into())
        })?;
        Ok(Self { root: root.to_owned(), _lock: lock })
    }

    pub(super) fn path(&self, absolute: impl AsRef<Path>) -> PathBuf {
        let absolute = absolute.as_ref();
        self.root.join(absolute.strip_prefix("/").unwrap_or(absolute))
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.path(path).symlink_metadata().is_ok()
    }

    pub(super) fn read(&self, path: &str) -> Result<String, Error> {
        let path = self.path(path);
        Ok(drover_types::decode_lines(&fs::read(&path).map_err(at(&path))?))
    }

    /// Replaces a file atomically and durably. Only its owner can read it.
    pub(super) fn write(&self, path: &str, text: &str) -> Result<(), Error> {
        identity::write(&self.path(path), text, 0o600)
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let (from, to) = (self.path(from), self.path(to));
        File::open(&from).and_then(|file| file.sync_all()).map_err(at(&from))?;
        fs::rename(&from, &to).map_err(at(&to))?;
        sync_parent(&to)
    }

    pub(super) fn create_dir(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = self.path(path);
        drover_atomic_file::private::create_dir(&path).map_err(at(&path))?;
        sync_parent(&path)
    }

    pub(super) fn installed(&self) -> Installed {
        let first = |paths: &[&'static str]| paths.iter().copied().find(|path| self.exists(path));
        // The agent stores its key in this file first, and adds the chain once it has enrolled.
        let certificate = self.read(NODE_CERTIFICATE).unwrap_or_default();
        let certificate: serde_json::Value = serde_json::from_str(&certificate).unwrap_or_default();
        Installed {
            controller_env: self.exists(CONTROLLER_ENV),
            controller_data: self.exists(CONTROLLER_DATA),
            agent_env: self.exists(AGENT_ENV),
            node_certificate: certificate["chain"].as_str().is_some_and(|chain| !chain.is_empty()),
            controller_path: first(&[CONTROLLER_ENV, CONTROLLER_DIR, CONTROLLER_DATA, CA_DIR]),
            agent_path: first(&[AGENT_ENV, JOIN_TOKEN, NODE_IDENTITY, NODE_CERTIFICATE]),
        }
    }

    pub(super) fn saved_plan(&self) -> Result<Option<Plan>, Error> {
        if !self.exists(PLAN) {
            return Ok(None);
        }
        let plan: Plan = serde_json::from_str(&self.read(PLAN)?).map_err(at(Path::new(PLAN)))?;
        Ok(Some(plan.without_purged_roles(&self.installed())))
    }

    pub(super) fn save_plan(&self, plan: &Plan) -> Result<(), Error> {
        self.write(PLAN, &serde_json::to_string_pretty(plan).map_err(at(Path::new(PLAN)))?)
    }

    /// The host name without its domain, in lower case.
    pub(super) fn short_name(&self) -> String {
        let name = self.read("/proc/sys/kernel/hostname").unwrap_or_default();
        name.trim().split('.').next().unwrap_or_default().to_ascii_lowercase()
    }

    /// Makes the controller's user the owner of [`CONTROLLER_DIR`] and its files.
    pub(super) async fn chown_controller_dir(&self) -> Result<(), Error> {
        let (dir, user) = (self.path(CONTROLLER_DIR), Some(controller_user().await?));
        let change = || {
            for entry in dir.read_dir()? {
                lchown(entry?.path(), user, None)?;
            }
            lchown(&dir, user, None)
        };
        change().map_err(at(&dir))
    }
}

/// The id of the user that the controller's package creates.
pub(super) async fn controller_user() -> Result<u32, Error> {
    let id = run("id", &["-u", "drover"]).await.ok().and_then(|id| id.trim().parse().ok());
    id.ok_or_else(|| {
        Error::Local("the user drover does not exist: reinstall drover-controller".into())
    })
}

fn sync_parent(path: &Path) -> Result<(), Error> {
    File::open(path.parent().unwrap_or(path)).and_then(|dir| dir.sync_all()).map_err(at(path))
}

/// Adds the path to an error.
pub(super) fn at<E: Display>(path: &Path) -> impl Fn(E) -> Error {
    move |error| Error::Local(format!("{}: {error}", path.display()))
}

/// Runs a system tool and returns its standard output.
pub(super) async fn run(program: &str, args: &[&str]) -> Result<String, Error> {
    let failed =
        |why: &dyn Display| Error::Local(format!("`{program} {}` failed: {why}", args.join(" ")));
    // After `su` without a login shell, PATH lacks the system directories.
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(program);
    command.args(args).env("PATH", path).env("LC_ALL", "C").stdin(Stdio::null());
    // In its own process group, a tool is not stopped halfway by Ctrl-C.
    let output = timeout(TOOL_TIMEOUT, command.process_group(0).kill_on_drop(true).output()).await;
    let output = output.map_err(|_| failed(&"timed out"))?.map_err(|error| failed(&error))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a system tool that prints JSON.
pub(super) async fn run_json<T: DeserializeOwned>(
    program: &str,
    args: &[&str],
) -> Result<T, Error> {
    serde_json::from_str(&run(program, args).await?)
        .map_err(|error| Error::Local(format!("cannot parse the output of {program}: {error}")))
}
