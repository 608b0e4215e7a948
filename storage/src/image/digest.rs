//! Computes an image's id while its content is written or read.

use sha2::{Digest, Sha256};

use crate::pool::ImageId;
use crate::sparse::is_zero;

/// The unit of the digest. Part of the definition of ids: it must never change.
pub const CHUNK_BYTES: u64 = 1 << 20;
const HEADER: &str = "drover-image-1";
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Computes an [`ImageId`] from an image's content, in order.
#[derive(Debug)]
pub struct Digester {
    bytes: u64,
    at: u64,
    list: Sha256,
    chunk: Sha256,
    chunk_filled: u64,
    zero_chunk: String,
}

impl Digester {
    /// Creates a digester for an image of this size.
    pub fn new(bytes: u64) -> Self {
        let mut zero_chunk = Sha256::new();
        for _ in 0..CHUNK_BYTES / ZEROS.len() as u64 {
            zero_chunk.update(ZEROS);
        }
        Self {
            bytes,
            at: 0,
            list: Sha256::new_with_prefix(format!("{HEADER} {bytes}\n")),
            chunk: Sha256::new(),
            chunk_filled: 0,
            zero_chunk: line(&zero_chunk),
        }
    }

    /// Adds the next bytes of the content.
    ///
    /// # Panics
    /// If the content exceeds the image's size. The caller must check this.
    pub fn data(&mut self, mut bytes: &[u8]) {
        self.advance(bytes.len() as u64);
        while !bytes.is_empty() {
            let here = (CHUNK_BYTES - self.chunk_filled).min(bytes.len() as u64);
            let (head, rest) = bytes.split_at(here as usize);
            if here == CHUNK_BYTES && is_zero(head) {
                self.list.update(&self.zero_chunk);
            } else {
                self.fill(head);
            }
            bytes = rest;
        }
    }

    /// Adds `bytes` zeros. Whole zero chunks use a precomputed digest.
    ///
    /// # Panics
    /// As [`data`](Self::data).
    pub fn zeros(&mut self, bytes: u64) {
        self.advance(bytes);
        let mut left = bytes;
        while left > 0 {
            if self.chunk_filled == 0 && left >= CHUNK_BYTES {
                self.list.update(&self.zero_chunk);
                left -= CHUNK_BYTES;
                continue;
            }
            let here = (CHUNK_BYTES - self.chunk_filled).min(left).min(ZEROS.len() as u64);
            self.fill(&ZEROS[..here as usize]);
            left -= here;
        }
    }

    /// The image's id. The rest of the content is taken as zeros.
    pub fn finish(mut self) -> ImageId {
        self.zeros(self.bytes - self.at);
        if self.chunk_filled > 0 {
            self.end_chunk();
        }
        ImageId(self.list.finalize().into())
    }

    fn advance(&mut self, bytes: u64) {
        self.at += bytes;
        assert!(self.at <= self.bytes, "more content than the image's {} bytes", self.bytes);
    }

    fn fill(&mut self, bytes: &[u8]) {
        self.chunk.update(bytes);
        self.chunk_filled += bytes.len() as u64;
        assert!(self.chunk_filled <= CHUNK_BYTES);
        if self.chunk_filled == CHUNK_BYTES {
            self.end_chunk();
        }
    }

    fn end_chunk(&mut self) {
        self.list.update(line(&self.chunk));
        self.chunk.reset();
        self.chunk_filled = 0;
    }
}

/// SHA-256 of a chunk. A short final chunk is padded with zeros first.
///
/// # Panics
/// If `bytes` is longer than [`CHUNK_BYTES`].
pub fn chunk_digest(bytes: &[u8]) -> [u8; 32] {
    let missing = CHUNK_BYTES.checked_sub(bytes.len() as u64);
    let mut missing = missing.expect("a chunk has at most 1 MiB") as usize;
    let mut hash = Sha256::new_with_prefix(bytes);
    while missing > 0 {
        let here = missing.min(ZEROS.len());
        hash.update(&ZEROS[..here]);
        missing -= here;
    }
    hash.finalize().into()
}

/// A digest as `sha256sum` prints it, on a line of its own.
fn line(hash: &Sha256) -> String {
    format!("{}\n", ImageId(hash.clone().finalize().into()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;

    fn whole(content: &[u8]) -> ImageId {
        let mut digester = Digester::new(content.len() as u64);
        digester.data(content);
        digester.finish()
    }

    /// Checks the definition in the documentation of [`image`](crate::image) against coreutils.
    #[test]
    fn coreutils_compute_the_same_id() {
        let mut content = vec![0_u8; (3 << 20) + 1536];
        content[5] = 1;
        content[(2 << 20) + 77] = 9;
        content[(3 << 20) + 1000] = 3;
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&content).unwrap();
        let script = "{ echo \"drover-image-1 $(stat -c %s \"$1\")\"; \
                      split -b 1M --filter='sha256sum | cut -c1-64' \"$1\"; } | sha256sum";
        let output =
            Command::new("sh").args(["-c", script, "sh"]).arg(file.path()).output().unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        assert_eq!(said.split(' ').next().unwrap(), whole(&content).to_string());
    }

    #[test]
    fn the_id_depends_on_size_and_offsets() {
        let zeros = whole(&[0; 1024]);
        assert_ne!(zeros, whole(&[0; 1536]));
        assert_ne!(zeros, whole(&[&[0; 512][..], &[1; 512]].concat()));
    }

    /// 2 TiB of zeros; a plain SHA-256 would take hours.
    #[test]
    fn terabytes_of_zeros_are_cheap() {
        let id = |data: &[u8]| {
            let mut digester = Digester::new(2 << 40);
            digester.data(data);
            digester.finish()
        };
        assert_eq!(id(b"begin"), id(b"begin\0"));
        assert_ne!(id(b"begin"), id(b"other"));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// The id is the same however the content is split, and whether zeros are data or holes.
        #[test]
        fn the_id_depends_on_the_content_alone(
            sizes in prop::collection::vec((1_usize..1_200_000, any::<bool>(), any::<bool>()), 1..6),
        ) {
            let length = sizes.iter().map(|(size, ..)| size).sum::<usize>();
            let mut content = Vec::with_capacity(length);
            let mut digester = Digester::new(length as u64);
            for (size, is_data, told) in sizes {
                let start = content.len();
                content.resize(start + size, u8::from(is_data));
                if is_data || told {
                    digester.data(&content[start..]);
                } else {
                    digester.zeros(size as u64);
                }
            }
            prop_assert_eq!(digester.finish(), whole(&content));
        }
    }
}
