//! Downloads an image over HTTP or HTTPS, with a limit on redirects. It has an idle timeout but no
//! overall one, because a healthy download can take arbitrarily long.

use std::time::Duration;

use bytes::Bytes;
use drover_types::ImageUrl;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, LOCATION, USER_AGENT};
use http::uri::Scheme;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use tokio::time::timeout;

const REDIRECTS_MAX: usize = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the response headers, and between chunks of the body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A download in progress.
#[derive(Debug)]
pub(super) struct Download {
    body: Incoming,
    /// The Content-Length, if present.
    pub(super) bytes: Option<u64>,
}

/// Starts a download. Error messages begin with the field name.
pub(super) async fn get(url: &ImageUrl) -> Result<Download, String> {
    let mut at = url.clone();
    for _ in 0..=REDIRECTS_MAX {
        let wrong = |what: &str| format!("url: {at}: {what}");
        let response = timeout(IDLE_TIMEOUT, send_request(at.uri())).await;
        let response = response.map_err(|_| wrong("the server is not responding"))??;
        let header = |name| {
            response.headers().get(name).and_then(|value| str::from_utf8(value.as_bytes()).ok())
        };
        if response.status().is_redirection() {
            let to =
                header(LOCATION).ok_or_else(|| wrong("the redirect has no Location header"))?;
            at = follow(&at, to)?;
            continue;
        }
        if response.status() != StatusCode::OK {
            return Err(wrong(&format!("the server returned {}", response.status())));
        }
        if let Some(coding) = header(CONTENT_ENCODING).filter(|coding| *coding != "identity") {
            return Err(wrong(&format!(
                "the server sent a compressed response ({coding}), which was not requested"
            )));
        }
        let bytes = header(CONTENT_LENGTH).and_then(|value| value.parse().ok());
        return Ok(Download { body: response.into_body(), bytes });
    }
    Err(format!("url: {url}: more than {REDIRECTS_MAX} redirects"))
}

impl Download {
    /// The next chunk of the body; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            let silence = || format!("url: no data received for {} s", IDLE_TIMEOUT.as_secs());
            let frame = timeout(IDLE_TIMEOUT, self.body.frame()).await.map_err(|_| silence())?;
            match frame {
                None => return Ok(None),
                Some(Err(err)) => return Err(format!("url: the download was interrupted: {err}")),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
            }
        }
    }
}

async fn send_request(uri: &Uri) -> Result<Response<Incoming>, String> {
    let wrong = |err: &dyn std::error::Error| {
        let mut text = format!("url: {uri}: {err}");
        let mut source = err.source();
        while let Some(cause) = source {
            text = format!("{text}: {cause}");
            source = cause.source();
        }
        text
    };
    let request = Request::get(uri)
        .header(USER_AGENT, concat!("drover-agent/", env!("CARGO_PKG_VERSION")))
        .body(Empty::<Bytes>::new())
        .map_err(|err| wrong(&err))?;
    let mut tcp = HttpConnector::new();
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let builder = Client::builder(TokioExecutor::new());
    if uri.scheme() == Some(&Scheme::HTTP) {
        return builder.build(tcp).request(request).await.map_err(|err| wrong(&err));
    }
    tcp.enforce_http(false);
    // Select the crypto provider explicitly, in case others are linked in.
    let tls = HttpsConnectorBuilder::new()
        .with_provider_and_native_roots(rustls::crypto::ring::default_provider())
        .map_err(|err| {
            format!(
                "url: {uri}: the node's trust store has no certificates (install ca-certificates): \
             {err}"
            )
        })?
        .https_only()
        .enable_http1()
        .wrap_connector(tcp);
    builder.build(tls).request(request).await.map_err(|err| wrong(&err))
}

/// The target of a redirect, which may be relative.
fn follow(from: &ImageUrl, to: &str) -> Result<ImageUrl, String> {
    let uri = from.uri();
    let next = from
        .join(to)
        .map_err(|rejection| format!("url: {from}: cannot follow the redirect: {rejection}"))?;
    if uri.scheme() == Some(&Scheme::HTTPS) && next.uri().scheme() == Some(&Scheme::HTTP) {
        return Err(format!("url: {from}: refused an insecure redirect from https to {next}"));
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An https URL on a plaintext server fails in the TLS handshake.
    #[tokio::test]
    async fn https_urls_use_tls() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/disk", listener.local_addr().unwrap());
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let first = stream.read_u8().await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
            first
        });
        let error = get(&url.parse().unwrap()).await.unwrap_err();
        assert!(error.starts_with(&format!("url: {url}: ")), "{error}");
        if !error.contains("no certificates") {
            const TLS_HANDSHAKE: u8 = 22;
            assert_eq!(server.await.unwrap(), TLS_HANDSHAKE);
        }
    }

    #[test]
    fn redirects_are_followed_but_never_downgrade_to_http() {
        let from: ImageUrl = "https://a.example/x/y".parse().unwrap();
        let to = |to: &str| follow(&from, to).map(|url| url.to_string());
        assert_eq!(to("/z?q").unwrap(), "https://a.example/z?q");
        assert_eq!(to("https://b.example/z").unwrap(), "https://b.example/z");
        assert!(to("http://a.example/z").unwrap_err().contains("refused"));
        assert!(to("file:///etc/shadow").is_err());
        assert_eq!(to("z").unwrap(), "https://a.example/x/z");
    }
}
