//! Reads and checks certificates.

use std::time::Duration;

use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use sha2::{Digest, Sha256};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;

use crate::credentials::provider;
use crate::{Error, Identity};

/// Why a certificate is not accepted, for the person who can mend it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// Its time is over.
    #[error(
        "the certificate of {name} expired on {since} (this host's date is {now}). If the clocks are right and \
         this persists, the controllers' certificate authority has expired: run vpsctl cluster init --renew, and \
         copy the new files to each controller"
    )]
    Expired {
        /// Whose it was.
        name: String,
        /// Its end.
        since: String,
        /// This host's time.
        now: String,
    },
    /// Its time has not begun.
    #[error(
        "the certificate of {name} begins on {from}, and the clock says {now}: set the clocks of both hosts"
    )]
    NotYetValid {
        /// Whose it is.
        name: String,
        /// Its begin.
        from: String,
        /// This host's time.
        now: String,
    },
    /// Another authority has made it.
    #[error("the certificate of {name} is not from this cluster's authority ({reason})")]
    Foreign {
        /// Whom it names.
        name: String,
        /// The verifier's words.
        reason: String,
    },
    /// It names no machine, or several.
    #[error("the certificate names no machine of a cluster: {0}")]
    NoIdentity(String),
    /// It is of another cluster.
    #[error("the certificate of {name} is of cluster \"{theirs}\", and this is cluster \"{own}\"")]
    OtherCluster {
        /// The machine.
        name: String,
        /// Its cluster.
        theirs: String,
        /// This one.
        own: String,
    },
    /// The other side has none.
    #[error("the other side has no certificate")]
    Missing,
}

/// What an accepted certificate says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    /// Whose it is.
    pub identity: Identity,
    /// SHA-256 of its public key, in hexadecimal digits: what is revoked is a key.
    pub key: String,
    /// Its end, in seconds since 1970.
    pub not_after: u64,
}

/// Times of a certificate, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Times {
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
}

fn seconds(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0)
}

fn shown(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|s| ASN1Time::from_timestamp(s).ok());
    time.map_or_else(|| format!("{seconds} s after 1970"), |time| time.to_string())
}

/// The SHA-256 of a certificate, in hexadecimal digits: how a join token names the root.
#[must_use]
pub fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    hex(&Sha256::digest(certificate))
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Problem> {
    let (rest, certificate) =
        X509Certificate::from_der(der).map_err(|e| Problem::NoIdentity(e.to_string()))?;
    match rest.is_empty() {
        true => Ok(certificate),
        false => Err(Problem::NoIdentity("data follows it".into())),
    }
}

/// When the certificate begins and ends.
pub(crate) fn times(der: &CertificateDer<'_>) -> Result<Times, Problem> {
    let validity = parse(der)?.validity().clone();
    Ok(Times { not_before: seconds(validity.not_before), not_after: seconds(validity.not_after) })
}

/// Whether the certificate is of an authority: whether it may sign others.
pub(crate) fn is_authority(der: &CertificateDer<'_>) -> Result<bool, Problem> {
    Ok(parse(der)?.is_ca())
}

/// The machine that a certificate names, whoever has signed it.
pub(crate) fn identity(der: &CertificateDer<'_>) -> Result<Identity, Problem> {
    let certificate = parse(der)?;
    let none = |reason: &str| Problem::NoIdentity(reason.into());
    let names = certificate
        .subject_alternative_name()
        .map_err(|e| Problem::NoIdentity(e.to_string()))?
        .ok_or_else(|| none("it has no URI"))?;
    // One URI, so that nobody can choose which one counts.
    match names.value.general_names[..] {
        [GeneralName::URI(uri)] => {
            uri.parse().map_err(|e: crate::name::NotAnIdentity| Problem::NoIdentity(e.to_string()))
        }
        _ => Err(none("it has other names than one URI")),
    }
}

/// Checks a machine's chain: signed by one of the roots, valid now, and of this cluster where one is given.
pub(crate) fn check(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    cluster: Option<&str>,
    now: Duration,
) -> Result<Verified, Problem> {
    let (leaf, others) = chain.split_first().ok_or(Problem::Missing)?;
    let identity = identity(leaf)?;
    let (name, now_seconds) = (identity.machine.to_string(), now.as_secs());
    // To the hour, so that the same refusal is the same text, and is logged once.
    let clock = shown(now_seconds / 3600 * 3600);
    let Times { not_before, not_after } = times(leaf)?;
    if now_seconds > not_after {
        // Only the date: the full hour can lie before the expiry.
        let now = shown(now_seconds / 86_400 * 86_400).replace(" 00:00:00", "");
        return Err(Problem::Expired { name, since: shown(not_after), now });
    }
    if now_seconds < not_before {
        return Err(Problem::NotYetValid { name, from: shown(not_before), now: clock });
    }
    let foreign = |error: rustls::Error| Problem::Foreign {
        name: format!("{name} of cluster \"{}\"", identity.cluster),
        reason: error.to_string(),
    };
    let parsed = ParsedCertificate::try_from(leaf).map_err(foreign)?;
    let algorithms = provider().signature_verification_algorithms.all;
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
    let key = hex(&Sha256::digest(parse(leaf)?.public_key().raw));
    Ok(Verified { identity, key, not_after })
}

/// A node asks for a certificate: its public key, signed with the private one, so that nobody can ask for
/// another's key.
#[derive(Debug, Clone)]
pub struct SigningRequest {
    pub(crate) key: rcgen::PublicKey,
    /// SHA-256 of the public key, in hexadecimal digits.
    pub key_fingerprint: String,
}

impl SigningRequest {
    /// Makes one for a private key in PEM.
    ///
    /// # Errors
    /// It is no key.
    pub fn create(key_pem: &str) -> Result<String, Error> {
        let key = rcgen::KeyPair::from_pem(key_pem).map_err(|e| Error::material("the key", e))?;
        let request = rcgen::CertificateParams::default()
            .serialize_request(&key)
            .map_err(|e| Error::material("the signing request", e))?;
        request.pem().map_err(|e| Error::material("the signing request", e))
    }

    /// Reads one in PEM, and checks its signature. The names that it asks for do not count.
    ///
    /// # Errors
    /// It is none, or not signed with its own key.
    pub fn parse(pem: &str) -> Result<Self, Error> {
        let request = rcgen::CertificateSigningRequestParams::from_pem(pem)
            .map_err(|e| Error::material("the signing request", e))?;
        let key = request.public_key;
        let spki = rcgen::PublicKeyData::subject_public_key_info(&key);
        Ok(Self { key, key_fingerprint: hex(&Sha256::digest(&spki)) })
    }
}

/// The certificate's public key, in DER with its algorithm.
pub(crate) fn public_key(der: &CertificateDer<'_>) -> Result<Vec<u8>, Error> {
    let certificate = parse(der).map_err(|e| Error::Material(e.to_string()))?;
    Ok(certificate.public_key().raw.to_vec())
}
