//! Validation of the provider's branding and of tenants' stored SSH keys.

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use drover_proto::v1::{self, Branding};
use drover_types::{Logo, SshKey, SshKeyId, check_line, to_line};
use openidconnect::url::Url;
use sha2::{Digest, Sha256};

use super::at;
use crate::api::errors::invalid;
use crate::workflows::Refusal;

/// Fits on a button or in the header of a phone's screen.
const NAME_CHARS_MAX: usize = 64;
const URL_BYTES_MAX: usize = 1024;

/// Validates a name that the sign-in page shows.
pub(in crate::api) fn short_name(field: &str, given: &str) -> Result<String, Refusal> {
    let name = given.trim();
    if name.chars().count() > NAME_CHARS_MAX || name.contains(char::is_control) {
        return Err(invalid(
            field,
            name,
            &format!("one line of at most {NAME_CHARS_MAX} characters"),
        ));
    }
    Ok(name.to_owned())
}

/// Validates and normalises the branding.
pub(in crate::api) fn branding(given: &Branding) -> Result<Branding, Refusal> {
    let color = given.color.trim().to_ascii_lowercase();
    let is_rgb = |digits: &str| digits.len() == 6 && digits.bytes().all(|b| b.is_ascii_hexdigit());
    if !color.is_empty() && !color.strip_prefix('#').is_some_and(is_rgb) {
        return Err(invalid("settings.branding.color", &given.color, "#rrggbb, such as #0b6e4f"));
    }
    Ok(Branding {
        display_name: short_name("settings.branding.display_name", &given.display_name)?,
        logo: match given.logo.as_str() {
            "" => String::new(),
            url => Logo::parse(url).map_err(at("settings.branding.logo"))?.into(),
        },
        color,
        support_url: match given.support_url.trim() {
            "" => String::new(),
            url => support_url(url)?,
        },
    })
}

/// Other schemes, such as `javascript:`, would run code when a customer clicks the link.
fn support_url(text: &str) -> Result<String, Refusal> {
    let url = Url::parse(text).ok().filter(|url| {
        matches!(url.scheme(), "https" | "http" | "mailto") && url.as_str().len() <= URL_BYTES_MAX
    });
    url.map(String::from).ok_or_else(|| {
        let expected =
            format!("an https://, http:// or mailto: URL of at most {URL_BYTES_MAX} bytes");
        invalid("settings.branding.support_url", text, &expected)
    })
}

/// Validates a public key, and computes its fingerprint. Errors never repeat the input, which may be
/// a private key.
pub(in crate::api) fn ssh_key(given: &v1::SshKey) -> Result<v1::SshKey, Refusal> {
    const FIELD: &str = "ssh_key.public_key";
    let keys = SshKey::read_file(given.public_key.as_bytes()).map_err(at(FIELD))?;
    let [key] = &keys[..] else {
        return Err(invalid(FIELD, &format!("{} keys", keys.len()), "one key"));
    };
    // A one-line input field can join a private key to a public one.
    for (field, text) in [(FIELD, key.as_str()), ("ssh_key.display_name", &given.display_name)] {
        if text.contains("PRIVATE KEY--") || text.contains("PuTTY-User-Key-File") {
            return Err(invalid(field, "a private key", "a text without the private key"));
        }
    }
    if let Some(flaw) = key.flaw() {
        return Err(invalid(
            FIELD,
            &format!("a key that {flaw}"),
            "the whole line of the .pub file",
        ));
    }
    let mut words = key.as_str()[key.options().len()..].split_ascii_whitespace();
    let blob = words.nth(1).and_then(|blob| BASE64_STANDARD.decode(blob).ok()).unwrap_or_default();
    let display_name = match given.display_name.trim() {
        "" => to_line(&words.collect::<Vec<_>>().join(" ")),
        name => name.to_owned(),
    };
    check_line(&display_name).map_err(at("ssh_key.display_name"))?;
    Ok(v1::SshKey {
        display_name,
        public_key: key.as_str().to_owned(),
        fingerprint: format!("SHA256:{}", BASE64_STANDARD_NO_PAD.encode(Sha256::digest(blob))),
        ..v1::SshKey::default()
    })
}

/// Parses `sshKeys/{uuid}`.
pub(in crate::api) fn ssh_key_id(field: &str, name: &str) -> Result<String, Refusal> {
    let id = SshKeyId::in_name(name).and_then(|id| uuid::Uuid::try_parse(id).ok());
    id.map(|id| id.to_string()).ok_or_else(|| invalid(field, name, "sshKeys/{uuid}"))
}
