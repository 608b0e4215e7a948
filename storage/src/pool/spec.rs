//! A pool specification, as given in the agent's `--pool` flag.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::PoolError;

/// Maximum length of a volume group or thin pool name. Hyphens count twice because device-mapper
/// doubles them. A device name is limited to 127 characters, of which an image's name uses 77.
const LVM_NAME_CHARS_MAX: usize = 48;
const ACCEPTED: &str = "lvm:VG/THINPOOL, dir:/absolute/path or shared:/absolute/path";

/// The kind and location of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PoolSpec {
    /// A thin pool of LVM: `lvm:VG/THINPOOL`.
    Lvm {
        /// The volume group.
        vg: String,
        /// The thin pool in it.
        thin_pool: String,
    },
    /// A directory with raw files: `dir:/path`.
    Dir {
        /// The directory; it must exist.
        path: PathBuf,
    },
    /// A directory on a filesystem that several nodes have mounted: `shared:/path`.
    Shared {
        /// The directory; it must exist, and hold the pool's identity.
        path: PathBuf,
    },
}

impl PoolSpec {
    /// Whether several nodes access the same volumes through this pool.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        match self {
            Self::Lvm { .. } | Self::Dir { .. } => false,
            Self::Shared { .. } => true,
        }
    }
}

impl FromStr for PoolSpec {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        let invalid = || PoolError::invalid("pool", format!("{text:?}"), ACCEPTED);
        match text.split_once(':').ok_or_else(invalid)? {
            ("lvm", rest) => {
                let (vg, thin_pool) = rest.split_once('/').ok_or_else(invalid)?;
                if !is_lvm_name(vg) || !is_lvm_name(thin_pool) {
                    let accepted = format!(
                        "lvm:VG/THINPOOL, names of 1 to {LVM_NAME_CHARS_MAX} letters, digits or \
                         any of +_.- (no hyphen first; each counts as two)"
                    );
                    return Err(PoolError::invalid("pool", format!("{text:?}"), accepted));
                }
                Ok(Self::Lvm { vg: vg.into(), thin_pool: thin_pool.into() })
            }
            ("dir", path) if Path::new(path).is_absolute() => Ok(Self::Dir { path: path.into() }),
            ("shared", path) if Path::new(path).is_absolute() => {
                Ok(Self::Shared { path: path.into() })
            }
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for PoolSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lvm { vg, thin_pool } => write!(f, "lvm:{vg}/{thin_pool}"),
            Self::Dir { path } => write!(f, "dir:{}", path.display()),
            Self::Shared { path } => write!(f, "shared:{}", path.display()),
        }
    }
}

/// Whether `name` is a valid LVM name. In particular, it cannot be parsed as an option.
fn is_lvm_name(name: &str) -> bool {
    let is_char = |c: char| c.is_ascii_alphanumeric() || "+_.-".contains(c);
    let length = name.len() + name.matches('-').count();
    (1..=LVM_NAME_CHARS_MAX).contains(&length)
        && name.chars().all(is_char)
        && !name.starts_with('-')
        && ![".", ".."].contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_specs_round_trip() {
        for text in
            ["lvm:vg0/thin", "lvm:a.b_c-d+1/POOL", "dir:/var/lib/drover/pool", "shared:/mnt/a"]
        {
            assert_eq!(text.parse::<PoolSpec>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_specs_are_rejected_with_the_accepted_syntax() {
        let hyphens = format!("lvm:a{}/thin", "-".repeat(LVM_NAME_CHARS_MAX / 2));
        let long = format!("lvm:{}/thin", "x".repeat(LVM_NAME_CHARS_MAX + 1));
        for text in [
            "",
            "lvm",
            "lvm:",
            "lvm:vg",
            "lvm:vg/",
            "lvm:/thin",
            "lvm:-a/thin",
            "lvm:vg/--yes",
            "lvm:vg/a/b",
            "lvm:vg/a b",
            "lvm:../x",
            "lvm:vg/\u{e9}",
            "dir:",
            "dir:relative",
            "shared:relative",
            "zfs:x",
            "LVM:vg/thin",
            &long,
            &hyphens,
        ] {
            let error = text.parse::<PoolSpec>().unwrap_err().to_string();
            assert!(error.starts_with("pool: ") && error.contains("accepted: "), "{error}");
        }
    }
}
