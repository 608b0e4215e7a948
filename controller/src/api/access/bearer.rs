//! API tokens as requests carry them.

use sha2::{Digest, Sha256};
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::AUTHORIZATION;

/// The prefix that makes tokens recognisable to people and secret scanners.
pub const TOKEN_PREFIX: &str = "drover_";

/// The maximum length of a token.
pub(in crate::api) const TOKEN_BYTES_MAX: usize = 256;

/// SHA-256 of a token, in hexadecimal.
#[must_use]
pub fn hash(token: &str) -> String {
    let mut digits = [0; 64];
    // Cannot fail: the buffer has two digits for each byte.
    let _ = hex::encode_to_slice(Sha256::digest(token), &mut digits);
    String::from_utf8_lossy(&digits).into_owned()
}

/// The hash of the token that a call carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::api) enum Bearer {
    None,
    Hash(String),
    /// The header is not a single well-formed bearer token.
    Malformed,
}

impl Bearer {
    pub(in crate::api) fn read(headers: &HeaderMap) -> Self {
        let mut values = headers.get_all(AUTHORIZATION).iter();
        let Some(value) = values.next() else { return Self::None };
        let token = value.to_str().ok().and_then(|text| {
            let (scheme, token) = text.trim().split_once(char::is_whitespace)?;
            scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
        });
        match token {
            Some(token)
                if values.next().is_none()
                    && (1..=TOKEN_BYTES_MAX).contains(&token.len())
                    && token.bytes().all(|byte| byte.is_ascii_graphic()) =>
            {
                Self::Hash(hash(token))
            }
            _ => Self::Malformed,
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::codegen::http::HeaderValue;

    use super::*;

    fn read(values: &[&[u8]]) -> Bearer {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_bytes(value).unwrap());
        }
        Bearer::read(&headers)
    }

    #[test]
    fn a_header_has_one_token_or_is_refused() {
        assert_eq!(read(&[]), Bearer::None);
        let token = Bearer::Hash(hash("drover_x"));
        for good in ["Bearer drover_x", "bearer  drover_x ", "BEARER\tdrover_x"] {
            assert_eq!(read(&[good.as_bytes()]), token, "{good}");
        }
        let long = format!("Bearer {}", "x".repeat(TOKEN_BYTES_MAX + 1));
        for bad in ["", "drover_x", "Basic eDp5", "Bearer", "Bearer a b", &long] {
            assert_eq!(read(&[bad.as_bytes()]), Bearer::Malformed, "{bad}");
        }
        assert_eq!(read(&[b"Bearer \xff\xfe"]), Bearer::Malformed);
        assert_eq!(read(&[b"Bearer a", b"Bearer b"]), Bearer::Malformed);
    }
}
