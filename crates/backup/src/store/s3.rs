//! Objects in an S3 bucket.

use std::error::Error as StdError;
use std::iter::successors;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig};
use tokio::time::timeout;

use super::http::{Failure, Transport};
use super::{Folder, Store};
use crate::error::optional;
use crate::{Error, ErrorKind, Result, S3Location};

/// Bounds the pages of a listing. A domain with 10 TiB of packs has 1,300.
const LIST_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// For one attempt of a small request. Larger requests get more.
    pub(crate) request: Duration,
    /// No retry begins later than this after the first attempt.
    pub(crate) retries: Duration,
}

impl Timeouts {
    /// Outlasts the restart of a server.
    pub(crate) const JOB: Self =
        Self { request: Duration::from_secs(30), retries: Duration::from_secs(180) };
    /// For interactive checks, which must fail quickly.
    pub(crate) const CHECK: Self =
        Self { request: Duration::from_secs(10), retries: Duration::from_secs(2) };
}

pub(crate) struct S3Store {
    client: AmazonS3,
    /// Adds `x-amz-checksum-sha256` to uploads, which buckets with Object Lock require.
    with_checksums: AmazonS3,
    /// Set once the server has accepted an upload only without that header.
    rejects_checksums: AtomicBool,
    location: S3Location,
}

impl S3Store {
    pub(crate) fn new(location: &S3Location, timeouts: Timeouts) -> Result<Self> {
        let backoff = BackoffConfig {
            init_backoff: timeouts.retries / 1000,
            max_backoff: timeouts.retries / 12,
            base: 3.0,
        };
        // Only the time limits the retries: the pauses are random, and can all be short.
        let retry =
            RetryConfig { backoff, max_retries: usize::MAX, retry_timeout: timeouts.retries };
        // With both keys set, the builder creates no other credential provider.
        let builder = AmazonS3Builder::new()
            .with_access_key_id(&location.access_key)
            .with_secret_access_key(&location.secret_key)
            .with_endpoint(location.request_endpoint()?)
            .with_bucket_name(&location.bucket)
            .with_region(location.signing_region())
            .with_virtual_hosted_style_request(location.virtual_hosted)
            .with_allow_http(true)
            // Servers differ in how a bulk deletion reports missing keys, and some lack it.
            .with_disable_bulk_delete(true)
            .with_retry(retry)
            .with_http_connector(Transport::new(location, timeouts.request)?);
        let build = |builder: AmazonS3Builder| {
            builder.build().map_err(|error| Error::invalid(format!("{location}: {error}")))
        };
        Ok(Self {
            with_checksums: build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?,
            client: build(builder)?,
            rejects_checksums: AtomicBool::new(false),
            location: location.clone(),
        })
    }

    async fn upload(&self, client: &AmazonS3, name: &str, payload: PutPayload) -> Result<()> {
        let result = client.put(&self.path(name), payload).await;
        result.map(drop).map_err(|error| self.explain("write", name, &error))
    }

    /// A caller that may not list the whole bucket gets status 403 for a missing object, too.
    async fn explain_denied_read(&self, name: &str, denied: Error) -> Error {
        let Some((folder, object)) = name.rsplit_once('/') else { return denied };
        match self.list(folder).await {
            Ok(listed) if listed.objects.iter().all(|(other, _)| other != object) => {
                Error::new(ErrorKind::NotFound, format!("{}/{name} does not exist", self.location))
            }
            _ => denied,
        }
    }

    fn path(&self, name: &str) -> Path {
        self.location.folders().chain(name.split('/')).collect()
    }

    fn explain(&self, verb: &str, name: &str, error: &object_store::Error) -> Error {
        let (kind, problem) = match failure(error) {
            Some(Failure::Failed(kind, problem)) => (*kind, problem.clone()),
            _ => (ErrorKind::Rejected, format!("{error}: check that the endpoint is an S3 server")),
        };
        Error::new(kind, format!("cannot {verb} {}/{name}: {problem}", self.location))
    }
}

fn failure(error: &object_store::Error) -> Option<&Failure> {
    successors(Some(error as &dyn StdError), |&error| error.source())
        .find_map(|error| error.downcast_ref())
}

#[async_trait]
impl Store for S3Store {
    async fn put(&self, name: &str, parts: Vec<Bytes>) -> Result<()> {
        let payload: PutPayload = parts.into_iter().collect();
        if self.rejects_checksums.load(Ordering::Relaxed) {
            return self.upload(&self.client, name, payload).await;
        }
        match self.upload(&self.with_checksums, name, payload.clone()).await {
            Err(error) if error.kind() == ErrorKind::Rejected => {
                self.upload(&self.client, name, payload).await?;
                self.rejects_checksums.store(true, Ordering::Relaxed);
                Ok(())
            }
            result => result,
        }
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Vec<u8>> {
        match self.client.get_range(&self.path(name), range).await {
            Ok(data) => Ok(data.into()),
            Err(error) if matches!(failure(&error), Some(Failure::BeyondEnd)) => Ok(Vec::new()),
            Err(error) => Err(match self.explain("read", name, &error) {
                error if error.kind() == ErrorKind::Credentials => {
                    self.explain_denied_read(name, error).await
                }
                error => error,
            }),
        }
    }

    async fn list(&self, folder: &str) -> Result<Folder> {
        let path = self.path(folder);
        let Ok(result) = timeout(LIST_TIMEOUT, self.client.list_with_delimiter(Some(&path))).await
        else {
            let message = format!("listing {}/{folder} timed out: check the server", self.location);
            return Err(Error::new(ErrorKind::Unreachable, message));
        };
        let listing = result.map_err(|error| self.explain("list", folder, &error))?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        Ok(Folder {
            objects: listing.objects.iter().map(|o| (name(&o.location), o.size)).collect(),
            folders: listing.common_prefixes.iter().map(name).collect(),
        })
    }

    async fn delete(&self, name: &str) -> Result<()> {
        let result = self.client.delete(&self.path(name)).await;
        optional(result.map_err(|error| self.explain("delete", name, &error))).map(drop)
    }
}

impl std::fmt::Debug for S3Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.location.fmt(f)
    }
}
