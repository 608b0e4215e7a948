//! The certificate authority (CA): a root whose key the operator keeps, and an intermediate CA that
//! the controllers use to sign certificates.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, date_time_ymd,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::certificate::{self, SigningRequest, Times};
use crate::credentials::{certificates, now};
use crate::{Credentials, CredentialsWatch, Error, Identity, key};

/// Lifetime of a machine certificate. Renewal starts halfway through.
pub const LEAF_LIFE: Duration = Duration::from_secs(7 * 24 * 3600);
const ROOT_LIFE: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
const INTERMEDIATE_LIFE: Duration = Duration::from_secs(5 * 365 * 24 * 3600);
/// Certificates are backdated by this much, for hosts with slow clocks.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);
/// Polling interval for the CA files. Kubernetes updates a mounted Secret by swapping a symlink,
/// which produces no event on the files.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A warning is logged when the intermediate CA expires within this time.
const WARN_TIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// File names, matching those in a cert-manager Secret.
const ROOTS_FILE: &str = "ca.crt";
const CHAIN_FILE: &str = "tls.crt";
const KEY_FILE: &str = "tls.key";

/// Creates a root CA. Returns its certificate and private key in PEM.
///
/// # Errors
/// Fails if the random number generator is unavailable.
pub fn create_root(cluster: &str) -> Result<(String, String), Error> {
    let key = new_key()?;
    let mut params = authority_params(&format!("drover {cluster} root"), ROOT_LIFE);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let certificate =
        params.self_signed(&key).map_err(|e| Error::material("root CA certificate", e))?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Creates the controllers' intermediate CA, signed by a root. Returns its certificate and key in
/// PEM.
///
/// # Errors
/// The key is invalid or does not match the root certificate.
pub fn create_intermediate(
    cluster: &str,
    root_pem: &str,
    root_key_pem: &str,
) -> Result<(String, String), Error> {
    let issuer = issuer(root_pem, root_key_pem)?;
    let key = new_key()?;
    let mut params = authority_params(&format!("drover {cluster} controllers"), INTERMEDIATE_LIFE);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.use_authority_key_identifier_extension = true;
    let certificate = params
        .signed_by(&key, &issuer)
        .map_err(|e| Error::material("intermediate CA certificate", e))?;
    Ok((certificate.pem(), key.serialize_pem()))
}

fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate().map_err(|e| Error::material("cannot generate a key", e))
}

