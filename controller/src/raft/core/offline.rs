//! Reads the state of a stopped member, without a quorum.

use drover_proto::raft::v1 as pb;
use prost::Message as _;
use raft::eraftpb::{ConfState, EntryType};
use raft::{GetEntriesContext, Storage as _};

use super::super::identity::KEY_IDENTITY;
use super::{Fatal, Log, load_applied, load_state};
use crate::store::{Engine, Family, State, Txn};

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
