//! The HTTP client below the S3 client: TLS, deadlines, and the meaning of error responses.
//!
//! It receives each response completely, so the S3 client's retries also cover a broken body. It follows
//! no redirect and uses no proxy: requests go to the configured endpoint only.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use async_trait::async_trait;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService,
};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tower::util::MapResponse;

use super::socket::QuickAck;
use crate::{Error, ErrorKind, Result, S3Location};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Below the 20 s after which Amazon closes an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// A request gets one more timeout for this much data: 70 kB/s at 30 s.
const BYTES_PER_TIMEOUT: f64 = (2 << 20) as f64;
/// Amazon's limit for an object that is uploaded in one request.
const RESPONSE_BYTES_MAX: usize = 5 << 30;
/// Bounds the allocation that a Content-Length causes before data arrives.
const PREALLOCATED_BYTES_MAX: usize = 16 << 20;

type TcpConnector =
    MapResponse<connect::HttpConnector, fn(TokioIo<TcpStream>) -> TokioIo<QuickAck>>;

/// Why a request failed. The S3 client passes it on as the source of its own error.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{1}")]
    Failed(ErrorKind, String),
    #[error("the range begins after the end of the object")]
    BeyondEnd,
}

#[derive(Debug, Clone)]
pub(super) struct Transport {
    client: Client<HttpsConnector<TcpConnector>, HttpRequestBody>,
    timeout: Duration,
}

impl Transport {
    pub(super) fn new(location: &S3Location, timeout: Duration) -> Result<Self> {
        let mut tcp = connect::HttpConnector::new();
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls_config(location)?)
            .https_or_http()
            .enable_http1()
            .wrap_connector(TcpConnector::new(tcp, QuickAck::wrap));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(connector);
        Ok(Self { client, timeout })
    }

    fn deadline(&self, start: Instant, bytes: usize) -> Instant {
        start + self.timeout.mul_f64(1.0 + bytes as f64 / BYTES_PER_TIMEOUT)
    }
}

fn tls_config(location: &S3Location) -> Result<ClientConfig> {
    match location.custom_roots()? {
        Some(roots) => Ok(drover_https::trusting(roots)),
        None if location.request_endpoint()?.starts_with("http:") => {
            Ok(drover_https::trusting(RootCertStore::empty()))
        }
        None => drover_https::trusting_system().map_err(|error| {
            Error::invalid(format!("{location}: {error}: install ca-certificates, or give a CA"))
        }),
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let timed_out = |_| unreachable("the request timed out");
        let deadline = self.deadline(Instant::now(), request.body().content_length());
        let prefix_bytes = requested_prefix(request.headers());
        let response = timeout_at(deadline, self.client.request(request)).await;
        let (mut head, mut body) = response.map_err(timed_out)?.map_err(broken)?.into_parts();

        let length = head.headers.get(http::header::CONTENT_LENGTH);
        let length = length.and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0);
        let mut data = Vec::with_capacity(PREALLOCATED_BYTES_MAX.min(length));
        let start = Instant::now();
        while let Some(frame) =
            timeout_at(self.deadline(start, data.len()), body.frame()).await.map_err(timed_out)?
        {
            match frame {
                Ok(frame) => data.extend_from_slice(frame.data_ref().map_or(&[], |bytes| bytes)),
                Err(error) => return Err(broken(error)),
            }
            if data.len() > RESPONSE_BYTES_MAX {
                return Err(failed(ErrorKind::Rejected, "the response is too large"));
            }
        }
        if !head.status.is_success() {
            return Err(refusal(head.status, &String::from_utf8_lossy(&data)));
        }
        if prefix_bytes.is_some_and(|bytes| (1..=bytes).contains(&data.len())) {
            mark_as_range(&mut head, data.len());
        }
        Ok(HttpResponse::from_parts(head, data.into()))
    }
}

/// The length of the requested range, if it begins at the start of the object.
fn requested_prefix(headers: &http::HeaderMap) -> Option<usize> {
    let last = headers.get(http::header::RANGE)?.to_str().ok()?.strip_prefix("bytes=0-")?;
    last.parse::<usize>().ok()?.checked_add(1)
}

