//! Downloads an image over HTTP or HTTPS, with a limit on redirects. It has an idle timeout but no
//! overall one, because a healthy download can take arbitrarily long.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use drover_types::ImageUrl;
use drover_types::StablePhrase::DownloadFailed;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, LOCATION, USER_AGENT};
use http::uri::Scheme;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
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

/// Decides where a download may connect.
#[derive(Debug, Clone)]
pub(super) struct Filter {
    allows_port: fn(u16) -> bool,
    allows_address: fn(IpAddr) -> bool,
    /// Exceptions to `allows_address`.
    refused: Arc<BTreeSet<IpAddr>>,
}

impl Filter {
    /// Allows everything.
    pub(super) fn any() -> Self {
        Self { allows_port: |_| true, allows_address: |_| true, refused: Arc::default() }
    }

    /// Allows ports 80 and 443 of public addresses, except the cluster's own.
    pub(super) fn public(cluster: Vec<IpAddr>) -> Self {
        Self {
            allows_port: |port| matches!(port, 80 | 443),
            allows_address: is_public,
            refused: Arc::new(cluster.into_iter().map(destination).collect()),
        }
    }

    fn allows(&self, address: IpAddr) -> bool {
        (self.allows_address)(address) && !self.refused.contains(&destination(address))
    }
}

/// The IPv4 address that a mapped or NAT64 address leads to, or else the address itself.
fn destination(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(ip) if matches!(ip.segments(), [0x64, 0xff9b, 0, 0, 0, 0, ..]) => {
            Ipv4Addr::from_bits(ip.to_bits() as u32).into()
        }
        other => other.to_canonical(),
    }
}

/// Whether the address is on the Internet, according to IANA's registries of special addresses.
fn is_public(address: IpAddr) -> bool {
    match destination(address) {
        IpAddr::V4(ip) => {
            let is_special = matches!(
                ip.octets(),
                [0 | 224..=255, ..] | [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18..=19, ..]
            );
            let is_local = ip.is_loopback() || ip.is_private() || ip.is_link_local();
            !(is_special || is_local || ip.is_documentation())
        }
        IpAddr::V6(ip) => match ip.segments() {
            // Teredo and other protocols, documentation, and 6to4.
            [0x2001, 0..=0x1ff | 0xdb8, ..] | [0x2002 | 0x3fff, ..] => false,
            [first, ..] => first >> 13 == 1,
        },
    }
}

/// Starts a download. Error messages begin with the field name.
pub(super) async fn get(url: &ImageUrl, filter: &Filter) -> Result<Download, String> {
    let mut at = url.clone();
    for _ in 0..=REDIRECTS_MAX {
        let wrong = |what: &str| format!("{DownloadFailed}{at}: {what}");
        if at.uri().port_u16().is_some_and(|port| !(filter.allows_port)(port)) {
            return Err(wrong("this import requires port 80 or 443 of a public address"));
        }
        let response = timeout(IDLE_TIMEOUT, send_request(at.uri(), filter)).await;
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
    Err(format!("{DownloadFailed}{url}: more than {REDIRECTS_MAX} redirects"))
}

impl Download {
    /// The next chunk of the body; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            let silence =
                || format!("{DownloadFailed}no data received for {} s", IDLE_TIMEOUT.as_secs());
            let frame = timeout(IDLE_TIMEOUT, self.body.frame()).await.map_err(|_| silence())?;
            match frame {
                None => return Ok(None),
                Some(Err(err)) => {
                    return Err(format!("{DownloadFailed}the download was interrupted: {err}"));
                }
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
            }
        }
    }
}

/// The allowed addresses of a host. The connection uses this very list, so a name that resolves
/// differently each time gains nothing.
async fn resolve(host: &str, filter: &Filter) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    let found = tokio::net::lookup_host((host, 0)).await?;
    let allowed: Vec<_> = found.filter(|address| filter.allows(address.ip())).collect();
    if allowed.is_empty() {
        return Err(io::Error::other(
            "the host has no public address outside the cluster, which this import requires",
        ));
    }
    Ok(allowed.into_iter())
}

