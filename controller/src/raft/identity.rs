//! The identity of a data directory.
//!
//! A member that votes from an empty disk under its old id can undo acknowledged writes. A data
//! directory is therefore tied to one member of one cluster and has a random **storage id**. The
//! leader records it on first contact (table META). Another directory that claims the same member
//! id is rejected until an operator replaces the member.
//!
//! A directory is initialised in one of three ways: as a founding member, with the same state and
//! voters as the other founders; as a joining member, which waits for a snapshot; or from a backup,
//! as the only member of a new **group**. Members of different groups reject each other, because
//! their logs are unrelated.

use std::collections::BTreeMap;

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;
use prost_raft::Message as _;
use raft::eraftpb::ConfState;

use super::log::{Log, Position};
use crate::store::{Batch, Engine, EngineError, Family, MemberId, Record, State, Table, data_key};

const FORMAT: u32 = 1;
/// The key of the only [`GroupRecord`](pb::GroupRecord).
pub const GROUP_KEY: &str = "group";
/// Size of each write batch during a restore.
const RESTORE_BATCH_BYTES: usize = 16 << 20;
pub(super) const KEY_IDENTITY: &[u8] = b"identity";
/// Present while a restore writes its rows.
const KEY_RESTORING: &[u8] = b"restoring";
pub(crate) const KEY_APPLIED: &[u8] = b"applied";

impl Record for pb::MemberRecord {
    const TABLE: Table = Table::Meta;
    fn key(&self) -> String {
        member_key(self.id)
    }
}

impl Record for pb::GroupRecord {
    const TABLE: Table = Table::Group;
    fn key(&self) -> String {
        GROUP_KEY.to_owned()
    }
}

/// Key of a member's record in table META.
#[must_use]
pub fn member_key(id: MemberId) -> String {
    format!("members/{id}")
}

/// The identity that a controller's flags claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// `--cluster-id`.
    pub cluster_id: String,
    /// `--id`.
    pub member: MemberId,
    /// `--member`: the `host:port` of each member, including this one.
    pub members: BTreeMap<MemberId, String>,
    /// `--join`: an empty data directory waits for the group's state.
    pub join: bool,
}

/// The identity stored in the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster_id: String,
    /// The member.
    pub member: MemberId,
    /// The data directory's unique id.
    pub storage_id: String,
    /// The founding voters in ascending order; empty if this member joined later.
    pub voters: Vec<MemberId>,
}