/// A server may answer a range that covers the whole object with status 200 (RFC 9110, section
/// 14.2), as Backblaze B2 does. The S3 client accepts only 206.
fn mark_as_range(head: &mut http::response::Parts, length: usize) {
    if head.status == StatusCode::OK
        && let Ok(range) = format!("bytes 0-{}/{length}", length - 1).parse()
    {
        head.status = StatusCode::PARTIAL_CONTENT;
        head.headers.insert(http::header::CONTENT_RANGE, range);
    }
}

/// The S3 client retries only errors of the kind `Request`. All our requests are idempotent.
fn failed(kind: ErrorKind, message: impl Into<String>) -> HttpError {
    let retry = kind == ErrorKind::Unreachable;
    let class = if retry { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
    HttpError::new(class, Failure::Failed(kind, message.into()))
}

fn unreachable(problem: impl std::fmt::Display) -> HttpError {
    failed(ErrorKind::Unreachable, format!("{problem}: check the S3 server and the network"))
}

fn broken(error: impl std::error::Error + 'static) -> HttpError {
    let mut cause: &(dyn std::error::Error + 'static) = &error;
    // An I/O error's `source` skips the error that it wraps.
    while let Some(next) = match cause.downcast_ref::<io::Error>() {
        Some(io) => io.get_ref().map(|inner| inner as _).or_else(|| io.source()),
        None => cause.source(),
    } {
        cause = next;
    }
    if cause.is::<rustls::Error>() {
        let advice = "check the endpoint's scheme and host name, and the target's CA";
        return failed(ErrorKind::Rejected, format!("TLS failed: {cause}: {advice}"));
    }
    unreachable(cause)
}

/// Only the error's code is repeated: the rest of the body can quote the signed request.
fn refusal(status: StatusCode, body: &str) -> HttpError {
    let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>"));
    let code = code.map_or("", |(code, _)| code);
    let code: String = code.chars().filter(char::is_ascii_alphanumeric).take(64).collect();
    let problem = format!("the server returned {} {code}", status.as_u16());
    let problem = problem.trim_end();
    // Ceph, Garage and Backblaze report an exhausted quota with status 403.
    let is_full = ["Quota", "StorageFull", "InsufficientCapacity"].iter().any(|c| code.contains(c))
        || ["quota is reached", "cap exceeded"].iter().any(|text| body.contains(text));
    let (kind, advice) = match (status.as_u16(), code.as_str()) {
        (status, _) if is_full || status == 507 => (
            ErrorKind::Full,
            "the target is full; free space, raise its quota or keep fewer backups",
        ),
        (416, _) => return HttpError::new(HttpErrorKind::Unknown, Failure::BeyondEnd),
        (_, "NoSuchBucket") => (ErrorKind::BucketMissing, "create the bucket, or correct its name"),
        // A bare 404 may come from a proxy, and is no proof that the object is gone.
        (404, "NoSuchKey") => (ErrorKind::NotFound, "the object does not exist"),
        (_, "RequestTimeTooSkewed") => (ErrorKind::Rejected, "correct this machine's clock"),
        (400, _) if body.contains("Object Lock") => (
            ErrorKind::Rejected,
            "the bucket has Object Lock, but its server does not accept x-amz-checksum-sha256; \
             upgrade the server, or use versioning without a default retention",
        ),
        (_, "InvalidObjectState") => (ErrorKind::Rejected, "move the object out of the archive"),
        (300..=399, _) | (_, "AuthorizationHeaderMalformed") => {
            (ErrorKind::Rejected, "check the target's endpoint and region")
        }
        (401 | 403, _) => (
            ErrorKind::Credentials,
            "check the access key, the secret key and their permissions for the bucket",
        ),
        (408 | 409 | 429 | 500 | 502.., _)
        | (_, "RequestTimeout" | "IncompleteBody" | "BadDigest" | "XAmzContentSHA256Mismatch") => {
            return unreachable(problem);
        }
        _ => (ErrorKind::Rejected, "check that the endpoint is an S3 server, and see its log"),
    };
    failed(kind, format!("{problem}: {advice}"))
}