fn authority_params(name: &str, life: Duration) -> CertificateParams {
    let mut params = params(name, now(), life);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn params(name: &str, now: Duration, life: Duration) -> CertificateParams {
    let epoch = date_time_ymd(1970, 1, 1);
    let mut params = CertificateParams::default();
    params.not_before = epoch + now.saturating_sub(CLOCK_SKEW);
    params.not_after = epoch + now + life;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Builds an issuer from a CA certificate and its matching private key.
fn issuer(certificate_pem: &str, key_pem: &str) -> Result<Issuer<'static, KeyPair>, Error> {
    let key = key::read(key_pem).map_err(|e| {
        Error::Material(format!(
            "no usable private key ({e}); with cert-manager, set privateKey: {{algorithm: ECDSA}}"
        ))
    })?;
    let certificate = &certificates(certificate_pem).map_err(Error::Material)?[0];
    let is_authority = certificate::is_authority(certificate);
    if !is_authority.map_err(|e| Error::Material(e.to_string()))? {
        return Err(Error::Material(
            "not a CA certificate; with cert-manager, set isCA: true".into(),
        ));
    }
    let key_of_certificate = certificate::public_key(certificate)?;
    if key_of_certificate != key.subject_public_key_info() {
        return Err(Error::Material("the private key does not match the certificate".into()));
    }
    Issuer::from_ca_cert_der(certificate, key).map_err(|e| Error::material("CA certificate", e))
}

/// The intermediate CA, which signs machine certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The intermediate's certificate and those between it and the root, in PEM.
    pub(crate) chain_pem: String,
    /// The roots, in PEM.
    pub roots_pem: String,
    times: Times,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

/// The three files' contents.
#[derive(Clone, PartialEq, Eq)]
struct Files {
    roots: String,
    chain: String,
    key: String,
}

impl Files {
    fn read(dir: &Path) -> Result<Self, Error> {
        let read = |name: &str| {
            let path = dir.join(name);
            let bytes = std::fs::read(&path).map_err(|e| Error::file(&path, e));
            bytes.map(|bytes| drover_types::decode_lines(&bytes))
        };
        Ok(Self { roots: read(ROOTS_FILE)?, chain: read(CHAIN_FILE)?, key: read(KEY_FILE)? })
    }
}

impl Authority {
    /// Reads `ca.crt`, `tls.crt` and `tls.key` of a directory.
    ///
    /// # Errors
    /// A file is missing, or the files do not form a valid CA.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        Self::of(dir, &Files::read(dir)?)
    }

    fn of(dir: &Path, files: &Files) -> Result<Self, Error> {
        let chain = certificates(&files.chain);
        let chain = chain.map_err(|e| Error::file(&dir.join(CHAIN_FILE), e))?;
        certificates(&files.roots).map_err(|e| Error::file(&dir.join(ROOTS_FILE), e))?;
        let issuer = issuer(&files.chain, &files.key)
            .map_err(|e| Error::file(&dir.join(CHAIN_FILE), format!("{e} ({KEY_FILE})")))?;
        let times = certificate::times(&chain[0]);
        let times = times.map_err(|e| Error::file(&dir.join(CHAIN_FILE), e))?;
        Ok(Self { issuer, chain_pem: files.chain.clone(), roots_pem: files.roots.clone(), times })
    }

    /// Time until the CA certificate expires.
    #[must_use]
    pub fn expires_in(&self) -> Duration {
        Duration::from_secs(self.times.not_after).saturating_sub(now())
    }

    /// Time until the first of the trusted roots expires.
    #[must_use]
    pub fn root_expires_in(&self) -> Duration {
        expires_in(&self.roots_pem).unwrap_or_default()
    }

    /// Issues credentials for this process. The new key exists only in memory.
    ///
    /// # Errors
    /// The certificate does not chain to one of the roots.
    pub fn own_credentials(&self, identity: &Identity) -> Result<Credentials, Error> {
        let key = new_key()?;
        let leaf = self.sign(identity, &key, now())?;
        // The roots are included because a join token identifies one by its fingerprint.
        let chain = [leaf.as_str(), &self.chain_pem, &self.roots_pem].join("\n");
        let credentials = Credentials::new(&chain, &key.serialize_pem(), &self.roots_pem)?;
        let chain = certificates(&chain).map_err(Error::Material)?;
        credentials.trust.check(&chain).map_err(|problem| {
            Error::Material(format!(
                "{CHAIN_FILE} has expired or does not chain to a root in {ROOTS_FILE}: {problem}"
            ))
        })?;
        Ok(credentials)
    }

    /// Signs a machine's request. Returns the certificate, valid from `now`, and its chain in PEM.
    ///
    /// # Errors
    /// Signing failed.
    pub fn certify(
        &self,
        identity: &Identity,
        request: &SigningRequest,
        now: SystemTime,
    ) -> Result<String, Error> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok([self.sign(identity, &request.key, now)?.as_str(), &self.chain_pem].join("\n"))
    }

    /// Signs a leaf certificate. `now` is the time since the Unix epoch.
    pub(crate) fn sign(
        &self,
        identity: &Identity,
        key: &impl PublicKeyData,
        now: Duration,
    ) -> Result<String, Error> {
        let wrong = |e: rcgen::Error| Error::material("cannot sign the certificate", e);
        let mut params = params(&identity.machine.to_string(), now, LEAF_LIFE);
        // A certificate cannot outlive its CA.
        let end = date_time_ymd(1970, 1, 1) + Duration::from_secs(self.times.not_after);
        params.not_after = params.not_after.min(end);
        let uri = identity.to_string().try_into().map_err(wrong)?;
        params.subject_alt_names = vec![SanType::URI(uri)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer).map_err(wrong)?.pem())
    }

    /// Issues an HTTPS certificate for these host names or IP addresses. Returns its chain and key
    /// in PEM. It has no machine identity, so it is not accepted for mTLS within the cluster.
    ///
    /// # Errors
    /// A name is invalid, or signing failed.
    pub fn certify_web(&self, names: &[String]) -> Result<(String, String), Error> {
        let wrong = |e: rcgen::Error| Error::material("cannot issue the HTTPS certificate", e);
        let key = new_key()?;
        let mut params = params("drover web", now(), LEAF_LIFE);
        params.subject_alt_names = CertificateParams::new(names).map_err(wrong)?.subject_alt_names;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let leaf = params.signed_by(&key, &self.issuer).map_err(wrong)?.pem();
        Ok(([leaf.as_str(), &self.chain_pem].join("\n"), key.serialize_pem()))
    }

    /// Maintains a controller's credentials. They are issued from the CA files in `dir`, and
    /// reissued when the files change, half of their lifetime has passed, or the clock is set back.
    ///
    /// # Errors
    /// The files are unusable at startup. Later failures are logged, and the previous CA stays in
    /// use.
    pub fn keep(
        dir: &Path,
        identity: &Identity,
    ) -> Result<(watch::Receiver<Arc<Self>>, CredentialsWatch), Error> {
        let mut files = Files::read(dir)?;
        let first = Self::of(dir, &files)?;
        let credentials = first.own_credentials(identity).map_err(|e| Error::file(dir, e))?;
        first.warn_of_expiry(dir);
        let (authorities, authority) = watch::channel(Arc::new(first));
        let (made, newest) = watch::channel(Some(Arc::new(credentials)));
        let (dir, identity) = (dir.to_owned(), identity.clone());
        drover_telemetry::tasks::spawn("certificate renewal", async move {
            let mut last_error = None;
            while !made.is_closed() {
                sleep_until(Instant::now() + POLL_INTERVAL).await;
                let is_due = made.borrow().as_ref().is_none_or(|own| own.is_outdated());
                let renewed = Files::read(&dir).and_then(|read| {
                    if read == files && !is_due {
                        return Ok(None);
                    }
                    let authority = Self::of(&dir, &read)?;
                    let credentials =
                        authority.own_credentials(&identity).map_err(|e| Error::file(&dir, e))?;
                    Ok(Some((read, authority, credentials)))
                });
                match renewed {
                    Ok(None) => last_error = None,
                    Ok(Some((read, authority, credentials))) => {
                        if read != files {
                            tracing::info!(dir = %dir.display(), "reloaded the CA files");
                        }
                        authority.warn_of_expiry(&dir);
                        (files, last_error) = (read, None);
                        authorities.send_replace(Arc::new(authority));
                        made.send_replace(Some(Arc::new(credentials)));
                    }
                    // Logged once: the files may be read in the middle of an update.
                    Err(error) if last_error.as_ref() == Some(&error) => {}
                    Err(error) => {
                        tracing::error!(%error, "cannot reload the CA files; keeping the previous CA");
                        last_error = Some(error);
                    }
                }
            }
        });
        Ok((authority, newest))
    }

    fn warn_of_expiry(&self, dir: &Path) {
        let left = Duration::from_secs(self.times.not_after).saturating_sub(now());
        if left < WARN_TIME {
            tracing::warn!(
                dir = %dir.display(),
                days_left = left.as_secs() / 86400,
                "the controllers' CA certificate expires soon: replace tls.crt and tls.key \
                 (vpsctl cluster init --renew)"
            );
        }
    }
}

/// Generates a private key in PEM, for a machine to store in a file.
///
/// # Errors
/// Fails if the random number generator is unavailable.
pub fn new_key_pem() -> Result<String, Error> {
    Ok(new_key()?.serialize_pem())
}

/// Time until the first of these PEM certificates expires; `None` if there is no valid one.
#[must_use]
pub fn expires_in(pem: &str) -> Option<Duration> {
    let all = certificates(pem).ok()?;
    let first = all.iter().filter_map(|one| Some(certificate::times(one).ok()?.not_after)).min()?;
    Some(Duration::from_secs(first).saturating_sub(now()))
}
