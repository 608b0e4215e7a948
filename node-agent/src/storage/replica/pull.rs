//! Receives a round from the domain's node into `zfs receive`, which verifies the stream's checksums
//! and changes nothing unless the stream is complete.

use std::io::ErrorKind;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_process::{Limits, Process};
use drover_proto::agent::v1::replica_service_client::ReplicaServiceClient;
use drover_proto::agent::v1::{SnapshotTransfer, StartRoundRequest, WantedReplica};
use drover_storage::PoolError;
use drover_storage::pool::{FillThresholds, Pool, VolumeId};
use drover_storage::zfs::replica::{ReplicaContents, SnapshotName};
use tokio::io::AsyncWriteExt;
use tokio::process::ChildStdin;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::transport::Channel;
use uuid::Uuid;

use super::super::copy_volume::connect;
use super::plan::DesiredReplicas;
use super::{ReplicaPool, Replicas};
use crate::error::Error;

/// A transfer has stalled after this time without progress. A busy pool may need minutes to commit.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A replica must not take the last free space from guests, so it is checked this often.
const SPACE_CHECK_BYTES: u64 = 128 << 20;
const SLOW_ROUND: Duration = Duration::from_secs(15);
/// The unused time that a limited transfer may make up for.
const BURST: Duration = Duration::from_millis(100);

type Client = ReplicaServiceClient<Channel>;

/// The purpose of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PullMode<'a> {
    Scheduled,
    /// Updates the replica before a migration's volume is created from it.
    Migration {
        is_cold: bool,
    },
    /// Updates the volumes of the live migration with this id.
    CatchUp(&'a str),
}

/// One round. Its owner holds the domain's turn.
pub(super) struct Pull<'a> {
    pub(super) replicas: &'a Replicas,
    pub(super) pool: &'a Arc<ReplicaPool>,
    pub(super) domain: Uuid,
    pub(super) wanted: &'a WantedReplica,
    pub(super) mode: PullMode<'a>,
}

