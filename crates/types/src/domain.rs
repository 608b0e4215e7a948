//! Validated domain settings: vCPUs, memory, boot files, bridges and guest accounts.

use std::time::Duration;

use crate::{MIB, Rejection};

/// Maximum number of network interfaces per domain.
pub const INTERFACES_MAX: usize = 4;
/// Maximum number of addresses per interface.
pub const ADDRESSES_MAX: usize = 16;
/// Maximum kernel command line length: x86's `COMMAND_LINE_SIZE` without the terminating NUL.
pub const COMMAND_LINE_BYTES_MAX: usize = 2047;
/// The kernel path that selects the built-in guest of `vpsctl node verify`. No such file exists.
pub const TEST_GUEST_KERNEL: &str = "/dev/drover/test-guest";
/// Maximum size of a kernel file. Debian's cloud kernels are 12 MiB.
pub const KERNEL_FILE_BYTES_MAX: u64 = 128 << 20;
/// Default time allowed for a guest shutdown.
pub const GRACE_DEFAULT: Duration = Duration::from_secs(60);
/// Maximum time allowed for a guest shutdown.
pub const GRACE_MAX: Duration = Duration::from_secs(3600);

/// Virtual processors, 1 to 64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vcpus(u32);

impl Vcpus {
    /// Maximum per domain.
    pub const MAX: u32 = 64;

    /// The vCPU count.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for Vcpus {
    type Error = Rejection;

    fn try_from(count: u32) -> Result<Self, Rejection> {
        match count {
            1..=Self::MAX => Ok(Self(count)),
            _ => Err(Rejection::new(count, format!("1 to {}", Self::MAX))),
        }
    }
}

/// A domain's memory in bytes: a multiple of 1 MiB, from 32 MiB to 512 GiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryBytes(u64);

impl MemoryBytes {
    /// A stock kernel and a small initramfs need about this much.
    pub const MIN: u64 = 32 * MIB;
    /// Guest-physical addresses stay below 2^40, which every CPU can address.
    pub const MAX: u64 = 1 << 39;

    /// The size in bytes.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl TryFrom<u64> for MemoryBytes {
    type Error = Rejection;

    fn try_from(bytes: u64) -> Result<Self, Rejection> {
        if (Self::MIN..=Self::MAX).contains(&bytes) && bytes.is_multiple_of(MIB) {
            return Ok(Self(bytes));
        }
        let accepted = format!(
            "a multiple of 1 MiB (1048576), at least 32 MiB ({}) and at most 512 GiB ({})",
            Self::MIN,
            Self::MAX
        );
        Err(Rejection::new(bytes, accepted))
    }
}

/// Additional kernel command line arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLine(String);

