//! Selects the disks that the restore of a snapshot or backup replaces.
//!
//! A tenant's volume outlives its domains, and holds the data that must survive a rollback of the
//! system. It is therefore replaced only if the request names it.

use drover_types::{Reason, Rejection};

use crate::model::VolumeRecord;
use crate::workflows::base::refusal::Refusal;

/// Whether a request with these volume names replaces the volume.
pub(crate) fn includes(named: &[String], volume: &VolumeRecord) -> bool {
    volume.owner.is_none() || named.contains(&volume.name())
}

/// Checks the names against the `restorable` volumes: those of the snapshot or backup `source` that are
/// still attached.
pub(crate) fn check(
    source: &str,
    named: &[String],
    restorable: &[&VolumeRecord],
) -> Result<(), Refusal> {
    if let Some(name) = named.iter().find(|name| restorable.iter().all(|it| it.name() != **name)) {
        let accepted = format!("a volume that is in {source} and is still attached to its domain");
        return Err(Rejection::new(name, accepted).at("volumes").into());
    }
    if restorable.iter().any(|volume| includes(named, volume)) {
        return Ok(());
    }
    let message = format!(
        "only separately ordered volumes in {source} are still attached: name those to restore"
    );
    Err(Refusal::precondition(source.to_owned(), Reason::NoSuchDisks, message))
}
