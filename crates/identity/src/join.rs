//! Join tokens: the credentials with which a new machine obtains its certificate.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tonic::transport::{Channel, Endpoint};

use crate::Error;
use crate::certificate::fingerprint;
use crate::credentials::certificates;
use crate::dial::joining_channel;

/// Makes tokens recognisable to people and secret scanners.
const PREFIX: &str = "drover-join-1.";
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// A secret, and the data that a node needs to verify the controllers before sending it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The cluster's id.
    pub cluster: String,
    /// The id of the node that may join.
    pub node: String,
    /// `host:port` of the controllers.
    pub controllers: Vec<String>,
    /// SHA-256 of the roots, in hexadecimal digits.
    pub roots: Vec<String>,
    /// The secret. Controllers store only its hash.
    pub secret: String,
}

impl JoinToken {
    /// The `node` of a reusable token, which `vpsctl join` exchanges for a single-use one.
    pub const ANY_NODE: &str = "*";

    /// Encodes the token as one line of text.
    #[must_use]
    pub fn encode(&self) -> String {
        // Serialising strings and lists of strings cannot fail.
        let json = serde_json::to_vec(self).unwrap_or_default();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(json))
    }

    /// Parses the output of [`JoinToken::encode`].
    ///
    /// # Errors
    /// The token is malformed or truncated.
    pub fn decode(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        if text.len() > TOKEN_BYTES_MAX {
            return Err(Error::JoinToken("is too long"));
        }
        let body = text.strip_prefix(PREFIX);
        let body = body.ok_or(Error::JoinToken("does not begin with \"drover-join-1.\""))?;
        let damaged = Error::JoinToken("is corrupt or truncated");
        let json = URL_SAFE_NO_PAD.decode(body).map_err(|_| damaged.clone())?;
        serde_json::from_slice(&json).map_err(|_| damaged)
    }

    /// The hash under which controllers store a secret.
    #[must_use]
    pub fn hash(secret: &str) -> String {
        hex::encode(Sha256::digest(secret))
    }

    /// Computes the fingerprints of PEM root certificates.
    ///
    /// # Errors
    /// `roots_pem` contains no certificate.
    pub fn fingerprints(roots_pem: &str) -> Result<Vec<String>, Error> {
        let roots = certificates(roots_pem).map_err(Error::Material)?;
        Ok(roots.iter().map(fingerprint).collect())
    }

    /// Whether `roots_pem` contains one of the token's roots.
    #[must_use]
    pub fn names_one_of(&self, roots_pem: &str) -> bool {
        Self::fingerprints(roots_pem)
            .is_ok_and(|shown| shown.iter().any(|root| self.roots.contains(root)))
    }

    /// A channel that verifies the controller against the token's roots.
    #[must_use]
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        joining_channel(endpoint, &self.roots)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        let token = JoinToken {
            cluster: "lab".into(),
            node: "host1".into(),
            controllers: vec!["10.0.0.1:7400".into()],
            roots: vec!["ab".into()],
            secret: "s".into(),
        };
        let text = token.encode();
        assert_eq!(JoinToken::decode(&format!("{text}\n")), Ok(token));
        for (text, expected) in [
            ("", "does not begin with"),
            ("eyJ", "does not begin with"),
            (&text[..text.len() - 5], "corrupt or truncated"),
            (&"x".repeat(20_000), "too long"),
        ] {
            let error = JoinToken::decode(text).unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains("vpsctl node token"), "{error}");
        }
    }
}
