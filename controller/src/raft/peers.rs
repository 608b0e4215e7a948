//! The handshake between Raft members.
//!
//! Each stream identifies its sender and receiver in metadata (see `raft.proto`), which the
//! receiver checks before reading any message. A rejected sender reacts according to the reason:
//!
//! - Its member id belongs to another data directory, it was removed, or it is too old for the
//!   cluster: it exits.
//! - The cluster id or the founding members differ: either side may be wrong. It exits if so many
//!   peers reject it that it cannot reach a quorum. Otherwise it logs the error and retries.
//! - It is about to create a cluster that already exists (`--join` is missing): it exits.
//! - It is not a member yet: it retries until an operator adds it.
//!
//! The leader records each member's storage id, address and highest supported cluster version.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drover_proto::raft::v1 as pb;
use drover_types::HostPort;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use super::admission::{Caller, Standing};
use super::identity::{GROUP_KEY, Identity, member_key};
use crate::store::{MemberId, MemberStatus, REPLACE_MEMBER, State, Store, Txn, Versioned, View};
use crate::version::ClusterVersion;

const CLUSTER: &str = "drover-cluster";
pub(super) const FROM: &str = "drover-from";
const TO: &str = "drover-to";
const STORAGE: &str = "drover-storage";
const TO_STORAGE: &str = "drover-to-storage";
const VOTERS: &str = "drover-voters";
const GROUP: &str = "drover-group";
/// The group id sent by a member that has no replicated state yet.
const NO_GROUP: &str = "*";
const ADDRESS: &str = "drover-address";
const SUPPORTED_VERSION: &str = "drover-version";
const RECORDED: &str = "drover-recorded";
const REFUSED: &str = "drover-refused";
/// In a refusal: the receiver holds the data of the cluster that the sender is about to create.
const ESTABLISHED: &str = "drover-established";

/// Timeout and retry interval for recording a member.
const REGISTER_TIME: Duration = Duration::from_secs(5);
/// A member exits after a peer has rejected it this long for the same reason.
const REFUSED_TIME: Duration = Duration::from_secs(1);

/// The reason for rejecting a stream, sent in the status metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RejectionKind {
    /// The sender belongs to another cluster, or lists different founding members.
    Cluster,
    /// The sender's member id is registered to another data directory.
    Storage,
    /// The sender expected a different receiver.
    Receiver,
    /// The sender was removed.
    Removed,
    /// The sender does not support the cluster version.
    Version,
    /// The sender has not been added as a member yet.
    Unknown,
}

impl RejectionKind {
    const ALL: [RejectionKind; 6] = [
        RejectionKind::Cluster,
        RejectionKind::Storage,
        RejectionKind::Receiver,
        RejectionKind::Removed,
        RejectionKind::Version,
        RejectionKind::Unknown,
    ];

    fn name(self) -> &'static str {
        match self {
            RejectionKind::Cluster => "cluster",
            RejectionKind::Storage => "storage",
            RejectionKind::Receiver => "receiver",
            RejectionKind::Removed => "removed",
            RejectionKind::Version => "version",
            RejectionKind::Unknown => "unknown",
        }
    }

    fn status(self, message: String) -> Status {
        let mut metadata = MetadataMap::new();
        metadata.insert(REFUSED, MetadataValue::from_static(self.name()));
        Status::with_metadata(Code::FailedPrecondition, message, metadata)
    }

    fn of(status: &Status) -> Option<Self> {
        let name = status.metadata().get(REFUSED)?.to_str().ok()?;
        Self::ALL.into_iter().find(|reason| reason.name() == name)
    }
}

/// The peers refuse this member: it cannot be part of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("member {by} at {address} rejected this controller: {message}")]
pub struct PeerRejection {
    /// The member that refuses.
    pub by: MemberId,
    /// The rejecting member's address.
    pub address: String,
    /// Its reason.
    pub message: String,
}

/// This member's state for its peers, shared by incoming and outgoing streams.
pub(crate) struct Peers {
    pub(crate) identity: Identity,
    /// The addresses from `--member`.
    pub(crate) members: BTreeMap<MemberId, String>,
    state: watch::Receiver<State>,
    known: Mutex<PeerState>,
    /// Notified when a peer connects.
    contact: Notify,
    failures: mpsc::Sender<PeerRejection>,
}

