//! SHA-256 digests that identify blocks and whole images.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use sha2::{Digest as _, Sha256};

/// The block size. The backup format and image digests depend on it, so it must never change.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;

/// SHA-256 of a block.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) struct Digest(pub(crate) [u8; 32]);

impl Digest {
    /// Hashes `data`.
    pub(crate) fn of(data: &[u8]) -> Self {
        Self(Sha256::digest(data).into())
    }

    /// Parses 64 lower-case hexadecimal digits.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let is_lower_case = !text.bytes().any(|byte| byte.is_ascii_uppercase());
        hex::FromHex::from_hex(text).ok().filter(|_| is_lower_case).map(Self)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| {
            D::Error::custom(format!("invalid digest \"{text}\": expected 64 hexadecimal digits"))
        })
    }
}

/// Computes the API's image digest from block digests: the SHA-256 of a header with the length,
/// followed by one line per block. An image's last block is not zero-padded.
pub(crate) struct ImageDigester {
    list: Sha256,
}

impl ImageDigester {
    /// Starts the digest of an image of this size.
    pub(crate) fn new(bytes: u64) -> Self {
        Self { list: Sha256::new_with_prefix(format!("drover-image-1 {bytes}\n")) }
    }

    /// Adds the next block's digest.
    pub(crate) fn block(&mut self, digest: &Digest) {
        self.list.update(format!("{digest}\n"));
    }

    /// Returns the digest in hexadecimal.
    pub(crate) fn finish(self) -> String {
        Digest(self.list.finalize().into()).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_written_as_sha256sum_does() {
        let empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(Digest::of(b"").to_string(), empty);
        assert_eq!(Digest::parse(empty), Some(Digest::of(b"")));
        for bad in ["", &empty[1..], &empty.to_uppercase(), &empty.replace('e', "é")] {
            assert_eq!(Digest::parse(bad), None, "{bad}");
        }
    }
}
