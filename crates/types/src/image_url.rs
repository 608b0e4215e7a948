//! The URL from which a node downloads an image.

use std::fmt;
use std::str::FromStr;

use http::Uri;
use percent_encoding::{AsciiSet, utf8_percent_encode};

use crate::Rejection;

const SPACE: &AsciiSet = &AsciiSet::EMPTY.add(b' ');

/// An HTTP or HTTPS URL. Credentials are not allowed, because URLs are logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageUrl(Uri);

impl ImageUrl {
    /// A length limit that common servers and proxies support.
    const BYTES_MAX: usize = 4096;

    /// The parsed URL.
    #[must_use]
    pub const fn uri(&self) -> &Uri {
        &self.0
    }

    /// Resolves a reference, such as the `Location` of a redirect, against this URL (RFC 3986, 5.2).
    ///
    /// # Errors
    /// The result is not an accepted URL.
    pub fn join(&self, reference: &str) -> Result<Self, Rejection> {
        let reference = reference.trim().split('#').next().unwrap_or_default();
        let (path, query) = reference.split_at(reference.find('?').unwrap_or(reference.len()));
        let scheme = self.0.scheme_str().unwrap_or_default();
        let path = match path {
            "" if query.is_empty() => return Ok(self.clone()),
            "" => self.0.path().to_owned(),
            _ if path.starts_with("//") => return format!("{scheme}:{reference}").parse(),
            _ if path.starts_with('/') => path.to_owned(),
            _ if path.split('/').next().is_some_and(|first| first.contains(':')) => {
                return reference.parse();
            }
            _ => format!("{}/{path}", self.0.path().rsplit_once('/').unwrap_or_default().0),
        };
        let mut segments = Vec::new();
        for segment in path.split('/').skip(1) {
            match segment {
                "." => {}
                ".." => segments.truncate(segments.len().saturating_sub(1)),
                name => segments.push(name),
            }
        }
        if path.ends_with("/.") || path.ends_with("/..") {
            segments.push("");
        }
        let authority = self.0.authority().map_or("", |authority| authority.as_str());
        format!("{scheme}://{authority}/{}{query}", segments.join("/")).parse()
    }
}

impl FromStr for ImageUrl {
    type Err = Rejection;

    /// Trims the text and percent-encodes spaces and non-ASCII characters, as browsers do.
    fn from_str(text: &str) -> Result<Self, Rejection> {
        let refuse = |accepted: &str| Err(Rejection::new(text, accepted));
        let encoded = utf8_percent_encode(text.trim(), SPACE).to_string();
        if encoded.len() > Self::BYTES_MAX {
            return refuse(&format!("a URL of at most {} bytes", Self::BYTES_MAX));
        }
        let uri: Option<Uri> = encoded.parse().ok();
        let Some(uri) = uri.filter(|uri| matches!(uri.scheme_str(), Some("http" | "https"))) else {
            return refuse("http://… or https://…, such as https://images.example/debian13.qcow2");
        };
        match uri.authority() {
            Some(authority) if authority.as_str().contains('@') => {
                let hidden = format!(
                    "{}://…@{}",
                    uri.scheme_str().unwrap_or_default(),
                    uri.host().unwrap_or_default()
                );
                Err(Rejection::new(
                    hidden,
                    "a URL without user and password, because URLs are logged",
                ))
            }
            Some(authority) if has_invalid_port(authority) => refuse("a port up to 65535"),
            Some(authority) if !authority.host().is_empty() => Ok(Self(uri)),
            _ => refuse("a URL that names a host"),
        }
    }
}

/// `Uri` accepts any text as a port, and clients then connect to the default one.
fn has_invalid_port(authority: &http::uri::Authority) -> bool {
    let port = authority.as_str().strip_prefix(authority.host()).unwrap_or_default();
    !matches!(port, "" | ":") && authority.port().is_none()
}

impl fmt::Display for ImageUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_people_paste_them() {
        for (text, read) in [
            ("http://10.0.0.1:8080/disk.raw", "http://10.0.0.1:8080/disk.raw"),
            (" https://example.org/a.qcow2?x=1\r\n", "https://example.org/a.qcow2?x=1"),
            ("HTTPS://example.org/a", "https://example.org/a"),
            ("https://example.org/Débian 13.raw", "https://example.org/D%C3%A9bian%2013.raw"),
            ("http://[2001:db8::1]/a", "http://[2001:db8::1]/a"),
        ] {
            assert_eq!(text.parse::<ImageUrl>().unwrap().to_string(), read);
        }
    }

    #[test]
    fn references_are_resolved() {
        let base: ImageUrl = "http://a/b/c/d?q".parse().unwrap();
        for (reference, url) in [
            ("g", "http://a/b/c/g"),
            ("./g?t=1:2/../3#s", "http://a/b/c/g?t=1:2/../3"),
            ("..", "http://a/b/"),
            ("../../../g", "http://a/g"),
            ("/g", "http://a/g"),
            ("//h/g", "http://h/g"),
            ("?y", "http://a/b/c/d?y"),
            ("https://h/g", "https://h/g"),
        ] {
            assert_eq!(base.join(reference).unwrap().to_string(), url);
        }
    }

    #[test]
    fn unsupported_urls_are_rejected() {
        let long = format!("http://h/{}", "x".repeat(ImageUrl::BYTES_MAX));
        for text in
            ["", "disk.raw", "/etc/shadow", "file:///etc/shadow", "ftp://h/f", "http://", &long]
        {
            assert!(text.parse::<ImageUrl>().is_err(), "{text}");
        }
        assert!("http://h:65536/x".parse::<ImageUrl>().is_err());
        let rejection = "http://me:secret@host/x".parse::<ImageUrl>().unwrap_err().to_string();
        assert!(!rejection.contains("secret") && rejection.contains("host"), "{rejection}");
    }
}
