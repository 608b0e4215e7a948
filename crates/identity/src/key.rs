//! Parses private keys in the formats that other tools write.

use rcgen::KeyPair;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// id-ecPublicKey, and the curves P-256 and P-384, each as an object identifier in DER.
const EC_PUBLIC_KEY: &[u8] = &[0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
const CURVES: [&[u8]; 2] = [
    &[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07],
    &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22],
];

/// Reads a private key: PKCS#8, or for ECDSA also SEC 1 (`BEGIN EC PRIVATE KEY`), as Helm, OpenSSL
/// and by default cert-manager write it.
pub(crate) fn read(pem: &str) -> Result<KeyPair, String> {
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes());
    let key = key.map_err(|_| "no key in PEM format found")?;
    let pkcs8 = match key {
        PrivateKeyDer::Sec1(key) => {
            pkcs8_of(key.secret_sec1_der()).ok_or("expected the named curve P-256 or P-384")?
        }
        PrivateKeyDer::Pkcs8(key) => key.secret_pkcs8_der().to_vec(),
        _ => return Err("RSA keys in PKCS#1 format are not supported".into()),
    };
    KeyPair::try_from(&PrivatePkcs8KeyDer::from(pkcs8)).map_err(|e| e.to_string())
}

/// Wraps a SEC 1 key in PKCS#8, which prefixes an algorithm identifier.
fn pkcs8_of(sec1: &[u8]) -> Option<Vec<u8>> {
    let is_in = |curve: &&[u8]| sec1.windows(curve.len()).any(|part| part == *curve);
    let curve = CURVES.into_iter().find(is_in)?;
    let algorithm = item(0x30, &[EC_PUBLIC_KEY, curve].concat());
    let version = item(0x02, &[0]);
    Some(item(0x30, &[version, algorithm, item(0x04, sec1)].concat()))
}

/// Encodes a DER tag-length-value item.
fn item(kind: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len();
    let mut bytes = vec![kind];
    match length {
        0..=0x7f => bytes.push(length as u8),
        0x80..=0xff => bytes.extend([0x81, length as u8]),
        _ => bytes.extend([0x82, (length >> 8) as u8, length as u8]),
    }
    bytes.extend(content);
    bytes
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData;

    use super::*;

    /// The same key in both forms, from `openssl ecparam -genkey` and `openssl pkcs8 -topk8`.
    #[test]
    fn sec1_and_pkcs8_parse_to_the_same_key() {
        for (sec1, pkcs8) in [
            (include_str!("../tests/keys/p256.sec1.pem"), include_str!("../tests/keys/p256.pem")),
            (include_str!("../tests/keys/p384.sec1.pem"), include_str!("../tests/keys/p384.pem")),
        ] {
            let keys = [sec1, pkcs8].map(|pem| read(pem).unwrap().subject_public_key_info());
            assert_eq!(keys[0], keys[1]);
        }
        assert!(read("").unwrap_err().contains("in PEM"));
    }
}