#[derive(Default)]
struct PeerState {
    /// Each peer's latest handshake. Until a storage id is recorded, that of its first stream
    /// applies.
    contacts: BTreeMap<MemberId, Contact>,
    /// The generation of each peer's newest incoming stream. Older streams are ignored.
    streams: BTreeMap<MemberId, u64>,
    /// Peers whose newest incoming stream is open.
    callers: BTreeMap<MemberId, Caller>,
    /// Peers that reject this member as part of another cluster.
    refused_by: BTreeSet<MemberId>,
    /// Each peer's latest rejection, and when it began.
    refusals: BTreeMap<MemberId, (Instant, String)>,
}

/// The data from a member's handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Contact {
    storage_id: String,
    /// Empty for versions that do not send it.
    address: String,
    version: u32,
    /// The revision of the member's record at the handshake. If the record was reset since, it
    /// expects a different data directory.
    record: u64,
}

/// An accepted stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AcceptedStream {
    pub(crate) from: MemberId,
    stream: u64,
}

impl Peers {
    pub(crate) fn new(
        identity: Identity,
        members: BTreeMap<MemberId, String>,
        state: watch::Receiver<State>,
        failures: mpsc::Sender<PeerRejection>,
    ) -> Self {
        Self { identity, members, state, known: Mutex::default(), contact: Notify::new(), failures }
    }

