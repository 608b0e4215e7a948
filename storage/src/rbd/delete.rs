//! Deletes images in two steps: rename, remove. After a crash, `clean_up` resumes the second.

use uuid::Uuid;

use super::Inner;
use super::cli::if_exists;
use super::names::{Listing, Name};
use crate::pool::VolumeId;
use crate::{PoolError, Result};

impl Inner {
    /// Deletes a snapshot or an image, unless a reader on any node has it mapped.
    pub(super) fn delete_unread(&self, name: &Name, what: String) -> Result<()> {
        if self.busy.names().contains(name) {
            return Err(PoolError::Busy { what });
        }
        self.unmap_abandoned(name)?;
        match if_exists(self.cli.watchers(name))?.unwrap_or_default().first() {
            Some(address) => {
                Err(PoolError::InUseElsewhere { what, user: format!("the Ceph client {address}") })
            }
            None => self.delete(name),
        }
    }

    /// Deletes an image that is not in use.
    pub(super) fn delete(&self, name: &Name) -> Result<()> {
        let token = name.token().unwrap_or_else(Uuid::new_v4);
        let gone = self.busy.add(Name::Gone { token, node: self.node.clone() });
        match self.cli.rename(name, &gone.name) {
            Ok(()) => self.remove(&gone.name),
            // Another node has deleted it.
            Err(_) if self.list().is_ok_and(|listing| listing.lacks(name)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Removes a draft or a renamed image, and the RBD snapshot that it owns. The image goes last,
    /// so that an interrupted removal is found again.
    pub(super) fn remove(&self, name: &Name) -> Result<()> {
        // An image that was created or removed only in part cannot be opened.
        let Some(details) = if_exists(self.cli.details(name))? else {
            return self.cli.remove(name);
        };
        let token = name.token().map(|token| token.to_string());
        if let Some(mut parent) = details.parent {
            if Some(&parent.snapshot) == token.as_ref() {
                self.cli.remove_parent_snapshot(&parent)?;
                // The volume may have been deleted meanwhile, which renames it.
                parent.image = self.cli.details_by_id(&parent.id)?.name;
            }
            if let Some(holder @ Name::Parent { .. }) = Name::parse(&parent.image) {
                self.remove_parent_if_unused(&holder)?;
            }
        }
        if details.snapshot_count == 0 || !self.prune(&self.list()?, name)? {
            return self.cli.remove(name);
        }
        let holder = Name::Parent { token: Uuid::new_v4() };
        self.cli.rename(name, &holder)?;
        // Its last snapshot may have been deleted meanwhile.
        self.remove_parent_if_unused(&holder)
    }

    fn remove_parent_if_unused(&self, holder: &Name) -> Result<()> {
        match if_exists(self.cli.snapshots(holder))? {
            Some(snapshots) if snapshots.is_empty() => self.cli.remove(holder),
            _ => Ok(()),
        }
    }

    /// Removes the RBD snapshots that no image owns. Returns whether others remain.
    fn prune(&self, listing: &Listing, image: &Name) -> Result<bool> {
        let mut has_others = false;
        for snapshot in self.cli.snapshots(image)? {
            let token = snapshot.parse::<Uuid>().ok();
            let owns = |names: &[Name]| names.iter().any(|name| name.token() == token);
            // A draft stops being busy only after it has appeared in the pool, hence this order.
            if token.is_some()
                && (owns(&listing.names) || owns(&self.busy.names()) || owns(&self.list()?.names))
            {
                has_others = true;
            } else if token.is_some() || image.volume().is_none() {
                // An operator's own snapshot lasts as long as its volume.
                self.cli.remove_snapshot(image, &snapshot)?;
            }
        }
        Ok(has_others)
    }

    /// Removes the RBD snapshots of a volume that a crash left unpublished.
    pub(super) fn prune_volume(&self, listing: &Listing, id: VolumeId) -> Result<()> {
        listing.volume(id).map_or(Ok(()), |name| self.prune(listing, name).map(drop))
    }

    /// Unmaps the devices of an image that an earlier process has left behind.
    fn unmap_abandoned(&self, name: &Name) -> Result<()> {
        self.devices()?
            .iter()
            .filter(|device| device.name == *name)
            .try_for_each(|device| device.unmap())
    }

    /// See [`Pool::clean_up`](crate::Pool::clean_up).
    pub(super) fn clean_up(&self) -> Result<Vec<String>> {
        let (mut removed, mut failed) = (Vec::new(), None);
        let mut note = |what: String, result: Result<()>| match result {
            Ok(()) => removed.push(what),
            Err(PoolError::Busy { .. }) => {}
            Err(error) => failed = failed.take().or(Some(error)),
        };
        for device in self.devices()? {
            if device.name.volume().is_none() && !self.busy.names().contains(&device.name) {
                note(format!("the mapping of {}", device.name), device.unmap());
            }
        }
        for name in self.list()?.names {
            if name.is_leftover_of(&self.node) && !self.busy.names().contains(&name) {
                note(name.to_string(), self.remove(&name));
            }
        }
        failed.map_or(Ok(removed), Err)
    }
}
