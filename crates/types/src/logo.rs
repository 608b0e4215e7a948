//! The provider's logo in the web UI.
//!
//! The format is taken from the content, never from a file name or a declared media type. An SVG
//! image is not sanitised, so a logo may be shown only in an `<img>` element, where browsers run no
//! scripts and load no other resources.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::{Rejection, text};

/// A PNG, JPEG, WebP or SVG image, as a base64 `data:` URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Logo(String);

impl Logo {
    /// The maximum size of the image. Every visitor of the sign-in page downloads it.
    pub const BYTES_MAX: usize = 128 << 10;

    /// Encodes the content of an image file.
    ///
    /// # Errors
    /// The image is too large or has another format.
    pub fn read_file(bytes: &[u8]) -> Result<Self, Rejection> {
        let accepted =
            format!("a PNG, JPEG, WebP or SVG image of at most {} KiB", Self::BYTES_MAX >> 10);
        if bytes.len() > Self::BYTES_MAX {
            return Err(Rejection::new(format!("{} bytes", bytes.len()), accepted));
        }
        let format = format_of(bytes).ok_or_else(|| Rejection::new("another format", accepted))?;
        Ok(Self(format!("data:image/{format};base64,{}", BASE64_STANDARD.encode(bytes))))
    }

    /// Parses a `data:` URL, and corrects its media type.
    ///
    /// # Errors
    /// The URL is malformed, or [`Logo::read_file`] rejects its content.
    pub fn parse(url: &str) -> Result<Self, Rejection> {
        let parts = url.trim().strip_prefix("data:").and_then(|rest| rest.split_once(";base64,"));
        let bytes = parts.and_then(|(_, data)| BASE64_STANDARD.decode(data).ok());
        Self::read_file(&bytes.ok_or_else(|| Rejection::new(url, "data:image/TYPE;base64,DATA"))?)
    }
}

impl From<Logo> for String {
    fn from(logo: Logo) -> Self {
        logo.0
    }
}

/// The media subtype, by the signatures in the WHATWG MIME Sniffing standard.
fn format_of(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        _ if bytes.starts_with(b"\x89PNG\r\n\x1a\n") => Some("png"),
        _ if bytes.starts_with(b"\xff\xd8\xff") => Some("jpeg"),
        _ if bytes.starts_with(b"RIFF") && bytes.get(8..14) == Some(b"WEBPVP") => Some("webp"),
        _ => is_svg(&text::decode_lines(bytes)).then_some("svg+xml"),
    }
}

/// Whether the root element is `svg`. Browsers also require the namespace.
fn is_svg(text: &str) -> bool {
    let mut rest = text.trim_start();
    // Skip the XML declaration, comments, and a document type with its entities.
    while rest.starts_with("<?") || rest.starts_with("<!") {
        let end = if rest.starts_with("<!--") { rest.find("-->") } else { Some(1) };
        let Some(next) = end.and_then(|end| Some(end + rest[end..].find('<')?)) else {
            return false;
        };
        rest = &rest[next..];
    }
    rest.starts_with("<svg") && text.contains("http://www.w3.org/2000/svg")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SVG: &str = "<svg xmlns=\"http://www.w3.org/2000/svg\"/>";

    #[test]
    fn the_format_is_taken_from_the_content() {
        let exported = format!(
            "\u{feff}<?xml version=\"1.0\"?>\r\n<!-- <b> -->\r\n<!DOCTYPE svg [<!ENTITY a \"b\">]>\r\n{SVG}"
        );
        for (bytes, format) in [
            (&b"\x89PNG\r\n\x1a\n...."[..], "png"),
            (b"\xff\xd8\xff\xe0", "jpeg"),
            (b"RIFF\0\0\0\0WEBPVP8L", "webp"),
            (SVG.as_bytes(), "svg+xml"),
            (exported.as_bytes(), "svg+xml"),
        ] {
            let data = BASE64_STANDARD.encode(bytes);
            let logo = Logo::parse(&format!("data:text/html;base64,{data}")).unwrap();
            assert_eq!(String::from(logo), format!("data:image/{format};base64,{data}"));
        }
    }

    #[test]
    fn other_content_is_rejected() {
        let (page, large) = (format!("<html>{SVG}"), SVG.repeat(4000));
        for content in ["", "GIF89a", "<svg/>", "<!--", "<?", "<!é", &page, &large] {
            assert!(Logo::read_file(content.as_bytes()).is_err(), "{content:.40}");
        }
        for url in ["https://example.com/logo.png", "data:image/png;base64,%", "data:,x"] {
            assert!(Logo::parse(url).is_err(), "{url}");
        }
    }
}
