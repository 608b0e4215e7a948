//! The ZFS commands for replicas of a domain's volumes.
//!
//! A replica is a set of snapshots whose names describe their round, so it needs no other record.
//! They are on the volumes at the source, and on zvols without a device at the replica's node. When
//! a replica becomes a volume or the reverse, a clone is promoted, which moves the snapshots to it.
//! No volume is ever rolled back, and the chain of clones does not grow.

use std::collections::BTreeMap;
use std::fmt;
use std::process::{Command, Stdio};
use std::str::FromStr;

use uuid::Uuid;

use super::{ZfsPool, names};
use crate::pool::VolumeId;
use crate::{PoolError, Result};

/// Set on a volume that was created from a replica. The agent of 0.4.0 reads it, after a rollback.
const FROM_REPLICA: &str = "drover:from_replica";

/// One instant of all volumes of a domain. Newer rounds compare as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round {
    /// Orders the rounds, even if the clock steps back.
    pub sequence: u64,
    /// The domain's epoch.
    pub epoch: u64,
    /// The start, in seconds since 1970.
    pub wall_seconds: i64,
    /// The number of snapshots with which the round is complete.
    pub volume_count: usize,
}

/// The name of a replication snapshot, after the `@`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotName {
    /// The domain's uid.
    pub domain: Uuid,
    /// The round to which the snapshot belongs.
    pub round: Round,
    /// The volume of which it was taken.
    pub volume: VolumeId,
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Round { sequence, epoch, wall_seconds, volume_count } = self.round;
        let (prefix, domain, volume) = (names::REPLICA, self.domain, self.volume);
        write!(f, "{prefix}{domain}_{sequence}_{epoch}_{wall_seconds}_{volume_count}_{volume}")
    }
}

impl FromStr for SnapshotName {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let mut parts = text.strip_prefix(names::REPLICA)?.split('_');
            let domain = parts.next()?.parse().ok()?;
            let round = Round {
                sequence: parts.next()?.parse().ok()?,
                epoch: parts.next()?.parse().ok()?,
                wall_seconds: parts.next()?.parse().ok()?,
                volume_count: parts.next()?.parse().ok()?,
            };
            Some(Self { domain, round, volume: parts.next()?.parse().ok()? })
        };
        let name = parse().filter(|name| name.to_string() == text);
        name.ok_or_else(|| PoolError::invalid("name", text, "the name of a replication snapshot"))
    }
}

/// A replication snapshot in a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaSnapshot {
    /// Its name, which is the same on both nodes.
    pub name: SnapshotName,
    /// The zvol that has it, relative to the pool's dataset.
    pub zvol: String,
    /// ZFS's identity of its content.
    pub guid: u64,
    /// The volume's size when it was taken.
    pub bytes: u64,
    /// The zvol has no later snapshot of any kind.
    pub is_last: bool,
}

impl ReplicaSnapshot {
    /// Whether this volume has the snapshot.
    pub fn is_on(&self, volume: VolumeId) -> bool {
        self.zvol == names::volume(volume)
    }
}

/// A domain's replication data in one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaContents {
    /// Oldest first.
    pub snapshots: Vec<ReplicaSnapshot>,
    /// The zvols that exist only for the replica.
    pub zvols: Vec<String>,
}

impl ZfsPool {
    /// The replication data of all domains, by uid.
    pub fn replicas(&self) -> Result<BTreeMap<Uuid, ReplicaContents>> {
        // A clone would look unused until it is promoted.
        let _tree = self.lock_tree()?;
        self.list_replicas("")
    }

    /// Lists one zvol, or all if the name is empty.
    fn list_replicas(&self, zvol: &str) -> Result<BTreeMap<Uuid, ReplicaContents>> {
        let (root, columns) = (self.full(zvol), "name,guid,volsize,defer_destroy");
        let list = ["list", "-Hp", "-d2", "-tvolume,snapshot", "-screatetxg", "-o", columns];
        let output = self.zfs(&[&list[..], &[root.as_str()]].concat())?;
        Ok(parse_list(&output, &(self.full("") + "/")))
    }

    /// Takes the snapshots at the same instant. They include every write that has completed.
    pub fn take_round(&self, snapshots: &[SnapshotName]) -> Result<()> {
        let mut args = vec!["snapshot".to_owned()];
        for name in snapshots {
            let zvol = names::volume(name.volume);
            self.sync(&zvol)?;
            args.push(self.snapshot_path(&zvol, name));
        }
        self.zfs(&args.iter().map(String::as_str).collect::<Vec<_>>()).map(drop)
    }

