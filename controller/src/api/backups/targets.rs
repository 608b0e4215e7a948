//! Creates, changes and deletes backup targets. The leader tests a target before it stores it.

use std::mem::take;
use std::time::Duration;

use drover_proto::v1::{
    BackupTarget, CreateBackupTargetRequest, DeleteBackupTargetRequest, Role,
    UpdateBackupTargetRequest,
};
use drover_types::{BackupTargetId, Reason};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::api::access::caller;
use crate::api::errors::{excerpt, invalid};
use crate::api::requests::Call;
use crate::api::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::workflows::Refusal;
use crate::workflows::backup::target;

/// Clients wait for the test.
const TEST_WAIT: Duration = Duration::from_secs(8);

impl Service {
    pub(super) async fn add_target(
        &self,
        mut request: CreateBackupTargetRequest,
    ) -> Result<BackupTarget, Status> {
        self.check_disk_space()?;
        let call = Call::new("CreateBackupTarget", take(&mut request.request_id), &request)?;
        let given = request.target.unwrap_or_default();
        let given =
            BackupTarget { cluster_state_time: None, cluster_state_error: String::new(), ..given };
        let id = validate::backup_target_id("target.name", &given.name)?;
        let client = validate::backup_target(&given)?;
        if !call.is_done(&self.read().await?)? {
            // A refused request must not leave a marker in the target.
            self.dry_run(|cx| target::create(cx, &id, &given).map(drop)).await?;
            test(&id, client.init()).await?;
            self.once(&call, |cx| target::create(cx, &id, &given)).await?;
        }
        self.stored_target(&id).await
    }

    pub(super) async fn change_target(
        &self,
        mut request: UpdateBackupTargetRequest,
    ) -> Result<BackupTarget, Status> {
        let call = Call::new("UpdateBackupTarget", take(&mut request.request_id), &request)?;
        let (given, paths) =
            (request.target.unwrap_or_default(), request.update_mask.unwrap_or_default().paths);
        let id = validate::backup_target_id("target.name", &given.name)?;
        let changed =
            |held: &Option<BackupTarget>| merge(held.clone().unwrap_or_default(), &given, &paths);
        let tested =
            self.dry_run(|cx| changed(&target::known(cx.world, &given.name)?.value.target)).await?;
        let client = validate::backup_target(&tested)?;
        // A target that is down can still get other settings.
        if paths.iter().any(|path| path.starts_with("s3.")) {
            test(&id, client.check()).await?;
        }
        self.once(&call, |cx| {
            let row = target::known(cx.world, &given.name)?;
            Ok(target::update(cx, row, changed(&row.value.target)?))
        })
        .await?;
        self.stored_target(&id).await
    }

    pub(super) async fn remove_target(
        &self,
        request: &DeleteBackupTargetRequest,
    ) -> Result<(), Status> {
        let id = validate::backup_target_id("name", &request.name)?;
        let deadline = Instant::now() + CALL_WAIT;
        while !self
            .decide(deadline, |cx, _| Ok(target::delete(cx, &id, request.forget_backups)?))
            .await?
            .1
        {}
        Ok(())
    }

    async fn stored_target(&self, id: &BackupTargetId) -> Result<BackupTarget, Status> {
        let world = self.cluster_snapshot().await?.world;
        Ok(present(target::known(&world, &id.name())?.value.target.clone().unwrap_or_default()))
    }
}

async fn test(
    id: &BackupTargetId,
    probe: impl Future<Output = drover_backup::Result<()>>,
) -> Result<(), Refusal> {
    let why = match timeout(TEST_WAIT, probe).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!(
            "it did not accept a test object within {} s: check that the controllers can reach it",
            TEST_WAIT.as_secs()
        ),
    };
    let message = format!("{} cannot be used: {why}", id.name());
    Err(Refusal::Precondition { subject: id.name(), reason: Reason::BackupTargetUnusable, message })
}

fn merge(
    mut held: BackupTarget,
    given: &BackupTarget,
    paths: &[String],
) -> Result<BackupTarget, Refusal> {
    let expected = "one or more of verify_interval, keep_deleted, skip_cluster_state and, for a bucket, \
                    s3.endpoint, s3.access_key_id, s3.secret_access_key and s3.ca_pem";
    if paths.is_empty() {
        return Err(invalid("update_mask", "", expected));
    }
    let new = given.s3.clone().unwrap_or_default();
    for path in paths {
        match (path.as_str(), &mut held.s3) {
            ("verify_interval", _) => held.verify_interval = given.verify_interval,
            ("keep_deleted", _) => held.keep_deleted = given.keep_deleted,
            ("skip_cluster_state", _) => {
                held.skip_cluster_state = given.skip_cluster_state;
                held.cluster_state_error.clear();
            }
            ("s3.endpoint", Some(s3)) => s3.endpoint.clone_from(&new.endpoint),
            ("s3.access_key_id", Some(s3)) => s3.access_key_id.clone_from(&new.access_key_id),
            ("s3.secret_access_key", Some(s3)) => {
                s3.secret_access_key.clone_from(&new.secret_access_key)
            }
            ("s3.ca_pem", Some(s3)) => s3.ca_pem.clone_from(&new.ca_pem),
            (_, None) if path.starts_with("s3.") => {
                let expected = "no S3 setting, because the target is a directory";
                return Err(invalid("update_mask", &excerpt(path), expected));
            }
            _ => return Err(invalid("update_mask", &excerpt(path), expected)),
        }
    }
    Ok(held)
}

/// Removes the secret, and for other roles than the administrator's also the key's id.
pub(super) fn present(mut target: BackupTarget) -> BackupTarget {
    if let Some(s3) = &mut target.s3 {
        s3.secret_access_key.clear();
        if caller::role().is_some_and(|role| role != Role::Administrator) {
            s3.access_key_id.clear();
        }
    }
    target
}
