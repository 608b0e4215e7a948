//! Transactions, the unit of replication: a list of guards and a list of writes.

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;

use super::{Record, Versioned};

/// A condition on the state that the writes of a transaction are applied to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guard {
    /// There is no such row.
    Absent {
        /// The table's number.
        table: u8,
        /// The row's key.
        key: String,
    },
    /// There is such a row.
    Present {
        /// The table's number.
        table: u8,
        /// The row's key.
        key: String,
    },
    /// The row was last written at this revision.
    Revision {
        /// The table's number.
        table: u8,
        /// The row's key.
        key: String,
        /// The revision it must still have.
        mod_revision: u64,
    },
    /// The transaction is applied in this Raft term: a decision of one leader is void under the
    /// next.
    TermIs(u64),
}

/// One change of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Creates or replaces the row.
    Put {
        /// The table's number.
        table: u8,
        /// The row's key.
        key: String,
        /// The encoded record.
        value: Bytes,
    },
    /// Removes the row if it exists.
    Delete {
        /// The table's number.
        table: u8,
        /// The row's key.
        key: String,
    },
}

/// A transaction: when all guards hold, all writes are made, under one revision.
///
/// Writes are applied in order, so the last write to a row wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Txn {
    guards: Vec<Guard>,
    writes: Vec<Write>,
}

impl Txn {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Only if there is no row `key`.
    pub fn absent<T: Record>(self, key: impl Into<String>) -> Self {
        self.guard(Guard::Absent { table: T::TABLE.number(), key: key.into() })
    }

    /// Only if there is a row `key`.
    pub fn present<T: Record>(self, key: impl Into<String>) -> Self {
        self.guard(Guard::Present { table: T::TABLE.number(), key: key.into() })
    }

    /// Only if the row has not been written since it was read.
    pub fn unchanged<T: Record>(self, row: &Versioned<T>) -> Self {
        self.guard(Guard::Revision {
            table: T::TABLE.number(),
            key: row.value.key(),
            mod_revision: row.mod_revision,
        })
    }

    /// Only if it is applied in this Raft term.
    pub fn term_is(self, term: u64) -> Self {
        self.guard(Guard::TermIs(term))
    }

    /// Creates or replaces the record's row.
    pub fn put<T: Record>(self, record: &T) -> Self {
        self.write(Write::Put {
            table: T::TABLE.number(),
            key: record.key(),
            value: record.encode_to_vec().into(),
        })
    }

    /// Removes a row.
    pub fn delete<T: Record>(self, key: impl Into<String>) -> Self {
        self.write(Write::Delete { table: T::TABLE.number(), key: key.into() })
    }

    /// The records of type `T` that this transaction writes.
    pub fn records<T: Record>(&self) -> impl Iterator<Item = T> {
        self.writes.iter().filter_map(|write| match write {
            Write::Put { table, value, .. } if *table == T::TABLE.number() => {
                T::decode(value.clone()).ok()
            }
            _ => None,
        })
    }

    /// Modifies the records of type `T` that this transaction writes. Their keys must not change.
    pub fn amend<T: Record>(mut self, mut change: impl FnMut(&mut T)) -> Self {
        for write in &mut self.writes {
            if let Write::Put { table, value, .. } = write
                && *table == T::TABLE.number()
                && let Ok(mut record) = T::decode(value.clone())
            {
                change(&mut record);
                *value = record.encode_to_vec().into();
            }
        }
        self
    }

    /// Withdraws the writes of one row.
    pub fn without<T: Record>(mut self, withdrawn: &str) -> Self {
        self.writes.retain(|write| {
            let (Write::Put { table, key, .. } | Write::Delete { table, key }) = write;
            *table != T::TABLE.number() || key != withdrawn
        });
        self
    }

    /// Adds any guard.
    pub fn guard(mut self, guard: Guard) -> Self {
        self.guards.push(guard);
        self
    }

    /// Adds any write.
    pub fn write(mut self, write: Write) -> Self {
        self.writes.push(write);
        self
    }

    /// Appends the guards and writes of another transaction.
    pub fn and(mut self, other: Txn) -> Self {
        self.guards.extend(other.guards);
        self.writes.extend(other.writes);
        self
    }

    /// The guards, in the order that [`CommitError::Guard`](super::CommitError) counts.
    #[must_use]
    pub fn guards(&self) -> &[Guard] {
        &self.guards
    }

    /// The writes.
    #[must_use]
    pub fn writes(&self) -> &[Write] {
        &self.writes
    }

