//! The NoCloud seed: the small disk from which cloud-init in a domain learns its name,
//! keys and addresses.
//!
//! A pure function from a [`Seed`] to the bytes of a vfat disk called `CIDATA`; the same seed makes
//! the same bytes on every node. cloud-init finds the disk by its label and reads these files:
//!
//! | file | what |
//! | --- | --- |
//! | `meta-data` | instance id, host name, SSH keys |
//! | `user-data` | the tenant's text |
//! | `network-config` | addresses, as `network.rs` explains |
//! | `vendor-data` | guest agent installation, password resets, and the handler of `part_handler.rs` |
//!
//! All files except the tenant's are JSON, a subset of YAML, so that names and keys cannot inject
//! configuration.
//!
//! Windows and FreeBSD have other programs in place of cloud-init. `windows.rs` and `freebsd.rs`
//! write the files for them.

mod freebsd;
mod mime;
mod network;
mod part_handler;
mod vendor_data;
mod windows;
mod yaml;

use std::collections::BTreeMap;
use std::io::{Cursor, Write as _};

use drover_proto::v1::GuestSystem;
use drover_types::{FieldError, HostName, SSH_KEYS_BYTES_MAX, SSH_KEYS_MAX, SshKey, UserData};
use serde_json::{Value, json};

pub use network::{Addressing, Interface};

/// Size of the disk, enough for any valid seed. It must not change, because a migrating guest must
/// see the same size on every node.
pub const DISK_BYTES: usize = 1 << 20;
/// Maximum length of the instance id, in bytes.
pub const INSTANCE_ID_BYTES_MAX: usize = 64;

/// The FAT volume label (11 bytes) by which cloud-init finds the disk.
const LABEL: [u8; 11] = *b"CIDATA     ";
/// The FAT volume id: arbitrary, but it must not change.
const VOLUME_ID: u32 = 0xd20e_0001;

/// The names and contents of a seed's files.
type Files = Vec<(&'static str, String)>;

/// The cloud-init configuration of a domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    /// Determines which program reads the seed.
    pub system: GuestSystem,
    /// When this id changes, cloud-init treats the domain as a new instance and reconfigures it.
    /// May contain letters, digits, `.`, `_` and `-`.
    pub instance_id: String,
    /// The guest's host name.
    pub host_name: HostName,
    /// Authorised keys of the image's default user, or of the users that `user_data` defines.
    pub ssh_keys: Vec<SshKey>,
    /// Whether cloud-init lets root log in with these keys too.
    pub root_login: bool,
    /// Handed to cloud-init as it is; may be empty.
    pub user_data: String,
    /// Whether the guest drops the passwords that `user_data` sets.
    pub ignores_user_data_passwords: bool,
    /// crypt(3) hashes by user name. The guest applies each hash once.
    pub password_hashes: BTreeMap<String, String>,
    /// Whether the guest should bring added vCPUs and memory online.
    pub has_hot_add: bool,
    /// Interfaces that are not named here stay without addresses.
    pub interfaces: Vec<Interface>,
}

impl Seed {
    /// Builds the disk image.
    ///
    /// # Errors
    /// Names the first invalid field.
    pub fn disk(&self) -> Result<Vec<u8>, FieldError> {
        self.validate()?;
        let (label, files) = match self.system {
            GuestSystem::Unspecified | GuestSystem::Other => (LABEL, self.cloud_init_files()),
            GuestSystem::Windows => (LABEL, windows::files(self)),
            GuestSystem::Freebsd => (freebsd::LABEL, freebsd::files(self)?),
        };
        vfat(label, &files).map_err(|error| {
            FieldError::new(
                "seed",
                error,
                format!("content that fits on a disk of {DISK_BYTES} bytes"),
            )
        })
    }

    fn cloud_init_files(&self) -> Files {
        let handler = part_handler::source(self);
        let combined =
            handler.as_ref().and_then(|it| part_handler::in_user_data(&self.user_data, it));
        let vendor_data = vendor_data::render(self, handler.filter(|_| combined.is_none()));
        vec![
            ("meta-data", self.meta_data()),
            ("user-data", combined.unwrap_or_else(|| user_data(&self.user_data))),
            ("network-config", text(&network::config(&self.interfaces))),
            ("vendor-data", vendor_data),
        ]
    }

    fn meta_data(&self) -> String {
        text(&json!({
            "instance-id": self.instance_id,
            "local-hostname": self.host_name.as_str(),
            "public-keys": self.keys(),
        }))
    }

    fn keys(&self) -> Vec<&str> {
        self.ssh_keys.iter().map(SshKey::as_str).collect()
    }

    fn validate(&self) -> Result<(), FieldError> {
        let is_id = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
        if !(1..=INSTANCE_ID_BYTES_MAX).contains(&self.instance_id.len())
            || !self.instance_id.bytes().all(is_id)
        {
            let accepted =
                format!("1 to {INSTANCE_ID_BYTES_MAX} of letters, digits, '.', '_' and '-'");
            return Err(FieldError::new("instance_id", &self.instance_id, accepted));
        }
        at_most("ssh_keys", self.ssh_keys.len(), SSH_KEYS_MAX, "")?;
        let bytes = self.ssh_keys.iter().map(|key| key.as_str().len()).sum();
        at_most("ssh_keys", bytes, SSH_KEYS_BYTES_MAX, " bytes")?;
        at_most("user_data", self.user_data.len(), UserData::BYTES_MAX, " bytes")?;
        network::validate(&self.interfaces)
    }
}

/// `unit` is appended to the numbers.
fn at_most(field: &str, count: usize, max: usize, unit: &str) -> Result<(), FieldError> {
    match count <= max {
        true => Ok(()),
        false => {
            Err(FieldError::new(field, format!("{count}{unit}"), format!("at most {max}{unit}")))
        }
    }
}

/// The content of `user-data`.
///
/// The guest may be FreeBSD although the domain is not declared as such. Its nuageinit gives the
/// default user the password `freebsd`, and reads no vendor data that could lock it. It recognises
/// cloud-config by the exact first line, and cloud-init by a prefix. So a space at the end of that
/// line hides cloud-config that would create this user from nuageinit alone. Its newest versions
/// then still create the user, but configure no address at which to reach it.
fn user_data(given: &str) -> String {
    // An empty file would be treated as unreadable.
    let text = if given.is_empty() { "#cloud-config\n{}\n" } else { given };
    let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
    let is_hidden = first == UserData::CLOUD_CONFIG_LINE && freebsd::may_create_default_user(text);
    if is_hidden { format!("{first} \n{rest}") } else { text.to_owned() }
}

fn text(value: &Value) -> String {
    format!("{value:#}\n")
}

/// Builds a FAT filesystem with these files. With the clock support of `fatfs` disabled, all
/// timestamps are in 1980.
fn vfat(label: [u8; 11], files: &[(&str, String)]) -> std::io::Result<Vec<u8>> {
    let mut disk = Cursor::new(vec![0; DISK_BYTES]);
    let options = fatfs::FormatVolumeOptions::new().volume_id(VOLUME_ID).volume_label(label);
    fatfs::format_volume(&mut disk, options)?;
    disk.set_position(0);
    {
        let filesystem = fatfs::FileSystem::new(&mut disk, fatfs::FsOptions::new())?;
        for (name, content) in files {
            let mut file = filesystem.root_dir().create_file(name)?;
            file.write_all(content.as_bytes())?;
            file.flush()?;
        }
        filesystem.unmount()?;
    }
    Ok(disk.into_inner())
}

#[cfg(test)]
mod tests;
