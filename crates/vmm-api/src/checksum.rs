//! The ones' complement arithmetic of the Internet checksum (RFC 1071).

/// The sum of the big-endian words. A checksum is its complement.
pub fn sum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
    bytes.chunks(2).map(word).fold(0, add)
}

/// Adds two sums. Adding the complement of a sum subtracts it.
pub fn add(left: u16, right: u16) -> u16 {
    let (sum, carry) = left.overflowing_add(right);
    sum + u16::from(carry)
}
