//! Maps volumes, and keeps out second writers.
//!
//! Each mapping is a Ceph client of its own. Before a volume's path is handed out, the client's
//! address is recorded in the image's metadata:
//!
//! ```text
//! drover.client.<volume>.<IP:0/NONCE> = <node>
//! ```
//!
//! Ceph forgets a silent client's watch after 30 s, but that client can return with queued writes.
//! The record outlives the watch, and is removed only after its client was unmapped or blocklisted.
//! So every client that may still write has a record.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::Inner;
use super::cli::if_exists;
use super::device::Device;
use super::names::Name;
use crate::pool::VolumeId;
use crate::{PoolError, Result};

/// Ceph's default of one hour would let a paused host write again afterwards.
const BLOCKLIST_TIME: Duration = Duration::from_secs(5 * 365 * 86_400);

/// The node of each recorded client, by the client's address.
type Records = BTreeMap<String, String>;

/// Clones inherit their parent's metadata, so a key names its volume.
fn key(volume: VolumeId, address: &str) -> String {
    format!("drover.client.{volume}.{address}")
}

fn records(volume: VolumeId, metadata: BTreeMap<String, String>) -> Records {
    let prefix = key(volume, "");
    let own = |(key, node): (String, String)| Some((key.strip_prefix(&prefix)?.to_owned(), node));
    metadata.into_iter().filter_map(own).collect()
}

/// The clients of `node`: those that it has recorded, and unrecorded ones with the same IP address.
fn clients_of(node: &str, records: &Records, watchers: &[String]) -> Vec<String> {
    let ip = |address: &str| address.rsplit_once(':').map(|(ip, _)| ip.to_owned());
    let recorded = records.iter().filter(|(_, owner)| *owner == node).map(|(address, _)| address);
    let ips: Vec<_> = recorded.clone().map(|address| ip(address)).collect();
    let others = watchers.iter().filter(|at| !records.contains_key(*at) && ips.contains(&ip(at)));
    // Unrecorded clients come first: they cannot be attributed once the records are gone.
    others.chain(recorded).cloned().collect()
}

impl Inner {
    fn records(&self, id: VolumeId) -> Result<(Name, Records)> {
        self.with_volume(id, |name| Ok((name.clone(), records(id, self.cli.metadata(name)?))))
    }

    fn devices_of(&self, id: VolumeId) -> Result<Vec<Device>> {
        let mut devices = self.devices()?;
        devices.retain(|device| device.name.volume() == Some(id));
        Ok(devices)
    }

    /// See [`Pool::activate`](crate::Pool::activate) and its exclusive form.
    pub(super) fn activate(&self, id: VolumeId, is_exclusive: bool) -> Result<PathBuf> {
        let _lock = self.locks.take(id)?;
        let (name, mut records) = self.records(id)?;
        let mut kept = None;
        for device in self.devices_of(id)? {
            let is_usable = records.contains_key(&device.address) && device.is_readable()?;
            // An older client may not know the OSD map that fenced the previous writer. OSDs that
            // lag behind would then accept requests from both.
            if is_usable && !is_exclusive {
                kept = Some(device);
                continue;
            }
            match self.release(id, &device) {
                Ok(()) => drop(records.remove(&device.address)),
                Err(PoolError::Busy { .. }) if is_usable => kept = Some(device),
                Err(error) => return Err(error),
            }
        }
        if let Some(device) = &kept {
            records.remove(&device.address);
        }
        if is_exclusive {
            self.check_watchers(id, &name, &records, kept.as_ref())?;
        } else {
            records.retain(|_, node| *node == self.node);
        }
        self.revoke(id, &name, records.keys())?;
        let device = match kept {
            Some(device) => device,
            None => self.map_and_record(id)?,
        };
        device.link(id)
    }

