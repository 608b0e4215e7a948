//! The location of a backup, with the secrets that open it.

use std::fmt;

use drover_backup::{Access, DomainBackups, DomainKey, Location, Target};
use drover_proto::agent::v1::BackupLocation;
use uuid::Uuid;

use crate::error::Error;

/// A backup's target, credentials and key. Its debug output shows only the backup's id.
#[derive(Clone, PartialEq)]
pub(crate) struct BackupAddress(Box<BackupLocation>);

impl Eq for BackupAddress {}

impl fmt::Debug for BackupAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backup {}", self.0.backup)
    }
}

impl From<BackupLocation> for BackupAddress {
    fn from(location: BackupLocation) -> Self {
        Self(Box::new(location))
    }
}

impl BackupAddress {
    /// Returns the domain's backups in the target, and this backup's id.
    pub(crate) fn open(&self) -> Result<(DomainBackups, Uuid), Error> {
        let BackupLocation { target, domain_uid, key, backup, writer, read_only } = &*self.0;
        let target = target.clone().unwrap_or_default();
        let location = match target.s3 {
            None => Location::Directory(target.directory.into()),
            Some(s3) => Location::from(s3),
        };
        let access = match writer.as_str() {
            _ if *read_only => Access::ReadOnly,
            "" => Access::Unchecked,
            writer => Access::Writer(writer.to_owned()),
        };
        let target = Target::new(&location, target.master_public_key.parse()?)?.with_access(access);
        let domain = parse_uuid("domain_uid", domain_uid)?;
        Ok((target.domain(domain, &DomainKey::from_bytes(key)?), parse_uuid("backup", backup)?))
    }
}

pub(super) fn parse_uuid(field: &str, text: &str) -> Result<Uuid, Error> {
    text.parse().map_err(|_| Error::Domain(format!("the job's {field}: {text:?} is not a UUID")))
}
