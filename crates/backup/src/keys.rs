//! The master key pair, the domains' keys, and their text forms.
//!
//! A secret is wrapped to the master public key with the one-way Noise pattern `N`.
//!
//! A domain's folder name derives from its key, and nodes cannot list the folders. A static bucket
//! policy therefore confines the nodes, without STS or a signing service.

use std::fmt;
use std::str::FromStr;

use snow::params::DHChoice;
use snow::resolvers::{CryptoResolver, DefaultResolver};

use crate::{Error, Result};

const NOISE: &str = "Noise_N_25519_ChaChaPoly_SHA256";
/// The ephemeral public key and the authentication tag.
const WRAP_OVERHEAD: usize = 32 + 16;
pub(crate) const WRAPPED_DOMAIN_KEY_BYTES: usize = 32 + WRAP_OVERHEAD;
const PUBLIC_PREFIX: &str = "drover-public-";
const SECRET_PREFIX: &str = "drover-secret-";
/// A comment, so that earlier releases read the file too.
const AUTHENTICATED_ONLY: &str = "# authenticated states only";
/// Detects mistakes in a key that was typed from paper.
const CHECKSUM_BYTES: usize = 4;

/// The public half of the master key. It can wrap keys, but cannot open anything.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct MasterPublicKey([u8; 32]);

/// The secret half of the master key, which opens all backups of a target.
#[derive(Clone)]
pub struct MasterSecretKey {
    key: [u8; 32],
    requires_authenticated_states: bool,
}

/// The key that authenticates the cluster's stored states. Controllers have it, and nodes do not.
#[derive(Clone)]
pub struct StateKey([u8; 32]);

/// The key of one domain's backups.
#[derive(Clone)]
pub struct DomainKey([u8; 32]);

impl MasterPublicKey {
    /// Encrypts `secret` for storage in the object `name`.
    pub(crate) fn wrap(&self, name: &str, secret: &[u8]) -> Result<Vec<u8>> {
        let mut wrapped = vec![0; secret.len() + WRAP_OVERHEAD];
        noise(name)
            .and_then(|noise| noise.remote_public_key(&self.0)?.build_initiator())
            .and_then(|mut noise| noise.write_message(secret, &mut wrapped))
            .map_err(|err| Error::invalid(format!("cannot encrypt to the key {self}: {err}")))?;
        Ok(wrapped)
    }
}

impl MasterSecretKey {
    /// Generates a key.
    pub fn generate() -> Self {
        Self { key: rand::random(), requires_authenticated_states: true }
    }

    /// Reads a key file. Byte order marks, UTF-16, CRLF, `#` comments, whitespace and letter case do
    /// not matter.
    pub fn parse(file: &[u8]) -> Result<Self> {
        let text = decode_text(file);
        let lines = text.split(['\n', '\r']).filter_map(|line| line.split('#').next());
        let key = lines.flat_map(str::split_whitespace).collect::<String>().to_ascii_lowercase();
        let problem = match key.strip_prefix(SECRET_PREFIX).map(decode_key) {
            Some(Some(key)) => {
                let requires_authenticated_states =
                    text.to_ascii_lowercase().contains(AUTHENTICATED_ONLY);
                return Ok(Self { key, requires_authenticated_states });
            }
            Some(None) => "the master key is incomplete or mistyped: compare it with another copy",
            None if key.starts_with(PUBLIC_PREFIX) => {
                "this is the public key: use the key file, whose key begins with drover-secret-"
            }
            None => "this is not a master key file: its key must begin with drover-secret-",
        };
        Err(Error::invalid(problem))
    }

    /// The contents of a key file.
    pub fn to_file_text(&self) -> String {
        let states = if self.requires_authenticated_states { AUTHENTICATED_ONLY } else { "#" };
        format!(
            "# Drover backup master key. Keep it secret, and keep a copy outside the cluster:\n\
             # without it, backups cannot be restored after the cluster is lost.\n\
             # Public key: {}\n{states}\n{SECRET_PREFIX}{}\n",
            self.public(),
            encode_key(&self.key)
        )
    }

