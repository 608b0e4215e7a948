//! The names of Drover's RBD images. They include the size, so that `rbd ls` alone describes the
//! pool. Does no I/O.

use std::fmt;

use uuid::Uuid;

use crate::pool::{ImageId, SnapshotId, VolumeId};

/// The RBD snapshot from which an image or a copied snapshot is cloned.
pub(super) const BASE: &str = "base";
const PREFIX: &str = "drover_";

/// The name of an RBD image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    Volume {
        id: VolumeId,
        bytes: u64,
    },
    Snapshot {
        volume: VolumeId,
        id: SnapshotId,
        bytes: u64,
    },
    Image {
        id: ImageId,
        bytes: u64,
    },
    /// A draft of `node`.
    New {
        token: Uuid,
        node: String,
    },
    /// Being deleted by `node`.
    Gone {
        token: Uuid,
        node: String,
    },
    /// A deleted volume that still has snapshots.
    Parent {
        token: Uuid,
    },
}

impl Name {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.strip_prefix(PREFIX)?.split_once('_')?;
        let (first, rest) = rest.split_once('_').unwrap_or((rest, ""));
        let name = match kind {
            "volume" => Self::Volume { id: first.parse().ok()?, bytes: rest.parse().ok()? },
            "snapshot" => {
                let (id, bytes) = rest.split_once('_')?;
                let (volume, id) = (first.parse().ok()?, id.parse().ok()?);
                Self::Snapshot { volume, id, bytes: bytes.parse().ok()? }
            }
            "image" => Self::Image { id: first.parse().ok()?, bytes: rest.parse().ok()? },
            "new" => Self::New { token: first.parse().ok()?, node: rest.to_owned() },
            "gone" => Self::Gone { token: first.parse().ok()?, node: rest.to_owned() },
            "parent" => Self::Parent { token: first.parse().ok()? },
            _ => return None,
        };
        (name.to_string() == text).then_some(name)
    }

    /// The name of the RBD snapshot that this image owns, if its parent is that snapshot.
    pub(super) fn token(&self) -> Option<Uuid> {
        match self {
            Self::Snapshot { id, .. } => Some((*id).into()),
            Self::New { token, .. } | Self::Gone { token, .. } => Some(*token),
            Self::Volume { .. } | Self::Image { .. } | Self::Parent { .. } => None,
        }
    }

    /// The size of a volume, snapshot or image.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Volume { bytes, .. }
            | Self::Snapshot { bytes, .. }
            | Self::Image { bytes, .. } => *bytes,
            Self::New { .. } | Self::Gone { .. } | Self::Parent { .. } => 0,
        }
    }

    pub(super) fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Volume { id, .. } => Some(*id),
            _ => None,
        }
    }

    /// Whether this is a draft or an unfinished deletion of `this_node`.
    pub(super) fn is_leftover_of(&self, this_node: &str) -> bool {
        matches!(self, Self::New { node, .. } | Self::Gone { node, .. } if node == this_node)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PREFIX)?;
        match self {
            Self::Volume { id, bytes } => write!(f, "volume_{id}_{bytes}"),
            Self::Snapshot { volume, id, bytes } => write!(f, "snapshot_{volume}_{id}_{bytes}"),
            Self::Image { id, bytes } => write!(f, "image_{id}_{bytes}"),
            Self::New { token, node } => write!(f, "new_{token}_{node}"),
            Self::Gone { token, node } => write!(f, "gone_{token}_{node}"),
            Self::Parent { token } => write!(f, "parent_{token}"),
        }
    }
}

/// The images of a namespace.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// Sorted.
    pub(super) names: Vec<Name>,
    pub(super) unrecognized: Vec<String>,
}

impl Listing {
    pub(super) fn new(images: Vec<String>) -> Self {
        let mut listing = Self::default();
        for image in images {
            match Name::parse(&image) {
                Some(name) => listing.names.push(name),
                None => listing.unrecognized.push(image),
            }
        }
        listing.names.sort();
        listing.unrecognized.sort();
        listing
    }

    pub(super) fn volume(&self, id: VolumeId) -> Option<&Name> {
        self.names.iter().find(|name| name.volume() == Some(id))
    }

    pub(super) fn snapshot(&self, of: VolumeId, wanted: SnapshotId) -> Option<&Name> {
        let mut names = self.names.iter();
        names.find(|name| matches!(name, Name::Snapshot { volume, id, .. } if (*volume, *id) == (of, wanted)))
    }

    /// Whether the object is absent, under this name and with any other size.
    pub(super) fn lacks(&self, name: &Name) -> bool {
        !self.names.contains(name) && name.volume().and_then(|id| self.volume(id)).is_none()
    }

    pub(super) fn image(&self, wanted: ImageId) -> Option<&Name> {
        self.names.iter().find(|name| matches!(name, Name::Image { id, .. } if *id == wanted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_others_are_unrecognized() {
        let token = Uuid::from_u128(0xab);
        for name in [
            Name::Volume { id: token.into(), bytes: 4 << 20 },
            Name::Snapshot { volume: Uuid::nil().into(), id: token.into(), bytes: 512 },
            Name::Image { id: ImageId([7; 32]), bytes: 1024 },
            Name::New { token, node: "a_b.c".into() },
            Name::Gone { token, node: "a".into() },
            Name::Parent { token },
        ] {
            assert_eq!(Name::parse(&name.to_string()), Some(name));
        }
        for text in [
            "vm-100-disk-0".to_owned(),
            format!("drover_volume_{token}"),
            format!("drover_volume_{token}_0512"),
            format!("drover_volume_{token}_512_copy"),
            format!("drover_parent_{token}_1"),
            format!("drover_new_{}_a", token.simple()),
        ] {
            assert_eq!(Name::parse(&text), None, "{text}");
        }
    }
}
