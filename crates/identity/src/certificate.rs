//! Reads and checks certificates.

use std::time::Duration;

use drover_types::StablePhrase::RenewCa;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use sha2::{Digest, Sha256};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;

use crate::{Error, Identity};

/// The reason why a certificate is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The certificate has expired.
    #[error(
        "the certificate of {name} expired on {since} (this host's date is {now}). If the clocks are right and \
         this persists, the controllers' certificate authority has expired: run vpsctl cluster init {RenewCa}, and \
         copy the new files to each controller"
    )]
    Expired {
        /// The subject.
        name: String,
        /// The expiry time.
        since: String,
        /// This host's time.
        now: String,
    },
    /// The certificate is not valid yet.
    #[error(
        "the certificate of {name} is not valid before {from}, and this host's time is {now}: \
         synchronise the clocks of both hosts"
    )]
    NotYetValid {
        /// The subject.
        name: String,
        /// The start of the validity period.
        from: String,
        /// This host's time.
        now: String,
    },
    /// Another CA issued the certificate.
    #[error("the certificate of {name} was not issued by this cluster's CA ({reason})")]
    Foreign {
        /// The subject.
        name: String,
        /// The verification error.
        reason: String,
    },
    /// The certificate does not identify exactly one machine.
    #[error("the certificate does not identify a node or controller: {0}")]
    NoIdentity(String),
    /// The certificate belongs to another cluster.
    #[error(
        "the certificate of {name} belongs to cluster \"{theirs}\", but this is cluster \"{own}\""
    )]
    OtherCluster {
        /// The machine.
        name: String,
        /// Its cluster.
        theirs: String,
        /// The local cluster.
        own: String,
    },
    /// The peer presented no certificate.
    #[error("the peer presented no certificate")]
    Missing,
}

/// The contents of a verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    /// The subject.
    pub identity: Identity,
    /// Hex-encoded SHA-256 of the public key. Revocation applies to keys, not certificates.
    pub key: String,
    /// Expiry time, in seconds since 1970.
    pub not_after: u64,
}

/// A certificate's validity period, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Times {
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
}

fn seconds(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0)
}

fn format_time(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|s| ASN1Time::from_timestamp(s).ok());
    time.map_or_else(|| format!("{seconds} s after 1970"), |time| time.to_string())
}

/// Hex-encoded SHA-256 of a certificate. Join tokens use it to identify the root CA.
#[must_use]
pub fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    hex::encode(Sha256::digest(certificate))
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Problem> {
    let (rest, certificate) =
        X509Certificate::from_der(der).map_err(|e| Problem::NoIdentity(e.to_string()))?;
    match rest.is_empty() {
        true => Ok(certificate),
        false => Err(Problem::NoIdentity("trailing data after the certificate".into())),
    }
}

/// Returns the certificate's validity period.
pub(crate) fn times(der: &CertificateDer<'_>) -> Result<Times, Problem> {
    let validity = parse(der)?.validity().clone();
    Ok(Times { not_before: seconds(validity.not_before), not_after: seconds(validity.not_after) })
}

/// Whether this is a CA certificate.
pub(crate) fn is_authority(der: &CertificateDer<'_>) -> Result<bool, Problem> {
    Ok(parse(der)?.is_ca())
}

/// The identity in a certificate. The signature is not verified.
pub(crate) fn identity(der: &CertificateDer<'_>) -> Result<Identity, Problem> {
    let certificate = parse(der)?;
    let none = |reason: &str| Problem::NoIdentity(reason.into());
    let names = certificate
        .subject_alternative_name()
        .map_err(|e| Problem::NoIdentity(e.to_string()))?
        .ok_or_else(|| none("no subject alternative name"))?;
    // Exactly one URI, so that the identity is unambiguous.
    match names.value.general_names[..] {
        [GeneralName::URI(uri)] => {
            uri.parse().map_err(|e: crate::name::NotAnIdentity| Problem::NoIdentity(e.to_string()))
        }
        _ => Err(none("expected exactly one URI as subject alternative name")),
    }
}

/// Verifies that a machine's certificate chains to one of `roots`, is valid at `now`, and belongs
/// to `cluster`, if given.
pub(crate) fn check(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    cluster: Option<&str>,
    now: Duration,
) -> Result<Verified, Problem> {
    let (leaf, others) = chain.split_first().ok_or(Problem::Missing)?;
    let identity = identity(leaf)?;
    let (name, now_seconds) = (identity.machine.to_string(), now.as_secs());
    // Round to the hour, so that repeated errors have the same text and are logged once.
    let clock = format_time(now_seconds / 3600 * 3600);
    let Times { not_before, not_after } = times(leaf)?;
    if now_seconds > not_after {
        // Show only the date: a time rounded down to the hour could precede the expiry.
        let now = format_time(now_seconds / 86_400 * 86_400).replace(" 00:00:00", "");
        return Err(Problem::Expired { name, since: format_time(not_after), now });
    }
    if now_seconds < not_before {
        return Err(Problem::NotYetValid { name, from: format_time(not_before), now: clock });
    }
    let foreign = |error: rustls::Error| Problem::Foreign {
        name: format!("{name} of cluster \"{}\"", identity.cluster),
        reason: error.to_string(),
    };
    let parsed = ParsedCertificate::try_from(leaf).map_err(foreign)?;
    let algorithms = drover_https::provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(
        &parsed,
        roots,
        others,
        UnixTime::since_unix_epoch(now),
        algorithms,
    )
    .map_err(foreign)?;
    if let Some(own) = cluster.filter(|own| *own != identity.cluster) {
        let theirs = identity.cluster.clone();
        return Err(Problem::OtherCluster { name, theirs, own: own.to_owned() });
    }
    let key = hex::encode(Sha256::digest(parse(leaf)?.public_key().raw));
    Ok(Verified { identity, key, not_after })
}

/// A node's certificate signing request (CSR). Its signature proves possession of the key.
#[derive(Debug, Clone)]
pub struct SigningRequest {
    pub(crate) key: rcgen::PublicKey,
    /// SHA-256 of the public key, in hexadecimal digits.
    pub key_fingerprint: String,
}

impl SigningRequest {
    /// Creates a request for a PEM private key.
    ///
    /// # Errors
    /// The key is invalid.
    pub fn create(key_pem: &str) -> Result<String, Error> {
        let key = rcgen::KeyPair::from_pem(key_pem)
            .map_err(|e| Error::material("invalid private key", e))?;
        let request = rcgen::CertificateParams::default()
            .serialize_request(&key)
            .map_err(|e| Error::material("cannot create the signing request", e))?;
        request.pem().map_err(|e| Error::material("cannot encode the signing request", e))
    }

    /// Parses a PEM request and verifies its signature. Requested names are ignored.
    ///
    /// # Errors
    /// The request or its signature is invalid.
    pub fn parse(pem: &str) -> Result<Self, Error> {
        let request = rcgen::CertificateSigningRequestParams::from_pem(pem)
            .map_err(|e| Error::material("invalid signing request", e))?;
        let key = request.public_key;
        let spki = rcgen::PublicKeyData::subject_public_key_info(&key);
        Ok(Self { key, key_fingerprint: hex::encode(Sha256::digest(&spki)) })
    }
}

/// The certificate's DER-encoded `SubjectPublicKeyInfo`.
pub(crate) fn public_key(der: &CertificateDer<'_>) -> Result<Vec<u8>, Error> {
    let certificate = parse(der).map_err(|e| Error::Material(e.to_string()))?;
    Ok(certificate.public_key().raw.to_vec())
}
