//! Pagination. A page token holds the last key of the previous page and the list's filter, so it
//! cannot be used with a different list.

use prost::Message;

use super::errors::invalid;
use crate::workflows::Refusal;

const PAGE_DEFAULT: u32 = 100;
const PAGE_MAX: u32 = 1000;
/// A page ends before this size. gRPC clients accept 4 MiB by default, and the rest is for the
/// response's other fields.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// The tag and length in front of an item.
const FRAMING_BYTES: usize = 6;

/// The page size: 100 by default, at most 1000.
pub(super) fn size(asked: u32) -> usize {
    let size = if asked == 0 { PAGE_DEFAULT } else { asked.min(PAGE_MAX) };
    usize::try_from(size).unwrap_or(usize::MAX)
}

/// The key after which the page starts; empty without a token.
pub(super) fn after(token: &str, filter: &str) -> Result<String, Refusal> {
    if token.is_empty() {
        return Ok(String::new());
    }
    let read = || {
        let text = String::from_utf8(hex::decode(token).ok()?).ok()?;
        let (its_filter, key) = text.rsplit_once('\n')?;
        (its_filter == filter).then(|| key.to_owned())
    };
    read().ok_or_else(|| {
        let expected = "the next_page_token of the same list with the same filter";
        invalid("page_token", token, expected)
    })
}

/// Whether a text contains a non-empty search term, ignoring the case of ASCII letters.
pub(super) fn contains(text: &str, term: &str) -> bool {
    text.as_bytes().windows(term.len()).any(|part| part.eq_ignore_ascii_case(term.as_bytes()))
}

/// Hashes filter values, which may be long, for [`after`] and [`fill`].
pub(super) fn short(texts: &[String]) -> String {
    let bytes = texts.iter().flat_map(|text| text.bytes().chain([0]));
    format!("{:032x}", u128::from_be_bytes(fnv1a(bytes)))
}

/// 128-bit FNV-1a. It detects client mistakes and is not a security measure.
pub(super) fn fnv1a(bytes: impl Iterator<Item = u8>) -> [u8; 16] {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    bytes.fold(BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME)).to_be_bytes()
}

/// Counts the encoded size of a page's items.
pub(super) struct Space {
    bytes_left: usize,
    is_empty: bool,
}

impl Default for Space {
    fn default() -> Self {
        Self::of(PAGE_BYTES_MAX)
    }
}

impl Space {
    pub(super) fn of(bytes: usize) -> Self {
        Self { bytes_left: bytes, is_empty: true }
    }

    /// Whether the item fits, which the first always does. If so, it is counted.
    pub(super) fn take(&mut self, item: &impl Message) -> bool {
        self.take_bytes(item.encoded_len())
    }

    /// Like [`Self::take`], for an item of this size.
    pub(super) fn take_bytes(&mut self, bytes: usize) -> bool {
        let left = self.bytes_left.checked_sub(bytes + FRAMING_BYTES);
        if std::mem::take(&mut self.is_empty) || left.is_some() {
            self.bytes_left = left.unwrap_or(0);
            return true;
        }
        false
    }
}

/// Presents rows until the page has `size` items or is full, and returns it with the token of the next
/// page. It takes at most one row more than it needs.
pub(super) fn fill<T, M: Message>(
    rows: impl IntoIterator<Item = T>,
    size: usize,
    filter: &str,
    key: impl Fn(&T) -> String,
    mut present: impl FnMut(&T) -> M,
) -> (Vec<M>, String) {
    let (mut items, mut space, mut last) = (Vec::new(), Space::default(), None);
    for row in rows {
        let Some(item) =
            (items.len() < size).then(|| present(&row)).filter(|item| space.take(item))
        else {
            return (items, token(filter, &last.as_ref().map(key).unwrap_or_default()));
        };
        items.push(item);
        last = Some(row);
    }
    (items, String::new())
}

/// The token of the page that starts after this key.
pub(super) fn token(filter: &str, last: &str) -> String {
    hex::encode(format!("{filter}\n{last}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(key: &&str) -> String {
        (*key).to_owned()
    }

    #[test]
    fn a_token_continues_its_own_list_only() {
        let (page, token) = fill(["a", "b", "c"], 2, "on=host1", text, text);
        assert_eq!(page, ["a", "b"]);
        assert_eq!(after(&token, "on=host1").unwrap(), "b");
        assert!(after(&token, "on=host2").is_err());
        assert!(after("zz", "on=host1").is_err());
        assert!(after("é", "").is_err());
        // "\n+" would read as "\n\u{b}".
        assert!(after("0a+b", "").is_err());
        assert_eq!(after("0a0b", "").unwrap(), "\u{b}");
        let (page, token) = fill(["c", "d"], 2, "on=host1", text, text);
        assert_eq!((page.len(), token), (2, String::new()));
    }

    #[test]
    fn a_page_ends_by_size_but_is_never_empty() {
        for (kilobytes, count) in [(600, 3), (5000, 1)] {
            let (page, token) = fill(0.., 100, "", u32::to_string, |_| "x".repeat(kilobytes << 10));
            assert_eq!((page.len(), after(&token, "").unwrap()), (count, (count - 1).to_string()));
        }
    }
}
