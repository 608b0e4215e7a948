//! Encryption of a migration's connections.
//!
//! The controller gives both sides the same secret token. A token that starts with [`SEALED_TOKEN`]
//! is also the pre-shared key for a Noise handshake (`NNpsk0`) on each connection. The two session
//! keys are installed in the kernel, which then encrypts and authenticates the stream (kTLS,
//! AES-128-GCM). Guest memory is thus written to the socket exactly as without encryption. The
//! handshake gives forward secrecy: recorded traffic cannot be decrypted, even with the token.
//!
//! TLS changes such a key after 2^24.5 records (RFC 8446, 5.5), which keeps an attacker's advantage
//! below 2^-57. It grows with the square of the data: a migration of 4 TiB, which is 2^28 records,
//! stays below 2^-50.
//!
//! The VMMs encrypt, not the agents, so a migration survives an agent restart, and a compromised
//! VMM exposes only its own guest's key.

use drover_types::SEALED_TOKEN;
use drover_vmm_api::ktls::encrypt;
use sha2::{Digest, Sha256};
use snow::HandshakeState;

use super::link::Link;
use super::wire::{MessageKind, SEAL_BYTES};
use super::{IDLE_TIMEOUT, MigrationError};

const NOISE: &str = "Noise_NNpsk0_25519_ChaChaPoly_SHA256";

/// Encrypts the source's side of a connection, if the token requires it.
pub(super) fn as_source(link: &mut Link, token: &str) -> Result<(), MigrationError> {
    let Some(mut noise) = begin(token, true)? else { return Ok(()) };
    let message = write(&mut noise)?;
    link.send(MessageKind::Seal, &message)?;
    let answer = link.expect(MessageKind::Seal, IDLE_TIMEOUT)?;
    read(&mut noise, &answer)?;
    link.is_encrypted = true;
    let (out, back) = noise.dangerously_get_raw_split();
    encrypt(link.stream(), &out, &back).map_err(MigrationError::link("encrypting the connection"))
}

/// Encrypts the destination's side of a connection, if the token requires it. The error text is
/// sent to the peer.
pub(super) fn as_destination(link: &mut Link, token: &str) -> Result<(), String> {
    let mut seal = || {
        let Some(mut noise) = begin(token, false)? else { return Ok(()) };
        let message = link.receive_first(MessageKind::Seal)?;
        read(&mut noise, &message.payload)?;
        let answer = write(&mut noise)?;
        link.send(MessageKind::Seal, &answer)?;
        link.is_encrypted = true;
        let (back, out) = noise.dangerously_get_raw_split();
        encrypt(link.stream(), &out, &back)
            .map_err(MigrationError::link("encrypting the connection"))
    };
    let sealed: Result<(), MigrationError> = seal();
    sealed.map_err(|error| error.to_string())
}

fn begin(token: &str, is_source: bool) -> Result<Option<HandshakeState>, MigrationError> {
    if !token.starts_with(SEALED_TOKEN) {
        return Ok(None);
    }
    let key: [u8; 32] = Sha256::digest(token).into();
    let pattern = NOISE.parse().map_err(failed)?;
    let builder = snow::Builder::new(pattern).psk(0, &key).map_err(failed)?;
    let noise = if is_source { builder.build_initiator() } else { builder.build_responder() };
    noise.map(Some).map_err(failed)
}

fn write(noise: &mut HandshakeState) -> Result<Vec<u8>, MigrationError> {
    let mut message = vec![0; SEAL_BYTES];
    let length = noise.write_message(&[], &mut message).map_err(failed)?;
    message.truncate(length);
    Ok(message)
}

fn read(noise: &mut HandshakeState, message: &[u8]) -> Result<(), MigrationError> {
    let mut payload = [0; SEAL_BYTES];
    noise.read_message(message, &mut payload).map_err(|_| {
        let text = "the peer does not have this migration's token".to_owned();
        MigrationError::Protocol(text)
    })?;
    Ok(())
}

fn failed(error: snow::Error) -> MigrationError {
    MigrationError::Protocol(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both sides derive the same two keys, new ones each time; a side with another token derives
    /// none.
    #[test]
    fn the_token_is_the_key() {
        let shake = |source: &str, destination: &str| {
            let mut source = begin(source, true).unwrap().unwrap();
            let mut destination = begin(destination, false).unwrap().unwrap();
            read(&mut destination, &write(&mut source).unwrap())?;
            read(&mut source, &write(&mut destination).unwrap())?;
            let keys = source.dangerously_get_raw_split();
            assert_eq!(keys, destination.dangerously_get_raw_split());
            assert_ne!(keys.0, keys.1);
            Ok::<_, MigrationError>(keys)
        };
        let keys = shake("sealed-a", "sealed-a").unwrap();
        assert_ne!(shake("sealed-a", "sealed-a").unwrap(), keys);
        assert!(shake("sealed-a", "sealed-b").is_err());
        assert!(begin("a", true).unwrap().is_none());
    }
}
