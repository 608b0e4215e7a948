//! Keyed digests by which two nodes find the blocks that they both have.
//!
//! A digest is the block's AES-GCM tag, which CPUs compute several times faster than a cryptographic
//! hash. Two different blocks have the same tag with a probability below 2^-119, provided that
//! their author knows neither the key nor any tag. Each copy therefore has a random key, and
//! guests see neither.

use std::io;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

/// The unit of comparison: the smallest write of most filesystems.
pub const BLOCK_BYTES: usize = 4096;
/// The length of a digest.
pub const DIGEST_BYTES: usize = 16;
/// The digest of a block of zeros.
pub const ZERO_DIGEST: Digest = [0; DIGEST_BYTES];

/// The digest of a block.
pub type Digest = [u8; DIGEST_BYTES];
/// The key of all digests in one copy.
pub type Key = [u8; 32];

static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// A key for a new copy.
///
/// # Errors
/// The system has no source of randomness.
pub fn random_key() -> io::Result<Key> {
    let mut key = Key::default();
    SystemRandom::new().fill(&mut key).map_err(|_| io::Error::other("getrandom failed"))?;
    Ok(key)
}

/// Computes digests with one key.
#[derive(Debug)]
pub struct BlockHasher(LessSafeKey);

impl BlockHasher {
    /// Prepares the key.
    #[must_use]
    pub fn new(key: &Key) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, key);
        Self(LessSafeKey::new(key.unwrap_or_else(|_| unreachable!("the key has 256 bits"))))
    }

    /// The digest of each block of `data`. The last block may be shorter.
    pub fn digests<'a>(&'a self, data: &'a [u8]) -> impl Iterator<Item = Digest> + 'a {
        let mut scratch = [0; BLOCK_BYTES];
        data.chunks(BLOCK_BYTES).map(move |block| {
            let mut digest = ZERO_DIGEST;
            if block != &ZERO_BLOCK[..block.len()] {
                // Encrypting a copy is faster than passing the block as associated data.
                let copy = &mut scratch[..block.len()];
                copy.copy_from_slice(block);
                let nonce = Nonce::assume_unique_for_key([0; 12]);
                let tag = self.0.seal_in_place_separate_tag(nonce, Aad::empty(), copy);
                let tag = tag.unwrap_or_else(|_| unreachable!("a block is below GCM's limit"));
                digest.copy_from_slice(tag.as_ref());
            }
            digest
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn any_changed_byte_or_key_changes_the_digest() {
        let digest =
            |key: u8, block: &[u8]| BlockHasher::new(&[key; 32]).digests(block).next().unwrap();
        let mut seen = BTreeSet::from([ZERO_DIGEST]);
        for at in 0..BLOCK_BYTES {
            let mut block = ZERO_BLOCK;
            block[at] = 1;
            assert_eq!(digest(1, &block), digest(1, &block));
            assert!(seen.insert(digest(1, &block)) && seen.insert(digest(2, &block)), "byte {at}");
        }
        assert_eq!(digest(1, &ZERO_BLOCK), ZERO_DIGEST);
    }
}
