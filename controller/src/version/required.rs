//! Finds the cluster version that a transaction requires, by scanning its encoded rows with the
//! rules that `build/version_rules.rs` generates.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::ClusterVersion;
use crate::store::{ROW_TYPES, Txn, Write};

/// A message or enum that is, or contains, something gated.
struct Type {
    is_enum: bool,
    rules: &'static [Rule],
}

/// The number of a field or enum value, the version that it requires, and its type.
struct Rule(u64, u32, Option<&'static Type>);

include!(concat!(env!("OUT_DIR"), "/version_rules.rs"));

/// The lowest cluster version that has all fields and enum values that the transaction stores.
pub(crate) fn required(txn: &Txn) -> ClusterVersion {
    let versions = txn.writes().iter().filter_map(|write| {
        let Write::Put { table, value, .. } = write else { return None };
        let (_, name) = ROW_TYPES.iter().find(|(known, _)| known.number() == *table)?;
        // This process has encoded the row, so the scan does not fail.
        Some(type_named(name)?.scan(value).unwrap_or_else(|| ClusterVersion::LATEST.number()))
    });
    versions.max().unwrap_or(0).into()
}

impl Type {
    fn rule(&self, number: u64) -> &Rule {
        self.rules.iter().find(|rule| rule.0 == number).unwrap_or(&Rule(0, 0, None))
    }

    /// The version that an encoded message, or a sequence of enum values, requires.
    fn scan(&self, mut bytes: &[u8]) -> Option<u32> {
        let mut version = 0;
        while !bytes.is_empty() {
            version = version.max(match self.is_enum {
                true => self.rule(decode_varint(&mut bytes).ok()?).1,
                false => self.scan_field(&mut bytes)?,
            });
        }
        Some(version)
    }

    fn scan_field(&self, bytes: &mut &[u8]) -> Option<u32> {
        let (number, wire_type) = decode_key(bytes).ok()?;
        let start = *bytes;
        skip_field(wire_type, number, bytes, DecodeContext::default()).ok()?;
        let Rule(_, version, inner) = *self.rule(number.into());
        let Some(inner) = inner else { return Some(version) };
        let mut content = &start[..start.len() - bytes.len()];
        if wire_type == WireType::LengthDelimited {
            decode_varint(&mut content).ok()?;
        }
        Some(version.max(inner.scan(content)?))
    }
}