async fn send_request(uri: &Uri, filter: &Filter) -> Result<Response<Incoming>, String> {
    let wrong = |err: &dyn std::error::Error| {
        let mut text = format!("{DownloadFailed}{uri}: {err}");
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
    // The connector does not pass a literal address to its resolver.
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    if host.parse::<IpAddr>().is_ok() {
        drop(resolve(host, filter).await.map_err(|err| wrong(&err))?);
    }
    let filter = filter.clone();
    let resolver = tower::service_fn(move |name: Name| {
        let filter = filter.clone();
        async move { resolve(name.as_str(), &filter).await }
    });
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let builder = Client::builder(TokioExecutor::new());
    if uri.scheme() == Some(&Scheme::HTTP) {
        return builder.build(tcp).request(request).await.map_err(|err| wrong(&err));
    }
    tcp.enforce_http(false);
    let config = drover_https::trusting_system().map_err(|err| {
        format!(
            "{DownloadFailed}{uri}: the node's trust store has no certificates (install \
             ca-certificates): {err}"
        )
    })?;
    let tls = HttpsConnectorBuilder::new().with_tls_config(config);
    let tls = tls.https_only().enable_http1().wrap_connector(tcp);
    builder.build(tls).request(request).await.map_err(|err| wrong(&err))
}

/// The target of a redirect, which may be relative.
fn follow(from: &ImageUrl, to: &str) -> Result<ImageUrl, String> {
    let uri = from.uri();
    let next = from.join(to).map_err(|rejection| {
        format!("{DownloadFailed}{from}: cannot follow the redirect: {rejection}")
    })?;
    if uri.scheme() == Some(&Scheme::HTTPS) && next.uri().scheme() == Some(&Scheme::HTTP) {
        return Err(format!(
            "{DownloadFailed}{from}: refused an insecure redirect from https to {next}"
        ));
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
        let error = get(&url.parse().unwrap(), &Filter::any()).await.unwrap_err();
        assert!(error.starts_with(&format!("url: {url}: ")), "{error}");
        if !error.contains("no certificates") {
            const TLS_HANDSHAKE: u8 = 22;
            assert_eq!(server.await.unwrap(), TLS_HANDSHAKE);
        }
    }

    #[test]
    fn only_internet_addresses_are_public() {
        let special = "0.0.0.0 10.1.2.3 100.64.0.1 127.9.9.9 169.254.1.1 172.31.0.1 192.0.0.8 \
            192.168.0.1 198.19.0.1 203.0.113.1 224.0.0.1 255.255.255.255 :: ::1 ::10.0.0.1 \
            ::ffff:127.0.0.1 64:ff9b::10.0.0.1 64:ff9b:1::1 2001::1 2001:db8::1 2002:a00:1:: fd00::1 \
            fe80::1 ff02::1";
        let public = "11.0.0.1 100.128.0.1 172.32.0.1 ::ffff:11.0.0.1 64:ff9b::11.0.0.1 2a00::1";
        for (addresses, expected) in [(special, false), (public, true)] {
            for address in addresses.split_whitespace() {
                assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
            }
        }
    }

    #[test]
    fn the_public_filter_refuses_the_cluster_and_other_ports() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let filter = Filter::public(vec![ip("11.0.0.1"), ip("2a00::1")]);
        for own in ["11.0.0.1", "::ffff:11.0.0.1", "64:ff9b::11.0.0.1", "2a00::1"] {
            assert!(!filter.allows(ip(own)), "{own}");
        }
        assert!(filter.allows(ip("11.0.0.2")) && !filter.allows(ip("10.0.0.1")));
        assert_eq!([80, 443, 22, 8080].map(filter.allows_port), [true, true, false, false]);
    }

    /// One loopback server is allowed, and redirects to another one that is not.
    #[tokio::test]
    async fn the_filter_applies_to_names_literals_and_redirects() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let forbidden = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        forbidden.set_nonblocking(true).unwrap();
        let port = forbidden.local_addr().unwrap().port();
        for host in ["127.0.0.1", "localhost", "2130706433", "[::ffff:127.0.0.1]"] {
            let allowed = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
            let url = format!("http://{}/", allowed.local_addr().unwrap());
            tokio::spawn(async move {
                let (mut stream, _) = allowed.accept().await.unwrap();
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                let answer =
                    format!("HTTP/1.1 302 Found\r\nLocation: http://{host}:{port}/\r\n\r\n");
                stream.write_all(answer.as_bytes()).await.unwrap();
            });
            let filter =
                Filter { allows_address: |ip| ip == IpAddr::from([127, 0, 0, 2]), ..Filter::any() };
            let error = get(&url.parse().unwrap(), &filter).await.unwrap_err();
            assert!(error.contains(host) && error.contains("no public address"), "{error}");
        }
        assert_eq!(forbidden.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[tokio::test]
    async fn the_port_of_a_redirect_is_checked() {
        use std::sync::atomic::{AtomicU16, Ordering};
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        static ALLOWED_PORT: AtomicU16 = AtomicU16::new(0);
        let forbidden = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        forbidden.set_nonblocking(true).unwrap();
        let target = format!("http://{}/", forbidden.local_addr().unwrap());
        let answer = format!("HTTP/1.1 302 Found\r\nLocation: {target}\r\n\r\n");
        let allowed = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = allowed.local_addr().unwrap();
        ALLOWED_PORT.store(address.port(), Ordering::Relaxed);
        tokio::spawn(async move {
            let (mut stream, _) = allowed.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(answer.as_bytes()).await.unwrap();
        });
        let filter = Filter {
            allows_port: |port| port == ALLOWED_PORT.load(Ordering::Relaxed),
            ..Filter::any()
        };
        let url: ImageUrl = format!("http://{address}/").parse().unwrap();
        let error = get(&url, &filter).await.unwrap_err();
        assert!(error.contains(&target) && error.contains("port 80 or 443"), "{error}");
        assert_eq!(forbidden.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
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
