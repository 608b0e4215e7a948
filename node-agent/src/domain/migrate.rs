//! Live migration actions. The VMMs transfer the guest; the agent instructs them to listen, send,
//! cancel, or take over as the controller decides.

use std::time::Duration;

use drover_proto::agent::v1::{CatchUpRequest, MigrationProgress, MigrationRole};
use drover_proto::vmm::v1::{PrepareIncomingRequest, StartMigrationRequest, VmmState, VmmStatus};
use drover_types::SEALED_TOKEN;

use super::Domain;
use super::client::is_refusal;
use crate::bandwidth::Direction;
use crate::desired::{Disk, Outgoing, Role};
use crate::error::Error;
use crate::net;
use crate::state::records::OutgoingRecord;
use crate::storage::VolumeOrigin;

/// STP blocks a new port for 30 s by default. The controller waits 60 s for a destination.
const STP_WAIT: Duration = Duration::from_secs(45);
const STP_POLL: Duration = Duration::from_millis(100);

impl Domain {
    /// Destination: has the VMM listen for the source.
    pub(super) async fn prepare_incoming(&mut self) -> Result<(), Error> {
        let assigned = self.assigned()?;
        let Role::Incoming { migration_id, token } = assigned.role else { return Ok(()) };
        if let Some(why) = self.encryption_obstacle(&token) {
            self.history.prepare_failed = Some((migration_id, why.into()));
            return Ok(());
        }
        // The guest must not arrive on a port that does not forward yet.
        let taps = net::tap_names(&self.uid, &assigned.spec.interfaces);
        let deadline = tokio::time::Instant::now() + STP_WAIT;
        while let Some((tap, bridge)) = net::blocked_by_stp(&taps) {
            if self.desired_source.has_changed().unwrap_or(true) {
                return Ok(());
            }
            if tokio::time::Instant::now() >= deadline {
                let why = format!(
                    "STP on bridge {bridge} still blocks the port {tap}: turn it off, or shorten its forward delay"
                );
                self.history.prepare_failed = Some((migration_id, why));
                return Ok(());
            }
            tokio::time::sleep(STP_POLL).await;
        }
        let mut client = self.client()?;
        self.pass_listener(&migration_id).await?;
        let view = self.storage.view();
        let origin = |disk: &Disk| view.origins.get(&disk.volume).copied();
        let based = assigned.disks.iter().filter(|disk| origin(disk) != Some(VolumeOrigin::Blank));
        // The allocation of any other volume may change: a replica's is updated meanwhile.
        let others = assigned.disks.iter().filter(|disk| origin(disk) != Some(VolumeOrigin::Base));
        let others = Vec::from_iter(others.map(|disk| disk.volume.clone()));
        let request = PrepareIncomingRequest {
            based_disks: based.map(|disk| disk.serial.clone()).collect(),
            compress: self.storage.bandwidth.compresses(),
            migration_id: migration_id.clone(),
            token,
            listen_address: self.context.migration_listen.clone(),
            epoch: assigned.epoch,
            allow_unencrypted: !self.context.migration_encryption,
        };
        match client.prepare_incoming(request).await {
            Ok(address) => {
                tracing::info!(
                    uid = self.uid,
                    migration = migration_id,
                    address,
                    "VMM is listening for the incoming migration"
                );
                self.allocation_sender(&migration_id)(&others);
                self.history.prepared = Some(migration_id);
                self.refresh(&mut client).await
            }
            Err(error) if is_refusal(&error) => {
                self.history.prepare_failed = Some((migration_id, error.to_string()));
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Source: starts the outgoing migration.
    pub(super) async fn start_migration(&mut self) -> Result<(), Error> {
        let Some(mut outgoing) = self.outgoing() else { return Ok(()) };
        if let Some(why) = self.encryption_obstacle(&outgoing.token) {
            return self.record_outgoing(outgoing.migration_id, Some(why.into())).await;
        }
        let limit = self.storage.bandwidth.limit();
        if limit > 0 && !self.vmm.status().is_some_and(|status| status.supports_pacing) {
            // An older VMM can only keep to a fixed limit.
            let own = &mut outgoing.limits.get_or_insert_default().bandwidth_max;
            *own = if *own == 0 { limit } else { limit.min(*own) };
        }
        // A guest that is paused or frozen for a disk read must not migrate.
        let _lock = self.context.quiescer.try_lock(&self.uid)?;
        let mut client = self.client()?;
        let id = outgoing.migration_id.clone();
        let disks = self.assigned()?.disks;
        let sharing = disks.iter().map(|disk| (disk.serial.clone(), self.stays_in_place(disk)));
        let replicated = self.replicated(&disks);
        let replicated_disks = replicated.iter().flat_map(|(_, disks)| disks);
        let catch_up = CatchUpRequest {
            domain_uid: self.uid.clone(),
            migration_id: id.clone(),
            bytes_per_second: outgoing.limits.as_ref().map_or(0, |limits| limits.bandwidth_max),
        };
        let request = StartMigrationRequest {
            replicated_disks: replicated_disks.map(|disk| disk.serial.clone()).collect(),
            shared_disks: sharing.collect(),
            compress: self.storage.bandwidth.compresses(),
            migration_id: outgoing.migration_id,
            address: outgoing.address,
            token: outgoing.token,
            to_epoch: outgoing.to_epoch,
            limits: outgoing.limits,
            allow_unencrypted: !self.context.migration_encryption,
        };
        let started = match self.pass_connections(&id, &request.address).await {
            Ok(()) => client.start_migration(request).await,
            Err(error) => Err(error),
        };
        let error = match started {
            Ok(status) => {
                tracing::info!(uid = self.uid, migration = id, "outgoing migration started");
                self.vmm.set_status(status);
                match replicated {
                    Some((wanted, disks)) => self.catch_up(catch_up, wanted, disks),
                    None => self.send_allocation(&id),
                }
                None
            }
            // The guest stays, and another migration may be tried.
            Err(error) if is_refusal(&error) || matches!(error, Error::Unreachable { .. }) => {
                Some(error.to_string())
            }
            Err(error) => return Err(error),
        };
        // If the agent crashes before this write, it finds the migration in the VMM's status.
        self.record_outgoing(id, error).await
    }

    /// Why the VMM must not take part in a migration with this token. A controller before 0.6.0 plans
    /// unencrypted migrations without the operator's consent, and older VMMs do not check for it.
    fn encryption_obstacle(&self, token: &str) -> Option<&'static str> {
        if !token.starts_with(SEALED_TOKEN) {
            return self.context.migration_encryption.then_some(
                "the migration would not be encrypted: see vpsctl doctor for both nodes, or set \
                 DROVER_MIGRATION_ENCRYPTION=off on both",
            );
        }
        self.vmm.status().is_some_and(|status| !status.seals_migrations).then_some(
            "the domain's VMM is too old to encrypt migrations: stop and start the domain",
        )
    }

    /// Records that a migration has begun, or why it has not.
    async fn record_outgoing(&mut self, id: String, error: Option<String>) -> Result<(), Error> {
        let mut record = self.record.clone().unwrap_or_default();
        let pid = self.vmm.pid();
        record.outgoing = Some(OutgoingRecord { migration_id: id, error, pid });
        self.save(record).await?;
        self.record_status().await;
        Ok(())
    }

    /// Keeps the VMM's migration in the node's bandwidth budget for as long as it copies.
    pub(super) fn share_bandwidth(&mut self) {
        let status = self.vmm.status().filter(|status| status.supports_pacing);
        let copying = status.and_then(|status| status.migration.as_ref());
        let copying =
            copying.filter(|migration| migration.progress() == MigrationProgress::Copying);
        self.paced = match (copying, self.client()) {
            (Some(it), _) if self.paced.as_ref().is_some_and(|own| own.is_migration(&it.id)) => {
                return;
            }
            (Some(it), Ok(client)) => {
                let is_source = it.role() == MigrationRole::Source;
                let direction = if is_source { Direction::Send } else { Direction::Receive };
                Some(self.storage.bandwidth.join(direction, Some((client, it.id.clone()))))
            }
            _ => None,
        };
    }

    /// Whether the destination uses the same volume, so that the migration does not copy it.
    pub(super) fn stays_in_place(&self, disk: &Disk) -> bool {
        self.storage.is_shared(&disk.pool) && !disk.copied
    }

    fn outgoing(&self) -> Option<Outgoing> {
        self.desired.owner().and_then(|owner| owner.outgoing.clone())
    }

    /// Source: cancels the outgoing migration.
    pub(super) async fn cancel_migration(&mut self) -> Result<(), Error> {
        let Some(outgoing) = self.outgoing() else { return Ok(()) };
        let id = outgoing.migration_id;
        match self.client()?.cancel_migration(id.clone()).await {
            Ok(status) => self.vmm.set_status(status),
            // Too late: the VMM has handed over, or the migration had ended. Its status says which.
            Err(error) if is_refusal(&error) => {
                tracing::info!(
                    uid = self.uid,
                    migration = id,
                    %error,
                    "too late to cancel the migration"
                );
            }
            Err(error) => return Err(error),
        }
        self.history.cancelled = Some(id);
        self.record_status().await;
        Ok(())
    }

    /// Runs the guest here under the assignment's epoch, which is persisted first.
    pub(super) async fn take_over(&mut self) -> Result<(), Error> {
        let assigned = self.assigned()?;
        let before = self.vmm.status().map(VmmStatus::state);
        // A takeover is not a start, so the start generation is unchanged.
        let mut record = self.record_for(&assigned);
        self.save(record.clone()).await?;
        let mut client = self.client()?;
        match client.take_over(assigned.epoch).await {
            Ok(status) => {
                tracing::info!(
                    uid = self.uid,
                    epoch = assigned.epoch,
                    ?before,
                    "VMM took over the guest with a new epoch"
                );
                self.vmm.set_status(status);
            }
            // A running guest continues under the new epoch, which the record enforces.
            Err(error)
                if is_refusal(&error)
                    && matches!(before, Some(VmmState::Running | VmmState::Paused)) =>
            {
                if let Some(run) = &mut record.run {
                    run.epoch = assigned.epoch;
                }
                self.save(record).await?;
            }
            Err(error) => return Err(error),
        }
        // The new epoch is recorded when the VMM's status reports it.
        self.history.taken_over = Some(assigned.epoch);
        self.record_status().await;
        Ok(())
    }
}
