//! Decodes and classifies cloud-init user data.
//!
//! cloud-init identifies the type of user data by its first line, and ignores any other text, with a
//! warning in the guest's log. `user_data_parts.rs` lists those lines, and checks the content.

use std::io::Read as _;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

use crate::user_data_parts::has_header;
use crate::{Rejection, text};

/// User data normalised for cloud-init: LF line endings and no byte-order mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserData(String);

/// Whether cloud-init recognises the user data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserDataFormat {
    /// A recognised format, or blank text.
    Known,
    /// Cloud-config that would be ignored because it lacks the `#cloud-config` line.
    /// [`UserData::with_first_line`] adds it.
    CloudConfigWithoutFirstLine,
    /// Ignored by cloud-init. Other software in the guest may read it.
    Unknown,
}

impl UserData {
    /// Maximum size in bytes.
    pub const BYTES_MAX: usize = 64 << 10;
    /// Largest file that is read: UTF-16 and base64 take more bytes than the text itself.
    pub const FILE_BYTES_MAX: usize = 4 * Self::BYTES_MAX;
    /// The first line of cloud-config.
    pub const CLOUD_CONFIG_LINE: &str = "#cloud-config";

    /// Decodes user data. Accepts UTF-8 or UTF-16, a byte-order mark, CRLF line endings, gzip, and
    /// base64 of any of these, as used by EC2 and OpenStack tools.
    ///
    /// # Errors
    /// The data is not text, is corrupt, or is longer than [`Self::BYTES_MAX`].
    pub fn read(bytes: &[u8]) -> Result<Self, Rejection> {
        if bytes.len() > Self::FILE_BYTES_MAX {
            return Err(too_long());
        }
        let mut data = Self::plain(bytes)?;
        match from_base64(&data.0).map(|bytes| Self::plain(&bytes)) {
            // Other text may happen to look like base64.
            Some(Ok(inner)) if inner.format() != UserDataFormat::Unknown => data = inner,
            Some(Err(rejection)) if data.0.starts_with(GZIP_IN_BASE64) => return Err(rejection),
            _ => {}
        }
        if data.0.len() > Self::BYTES_MAX { Err(too_long()) } else { Ok(data) }
    }

