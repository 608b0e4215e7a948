//! Validates the settings of the identity provider, and fills in their defaults.

use std::ops::RangeInclusive;
use std::time::Duration;

use drover_proto::v1::{GroupRole, OidcProvider, Role};
use drover_types::{check_line, decode_lines};
use openidconnect::url::Url;

use super::transport::is_protected;
use crate::api::errors::invalid;
use crate::api::validate::{self, at};
use crate::workflows::{Refusal, duration};

const URL_BYTES_MAX: usize = 1024;
const SECRET_BYTES_MAX: usize = 1024;
const CA_BYTES_MAX: usize = 32 << 10;
const LIFETIMES: RangeInclusive<Duration> =
    Duration::from_secs(5 * 60)..=Duration::from_secs(7 * 24 * 3600);
const LIFETIME_DEFAULT: Duration = Duration::from_secs(12 * 3600);

/// Returns the settings to store. `stored` supplies the client secret if `given` has none.
pub(in crate::api) fn check(
    given: &OidcProvider,
    stored: &OidcProvider,
) -> Result<OidcProvider, Refusal> {
    let issuer = given.issuer.trim().to_owned();
    if url("provider.issuer", &issuer)?.query().is_some() {
        return Err(invalid("provider.issuer", &issuer, "a URL without a query"));
    }
    let client_id = line("provider.client_id", &given.client_id)?;
    let client_secret = match given.client_secret.trim() {
        "" if (&issuer, &client_id) == (&stored.issuer, &stored.client_id) => &stored.client_secret,
        secret => secret,
    };
    if client_secret.len() > SECRET_BYTES_MAX || client_secret.contains(char::is_control) {
        let expected = format!("one line of at most {SECRET_BYTES_MAX} bytes");
        return Err(invalid("provider.client_secret", "(hidden)", &expected));
    }
    // Browsers send the normalised form, and providers compare exactly.
    let redirect_url = |field: &str, text: &String| url(field, text.trim()).map(String::from);
    Ok(OidcProvider {
        client_secret: client_secret.to_owned(),
        issuer,
        client_id,
        redirect_urls: list("provider.redirect_urls", &given.redirect_urls, 1..=8, redirect_url)?,
        display_name: validate::short_name("provider.display_name", &given.display_name)?,
        scopes: scopes(&given.scopes)?,
        groups_claim: match given.groups_claim.trim() {
            "" => "groups".to_owned(),
            claim => line("provider.groups_claim", claim)?,
        },
        roles: list("provider.roles", &given.roles, 1..=64, group_role)?,
        session_lifetime: Some(lifetime(given.session_lifetime.as_ref())?),
        ca_pem: certificates(&given.ca_pem)?,
    })
}

fn list<T>(
    field: &str,
    items: &[T],
    lengths: RangeInclusive<usize>,
    check: impl Fn(&str, &T) -> Result<T, Refusal>,
) -> Result<Vec<T>, Refusal> {
    if !lengths.contains(&items.len()) {
        let expected = format!("{} to {} entries", lengths.start(), lengths.end());
        return Err(invalid(field, &format!("{} entries", items.len()), &expected));
    }
    items.iter().enumerate().map(|(at, item)| check(&format!("{field}[{at}]"), item)).collect()
}

fn line(field: &str, text: &str) -> Result<String, Refusal> {
    let text = text.trim();
    check_line(text).map_err(at(field))?;
    if text.is_empty() { Err(invalid(field, "", "a non-empty text")) } else { Ok(text.to_owned()) }
}

fn url(field: &str, text: &str) -> Result<Url, Refusal> {
    let parsed = Url::parse(text).ok().filter(|_| text.len() <= URL_BYTES_MAX);
    if parsed.as_ref().is_some_and(|url| !url.username().is_empty() || url.password().is_some()) {
        return Err(invalid(field, "(hidden)", "a URL without a user name or password"));
    }
    parsed.filter(|url| is_protected(url) && url.fragment().is_none()).ok_or_else(|| {
        invalid(field, text, "an https:// URL without a fragment (http:// only for localhost)")
    })
}

