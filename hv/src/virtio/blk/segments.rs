//! Reads, writes and splits the buffers of a request, which a driver may divide anywhere.

use vm_memory::{Bytes, GuestAddress};

use crate::memory::GuestMemory;
use crate::virtio::Segment;

/// The buffers that the device reads, and those that it writes.
pub(crate) fn by_direction(segments: &[Segment]) -> Result<[Vec<Segment>; 2], &'static str> {
    let first = segments.iter().position(|segment| segment.writable).unwrap_or(segments.len());
    let (readable, writable) = segments.split_at(first);
    if writable.iter().any(|segment| !segment.writable) {
        return Err("has a readable buffer after a writable one");
    }
    Ok([readable.to_vec(), writable.to_vec()])
}

pub(crate) fn length(segments: &[Segment]) -> u64 {
    segments.iter().map(|segment| u64::from(segment.len)).sum()
}

/// Reads the first bytes and removes them from the segments; false when there are too few.
pub(crate) fn take_front(
    memory: &GuestMemory,
    segments: &mut Vec<Segment>,
    bytes: &mut [u8],
) -> bool {
    let mut left = bytes;
    while !left.is_empty() {
        let Some(first) = segments.first_mut() else { return false };
        let here = left.len().min(first.len as usize);
        let (now, later) = left.split_at_mut(here);
        if memory.read_slice(now, first.addr).is_err() {
            return false;
        }
        first.addr.0 += here as u64;
        first.len -= here as u32;
        if first.len == 0 {
            segments.remove(0);
        }
        left = later;
    }
    true
}

/// Shortens the segments to at most `bytes`, and returns the rest.
pub(crate) fn split_off(segments: &mut Vec<Segment>, mut bytes: u64) -> Vec<Segment> {
    for index in 0..segments.len() {
        let Segment { addr, len, writable } = segments[index];
        if bytes < u64::from(len) {
            let mut rest = segments.split_off(index);
            if bytes > 0 {
                let (first, addr_after) = (bytes as u32, GuestAddress(addr.0 + bytes));
                segments.push(Segment { addr, len: first, writable });
                rest[0] = Segment { addr: addr_after, len: len - first, writable };
            }
            return rest;
        }
        bytes -= u64::from(len);
    }
    Vec::new()
}

/// Writes as many of the bytes as fit, and returns their number.
pub(crate) fn write(memory: &GuestMemory, segments: &[Segment], bytes: &[u8]) -> u64 {
    let mut left = bytes;
    for segment in segments {
        let (now, later) = left.split_at(left.len().min(segment.len as usize));
        if now.is_empty() || memory.write_slice(now, segment.addr).is_err() {
            break;
        }
        left = later;
    }
    (bytes.len() - left.len()) as u64
}
