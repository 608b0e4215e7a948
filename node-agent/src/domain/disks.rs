//! Attaches, detaches, grows and throttles the disks of a running domain. Nothing is persisted: the
//! assignment holds the desired disks and the VMM's status the actual ones.

use drover_proto::vmm::v1::VmmStatus;

use super::Domain;
use crate::desired::disk_name;
use crate::error::{Error, blocking};

impl Domain {
    /// Sends changed disk limits and sizes to the VMM. After an error all of them are sent again.
    pub(super) async fn update_disks(&mut self) -> Result<(), Error> {
        let mut client = self.client()?;
        let disks = self.live_disks.clone();
        let last_applied = self.history.applied_disks.take().unwrap_or_default();
        let assigned = self.assigned()?;
        let variables = assigned.disks.iter().filter(|disk| disk.uefi_variables);
        let variables: Vec<&String> = variables.map(|disk| &disk.serial).collect();
        for disk in disks.iter().filter(|disk| !variables.contains(&&disk.serial)) {
            let before = last_applied.iter().find(|before| before.serial == disk.serial);
            if before.is_none_or(|before| before.limits != disk.limits) {
                tracing::info!(
                    uid = self.uid,
                    serial = disk.serial,
                    limits = ?disk.limits,
                    "updating disk limits"
                );
                client.set_disk_limits(&disk.serial, disk.limits).await?;
            }
            let is_new_size = before.is_none_or(|before| before.size_bytes != disk.size_bytes);
            if is_new_size && disk.size_bytes > 0 {
                let (bytes_before, bytes) = client.grow_disk(&disk.serial).await?;
                if bytes > bytes_before {
                    tracing::info!(
                        uid = self.uid,
                        serial = disk.serial,
                        bytes,
                        "notified the guest of the new disk size"
                    );
                    self.grow_filesystem(client.clone(), &disk.serial, bytes);
                }
            }
        }
        self.history.applied_disks = Some(disks);
        Ok(())
    }

    /// Attaches the assignment's disk at `index`.
    pub(super) async fn attach_disk(&mut self, index: usize) -> Result<(), Error> {
        let assigned = self.assigned()?;
        // decide() took the index from this same assignment.
        let disk = assigned.disks.get(index).cloned().ok_or(Error::Ended("assignment"))?;
        let mut client = self.client()?;
        let context = self.context.clone();
        // Keep the guest from writing to a disk that is being read.
        let _lock = context.quiescer.try_lock(&self.uid)?;
        let (storage, uid, its) = (self.storage.clone(), self.uid.clone(), disk.clone());
        let is_exclusive = !self.sees_volume(&disk.volume).await?;
        let name = disk_name(index, assigned.rescue);
        let activated = blocking(move || {
            let activated = storage.activate(&uid, &its, is_exclusive);
            activated.map_err(|error| Error::Domain(format!("{name}: {error}")))
        });
        let attached = match activated.await {
            Ok(path) => match self.show_volume(&path).await {
                Ok(()) => {
                    let is_shared = self.storage.is_shared(&disk.pool);
                    let machine = assigned.machine_version;
                    let is_direct = self.storage.needs_direct_io(&disk.pool)
                        || !disk.uefi_variables
                            && context.data_path.is_direct(machine, &path, is_shared);
                    let topology = super::data_path::topology(machine, &path, is_shared);
                    client.attach_disk(&disk, &path, is_shared, is_direct, topology).await
                }
                Err(error) => Err(error),
            },
            Err(error) => Err(error),
        };
        self.record_disk_result(attached)
    }

    /// Asks the guest to release a disk.
    pub(super) async fn detach_disk(&mut self, serial: &str) -> Result<(), Error> {
        let mut client = self.client()?;
        tracing::info!(uid = self.uid, serial, "requesting disk removal from the guest");
        let asked = client.detach_disk(serial).await;
        self.history.detach_ms = Some(self.now_ms());
        let status = match asked {
            Ok(()) => client.status().await,
            Err(error) => Err(error),
        };
        self.record_disk_result(status)
    }

    /// Clears the error of an attach or detach that is no longer requested. It would fail the next
    /// request.
    pub(super) fn forget_disk_error(&mut self) {
        let error = std::mem::take(&mut self.history.disk_error);
        self.failure.take_if(|(text, _)| *text == error);
    }

    fn record_disk_result(&mut self, done: Result<VmmStatus, Error>) -> Result<(), Error> {
        match done {
            Ok(status) => {
                self.history.disk_error.clear();
                self.vmm.set_status(status);
                Ok(())
            }
            Err(error) => {
                self.history.disk_error = error.to_string();
                Err(error)
            }
        }
    }
}
