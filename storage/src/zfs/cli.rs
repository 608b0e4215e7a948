//! Runs `zfs`, and parses its listings.

use std::time::Duration;

use drover_distribution::Distribution;

use super::ZfsPool;
use crate::command::run;
use crate::{PoolError, Result};

/// Each change waits for a transaction group, which takes many seconds on a busy pool.
pub(super) const COMMAND_TIME_MAX: Duration = Duration::from_secs(120);
/// An image's exact size, since its zvol is rounded up.
pub(super) const IMAGE_BYTES: &str = "drover:bytes";
const FIELDS: &str = "name,volsize,referenced,used,available,origin,drover:bytes,keystatus";

/// A dataset or a ZFS snapshot. Sizes that do not apply to its type are 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dataset {
    /// Relative to the pool's dataset, whose own name is empty.
    pub(super) name: String,
    pub(super) bytes: u64,
    /// After compression, and including shared blocks.
    pub(super) referenced_bytes: u64,
    pub(super) used_bytes: u64,
    pub(super) available_bytes: u64,
    /// The ZFS snapshot of which this is a clone, if that is in the pool's dataset.
    pub(super) origin: Option<String>,
    pub(super) image_bytes: Option<u64>,
    /// Whether its key is loaded; `None` without encryption.
    pub(super) has_key: Option<bool>,
}

impl ZfsPool {
    /// The name by which ZFS knows an object.
    pub(super) fn full(&self, name: &str) -> String {
        if name.is_empty() { self.dataset.clone() } else { format!("{}/{name}", self.dataset) }
    }

    pub(super) fn zpool(&self) -> &str {
        self.dataset.split('/').next().unwrap_or_default()
    }

    /// The zpool's state, such as `ONLINE`. Unlike `zpool status`, reading it never blocks.
    pub(super) fn state(&self) -> Option<String> {
        let path = format!("/proc/spl/kstat/zfs/{}/state", self.zpool());
        Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
    }

    /// Fails unless the zpool serves I/O. A command would hang on a suspended one, even if killed.
    pub(super) fn check_running(&self) -> Result<()> {
        let zpool = self.zpool();
        Err(self.unusable(match self.state().as_deref() {
            Some("ONLINE" | "DEGRADED") => return Ok(()),
            Some(state) => format!(
                "zpool {zpool} is {state}; repair the disks that `zpool status` lists, and run: \
                 zpool clear {zpool}"
            ),
            None if std::path::Path::new("/sys/module/zfs").exists() => {
                format!("zpool {zpool} is not imported; run: zpool import {zpool}")
            }
            None => {
                format!("the zfs module is not loaded; {}", Distribution::of_host().install_zfs())
            }
        }))
    }

    /// Runs `zfs`, and returns its standard output.
    pub(super) fn zfs(&self, args: &[&str]) -> Result<String> {
        self.check_running()?;
        let error = match run("zfs", args, COMMAND_TIME_MAX) {
            Ok(output) => return Ok(String::from_utf8_lossy(&output).into_owned()),
            Err(error) => error,
        };
        let PoolError::Command { stderr, .. } = &error else { return Err(error) };
        // A zpool that was exported meanwhile must not look like an empty one.
        self.check_running()?;
        let what =
            stderr.split('\'').nth(1).or_else(|| args.last().copied()).unwrap_or_default().into();
        let has = |phrase| stderr.contains(phrase);
        Err(if has("dataset does not exist") || has("could not find any snapshots") {
            self.not_found(what)
        } else if has("is busy") {
            PoolError::Busy { what }
        } else if has("out of space") {
            PoolError::NoRoom { pool: self.spec.to_string(), detail: stderr.clone() }
        } else {
            error
        })
    }

    /// The pool's dataset, its children and their ZFS snapshots, oldest first.
    pub(super) fn report(&self) -> Result<Vec<Dataset>> {
        let types = "filesystem,volume,snapshot";
        self.query(&["-d", "2", "-t", types, "-s", "createtxg", &self.dataset])
    }

    pub(super) fn find(&self, name: &str) -> Result<Option<Dataset>> {
        match self.query(&[&self.full(name)]) {
            Err(PoolError::NotFound { .. }) => Ok(None),
            found => Ok(found?.pop()),
        }
    }

    fn query(&self, selection: &[&str]) -> Result<Vec<Dataset>> {
        parse(&self.dataset, &self.zfs(&[&["list", "-Hp", "-o", FIELDS], selection].concat())?)
    }
}

pub(super) fn parse(root: &str, listing: &str) -> Result<Vec<Dataset>> {
    let number = |text: &str| if text == "-" { Some(0) } else { text.parse().ok() };
    let child = |name: &str| Some(name.strip_prefix(root)?.strip_prefix('/')?.to_owned());
    let row = |line: &str| {
        let [name, bytes, referenced, used, available, origin, image_bytes, key] =
            line.split('\t').collect::<Vec<_>>().try_into().ok()?;
        Some(Dataset {
            name: name.strip_prefix(root)?.trim_start_matches('/').to_owned(),
            bytes: number(bytes)?,
            referenced_bytes: number(referenced)?,
            used_bytes: number(used)?,
            available_bytes: number(available)?,
            origin: child(origin),
            image_bytes: image_bytes.parse().ok(),
            has_key: ["available", "unavailable"].contains(&key).then_some(key == "available"),
        })
    };
    let invalid =
        |line: &str| PoolError::Report { command: "zfs list".into(), detail: line.into() };
    listing.lines().map(|line| row(line).ok_or_else(|| invalid(line))).collect()
}
