//! The administrator's token that the controllers' configuration names. It needs no row, so that a cluster can begin
//! closed, and so that nobody is ever locked out.
//!
//! It belongs to the process and not to its `Config`, which is printed and copied.

use std::io::Read;
use std::path::Path;
use std::sync::OnceLock;

use super::{TOKEN_BYTES_MAX, hash};

/// A shorter one could be guessed.
const BYTES_MIN: usize = 32;

static HASH: OnceLock<String> = OnceLock::new();

/// Reads the administrator's token, once for the life of the process.
///
/// # Errors
/// The file cannot be read or holds no token: what is accepted.
pub fn take_admin_token(file: &Path) -> Result<(), String> {
    let mut bytes = Vec::new();
    // Enough for UTF-16 and white space, and to detect a token that is too long.
    let bytes_max = 4 * TOKEN_BYTES_MAX as u64;
    std::fs::File::open(file)
        .and_then(|file| file.take(bytes_max).read_to_end(&mut bytes))
        .map_err(|error| format!("cannot be read: {error}"))?;
    let text = drover_types::decode_lines(&bytes);
    let token = check(&text)?;
    HASH.get_or_init(|| hash(token));
    Ok(())
}

fn check(text: &str) -> Result<&str, String> {
    let token = text.trim();
    let fits = (BYTES_MIN..=TOKEN_BYTES_MAX).contains(&token.len());
    match fits && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(token),
        false => Err(format!(
            "holds no token: {BYTES_MIN} to {TOKEN_BYTES_MAX} letters, digits and signs are accepted, such as \
             the output of: head -c 32 /dev/urandom | sha256sum | sed 's/ .*//;s/^/drover_/'"
        )),
    }
}

/// SHA-256 of the token, in hexadecimal.
pub(in crate::api) fn admin_token() -> Option<String> {
    HASH.get().cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_holds_one_long_token() {
        let token = format!("drover_{}", "a".repeat(40));
        assert_eq!(check(&format!(" {token}\r\n")).unwrap(), token);
        for bad in ["", "\n", "short", &format!("{token} {token}"), &"a".repeat(257)] {
            assert!(check(bad).unwrap_err().contains("32 to 256"), "{bad}");
        }
    }
}
