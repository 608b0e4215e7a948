//! `vpsctl backup create`.
//!
//! Takes a snapshot, writes its blocks, writes the manifest, and deletes the snapshot. In this
//! order a manifest exists only for a complete backup. After an error or interruption the snapshot
//! is still deleted, and only unreferenced blocks remain.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use drover_proto::v1::{
    CancelOperationRequest, CreateSnapshotRequest, Domain, Snapshot, SnapshotDisk, SnapshotState,
    WhoAmIRequest, access_service_client::AccessServiceClient,
    operation_service_client::OperationServiceClient,
    snapshot_service_client::SnapshotServiceClient,
};
use drover_types::Reason;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Status};

use super::{
    Context, blocking,
    stream::{Reader, SnapshotMessage, messages},
    until_stopped,
};
use crate::{
    backup::{BLOCK_BYTES, Digest, Directory, Manifest, ManifestDisk},
    client::{MESSAGE_BYTES_MAX, root_cause},
    commands::{account, call, domain::get, request_id, snapshot},
    error::{AbortCause, Error, reason},
    out::{
        human::{short, time},
        pages,
    },
    transfer::Transfer,
    wait,
};

/// The number of blocks compressed and written in parallel.
const WRITERS_MAX: usize = 4;
/// Idle timeout of a stream. A node reports every few seconds even while it reads only zeros. The
/// controller's own timeout is shorter, because its error is more specific.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum reconnects per disk. Blocks already received are not sent again.
const RECONNECTS_MAX: u32 = 10;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// A node limits concurrent snapshot reads, so this backup may have to wait for others.
const BUSY_TIME_MAX: Duration = Duration::from_secs(1800);
const BUSY_PAUSE: Duration = Duration::from_secs(2);
/// The time allowed for deleting the snapshot; longer than an election or taking a snapshot.
const CLEAN_UP_TIME_MAX: Duration = Duration::from_secs(60);
const CLEAN_UP_PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn run(
    context: &Context,
    domain: &str,
    directory: &Path,
    name: Option<String>,
) -> Result<(), Error> {
    let mut domain = get(context, domain).await?;
    account::firewall::merge_into(context, &mut domain).await?;
    let id = short(&domain.name);
    if domain.spec.as_ref().is_none_or(|spec| spec.disks.is_empty()) {
        return Err(Error::Conflict(format!("{id} has no disks: there is nothing to back up")));
    }
    let directory = Directory::make(directory)?;
    if let Some(name) = &name
        && directory.names()?.contains(name)
    {
        return Err(Error::Conflict(format!("backup {name} already exists")));
    }
    let temporary = TemporarySnapshot::new(&own_tenant(context).await?);
    let work = BackupJob {
        context,
        domain: &domain,
        directory: &directory,
        snapshot: &temporary,
        received_bytes: Cell::new(0),
        added_blocks: Cell::new(0),
    };
    let made =
        until_stopped(&context.cluster, &format!("the backup of {id}"), work.run(name)).await;
    let gone = temporary.end(context).await;
    let error = match (made, gone) {
        (Ok(manifest), gone) => {
            work.answer(&manifest)?;
            return gone;
        }
        (Err(error), Ok(())) => return Err(error),
        (Err(error), Err(left)) => {
            eprintln!("error: {left}");
            error
        }
    };
    Err(error)
}

