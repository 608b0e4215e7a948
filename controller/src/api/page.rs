//! Pagination. A page token holds the last key of the previous page and the list's filter, so it
//! cannot be used with a different list.

use super::errors::invalid;
use crate::workflows::Refusal;

const PAGE_DEFAULT: u32 = 100;
const PAGE_MAX: u32 = 1000;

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

/// Hashes filter values, which may be long, for [`after`] and [`cut`].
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

/// Truncates `rows` to one page, and returns it with the token of the next page.
pub(super) fn cut<T>(
    mut rows: Vec<T>,
    size: usize,
    filter: &str,
    key: impl Fn(&T) -> String,
) -> (Vec<T>, String) {
    if rows.len() <= size {
        return (rows, String::new());
    }
    rows.truncate(size);
    let last = rows.last().map(key).unwrap_or_default();
    (rows, token(filter, &last))
}

/// The token of the page that starts after this key.
pub(super) fn token(filter: &str, last: &str) -> String {
    hex::encode(format!("{filter}\n{last}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_continues_its_own_list_only() {
        let (page, token) = cut(vec!["a", "b", "c"], 2, "on=host1", |key| (*key).to_owned());
        assert_eq!(page, ["a", "b"]);
        assert_eq!(after(&token, "on=host1").unwrap(), "b");
        assert!(after(&token, "on=host2").is_err());
        assert!(after("zz", "on=host1").is_err());
        assert!(after("é", "").is_err());
        // "\n+" would read as "\n\u{b}".
        assert!(after("0a+b", "").is_err());
        assert_eq!(after("0a0b", "").unwrap(), "\u{b}");
        let (page, token) = cut(vec!["c"], 2, "on=host1", |key| (*key).to_owned());
        assert_eq!((page, token), (vec!["c"], String::new()));
    }
}
