//! Ranges of IP addresses.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::subnet::{address, number};
use crate::{AddressPool, InterfaceAddress, Rejection, Subnet};

/// Consecutive addresses of one IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    first: u128,
    last: u128,
}

impl AddressRange {
    /// The range of these [numbers](InterfaceAddress::number), if both ends are addresses of one IP
    /// version.
    #[must_use]
    pub fn from_numbers(numbers: RangeInclusive<u128>) -> Option<Self> {
        let (first, last) = numbers.into_inner();
        let [low, high] = [first, last].map(InterfaceAddress::from_number);
        (low?.is_ipv4() == high?.is_ipv4() && first <= last).then_some(Self { first, last })
    }

    /// The [numbers](InterfaceAddress::number) of its addresses.
    #[must_use]
    pub const fn numbers(self) -> RangeInclusive<u128> {
        self.first..=self.last
    }

    /// Whether it is a range of IPv4 addresses.
    #[must_use]
    pub fn is_ipv4(self) -> bool {
        address(self.first).is_ipv4()
    }

    /// Its first and last address.
    #[must_use]
    pub fn ends(self) -> [std::net::IpAddr; 2] {
        [self.first, self.last].map(address)
    }

    /// The part of the range that is within `numbers`.
    #[must_use]
    pub fn within(self, numbers: &RangeInclusive<u128>) -> Option<Self> {
        let (first, last) = (self.first.max(*numbers.start()), self.last.min(*numbers.end()));
        (first <= last).then_some(Self { first, last })
    }

    /// The zero to two parts of the range that are outside `other`.
    pub fn without(self, other: Self) -> impl Iterator<Item = Self> {
        // No address has the lowest or the highest number.
        [0..=other.first - 1, other.last + 1..=u128::MAX]
            .into_iter()
            .filter_map(move |numbers| self.within(&numbers))
    }

    /// Sorts ranges, and joins those that overlap or are adjacent.
    #[must_use]
    pub fn merged(mut ranges: Vec<Self>) -> Vec<Self> {
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let is_joined = next.first <= kept.last + 1;
            if is_joined {
                kept.last = kept.last.max(next.last);
            }
            is_joined
        });
        ranges
    }

    /// The lowest address for which `in_use` returns `None`. For a used number, `in_use` returns
    /// the end of its run of used numbers, so that each run is skipped in one step.
    pub fn lowest_free(self, in_use: impl Fn(u128) -> Option<u128>) -> Option<InterfaceAddress> {
        let mut candidate = self.first;
        while candidate <= self.last {
            match in_use(candidate) {
                Some(run_end) => candidate = run_end.max(candidate) + 1,
                None => return InterfaceAddress::from_number(candidate),
            }
        }
        None
    }
}

impl From<InterfaceAddress> for AddressRange {
    fn from(address: InterfaceAddress) -> Self {
        Self { first: address.number(), last: address.number() }
    }
}

impl From<&AddressPool> for AddressRange {
    fn from(pool: &AddressPool) -> Self {
        Self { first: number(pool.first()), last: number(pool.last()) }
    }
}

impl FromStr for AddressRange {
    type Err = Rejection;

    /// `192.0.2.10-192.0.2.19`, `192.0.2.64/26` or a single address.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        if text.contains('/') {
            let (first, last) = text.parse::<Subnet>()?.addresses().into_inner();
            return Ok(Self { first, last });
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse::<InterfaceAddress>(), last.parse::<InterfaceAddress>()) {
            (Ok(first), Ok(last)) if first.is_ipv4() == last.is_ipv4() && first <= last => {
                Ok(Self { first: first.number(), last: last.number() })
            }
            _ => Err(Rejection::new(
                text,
                "an address, an ascending range such as 192.0.2.10-192.0.2.19, or a subnet",
            )),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ends() {
            [first, last] if first == last => write!(f, "{first}"),
            [first, last] => write!(f, "{first}-{last}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> AddressRange {
        text.parse().unwrap()
    }

    fn texts(ranges: impl IntoIterator<Item = AddressRange>) -> Vec<String> {
        ranges.into_iter().map(|range| range.to_string()).collect()
    }

    #[test]
    fn ranges_are_parsed_to_one_form() {
        for (text, canonical) in [
            (" 10.0.0.1 - 10.0.0.9", "10.0.0.1-10.0.0.9"),
            ("10.0.0.7-10.0.0.7", "10.0.0.7"),
            ("10.0.0.64/26", "10.0.0.64-10.0.0.127"),
            ("2001:DB8::/126", "2001:db8::-2001:db8::3"),
        ] {
            assert_eq!(range(text).to_string(), canonical);
            assert_eq!(range(canonical), range(text));
        }
        for text in ["", "10.0.0.9-10.0.0.1", "10.0.0.1-9", "10.0.0.1-fd00::1", "10.0.0.1/24"] {
            assert!(text.parse::<AddressRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn ranges_are_joined_and_cut() {
        let all = ["10.0.0.9", "fd00::1", "10.0.0.1-10.0.0.4", "10.0.0.5", "10.0.0.2"].map(range);
        assert_eq!(
            texts(AddressRange::merged(all.into())),
            ["10.0.0.1-10.0.0.5", "10.0.0.9", "fd00::1"]
        );
        let whole = range("10.0.0.1-10.0.0.5");
        assert_eq!(texts(whole.without(range("10.0.0.2"))), ["10.0.0.1", "10.0.0.3-10.0.0.5"]);
        assert_eq!(texts(whole.without(range("fd00::1"))), ["10.0.0.1-10.0.0.5"]);
        assert_eq!(whole.without(range("10.0.0.0/24")).count(), 0);
    }
}
