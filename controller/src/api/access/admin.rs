//! The admin token from `--admin-token-file`. It is not stored in the cluster, so a new cluster can
//! require authentication from the start, and an administrator can always regain access.
//!
//! It is kept in a static and not in `Config`, which is printed and copied.

use std::io::Read;
use std::path::Path;
use std::sync::OnceLock;

use super::bearer::{TOKEN_BYTES_MAX, hash};

/// Minimum token length. A shorter token could be guessed.
const BYTES_MIN: usize = 32;

static HASH: OnceLock<String> = OnceLock::new();

/// Reads the administrator's token, once for the life of the process.
///
/// # Errors
/// The file is unreadable or does not contain a valid token.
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
            "expected a token of {BYTES_MIN} to {TOKEN_BYTES_MAX} printable ASCII characters \
             without spaces, such as the output of: openssl rand -hex 32"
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
