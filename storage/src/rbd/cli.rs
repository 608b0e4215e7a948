//! Runs `rbd`, `rados` and `ceph`, each with a deadline, and parses their JSON.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::names::{Listing, Name};
use crate::command::run;
use crate::pool::RbdSpec;
use crate::{PoolError, Result};

/// Long enough for Ceph to replace an OSD that has died.
pub(super) const COMMAND_TIME_MAX: Duration = Duration::from_secs(60);
/// For commands that visit every object of an image.
const WALK_TIME_MAX: Duration = Duration::from_secs(6 * 3600);
/// Ceph's default is five minutes, after which it reports the same error.
const CONNECT_SECONDS: &str = "20";
/// Without `exclusive-lock`, which a migration's destination would take from the running source.
const FEATURES: &str = "--image-feature=layering,deep-flatten";
/// `noshare` gives each mapping a client of its own, which can be fenced alone. `rxbounce` is for
/// Windows guests, which change a buffer while it is read.
const MAP_OPTIONS: &str = "--options=noshare,ms_mode=prefer-crc,rxbounce";

/// Ceph's tools, configured for one namespace.
#[derive(Debug, Clone)]
pub(super) struct Cli(pub(super) RbdSpec);

/// The output of `rbd info`.
#[derive(Debug, Deserialize)]
pub(super) struct ImageDetails {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) snapshot_count: u64,
    pub(super) parent: Option<Parent>,
}

/// The RBD snapshot of which an image is a clone.
#[derive(Debug, Deserialize)]
pub(super) struct Parent {
    pub(super) image: String,
    /// Unlike the name, this never changes.
    pub(super) id: String,
    pub(super) snapshot: String,
}

/// An entry of `ceph df`.
#[derive(Debug, Deserialize)]
pub(super) struct CephPool {
    name: String,
    pub(super) id: u64,
    pub(super) stats: PoolStats,
}

/// All figures are for one copy of the data.
#[derive(Debug, Deserialize)]
pub(super) struct PoolStats {
    pub(super) stored: u64,
    max_avail: u64,
    /// 0 without a quota.
    #[serde(default)]
    quota_bytes: u64,
}

impl PoolStats {
    /// The amount of data at which Ceph stops writes.
    pub(super) fn capacity(&self) -> u64 {
        let physical = self.stored + self.max_avail;
        if self.quota_bytes == 0 { physical } else { physical.min(self.quota_bytes) }
    }
}

/// Whether a tool failed with this error number, which Ceph's tools use as their exit status.
pub(super) fn is_errno(error: &PoolError, errno: i32) -> bool {
    matches!(error, PoolError::Command { status, .. } if *status == format!("exit status: {errno}"))
}

/// Turns "no such file or directory" into `None`.
pub(super) fn if_exists<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if is_errno(&error, libc::ENOENT) => Ok(None),
        other => other.map(Some),
    }
}

fn parse<T: DeserializeOwned>(command: &str, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json)
        .map_err(|error| PoolError::Report { command: command.into(), detail: error.to_string() })
}

fn size_option(bytes: u64) -> String {
    format!("--size={}M", bytes.div_ceil(1 << 20))
}

impl Cli {
    pub(super) fn run(&self, program: &str, args: &[&str], time_max: Duration) -> Result<Vec<u8>> {
        let conf = self.0.conf.as_ref().map(|path| path.to_string_lossy());
        let mut all = args.to_vec();
        all.extend(self.0.user.iter().flat_map(|user| ["--id", user]));
        all.extend(conf.iter().flat_map(|conf| ["--conf", conf]));
        all.extend(["--client-mount-timeout", CONNECT_SECONDS]);
        run(program, &all, time_max)
    }

    fn rbd(&self, args: &[&str]) -> Result<()> {
        self.run("rbd", args, COMMAND_TIME_MAX).map(drop)
    }

    fn json<T: DeserializeOwned>(&self, program: &str, args: &[&str]) -> Result<T> {
        let json = self.run(program, &[args, &["--format=json"]].concat(), COMMAND_TIME_MAX)?;
        parse(&format!("{program} {}", args.join(" ")), &json)
    }

    /// `POOL/NAMESPACE/image`.
    fn path(&self, image: impl Display) -> String {
        format!("{}/{}/{image}", self.0.pool, self.0.namespace)
    }