/// The tenant of the caller's token; empty for staff, and with controllers that have no tokens.
async fn own_tenant(context: &Context) -> Result<String, Error> {
    match call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {}) {
        Ok(caller) => Ok(caller.token.unwrap_or_default().tenant),
        Err(Error::Refused(status)) if status.code() == Code::Unimplemented => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// The temporary snapshot that is read. Its name is unique.
struct TemporarySnapshot {
    name: String,
    asked: Cell<bool>,
    /// The operation that takes the snapshot, while it may be in progress.
    operation: RefCell<String>,
}

impl TemporarySnapshot {
    fn new(tenant: &str) -> Self {
        let random = uuid::Uuid::new_v4().simple().to_string();
        let name = match tenant {
            "" => format!("snapshots/backup-{random}"),
            // Fewer digits leave room for the tenant's id.
            _ => format!("snapshots/{tenant}--backup-{random:.8}"),
        };
        Self { name, asked: Cell::new(false), operation: RefCell::default() }
    }

    async fn take(&self, context: &Context, domain: &str) -> Result<Snapshot, Error> {
        let request = CreateSnapshotRequest {
            name: self.name.clone(),
            domain: domain.to_owned(),
            request_id: request_id(),
        };
        // Set this before the call, because the response may be lost.
        self.asked.set(true);
        let operation = call!(context, SnapshotServiceClient::create_snapshot, request)
            .inspect_err(|error| self.asked.set(!error.is_forbidden()))?;
        self.operation.replace(operation.name.clone());
        wait::succeeded(wait::finished(&context.cluster, operation).await?)?;
        self.operation.take();
        let taken = snapshot::get(context, &self.name).await?;
        match taken.state() {
            SnapshotState::Ready => Ok(taken),
            _ => Err(Error::Local(format!(
                "snapshot {} cannot be read: {}",
                short(&self.name),
                taken.state_reason
            ))),
        }
    }

    /// Deletes the snapshot, cancelling its creation if necessary.
    async fn end(&self, context: &Context) -> Result<(), Error> {
        if !self.asked.get() {
            return Ok(());
        }
        let context =
            Context { cluster: context.cluster.for_clean_up(CLEAN_UP_TIME_MAX), json: false };
        let until = Instant::now() + CLEAN_UP_TIME_MAX;
        let operation = self.operation.take();
        if !operation.is_empty() {
            let request = CancelOperationRequest { name: operation, ..Default::default() };
            // An operation that can no longer be cancelled will finish soon.
            let _ = call!(context, OperationServiceClient::cancel_operation, request);
        }
        loop {
            let error = match snapshot::delete(&context, &self.name).await {
                Ok(()) => return Ok(()),
                Err(Error::Refused(status)) if status.code() == Code::NotFound => return Ok(()),
                Err(error) => error,
            };
            let busy = matches!(&error, Error::Refused(status)
                if matches!(status.code(), Code::FailedPrecondition | Code::Aborted));
            if !busy || Instant::now() >= until {
                let id = short(&self.name);
                return Err(Error::Local(format!(
                    "the backup's snapshot could not be deleted: {error}\n\
                     hint: vpsctl snapshot delete {id} --yes"
                )));
            }
            sleep(CLEAN_UP_PAUSE).await;
        }
    }
}

struct BackupJob<'a> {
    context: &'a Context,
    domain: &'a Domain,
    directory: &'a Directory,
    snapshot: &'a TemporarySnapshot,
    /// Block data received from the node.
    received_bytes: Cell<u64>,
    /// Blocks that were new to the directory.
    added_blocks: Cell<u64>,
}

