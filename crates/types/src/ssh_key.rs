//! Parses SSH public keys from `authorized_keys` lines and key files.
//!
//! Lines are parsed as by OpenSSH's `sshd` (`auth2-pubkeyfile.c`): the key may be preceded by
//! options whose quoted values contain spaces and `#`. The `ssh-key` crate is not used because it
//! splits a line at the first space and truncates it at `#`, which breaks `command="ls -l"`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::{Rejection, text};

/// Maximum number of keys per domain.
pub const SSH_KEYS_MAX: usize = 32;
/// Maximum line length, as in `sshd`.
pub const SSH_KEY_BYTES_MAX: usize = 16 << 10;
/// Maximum total size of a domain's keys, so that they fit in the cloud-init seed.
pub const SSH_KEYS_BYTES_MAX: usize = 128 << 10;

const EXAMPLE: &str = "a public key in one line, such as 'ssh-ed25519 AAAA… name'";

/// One public key with its options and comment: a line of `authorized_keys`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshKey {
    line: String,
    /// The offset of the key type, after the options.
    key_at: usize,
}

impl SshKey {
    /// Reads a line of `authorized_keys`.
    ///
    /// # Errors
    /// It holds no public key, or more than one line, or is too long. The rejection never repeats
    /// the line, which may be a private key.
    pub fn parse(line: &str) -> Result<Self, Rejection> {
        let line = line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        let reject = |wrong: &str| Err(Rejection::new(wrong, EXAMPLE));
        if is_private(line) {
            return Err(private());
        }
        if line.len() > SSH_KEY_BYTES_MAX {
            let accepted = format!("at most {SSH_KEY_BYTES_MAX} bytes per key");
            return Err(Rejection::new(format!("a line of {} bytes", line.len()), accepted));
        }
        if line.contains(['\n', '\r']) {
            return reject("more than one line");
        }
        // Text pasted from spreadsheets and web pages contains tabs and no-break spaces.
        let line = line.replace(char::is_whitespace, " ");
        if !line.chars().all(is_text) {
            return reject("a line with control characters");
        }
        if is_key(&line) {
            return Ok(Self { line, key_at: 0 });
        }
        let key_at = options_end(&line).filter(|end| is_options(&line[..*end])).map(|end| {
            let rest = line[end..].trim_start();
            line.len() - rest.len()
        });
        match key_at {
            Some(key_at) if is_key(&line[key_at..]) => Ok(Self { line, key_at }),
            _ => reject("a line without a public key"),
        }
    }

    /// Reads a whole file as people save it: UTF-8 or UTF-16, with empty lines and comments, or in
    /// the form of RFC 4716 that PuTTYgen saves.
    ///
    /// # Errors
    /// The file contains a private key, an invalid line, or no key. The error gives the line number
    /// but never the content.
    pub fn read_file(bytes: &[u8]) -> Result<Vec<Self>, Rejection> {
        let text = text::decode_lines(bytes);
        if text.lines().any(is_private) {
            return Err(private());
        }
        let mut keys = Vec::new();
        let mut lines = text.lines().enumerate();
        while let Some((index, line)) = lines.next() {
            let key = if line == RFC4716_BEGIN {
                let block = lines.by_ref().map(|(_, line)| line);
                from_rfc4716(block.take_while(|line| *line != RFC4716_END))
            } else if line.starts_with("-----BEGIN ") {
                let accepted = "OpenSSH format (ssh-keygen -i -m PKCS8 -f FILE converts it)";
                Err(Rejection::new("a key in PEM format", accepted))
            } else if line.is_empty() || line.starts_with('#') {
                continue;
            } else {
                Self::parse(line)
            };
            keys.push(key.map_err(|rejection| {
                Rejection::new(
                    format!("{} (line {})", rejection.value, index + 1),
                    rejection.accepted,
                )
            })?);
        }
        match keys.is_empty() {
            false => Ok(keys),
            true => {
                Err(Rejection::new("no public key", "one key per line (as in authorized_keys)"))
            }
        }
    }

