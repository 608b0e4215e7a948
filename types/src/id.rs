//! A distinct id type for each resource, with conversion to and from API names (`domains/web1`).

use std::fmt;

use smol_str::SmolStr;

use crate::Rejection;

/// Maximum length of an id: that of a DNS label.
pub const ID_BYTES_MAX: usize = 63;
/// Maximum length of a volume id. Generated ones append `-memory`, `-rescue` or a disk index to the
/// domain's id.
pub const VOLUME_ID_BYTES_MAX: usize = ID_BYTES_MAX + MEMORY.len();
const MEMORY: &str = "-memory";
const RESCUE: &str = "-rescue";

/// The syntax of an id, for error messages.
pub const ID_SYNTAX: &str =
    "1 to 63 of a-z, 0-9 and '-', beginning and ending with a letter or digit";

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $collection:literal, $syntax:expr, $check:path) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(SmolStr);

        impl $name {
            /// Reads a bare id.
            ///
            /// # Errors
            /// It breaks the syntax.
            pub fn parse(id: &str) -> Result<Self, Rejection> {
                if $check(id) {
                    Ok(Self(id.into()))
                } else {
                    Err(Rejection::new(id, format!("an id: {}", $syntax)))
                }
            }

            /// Reads a name of the API, with the collection's prefix.
            ///
            /// # Errors
            /// Another collection's name, or an id that breaks the syntax.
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
                format!(concat!($collection, "/{}"), self.0)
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
    NodeId, "nodes", ID_SYNTAX, is_label
);
id!(
    /// A virtual machine. Unlike its `uid`, the id can be reused after deletion.
    DomainId, "domains", ID_SYNTAX, is_label
);
id!(
    /// A block device of a domain.
    VolumeId, "volumes", ID_SYNTAX, is_volume_label
);
id!(
    /// A storage pool. Pools with the same id on different nodes are interchangeable.
    PoolId, "pools", ID_SYNTAX, is_label
);
id!(
    /// An immutable source of volumes.
    ImageId, "images", ID_SYNTAX, is_label
);
id!(
    /// A point-in-time copy of a domain's disks.
    SnapshotId, "snapshots", ID_SYNTAX, is_label
);
id!(
    /// A network from which domains receive IP addresses.
    NetworkId, "networks", ID_SYNTAX, is_label
);
id!(
    /// A token of a person or program.
    TokenId, "tokens", ID_SYNTAX, is_label
);
id!(
    /// A customer: the domains whose label `tenant` has this value are its own.
    TenantId, "tenants", ID_SYNTAX, is_label
);
id!(
    /// A kind of VPS that is sold.
    PlanId, "plans", ID_SYNTAX, is_label
);
id!(
    /// A URL that events are posted to.
    WebhookId, "webhooks", ID_SYNTAX, is_label
);
id!(
    /// A long-running operation: a uuid that the controller makes.
    OperationId, "operations", UUID_SYNTAX, is_uuid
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

    /// The volume that the domain is rescued from.
    #[must_use]
    pub fn rescue_volume(&self) -> VolumeId {
        VolumeId(format!("{self}{RESCUE}").into())
    }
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

    /// What people get wrong: slashes, capitals, the wrong collection, the bare id.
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

    /// The longest domain can have disks, be saved and be rescued.
    #[test]
    fn volumes_of_the_longest_domain_have_names() {
        let domain = DomainId::parse(&"a".repeat(ID_BYTES_MAX)).unwrap();
        for volume in [domain.disk_volume(6), domain.memory_volume(), domain.rescue_volume()] {
            assert_eq!(VolumeId::parse(volume.as_str()), Ok(volume.clone()));
        }
    }
}
