//! Ids of volumes, snapshots and images. The caller chooses the first two; an image's id is
//! computed from its content (see [`crate::image`]).

use std::fmt;
use std::str::FromStr;

use drover_types::Sha256Sum;
use uuid::Uuid;

use crate::PoolError;

const BASE_SUFFIX: &str = ".base";

/// Accepts only the canonical form, because ids are used in file and LV names.
fn parse_uuid(field: &'static str, text: &str) -> Result<Uuid, PoolError> {
    match Uuid::try_parse(text) {
        Ok(uuid) if uuid.as_hyphenated().to_string() == text => Ok(uuid),
        _ => Err(PoolError::invalid(field, text, "a UUID in lower case, hyphenated")),
    }
}

/// A volume, or its *base*: an outdated or incomplete copy, from which a migration starts.
///
/// Pools store a base like a volume, as `<uuid>.base`. [`FromStr`] rejects that form, so no message
/// can make an agent attach or serve one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct VolumeId {
    uuid: Uuid,
    is_base: bool,
}

impl VolumeId {
    /// The id of this volume's base.
    #[must_use]
    pub fn base(self) -> Self {
        Self { is_base: true, ..self }
    }

    /// The id of the volume to which this base belongs.
    #[must_use]
    pub fn volume(self) -> Self {
        Self { is_base: false, ..self }
    }

    /// Whether it is a base.
    pub fn is_base(self) -> bool {
        self.is_base
    }

    /// Parses the name of a volume or a base in a pool.
    pub(crate) fn from_stored(name: &str) -> Option<Self> {
        match name.strip_suffix(BASE_SUFFIX) {
            Some(volume) => volume.parse().ok().map(Self::base),
            None => name.parse().ok(),
        }
    }
}

impl From<Uuid> for VolumeId {
    fn from(uuid: Uuid) -> Self {
        Self { uuid, is_base: false }
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.uuid.as_hyphenated(), if self.is_base { BASE_SUFFIX } else { "" })
    }
}

impl FromStr for VolumeId {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        parse_uuid("volume", text).map(Self::from)
    }
}

/// A snapshot; unique in its pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SnapshotId(Uuid);

impl From<Uuid> for SnapshotId {
    fn from(uuid: Uuid) -> Self {
        Self(uuid)
    }
}

impl From<SnapshotId> for Uuid {
    fn from(id: SnapshotId) -> Self {
        id.0
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.as_hyphenated().fmt(f)
    }
}

impl FromStr for SnapshotId {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        parse_uuid("snapshot", text).map(Self)
    }
}

/// An image, by the digest of its content.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ImageId(pub [u8; 32]);

impl fmt::Debug for ImageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ImageId({self})")
    }
}

impl fmt::Display for ImageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Sha256Sum::from(self.0).fmt(f)
    }
}

impl FromStr for ImageId {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        // Accept only the canonical form, as for volumes.
        match text.parse::<Sha256Sum>() {
            Ok(digest) if digest.to_string() == text => Ok(Self(*digest.bytes())),
            _ => Err(PoolError::invalid("image", text, "64 hexadecimal digits in lower case")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_ids_are_accepted() {
        let text = "0193f2a5-7e3c-7000-8000-0123456789ab";
        assert_eq!(text.parse::<VolumeId>().unwrap().to_string(), text);
        for bad in ["", "..", "0193F2A5-7e3c-7000-8000-0123456789ab", &text.replace('-', "")] {
            let error = bad.parse::<VolumeId>().unwrap_err().to_string();
            assert!(error.starts_with("volume: "), "{error}");
        }
        let hex = "ab".repeat(32);
        assert_eq!(hex.parse::<ImageId>().unwrap().to_string(), hex);
        assert!(hex.to_uppercase().parse::<ImageId>().is_err());
        assert!(hex[1..].parse::<ImageId>().is_err());
        assert!(format!("+{}", &hex[1..]).parse::<ImageId>().is_err());
    }
}