    /// The line, with all whitespace normalized to spaces.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.line
    }

    /// The options in front of the key; empty without any.
    #[must_use]
    pub fn options(&self) -> &str {
        self.line[..self.key_at].trim_end()
    }

    /// The defect for which `sshd` will ignore this key. It only merits a warning, because other
    /// keys still work.
    #[must_use]
    pub fn flaw(&self) -> Option<&'static str> {
        let mut words = self.line[self.key_at..].split_ascii_whitespace();
        let (kind, blob) = (words.next()?, words.next()?);
        let Ok(blob) = BASE64_STANDARD.decode(blob) else { return Some("is damaged or truncated") };
        let mut fields = Fields(&blob);
        let inner = fields.next().unwrap_or_default();
        if is_known(kind) && kind.as_bytes() != inner {
            return Some("is damaged, or does not match its key type");
        }
        let (_, count) = KINDS.iter().find(|(name, _)| name.as_bytes() == inner)?;
        let whole = fields.by_ref().count() == *count && fields.0.is_empty();
        (!whole).then_some("is damaged or truncated")
    }
}

/// OpenSSH key types and the number of fields that follow the type name (RFC 4253, 5656, 8709 and
/// OpenSSH's PROTOCOL.u2f).
const KINDS: [(&str, usize); 8] = [
    ("ssh-ed25519", 1),
    ("ssh-rsa", 2),
    ("ecdsa-sha2-nistp256", 2),
    ("ecdsa-sha2-nistp384", 2),
    ("ecdsa-sha2-nistp521", 2),
    ("sk-ssh-ed25519@openssh.com", 2),
    ("sk-ecdsa-sha2-nistp256@openssh.com", 3),
    ("ssh-dss", 4),
];

fn is_known(kind: &str) -> bool {
    KINDS.iter().any(|(name, _)| *name == kind)
}

/// Iterates over a key's fields, each prefixed by a 32-bit length. Stops before an incomplete
/// field.
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk()?;
        let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
        let (field, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some(field)
    }
}

fn private() -> Rejection {
    Rejection::new("a private key", "the public key (the .pub file)")
}

fn is_private(line: &str) -> bool {
    let line = line.trim_start_matches('\u{feff}').trim_start();
    line.starts_with("PuTTY-User-Key-File")
        || (line.starts_with("----") && line.contains("PRIVATE KEY"))
}

/// Whether a character may appear unescaped in YAML.
fn is_text(c: char) -> bool {
    !c.is_control() && !matches!(c, '\u{fffe}' | '\u{ffff}')
}

/// Whether the text is a key type followed by a base64 blob, which starts with the length-prefixed
/// type name.
fn is_key(text: &str) -> bool {
    let is_base64 = |b: u8| b.is_ascii_alphanumeric() || b"+/=".contains(&b);
    let mut words = text.split_ascii_whitespace();
    let (Some(kind), Some(key)) = (words.next(), words.next()) else { return false };
    if !key.starts_with("AAAA") || !key.bytes().all(is_base64) {
        return false;
    }
    // `flaw` reports a damaged key of a known type.
    is_known(kind) || BASE64_STANDARD.decode(key).is_ok_and(|key| has_key_type(kind, &key))
}

/// Whether the key has this type. Short names are accepted: `RSA` means `ssh-rsa`.
fn has_key_type(kind: &str, key: &[u8]) -> bool {
    let Some(inner) = Fields(key).next().and_then(|inner| str::from_utf8(inner).ok()) else {
        return false;
    };
    let kind = kind.to_ascii_lowercase();
    inner == kind || (["rsa", "ecdsa", "ed25519"].contains(&&*kind) && inner.contains(&kind))
}

/// The end of the options: the first unquoted space.
fn options_end(line: &str) -> Option<usize> {
    let (mut quoted, mut escaped) = (false, false);
    line.bytes().position(|b| {
        let end = b == b' ' && !quoted;
        if b == b'"' && !escaped {
            quoted = !quoted;
        }
        escaped = b == b'\\';
        end
    })
}

