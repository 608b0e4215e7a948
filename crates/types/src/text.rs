//! Decodes text files in UTF-8 or UTF-16 (as written by Windows PowerShell), with or without a
//! byte-order mark.

/// The text without its byte-order mark; `None` when the bytes are neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Option<String> {
    match bytes {
        [0xef, 0xbb, 0xbf, text @ ..] => String::from_utf8(text.to_vec()).ok(),
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        // Without a mark, detect UTF-16 from the first two characters, which are always ASCII here.
        [1..=0xff, 0, 1..=0xff, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=0xff, 0, 1..=0xff, ..] => utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    }
}

/// Decodes a file whose significant content is ASCII, such as a token or a certificate. Each line is
/// trimmed and ends in LF, no-break spaces from web pages become spaces, and a comment in an unknown
/// encoding does no harm.
#[must_use]
pub fn decode_lines(bytes: &[u8]) -> String {
    let text = decode(bytes).unwrap_or_else(|| String::from_utf8_lossy(bytes).into());
    let text = text.replace("\r\n", "\n").replace('\r', "\n").replace('\u{a0}', " ");
    // Concatenated files have byte-order marks inside, and DOS's `copy` appends Ctrl-Z.
    let is_padding = |c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{1a}');
    text.lines().flat_map(|line| [line.trim_matches(is_padding), "\n"]).collect()
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, rest) = bytes.as_chunks();
    let units = pairs.iter().map(|pair| unit(*pair));
    let text = char::decode_utf16(units).collect::<Result<String, _>>().ok()?;
    rest.is_empty().then_some(text)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// As PowerShell's `>` and Notepad's "Unicode" save it.
    pub(crate) fn utf16_file(text: &str) -> Vec<u8> {
        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn lines_are_the_same_however_they_were_saved() {
        for bytes in [&b"a\rb"[..], b"\xef\xbb\xbf a \r\nb\x1a", &utf16_file("a\r\nb\r\n")] {
            assert_eq!(decode_lines(bytes), "a\nb\n");
        }
        assert_eq!(decode_lines("a\u{a0}b".as_bytes()), "a b\n");
        assert!(decode_lines(b"# caf\xe9\nb").ends_with("\nb\n"));
    }

    #[test]
    fn a_text_is_the_same_however_it_was_saved() {
        let text = "#cloud-config\n# größe 🦊\n";
        let little = utf16_file(text);
        let big: Vec<u8> = little.as_chunks().0.iter().flat_map(|[a, b]| [*b, *a]).collect();
        let marked = format!("\u{feff}{text}").into_bytes();
        for bytes in [text.as_bytes(), &marked, &little, &big, &little[2..], &big[2..]] {
            assert_eq!(decode(bytes).as_deref(), Some(text), "{bytes:x?}");
        }
        for bytes in [&b"caf\xe9"[..], &little[..little.len() - 1], &[0xff, 0xfe, 0x00, 0xd8]] {
            assert_eq!(decode(bytes), None, "{bytes:x?}");
        }
        assert_eq!(decode(b"").as_deref(), Some(""));
    }
}