    /// The guards and the writes.
    #[must_use]
    pub fn into_parts(self) -> (Vec<Guard>, Vec<Write>) {
        (self.guards, self.writes)
    }

    /// True when there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// A cheap upper bound on the size of [`Txn::encode`], for filling a transaction up to a limit.
    #[must_use]
    pub fn bytes(&self) -> usize {
        // Protobuf tags, lengths and integer fields.
        const OVERHEAD: usize = 48;
        let guards = self.guards.iter().map(|guard| match guard {
            Guard::Absent { key, .. }
            | Guard::Present { key, .. }
            | Guard::Revision { key, .. } => key.len() + OVERHEAD,
            Guard::TermIs(_) => OVERHEAD,
        });
        let writes = self.writes.iter().map(|write| match write {
            Write::Put { key, value, .. } => key.len() + value.len() + OVERHEAD,
            Write::Delete { key, .. } => key.len() + OVERHEAD,
        });
        guards.sum::<usize>() + writes.sum::<usize>()
    }

    /// The bytes that go into the log.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let guards = self.guards.iter().map(encode_guard).collect();
        let writes = self.writes.iter().map(encode_write).collect();
        pb::Command { guards, writes }.encode_to_vec()
    }

    /// Decodes the output of [`Txn::encode`].
    ///
    /// # Errors
    /// The bytes are not a valid command, or contain an unknown kind of guard or write.
    pub fn decode(bytes: Bytes) -> Result<Self, MalformedCommand> {
        let command = pb::Command::decode(bytes)?;
        let guards = command.guards.into_iter().map(decode_guard).collect::<Result<_, _>>()?;
        let writes = command.writes.into_iter().map(decode_write).collect::<Result<_, _>>()?;
        Ok(Self { guards, writes })
    }
}

/// A log entry that this version cannot decode. Skipping it would make this member diverge, so the
/// error is fatal.
#[derive(Debug, thiserror::Error)]
pub enum MalformedCommand {
    /// Protobuf decoding failed.
    #[error("the entry is not a valid command")]
    Encoding(#[from] prost::DecodeError),
    /// Written by a newer version.
    #[error("the entry contains a {0} that this version does not support")]
    Unknown(&'static str),
}

fn encode_guard(guard: &Guard) -> pb::Guard {
    use pb::guard::Condition;
    let on = |table: u8, key: &str, condition| pb::Guard {
        table: table.into(),
        key: key.to_owned(),
        condition: Some(condition),
    };
    match guard {
        Guard::Absent { table, key } => on(*table, key, Condition::Absent(true)),
        Guard::Present { table, key } => on(*table, key, Condition::Present(true)),
        Guard::Revision { table, key, mod_revision } => {
            on(*table, key, Condition::ModRevision(*mod_revision))
        }
        Guard::TermIs(term) => on(0, "", Condition::Term(*term)),
    }
}

fn decode_guard(guard: pb::Guard) -> Result<Guard, MalformedCommand> {
    use pb::guard::Condition;
    let (table, key) = (table_number(guard.table)?, guard.key);
    Ok(match guard.condition {
        Some(Condition::Absent(_)) => Guard::Absent { table, key },
        Some(Condition::Present(_)) => Guard::Present { table, key },
        Some(Condition::ModRevision(mod_revision)) => Guard::Revision { table, key, mod_revision },
        Some(Condition::Term(term)) => Guard::TermIs(term),
        None => return Err(MalformedCommand::Unknown("guard")),
    })
}

fn encode_write(write: &Write) -> pb::Write {
    use pb::write::Action;
    let (table, key, action) = match write {
        Write::Put { table, key, value } => (*table, key, Action::Put(value.clone())),
        Write::Delete { table, key } => (*table, key, Action::Delete(true)),
    };
    pb::Write { table: table.into(), key: key.clone(), action: Some(action) }
}

fn decode_write(write: pb::Write) -> Result<Write, MalformedCommand> {
    use pb::write::Action;
    let (table, key) = (table_number(write.table)?, write.key);
    Ok(match write.action {
        Some(Action::Put(value)) => Write::Put { table, key, value },
        Some(Action::Delete(_)) => Write::Delete { table, key },
        None => return Err(MalformedCommand::Unknown("write")),
    })
}

fn table_number(number: u32) -> Result<u8, MalformedCommand> {
    u8::try_from(number).map_err(|_| MalformedCommand::Unknown("table"))
}
