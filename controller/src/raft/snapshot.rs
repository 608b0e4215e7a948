//! The Raft snapshot format: all rows in any order, with a digest that the receiver verifies.
//!
//! Snapshots are streamed in pieces, so only memory limits their size. The concatenated pieces form
//! one `SnapshotContent` message, which older versions read and write in one piece. Cluster backups
//! use the same format.

use bytes::Bytes;
use drover_proto::raft::v1 as pb;
use prost::Message as _;

use crate::store::{Row, RowKey, State, StateLoader};

const FORMAT: u32 = 1;
/// The target size of a piece.
const PIECE_BYTES: usize = 256 << 10;
/// The largest field that the reader buffers. Transactions are far smaller.
const FIELD_BYTES_MAX: usize = 64 << 20;

/// Writes a snapshot's data.
pub struct SnapshotPieces {
    state: State,
    header: Option<pb::SnapshotContent>,
    /// The last row that was written.
    last: Option<RowKey>,
}

impl SnapshotPieces {
    /// Starts a snapshot of `state`, without copying it.
    #[must_use]
    pub fn new(cluster_id: &str, state: State) -> Self {
        let header = pb::SnapshotContent {
            format: FORMAT,
            cluster_id: cluster_id.to_owned(),
            revision: state.revision(),
            content_hash: state.content_hash(),
            rows: Vec::new(),
        };
        Self { state, header: Some(header), last: None }
    }

    /// The total length of the remaining pieces. Scans every row.
    #[must_use]
    pub fn bytes_left(&self) -> u64 {
        let mut bytes = self.header.as_ref().map_or(0, |header| header.encoded_len() as u64);
        let mut last = self.last.clone();
        while let Some((piece, next)) = self.rows_after(last.as_ref()) {
            bytes += piece.encoded_len() as u64;
            last = Some(next);
        }
        bytes
    }

    fn rows_after(&self, last: Option<&RowKey>) -> Option<(pb::SnapshotContent, RowKey)> {
        let (mut rows, mut bytes, mut end) = (Vec::new(), 0, None);
        for (key, row) in self.state.rows_after(last) {
            bytes += key.1.len() + row.value.len();
            rows.push(row.into_snapshot(key.0, key.1.to_string()));
            end = Some(key);
            if bytes >= PIECE_BYTES {
                break;
            }
        }
        Some((pb::SnapshotContent { rows, ..pb::SnapshotContent::default() }, end?))
    }
}

impl Iterator for SnapshotPieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if let Some(header) = self.header.take() {
            return Some(header.encode_to_vec().into());
        }
        let (piece, last) = self.rows_after(self.last.as_ref())?;
        self.last = Some(last);
        Some(piece.encode_to_vec().into())
    }
}

/// Why a snapshot was refused.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// Protobuf decoding failed.
    #[error("the snapshot is damaged")]
    Encoding(#[from] prost::DecodeError),
    /// The snapshot is truncated, or a field is too long.
    #[error("the snapshot is truncated or damaged")]
    Cut,
    /// Written by another version.
    #[error("the snapshot has format {0}, but this version supports format {FORMAT}")]
    Format(u32),
    /// The rows do not match the checksum.
    #[error("checksum mismatch: the snapshot is truncated or damaged")]
    Digest,
}

/// Decodes a snapshot incrementally from chunks of any size.
#[derive(Default)]
pub struct SnapshotReader {
    content: pb::SnapshotContent,
    loader: StateLoader,
    /// The buffered start of an incomplete field.
    rest: Vec<u8>,
}

impl SnapshotReader {
    /// Decodes the next chunk.
    ///
    /// # Errors
    /// The data is not a valid snapshot.
    pub fn add(&mut self, data: &[u8]) -> Result<(), SnapshotError> {
        self.rest.extend_from_slice(data);
        let mut read = 0;
        while let Some(length) = field_length(&self.rest[read..])? {
            self.content.merge(&self.rest[read..read + length])?;
            read += length;
            for row in self.content.rows.drain(..) {
                let table = u8::try_from(row.table).map_err(|_| SnapshotError::Cut)?;
                let (key, row) = Row::from_snapshot(row);
                self.loader.add((table, key.into()), row);
            }
        }
        self.rest.drain(..read);
        self.loader.pack();
        Ok(())
    }