    /// Decodes everything except base64. The caller checks the length.
    fn plain(bytes: &[u8]) -> Result<Self, Rejection> {
        let unpacked;
        let bytes = match bytes.starts_with(GZIP) {
            false => bytes,
            true => {
                unpacked = unpack(bytes)?;
                &unpacked
            }
        };
        let Some(mut text) = text::decode(bytes) else {
            let accepted = "UTF-8 or UTF-16 text, optionally gzip-compressed or base64-encoded";
            return Err(Rejection::new("binary data", accepted));
        };
        // The kernel cannot run a script whose first line ends in CR. If that line ends in LF
        // alone, later CRs are kept, as in cloud-init's dos2unix.
        if text.split('\n').next().is_some_and(|line| line.ends_with('\r')) {
            text = text.replace("\r\n", "\n");
        }
        // A script must not begin with an empty line either.
        if text.trim_start().starts_with("#!") {
            text = text.trim_start().to_owned();
        }
        Ok(Self(text))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Classifies the text as cloud-init would.
    #[must_use]
    pub fn format(&self) -> UserDataFormat {
        if self.0.trim_start().is_empty() || has_header(&self.0) || self.is_mime() {
            UserDataFormat::Known
        } else if is_cloud_config(&self.0) {
            UserDataFormat::CloudConfigWithoutFirstLine
        } else {
            UserDataFormat::Unknown
        }
    }

    /// Returns a copy with `#cloud-config` prepended.
    ///
    /// # Errors
    /// The result is too long.
    pub fn with_first_line(&self) -> Result<Self, Rejection> {
        let text = format!("{}\n{}", Self::CLOUD_CONFIG_LINE, self.0);
        if text.len() > Self::BYTES_MAX { Err(too_long()) } else { Ok(Self(text)) }
    }
}

pub(crate) const GZIP: &[u8] = &[0x1f, 0x8b];
const GZIP_IN_BASE64: &str = "H4sI";

fn too_long() -> Rejection {
    Rejection::new("too large", format!("at most {} KiB", UserData::BYTES_MAX >> 10))
}

/// Decompresses gzip data, stopping at the size limit to guard against decompression bombs.
pub(crate) fn unpack(bytes: &[u8]) -> Result<Vec<u8>, Rejection> {
    let mut unpacked = Vec::new();
    let reader = flate2::read::MultiGzDecoder::new(bytes);
    let read = reader.take(UserData::FILE_BYTES_MAX as u64 + 1).read_to_end(&mut unpacked);
    if unpacked.len() > UserData::FILE_BYTES_MAX {
        return Err(too_long());
    }
    match read {
        Ok(_) => Ok(unpacked),
        Err(error) => {
            Err(Rejection::new(format!("a damaged gzip file ({error})"), "a complete gzip file"))
        }
    }
}

/// Decodes single-line or multi-line base64.
fn from_base64(text: &str) -> Option<Vec<u8>> {
    const ENGINE: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    let compact: String = text.split_ascii_whitespace().collect();
    ENGINE.decode(compact).ok()
}

/// Whether the text is a mapping with only cloud-config keys. This excludes YAML meant for other
/// software.
fn is_cloud_config(text: &str) -> bool {
    let is_content = |line: &&str| {
        let outer = line.starts_with(|c: char| !c.is_whitespace() && !"#-".contains(c));
        outer && line.trim_end() != "..."
    };
    let mut lines = text.lines().filter(is_content).peekable();
    lines.peek().is_some()
        && lines.all(|line| {
            let Some((key, rest)) = line.split_once(':') else { return false };
            let key = key.trim_end().trim_matches(['"', '\'']);
            (rest.is_empty() || rest.starts_with(char::is_whitespace))
                && CLOUD_CONFIG_KEYS.split_ascii_whitespace().any(|known| known == key)
        })
}

/// Top-level keys of cloud-init's schema (`schema-cloud-config-v1.json` in 26.1), plus those of
/// 20.4. `version` is omitted because many other formats use it.
const CLOUD_CONFIG_KEYS: &str = "
    allow_public_ssh_keys ansible apk_repos apt apt_mirror apt_pipelining
    apt_preserve_sources_list apt_proxy apt_reboot_if_required apt_sources apt_update
    apt_upgrade authkey_hash autoinstall bootcmd byobu_by_default ca-certs ca_certs chef
    chpasswd cloud_config_modules cloud_final_modules cloud_init_modules create_hostname_file
    device_aliases disable_ec2_metadata disable_root disable_root_opts disk_setup drivers fan
    final_message fqdn fs_setup groups growpart grub-dpkg grub_dpkg hostname keyboard landscape
    launch-index locale locale_configfile lxd manage_etc_hosts manage_resolv_conf mcollective
    merge_how merge_type migrate mount_default_fields mounts no_ssh_fingerprints ntp output
    package_reboot_if_required package_update package_upgrade packages password phone_home
    power_state prefer_fqdn_over_hostname preserve_hostname puppet random_seed reporting
    resize_rootfs resolv_conf rh_subscription rpi rsyslog runcmd salt_minion snap spacewalk ssh
    ssh_authorized_keys ssh_deletekeys ssh_fp_console_blacklist ssh_genkeytypes ssh_import_id
    ssh_key_console_blacklist ssh_keys ssh_publish_hostkeys ssh_pwauth ssh_quiet_keygen swap
    system_info timezone ubuntu-advantage ubuntu_advantage ubuntu_pro updates user users
    vendor_data wireguard write_files yum_repo_dir yum_repos zypper
";

#[cfg(test)]
pub(crate) mod tests {
    use std::io::Write as _;

    use base64::prelude::BASE64_STANDARD;

    use super::*;

    const CONFIG: &str = "#cloud-config\npackages:\n- nginx\n";

    pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        packed.write_all(bytes).unwrap();
        packed.finish().unwrap()
    }

    fn read(bytes: &[u8]) -> String {
        UserData::read(bytes).unwrap().as_str().to_owned()
    }

