//! Serves the web UI files that `build/web_ui.rs` embeds in the program.

use std::sync::LazyLock;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use sha2::{Digest, Sha256};

/// The path and content of each file. Empty if the libraries were missing at build time.
static FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/console.rs"));

/// The Content Security Policy. It allows only these scripts and the page's import map, plus inline
/// styles, which the terminal needs.
static POLICY: LazyLock<String> = LazyLock::new(|| {
    let after = file("/")
        .and_then(|page| page.split_once(r#"<script type="importmap">"#))
        .unwrap_or_default()
        .1;
    let import_map =
        BASE64_STANDARD.encode(Sha256::digest(after.split("</script>").next().unwrap_or_default()));
    format!(
        "default-src 'self'; script-src 'self' 'sha256-{import_map}'; style-src 'self' 'unsafe-inline'; \
         img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
});

fn file(path: &str) -> Option<&'static str> {
    let path = if path == "/" { "/index.html" } else { path };
    FILES.iter().find(|(name, _)| *name == path).map(|(_, text)| *text)
}

pub(super) fn answer(request: &Request) -> Response {
    let path = request.uri().path();
    let Some(text) = file(path) else {
        let why = match FILES {
            [] => {
                "This controller was built without the web UI: install npm and rebuild \
                 it.\n"
            }
            _ => "Page not found. The web UI is at /, and the API is under /v1/.\n",
        };
        return (StatusCode::NOT_FOUND, why).into_response();
    };
    let media = match path.rsplit('.').next() {
        Some("/" | "html") => "text/html; charset=utf-8",
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    let etag = format!("\"{:08x}\"", crc32fast::hash(text.as_bytes()));
    let headers = [
        (CONTENT_TYPE, media),
        (ETAG, &etag),
        (CACHE_CONTROL, "no-cache"),
        (CONTENT_SECURITY_POLICY, &POLICY),
    ];
    match request.headers().get(IF_NONE_MATCH).is_some_and(|current| *current == etag) {
        true => (StatusCode::NOT_MODIFIED, headers).into_response(),
        false => (headers, text).into_response(),
    }
}
