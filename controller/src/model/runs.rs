//! Sets of integers that mostly consist of long ranges.

use std::ops::RangeInclusive;

use rpds::RedBlackTreeMapSync;

/// A set of integers stored as contiguous ranges, mapping each start to its inclusive end. Cheap to
/// clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Runs(RedBlackTreeMapSync<u128, u128>);

impl Runs {
    /// The range that contains `number`.
    fn of(&self, number: u128) -> Option<(u128, u128)> {
        let (first, last) = self.0.range(..=number).next_back()?;
        (*last >= number).then_some((*first, *last))
    }

    /// The end of the range that contains `number`.
    pub(super) fn end_of(&self, number: u128) -> Option<u128> {
        self.of(number).map(|(_, last)| last)
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u128>> {
        self.0.iter().map(|(first, last)| *first..=*last)
    }

    /// The number of members in a range that is not empty.
    pub(super) fn count_within(&self, numbers: RangeInclusive<u128>) -> u128 {
        let (start, end) = numbers.into_inner();
        let from = self.of(start).map_or(start, |(first, _)| first);
        let runs = self.0.range(from..=end);
        runs.map(|(first, last)| end.min(*last) - start.max(*first) + 1).sum()
    }

    pub(super) fn insert(&mut self, number: u128) {
        if self.of(number).is_some() {
            return;
        }
        let before = number.checked_sub(1).and_then(|number| self.of(number));
        let behind = number.checked_add(1).and_then(|number| self.of(number));
        if let Some((first, _)) = behind {
            self.0.remove_mut(&first);
        }
        let first = before.map_or(number, |(first, _)| first);
        self.0.insert_mut(first, behind.map_or(number, |(_, last)| last));
    }

    pub(super) fn remove(&mut self, number: u128) {
        let Some((first, last)) = self.of(number) else { return };
        self.0.remove_mut(&first);
        if first < number {
            self.0.insert_mut(first, number - 1);
        }
        if number < last {
            self.0.insert_mut(number + 1, last);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// After random inserts and removals, the ranges match a reference set.
    #[test]
    fn ranges_match_a_reference_set() {
        let (mut runs, mut numbers, mut random) = (Runs::default(), BTreeSet::new(), 1_u32);
        for _ in 0..2_000 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let number = u128::from(random >> 16) % 40;
            if random >> 8 & 1 == 0 {
                runs.insert(number);
                numbers.insert(number);
            } else {
                runs.remove(number);
                numbers.remove(&number);
            }
            for number in 0..42 {
                let end = (number..).take_while(|number| numbers.contains(number)).last();
                assert_eq!(runs.end_of(number), end);
            }
            assert_eq!(runs.count_within(7..=29), numbers.range(7..=29).count() as u128);
            let gaps = numbers.iter().filter(|number| !numbers.contains(&(**number + 1))).count();
            assert_eq!(runs.0.size(), gaps);
        }
        runs.insert(u128::MAX);
        assert_eq!(runs.end_of(u128::MAX), Some(u128::MAX));
    }
}
