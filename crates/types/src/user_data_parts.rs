//! Unpacks MIME messages and archives in user data, and checks the parts.
//!
//! The results are advisory: templates and `#include` have a meaning only in the guest, and a part
//! that cannot be read here is assumed to be valid.

use mail_parser::{MessageParser, PartKind};

use crate::user_data::{GZIP, unpack};
use crate::{Reason, UserData, cloud_config};

/// Bounds the events of one request.
const WARNINGS_MAX: usize = 4;

/// The parts of user data. Plain user data is a single part.
#[derive(Debug)]
pub struct UserDataParts(Vec<Part>);

#[derive(Debug)]
struct Part {
    kind: Kind,
    text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    CloudConfig,
    /// An archive that was not unpacked.
    Archive,
    Template,
    PartHandler,
    /// A script, or another type that is not checked.
    Other,
    /// Has neither a type nor a header.
    Unknown,
}

/// The headers from cloud-init's `handlers/__init__.py`, unchanged from 20.4 to 26.1. The first
/// matching prefix decides.
const HEADERS: [(&str, Kind); 9] = [
    ("#cloud-config-archive", Kind::Archive),
    ("#cloud-config-jsonp", Kind::Other),
    (UserData::CLOUD_CONFIG_LINE, Kind::CloudConfig),
    ("## template: jinja", Kind::Template),
    ("#part-handler", Kind::PartHandler),
    ("#!", Kind::Other),
    ("#include", Kind::Other),
    ("#cloud-boothook", Kind::Other),
    // In old versions, such as 20.4.
    ("#upstart-job", Kind::Other),
];
/// The headers of scripts for cloudbase-init.
const WINDOWS_HEADERS: [&str; 4] = ["#ps1", "rem cmd", "<powershell>", "<script>"];

impl UserData {
    /// Unpacks the text. The parts' total size is bounded, also if they are compressed.
    #[must_use]
    pub fn parts(&self) -> UserDataParts {
        let outer = match self.is_mime() {
            true => mime_parts(self.as_str()),
            false => vec![Part::new(None, self.as_str().to_owned())],
        };
        UserDataParts(outer.into_iter().flat_map(Part::expand_archive).collect())
    }

    /// Whether the text is a MIME message. cloud-init looks for this header in the first 4 KiB.
    #[must_use]
    pub fn is_mime(&self) -> bool {
        let start: String = self.as_str().chars().take(4096).collect();
        !has_header(self.as_str()) && start.to_ascii_lowercase().contains("mime-version:")
    }
}

impl UserDataParts {
    /// The problems that cloud-init would only log in the guest. No message quotes the user data.
    #[must_use]
    pub fn warnings(&self, has_ssh_keys: bool) -> Vec<(Reason, String)> {
        let refuses_keys = has_ssh_keys && self.cloud_configs().any(cloud_config::refuses_ssh_keys);
        let keys = refuses_keys.then(|| {
            let message = "the SSH keys will not be installed, because the user data sets \
                           allow_public_ssh_keys to false";
            (Reason::SshKeysIgnored, message.to_owned())
        });
        let parts = self.0.iter().enumerate().filter_map(|(index, part)| match self.0.len() {
            1 => part.warning("the user data"),
            _ => part.warning(&format!("part {} of the user data", index + 1)),
        });
        keys.into_iter().chain(parts).take(WARNINGS_MAX).collect()
    }

    /// The key with which the user data overrides the host name of the seed, if any.
    #[must_use]
    pub fn host_name_key(&self) -> Option<String> {
        self.cloud_configs().find_map(cloud_config::host_name_key)
    }

    /// Whether cloud-init might skip a part handler in vendor data. User data can disable vendor
    /// data, and its own part handler takes the same Python module name.
    #[must_use]
    pub fn may_displace_vendor_handler(&self) -> bool {
        self.0.iter().any(|part| match part.kind {
            Kind::CloudConfig | Kind::Archive | Kind::Template => part.text.contains("vendor_data"),
            Kind::PartHandler => true,
            Kind::Other | Kind::Unknown => false,
        })
    }

    fn cloud_configs(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|part| part.kind == Kind::CloudConfig).map(|part| part.text.as_str())
    }
}

