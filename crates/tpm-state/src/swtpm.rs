//! Converts the state that `swtpm` stores into the state that it exports and accepts.
//!
//! Both are a header and tagged records, in big endian (`swtpm_nvstore.c` and `tlv.h` in its source).
//! The exported state wraps the stored records in one more record. A state directory has a file
//! for each part of the state. A single file or device, as Proxmox VE uses, begins with a table of the
//! same parts, in little endian (`swtpm_nvstore_linear.h`).

use crate::STATE_BYTES_MAX;

/// The file with a TPM 2.0's permanent state in a state directory.
pub const PERMANENT_FILE: &str = "tpm2-00.permall";

const TABLE_MAGIC: u64 = u64::from_be_bytes(*b"swtpmlin");
/// The table's first entry has the offset and the length of the permanent state.
const FIRST_ENTRY: usize = 12;
const VERSION: u8 = 2;
/// The version, the oldest version that can read it, the header's length, flags and the total length.
const HEADER_BYTES: usize = 10;
const FLAG_EXPORTED: u16 = 4;
/// A tag and a length.
const RECORD_HEADER_BYTES: usize = 6;
const TAG_PLAIN: u16 = 1;
const TAG_ENCRYPTED: u16 = 2;
const TAG_EXPORTED: u16 = 4;
/// In the state of a TPM 2.0, it follows a version of two bytes (`NVMarshal.c` in `libtpms`).
const TPM_2_MAGIC: [u8; 4] = 0xab36_4723_u32.to_be_bytes();

/// The reason why a stored state cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It has another format, or is incomplete.
    #[error("is not a complete state of swtpm")]
    Invalid,
    /// The host has a key for it.
    #[error("is encrypted")]
    Encrypted,
    /// It belongs to a TPM 1.2.
    #[error("is not the state of a TPM 2.0")]
    Version,
}

/// Converts the content of a [`PERMANENT_FILE`], or of a file with the whole state.
///
/// # Errors
/// It is not the unencrypted state of a TPM 2.0.
pub fn export(stored: &[u8]) -> Result<Vec<u8>, Error> {
    let (tag, records) = permanent_part(stored).and_then(records).ok_or(Error::Invalid)?;
    match tag {
        TAG_PLAIN => {}
        TAG_ENCRYPTED => return Err(Error::Encrypted),
        _ => return Err(Error::Invalid),
    }
    if field(records, RECORD_HEADER_BYTES + 2) != Some(TPM_2_MAGIC) {
        return Err(Error::Version);
    }
    let total = HEADER_BYTES + RECORD_HEADER_BYTES + records.len();
    if total > STATE_BYTES_MAX {
        return Err(Error::Invalid);
    }
    let mut state = vec![VERSION, 1];
    state.extend([HEADER_BYTES as u16, FLAG_EXPORTED].into_iter().flat_map(u16::to_be_bytes));
    state.extend((total as u32).to_be_bytes());
    state.extend(TAG_EXPORTED.to_be_bytes());
    state.extend((records.len() as u32).to_be_bytes());
    state.extend(records);
    Ok(state)
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn permanent_part(stored: &[u8]) -> Option<&[u8]> {
    if field(stored, 0) != Some(TABLE_MAGIC.to_le_bytes()) {
        return Some(stored);
    }
    let number = |offset| Some(u32::from_le_bytes(field(stored, offset)?) as usize);
    stored.get(number(FIRST_ENTRY)?..)?.get(..number(FIRST_ENTRY + 4)?)
}

/// The tag of a part's first record, and all its records.
fn records(part: &[u8]) -> Option<(u16, &[u8])> {
    let header_bytes = usize::from(u16::from_be_bytes(field(part, 2)?));
    let records = part.get(header_bytes..u32::from_be_bytes(field(part, 6)?) as usize)?;
    let first_bytes = RECORD_HEADER_BYTES + u32::from_be_bytes(field(records, 2)?) as usize;
    let tag = u16::from_be_bytes(field(records, 0)?);
    (part[0] == VERSION && first_bytes <= records.len()).then_some((tag, records))
}

/// The tests of the VMM's TPM convert the files of the real `swtpm`.
#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &[u8] = b"\x02\x01\0\x0a\0\0\0\0\0\x17\0\x01\0\0\0\x07\0\x03\xab\x36\x47\x23s";

    fn with_table() -> Vec<u8> {
        [b"nilmptws\x01\0\x14\0\x14\0\0\0\x17\0\0\0", STORED].concat()
    }

    #[test]
    fn unusable_states_are_named() {
        assert_eq!(export(&with_table()).unwrap(), export(STORED).unwrap());
        for (offset, byte, error) in [
            (0, 3, Error::Invalid),
            (11, 2, Error::Encrypted),
            (15, 8, Error::Invalid),
            (18, 0, Error::Version),
        ] {
            let mut stored = STORED.to_vec();
            stored[offset] = byte;
            assert_eq!(export(&stored), Err(error));
        }
        for whole in [STORED, &with_table()] {
            (0..whole.len()).for_each(|end| assert_eq!(export(&whole[..end]), Err(Error::Invalid)));
        }
    }

    #[test]
    fn fuzz_imported_tpm_state() {
        drover_fuzz::run("imported_tpm_state", [STORED.to_vec(), with_table()], |input| {
            assert!(export(input).map_or(0, |state| state.len()) <= STATE_BYTES_MAX);
        });
    }
}
