//! Reads and checks the disk of a member that does not run.

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;
use prost_raft::Message as _;
use raft::eraftpb::{ConfState, EntryType};
use raft::{GetEntriesContext, Storage as _};

use super::super::identity::{KEY_APPLIED, KEY_IDENTITY};
use super::{Fatal, Log, divergence};
use crate::store::{Engine, Family, State, StateLoader, Txn, parse_data_key};

/// Rows read at a time.
const LOAD_ROWS: usize = 1024;

/// The verified content of a member's disk.
pub(in crate::raft) struct Stored {
    pub(super) applied: pb::Applied,
    pub(super) conf_state: ConfState,
    pub(super) state: State,
    pub(super) log: Log,
}

impl Stored {
    /// Writes nothing.
    pub(in crate::raft) fn load(engine: &dyn Engine) -> Result<Self, Fatal> {
        divergence::check_quarantine(engine)?;
        let applied = load_applied(engine)?;
        let conf_state = ConfState::decode(applied.conf_state.as_ref())
            .map_err(|e| Fatal::Damaged(format!("invalid Raft configuration: {e}")))?;
        let state = load_state(engine, &applied)?;
        let log = Log::open(engine, conf_state.clone())?;
        Ok(Self { applied, conf_state, state, log })
    }
}

/// The cluster's name, and the rows after the last log entry. Entries that are not known to be
/// committed count too: a follower learns of a commit only after the leader has acknowledged the
/// write.
///
/// # Errors
/// The disk failed or its data is inconsistent.
pub fn read_offline(engine: &dyn Engine) -> Result<(String, State), Fatal> {
    let identity = engine
        .get(Family::State, KEY_IDENTITY)?
        .and_then(|bytes| pb::Identity::decode(bytes.as_slice()).ok())
        .ok_or_else(|| Fatal::Damaged("its identity is missing".into()))?;
    let applied = load_applied(engine)?;
    let mut state = load_state(engine, &applied)?;
    let log = Log::open(engine, ConfState::default())?;
    let end = log.last() + 1;
    for entry in
        log.entries(end.min(applied.index + 1), end, None, GetEntriesContext::empty(false))?
    {
        if entry.entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            let txn = Txn::decode(entry.data.into())
                .map_err(|source| Fatal::Malformed { index: entry.index, source })?;
            state.apply(entry.term, &txn, |_, _| {});
        }
    }
    Ok((identity.cluster_id, state))
}

fn load_applied(engine: &dyn Engine) -> Result<pb::Applied, Fatal> {
    let bytes = engine
        .get(Family::State, KEY_APPLIED)?
        .ok_or_else(|| Fatal::Damaged("the applied index is missing".to_owned()))?;
    pb::Applied::decode(Bytes::from(bytes))
        .map_err(|e| Fatal::Damaged(format!("invalid applied index record: {e}")))
}

fn load_state(engine: &dyn Engine, applied: &pb::Applied) -> Result<State, Fatal> {
    let mut loader = StateLoader::default();
    let mut from = Vec::new();
    loop {
        let read = engine.scan(Family::Data, &from, LOAD_ROWS)?;
        let full = read.len() == LOAD_ROWS;
        for (bytes, value) in read {
            let key = parse_data_key(&bytes)
                .ok_or_else(|| Fatal::Damaged("invalid row key".to_owned()))?;
            let row = pb::Row::decode(Bytes::from(value))
                .map_err(|e| Fatal::Damaged(format!("row {}: {e}", key.1)))?;
            loader.add(key, row.into());
            // The next key in byte order.
            from = bytes;
            from.push(0);
        }
        if !full {
            break;
        }
    }
    let state = loader.finish(applied.revision);
    if state.content_hash() != applied.content_hash {
        return Err(Fatal::Damaged(format!("checksum mismatch at log index {}", applied.index)));
    }
    Ok(state)
}
