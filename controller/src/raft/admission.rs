//! Decides from the replicated member records whether another controller may send Raft messages.
//!
//! The receiver's records can be out of date: it may have been down while the caller was added or
//! replaced. It learns of that change only through Raft, perhaps from this very caller. So a
//! missing or older record is no reason to reject a caller that holds the group's state.

use drover_proto::raft::v1::MemberRecord;

use super::identity::member_key;
use crate::store::{MemberId, Revision, View};

/// The identity that a controller claims when it opens a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub(super) id: MemberId,
    pub(super) storage_id: String,
    /// Whether the caller has replicated state, which only members receive.
    pub(super) has_state: bool,
    /// The revision of the member record that names its data directory; 0 without one.
    pub(super) recorded_at: Revision,
}

/// A caller's membership, according to the receiver's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Nothing contradicts its membership.
    Member,
    /// Its own record is newer than all of the receiver's state.
    Newer,
    /// It has no record and no state: a founding member, or one that waits to be added.
    Unknown,
    /// It was removed.
    Removed,
    /// Its id belongs to another data directory.
    OtherStorage,
}

impl Caller {
    /// Describes a member from its own state.
    #[must_use]
    pub fn new(id: MemberId, storage_id: &str, own: &View) -> Self {
        let row = own.get::<MemberRecord>(&member_key(id));
        let row = row.filter(|row| !row.value.removed && row.value.storage_id == storage_id);
        Self {
            id,
            storage_id: storage_id.to_owned(),
            has_state: own.revision() > 0,
            recorded_at: row.map_or(0, |row| row.mod_revision),
        }
    }

    /// Compares the caller with the receiver's state.
    #[must_use]
    pub fn standing(&self, receiver: &View) -> Standing {
        if self.recorded_at > receiver.revision() {
            return Standing::Newer;
        }
        match receiver.get::<MemberRecord>(&member_key(self.id)).map(|row| row.value) {
            Some(record) if record.removed => Standing::Removed,
            Some(record)
                if !record.storage_id.is_empty() && record.storage_id != self.storage_id =>
            {
                Standing::OtherStorage
            }
            None if !self.has_state => Standing::Unknown,
            _ => Standing::Member,
        }
    }
}
