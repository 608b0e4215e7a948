//! A pool specification, as given in the agent's `--pool` flag.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::PoolError;

/// Maximum length of a volume group or thin pool name. Hyphens count twice because device-mapper
/// doubles them. A device name is limited to 127 characters, of which an image's name uses 77.
const LVM_NAME_CHARS_MAX: usize = 48;
const ACCEPTED: &str = "lvm:VG/THINPOOL, zfs:POOL/DATASET, dir:/absolute/path, \
                        shared:/absolute/path or rbd:POOL/NAMESPACE";
const RBD_NAME_CHARS_MAX: usize = 64;
/// ZFS limits a full name to 255 characters, of which a zvol and its snapshot use about 205.
const ZFS_NAME_CHARS_MAX: usize = 48;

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
    /// Zvols in a ZFS dataset: `zfs:POOL/DATASET`.
    Zfs {
        /// The dataset's full name; it must exist.
        dataset: String,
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
    /// A namespace in a Ceph RBD pool: `rbd:POOL/NAMESPACE[,user=ID][,conf=PATH]`.
    Rbd(RbdSpec),
}

/// The location of an RBD pool, and the credentials for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RbdSpec {
    /// The Ceph pool.
    pub pool: String,
    /// The RBD namespace in it; it must exist.
    pub namespace: String,
    /// The Ceph user without `client.`. Ceph's default is `admin`.
    pub user: Option<String>,
    /// Ceph's configuration file. Its default is `/etc/ceph/ceph.conf`.
    pub conf: Option<PathBuf>,
}

impl RbdSpec {
    fn parse(text: &str) -> Option<Self> {
        let name = |name: &str| {
            (is_plain_name(name) && name.len() <= RBD_NAME_CHARS_MAX).then(|| name.to_owned())
        };
        let mut parts = text.split(',');
        let (pool, namespace) = parts.next()?.split_once('/')?;
        let mut spec =
            Self { pool: name(pool)?, namespace: name(namespace)?, user: None, conf: None };
        for option in parts {
            match option.split_once('=')? {
                ("user", id) if spec.user.is_none() && !id.starts_with("client.") => {
                    spec.user = Some(name(id)?);
                }
                ("conf", path) if spec.conf.is_none() && Path::new(path).is_absolute() => {
                    spec.conf = Some(path.into());
                }
                _ => return None,
            }
        }
        Some(spec)
    }
}

impl fmt::Display for RbdSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rbd:{}/{}", self.pool, self.namespace)?;
        self.user.iter().try_for_each(|user| write!(f, ",user={user}"))?;
        self.conf.iter().try_for_each(|conf| write!(f, ",conf={}", conf.display()))
    }
}

impl PoolSpec {
    /// Whether several nodes access the same volumes through this pool.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        match self {
            Self::Lvm { .. } | Self::Zfs { .. } | Self::Dir { .. } => false,
            Self::Shared { .. } | Self::Rbd(_) => true,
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
            ("zfs", dataset) if is_zfs_dataset(dataset) => {
                Ok(Self::Zfs { dataset: dataset.into() })
            }
            ("zfs", _) => {
                let accepted = format!(
                    "zfs:POOL/DATASET, such as zfs:tank/drover, of at most {ZFS_NAME_CHARS_MAX} \
                     letters, digits or any of _.- (each name starts with a letter or digit)"
                );
                Err(PoolError::invalid("pool", format!("{text:?}"), accepted))
            }
            ("dir", path) if Path::new(path).is_absolute() => Ok(Self::Dir { path: path.into() }),
            ("shared", path) if Path::new(path).is_absolute() => {
                Ok(Self::Shared { path: path.into() })
            }
            ("rbd", rest) => RbdSpec::parse(rest).map(Self::Rbd).ok_or_else(|| {
                let accepted = format!(
                    "rbd:POOL/NAMESPACE[,user=ID][,conf=/absolute/path], names of 1 to \
                     {RBD_NAME_CHARS_MAX} letters, digits or any of _.- (a letter or digit first), \
                     and ID without \"client.\""
                );
                PoolError::invalid("pool", format!("{text:?}"), accepted)
            }),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for PoolSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lvm { vg, thin_pool } => write!(f, "lvm:{vg}/{thin_pool}"),
            Self::Zfs { dataset } => write!(f, "zfs:{dataset}"),
            Self::Dir { path } => write!(f, "dir:{}", path.display()),
            Self::Shared { path } => write!(f, "shared:{}", path.display()),
            Self::Rbd(spec) => spec.fmt(f),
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

/// Whether `dataset` names a dataset below a zpool's root.
fn is_zfs_dataset(dataset: &str) -> bool {
    dataset.len() <= ZFS_NAME_CHARS_MAX
        && dataset.contains('/')
        && dataset.split('/').all(is_plain_name)
}

fn is_plain_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_specs_round_trip() {
        for text in [
            "lvm:vg0/thin",
            "lvm:a.b_c-d+1/POOL",
            "dir:/var/lib/drover/pool",
            "shared:/mnt/a",
            "zfs:tank/drover",
            "zfs:rpool/data/vms-1",
            "rbd:vms/drover",
            "rbd:vms/a.b,user=host-1,conf=/etc/ceph/b.conf",
        ] {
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
            "rbd:vms",
            "rbd:vms/",
            "rbd:-p/a",
            "rbd:vms/a@b",
            "rbd:vms/a,",
            "rbd:vms/a,user=client.b",
            "rbd:vms/a,user=b,user=c",
            "rbd:vms/a,conf=relative",
            "rbd:vms/a,key=secret",
            "zfs:x",
            "zfs:tank/",
            "zfs:/tank/a",
            "zfs:-r/a",
            "zfs:tank/../a",
            "zfs:tank/a@b",
            "zfs:tank/a b",
            "LVM:vg/thin",
            &long,
            &hyphens,
        ] {
            let error = text.parse::<PoolSpec>().unwrap_err().to_string();
            assert!(error.starts_with("pool: ") && error.contains("accepted: "), "{error}");
        }
    }
}
