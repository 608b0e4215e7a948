//! The bitmap in which `vm-memory` records the VMM's own writes to guest memory.
//!
//! That crate's `AtomicBitmap` can only be read with an atomic write to every word, of which the
//! largest guest has two million. This bitmap has a summary, and visits only words with bits set.

use std::sync::atomic::{AtomicU64, Ordering};

use vm_memory::bitmap::{Bitmap, NewBitmap, RefSlice, WithBitmapSlice};

use super::PAGE_BYTES;
use super::page_set::{IndexedWord, words_between};
use crate::bitmap::{WORD_BITS, set_bits};

/// One bit for each page of a region.
#[derive(Debug, Default)]
pub struct WriteBitmap {
    words: Vec<AtomicU64>,
    /// One bit for each word. It is set after the word, and cleared before it.
    summary: Vec<AtomicU64>,
}

impl WriteBitmap {
    /// Yields and clears the non-zero words, in ascending order.
    pub(super) fn take(&self) -> impl Iterator<Item = IndexedWord> + '_ {
        let used = (0..).zip(&self.summary).filter(|(_, word)| word.load(Ordering::SeqCst) != 0);
        let used = used.flat_map(|(index, word)| set_bits(index, word.swap(0, Ordering::SeqCst)));
        used.map(|index| (index, self.words[index as usize].swap(0, Ordering::SeqCst)))
    }

    /// Clears all bits.
    pub(crate) fn reset(&self) {
        self.take().for_each(drop);
    }
}

impl<'a> WithBitmapSlice<'a> for WriteBitmap {
    type S = RefSlice<'a, Self>;
}

impl Bitmap for WriteBitmap {
    fn mark_dirty(&self, offset: usize, len: usize) {
        let Some(last) = len.checked_sub(1).map(|rest| offset.saturating_add(rest)) else { return };
        for (index, bits) in words_between(offset as u64 / PAGE_BYTES, last as u64 / PAGE_BYTES) {
            let Some(word) = self.words.get(index as usize) else { return };
            if word.fetch_or(bits, Ordering::SeqCst) == 0 {
                let summary = &self.summary[(index / WORD_BITS) as usize];
                summary.fetch_or(1 << (index % WORD_BITS), Ordering::SeqCst);
            }
        }
    }

    fn dirty_at(&self, offset: usize) -> bool {
        let page = offset as u64 / PAGE_BYTES;
        let word = self.words.get((page / WORD_BITS) as usize);
        word.is_some_and(|word| word.load(Ordering::SeqCst) >> (page % WORD_BITS) & 1 == 1)
    }

    fn slice_at(&self, offset: usize) -> RefSlice<'_, Self> {
        RefSlice::new(self, offset)
    }
}

impl NewBitmap for WriteBitmap {
    fn with_len(len: usize) -> Self {
        let words = (len as u64).div_ceil(PAGE_BYTES * WORD_BITS);
        let zeros = |count| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self { words: zeros(words), summary: zeros(words.div_ceil(WORD_BITS)) }
    }
}