    /// The command that writes a volume's snapshot to its standard output: the changes since the
    /// snapshot with `base_guid`, or everything if that is 0.
    pub fn send_command(&self, name: &SnapshotName, base_guid: u64) -> Result<Command> {
        self.check_running()?;
        let zvol = names::volume(name.volume);
        let mut command = crate::command::new("zfs");
        command.args(["send", "-c"]);
        if base_guid != 0 {
            let base = self.find_by_guid(&zvol, base_guid)?;
            command.args(["-i", &self.snapshot_path(&zvol, &base.name)]);
        }
        command.arg(self.snapshot_path(&zvol, name));
        Ok(command)
    }

    /// The command that adds a snapshot to a replica. Without a base, it fills a new zvol.
    pub fn receive_command(
        &self,
        name: &SnapshotName,
        base: Option<&ReplicaSnapshot>,
    ) -> Result<Command> {
        let zvol = replica_zvol(name.domain);
        match base {
            None => self.receive(&["-o", "volmode=none"], &zvol, name),
            // The zvol differs from its last snapshot if a later one was deleted.
            Some(base) if base.is_last && base.zvol.starts_with(names::REPLICA) => {
                self.receive(&["-F"], &base.zvol, name)
            }
            Some(base) => {
                self.move_to_clone(base.guid, &zvol, "volmode=none")?;
                self.receive(&[], &zvol, name)
            }
        }
    }

    /// The command that updates the volume itself, which may be open. ZFS refuses if the volume has
    /// changed since the stream's base. Call [`drop_cache`](Self::drop_cache) after it.
    pub fn catch_up_command(&self, name: &SnapshotName) -> Result<Command> {
        let zvol = names::volume(name.volume);
        self.sync(&zvol)?;
        self.receive(&[], &zvol, name)
    }

    /// Drops the cached pages of a volume, which `zfs receive` bypasses.
    pub fn drop_cache(&self, volume: VolumeId) -> Result<()> {
        let path = self.wait_for_device(&names::volume(volume))?;
        let dropped = std::fs::File::open(&path).and_then(|device| {
            Ok(rustix::fs::fadvise(&device, 0, None, rustix::fs::Advice::DontNeed)?)
        });
        dropped.map_err(PoolError::io("drop the cached pages", &path))
    }

    fn receive(&self, options: &[&str], zvol: &str, name: &SnapshotName) -> Result<Command> {
        self.check_running()?;
        let mut command = crate::command::new("zfs");
        command.arg("receive").args(options).arg(self.snapshot_path(zvol, name));
        command.stdin(Stdio::piped());
        Ok(command)
    }

    /// Creates a volume with the content of a replication snapshot, which moves to the volume.
    pub fn volume_from_replica(&self, id: VolumeId, guid: u64) -> Result<()> {
        self.move_to_clone(guid, &names::volume(id), &format!("{FROM_REPLICA}=on"))?;
        self.settle(&names::volume(id))
    }

    /// Moves the replication snapshots of these domains off a volume that is about to be deleted.
    pub fn detach_replica(&self, id: VolumeId, domains: &[Uuid]) -> Result<()> {
        let tree = self.lock_tree()?;
        let listed = match self.list_replicas(&names::volume(id)) {
            Err(PoolError::NotFound { .. }) => return Ok(()),
            listed => listed?,
        };
        let newest = domains.iter().find_map(|domain| listed.get(domain)?.snapshots.last());
        let Some(newest) = newest else { return Ok(()) };
        let zvol = || replica_zvol(newest.name.domain);
        match self.clone_and_promote(newest, &zvol(), "volmode=none") {
            // A full pool still allows a rename.
            Err(PoolError::NoRoom { .. }) => {
                drop(tree);
                self.check_unused(&newest.zvol, &format!("volume {id}"))?;
                self.rename(&newest.zvol, &zvol())
            }
            moved => moved,
        }
    }

    /// Deletes replication snapshots and replica zvols. ZFS keeps a snapshot until its last clone
    /// is gone.
    pub fn delete_replica(&self, obsolete: &ReplicaContents) -> Result<()> {
        for snapshot in &obsolete.snapshots {
            let _tree = self.lock_tree()?;
            self.remove_leftover(&format!("{}@{}", snapshot.zvol, snapshot.name))?;
        }
        obsolete.zvols.iter().try_for_each(|zvol| self.remove(zvol, "the replica"))
    }

