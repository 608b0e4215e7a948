//! Validates the cloud-init configuration of a new or reinstalled domain.

use drover_proto::v1::CloudInit;
use drover_types::{
    HostName, Rejection, SSH_KEYS_BYTES_MAX, SSH_KEYS_MAX, SshKey, UserData, UserDataFormat,
};

use crate::workflows::Refusal;

/// Validates the host name, SSH keys and user data. `field` is their path in the request.
///
/// The host name and keys are normalised. User data is stored unchanged, so that clients can
/// compare it with their copy; the agent parses it by the same rules.
pub(in crate::api) fn cloud_init(field: &str, given: &CloudInit) -> Result<CloudInit, Refusal> {
    let at = |name: &str| {
        let field = format!("{field}.{name}");
        move |rejection: Rejection| Refusal::from(rejection.at(field))
    };
    let host_name = match given.host_name.as_str() {
        "" => String::new(),
        name => HostName::normalize(name).map_err(at("host_name"))?.as_str().to_owned(),
    };
    let keys = ssh_keys(&given.ssh_authorized_keys).map_err(at("ssh_authorized_keys"))?;
    user_data(&given.user_data).map_err(at("user_data"))?;
    Ok(CloudInit { host_name, ssh_authorized_keys: keys, user_data: given.user_data.clone() })
}

/// The entries are read together like one file, so that a client can pass on what a customer
/// pasted, whole or line by line.
fn ssh_keys(entries: &[String]) -> Result<Vec<String>, Rejection> {
    let text = entries.join("\n");
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let keys = SshKey::read_file(text.as_bytes())?;
    if keys.len() > SSH_KEYS_MAX {
        return Err(Rejection::new(
            format!("{} keys", keys.len()),
            format!("at most {SSH_KEYS_MAX}"),
        ));
    }
    let keys: Vec<String> = keys.iter().map(|key| key.as_str().to_owned()).collect();
    let bytes: usize = keys.iter().map(String::len).sum();
    if bytes > SSH_KEYS_BYTES_MAX {
        let accepted = format!("at most {SSH_KEYS_BYTES_MAX} bytes of keys in total");
        return Err(Rejection::new(format!("{bytes} bytes"), accepted));
    }
    Ok(keys)
}

fn user_data(text: &str) -> Result<(), Rejection> {
    if text.len() > UserData::BYTES_MAX {
        let accepted = format!("at most {} bytes", UserData::BYTES_MAX);
        return Err(Rejection::new(format!("{} bytes", text.len()), accepted));
    }
    match UserData::read(text.as_bytes())?.format() {
        // An unknown format may be meant for another program in the guest.
        UserDataFormat::Known | UserDataFormat::Unknown => Ok(()),
        UserDataFormat::CloudConfigWithoutFirstLine => Err(Rejection::new(
            "cloud-config without its header, which cloud-init would ignore",
            format!("the same text with '{}' as its first line", UserData::CLOUD_CONFIG_LINE),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKZP me@desk";

    fn refused(given: &CloudInit) -> String {
        cloud_init("cloud_init", given).unwrap_err().to_string()
    }

    /// Pasted input is normalised, except for user data.
    #[test]
    fn usable_configuration_is_accepted() {
        let given = CloudInit {
            host_name: "Web1.Example.ORG".into(),
            ssh_authorized_keys: vec![format!("no-pty\t{KEY}\r\n"), KEY.into()],
            user_data: "\u{feff}#cloud-config\r\npackages: [nginx]\r\n".into(),
        };
        let stored = cloud_init("cloud_init", &given).unwrap();
        assert_eq!(stored.host_name, "web1.example.org");
        assert_eq!(stored.ssh_authorized_keys, [format!("no-pty {KEY}"), KEY.into()]);
        assert_eq!(stored.user_data, given.user_data);
        for user_data in ["", "{\"ignition\": {}}", "hello"] {
            let given = CloudInit { user_data: user_data.into(), ..CloudInit::default() };
            assert_eq!(cloud_init("cloud_init", &given), Ok(given));
        }
    }

    #[test]
    fn input_from_an_order_form_is_accepted() {
        let putty = "---- BEGIN SSH2 PUBLIC KEY ----\r\nComment: \"me@desk\"\r\n\
                     AAAAC3NzaC1lZDI1NTE5AAAAIKZP\r\n---- END SSH2 PUBLIC KEY ----\r\n\r\n";
        for ssh_authorized_keys in [vec![putty.into()], putty.lines().map(Into::into).collect()] {
            let given =
                CloudInit { host_name: "My_VPS".into(), ssh_authorized_keys, ..Default::default() };
            let stored = cloud_init("cloud_init", &given).unwrap();
            assert_eq!(stored.host_name, "my-vps");
            assert_eq!(stored.ssh_authorized_keys, [KEY]);
        }
    }

    #[test]
    fn errors_name_the_field_and_the_accepted_values() {
        let keys =
            |keys: Vec<String>| CloudInit { ssh_authorized_keys: keys, ..Default::default() };
        let user_data = |text: &str| CloudInit { user_data: text.into(), ..Default::default() };
        let host_name = CloudInit { host_name: "a/b".into(), ..Default::default() };
        let long = format!("{KEY} {}", "x".repeat(16_000));
        for (given, field, words) in [
            (host_name, "host_name", "such as web1.example.org"),
            (
                keys(vec![KEY.into(), "secret".into()]),
                "ssh_authorized_keys",
                "without a public key (line 2)",
            ),
            (keys(vec![KEY.into(); 33]), "ssh_authorized_keys", "at most 32"),
            (keys(vec![long; 9]), "ssh_authorized_keys", "at most 131072 bytes"),
            (
                user_data("packages: [nginx]\n"),
                "user_data",
                "with '#cloud-config' as its first line",
            ),
            (user_data(&"#".repeat(65_537)), "user_data", "at most 65536 bytes"),
        ] {
            let error = refused(&given);
            assert!(error.contains(&format!("cloud_init.{field}")), "{error}");
            assert!(error.contains(words) && !error.contains("secret"), "{words}: {error}");
        }
    }
}