    fn map_and_record(&self, id: VolumeId) -> Result<Device> {
        let device = self.with_volume(id, |name| self.map(name))?;
        let key = key(id, &device.address);
        let recorded = self.with_volume(id, |name| self.cli.set_metadata(name, &key, &self.node));
        if recorded.is_err() {
            // If this fails too, the next activation finds the device without a record.
            let _ = device.unmap();
        }
        recorded.and_then(|()| device.wait_for_udev()).map(|()| device)
    }

    /// Fails if a client other than `own` is connected. The watch of this node's previous boot does
    /// not count.
    fn check_watchers(
        &self,
        id: VolumeId,
        name: &Name,
        records: &Records,
        own: Option<&Device>,
    ) -> Result<()> {
        for address in self.cli.watchers(name)? {
            let user = match records.get(&address) {
                _ if own.is_some_and(|device| device.address == address) => continue,
                Some(node) if *node == self.node => continue,
                Some(node) => format!("node {node}"),
                None => format!("the Ceph client {address}"),
            };
            return Err(PoolError::InUseElsewhere { what: format!("volume {id}"), user });
        }
        Ok(())
    }

    /// Blocklists clients, and then removes their records.
    fn revoke<'a>(
        &self,
        id: VolumeId,
        name: &Name,
        addresses: impl Iterator<Item = &'a String>,
    ) -> Result<()> {
        for address in addresses {
            self.cli.blocklist(address, BLOCKLIST_TIME)?;
            if_exists(self.cli.remove_metadata(name, &key(id, address)))?;
        }
        Ok(())
    }

    /// Unmaps a device, and removes its record.
    fn release(&self, id: VolumeId, device: &Device) -> Result<()> {
        device.unmap()?;
        // A record that stays only causes one needless blocklist entry.
        let key = key(id, &device.address);
        let _ = self.with_volume(id, |name| self.cli.remove_metadata(name, &key));
        Ok(())
    }

    /// See [`Pool::deactivate`](crate::Pool::deactivate).
    pub(super) fn deactivate(&self, id: VolumeId) -> Result<()> {
        let _lock = self.locks.take(id)?;
        self.devices_of(id)?.iter().try_for_each(|device| self.release(id, device))
    }

    /// Makes sure that no client can write to a volume that is about to be deleted.
    pub(super) fn revoke_all(&self, id: VolumeId) -> Result<()> {
        let (name, records) = self.records(id)?;
        self.check_watchers(id, &name, &records, None)?;
        self.revoke(id, &name, records.keys())
    }

    /// See [`Pool::fence`](crate::Pool::fence).
    pub(super) fn fence(&self, id: VolumeId, node: &str) -> Result<()> {
        let (name, records) = match self.records(id) {
            Err(PoolError::NotFound { .. }) => return Ok(()),
            found => found?,
        };
        if !records.values().any(|owner| owner == node) {
            return Ok(());
        }
        self.revoke(id, &name, clients_of(node, &records, &self.cli.watchers(&name)?).iter())
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_the_clients_of_one_node_and_volume_are_fenced() {
        let [volume, parent] = [1, 2].map(|number| VolumeId::from(Uuid::from_u128(number)));
        let metadata = [
            (key(volume, "10.0.0.1:0/1"), "a"),
            (key(volume, "[fd00::1]:0/2"), "a"),
            (key(volume, "10.0.0.1:0/3"), "behind-the-same-nat"),
            (key(volume, "10.0.0.2:0/4"), "b"),
            (key(parent, "10.0.0.1:0/5"), "a"),
            ("conf_rbd_cache".into(), "a"),
        ];
        let records = records(volume, metadata.map(|(key, node)| (key, node.into())).into());
        let watchers = ["10.0.0.1:0/1", "10.0.0.1:0/3", "10.0.0.1:0/6", "10.0.0.10:0/7"];
        let watchers = watchers.map(String::from);
        assert_eq!(
            clients_of("a", &records, &watchers),
            ["10.0.0.1:0/6", "10.0.0.1:0/1", "[fd00::1]:0/2"]
        );
        assert!(clients_of("c", &records, &watchers).is_empty());
    }
}