impl Pull<'_> {
    /// Adds a round of these volumes to the replica. A scheduled round has one of the pool's job
    /// slots, and exchanges it for another kind if it takes long.
    pub(super) async fn run(
        &self,
        have: &ReplicaContents,
        volumes: &[VolumeId],
        slot: Option<SemaphorePermit<'_>>,
    ) -> Result<(), Error> {
        let needed_bytes = self.pool.activity(self.domain).last.lock().needed_bytes;
        self.check_space(needed_bytes).await?;
        let (client, transfers) = self.while_wanted(self.start(have, volumes)).await??;
        let is_full = transfers.iter().any(|(_, base_guid)| *base_guid == 0);
        let mut receiving = Box::pin(self.receive_all(client, have, transfers));
        let Some(slot) = slot else { return receiving.await };
        if is_full {
            drop(slot);
            let _slot = self.while_wanted(self.pool.full_copies.acquire()).await?;
            return receiving.await;
        }
        let slow_slot = async {
            tokio::time::sleep(SLOW_ROUND).await;
            self.pool.slow_rounds.acquire().await
        };
        let _slot = tokio::select! {
            result = &mut receiving => return result,
            slow_slot = slow_slot => slow_slot,
        };
        drop(slot);
        receiving.await
    }

    async fn receive_all(
        &self,
        mut client: Client,
        have: &ReplicaContents,
        transfers: Vec<(SnapshotName, u64)>,
    ) -> Result<(), Error> {
        for (name, base_guid) in transfers {
            let base = have.snapshots.iter().find(|it| it.guid == base_guid).cloned();
            if base.is_none() {
                let (uid, volume) = (self.domain, name.volume);
                tracing::info!(%uid, %volume, "no common snapshot: copying the whole volume");
            }
            let command = self.pool.call(move |zfs| zfs.receive_command(&name, base.as_ref()));
            self.receive(&mut client, command.await?, name, base_guid).await?;
        }
        Ok(())
    }

    /// Has the source take its snapshots. Returns each one's name and the GUID of its base.
    pub(super) async fn start(
        &self,
        have: &ReplicaContents,
        volumes: &[VolumeId],
    ) -> Result<(Client, Vec<(SnapshotName, u64)>), Error> {
        self.pool.activity(self.domain).copied_bytes.store(0, Ordering::Relaxed);
        let newest = have.snapshots.iter().map(|it| it.name.round.sequence).max();
        let sequence = newest.unwrap_or(0).saturating_add(1);
        let request = StartRoundRequest {
            domain_uid: self.domain.to_string(),
            epoch: self.wanted.epoch,
            sequence,
            wall_seconds: crate::session::wall_seconds(),
            volume_uids: volumes.iter().map(ToString::to_string).collect(),
            known_guids: have.snapshots.iter().map(|it| it.guid).collect(),
            require_closed: self.mode == PullMode::Migration { is_cold: true },
        };
        let address = &self.wanted.peer_address;
        let mut client = Client::new(connect(address, &self.replicas.dialer).await?);
        let mut transfers = Vec::new();
        for transfer in self.response(client.start_round(request)).await?.into_inner().transfers {
            transfers.push((transfer.name.parse::<SnapshotName>()?, transfer.base_guid));
        }
        let offered = transfers.iter().map(|(it, _)| (it.domain, it.round.sequence, it.volume));
        if !offered.eq(volumes.iter().map(|volume| (self.domain, sequence, *volume))) {
            return Err(Error::Domain(format!("{address}: the response is for another round")));
        }
        Ok((client, transfers))
    }

    /// Streams a snapshot into a command. The command has ended on return, unless the error is
    /// [`PoolError::Timeout`].
    pub(super) async fn receive(
        &self,
        client: &mut Client,
        command: Command,
        name: SnapshotName,
        base_guid: u64,
    ) -> Result<(), Error> {
        let mut child = spawn(command)?;
        let input = child.take_stdin().and_then(|pipe| ChildStdin::from_std(pipe).ok());
        let input = input.ok_or(Error::Ended("zfs receive"))?;
        let transfer = SnapshotTransfer { name: name.to_string(), base_guid };
        let copied = self.while_wanted(self.copy(client, transfer, input)).await;
        match (copied, wait(child, "zfs receive").await) {
            // The command only complains of a truncated stream then.
            (Err(cause) | Ok(Err(cause)), Err(PoolError::Command { .. })) => Err(cause),
            (copied, Ok(())) => copied?,
            (_, Err(error)) => Err(error.into()),
        }
    }

    async fn copy(
        &self,
        client: &mut Client,
        transfer: SnapshotTransfer,
        mut input: ChildStdin,
    ) -> Result<(), Error> {
        let mut stream = self.response(client.send_snapshot(transfer)).await?.into_inner();
        let activity = self.pool.activity(self.domain);
        let (mut due, mut received) = (Instant::now(), 0);
        while let Some(piece) = self.response(stream.message()).await? {
            let written = timeout(STALL_TIMEOUT, input.write_all(&piece.data)).await;
            if written.map_err(|_| stalled("zfs receive"))?.is_err() {
                // The command has failed, and reports why.
                break;
            }
            let bytes = piece.data.len() as u64;
            activity.copied_bytes.fetch_add(bytes, Ordering::Relaxed);
            received += bytes;
            if received % SPACE_CHECK_BYTES < bytes
                && let Err(error) = self.check_space(0).await
            {
                // ZFS frees the partial copy, and an early retry would only fill the pool again.
                activity.last.lock().needed_bytes = received + received / 4;
                return Err(error);
            }
            if let Some(nanos) = (bytes * 1_000_000_000).checked_div(self.bytes_per_second()) {
                due = due.max(Instant::now() - BURST) + Duration::from_nanos(nanos);
                tokio::time::sleep_until(due).await;
            }
        }
        Ok(())
    }

    /// A new limit also applies to the scheduled round in progress.
    fn bytes_per_second(&self) -> u64 {
        let desired = self.replicas.desired.borrow();
        let current = desired.wanted.get(&self.domain).filter(|_| self.mode == PullMode::Scheduled);
        current.unwrap_or(self.wanted).bytes_per_second
    }

    async fn check_space(&self, needed_bytes: u64) -> Result<(), Error> {
        let usage = self.pool.call(|zfs| zfs.usage()).await?;
        if usage.free_bytes(FillThresholds::default()) > needed_bytes {
            return Ok(());
        }
        let (pool, node) = (&self.pool.pool.id, &self.pool.pool.node);
        Err(Error::NoRoom(format!(
            "pool {pool} on node {node} is too full for this update ({usage}); free up space, or \
             delete the old replica with --replica off"
        )))
    }

    async fn response<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Error> {
        let failed = |why: &str| Error::Domain(format!("{}: {why}", self.wanted.peer_address));
        let result = timeout(STALL_TIMEOUT, call).await;
        result.map_err(|_| failed("timed out waiting for data"))?.map_err(|it| failed(it.message()))
    }

    /// Cancels a step when the desired state no longer needs this round.
    pub(super) async fn while_wanted<T>(&self, step: impl Future<Output = T>) -> Result<T, Error> {
        let mut desired = self.replicas.desired.subscribe();
        tokio::select! {
            biased;
            _ = desired.wait_for(|desired| !self.is_wanted(desired)) => Err(PoolError::Cancelled.into()),
            result = Box::pin(step) => Ok(result),
        }
    }

    fn is_wanted(&self, desired: &DesiredReplicas) -> bool {
        match self.mode {
            PullMode::Scheduled => {
                let current = desired.in_pool(self.domain, &self.wanted.pool);
                !desired.is_paused(self.domain)
                    && current.is_some_and(|it| {
                        !it.is_source
                            && it.peer_address == self.wanted.peer_address
                            && it.volume_uids == self.wanted.volume_uids
                    })
            }
            PullMode::Migration { .. } => desired.is_paused(self.domain),
            PullMode::CatchUp(id) => desired.incoming.get(&self.domain).is_some_and(|it| it == id),
        }
    }
}

pub(super) fn parse_volumes(uids: &[String]) -> Result<Vec<VolumeId>, Error> {
    uids.iter().map(|uid| Ok(uid.parse()?)).collect()
}

pub(super) fn spawn(mut command: Command) -> Result<Process, Error> {
    Process::start(&mut command).map_err(|error| Error::io("start", "zfs".as_ref(), error))
}

/// Waits for a command whose stream has ended.
pub(super) async fn wait(child: Process, command: &str) -> Result<(), PoolError> {
    let limits = Limits { time: STALL_TIMEOUT, grace: Duration::ZERO, stdout_bytes: 0 };
    let (status, stderr) = match child.finish_async(Vec::new(), limits).await {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => (output.status.to_string(), output.message()),
        Err(error) if error.kind() == ErrorKind::TimedOut => return Err(stalled(command)),
        Err(error) => ("no exit status".into(), error.to_string()),
    };
    Err(PoolError::Command { command: command.into(), status, stderr })
}

pub(super) fn stalled(command: &str) -> PoolError {
    PoolError::Timeout { what: format!("`{command}`"), seconds: STALL_TIMEOUT.as_secs() }
}
