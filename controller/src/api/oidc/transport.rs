//! Connects the `openidconnect` crate to the controller's HTTP client.
//!
//! Each request has a deadline and a size limit, and redirects are not followed.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use drover_proto::v1::OidcProvider;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{HeaderValue, USER_AGENT};
use openidconnect::url::{Host, Url};
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use tokio::time::timeout;

use crate::api::http_client::{self, HttpClient};

const REQUEST_WAIT: Duration = Duration::from_secs(5);
/// Key sets with certificate chains have tens of KiB.
const RESPONSE_BYTES_MAX: usize = 512 << 10;

/// A request that got no complete response.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct TransportError(String);

/// The HTTP client for one identity provider.
pub(super) struct Transport {
    client: HttpClient,
    /// Only a provider on this machine may name `http://` endpoints.
    is_local: bool,
}

impl Transport {
    pub(super) fn new(settings: &OidcProvider) -> Self {
        let roots = drover_https::parse_roots(&settings.ca_pem);
        let client = roots.map_or_else(http_client::new, http_client::trusting);
        let is_local = Url::parse(&settings.issuer).is_ok_and(|url| is_loopback(&url));
        Self { client, is_local }
    }

    /// Checks a URL from the discovery document.
    pub(super) fn check(&self, url: &str) -> Result<(), TransportError> {
        let is_accepted =
            |url: Url| url.scheme() == "https" || (self.is_local && is_protected(&url));
        match Url::parse(url).is_ok_and(is_accepted) {
            true => Ok(()),
            false => Err(TransportError(format!("{url} is not an https:// URL"))),
        }
    }

    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, TransportError> {
        let url = request.uri().to_string();
        self.check(&url)?;
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(http_client::NAME));
        let exchange = async {
            let response = self.client.request(request.map(|body| Full::new(Bytes::from(body))));
            let (head, body) = response.await.map_err(|error| causes(&error))?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().boxed().await;
            let body = body.map_err(|error| error.to_string())?;
            Ok(HttpResponse::from_parts(head, body.to_bytes().to_vec()))
        };
        let late = |_| Err(format!("no response within {} s", REQUEST_WAIT.as_secs()));
        let result = timeout(REQUEST_WAIT, exchange).await.unwrap_or_else(late);
        result.map_err(|cause: String| TransportError(format!("{url}: {cause}")))
    }
}

impl<'c> AsyncHttpClient<'c> for Transport {
    type Error = TransportError;
    type Future = BoxFuture<'c, Result<HttpResponse, TransportError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}

/// Whether traffic to the URL is encrypted, or stays on one machine.
pub(super) fn is_protected(url: &Url) -> bool {
    url.scheme() == "https" || (url.scheme() == "http" && is_loopback(url))
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

/// An error and its sources, in one line.
pub(super) fn causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_local_provider_may_name_plaintext_endpoints() {
        let urls = ["https://a.example/", "http://[::1]/", "http://a.example/", "javascript:1"];
        for (issuer, expected) in [
            ("https://id.example", [true, false, false, false]),
            ("http://localhost:8080", [true, true, false, false]),
        ] {
            let settings = OidcProvider { issuer: issuer.into(), ..OidcProvider::default() };
            let transport = Transport::new(&settings);
            assert_eq!(urls.map(|url| transport.check(url).is_ok()), expected, "{issuer}");
        }
    }
}