fn scopes(given: &[String]) -> Result<Vec<String>, Refusal> {
    if given.is_empty() {
        return Ok(vec!["profile".into(), "email".into()]);
    }
    // RFC 6749, section 3.3.
    let is_permitted = |byte: u8| byte.is_ascii_graphic() && !b"\"\\".contains(&byte);
    let mut scopes = list("provider.scopes", given, 0..=16, |field, scope| {
        let scope = line(field, scope)?;
        match scope.bytes().all(is_permitted) {
            true => Ok(scope),
            false => Err(invalid(field, &scope, "one scope, without spaces or quotes")),
        }
    })?;
    // It is always requested.
    scopes.retain(|scope| scope != "openid");
    Ok(scopes)
}

fn group_role(field: &str, given: &GroupRole) -> Result<GroupRole, Refusal> {
    if matches!(given.role(), Role::Unspecified | Role::Tenant) {
        let expected = "administrator, operator, support or billing";
        return Err(invalid(&format!("{field}.role"), given.role().as_str_name(), expected));
    }
    Ok(GroupRole { group: line(&format!("{field}.group"), &given.group)?, role: given.role })
}

fn lifetime(given: Option<&prost_types::Duration>) -> Result<prost_types::Duration, Refusal> {
    const FIELD: &str = "provider.session_lifetime";
    let lifetime = validate::duration(FIELD, given, LIFETIME_DEFAULT, Duration::MAX)?;
    if !LIFETIMES.contains(&lifetime) {
        return Err(invalid(FIELD, &format!("{} s", lifetime.as_secs()), "5 minutes to 7 days"));
    }
    Ok(duration(lifetime.as_secs() * 1000))
}

fn certificates(given: &str) -> Result<String, Refusal> {
    let pem = decode_lines(given.trim().as_bytes());
    let is_valid = || {
        pem.len() <= CA_BYTES_MAX
            && !pem.contains("PRIVATE KEY")
            && drover_https::parse_roots(&pem).is_some()
    };
    if pem.is_empty() || is_valid() {
        return Ok(pem);
    }
    let expected =
        format!("at most {} KiB of certificates in PEM, without keys", CA_BYTES_MAX >> 10);
    Err(invalid("provider.ca_pem", "(hidden)", &expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minimal() -> OidcProvider {
        OidcProvider {
            issuer: "https://id.example".into(),
            client_id: "drover".into(),
            redirect_urls: vec!["https://Panel.example:443".into()],
            roles: vec![GroupRole { group: "admins".into(), role: Role::Administrator.into() }],
            ..OidcProvider::default()
        }
    }

    #[test]
    fn the_secret_is_kept_only_for_the_same_issuer_and_client() {
        let stored = OidcProvider { client_secret: "hunter2".into(), ..minimal() };
        let same = check(&minimal(), &stored).unwrap();
        assert_eq!(same.client_secret, "hunter2");
        assert_eq!(same.redirect_urls, ["https://panel.example/"]);
        assert_eq!(check(&same, &stored).unwrap(), same);
        let other = OidcProvider { issuer: "https://other.example".into(), ..minimal() };
        assert_eq!(check(&other, &stored).unwrap().client_secret, "");
    }

    #[test]
    fn errors_name_the_field_and_hide_secrets() {
        type Change = fn(&mut OidcProvider);
        let cases: [(&str, Change); 10] = [
            ("issuer", |p| p.issuer = "http://id.example".into()),
            ("issuer", |p| p.issuer = "https://a:hunter2@id.example".into()),
            ("client_id", |p| p.client_id = " ".into()),
            ("client_secret", |p| p.client_secret = "hunter2\nx".into()),
            ("redirect_urls", |p| p.redirect_urls.clear()),
            ("redirect_urls[0]", |p| p.redirect_urls[0].push_str("/#x")),
            ("scopes[0]", |p| p.scopes = vec!["a b".into()]),
            ("roles[0].role", |p| p.roles[0].set_role(Role::Tenant)),
            ("session_lifetime", |p| p.session_lifetime = Some(duration(1000))),
            ("ca_pem", |p| p.ca_pem = "hunter2".into()),
        ];
        for (field, change) in cases {
            let mut given = minimal();
            change(&mut given);
            let message = check(&given, &OidcProvider::default()).unwrap_err().to_string();
            assert!(message.starts_with(&format!("provider.{field}: ")), "{message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
    }
}
