//! Finds an entry's current file and its checksum on the publisher's server. Signatures are not
//! verified: the checksum is as trustworthy as the connection.

use std::fmt;
use std::time::Duration;

use drover_identity::with_causes;
use drover_proto::v1::CatalogSource;
use drover_types::{ImageUrl, Sha256Sum, Sha512Sum, decode_text, line_names_file};
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{LOCATION, USER_AGENT};
use hyper::{Request, StatusCode};
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use crate::api::http_client;

const REDIRECTS_MAX: usize = 5;
/// The time limit for reading one checksum file or index page.
const WAIT: Duration = Duration::from_secs(60);
/// The size limit of a checksum file or index page.
const TEXT_BYTES_MAX: usize = 4 << 20;
/// The longest text that a `*` stands for.
const VERSION_BYTES_MAX: usize = 32;

/// A published checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Checksum {
    Sha256(Sha256Sum),
    Sha512(Sha512Sum),
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sha256(sum) => sum.fmt(f),
            Self::Sha512(sum) => sum.fmt(f),
        }
    }
}

/// The URL of the current file, and its checksum.
pub(super) async fn find(source: &CatalogSource) -> Result<(ImageUrl, Checksum), String> {
    let parse = |url: &str| url.parse::<ImageUrl>().map_err(|wrong| wrong.to_string());
    let (mut url, mut checksum_url) = (source.url.clone(), source.checksum_url.clone());
    if url.contains('*') {
        let pattern = parse(&url)?;
        let directory = pattern.join(".").map_err(|wrong| wrong.to_string())?;
        let (index, pattern) = (get_text(&directory).await?, file_name(&pattern));
        let versions = highest_versions(&index, pattern)
            .ok_or_else(|| format!("{directory}: the index page has no link to {pattern}"))?;
        for version in versions {
            url = url.replacen('*', version, 1);
            checksum_url = checksum_url.replacen('*', version, 1);
        }
    }
    let (url, checksum_url) = (parse(&url)?, parse(&checksum_url)?);
    let name = percent_decode_str(file_name(&url)).decode_utf8_lossy().into_owned();
    let checksum = checksum_of(&get_text(&checksum_url).await?, &name)
        .ok_or_else(|| format!("{checksum_url}: the file has no SHA-256 or SHA-512 for {name}"))?;
    Ok((url, checksum))
}

fn file_name(url: &ImageUrl) -> &str {
    url.uri().path().rsplit('/').next().unwrap_or_default()
}

/// Reads a checksum file in GNU or BSD format, also with comments or a clear-text PGP signature.
/// The only checksum in a file counts whatever its name, because publishers' "latest" files are
/// links whose checksum files name the target, or nothing.
fn checksum_of(text: &str, name: &str) -> Option<Checksum> {
    let parse = |line: &str| {
        line.parse().map(Checksum::Sha512).or_else(|_| line.parse().map(Checksum::Sha256)).ok()
    };
    let sums: Vec<_> = text.lines().filter_map(|line| Some((line, parse(line)?))).collect();
    let named = sums.iter().find(|(line, _)| line_names_file(line, name));
    named.or_else(|| sums.first().filter(|_| sums.len() == 1)).map(|(_, sum)| *sum)
}

/// The text that each `*` of `pattern` matches in the newest file that an index page links to.
fn highest_versions<'a>(index: &'a str, pattern: &str) -> Option<Vec<&'a str>> {
    let links = index.split("href=").skip(1);
    let links = links
        .filter_map(|rest| rest.trim_start_matches(['"', '\'']).split(['"', '\'', '>']).next());
    let names = links.filter_map(|link| link.rsplit('/').next());
    names.filter_map(|name| versions_in(name, pattern)).max_by_key(|versions| {
        let numbers = versions.iter().flat_map(|version| version.split(['.', '-']));
        numbers.map(|number| number.parse().unwrap_or(0)).collect::<Vec<u64>>()
    })
}