    /// Appends the options that select the namespace.
    fn in_namespace<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        [args, &["--pool", &self.0.pool, "--namespace", &self.0.namespace]].concat()
    }

    pub(super) fn list(&self) -> Result<Listing> {
        self.json("rbd", &self.in_namespace(&["ls"])).map(Listing::new)
    }

    pub(super) fn details(&self, image: &Name) -> Result<ImageDetails> {
        self.json("rbd", &["info", &self.path(image)])
    }

    /// Also finds an image in the trash.
    pub(super) fn details_by_id(&self, id: &str) -> Result<ImageDetails> {
        self.json("rbd", &self.in_namespace(&["info", "--image-id", id]))
    }

    pub(super) fn create(&self, image: &Name, bytes: u64) -> Result<()> {
        self.rbd(&["create", FEATURES, &size_option(bytes), &self.path(image)])
    }

    /// Clones `image@snapshot`. Format 2 allows deleting the snapshot while it has clones.
    pub(super) fn clone_snapshot(&self, origin: &str, to: &Name) -> Result<()> {
        let format = "--rbd-default-clone-format=2";
        self.rbd(&["clone", format, FEATURES, &self.path(origin), &self.path(to)])
    }

    pub(super) fn grow(&self, image: &Name, bytes: u64) -> Result<()> {
        self.rbd(&["resize", "--no-progress", &size_option(bytes), &self.path(image)])
    }

    pub(super) fn shrink(&self, image: &Name, bytes: u64) -> Result<()> {
        self.walk(&["resize", "--allow-shrink", &size_option(bytes), &self.path(image)])
    }

    pub(super) fn flatten(&self, image: &Name) -> Result<()> {
        self.walk(&["flatten", &self.path(image)])
    }

    pub(super) fn rename(&self, from: &Name, to: &Name) -> Result<()> {
        self.rbd(&["rename", &self.path(from), &self.path(to)])
    }

    /// Removes an image without snapshots. If it has clones, Ceph keeps it in the trash and removes
    /// it together with the last of them.
    pub(super) fn remove(&self, image: &Name) -> Result<()> {
        let to_trash = "--rbd-move-parent-to-trash-on-remove=true";
        if_exists(self.walk(&["rm", to_trash, &self.path(image)])).map(drop)
    }

    fn walk(&self, args: &[&str]) -> Result<()> {
        self.run("rbd", &[args, &["--no-progress"]].concat(), WALK_TIME_MAX).map(drop)
    }

    pub(super) fn create_snapshot(&self, image: &Name, snapshot: impl Display) -> Result<()> {
        let path = self.path(format!("{image}@{snapshot}"));
        self.rbd(&["snap", "create", "--no-progress", "--skip-quiesce", &path])
    }

    pub(super) fn remove_snapshot(&self, image: &Name, snapshot: impl Display) -> Result<()> {
        let path = self.path(format!("{image}@{snapshot}"));
        if_exists(self.walk(&["snap", "rm", &path])).map(drop)
    }

    /// Works while another node renames the parent.
    pub(super) fn remove_parent_snapshot(&self, parent: &Parent) -> Result<()> {
        let args = ["snap", "rm", "--image-id", &parent.id, "--snap", &parent.snapshot];
        if_exists(self.walk(&self.in_namespace(&args))).map(drop)
    }

    pub(super) fn snapshots(&self, image: &Name) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Snapshot {
            name: String,
        }
        let all: Vec<Snapshot> = self.json("rbd", &["snap", "ls", &self.path(image)])?;
        Ok(all.into_iter().map(|snapshot| snapshot.name).collect())
    }

    /// The ranges that were written or discarded since snapshot `from`, or ever. `None` if the list
    /// exceeds the limit for a command's output.
    pub(super) fn diff(
        &self,
        from: Option<&str>,
        to: impl Display,
    ) -> Result<Option<Vec<Range<u64>>>> {
        #[derive(Deserialize)]
        struct Extent {
            offset: u64,
            length: u64,
        }
        let path = self.path(to);
        let mut args = vec!["diff", "--format=json", &path];
        args.extend(from.iter().flat_map(|from| ["--from-snap", from]));
        let extents: Vec<Extent> = match self.run("rbd", &args, WALK_TIME_MAX) {
            Err(PoolError::Report { .. }) => return Ok(None),
            json => parse("rbd diff", &json?)?,
        };
        Ok(Some(extents.iter().map(|at| at.offset..at.offset.saturating_add(at.length)).collect()))
    }

    /// The addresses of the clients that have the image open for writing.
    pub(super) fn watchers(&self, image: &Name) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Status {
            watchers: Vec<Watcher>,
        }
        #[derive(Deserialize)]
        struct Watcher {
            address: String,
        }
        let status: Status = self.json("rbd", &["status", &self.path(image)])?;
        Ok(status.watchers.into_iter().map(|watcher| watcher.address).collect())
    }

    pub(super) fn metadata(&self, image: &Name) -> Result<BTreeMap<String, String>> {
        let args = ["image-meta", "list", "--format=json", &self.path(image)];
        let json = self.run("rbd", &args, COMMAND_TIME_MAX)?;
        // Without entries, there is no output at all.
        if json.trim_ascii().is_empty() {
            Ok(BTreeMap::new())
        } else {
            parse("rbd image-meta", &json)
        }
    }

    pub(super) fn set_metadata(&self, image: &Name, key: &str, value: &str) -> Result<()> {
        self.rbd(&["image-meta", "set", &self.path(image), key, value])
    }

    pub(super) fn remove_metadata(&self, image: &Name, key: &str) -> Result<()> {
        self.rbd(&["image-meta", "remove", &self.path(image), key])
    }

    /// Maps an image, and returns N of `/dev/rbdN`.
    pub(super) fn map(&self, image: &Name) -> Result<u32> {
        let args = ["device", "map", MAP_OPTIONS, &self.path(image)];
        let output = self.run("rbd", &args, COMMAND_TIME_MAX)?;
        let output = String::from_utf8_lossy(&output);
        let number = output.trim().strip_prefix("/dev/rbd").and_then(|number| number.parse().ok());
        number.ok_or_else(|| PoolError::Report {
            command: "rbd device map".into(),
            detail: format!("{output:?} is not a device"),
        })
    }

    pub(super) fn blocklist(&self, address: &str, time: Duration) -> Result<()> {
        let args = ["osd", "blocklist", "add", address, &time.as_secs().to_string()];
        self.run("ceph", &args, COMMAND_TIME_MAX).map(drop)
    }

    /// The id of the Ceph cluster.
    pub(super) fn fsid(&self) -> Result<String> {
        #[derive(Deserialize)]
        struct Cluster {
            fsid: String,
        }
        Ok(self.json::<Cluster>("ceph", &["fsid"])?.fsid)
    }

    pub(super) fn pool(&self) -> Result<CephPool> {
        #[derive(Deserialize)]
        struct Usage {
            pools: Vec<CephPool>,
        }
        let usage: Usage = self.json("ceph", &["df", "detail"])?;
        let found = usage.pools.into_iter().find(|pool| pool.name == self.0.pool);
        found.ok_or_else(|| PoolError::Unusable {
            pool: self.0.to_string(),
            reason: "`ceph df` does not list it; check that a Ceph manager is running".into(),
        })
    }

    /// The number of placement groups whose primary OSD the read balancer has changed.
    pub(super) fn remapped_primaries(&self) -> Result<usize> {
        #[derive(Deserialize)]
        struct OsdMap {
            /// Since Ceph 18.
            #[serde(default)]
            pg_upmap_primaries: Vec<serde::de::IgnoredAny>,
        }
        Ok(self.json::<OsdMap>("ceph", &["osd", "dump"])?.pg_upmap_primaries.len())
    }

    /// Locks a RADOS object for `time`. Returns false if it is locked already.
    pub(super) fn lock_object(&self, object: &str, time: Duration) -> Result<bool> {
        let seconds = time.as_secs().to_string();
        let args = ["lock", "get", object, "drover", "--lock-duration", &seconds];
        match self.run("rados", &self.in_namespace(&args), COMMAND_TIME_MAX) {
            Err(PoolError::Command { stderr, .. }) if stderr.contains("(16)") => Ok(false),
            other => other.map(|_| true),
        }
    }

    pub(super) fn remove_object(&self, object: &str) -> Result<()> {
        self.run("rados", &self.in_namespace(&["rm", object]), COMMAND_TIME_MAX).map(drop)
    }
}