/// The data directory belongs to another member or cluster.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory belongs to another cluster.
    #[error(
        "--cluster-id \"{flag}\": the data directory belongs to cluster \"{disk}\"; use that id \
         or another --data-dir"
    )]
    Cluster {
        /// The flag's value.
        flag: String,
        /// The stored value.
        disk: String,
    },
    /// The directory belongs to another member.
    #[error(
        "--id {flag}: the data directory belongs to member {disk}; use that id or another \
         --data-dir"
    )]
    Member {
        /// The flag's value.
        flag: MemberId,
        /// The stored value.
        disk: MemberId,
    },
    /// Written by a newer version.
    #[error(
        "--data-dir: format {0} was written by a newer drover-controller, and this version \
         supports format {FORMAT}: upgrade drover-controller"
    )]
    Format(u32),
    /// A restore was interrupted.
    #[error("--data-dir: contains an unfinished restore: empty the directory and restore again")]
    Unfinished,
    /// The disk failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl Identity {
    /// Checks the claim against the data directory's identity. An empty directory gets the claim's
    /// identity, with `storage_id`.
    ///
    /// # Errors
    /// See [`IdentityError`]; nothing is written then.
    pub fn establish(
        engine: &dyn Engine,
        claim: &Claim,
        storage_id: &str,
    ) -> Result<Self, IdentityError> {
        match engine.get(Family::State, KEY_IDENTITY)? {
            Some(bytes) => Self::check(bytes, claim),
            None => Self::create(engine, claim, storage_id),
        }
    }

    fn check(bytes: Vec<u8>, claim: &Claim) -> Result<Self, IdentityError> {
        let disk = pb::Identity::decode(Bytes::from(bytes))
            .map_err(|e| EngineError(format!("the identity is damaged: {e}")))?;
        if disk.format != FORMAT {
            return Err(IdentityError::Format(disk.format));
        }
        if disk.cluster_id != claim.cluster_id {
            let (flag, disk) = (claim.cluster_id.clone(), disk.cluster_id);
            return Err(IdentityError::Cluster { flag, disk });
        }
        if disk.member_id != claim.member {
            return Err(IdentityError::Member { flag: claim.member, disk: disk.member_id });
        }
        Ok(Self {
            cluster_id: disk.cluster_id,
            member: disk.member_id,
            storage_id: disk.storage_id,
            voters: disk.voters,
        })
    }

    fn create(engine: &dyn Engine, claim: &Claim, storage_id: &str) -> Result<Self, IdentityError> {
        if engine.get(Family::State, KEY_RESTORING)?.is_some() {
            return Err(IdentityError::Unfinished);
        }
        for family in Family::ALL {
            if !engine.scan(family, &[], 1)?.is_empty() {
                return Err(EngineError("it has data, but the identity is missing".into()).into());
            }
        }
        let mut batch = Batch::default();
        let (first, voters) = match claim.join {
            true => (Log::bootstrap_blank(&mut batch), Vec::new()),
            false => (Log::bootstrap(&mut batch), claim.members.keys().copied().collect()),
        };
        let identity = Self {
            cluster_id: claim.cluster_id.clone(),
            member: claim.member,
            storage_id: storage_id.to_owned(),
            voters,
        };
        let state = State::default();
        put_initial_applied(&mut batch, first, &identity.voters, &state);
        identity.put(&mut batch);
        engine.write(batch, true)?;
        Ok(identity)
    }

    fn put(&self, batch: &mut Batch) {
        let identity = pb::Identity {
            format: FORMAT,
            cluster_id: self.cluster_id.clone(),
            member_id: self.member,
            storage_id: self.storage_id.clone(),
            voters: self.voters.clone(),
        };
        batch.put(Family::State, KEY_IDENTITY, prost::Message::encode_to_vec(&identity));
    }
}

/// A Raft group restored from a backup.
pub struct RestoredGroup {
    /// The cluster.
    pub cluster_id: String,
    /// Its only member.
    pub member: MemberId,
    /// Its rows.
    pub state: State,
}

impl RestoredGroup {
    /// Writes the first member's data directory. Agents reject terms below the highest they have
    /// seen, so the new term is the current time in milliseconds, which elections never reach.
    ///
    /// # Errors
    /// A disk write failed. No member will start from the partly written directory.
    pub fn write(self, engine: &dyn Engine, wall_ms: u64) -> Result<(), IdentityError> {
        let mut batch = Batch::default();
        batch.put(Family::State, KEY_RESTORING, Vec::new());
        let mut bytes = 0;
        for (key, row) in self.state.rows_after(None) {
            let row = prost::Message::encode_to_vec(&pb::Row::from(&row));
            bytes += row.len();
            batch.put(Family::Data, data_key(&key), row);
            if bytes > RESTORE_BATCH_BYTES {
                engine.write(std::mem::take(&mut batch), false)?;
                bytes = 0;
            }
        }
        let first = Log::bootstrap_at(&mut batch, wall_ms.max(1));
        let identity = Identity {
            cluster_id: self.cluster_id,
            member: self.member,
            storage_id: uuid::Uuid::new_v4().to_string(),
            voters: vec![self.member],
        };
        put_initial_applied(&mut batch, first, &identity.voters, &self.state);
        batch.delete(Family::State, KEY_RESTORING);
        // Written last: the directory is unusable without it.
        identity.put(&mut batch);
        engine.write(batch, true)?;
        Ok(())
    }
}

/// Writes the initial applied position.
fn put_initial_applied(batch: &mut Batch, at: Position, voters: &[MemberId], state: &State) {
    let conf_state = ConfState { voters: voters.to_vec(), ..ConfState::default() };
    let applied = pb::Applied {
        index: at.index,
        term: at.term,
        revision: state.revision(),
        compacted_revision: state.revision(),
        content_hash: state.content_hash(),
        conf_state: conf_state.encode_to_vec().into(),
    };
    batch.put(Family::State, KEY_APPLIED, prost::Message::encode_to_vec(&applied));
}