impl Part {
    fn new(content_type: Option<&str>, text: String) -> Self {
        let kind = match (content_type, kind_by_header(&text)) {
            (_, Some(Kind::Template)) | (Some("text/jinja2"), _) => Kind::Template,
            (Some("text/cloud-config"), _) => Kind::CloudConfig,
            (Some("text/cloud-config-archive"), _) => Kind::Archive,
            (Some("text/part-handler"), _) => Kind::PartHandler,
            (None | Some("text/plain" | "text/x-shellscript"), Some(kind)) => kind,
            (None | Some("text/plain"), None) => Kind::Unknown,
            _ => Kind::Other,
        };
        Self { kind, text }
    }

    /// Replaces a readable archive with its entries, whose default type is cloud-config.
    fn expand_archive(self) -> Vec<Self> {
        let entries = match self.kind {
            Kind::Archive => cloud_config::archive_entries(&self.text),
            _ => None,
        };
        let Some(entries) = entries else { return vec![self] };
        let parts = entries.into_iter().map(|(content_type, text)| {
            let default = (!has_header(&text)).then_some("text/cloud-config");
            Self::new(content_type.as_deref().or(default), text)
        });
        parts.collect()
    }

    fn warning(&self, name: &str) -> Option<(Reason, String)> {
        match self.kind {
            Kind::CloudConfig | Kind::Archive => {
                let needs_mapping = self.kind == Kind::CloudConfig;
                let (line, cause) = cloud_config::syntax_error(&self.text, needs_mapping)?;
                let message = format!(
                    "invalid YAML in line {line} of {name}: {cause}; cloud-init ignores YAML that \
                     it cannot parse"
                );
                Some((Reason::UserDataInvalid, message))
            }
            Kind::Unknown => {
                let start = self.text.trim_start().to_ascii_lowercase();
                let is_for_windows = WINDOWS_HEADERS.iter().any(|header| start.starts_with(header));
                let message = format!(
                    "cloud-init ignores {name}, because it does not start with a known header such \
                     as #cloud-config or #!/bin/sh"
                );
                (!start.is_empty() && !is_for_windows).then_some((Reason::UserDataIgnored, message))
            }
            Kind::Template | Kind::PartHandler | Kind::Other => None,
        }
    }
}

/// Whether the text starts with one of cloud-init's headers.
pub(crate) fn has_header(text: &str) -> bool {
    kind_by_header(text).is_some()
}

/// Like cloud-init, ignores case and leading whitespace.
fn kind_by_header(text: &str) -> Option<Kind> {
    let text = text.trim_start();
    let (_, kind) = HEADERS.iter().find(|(header, _)| {
        text.get(..header.len()).is_some_and(|start| start.eq_ignore_ascii_case(header))
    })?;
    Some(*kind)
}

