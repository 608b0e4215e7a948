//! The address and credentials of a target.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use http::Uri;
use rustls::RootCertStore;

use crate::{Error, Result};

/// Where a target stores its objects. It displays without credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A bucket on an S3-compatible server.
    S3(S3Location),
    /// An existing directory, usually a mounted network filesystem.
    Directory(PathBuf),
}

/// The settings of an S3 target. Nothing comes from the environment or a metadata service.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct S3Location {
    /// The server's URL, without the bucket: `https://s3.example.com`.
    pub endpoint: String,
    /// An existing bucket.
    pub bucket: String,
    /// A folder in the bucket. May be empty.
    pub prefix: String,
    /// The region that requests are signed for. Empty means `us-east-1`.
    pub region: String,
    /// The access key ID.
    pub access_key: String,
    /// The secret access key.
    pub secret_key: String,
    /// Certificate authorities to trust instead of the system's.
    pub ca_pem: Option<String>,
    /// Puts the bucket into the host name instead of the path.
    pub virtual_hosted: bool,
}

impl From<drover_proto::v1::S3Location> for Location {
    fn from(s3: drover_proto::v1::S3Location) -> Self {
        Self::S3(S3Location {
            endpoint: s3.endpoint,
            bucket: s3.bucket,
            prefix: s3.prefix,
            region: if s3.region.is_empty() { "us-east-1".into() } else { s3.region },
            access_key: s3.access_key_id,
            secret_key: s3.secret_access_key,
            ca_pem: Some(s3.ca_pem).filter(|pem| !pem.is_empty()),
            virtual_hosted: s3.virtual_hosted,
        })
    }
}

impl Location {
    /// Checks the settings without contacting the target.
    pub fn validate(&self) -> Result<()> {
        match self {
            Self::S3(s3) => s3.validate(),
            Self::Directory(path) if path.is_absolute() => Ok(()),
            Self::Directory(path) => {
                Err(Error::invalid(format!("directory {path:?}: use an absolute path")))
            }
        }
    }
}

impl S3Location {
    fn validate(&self) -> Result<()> {
        if !is_plain_name(&self.bucket) {
            return Err(Error::invalid(format!(
                "bucket {:?}: give only the bucket's name (letters, digits, '-', '_' and '.')",
                self.bucket
            )));
        }
        // S3 limits a whole key to 1024 bytes.
        if self.prefix.len() > 512 {
            return Err(Error::invalid("the prefix is too long: use at most 512 characters"));
        }
        if !self.folders().all(is_plain_name) {
            return Err(Error::invalid(format!(
                "prefix {:?}: use names of letters, digits, '-', '_' and '.', separated by '/'",
                self.prefix
            )));
        }
        if !is_plain_name(self.signing_region()) {
            let region = &self.region;
            return Err(Error::invalid(format!("region {region:?}: use a name like us-east-1")));
        }
        for (field, value) in [("access key", &self.access_key), ("secret key", &self.secret_key)] {
            if value.is_empty() {
                return Err(Error::invalid(format!("the S3 {field} is required")));
            }
            if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(Error::invalid(format!(
                    "the S3 {field} contains whitespace or non-ASCII characters: copy it again"
                )));
            }
        }
        self.request_endpoint()?;
        self.custom_roots().map(drop)
    }

    pub(crate) fn folders(&self) -> impl Iterator<Item = &str> {
        self.prefix.split('/').filter(|folder| !folder.is_empty())
    }

    pub(crate) fn signing_region(&self) -> &str {
        if self.region.is_empty() { "us-east-1" } else { &self.region }
    }

    /// The scheme and host of requests. Errors omit the endpoint, which could hold a password.
    pub(crate) fn request_endpoint(&self) -> Result<String> {
        let malformed = || {
            Error::invalid(
                "the S3 endpoint must be a URL like https://s3.example.com, with an optional port \
                 but no bucket, path or user",
            )
        };
        let uri: Uri = self.endpoint.parse().map_err(|_| malformed())?;
        let (Some(scheme @ ("http" | "https")), Some(authority), "/", None) =
            (uri.scheme_str(), uri.authority(), uri.path(), uri.query())
        else {
            return Err(malformed());
        };
        let host = authority.host();
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let has_only_host_and_port = authority.port_u16().is_some() || authority == host;
        if authority.as_str().contains('@')
            || !has_only_host_and_port
            || !(is_address || is_plain_name(host))
        {
            return Err(malformed());
        }
        match (self.virtual_hosted, is_address) {
            (false, _) => Ok(format!("{scheme}://{authority}")),
            (true, false) => Ok(format!("{scheme}://{}.{authority}", self.bucket)),
            (true, true) => Err(Error::invalid(
                "virtual-hosted requests need a host name in the S3 endpoint: use path-style \
                 requests with an IP address",
            )),
        }
    }

    pub(crate) fn custom_roots(&self) -> Result<Option<RootCertStore>> {
        let malformed =
            || Error::invalid("the S3 CA is not a certificate: give one or more in PEM format");
        let parse = |pem| drover_https::parse_roots(pem).ok_or_else(malformed);
        self.ca_pem.as_deref().map(parse).transpose()
    }
}

/// Whether `name` can be part of a path or URL without escaping.
pub(crate) fn is_plain_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..")
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3(s3) => s3.fmt(f),
            Self::Directory(path) => path.display().fmt(f),
        }
    }
}

impl fmt::Display for S3Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.endpoint.trim_end_matches('/'), self.bucket)?;
        self.folders().try_for_each(|folder| write!(f, "/{folder}"))
    }
}

impl fmt::Debug for S3Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