    #[test]
    fn the_text_is_the_same_however_it_was_saved() {
        let dos = CONFIG.replace('\n', "\r\n");
        let marked = format!("\u{feff}{dos}").into_bytes();
        for saved in [CONFIG.as_bytes(), dos.as_bytes(), &marked, &text::tests::utf16_file(&dos)] {
            let packed = gzip(saved);
            for bytes in [saved, &packed] {
                assert_eq!(read(bytes), CONFIG);
                let line = BASE64_STANDARD.encode(bytes);
                assert_eq!(read(line.as_bytes()), CONFIG);
                let lines: Vec<&str> =
                    line.as_bytes().chunks(16).map(|c| str::from_utf8(c).unwrap()).collect();
                assert_eq!(read(lines.join("\r\n").trim_end_matches('=').as_bytes()), CONFIG);
            }
        }
    }

    /// Text that needs no normalization is unchanged.
    #[test]
    fn valid_text_is_unchanged() {
        let with_cr = "#!/bin/sh\nprintf 'a\r\n'\n";
        let other = "{\"ignition\": {\"version\": \"3.4.0\"}}";
        for text in ["", "test", "c2VjcmV0Cg==", with_cr, other, "\0---\nx: y\n\u{feff}"] {
            assert_eq!(read(text.as_bytes()), text);
        }
        assert_eq!(read(b"\r\n\r\n#!/bin/sh\r\ntrue\r\n"), "#!/bin/sh\ntrue\n");
    }

    #[test]
    fn invalid_data_is_rejected_with_a_reason() {
        let long = "#".repeat(UserData::BYTES_MAX + 1);
        let bomb = gzip(&vec![b'#'; 8 << 20]);
        let mut damaged = gzip(CONFIG.as_bytes());
        damaged.truncate(20);
        for (bytes, wrong) in [
            (&b"#!/bin/sh\n# caf\xe9"[..], "binary data"),
            (long.as_bytes(), "too large"),
            (&gzip(long.as_bytes()), "too large"),
            (&bomb, "too large"),
            (BASE64_STANDARD.encode(&bomb).as_bytes(), "too large"),
            (&damaged, "a damaged gzip file"),
            (&vec![b'#'; UserData::FILE_BYTES_MAX + 1], "too large"),
        ] {
            let rejection = UserData::read(bytes).unwrap_err();
            assert!(rejection.value.starts_with(wrong), "{wrong}: {rejection}");
        }
        assert_eq!(read(&long.as_bytes()[1..]).len(), UserData::BYTES_MAX);
    }

    #[test]
    fn formats_are_classified_as_by_cloud_init() {
        use UserDataFormat::{CloudConfigWithoutFirstLine, Known, Unknown};
        let mime = "From nobody Mon Jan  1\nContent-Type: multipart/mixed; boundary=x\n\
                    MIME-Version: 1.0\n\n--x\n";
        for (text, format) in [
            ("", Known),
            (CONFIG, Known),
            ("\n#Cloud-Config\n", Known),
            ("#cloud-config-archive\n[]", Known),
            ("#include-once\nhttp://192.0.2.1/", Known),
            ("## template: jinja\n#cloud-config\n", Known),
            (mime, Known),
            ("packages: [nginx]\n", CloudConfigWithoutFirstLine),
            (
                "# cloud-config\n---\nusers:\n- name: a\n\"runcmd\":\n  - x: y\n",
                CloudConfigWithoutFirstLine,
            ),
            ("# mine\n#cloud-config\npackages: [nginx]\n", CloudConfigWithoutFirstLine),
            ("# nothing\n", Unknown),
            ("hello\n", Unknown),
            ("hostname: a\nmachine:\n  type: worker\n", Unknown),
            ("packages:nginx\n", Unknown),
            ("{\"ignition\": {}}", Unknown),
        ] {
            assert_eq!(UserData(text.to_owned()).format(), format, "{text}");
        }
    }

    #[test]
    fn the_first_line_is_added() {
        let without = UserData::read(b"packages:\n- nginx\n").unwrap();
        let with = without.with_first_line().unwrap();
        assert_eq!((with.as_str(), with.format()), (CONFIG, UserDataFormat::Known));
        let long = UserData("x".repeat(UserData::BYTES_MAX));
        assert!(long.with_first_line().is_err());
    }
}
