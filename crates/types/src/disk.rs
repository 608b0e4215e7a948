//! Limits on the number, size and I/O rate of disks.

use std::ops::RangeInclusive;

use crate::{MIB, Rejection};

/// Maximum number of disks in a domain's spec: its own, 16 volumes and the media of its CD drives.
/// Earlier [machine versions](crate::MachineVersion::disks_max) allow fewer.
pub const DISKS_MAX: usize = 1 + 16 + CD_DRIVES as usize;
/// Maximum number of block devices in a VMM: the domain's disks, the seed and the rescue disk.
pub const BLOCK_DISKS_MAX: usize = DISKS_MAX + 2;
/// Number of CD drives. Their media count as disks.
pub const CD_DRIVES: u8 = 2;
/// Longest serial number of a disk, bytes: VIRTIO_BLK_ID_BYTES.
pub const SERIAL_BYTES_MAX: usize = 20;

/// A disk's size in bytes: a multiple of 1 MiB, up to 16 TiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiskBytes(u64);

impl DiskBytes {
    /// The limit of ext4 with 4 KiB blocks.
    pub const MAX: u64 = 16 << 40;

    /// The size in bytes.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl TryFrom<u64> for DiskBytes {
    type Error = Rejection;

    fn try_from(bytes: u64) -> Result<Self, Rejection> {
        if bytes.is_multiple_of(MIB) && (MIB..=Self::MAX).contains(&bytes) {
            return Ok(Self(bytes));
        }
        Err(Rejection::new(bytes, "a multiple of 1 MiB (1048576), at most 16 TiB"))
    }
}

/// An IOPS limit.
pub type RequestLimit = Throttle<false>;
/// A throughput limit in bytes per second.
pub type ByteLimit = Throttle<true>;

/// A rate limit with a burst size. A rate of 0 is unlimited; a burst of 0 is a tenth of the rate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Throttle<const BYTES: bool> {
    per_second: u64,
    burst: u64,
}

impl<const BYTES: bool> Throttle<BYTES> {
    /// At a lower byte rate, the largest request would take hours and the guest kernel would
    /// consider the disk failed.
    const PER_SECOND: RangeInclusive<u64> =
        if BYTES { 64 << 10..=1 << 40 } else { 1..=100_000_000 };
    const BURST_MAX: u64 = if BYTES { 1 << 50 } else { 1 << 30 };

    /// Checks a limit.
    ///
    /// # Errors
    /// The rate or the burst is out of range, or a burst is given without a rate.
    pub fn new(per_second: u64, burst: u64) -> Result<Self, ThrottleRejection> {
        let range = Self::PER_SECOND;
        if per_second != 0 && !range.contains(&per_second) {
            let accepted = format!("0 (no limit), or {} to {}", range.start(), range.end());
            return Err(ThrottleRejection::PerSecond(Rejection::new(per_second, accepted)));
        }
        if per_second == 0 && burst != 0 {
            let accepted = "0, because no rate limit is set";
            return Err(ThrottleRejection::Burst(Rejection::new(burst, accepted)));
        }
        if burst > Self::BURST_MAX {
            let accepted = format!("0 (a tenth of the rate), or 1 to {}", Self::BURST_MAX);
            return Err(ThrottleRejection::Burst(Rejection::new(burst, accepted)));
        }
        Ok(Self { per_second, burst })
    }

    /// The rate, or 0 for unlimited.
    #[must_use]
    pub const fn per_second(self) -> u64 {
        self.per_second
    }

    /// The burst size.
    #[must_use]
    pub const fn burst(self) -> u64 {
        self.burst
    }
}

/// The invalid part of a rate limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ThrottleRejection {
    /// The rate is invalid.
    PerSecond(Rejection),
    /// The burst size is invalid.
    Burst(Rejection),
}

impl ThrottleRejection {
    /// Converts to an error for the rate's field or the burst's field.
    #[must_use]
    pub fn at(self, per_second: &str, burst: &str) -> crate::FieldError {
        match self {
            Self::PerSecond(rejection) => rejection.at(per_second),
            Self::Burst(rejection) => rejection.at(burst),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_whole_mebibytes() {
        assert_eq!(DiskBytes::try_from(16 << 40).unwrap().get(), 16 << 40);
        for bad in [0, 1, MIB + 512, (16 << 40) + MIB] {
            assert!(DiskBytes::try_from(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn limits_that_no_disk_can_have_are_refused() {
        assert!(RequestLimit::new(500, 1).is_ok() && ByteLimit::new(0, 0).is_ok());
        let at = |rejection: ThrottleRejection| rejection.at("rate", "burst").field;
        assert_eq!(at(ByteLimit::new(1, 0).unwrap_err()), "rate");
        assert_eq!(at(ByteLimit::new(0, 1).unwrap_err()), "burst");
        assert_eq!(at(RequestLimit::new(u64::MAX, 0).unwrap_err()), "rate");
        assert_eq!(at(RequestLimit::new(1, u64::MAX).unwrap_err()), "burst");
    }
}
