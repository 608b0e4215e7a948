//! Ids of volumes, snapshots and images. The caller chooses the first two; an image's id is
//! computed from its content (see [`crate::image`]).

use std::fmt;
use std::str::FromStr;

use drover_types::Sha256Sum;
use uuid::Uuid;

use crate::PoolError;

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident, $field:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub struct $name(Uuid);

        impl From<Uuid> for $name {
            fn from(uuid: Uuid) -> Self {
                Self(uuid)
            }
        }

        impl From<$name> for Uuid {
            fn from(id: $name) -> Self {
                id.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.as_hyphenated().fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = PoolError;

            /// Accepts only the canonical form, because ids are used in file and LV names.
            fn from_str(text: &str) -> Result<Self, PoolError> {
                match Uuid::try_parse(text) {
                    Ok(uuid) if uuid.as_hyphenated().to_string() == text => Ok(Self(uuid)),
                    _ => Err(PoolError::invalid($field, text, "a UUID in lower case, hyphenated")),
                }
            }
        }
    };
}

uuid_id! {
    /// A volume.
    VolumeId, "volume"
}
uuid_id! {
    /// A snapshot; unique in its pool.
    SnapshotId, "snapshot"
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
