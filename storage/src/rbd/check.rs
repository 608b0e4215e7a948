//! Checks whether a node can use an RBD pool.

use std::path::Path;
use std::time::Duration;

use drover_distribution::Distribution;

use super::cli::{COMMAND_TIME_MAX, Cli, is_errno};
use super::device::BUS;
use crate::PoolError;
use crate::command::run;
use crate::pool::RbdSpec;

/// Reserved for documentation (RFC 5737), so no client has it.
const UNUSED_ADDRESS: &str = "192.0.2.1:0/1";

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The check's name, such as "rbd module".
    pub check: &'static str,
    /// The state that was found.
    pub detail: String,
    /// The fix, if the check has failed.
    pub remedy: Option<String>,
}

impl Finding {
    fn passed(check: &'static str, detail: impl Into<String>) -> Self {
        Self { check, detail: detail.into(), remedy: None }
    }

    fn failed(check: &'static str, detail: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { check, detail: detail.into(), remedy: Some(remedy.into()) }
    }
}

/// Checks the kernel module, the key, access to the namespace, the right to fence, the read
/// balancer, and LVM's filter. Blocks for 20 s if Ceph is unreachable. The right to fence is checked by blocklisting an unused
/// address for one second.
#[must_use]
pub fn check(spec: &RbdSpec) -> Vec<Finding> {
    let cli = Cli(spec.clone());
    let mut findings = vec![module()];
    findings.extend(lvm_filter());
    if !["/usr/bin/rbd", "/usr/bin/ceph"].iter().all(|tool| Path::new(tool).exists()) {
        let remedy = Distribution::of_host().install(&["ceph-common"]);
        findings.push(Finding::failed("ceph tools", "rbd or ceph is not installed", remedy));
        return findings;
    }
    findings.extend(key_type(&cli));
    let access = access(&cli);
    let is_reachable = access.remedy.is_none();
    findings.push(access);
    findings.extend(is_reachable.then(|| fencing(&cli)));
    findings.extend(is_reachable.then(|| read_balancer(&cli)).flatten());
    findings
}

fn module() -> Finding {
    let check = "rbd module";
    if Path::new(BUS).exists() || run("modprobe", &["--dry-run", "rbd"], COMMAND_TIME_MAX).is_ok() {
        return Finding::passed(check, "the kernel has the RBD client");
    }
    Finding::failed(check, "the kernel has no rbd module", "boot a kernel with CONFIG_BLK_DEV_RBD")
}

fn user(spec: &RbdSpec) -> String {
    format!("client.{}", spec.user.as_deref().unwrap_or("admin"))
}

fn grant(spec: &RbdSpec) -> String {
    let RbdSpec { pool, namespace, .. } = spec;
    format!(
        "ceph auth caps {} mon 'profile rbd' osd 'profile rbd pool={pool} namespace={namespace}'",
        user(spec)
    )
}

/// `None` if the key is not in a keyring file.
fn key_type(cli: &Cli) -> Option<Finding> {
    let (check, user) = ("ceph key", user(&cli.0));
    let conf = cli.0.conf.as_ref().map(|path| path.to_string_lossy());
    let mut args = vec!["--name", &user, "--show-config-value", "keyring"];
    args.extend(conf.iter().flat_map(|conf| ["--conf", conf]));
    let paths = String::from_utf8(run("ceph-conf", &args, COMMAND_TIME_MAX).ok()?).ok()?;
    let path = paths.trim().split(',').find(|path| Path::new(path).exists())?;
    let key =
        run("ceph-authtool", &[path, "--print-key", "--name", &user], COMMAND_TIME_MAX).ok()?;
    // A key starts with its type, 1 for AES, here in Base64.
    Some(if key.starts_with(b"AQ") {
        Finding::passed(check, format!("the key of {user} has the type aes"))
    } else {
        Finding::failed(
            check,
            format!(
                "the key of {user} does not have the type aes, the only one that Linux 6.12 accepts"
            ),
            format!("create an aes key for {user}, and store it in {path}"),
        )
    })
}

fn access(cli: &Cli) -> Finding {
    let (check, spec) = ("ceph access", &cli.0);
    match cli.list() {
        Ok(_) => Finding::passed(check, format!("{} can list the namespace", user(spec))),
        Err(error) => Finding::failed(check, error.to_string(), remedy(cli, &error)),
    }
}

/// The next step after the namespace could not be listed.
pub(super) fn remedy(cli: &Cli, error: &PoolError) -> String {
    let spec = &cli.0;
    let RbdSpec { pool, namespace, .. } = spec;
    // In a full pool, even `rbd ls` waits: Ceph treats its check of the namespace as a write.
    let is_full = || cli.pool().is_ok_and(|pool| pool.stats.stored >= pool.stats.capacity());
    if matches!(error, PoolError::Timeout { .. }) && is_full() {
        format!("Ceph pool {pool} is full: add OSDs or raise its quota")
    } else if is_errno(error, libc::EPERM) {
        format!("run: {}", grant(spec))
    } else if is_errno(error, libc::EACCES) {
        format!("install the current keyring of {} in /etc/ceph", user(spec))
    } else if is_errno(error, libc::ENOENT) {
        format!(
            "check that ceph.conf, the keyring and the Ceph pool exist; create the namespace with: \
             rbd namespace create {pool}/{namespace}"
        )
    } else {
        "check that ceph-common is installed, that this node reaches Ceph's monitors and OSDs, and \
         run: ceph status"
            .into()
    }
}

fn fencing(cli: &Cli) -> Finding {
    let (check, spec) = ("ceph fencing", &cli.0);
    match cli.blocklist(UNUSED_ADDRESS, Duration::from_secs(1)) {
        Ok(()) => Finding::passed(check, format!("{} can blocklist clients", user(spec))),
        Err(error) => Finding::failed(check, error.to_string(), format!("run: {}", grant(spec))),
    }
}

/// Ceph's own tools keep working with these entries, so no other check notices them. `None` if the
/// OSD map cannot be read.
fn read_balancer(cli: &Cli) -> Option<Finding> {
    let check = "ceph balancer";
    Some(match cli.remapped_primaries().ok()? {
        0 => Finding::passed(check, "Ceph has no pg-upmap-primary entries"),
        count => Finding::failed(
            check,
            format!(
                "Ceph has {count} pg-upmap-primary entries, so the kernel's client cannot connect"
            ),
            "run: ceph balancer mode upmap; then ceph osd rm-pg-upmap-primary PGID for each entry in \
             ceph osd dump",
        ),
    })
}

/// `None` if LVM is not installed.
fn lvm_filter() -> Option<Finding> {
    let check = "lvm filter";
    Some(if crate::lvm_ignores("rbd")? {
        Finding::passed(check, "LVM does not scan RBD devices")
    } else {
        Finding::failed(
            check,
            "LVM scans RBD devices: it can find guests' volume groups, and hangs while Ceph is unreachable",
            r#"add to /etc/lvm/lvmlocal.conf: devices { global_filter = [ "r|^/dev/rbd|" ] }"#,
        )
    })
}