impl BackupJob<'_> {
    async fn run(&self, name: Option<String>) -> Result<Manifest, Error> {
        let before = self.newest()?;
        let snapshot = self.snapshot.take(self.context, &self.domain.name).await?;
        let taken = snapshot.create_time.unwrap_or_else(|| SystemTime::now().into());
        let mut manifest = Manifest::new(
            name.unwrap_or_else(|| name_of(&self.domain.name, &taken)),
            self.domain,
            &taken,
            snapshot.quiesced,
        )?;
        let total = snapshot.disks.iter().map(|disk| disk.size_bytes).sum();
        let title = format!("backup {}", short(&self.domain.name));
        let mut shown = BackupProgress { progress: Transfer::new(title, "read"), before: 0, total };
        for (place, disk) in snapshot.disks.iter().enumerate() {
            let known = self.known(before.as_ref(), disk).await?;
            let disk = self.disk(place, disk, known, &mut shown).await?;
            shown.before += disk.size_bytes;
            manifest.disks.push(disk);
        }
        self.directory.add(&manifest)?;
        Ok(manifest)
    }

    /// The domain's latest backup in this directory, which likely shares most blocks.
    fn newest(&self) -> Result<Option<Manifest>, Error> {
        let (mut manifests, broken) = self.directory.manifests()?;
        for error in broken {
            eprintln!("warning: skipping an unreadable backup: {error}");
        }
        manifests.retain(|manifest| manifest.domain == self.domain.name);
        Ok(manifests.pop())
    }

    /// The disk's digests in the latest backup, limited to blocks that still exist.
    async fn known(
        &self,
        before: Option<&Manifest>,
        disk: &SnapshotDisk,
    ) -> Result<Vec<Option<Digest>>, Error> {
        let same = |old: &&ManifestDisk| old.volume == disk.volume;
        let old = before.and_then(|manifest| manifest.disks.iter().find(same));
        let mut known = old.map(ManifestDisk::blocks).unwrap_or_default();
        let blocks = self.directory.blocks.clone();
        blocking(move || {
            for digest in &mut known {
                *digest = digest.filter(|digest| blocks.has(digest));
            }
            Ok(known)
        })
        .await
    }

    /// Backs up one disk, reconnecting as needed.
    async fn disk(
        &self,
        place: usize,
        disk: &SnapshotDisk,
        mut known: Vec<Option<Digest>>,
        shown: &mut BackupProgress,
    ) -> Result<ManifestDisk, Error> {
        // A domain recreated with the same name may have a smaller disk.
        known.truncate(usize::try_from(disk.size_bytes.div_ceil(BLOCK_BYTES as u64)).unwrap_or(0));
        let lost = |how| {
            let what = format!("the backup of {}", short(&self.domain.name));
            Err(Error::Aborted { what, how: AbortCause::Lost(how) })
        };
        let mut breaks = 0;
        let mut busy_since = None;
        loop {
            match self.stream(place, &mut known, shown).await? {
                StreamOutcome::Whole { size_bytes, blocks } => {
                    return Ok(ManifestDisk::new(&disk.volume, &disk.pool, size_bytes, &blocks));
                }
                StreamOutcome::Busy(how) => {
                    let since = *busy_since.get_or_insert_with(|| {
                        eprintln!("disk {place}: {how}: waiting");
                        Instant::now()
                    });
                    if since.elapsed() > BUSY_TIME_MAX {
                        return lost(how);
                    }
                    sleep(BUSY_PAUSE).await;
                }
                StreamOutcome::Disconnected(how) if breaks == RECONNECTS_MAX => return lost(how),
                StreamOutcome::Disconnected(how) => {
                    eprintln!("disk {place}: connection lost ({how}); resuming");
                    breaks += 1;
                    sleep(RECONNECT_DELAY).await;
                }
            }
        }
    }

    /// Reads one stream, adding received blocks to `known` so that a retry skips them.
    async fn stream(
        &self,
        place: usize,
        known: &mut Vec<Option<Digest>>,
        shown: &mut BackupProgress,
    ) -> Result<StreamOutcome, Error> {
        let announced = Arc::new(known.clone());
        let open = |rpc| {
            let messages = messages(&self.snapshot.name, place, announced.clone());
            async move {
                let client = SnapshotServiceClient::new(rpc);
                client.max_decoding_message_size(MESSAGE_BYTES_MAX).read_snapshot(messages).await
            }
        };
        let mut answers = match self.context.cluster.call_again(open).await {
            Ok(answers) => answers,
            Err(Error::Refused(status)) => return self.classify_error(*status),
            Err(error) => return Err(error),
        };
        let mut reader = Reader { place, announced: &announced, size_bytes: None, next: 0 };
        let mut blocks = Vec::new();
        let mut writers = VecDeque::new();
        let end = loop {
            let answer = match timeout(IDLE_TIMEOUT, answers.message()).await {
                Ok(Ok(Some(answer))) => answer,
                Ok(Ok(None)) => break None,
                Ok(Err(status)) => break Some(self.classify_error(status)?),
                Err(_) => {
                    break Some(StreamOutcome::Disconnected(format!(
                        "no response for {}",
                        time(IDLE_TIMEOUT)
                    )));
                }
            };
            let block = match reader.take(answer).map_err(Error::Local)? {
                SnapshotMessage::Size => {
                    let count = reader.block_total();
                    blocks = vec![None; count];
                    known.resize(count, None);
                    continue;
                }
                SnapshotMessage::Zeros { until } => {
                    shown.at(until);
                    continue;
                }
                SnapshotMessage::Block(block) => block,
            };
            blocks[block.index] = Some(block.digest);
            shown.at(((block.index + 1) * BLOCK_BYTES) as u64);
            if block.data.is_empty() {
                continue;
            }
            self.received_bytes.set(self.received_bytes.get() + block.data.len() as u64);
            let (index, digest) = (block.index, block.digest);
            // An identical block is already being written.
            if writers.iter().any(|writer: &Writer| writer.digest == digest) {
                known[index] = Some(digest);
                continue;
            }
            if writers.len() == WRITERS_MAX {
                self.finish_oldest_write(&mut writers, known).await?;
            }
            let directory = self.directory.blocks.clone();
            let task = tokio::task::spawn_blocking(move || {
                directory.put(&block.digest, &block.whole(place)?)
            });
            writers.push_back(Writer { index, digest, task });
        };
        while !writers.is_empty() {
            self.finish_oldest_write(&mut writers, known).await?;
        }
        Ok(match (end, reader.size_bytes) {
            (Some(end), _) => end,
            (None, Some(size_bytes)) => StreamOutcome::Whole { size_bytes, blocks },
            (None, None) => {
                let text =
                    format!("disk {place}: the controller closed the stream without a response");
                return Err(Error::Local(text));
            }
        })
    }

    /// Classifies a status as retryable or fatal.
    fn classify_error(&self, status: Status) -> Result<StreamOutcome, Error> {
        self.context.cluster.fail_over(&status);
        let is_quota = reason(&status) == Some(Reason::QuotaExceeded);
        match status.code() {
            Code::ResourceExhausted if !is_quota => {
                Ok(StreamOutcome::Busy(status.message().to_owned()))
            }
            // The stream is relayed by one or two controllers, either of which can fail.
            Code::Unavailable
            | Code::Unknown
            | Code::Internal
            | Code::Cancelled
            | Code::Aborted
            | Code::DeadlineExceeded => Ok(StreamOutcome::Disconnected(root_cause(&status))),
            _ => Err(status.into()),
        }
    }

    /// Waits for the oldest pending block write.
    async fn finish_oldest_write(
        &self,
        writers: &mut VecDeque<Writer>,
        known: &mut [Option<Digest>],
    ) -> Result<(), Error> {
        let Some(writer) = writers.pop_front() else { return Ok(()) };
        let added = writer
            .task
            .await
            .unwrap_or_else(|e| Err(Error::Local(format!("writing a block: {e}"))))?;
        known[writer.index] = Some(writer.digest);
        self.added_blocks.set(self.added_blocks.get() + u64::from(added));
        Ok(())
    }

    fn answer(&self, manifest: &Manifest) -> Result<(), Error> {
        let (received, added) = (self.received_bytes.get(), self.added_blocks.get());
        let json = || {
            let mut view = manifest.view();
            view["received_bytes"] = received.into();
            view["added_blocks"] = added.into();
            Ok(format!("{view:#}\n"))
        };
        self.context.answer(json, || pages::backed_up(manifest, received, added))
    }
}

