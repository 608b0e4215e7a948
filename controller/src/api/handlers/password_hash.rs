//! Hashes of guest passwords. They are slow by design, so they run outside the async threads.

use std::num::NonZeroU32;

use drover_types::GuestPassword;
use ring::pbkdf2;
use ring::rand::{SystemRandom, generate};
use sha_crypt::{Algorithm, Params, PasswordHasher, ShaCrypt};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::api::errors::Fault;
use crate::workflows::Refusal;

const FINGERPRINT_ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("it is not zero");
/// Five times the default of crypt(3). The cost also grows with the length, which a tenant chooses.
const CRYPT_ROUNDS: u32 = 25_000;
/// Encoded, these are the 16 characters that SHA-crypt uses.
const SALT_BYTES: usize = 12;

/// 32 bits that replace a password in the stored digest of a request, to recognise a retry.
pub(super) async fn fingerprint(request_id: &str, password: String) -> Result<String, Fault> {
    let salt = request_id.to_ascii_lowercase();
    let hashed = spawn_blocking(move || {
        let mut hash = [0; 4];
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        pbkdf2::derive(
            algorithm,
            FINGERPRINT_ROUNDS,
            salt.as_bytes(),
            password.as_bytes(),
            &mut hash,
        );
        u32::from_be_bytes(hash).to_string()
    });
    hashed.await.map_err(|_| Fault::Stopping)
}

/// The hash for the guest's `/etc/shadow`, with a random salt.
pub(super) async fn for_guest(password: String) -> Result<String, Status> {
    let hashed =
        spawn_blocking(move || crypt(&password, generate(&SystemRandom::new()).ok()?.expose()));
    hashed
        .await
        .map_err(|_| Fault::Stopping)?
        .ok_or_else(|| Status::internal("cannot hash the password"))
}

/// A random password of 80 bits. It may have to be typed on a console, so it has no capitals and
/// none of the characters that are easily confused.
pub(crate) fn generate_password() -> Result<String, Status> {
    const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let bytes: [u8; 16] = generate(&SystemRandom::new())
        .map_err(|_| Status::internal("cannot generate a password"))?
        .expose();
    Ok(bytes.iter().map(|byte| char::from(ALPHABET[usize::from(byte % 32)])).collect())
}

/// Validates and hashes a request's optional `root_password`, and leaves its fingerprint in the
/// request.
pub(super) async fn take_root_password(
    request_id: &str,
    password: &mut String,
) -> Result<Option<String>, Status> {
    if password.is_empty() {
        return Ok(None);
    }
    GuestPassword::parse(password).map_err(|error| Refusal::from(error.at("root_password")))?;
    let hash = for_guest(password.clone()).await?;
    *password = fingerprint(request_id, std::mem::take(password)).await?;
    Ok(Some(hash))
}

fn crypt(password: &str, salt: [u8; SALT_BYTES]) -> Option<String> {
    let hasher = ShaCrypt::new(Algorithm::Sha512Crypt, Params::new(CRYPT_ROUNDS).ok()?);
    Some(hasher.hash_password_with_salt(password.as_bytes(), &salt).ok()?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_equals_that_of_libxcrypt() {
        let expected = "$6$rounds=25000$................$VNOrHZ0.jeE1zXORLoIeqSRxn4GKmJOpnXCyqSkRV7LCv5LOebFyyiBUNlIEl/4NMroulDmvbri/rKVNsr5dn1";
        assert_eq!(crypt("correct horse ü", [0; SALT_BYTES]).unwrap(), expected);
    }
}