    /// Returns the cluster id and the state.
    ///
    /// # Errors
    /// The snapshot is truncated, corrupt or in an unsupported format.
    pub fn finish(self) -> Result<(String, State), SnapshotError> {
        let pb::SnapshotContent { format, cluster_id, revision, content_hash, .. } = self.content;
        if !self.rest.is_empty() {
            return Err(SnapshotError::Cut);
        }
        if format != FORMAT {
            return Err(SnapshotError::Format(format));
        }
        let state = self.loader.finish(revision);
        if state.content_hash() != content_hash {
            return Err(SnapshotError::Digest);
        }
        Ok((cluster_id, state))
    }
}

/// The length of the protobuf field at the start of `bytes`; `None` if it is incomplete.
fn field_length(bytes: &[u8]) -> Result<Option<usize>, SnapshotError> {
    let Some((tag, start)) = varint(bytes)? else { return Ok(None) };
    let length = match tag & 7 {
        0 => varint(&bytes[start..])?.map(|(_, length)| start + length),
        1 => Some(start + 8),
        2 => match varint(&bytes[start..])? {
            Some((length, prefix)) if length <= FIELD_BYTES_MAX as u64 => {
                Some(start + prefix + usize::try_from(length).unwrap_or(FIELD_BYTES_MAX))
            }
            Some(_) => return Err(SnapshotError::Cut),
            None => None,
        },
        5 => Some(start + 4),
        _ => return Err(SnapshotError::Cut),
    };
    Ok(length.filter(|length| *length <= bytes.len()))
}

/// Decodes a varint and returns its value and length; `None` if it is incomplete.
fn varint(bytes: &[u8]) -> Result<Option<(u64, usize)>, SnapshotError> {
    let mut value = 0;
    for (index, byte) in bytes.iter().take(10).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Ok(Some((value, index + 1)));
        }
    }
    if bytes.len() >= 10 { Err(SnapshotError::Cut) } else { Ok(None) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Txn, Write};

    fn state(rows: usize, value: usize) -> State {
        let mut state = State::default();
        for n in 0..rows {
            let value = vec![u8::try_from(n % 251).unwrap(); value].into();
            // Backups, which are packed, and a table on either side of them.
            let write = Write::Put { table: [3, 34, 35][n % 3], key: format!("row-{n}"), value };
            state.apply(1, &Txn::new().write(write), |_, _| {});
        }
        state
    }

    /// Any chunking works, including the single piece that older versions use.
    #[test]
    fn snapshot_round_trips() {
        for (rows, value) in [(0, 0), (1, 0), (5, 300_000), (3_000, 200)] {
            let state = state(rows, value);
            let pieces = SnapshotPieces::new("lab", state.clone());
            let expected = pieces.bytes_left();
            let all: Vec<u8> = pieces.flat_map(|piece| piece.to_vec()).collect();
            assert_eq!(all.len() as u64, expected);
            let whole = pb::SnapshotContent::decode(all.as_slice()).unwrap();
            assert_eq!((whole.rows.len(), whole.cluster_id.as_str()), (rows, "lab"));
            for cut in [7, 4_096, usize::MAX] {
                let mut reader = SnapshotReader::default();
                for piece in all.chunks(cut.min(all.len())) {
                    reader.add(piece).unwrap();
                }
                let (cluster, read) = reader.finish().unwrap();
                assert_eq!(cluster, "lab");
                assert_eq!(read.revision(), state.revision());
                assert_eq!(read.content_hash(), state.content_hash());
            }
        }
    }

    #[test]
    fn an_incomplete_snapshot_is_rejected() {
        let mut pieces = SnapshotPieces::new("lab", state(50, 100));
        let header = pieces.next().unwrap();
        let all: Vec<u8> = header.iter().copied().chain(pieces.flat_map(|p| p.to_vec())).collect();
        let read = |bytes: &[u8]| {
            let mut reader = SnapshotReader::default();
            reader.add(bytes).and_then(|()| reader.finish().map(drop))
        };
        assert!(read(&all).is_ok());
        // A partial header parses as an empty state, which is why senders also transmit the length.
        for length in header.len()..all.len() {
            assert!(read(&all[..length]).is_err(), "{length} of {} bytes", all.len());
        }
        for at in (0..all.len()).step_by(13) {
            let mut damaged = all.clone();
            damaged[at] ^= 0x10;
            // A corrupt table number may parse, but then the digest does not match.
            assert!(read(&damaged).is_err(), "byte {at}");
        }
    }
}