/// The outcome of a disk's stream.
enum StreamOutcome {
    Whole {
        size_bytes: u64,
        blocks: Vec<Option<Digest>>,
    },
    Disconnected(String),
    /// The node is at its limit of concurrent snapshot reads.
    Busy(String),
}

/// A pending block write.
struct Writer {
    index: usize,
    digest: Digest,
    task: JoinHandle<Result<bool, Error>>,
}

/// Progress across all disks.
struct BackupProgress {
    progress: Transfer,
    /// Total size of the completed disks.
    before: u64,
    total: u64,
}

impl BackupProgress {
    fn at(&mut self, bytes: u64) {
        self.progress.update((self.before + bytes).min(self.total), self.total);
    }
}

/// The default backup name, such as `web1-20261123-011600`.
fn name_of(domain: &str, taken: &prost_types::Timestamp) -> String {
    let digits: String = taken.to_string().chars().filter(char::is_ascii_digit).take(14).collect();
    let (day, time) = digits.split_at(digits.len().min(8));
    format!("{}-{day}-{time}", short(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_includes_the_snapshot_time() {
        let taken = prost_types::Timestamp { seconds: 1_700_000_000, nanos: 500_000_000 };
        assert_eq!(name_of("domains/web1", &taken), "web1-20231114-221320");
    }
}