    fn move_to_clone(&self, guid: u64, zvol: &str, property: &str) -> Result<()> {
        let _tree = self.lock_tree()?;
        self.clone_and_promote(&self.find_by_guid("", guid)?, zvol, property)
    }

    fn clone_and_promote(
        &self,
        origin: &ReplicaSnapshot,
        zvol: &str,
        property: &str,
    ) -> Result<()> {
        let (origin, clone) = (self.snapshot_path(&origin.zvol, &origin.name), self.full(zvol));
        self.zfs(&["clone", "-o", property, &origin, &clone])?;
        self.zfs(&["promote", &clone]).map(drop)
    }

    fn find_by_guid(&self, zvol: &str, guid: u64) -> Result<ReplicaSnapshot> {
        let mut all = self.list_replicas(zvol)?.into_values().flat_map(|found| found.snapshots);
        all.find(|snapshot| snapshot.guid == guid)
            .ok_or_else(|| self.not_found(format!("the replication snapshot with GUID {guid}")))
    }

    fn snapshot_path(&self, zvol: &str, name: &SnapshotName) -> String {
        format!("{}@{name}", self.full(zvol))
    }
}

fn replica_zvol(domain: Uuid) -> String {
    format!("{}{domain}_{:08x}", names::REPLICA, Uuid::new_v4().as_fields().0)
}

fn parse_list(output: &str, prefix: &str) -> BTreeMap<Uuid, ReplicaContents> {
    let rows = output.lines().filter_map(|line| {
        let columns: Vec<&str> = line.strip_prefix(prefix)?.split('\t').collect();
        <[&str; 4]>::try_from(columns).ok().filter(|[path, ..]| !path.contains('/'))
    });
    let last: BTreeMap<_, _> = rows.clone().filter_map(|[path, ..]| path.split_once('@')).collect();
    let mut all = BTreeMap::<Uuid, ReplicaContents>::new();
    for [path, guid, bytes, is_deleted] in rows {
        if let Some((zvol, text)) = path.split_once('@') {
            if let (Ok(name), Ok(guid), Ok(bytes)) = (text.parse(), guid.parse(), bytes.parse())
                && is_deleted != "on"
            {
                let is_last = last.get(zvol) == Some(&text);
                let snapshot = ReplicaSnapshot { name, zvol: zvol.into(), guid, bytes, is_last };
                all.entry(snapshot.name.domain).or_default().snapshots.push(snapshot);
            }
        } else if let Some(rest) = path.strip_prefix(names::REPLICA)
            && let Some(Ok(domain)) = rest.split('_').next().map(str::parse)
        {
            all.entry(domain).or_default().zvols.push(path.into());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOMAIN: Uuid = Uuid::from_u128(1);

    fn name(sequence: u64) -> SnapshotName {
        let round = Round { sequence, epoch: 3, wall_seconds: 1_800_000_000, volume_count: 2 };
        SnapshotName { domain: DOMAIN, round, volume: Uuid::from_u128(2).into() }
    }

    #[test]
    fn only_canonical_names_are_accepted() {
        let text = name(7).to_string();
        assert_eq!(text.parse::<SnapshotName>().unwrap(), name(7));
        for bad in ["", "daily", &format!("{text}_x"), &text.replace("_7_", "_07_")] {
            assert!(bad.parse::<SnapshotName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_list_omits_deleted_and_foreign_snapshots() {
        let (replica, volume) = (replica_zvol(DOMAIN), names::volume(name(1).volume));
        let rows = [
            format!("t/d/{replica}\t10\t512\t-"),
            format!("t/d/{replica}@{}\t11\t512\ton", name(1)),
            format!("t/d/{replica}@{}\t12\t512\toff", name(2)),
            format!("t/d/{volume}\t20\t512\t-"),
            format!("t/d/{volume}@{}\t21\t512\toff", name(3)),
            format!("t/d/{volume}@daily\t22\t512\toff"),
            format!("t/d/copies/{volume}@{}\t21\t512\toff", name(3)),
        ];
        let contents = &parse_list(&rows.join("\n"), "t/d/")[&DOMAIN];
        let found: Vec<_> = contents.snapshots.iter().map(|it| (it.guid, it.is_last)).collect();
        assert_eq!(found, [(12, true), (21, false)]);
        assert_eq!(contents.zvols, [replica]);
    }
}
