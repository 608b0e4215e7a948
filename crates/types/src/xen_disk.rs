//! Disk device names in Xen guests (see Xen's `vbd-interface(7)`).

use std::fmt;

use crate::Rejection;

/// `xvda` to `xvdo` can be chosen: `xvdp` is the seed.
const LETTERS_CHOSEN: u8 = 15;
/// Up to `xvdp` a device's number has four bits for the partition.
const PARTITIONS_MAX: u8 = 15;

/// A whole disk (`xvda`), or a volume presented as one partition (`xvda2`), as xen-tools creates
/// them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct XenDisk {
    letter: u8,
    partition: u8,
}

impl XenDisk {
    /// Parses a user-supplied device name.
    ///
    /// # Errors
    /// The name is malformed or out of range.
    pub fn parse(text: &str) -> Result<Self, Rejection> {
        let read = || {
            let letter = text.strip_prefix("xvd")?.bytes().next()?.checked_sub(b'a')?;
            let partition = text.get(4..)?.parse().unwrap_or(0);
            (letter < LETTERS_CHOSEN && partition <= PARTITIONS_MAX)
                .then_some(Self { letter, partition })
        };
        let accepted = "xvda to xvdo, or one of their partitions 1 to 15, such as xvda2";
        read().filter(|name| name.to_string() == text).ok_or_else(|| Rejection::new(text, accepted))
    }

    /// The whole disk with this index, which must be below 26. Index 0 is `xvda`.
    #[must_use]
    pub fn at(place: u8) -> Self {
        Self { letter: place, partition: 0 }
    }

    /// The first whole disk that does not overlap `taken`.
    #[must_use]
    pub fn first_free(taken: &[Self]) -> Option<Self> {
        (0..LETTERS_CHOSEN).map(Self::at).find(|name| name.check_beside(taken).is_ok())
    }

    /// Checks that this device does not overlap the others.
    ///
    /// # Errors
    /// One of them has the same name, or one of the two is a partition of the other.
    pub fn check_beside(self, others: &[Self]) -> Result<(), Rejection> {
        let overlaps = |other: &&Self| {
            self.letter == other.letter
                && (self.partition == other.partition
                    || self.partition == 0
                    || other.partition == 0)
        };
        match others.iter().find(overlaps) {
            Some(other) => Err(Rejection::new(
                self,
                format!("a name that does not overlap {other}, which another disk uses"),
            )),
            None => Ok(()),
        }
    }

    /// Its letter as a number: 0 for `xvda` and `xvda2`.
    #[must_use]
    pub fn letter(self) -> u8 {
        self.letter
    }

    /// The partition's number; `None` for a whole disk.
    #[must_use]
    pub fn partition(self) -> Option<u8> {
        Some(self.partition).filter(|number| *number > 0)
    }
}

impl fmt::Display for XenDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "xvd{}", char::from(b'a' + self.letter))?;
        self.partition().map_or(Ok(()), |number| write!(f, "{number}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_in_one_spelling_and_do_not_overlap() {
        for bad in [
            "", "xvd", "xvdp", "xvda0", "xvda01", "xvda+1", "xvda16", "xvdaa", "xvdä", "sda",
            "XVDA",
        ] {
            assert!(XenDisk::parse(bad).is_err(), "{bad}");
        }
        let [whole, swap, root, data] =
            ["xvda", "xvda1", "xvda15", "xvdc"].map(|name| XenDisk::parse(name).unwrap());
        assert_eq!(
            (root.letter(), root.partition(), data.letter(), data.partition()),
            (0, Some(15), 2, None)
        );
        swap.check_beside(&[root, data]).unwrap();
        for (one, other) in [(whole, swap), (swap, whole), (root, root)] {
            one.check_beside(&[data, other]).unwrap_err();
        }
        assert_eq!(XenDisk::first_free(&[root, data]).unwrap().to_string(), "xvdb");
    }
}