    fn known(&self) -> MutexGuard<'_, PeerState> {
        self.known.lock()
    }

    fn view(&self) -> View {
        View::from(self.state.borrow().clone())
    }

    fn recorded(&self, id: MemberId) -> Option<Versioned<pb::MemberRecord>> {
        self.view().get(&member_key(id))
    }

    /// The storage id recorded for a member.
    fn recorded_storage(&self, id: MemberId) -> Option<String> {
        let storage_id = self.recorded(id)?.value.storage_id;
        Some(storage_id).filter(|id| !id.is_empty())
    }

    fn voters(&self) -> String {
        let ids: Vec<_> = self.identity.voters.iter().map(ToString::to_string).collect();
        ids.join(",")
    }

    /// The metadata of a stream to `to`.
    pub(crate) fn introduce(&self, to: MemberId) -> Result<MetadataMap, Status> {
        let mut metadata = MetadataMap::new();
        let mut put = |key: &'static str, value: String| {
            let value = MetadataValue::try_from(value)
                .map_err(|_| Status::internal(format!("{key} is not a valid header value")))?;
            metadata.insert(key, value);
            Ok::<_, Status>(())
        };
        put(CLUSTER, self.identity.cluster_id.clone())?;
        put(FROM, self.identity.member.to_string())?;
        put(TO, to.to_string())?;
        put(STORAGE, self.identity.storage_id.clone())?;
        put(VOTERS, self.voters())?;
        put(GROUP, self.group())?;
        put(ADDRESS, self.own_address())?;
        put(SUPPORTED_VERSION, ClusterVersion::LATEST.to_string())?;
        let view = self.view();
        let own = Caller::new(self.identity.member, &self.identity.storage_id, &view);
        put(RECORDED, own.recorded_at.to_string())?;
        let newer = self.known().callers.get(&to).cloned();
        let newer = newer.filter(|caller| caller.standing(&view) == Standing::Newer);
        if let Some(storage) =
            newer.map(|caller| caller.storage_id).or_else(|| self.recorded_storage(to))
        {
            put(TO_STORAGE, storage)?;
        }
        Ok(metadata)
    }

    /// The group whose state this member has.
    fn group(&self) -> String {
        let view = self.view();
        match view.revision() {
            0 => NO_GROUP.to_owned(),
            _ => view
                .get::<pb::GroupRecord>(GROUP_KEY)
                .map_or_else(String::new, |row| row.value.group),
        }
    }

    fn own_address(&self) -> String {
        self.members.get(&self.identity.member).cloned().unwrap_or_default()
    }

    /// Validates a stream's metadata. An accepted stream supersedes the peer's previous stream.
    pub(crate) fn accept(&self, metadata: &MetadataMap) -> Result<AcceptedStream, Status> {
        let from = self.check(metadata)?;
        let storage = text(metadata, STORAGE)?;
        let caller = caller(metadata)?;
        let standing = caller.standing(&self.view());
        let row = self.recorded(from);
        let record = row.as_ref().map_or(0, |row| row.mod_revision);
        let is_recorded =
            standing == Standing::Newer || row.is_some_and(|row| !row.value.storage_id.is_empty());
        let mut known = self.known();
        let first = known.contacts.get(&from).filter(|contact| contact.record >= record);
        let is_second = !is_recorded && first.is_some_and(|first| first.storage_id != storage);
        if standing == Standing::OtherStorage || is_second {
            return Err(RejectionKind::Storage.status(format!(
                "--id {from}: member {from} of cluster \"{}\" has another data directory; start \
                 this controller with that directory, or with an unused id. If the directory is \
                 lost, run `vpsctl cluster member replace {from}`, then start with an empty \
                 --data-dir and --join",
                self.identity.cluster_id
            )));
        }
        let contact = Contact {
            storage_id: storage.to_owned(),
            address: optional(metadata, ADDRESS).to_owned(),
            version: version(metadata),
            record,
        };
        known.contacts.insert(from, contact);
        known.callers.insert(from, caller);
        let stream = known.streams.entry(from).or_default();
        *stream += 1;
        let accepted = AcceptedStream { from, stream: *stream };
        drop(known);
        self.contact.notify_one();
        Ok(accepted)
    }

    /// Validates the handshake and returns the sender's member id.
    pub(crate) fn check(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let me = self.identity.member;
        let cluster = text(metadata, CLUSTER)?;
        if cluster != self.identity.cluster_id {
            return Err(RejectionKind::Cluster.status(format!(
                "--cluster-id \"{cluster}\": this is cluster \"{}\"; correct --cluster-id or the \
                 member addresses",
                self.identity.cluster_id
            )));
        }
        let (from, to) = (number(metadata, FROM)?, number(metadata, TO)?);
        if to != me {
            return Err(RejectionKind::Receiver.status(format!(
                "--member {to}: this address belongs to member {me}; each member needs its own \
                 address"
            )));
        }
        let (theirs, own) = (optional(metadata, GROUP), self.group());
        if theirs != own && ![theirs, &own].contains(&NO_GROUP) {
            return Err(RejectionKind::Cluster.status(format!(
                "--data-dir: cluster \"{cluster}\" was restored from a backup, and this data \
                 belongs to a different Raft group; start this controller with an empty \
                 --data-dir and --join"
            )));
        }
        let (voters, own) = (text(metadata, VOTERS)?, self.voters());
        if from == me || !voters.is_empty() && !own.is_empty() && voters != own {
            let mut status = RejectionKind::Cluster.status(format!(
                "--member: the cluster was started with members {own}, but this controller lists \
                 {voters}. To add it to the cluster, start it with an empty --data-dir and --join"
            ));
            if self.view().revision() > 0 {
                status.metadata_mut().insert(ESTABLISHED, MetadataValue::from_static("true"));
            }
            return Err(status);
        }
        self.check_member(&caller(metadata)?, version(metadata))?;
        if let Some(storage) = metadata.get(TO_STORAGE)
            && storage.as_bytes() != self.identity.storage_id.as_bytes()
        {
            self.end_if_duplicate(from, optional(metadata, ADDRESS));
            return Err(RejectionKind::Receiver.status(format!(
                "member {me} is not using the data directory that the cluster has recorded for it"
            )));
        }
        Ok(from)
    }

    /// Stops this member if it bootstrapped a new cluster after losing the data directory that
    /// `from` still expects. Such a member never connects to a peer, so no peer could reject it.
    fn end_if_duplicate(&self, from: MemberId, address: &str) {
        let Identity { member, storage_id, voters, .. } = &self.identity;
        let has_led = self.recorded_storage(*member).as_ref() == Some(storage_id);
        if *voters == [*member] && has_led && self.view().count::<pb::MemberRecord>() == 1 {
            let message = format!(
                "member {member} is registered with another data directory, so this controller \
                 has created a second cluster of the same name. {REPLACE_MEMBER}"
            );
            // If the queue is full, a failure is already pending.
            let _ = self.failures.try_send(PeerRejection {
                by: from,
                address: address.to_owned(),
                message,
            });
        }
    }

    /// Checks the caller's membership and version. A member without state accepts every caller.
    fn check_member(&self, caller: &Caller, knows: u32) -> Result<(), Status> {
        let (view, from) = (self.view(), caller.id);
        if view.revision() == 0 {
            return Ok(());
        }
        let group = view.get::<pb::GroupRecord>(GROUP_KEY).map_or(0, |row| row.value.version);
        if knows < group {
            return Err(RejectionKind::Version.status(format!(
                "cluster \"{}\" has version {group}, but this drover-controller supports only up \
                 to {knows}: upgrade it",
                self.identity.cluster_id
            )));
        }
        match caller.standing(&view) {
            Standing::Removed => Err(RejectionKind::Removed.status(format!(
                "--id {from}: member {from} was removed from cluster \"{}\". To add it again, \
                 empty its --data-dir, start it with --join, and run: vpsctl cluster member add \
                 {from} --address HOST:PORT",
                self.identity.cluster_id
            ))),
            Standing::Unknown
                if !self.identity.voters.contains(&from) && !self.members.contains_key(&from) =>
            {
                Err(RejectionKind::Unknown.status(format!(
                    "member {from} has not been added to cluster \"{}\" yet: run vpsctl cluster \
                     member add {from} --address HOST:PORT",
                    self.identity.cluster_id
                )))
            }
            _ => Ok(()),
        }
    }

    /// The peers to keep a stream to, with their addresses: the members, and all accepted callers,
    /// whose addition or new address this member may have missed. Ends the streams of removed
    /// members: when they reconnect, they get the reason.
    pub(crate) fn reconcile(&self, members: &[MemberStatus]) -> BTreeMap<MemberId, String> {
        let mut peers: BTreeMap<_, _> =
            members.iter().map(|member| (member.id, member.address.clone())).collect();
        peers.remove(&self.identity.member);
        let view = self.view();
        let mut known = self.known();
        let PeerState { callers, streams, contacts, .. } = &mut *known;
        callers.retain(|id, caller| {
            if matches!(caller.standing(&view), Standing::Removed | Standing::OtherStorage) {
                *streams.entry(*id).or_default() += 1;
                return false;
            }
            let contact =
                contacts.get(id).filter(|contact| HostPort::is_connectable(&contact.address));
            match contact {
                Some(contact) if caller.has_state => {
                    drop(peers.insert(*id, contact.address.clone()))
                }
                // The caller keeps reconnecting until it is added, and is recorded then.
                _ if !peers.contains_key(id) && !caller.has_state => {
                    *streams.entry(*id).or_default() += 1;
                    return false;
                }
                _ => {}
            }
            true
        });
        peers
    }

    /// An incoming stream has ended.
    pub(crate) fn closed(&self, accepted: AcceptedStream) {
        let mut known = self.known();
        if known.streams.get(&accepted.from) == Some(&accepted.stream) {
            known.callers.remove(&accepted.from);
        }
    }

    /// Runs `deliver` unless a newer stream has taken this one's place.
    pub(crate) fn deliver<T>(
        &self,
        accepted: AcceptedStream,
        deliver: impl FnOnce() -> T,
    ) -> Option<T> {
        // Hold the lock, so that messages of an old stream cannot follow those of a new one.
        let known = self.known();
        let current = known.streams.get(&accepted.from) == Some(&accepted.stream);
        current.then(deliver)
    }

    /// Clears a peer's earlier rejection once it accepts a stream.
    pub(crate) fn accepted_by(&self, peer: MemberId) {
        let mut known = self.known();
        known.refused_by.remove(&peer);
        known.refusals.remove(&peer);
    }

    /// The reason why a peer rejected this member's stream, if known.
    pub(crate) fn refusal(&self, peer: MemberId) -> String {
        self.known().refusals.get(&peer).map(|(_, reported)| reported.clone()).unwrap_or_default()
    }

    /// Handles a rejected stream, and stops this member if it is at fault.
    pub(crate) fn refused_by(&self, peer: MemberId, address: &str, status: &Status) {
        let Some(reason) = RejectionKind::of(status) else {
            // A certificate problem, which an operator must fix.
            if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) {
                let reported = status.message().to_owned();
                let current = self.known().refusals.insert(peer, (Instant::now(), reported));
                if current.is_none_or(|(_, reported)| reported != status.message()) {
                    tracing::error!(
                        peer,
                        address,
                        reason = status.message(),
                        "cannot open a Raft stream to a peer; retrying"
                    );
                }
            }
            tracing::debug!(peer, address, %status, "cannot open a Raft stream to a peer");
            return;
        };
        let same = self
            .known()
            .refusals
            .get(&peer)
            .filter(|(_, reported)| reported == status.message())
            .map(|(since, _)| *since);
        let since = same.unwrap_or_else(Instant::now);
        if same.is_none() {
            self.known().refusals.insert(peer, (since, status.message().to_owned()));
        }
        let fatal = match reason {
            // The peer may not yet have applied the change that admits this member.
            RejectionKind::Storage | RejectionKind::Removed | RejectionKind::Version => {
                since.elapsed() >= REFUSED_TIME
            }
            RejectionKind::Receiver | RejectionKind::Unknown => false,
            // This member could otherwise form a second cluster with other empty members.
            RejectionKind::Cluster
                if status.metadata().contains_key(ESTABLISHED) && self.view().revision() == 0 =>
            {
                true
            }
            RejectionKind::Cluster => {
                let mut known = self.known();
                known.refused_by.insert(peer);
                let all = self.members.len();
                all.saturating_sub(known.refused_by.len()) < all / 2 + 1
            }
        };
        if !fatal {
            if same.is_none() {
                tracing::error!(
                    peer,
                    address,
                    reason = status.message(),
                    "a peer rejected this controller; retrying"
                );
            }
        } else {
            // If the queue is full, a failure is already pending.
            let _ = self.failures.try_send(PeerRejection {
                by: peer,
                address: address.to_owned(),
                message: status.message().to_owned(),
            });
        }
    }

    /// While this member leads, records the handshake data of every member, including itself.
    pub(crate) async fn register(&self, store: &Store) {
        let mut leadership = store.leadership();
        loop {
            let wait = if leadership.borrow_and_update().is_leader {
                self.register_all(store).await
            } else {
                None
            };
            let retry = async {
                match wait {
                    Some(time) => tokio::time::sleep(time).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = self.contact.notified() => {}
                () = retry => {}
            }
        }
    }

    /// Returns the retry delay if a member could not be recorded.
    async fn register_all(&self, store: &Store) -> Option<Duration> {
        let mut contacts = self.known().contacts.clone();
        let own = Contact {
            storage_id: self.identity.storage_id.clone(),
            address: self.own_address(),
            version: ClusterVersion::LATEST.number(),
            record: u64::MAX,
        };
        contacts.insert(self.identity.member, own);
        for (id, contact) in contacts {
            let Contact { storage_id, address, version, record } = contact;
            let row = self.recorded(id);
            let current = row.as_ref().map(|row| row.value.clone()).unwrap_or_default();
            if !current.storage_id.is_empty() && current.storage_id != storage_id {
                self.disconnect(id);
                continue;
            }
            if row.is_none()
                && !self.identity.voters.contains(&id)
                && !self.members.contains_key(&id)
            {
                continue;
            }
            let is_gone = row.as_ref().is_some_and(|row| record < row.mod_revision);
            if current.storage_id.is_empty() && is_gone {
                continue;
            }
            let address = if address.is_empty() { current.address.clone() } else { address };
            let record = pb::MemberRecord { id, storage_id, address, version, removed: false };
            if record == current || current.removed {
                continue;
            }
            let txn = match &row {
                Some(row) => Txn::new().unchanged(row),
                None => Txn::new().absent::<pb::MemberRecord>(member_key(id)),
            };
            let deadline = Instant::now() + REGISTER_TIME;
            if let Err(error) = store.commit(txn.put(&record), deadline).await {
                tracing::debug!(member = id, %error, "member is not recorded yet");
                return Some(REGISTER_TIME);
            }
            tracing::info!(
                member = id,
                storage = record.storage_id,
                address = record.address,
                "member recorded"
            );
        }
        None
    }

    /// Ends the stream of a peer whose data directory is not the recorded one.
    fn disconnect(&self, id: MemberId) {
        let mut known = self.known();
        known.contacts.remove(&id);
        *known.streams.entry(id).or_default() += 1;
    }
}

fn caller(metadata: &MetadataMap) -> Result<Caller, Status> {
    Ok(Caller {
        id: number(metadata, FROM)?,
        storage_id: text(metadata, STORAGE)?.to_owned(),
        has_state: optional(metadata, GROUP) != NO_GROUP,
        recorded_at: optional(metadata, RECORDED).parse().unwrap_or(0),
    })
}

fn text<'a>(metadata: &'a MetadataMap, key: &str) -> Result<&'a str, Status> {
    metadata
        .get(key)
        .and_then(|value| value.to_str().ok())
        .ok_or_else(|| Status::invalid_argument(format!("metadata {key}: missing")))
}

/// Returns an empty string for a missing key, which older releases may omit.
fn optional<'a>(metadata: &'a MetadataMap, key: &str) -> &'a str {
    metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// The highest cluster version that the sender supports.
fn version(metadata: &MetadataMap) -> u32 {
    optional(metadata, SUPPORTED_VERSION).parse().unwrap_or(0)
}

fn number(metadata: &MetadataMap, key: &str) -> Result<MemberId, Status> {
    let value = text(metadata, key)?;
    value
        .parse()
        .map_err(|_| Status::invalid_argument(format!("metadata {key}: {value:?} is not a number")))
}
