//! Compression and authenticated encryption of the parts of an object.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

/// The bytes that sealing adds.
pub(crate) const TAG_BYTES: usize = 16;
const ZSTD_LEVEL: i32 = 1;

/// The key of one object. It depends on the object's name, so a renamed object does not open.
pub(crate) struct ObjectKey(LessSafeKey);

impl ObjectKey {
    /// `name` or `salt` must be random, so that no key encrypts two objects.
    pub(crate) fn derive(secret: &[u8; 32], name: &str, salt: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("drover backup 1 object key");
        let key = hasher.update(secret).update(name.as_bytes()).update(salt).finalize();
        let key = UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("the key has 32 bytes");
        Self(LessSafeKey::new(key))
    }

    /// Encrypts a part in place. Each part of an object needs its own `position`.
    pub(crate) fn seal(&self, position: u64, part: &mut Vec<u8>) {
        self.0
            .seal_in_place_append_tag(nonce(position), Aad::empty(), part)
            .expect("parts are far below the cipher's limit of 64 GiB");
    }

    /// Decrypts a part in place. Returns `None` if it is not authentic.
    pub(crate) fn open<'a>(&self, position: u64, part: &'a mut [u8]) -> Option<&'a [u8]> {
        self.0.open_in_place(nonce(position), Aad::empty(), part).ok().map(|plain| &*plain)
    }
}

fn nonce(position: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&position.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Returns one zstd frame, with capacity for the tag.
pub(crate) fn compress(data: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(zstd::zstd_safe::compress_bound(data.len()) + TAG_BYTES);
    zstd::bulk::Compressor::new(ZSTD_LEVEL)
        .and_then(|mut compressor| compressor.compress_to_buffer(data, &mut frame))
        .expect("the buffer holds the worst case");
    frame.shrink_to(frame.len() + TAG_BYTES);
    frame
}

/// Returns `None` unless the frame holds exactly `length` bytes.
pub(crate) fn decompress(frame: &[u8], length: usize) -> Option<Vec<u8>> {
    zstd::bulk::decompress(frame, length).ok().filter(|data| data.len() == length)
}
