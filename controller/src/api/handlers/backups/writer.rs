//! Reads and writes a target's record of the cluster that writes to it.

use std::time::Duration;

use drover_backup::{Access, StateKey, Target};
use drover_proto::v1::{BackupTarget, TargetWriter};
use tokio::time::timeout;

use crate::api::validate;
use crate::workflows::Refusal;

/// Clients wait for the test.
pub(in crate::api) const TEST_WAIT: Duration = Duration::from_secs(8);
/// Stands for the writer of a target that a takeover could not reach.
const UNCONFIRMED: &str = "unknown, because the takeover could not write to the target";

/// A client with the controllers' credentials and state key.
pub(in crate::api) fn client(target: &BackupTarget, access: Access) -> Result<Target, Refusal> {
    let state_key = StateKey::from_bytes(&target.state_key);
    Ok(validate::backup_target(target)?.with_access(access).with_state_key(state_key))
}

/// Reads a target's writer. One without a record gets this cluster, unless it is `known` to have had
/// another writer.
pub(in crate::api) async fn find_writer(
    client: &Target,
    own: &str,
    known: &str,
) -> drover_backup::Result<TargetWriter> {
    let other = match client.writer().await? {
        Some(writer) if writer == own => String::new(),
        Some(writer) => writer,
        None if known.is_empty() || known.starts_with(UNCONFIRMED) => {
            client.set_writer(own).await?;
            String::new()
        }
        None => known.to_owned(),
    };
    Ok(TargetWriter { id: own.to_owned(), other })
}

/// Records this cluster in a target. One that is down must not keep the others from being used.
pub(in crate::api) async fn claim(
    id: &str,
    target: Option<BackupTarget>,
    own: &str,
) -> (String, TargetWriter) {
    let target = target.unwrap_or_default();
    let write = async {
        let client = client(&target, Access::Unchecked).map_err(|refusal| refusal.to_string())?;
        client.set_writer(own).await.map_err(|error| error.to_string())
    };
    let mut writer = TargetWriter { id: own.to_owned(), other: String::new() };
    let written = timeout(TEST_WAIT, write).await.map_err(|error| error.to_string()).flatten();
    if let Err(error) = written
        && target.writer.as_ref() != Some(&writer)
    {
        writer.other = format!("{UNCONFIRMED}: {error}");
    }
    (id.to_owned(), writer)
}