    /// Whether the key file declares that all genuine states are authenticated. The target cannot
    /// record this, because a node could remove the record.
    pub fn requires_authenticated_states(&self) -> bool {
        self.requires_authenticated_states
    }

    /// Derives the key that authenticates states.
    pub fn state_key(&self) -> StateKey {
        StateKey(blake3::derive_key("drover backup 1 state authentication", &self.key))
    }

    /// The matching public key.
    pub fn public(&self) -> MasterPublicKey {
        let mut pair = DefaultResolver.resolve_dh(&DHChoice::Curve25519).expect("it is built in");
        pair.set(&self.key);
        MasterPublicKey(pair.pubkey().try_into().expect("X25519 keys have 32 bytes"))
    }

    /// Reverses [`MasterPublicKey::wrap`]. Returns `None` for another key or name, or for damage.
    pub(crate) fn open(&self, name: &str, wrapped: &[u8]) -> Option<Vec<u8>> {
        let mut noise =
            noise(name).ok()?.local_private_key(&self.key).ok()?.build_responder().ok()?;
        let mut secret = vec![0; wrapped.len()];
        let length = noise.read_message(wrapped, &mut secret).ok()?;
        secret.truncate(length);
        Some(secret)
    }
}

impl StateKey {
    /// Accepts exactly 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().map(Self).ok()
    }

    /// The key itself.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Authenticates an object with its name. The result compares in constant time.
    pub(crate) fn tag(&self, name: &str, content: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(name.as_bytes()).update(&[0]).update(content).finalize()
    }
}

impl DomainKey {
    /// Generates a key.
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// Accepts exactly 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        bytes.try_into().map(Self).map_err(|_| {
            Error::invalid(format!("a domain's backup key has 32 bytes, not {}", bytes.len()))
        })
    }

    /// The key itself.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Identifies the key without revealing it.
    pub(crate) fn fingerprint(&self) -> String {
        hex::encode(&blake3::derive_key("drover backup 1 fingerprint", &self.0)[..8])
    }

    /// The key of the blocks' hashes.
    pub(crate) fn hash_key(&self) -> [u8; 32] {
        blake3::derive_key("drover backup 1 block hash", &self.0)
    }
}

fn noise(name: &str) -> std::result::Result<snow::Builder<'_>, snow::Error> {
    snow::Builder::new(NOISE.parse()?).prologue(name.as_bytes())
}

fn encode_key(key: &[u8; 32]) -> String {
    hex::encode(key) + &hex::encode(&blake3::hash(key).as_bytes()[..CHECKSUM_BYTES])
}

fn decode_key(text: &str) -> Option<[u8; 32]> {
    let key = *hex::decode(text).ok()?.first_chunk()?;
    (encode_key(&key) == text).then_some(key)
}

/// Windows PowerShell saves redirected output as UTF-16.
fn decode_text(file: &[u8]) -> String {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    match file {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    }
}

impl FromStr for MasterPublicKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim().to_ascii_lowercase();
        let problem = match text.strip_prefix(PUBLIC_PREFIX).map(decode_key) {
            Some(Some(key)) => return Ok(Self(key)),
            Some(None) => "the master public key is incomplete or mistyped: copy it again",
            None if text.contains(SECRET_PREFIX) => {
                "this is the secret key: give only the public key, which begins with drover-public-"
            }
            None => "this is not a master public key: it must begin with drover-public-",
        };
        Err(Error::invalid(problem))
    }
}

impl fmt::Display for MasterPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PUBLIC_PREFIX}{}", encode_key(&self.0))
    }
}

impl fmt::Debug for MasterPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for MasterSecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MasterSecretKey(for {})", self.public())
    }
}

impl fmt::Debug for StateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StateKey")
    }
}

impl fmt::Debug for DomainKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DomainKey({})", self.fingerprint())
    }
}