impl CommandLine {
    /// Checks a command line.
    ///
    /// # Errors
    /// It is longer than [`COMMAND_LINE_BYTES_MAX`], or not one line of text.
    pub fn parse(text: &str) -> Result<Self, Rejection> {
        if text.len() <= COMMAND_LINE_BYTES_MAX && !text.chars().any(char::is_control) {
            return Ok(Self(text.to_owned()));
        }
        let accepted = format!("at most {COMMAND_LINE_BYTES_MAX} bytes of text in one line");
        Err(Rejection::new(text, accepted))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The path of a file on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePath(String);

impl NodePath {
    /// `PATH_MAX` without the terminating NUL.
    const BYTES_MAX: usize = 4095;

    /// Checks the syntax of a path. Only the node can check that the file exists.
    ///
    /// # Errors
    /// It is not absolute, too long, goes through `..`, or has a control character.
    pub fn parse(path: &str) -> Result<Self, Rejection> {
        let fine = path.starts_with('/')
            && path.len() <= Self::BYTES_MAX
            && !path.chars().any(char::is_control)
            && !path.split('/').any(|part| part == "..");
        if fine {
            return Ok(Self(path.to_owned()));
        }
        Err(Rejection::new(path, "an absolute path of a file on the node, without .."))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The name of a bridge on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeName(String);

impl BridgeName {
    /// Linux's `IFNAMSIZ` without the terminating NUL.
    const BYTES_MAX: usize = 15;

    /// Checks the syntax of a name. Only the node can check that the bridge exists.
    ///
    /// # Errors
    /// The name is empty, longer than 15 bytes, or not a valid interface name.
    pub fn parse(name: &str) -> Result<Self, Rejection> {
        let is_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if (1..=Self::BYTES_MAX).contains(&name.len())
            && name.chars().all(is_char)
            && ![".", ".."].contains(&name)
        {
            return Ok(Self(name.to_owned()));
        }
        let accepted = format!(
            "the name of a bridge on the node: 1 to {} letters, digits, '-', '_' and '.'",
            Self::BYTES_MAX
        );
        Err(Rejection::new(name, accepted))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A user inside a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestUser(String);

impl GuestUser {
    /// The limit of `useradd`. Windows allows only 20.
    const BYTES_MAX: usize = 32;

    /// Checks the syntax of a name. Only the guest can check that the user exists.
    ///
    /// # Errors
    /// It is empty, too long, or has a character that separates fields of a guest's user database.
    pub fn parse(name: &str) -> Result<Self, Rejection> {
        let odd = |c: char| c.is_control() || c.is_whitespace() || c == ':' || c == '/';
        if (1..=Self::BYTES_MAX).contains(&name.len())
            && !name.chars().any(odd)
            && !name.starts_with('-')
        {
            return Ok(Self(name.to_owned()));
        }
        let accepted = format!(
            "the name of a user in the guest: 1 to {} bytes without spaces, ':' or '/'",
            Self::BYTES_MAX
        );
        Err(Rejection::new(name, accepted))
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A guest user's password. It never appears in `Debug` output or errors.
#[derive(Clone, PartialEq, Eq)]
pub struct GuestPassword(String);

impl GuestPassword {
    /// Longest password, bytes.
    pub const BYTES_MAX: usize = 1 << 10;

    /// Checks a password.
    ///
    /// # Errors
    /// It is empty, too long, or not one line of text.
    pub fn parse(password: &str) -> Result<Self, Rejection> {
        let wrong = match password.len() {
            0 => "is empty".to_owned(),
            bytes if bytes > Self::BYTES_MAX => format!("has {bytes} bytes"),
            _ if password.chars().any(char::is_control) => "has a control character".to_owned(),
            _ => return Ok(Self(password.to_owned())),
        };
        let accepted = format!("1 to {} bytes of text in one line", Self::BYTES_MAX);
        Err(Rejection::new(wrong, accepted))
    }

    /// The plaintext password. Pass it only to the guest.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for GuestPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GuestPassword(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_limits_on_both_sides() {
        assert!(Vcpus::try_from(0).is_err() && Vcpus::try_from(65).is_err());
        assert_eq!(Vcpus::try_from(64).unwrap().get(), 64);
        for bad in [0, MIB, 32 * MIB + 1, (1 << 39) + MIB] {
            assert!(MemoryBytes::try_from(bad).is_err(), "{bad}");
        }
        assert_eq!(MemoryBytes::try_from(33 * MIB).unwrap().get(), 33 * MIB);
    }

    #[test]
    fn invalid_paths_and_names_are_rejected() {
        for bad in ["", "vmlinuz", "/boot/../etc/shadow", "/boot/\0"] {
            assert!(NodePath::parse(bad).is_err(), "{bad:?}");
        }
        for bad in ["", "a b", "a/b", "..", "sixteen-letters-"] {
            assert!(BridgeName::parse(bad).is_err(), "{bad:?}");
        }
        for bad in ["", "a b", "a:b", "a/b", "-a", "a\n", &"x".repeat(33)] {
            assert!(GuestUser::parse(bad).is_err(), "{bad:?}");
        }
        for fine in ["root", "Administrator", "john.doe", "jörg"] {
            assert_eq!(GuestUser::parse(fine).unwrap().as_str(), fine);
        }
        assert!(CommandLine::parse("console=ttyS0\nroot=/dev/vda").is_err());
    }

    #[test]
    fn a_password_is_never_shown() {
        for bad in ["", "secret\n", &"secret".repeat(200)] {
            let rejection = GuestPassword::parse(bad).unwrap_err();
            assert!(!format!("{rejection} {rejection:?}").contains("secret"));
        }
        let password = GuestPassword::parse("secret").unwrap();
        assert_eq!(
            (password.reveal(), format!("{password:?}").contains("secret")),
            ("secret", false)
        );
    }
}
