//! Copies requests that are not aligned for direct I/O through a buffer.

use std::io;

use super::{Buffers, Operation};
use crate::virtio::blk::volume::Volume;

/// Bounds the buffer, whatever the request's size.
const CHUNK_BYTES: u64 = 256 << 10;

/// Whether the volume cannot transfer directly to or from the operation's buffers.
pub(super) fn is_needed(volume: &Volume, operation: &Operation) -> bool {
    let (Operation::Read { offset, buffers } | Operation::Write { offset, buffers, .. }) =
        operation
    else {
        return false;
    };
    let buffers = buffers.left().iter();
    let bits = buffers.fold(0, |bits, buffer| bits | buffer.iov_base.addr() | buffer.iov_len);
    !(bits as u64 | offset).is_multiple_of(volume.alignment())
}

pub(super) fn read(volume: &Volume, mut offset: u64, buffers: &mut Buffers) -> io::Result<()> {
    while !buffers.is_empty() {
        let mut chunk = vec![0; buffers.bytes().min(CHUNK_BYTES) as usize];
        volume.read_at(&mut chunk, offset)?;
        // SAFETY: see `for_each_part`.
        for_each_part(buffers, &mut chunk, |guest, part| unsafe {
            guest.copy_from_nonoverlapping(part.as_ptr(), part.len());
        });
        offset += chunk.len() as u64;
    }
    Ok(())
}

pub(super) fn write(volume: &Volume, mut offset: u64, buffers: &mut Buffers) -> io::Result<()> {
    while !buffers.is_empty() {
        let mut chunk = vec![0; buffers.bytes().min(CHUNK_BYTES) as usize];
        // SAFETY: see `for_each_part`.
        for_each_part(buffers, &mut chunk, |guest, part| unsafe {
            guest.copy_to_nonoverlapping(part.as_mut_ptr(), part.len());
        });
        volume.write_at(&chunk, offset)?;
        offset += chunk.len() as u64;
    }
    Ok(())
}

/// Pairs the parts of `chunk` with the next guest buffers, and advances past them. Each pointer is
/// valid for its part's length, as the caller of `Backend::start` guarantees.
fn for_each_part(buffers: &mut Buffers, mut chunk: &mut [u8], copy: impl Fn(*mut u8, &mut [u8])) {
    while let (Some(&buffer), false) = (buffers.left().first(), chunk.is_empty()) {
        let (part, rest) = chunk.split_at_mut(buffer.iov_len.min(chunk.len()));
        copy(buffer.iov_base.cast(), part);
        buffers.advance(part.len());
        chunk = rest;
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn an_uncached_volume_transfers_any_sectors_with_any_buffers() {
        const BYTES: usize = 1 << 20;
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(BYTES as u64).unwrap();
        let volume = Volume::open(file.path(), false).unwrap().uncached_in_large_blocks();
        let (mut expected, mut random) = (vec![0u8; BYTES], StdRng::seed_from_u64(1));
        for round in 0..100 {
            let length = 512 * random.random_range(1..if round % 10 < 2 { 1200 } else { 20 });
            let start = 512 * random.random_range(0..=(BYTES - length) / 512);
            let mut data: Vec<u8> = (0..length).map(|_| random.random()).collect();
            let parts = data.chunks_mut(random.random_range(length / 8..=length));
            let parts = parts.map(|part| libc::iovec {
                iov_base: part.as_mut_ptr().cast(),
                iov_len: part.len(),
            });
            let (offset, buffers) = (start as u64, Buffers::new(parts.collect()));
            if round % 2 == 0 {
                let mut write = Operation::Write { offset, buffers, durable: false };
                super::super::perform(&volume, &mut write).unwrap();
                expected[start..start + length].copy_from_slice(&data);
            } else {
                super::super::perform(&volume, &mut Operation::Read { offset, buffers }).unwrap();
                assert!(data == expected[start..start + length], "round {round}");
            }
        }
        assert!(std::fs::read(file.path()).unwrap() == expected);
    }
}
