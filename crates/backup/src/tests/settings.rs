//! Key files and locations, as users give them.

use super::fixture::assert_fails;
use crate::*;

#[test]
fn a_key_file_is_accepted_as_editors_save_it() {
    let secret = MasterSecretKey::generate();
    let text = secret.to_file_text();
    let key = text.lines().last().unwrap();
    let utf16 = |unit: fn(u16) -> [u8; 2]| {
        format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect::<Vec<u8>>()
    };
    for file in [
        text.replace('\n', "\r\n").into_bytes(),
        format!("\u{feff}{text}").into_bytes(),
        format!("\u{feff}{key}").into_bytes(),
        format!("\n  {key}\t# in the safe\n\n").into_bytes(),
        format!("{}\n{}", &key[..40], &key[40..]).to_uppercase().into_bytes(),
        [b"# Schl\xfcssel\n", key.as_bytes()].concat(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        assert_eq!(MasterSecretKey::parse(&file).unwrap().public(), secret.public());
    }
    let public: MasterPublicKey = format!(" {}\r\n", secret.public()).parse().unwrap();
    assert_eq!(public, secret.public());
}

#[test]
fn mistakes_in_keys_are_explained_without_quoting_them() {
    let secret = MasterSecretKey::generate();
    let text = secret.to_file_text();
    let key = text.lines().last().unwrap();
    let mut mistyped = key.to_owned();
    mistyped.replace_range(20..21, if &key[20..21] == "0" { "1" } else { "0" });
    let parse = |text: &str| MasterSecretKey::parse(text.as_bytes()).map(drop);
    for (result, problem) in [
        (parse(""), "not a master key file"),
        (parse(&key[..key.len() - 2]), "incomplete or mistyped"),
        (parse(&mistyped), "incomplete or mistyped"),
        (parse(&secret.public().to_string()), "this is the public key"),
        (text.parse::<MasterPublicKey>().map(drop), "this is the secret key"),
    ] {
        assert!(!format!("{result:?} {secret:?}").contains(&key[30..50]));
        assert_fails(result, ErrorKind::Invalid, problem);
    }
}

fn location() -> S3Location {
    S3Location {
        endpoint: "https://s3.example.com:8443/".into(),
        bucket: "backups".into(),
        prefix: "/site/a/".into(),
        access_key: "access".into(),
        secret_key: "hunter2".into(),
        ..S3Location::default()
    }
}

#[test]
fn the_bucket_joins_the_host_name_only_on_request() {
    let mut s3 = location();
    assert_eq!(s3.request_endpoint().unwrap(), "https://s3.example.com:8443");
    s3.virtual_hosted = true;
    assert_eq!(s3.request_endpoint().unwrap(), "https://backups.s3.example.com:8443");
    assert_eq!(format!("{s3:?}"), "https://s3.example.com:8443/backups/site/a");
}

#[test]
fn malformed_locations_are_rejected_without_quoting_secrets() {
    let endpoint = |endpoint: &str| S3Location { endpoint: endpoint.into(), ..location() };
    for (s3, problem) in [
        (endpoint(""), "must be a URL"),
        (endpoint("s3.example.com"), "must be a URL"),
        (endpoint("https://s3.example.com/backups"), "must be a URL"),
        (endpoint("https://s3.example.com:99999"), "must be a URL"),
        (endpoint("https://access:hunter2@s3.example.com:443"), "must be a URL"),
        (S3Location { virtual_hosted: true, ..endpoint("http://[::1]:80") }, "need a host name"),
        (S3Location { bucket: "s3://backups".into(), ..location() }, "bucket"),
        (S3Location { prefix: "a/../b".into(), ..location() }, "prefix"),
        (S3Location { access_key: String::new(), ..location() }, "access key is required"),
        (S3Location { secret_key: String::new(), ..location() }, "secret key is required"),
        (S3Location { secret_key: "hunter2\n".into(), ..location() }, "whitespace"),
        (S3Location { ca_pem: Some("hunter2".into()), ..location() }, "PEM"),
    ] {
        let result = Location::S3(s3).validate();
        assert!(!format!("{result:?}").contains("hunter2"));
        assert_fails(result, ErrorKind::Invalid, problem);
    }
    assert_fails(Location::Directory("backups".into()).validate(), ErrorKind::Invalid, "absolute");
}
