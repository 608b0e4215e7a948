//! Bitmaps of 64-bit words, for sets of guest pages and of a volume's blocks.

/// Bits in a word.
pub(crate) const WORD_BITS: u64 = 64;

/// The numbers of the bits that are set in the word with this index.
pub(crate) fn set_bits(index: u64, word: u64) -> impl Iterator<Item = u64> {
    let rests = std::iter::successors(Some(word), |rest| Some(rest & rest.wrapping_sub(1)));
    let rests = rests.take_while(|rest| *rest != 0);
    rests.map(move |rest| index * WORD_BITS + u64::from(rest.trailing_zeros()))
}

/// The words that are not zero, after their index. It skips zeros at the speed of memory.
pub(crate) fn non_zero(words: &[u64]) -> impl Iterator<Item = (u64, u64)> {
    const CHUNK: usize = 64;
    let chunks = (0..).step_by(CHUNK).zip(words.chunks(CHUNK));
    let chunks = chunks.filter(|(_, chunk)| chunk.iter().fold(0, |all, word| all | word) != 0);
    chunks
        .flat_map(|(first, chunk)| (first..).zip(chunk.iter().copied()))
        .filter(|word| word.1 != 0)
}

/// The next run of set bits at or after `bit`, as `(first, end)`.
pub(crate) fn next_run(words: &[u64], bit: u64) -> Option<(u64, u64)> {
    let first = next_bit(words, bit, 0)?;
    let end = next_bit(words, first, u64::MAX).unwrap_or(words.len() as u64 * WORD_BITS);
    Some((first, end))
}

/// The first bit at or after `bit` that is set in `words ^ flip`.
fn next_bit(words: &[u64], bit: u64, flip: u64) -> Option<u64> {
    let mut index = (bit / WORD_BITS) as usize;
    let mut word = (words.get(index)? ^ flip) & (u64::MAX << (bit % WORD_BITS));
    while word == 0 {
        index += 1;
        word = words.get(index)? ^ flip;
    }
    Some(index as u64 * WORD_BITS + u64::from(word.trailing_zeros()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cross_words_and_end_with_the_bitmap() {
        let words = [1 << 3 | 1 << 63, 0b111, 0, u64::MAX];
        let mut runs = Vec::new();
        let mut bit = 0;
        while let Some((first, end)) = next_run(&words, bit) {
            runs.push((first, end));
            bit = end;
        }
        assert_eq!(runs, [(3, 4), (63, 67), (192, 256)]);
        assert_eq!(next_run(&words, 65), Some((65, 67)));
        assert_eq!(next_run(&[], 0), None);
        let bits = non_zero(&words).flat_map(|(index, word)| set_bits(index, word));
        assert!(bits.eq(runs.into_iter().flat_map(|(first, end)| first..end)));
    }
}