/// Whether the text is a comma-separated list of names with optional quoted values. Unknown names
/// are left to `sshd`, but a host name or address, as in `known_hosts`, does not match.
fn is_options(text: &str) -> bool {
    let mut rest = text;
    loop {
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let after = rest.trim_start_matches(is_name);
        if after.len() == rest.len() {
            return false;
        }
        let after = match after.strip_prefix("=\"") {
            None => after,
            Some(value) => {
                let mut escaped = false;
                let end = value.bytes().position(|b| {
                    let end = b == b'"' && !escaped;
                    escaped = b == b'\\';
                    end
                });
                let Some(end) = end else { return false };
                &value[end + 1..]
            }
        };
        match after.strip_prefix(',') {
            Some(next) => rest = next,
            None => return after.is_empty(),
        }
    }
}

const RFC4716_BEGIN: &str = "---- BEGIN SSH2 PUBLIC KEY ----";
const RFC4716_END: &str = "---- END SSH2 PUBLIC KEY ----";

/// Parses headers such as `Comment: "rsa-key-20261218"`, with backslash continuation lines,
/// followed by the key in multi-line base64.
fn from_rfc4716<'a>(lines: impl Iterator<Item = &'a str>) -> Result<SshKey, Rejection> {
    let (mut blob, mut header, mut comment) = (String::new(), String::new(), String::new());
    for line in lines {
        let continues = header.ends_with('\\');
        if !continues && !line.contains(':') {
            blob.push_str(line);
            continue;
        }
        if continues {
            header.pop();
        } else {
            header.clear();
        }
        header.push_str(line);
        if let Some((name, value)) = header.split_once(':')
            && name.eq_ignore_ascii_case("comment")
        {
            comment = value.trim().trim_matches('"').to_owned();
        }
    }
    let kind = BASE64_STANDARD.decode(&blob).ok().and_then(|key| {
        let kind = Fields(&key).next()?;
        String::from_utf8(kind.to_vec()).ok()
    });
    match kind {
        Some(kind) => SshKey::parse(&format!("{kind} {blob} {comment}")),
        None => Err(Rejection::new("a damaged key", "the whole file that PuTTYgen saved")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: &str = "AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER";

    fn key() -> String {
        format!("ssh-ed25519 {BLOB} ann@desk")
    }

    /// OpenSSH accepts each of these lines for login.
    #[test]
    fn lines_valid_for_sshd_are_accepted() {
        let key = key();
        for options in [
            "",
            "from=\"10.0.0.0/8,!10.1.0.0/16\",no-agent-forwarding ",
            "command=\"echo \\\"a b\\\" # no comment\",restrict ",
            "NO-PTY ",
        ] {
            let line = format!("{options}{key}");
            let read = SshKey::parse(&line).unwrap();
            assert_eq!((read.as_str(), read.options()), (line.as_str(), options.trim_end()));
            assert_eq!(read.flaw(), None);
        }
        let tabs = format!("\u{feff}no-pty\tssh-ed25519\t{BLOB}\u{a0}ann\r\n");
        assert_eq!(
            SshKey::parse(&tabs).unwrap().as_str(),
            format!("no-pty ssh-ed25519 {BLOB} ann")
        );
        // A short type name, and an unknown future type.
        for line in [&format!("ED25519 {BLOB}"), "ssh-new AAAAB3NzaC1uZXc="] {
            assert_eq!(SshKey::parse(line).unwrap().flaw(), None);
        }
        let longest = format!("{key}{}", "x".repeat(SSH_KEY_BYTES_MAX - key.len()));
        assert!(SshKey::parse(&longest).is_ok());
        assert!(SshKey::parse(&format!("{longest}x")).is_err());
    }

    #[test]
    fn lines_without_a_key_are_refused_and_not_repeated() {
        let key = key();
        for line in [
            "",
            "secret",
            "ssh-ed25519",
            "ssh-ed25519 secret",
            &format!("secret {BLOB}"),
            BLOB,
            &format!("secret.example.org {key}"),
            &format!("10.0.0.1,secret {key}"),
            &format!("command=\"secret {key}"),
            &format!("secret {key}\n{key}"),
            &format!("{key} secret\0"),
            &format!("{key} secret\u{ffff}"),
            "-----BEGIN OPENSSH PRIVATE KEY-----\nsecret",
        ] {
            let rejection = SshKey::parse(line).unwrap_err();
            assert!(!rejection.to_string().contains("secret"), "{line:?}: {rejection}");
        }
    }

    #[test]
    fn a_truncated_key_is_reported() {
        for (line, flaw) in [
            (format!("ssh-ed25519 {}", &BLOB[..60]), "is damaged or truncated"),
            (format!("ssh-ed25519 {}", &BLOB[..61]), "is damaged or truncated"),
            (format!("ssh-rsa {BLOB}"), "is damaged, or does not match its key type"),
            ("ssh-rsa AAAA".to_owned(), "is damaged, or does not match its key type"),
        ] {
            assert_eq!(SshKey::parse(&line).unwrap().flaw(), Some(flaw), "{line}");
        }
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        let (key, other) = (key(), format!("no-pty ssh-ed25519 {BLOB} b\u{fc}ro"));
        let text = format!("# mine\r\n\r\n  {key}  \r\n{other}\r\n");
        let latin: Vec<u8> = text.chars().map(|c| u8::try_from(c).unwrap()).collect();
        let marked = format!("\u{feff}{text}").into_bytes();
        for bytes in [text.as_bytes(), &marked, &text::tests::utf16_file(&text), &latin] {
            let keys = SshKey::read_file(bytes).unwrap();
            assert_eq!((keys.len(), keys[0].as_str()), (2, key.as_str()));
            assert!(keys[1].as_str().starts_with("no-pty ssh-ed25519 AAAA"));
        }
    }

    /// As PuTTYgen's "Save public key" writes it, and as RFC 4716 allows it.
    #[test]
    fn a_key_of_puttygen_is_converted() {
        let (first, second) = BLOB.split_at(40);
        let block = format!(
            "{RFC4716_BEGIN}\r\nComment: \"ann's \\\r\nkey\"\r\nx-y: z\r\n{first}\r\n{second}\r\n\
             {RFC4716_END}\r\n"
        );
        let keys = SshKey::read_file(format!("{block}{}\n", key()).as_bytes()).unwrap();
        let lines: Vec<&str> = keys.iter().map(SshKey::as_str).collect();
        assert_eq!(lines, [format!("ssh-ed25519 {BLOB} ann's key"), key()]);
        let cut = block.replace(first, "");
        assert!(SshKey::read_file(cut.as_bytes()).is_err());
    }

    #[test]
    fn files_without_a_public_key_are_refused_by_their_kind() {
        for (text, wrong) in [
            ("", "no public key"),
            ("# none\n", "no public key"),
            ("\nsecret\n", "a line without a public key (line 2)"),
            ("-----BEGIN PUBLIC KEY-----\nsecret\n", "a key in PEM format (line 1)"),
            ("-----BEGIN RSA PRIVATE KEY-----\nsecret\n", "a private key"),
            ("---- BEGIN SSH2 ENCRYPTED PRIVATE KEY ----\nsecret\n", "a private key"),
            ("PuTTY-User-Key-File-3: ssh-ed25519\nsecret\n", "a private key"),
        ] {
            let beside = format!("{text}{}", key());
            let files: &[&str] = if wrong == "a private key" { &[text, &beside] } else { &[text] };
            for file in files {
                let rejection = SshKey::read_file(file.as_bytes()).unwrap_err();
                assert_eq!(rejection.value, wrong);
                assert!(!rejection.to_string().contains("secret"), "{rejection}");
            }
        }
    }
}