fn mime_parts(text: &str) -> Vec<Part> {
    let Some(message) = MessageParser::new().parse(text) else { return Vec::new() };
    let (mut parts, mut total_bytes) = (Vec::new(), 0);
    for part in message.parts() {
        if matches!(part.kind(), PartKind::Multipart | PartKind::Message(_)) {
            continue;
        }
        let mut content_type = part.content_type().map(|it| {
            format!("{}/{}", it.ctype(), it.subtype().unwrap_or_default()).to_ascii_lowercase()
        });
        let mut bytes = part.decoded().into_owned();
        if bytes.starts_with(GZIP) {
            let Ok(unpacked) = unpack(&bytes) else { break };
            (content_type, bytes) = (None, unpacked);
        }
        total_bytes += bytes.len();
        if total_bytes > UserData::FILE_BYTES_MAX {
            break;
        }
        let text = String::from_utf8_lossy(&bytes).into_owned();
        parts.push(Part::new(content_type.as_deref(), text));
    }
    parts
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::prelude::BASE64_STANDARD;

    use super::*;
    use crate::user_data::tests::gzip;

    const BROKEN: &str = "#cloud-config\na: 1\nb: c: d\n";

    fn parts(text: &str) -> UserDataParts {
        UserData::read(text.as_bytes()).unwrap().parts()
    }

    /// A message whose second part has this type and content.
    fn mime(content_type: &str, content: &[u8]) -> String {
        format!(
            "Content-Type: multipart/mixed; boundary=\"B\"\nMIME-Version: 1.0\r\n\r\n\
             --B\r\nContent-Type: text/x-shellscript\r\n\r\necho a: b: c\r\n\
             --B\r\nContent-Type: {content_type}\r\nContent-Transfer-Encoding: base64\r\n\r\n\
             {}\r\n--B--\r\n",
            BASE64_STANDARD.encode(content)
        )
    }

    /// Each way of packing a cloud-config as the second part.
    fn packed(config: &str) -> [String; 5] {
        let archive = format!("#cloud-config-archive\n- '#!/bin/sh'\n- content: {config:?}\n");
        [
            mime("text/cloud-config", config.as_bytes()),
            mime("text/plain", config.as_bytes()),
            mime("application/x-gzip", &gzip(config.as_bytes())),
            mime("text/plain", format!("#cloud-config-archive\n- {config:?}\n").as_bytes()),
            archive,
        ]
    }

    #[test]
    fn every_check_sees_packed_parts() {
        for text in packed(BROKEN) {
            let warnings = parts(&text).warnings(false);
            assert_eq!(warnings.len(), 1, "{text}");
            assert!(warnings[0].1.contains("line 3 of part 2 "), "{warnings:?}");
        }
        let config =
            "#cloud-config\nfqdn: a.b\nallow_public_ssh_keys: no\nvendor_data: {enabled: no}\n";
        for text in packed(config) {
            let parts = parts(&text);
            assert_eq!(parts.host_name_key().as_deref(), Some("fqdn"), "{text}");
            assert_eq!(parts.warnings(true)[0].0, Reason::SshKeysIgnored);
            assert!(parts.warnings(false).is_empty() && parts.may_displace_vendor_handler());
        }
    }

    #[test]
    fn invalid_yaml_is_reported_with_its_line() {
        for (body, line) in [
            ("write_files:\n\t- path: /a\n", 3),
            ("a: 1\nb: c: d\n", 3),
            ("a:\n- b: c\n    d: e\n", 4),
            ("packages:nginx\n", 2),
            ("a: 1\n\n---\nb: 2\n", 4),
        ] {
            let warnings = parts(&format!("#cloud-config for tests\n{body}")).warnings(false);
            let [(reason, message)] = &warnings[..] else { panic!("{body}: {warnings:?}") };
            assert_eq!(*reason, Reason::UserDataInvalid);
            assert!(message.contains(&format!("line {line} of the user data")), "{message}");
        }
    }

    /// The YAML specification forbids several of these, but cloud-init's parser accepts them.
    #[test]
    fn text_that_cloud_init_accepts_gets_no_warning() {
        for text in [
            "",
            "#cloud-config\n",
            "#cloud-config\n---\n",
            "#cloud-config\n---\na: &x [1]\nb: *x\nc: |\n  \tmake\n",
            "#cloud-config\na:\n  - \"one\n  two\"\n",
            "#cloud-config\na:\n  b: [\nc,\n'd'\n]\n",
            "#cloud-config\na: 'b'# comment\n",
            "#cloud-config\na: b\u{2028}c: d\n",
            "#cloud-config-jsonp\n[]",
            "## template: jinja\n#cloud-config\n{% if a %}\nb: c: d\n",
            "#!/bin/sh\na: b: c",
            "#include\nfile:///a\n",
            "#ps1\n",
        ] {
            let warnings = parts(text).warnings(true);
            assert!(warnings.is_empty(), "{text}: {warnings:?}");
        }
    }

    #[test]
    fn text_without_a_header_is_reported() {
        for text in ["timezone: UTC\nother: 1\n".to_owned(), mime("text/plain", b"echo")] {
            assert_eq!(parts(&text).warnings(false)[0].0, Reason::UserDataIgnored, "{text}");
        }
    }

    #[test]
    fn hostile_text_has_a_bounded_cost() {
        let many = format!("#cloud-config-archive\n{}", "- 'a: b: c'\n".repeat(1000));
        assert_eq!(parts(&many).warnings(false).len(), WARNINGS_MAX);
        let bomb = mime("application/x-gzip", &gzip(&vec![b'#'; 1 << 20]));
        assert_eq!(parts(&bomb).0.len(), 1);
        let deep = format!("#cloud-config\na: {}", "[".repeat(60_000));
        assert_eq!(parts(&deep).host_name_key(), None);
    }
}
