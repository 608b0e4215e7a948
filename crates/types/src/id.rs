//! A distinct id type for each resource, with conversion to and from API names (`domains/web1`).

use std::fmt;

use smol_str::SmolStr;

use crate::Rejection;

/// Maximum length of an id: that of a DNS label.
pub const ID_BYTES_MAX: usize = 63;
/// Maximum length of a volume id. Generated ones append `-memory`, `-rescue`, `-backup` or a disk
/// index to the domain's id.
pub const VOLUME_ID_BYTES_MAX: usize = ID_BYTES_MAX + MEMORY.len();
const MEMORY: &str = "-memory";
const RESCUE: &str = "-rescue";
const MEDIUM: &str = "medium-";

/// The syntax of an id, for error messages.
pub const ID_SYNTAX: &str =
    "1 to 63 of a-z, 0-9 and '-', beginning and ending with a letter or digit";

const CATALOG_ENTRY_SYNTAX: &str =
    "1 to 48 of a-z, 0-9 and single dashes, beginning and ending with a letter or digit";

/// Leaves space for a version in an image id. Two dashes mark the images of tenants.
fn is_catalog_entry(id: &str) -> bool {
    is_label(id) && id.len() <= 48 && !id.contains("--")
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $collection:literal, $syntax:expr, $check:path) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(SmolStr);

        impl $name {
            /// Parses a bare id.
            ///
            /// # Errors
            /// The id has invalid syntax.
            pub fn parse(id: &str) -> Result<Self, Rejection> {
                if $check(id) {
                    Ok(Self(id.into()))
                } else {
                    Err(Rejection::new(id, format!("an id: {}", $syntax)))
                }
            }

            /// Parses an API resource name, including the collection prefix.
            ///
            /// # Errors
            /// The prefix is wrong, or the id has invalid syntax.
            pub fn from_name(name: &str) -> Result<Self, Rejection> {
                match name.strip_prefix(concat!($collection, "/")) {
                    Some(id) if $check(id) => Ok(Self(id.into())),
                    _ => Err(Rejection::new(
                        name,
                        format!(concat!("a name of the form ", $collection, "/{{id}} (id: {})"), $syntax),
                    )),
                }
            }

            /// Wraps an id from the store, which was validated before it was written.
            #[must_use]
            pub fn trusted(id: &str) -> Self {
                Self(id.into())
            }

            /// The bare id.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// The name in the API.
            #[must_use]
            pub fn name(&self) -> String {
                Self::name_of(&self.0)
            }

            /// The API name of a stored id.
            #[must_use]
            pub fn name_of(id: &str) -> String {
                [concat!($collection, "/"), id].concat()
            }

            /// The id in a stored name. `None` if that is empty, or of another collection.
            #[must_use]
            pub fn in_name(name: &str) -> Option<&str> {
                name.strip_prefix(concat!($collection, "/"))
            }

            /// Like [`Self::in_name`], but returns any other text unchanged.
            #[must_use]
            pub fn bare(name: &str) -> &str {
                Self::in_name(name).unwrap_or(name)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

id!(
    /// A hypervisor host.
    NodeId,
    "nodes",
    ID_SYNTAX,
    is_label
);
id!(
    /// A virtual machine. Unlike its `uid`, the id can be reused after deletion.
    DomainId,
    "domains",
    ID_SYNTAX,
    is_label
);
id!(
    /// A block device of a domain.
    VolumeId,
    "volumes",
    ID_SYNTAX,
    is_volume_label
);
id!(
    /// A storage pool. Pools with the same id on different nodes are interchangeable.
    PoolId,
    "pools",
    ID_SYNTAX,
    is_label
);
id!(
    /// An immutable source of volumes.
    ImageId,
    "images",
    ID_SYNTAX,
    is_label
);
id!(
    /// A published image in the catalogue.
    CatalogEntryId,
    "catalogEntries",
    CATALOG_ENTRY_SYNTAX,
    is_catalog_entry
);
id!(
    /// A point-in-time copy of a domain's disks.
    SnapshotId,
    "snapshots",
    ID_SYNTAX,
    is_label
);
id!(
    /// A network from which domains receive IP addresses.
    NetworkId,
    "networks",
    ID_SYNTAX,
    is_label
);
id!(
    /// A floating IP address.
    FloatingAddressId,
    "floatingAddresses",
    ID_SYNTAX,
    is_label
);
id!(
    /// An API token.
    TokenId,
    "tokens",
    ID_SYNTAX,
    is_label
);
id!(
    /// A customer, who owns the domains whose `tenant` label has this value.
    TenantId,
    "tenants",
    ID_SYNTAX,
    is_label
);
id!(
    /// A site in which domains are sold.
    LocationId,
    "locations",
    ID_SYNTAX,
    is_label
);
id!(
    /// A VPS plan.
    PlanId,
    "plans",
    ID_SYNTAX,
    is_label
);
id!(
    /// A URL that events are posted to.
    WebhookId,
    "webhooks",
    ID_SYNTAX,
    is_label
);
id!(
    /// Storage for the backups that the cluster makes.
    BackupTargetId,
    "backupTargets",
    ID_SYNTAX,
    is_label
);
id!(
    /// A tenant's rules for several domains.
    SharedFirewallId,
    "sharedFirewalls",
    ID_SYNTAX,
    is_label
);
id!(
    /// A tenant's domains that must run on different nodes.
    PlacementGroupId,
    "placementGroups",
    ID_SYNTAX,
    is_label
);
id!(
    /// A stored SSH public key: a UUID generated by the controller.
    SshKeyId,
    "sshKeys",
    UUID_SYNTAX,
    is_uuid
);
id!(
    /// A backup that the cluster has made: a UUID generated by the controller.
    BackupId,
    "backups",
    UUID_SYNTAX,
    is_uuid
);
id!(
    /// A long-running operation: a UUID generated by the controller.
    OperationId,
    "operations",
    UUID_SYNTAX,
    is_uuid
);

const UUID_SYNTAX: &str = "a UUID such as 0b0f4f0e-7c52-4a19-9f3e-0d6d3c8f5a11";

impl OperationId {
    /// Generates a new id.
    #[must_use]
    pub fn random() -> Self {
        Self(uuid::Uuid::new_v4().to_string().into())
    }
}

impl DomainId {
    /// The volume of the disk with this zero-based index.
    #[must_use]
    pub fn disk_volume(&self, index: usize) -> VolumeId {
        VolumeId(format!("{self}-{index}").into())
    }

    /// The volume that holds the domain's memory while it is saved.
    #[must_use]
    pub fn memory_volume(&self) -> VolumeId {
        VolumeId(format!("{self}{MEMORY}").into())
    }

    /// The volume that the domain boots from in rescue mode.
    #[must_use]
    pub fn rescue_volume(&self) -> VolumeId {
        VolumeId(format!("{self}{RESCUE}").into())
    }

    /// The extra disk that a backup is restored to.
    #[must_use]
    pub fn backup_volume(&self) -> VolumeId {
        VolumeId(format!("{self}-backup").into())
    }
}

impl VolumeId {
    /// The volume that the cluster creates for an ISO in a CD drive.
    #[must_use]
    pub fn medium(uuid: &str) -> Self {
        Self(format!("{MEDIUM}{uuid}").into())
    }

    /// Whether `name` (`volumes/{id}`) is that of such a volume. Snapshots and backups omit it.
    #[must_use]
    pub fn is_medium(name: &str) -> bool {
        let uuid = Self::in_name(name).and_then(|id| id.strip_prefix(MEDIUM));
        uuid.is_some_and(is_uuid)
    }

    /// Whether the volume was created for this domain's CD drive, by the cluster, by `vpsctl domain
    /// cdrom` or together with the domain. Any other volume in a drive may hold the only copy of its
    /// data, so ejecting it must not delete it.
    #[must_use]
    pub fn is_cd_of(&self, domain: &DomainId) -> bool {
        let place = self.0.strip_prefix(domain.as_str()).and_then(|rest| rest.strip_prefix('-'));
        Self::is_medium(&self.name())
            || self.0.starts_with(Self::CDROM_PREFIX)
            || place.is_some_and(|place| place.parse::<u8>().is_ok())
    }

    /// The prefix of the volumes that `vpsctl domain cdrom` creates.
    pub const CDROM_PREFIX: &str = "cdrom-";
}

fn is_label(id: &str) -> bool {
    id.len() <= ID_BYTES_MAX && is_volume_label(id)
}

fn is_volume_label(id: &str) -> bool {
    let inner = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-';
    (1..=VOLUME_ID_BYTES_MAX).contains(&id.len())
        && id.bytes().all(|b| inner(&b))
        && !id.starts_with('-')
        && !id.ends_with('-')
}

/// The canonical form only, so that one operation has one name.
fn is_uuid(id: &str) -> bool {
    uuid::Uuid::try_parse(id).is_ok_and(|uuid| uuid.as_hyphenated().to_string() == id)
}

/// Whether it is a UUID in its canonical form, as request ids must be.
#[must_use]
pub fn is_request_id(id: &str) -> bool {
    is_uuid(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Common mistakes: slashes, capitals, the wrong collection, a bare id.
    #[test]
    fn names_of_another_kind_are_refused_with_what_is_accepted() {
        assert_eq!(DomainId::from_name("domains/web-1").unwrap().as_str(), "web-1");
        for bad in ["web-1", "domains/", "domains/a/b", "domains/Web", "nodes/web-1", "domains/-a"]
        {
            let error = DomainId::from_name(bad).unwrap_err();
            assert!(error.to_string().contains("domains/{id}"), "{error}");
            assert!(error.to_string().contains(bad), "{error}");
        }
        let error = OperationId::from_name("operations/web-1").unwrap_err();
        assert!(error.to_string().contains("UUID"), "{error}");
        assert!(NodeId::parse(&"a".repeat(63)).is_ok());
        assert!(NodeId::parse(&"a".repeat(64)).is_err());
    }

    #[test]
    fn only_volumes_created_for_a_drive_count_as_its_own() {
        let medium = VolumeId::medium("11111111-2222-4333-8444-555555555555");
        let is_own = |id: &str| VolumeId::trusted(id).is_cd_of(&DomainId::trusted("web1"));
        for own in [medium.as_str(), "cdrom-0123456789ab", "web1-1", "web1-12"] {
            assert!(is_own(own), "{own}");
        }
        for other in ["data", "medium-data", "web1-data", "web10-1", "web1"] {
            assert!(!is_own(other), "{other}");
        }
    }

    /// A domain id of maximum length still yields valid disk, memory and rescue volume ids.
    #[test]
    fn volumes_of_the_longest_domain_have_names() {
        let domain = DomainId::parse(&"a".repeat(ID_BYTES_MAX)).unwrap();
        for volume in [domain.disk_volume(6), domain.memory_volume(), domain.rescue_volume()] {
            assert_eq!(VolumeId::parse(volume.as_str()), Ok(volume.clone()));
        }
    }
}