/// Matches a file name against a pattern in which `*` stands for digits, dots and dashes.
fn versions_in<'a>(name: &'a str, pattern: &str) -> Option<Vec<&'a str>> {
    let Some((start, pattern)) = pattern.split_once('*') else {
        return (name == pattern).then(Vec::new);
    };
    let name = name.strip_prefix(start)?;
    let is_version = |byte: &u8| byte.is_ascii_digit() || b".-".contains(byte);
    let longest = name.bytes().take(VERSION_BYTES_MAX).take_while(is_version).count();
    (1..=longest).find_map(|length| {
        let (version, rest) = name.split_at(length);
        Some([vec![version], versions_in(rest, pattern)?].concat())
    })
}

/// Downloads a small text file. Errors name the URL, and quote nothing of the response.
async fn get_text(url: &ImageUrl) -> Result<String, String> {
    let late = |_| format!("no complete response within {} s", WAIT.as_secs());
    let text = timeout(WAIT, follow(url.clone())).await.map_err(late).flatten();
    text.map_err(|why| format!("{url}: {why}"))
}

async fn follow(mut url: ImageUrl) -> Result<String, String> {
    let client = http_client::new();
    for _ in 0..=REDIRECTS_MAX {
        let request = Request::get(url.uri()).header(USER_AGENT, http_client::NAME);
        let request = request.body(Full::default()).map_err(|error| error.to_string())?;
        let response = client.request(request).await.map_err(|error| with_causes(&error))?;
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        if let Some(location) = location.filter(|_| response.status().is_redirection()) {
            let next = url.join(location).map_err(|wrong| format!("invalid redirect: {wrong}"))?;
            if (url.uri().scheme_str(), next.uri().scheme_str()) == (Some("https"), Some("http")) {
                return Err(format!("refused an insecure redirect from https to {next}"));
            }
            url = next;
            continue;
        }
        if response.status() != StatusCode::OK {
            return Err(format!("the server returned {}", response.status()));
        }
        let body = Limited::new(response.into_body(), TEXT_BYTES_MAX).collect().await;
        let body = body.map_err(|error| format!("cannot read a text of up to 4 MiB: {error}"))?;
        return decode_text(&body.to_bytes()).ok_or_else(|| "not a text file".to_owned());
    }
    Err(format!("more than {REDIRECTS_MAX} redirects"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_files_are_read_as_distributions_publish_them() {
        let (sum, long, other) = ("ab".repeat(32), "cd".repeat(64), "ef".repeat(32));
        let signed = format!(
            "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n# a.qcow2: 5 bytes\n\
             SHA256 (uefi-a.qcow2) = {other}\nSHA256 (a.qcow2) = {sum}\n\
             -----BEGIN PGP SIGNATURE-----\n\niQIzBAEBCAAdFiEE\n=AbCd\n-----END PGP SIGNATURE-----\n"
        );
        let cases = [
            (format!("{long}  a.qcow2.json\n{long}  a.qcow2\n"), Some(&long)),
            (format!("{other} *a.qcow2.tar\r\n{sum} *a.qcow2\r\n"), Some(&sum)),
            (signed, Some(&sum)),
            (format!("{long}\n"), Some(&long)),
            (format!("# a-20261201.qcow2: 5 bytes\nSHA256 (a-20261201.qcow2) = {sum}"), Some(&sum)),
            (format!("{sum}  b.qcow2\n{other}  c.qcow2\n"), None),
            (format!("{}  a.qcow2\n", "ab".repeat(16)), None),
            ("<html>a.qcow2</html>".to_owned(), None),
        ];
        for (text, expected) in cases {
            let found = checksum_of(&text, "a.qcow2").map(|sum| sum.to_string());
            assert_eq!(found.as_ref(), expected, "{text}");
        }
    }

    #[test]
    fn wildcards_select_the_highest_version() {
        let index = r#"<a href="../">..</a> <a href="os-3.9-x86_64-r7.qcow2">é</a>
            <a href="./os-3.10-x86_64-r2.qcow2"> <a href='/pub/os-3.10-x86_64-r10.qcow2'>
            <a href="os-3.11-x86_64-r0.qcow2.asc"> <a href="os-3.12-rc1-x86_64-r0.qcow2">"#;
        assert_eq!(highest_versions(index, "os-3.*-x86_64-r*.qcow2"), Some(vec!["10", "10"]));
        assert_eq!(highest_versions(index, "os-*-x86_64-r7.qcow2"), Some(vec!["3.9"]));
        assert_eq!(highest_versions(index, "os-4.*.qcow2"), None);
    }
}
