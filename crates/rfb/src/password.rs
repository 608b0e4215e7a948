//! The passwords of VNC authentication (RFC 6143, 7.2.2): the viewer encrypts a random challenge, with
//! its password as the DES key.

use des::Des;
use des::cipher::{BlockCipherEncrypt, KeyInit};

/// A password. The protocol uses only its first eight bytes.
#[derive(Clone)]
pub struct Password([u8; 8]);

impl Password {
    /// The password that a user types.
    #[must_use]
    pub fn new(text: &str) -> Self {
        // Every viewer reverses the bits of each byte, which the RFC omits.
        Self(std::array::from_fn(|at| {
            text.as_bytes().get(at).map_or(0, |byte| byte.reverse_bits())
        }))
    }

    pub(crate) fn response(&self, mut challenge: [u8; 16]) -> [u8; 16] {
        let cipher = Des::new(&self.0.into());
        for block in challenge.as_chunks_mut::<8>().0 {
            cipher.encrypt_block(block.into());
        }
        challenge
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is from OpenSSL, with the key 0e86ceceeef64e26.
    #[test]
    fn the_response_is_that_of_other_viewers() {
        let response = Password::new("password").response(*b"0123456789abcdef");
        assert_eq!(u128::from_be_bytes(response), 0x5645_abeb_5f1e_6475_e8fe_b11b_eb66_ea19);
    }
}
