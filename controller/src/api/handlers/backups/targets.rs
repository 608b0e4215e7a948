//! Creates, changes and deletes backup targets. The leader tests a target before it stores it.

use std::mem::take;

use drover_backup::{Access, StateKey, Target};
use drover_proto::v1::{
    BackupTarget, CreateBackupTargetRequest, DeleteBackupTargetRequest, Role, TargetWriter,
    UpdateBackupTargetRequest,
};
use drover_types::{BackupTargetId, Reason};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::writer::{TEST_WAIT, find_writer};
use crate::api::access::caller;
use crate::api::errors::{excerpt, invalid};
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::validate;
use crate::model::World;
use crate::workflows::backup::takeover::is_awaited;
use crate::workflows::backup::target;
use crate::workflows::{Context, Refusal};

impl Service {
    pub(super) async fn add_target(
        &self,
        mut request: CreateBackupTargetRequest,
    ) -> Result<BackupTarget, Status> {
        let call = Call::take(&mut request)?;
        let given = request.target.unwrap_or_default();
        let mut given = BackupTarget {
            cluster_state_time: None,
            cluster_state_error: String::new(),
            authenticates_states: false,
            writer: None,
            write_refusal: String::new(),
            ..given
        };
        let id = validate::backup_target_id("target.name", &given.name)?;
        check_settings(&given)?;
        if !call.is_done(&self.read().await?)? {
            // A refused request must not leave a marker in the target.
            let create =
                |cx: &Context<'_>| target::create(cx, &id, &given).map(|_| is_awaited(cx.world));
            let own = match self.dry_run(create).await? {
                true => None,
                false => Some(self.establish_writer_id().await?),
            };
            let clients = Clients::of(&given)?;
            given.writer = test(&id, Box::pin(clients.adopt(own.as_deref()))).await?;
            self.once(&call, |cx| target::create(cx, &id, &given)).await?;
        }
        self.stored_target(&id).await
    }

    pub(super) async fn change_target(
        &self,
        mut request: UpdateBackupTargetRequest,
    ) -> Result<BackupTarget, Status> {
        let call = Call::take(&mut request)?;
        let (given, paths) =
            (request.target.unwrap_or_default(), request.update_mask.unwrap_or_default().paths);
        let id = validate::backup_target_id("target.name", &given.name)?;
        let changed = |stored: &Option<BackupTarget>| {
            let target = merge(stored.clone().unwrap_or_default(), &given, &paths)?;
            check_settings(&target).map(|()| target)
        };
        let preview = |cx: &Context<'_>| {
            let target = changed(&target::known(cx.world, &given.name)?.value.target)?;
            Ok((target, target::require_writable(cx.world, id.as_str()).is_ok()))
        };
        let (tested, is_writable) = self.dry_run(preview).await?;
        // A target that is down can still get other settings.
        if paths.iter().any(|path| path.starts_with("s3.")) {
            let clients = Clients::of(&tested)?;
            let clients = if is_writable { clients } else { clients.read_only() };
            test(&id, Box::pin(clients.check())).await?;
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
        let deadline = || Instant::now() + CALL_WAIT;
        while !self
            .decide(deadline(), |cx, _| Ok(target::delete(cx, &id, request.forget_backups)?))
            .await?
            .1
        {}
        Ok(())
    }

    async fn stored_target(&self, id: &BackupTargetId) -> Result<BackupTarget, Status> {
        let world = self.cluster_snapshot().await?.world;
        let stored = target::known(&world, &id.name())?.value.target.clone();
        Ok(present(&world, stored.unwrap_or_default()))
    }
}

fn check_settings(given: &BackupTarget) -> Result<(), Refusal> {
    if !given.state_key.is_empty() && StateKey::from_bytes(&given.state_key).is_none() {
        let size = format!("{} bytes", given.state_key.len());
        return Err(invalid("target.state_key", &size, "32 bytes, or none"));
    }
    let has_one_part = given
        .s3
        .as_ref()
        .is_some_and(|s3| s3.node_access_key_id.is_empty() != s3.node_secret_access_key.is_empty());
    if has_one_part {
        let expected = "both node_access_key_id and node_secret_access_key, or neither";
        return Err(invalid("target.s3.node_access_key_id", "", expected));
    }
    Clients::of(given).map(drop)
}

/// Clients with the controllers' credentials and, if the target has them, the nodes'.
struct Clients {
    controller: Target,
    node: Option<Target>,
}

impl Clients {
    fn of(given: &BackupTarget) -> Result<Self, Refusal> {
        let controller = validate::backup_target(given)?;
        let node = target::has_node_credentials(given).then(|| target::for_nodes(given));
        Ok(Self { controller, node: node.as_ref().map(validate::backup_target).transpose()? })
    }

    fn read_only(self) -> Self {
        let restrict = |client: Target| client.with_access(Access::ReadOnly);
        Self { controller: restrict(self.controller), node: self.node.map(restrict) }
    }

    async fn check(&self) -> Result<(), String> {
        self.controller.check().await.map_err(|error| error.to_string())?;
        self.check_node().await
    }

    async fn check_node(&self) -> Result<(), String> {
        let Some(node) = &self.node else { return Ok(()) };
        node.check_as_node().await.map_err(|error| format!("with the nodes' credentials, {error}"))
    }

    /// Tests a new target, and becomes its writer unless it has one. Without `own`, which is this
    /// cluster's name as a writer, the target is only read.
    async fn adopt(self, own: Option<&str>) -> Result<Option<TargetWriter>, String> {
        let Some(own) = own else {
            let note = "A restored cluster can add a new target only after its takeover";
            let checked = self.read_only().check().await;
            return checked.map(|()| None).map_err(|error| format!("{error}. {note}"));
        };
        let text = |error: drover_backup::Error| error.to_string();
        // The test reports why the record cannot be read.
        let recorded = self.controller.writer().await.unwrap_or_default();
        let clients = if recorded.is_some_and(|it| it != own) { self.read_only() } else { self };
        clients.controller.init().await.map_err(text)?;
        clients.check_node().await?;
        find_writer(&clients.controller, own, "").await.map(Some).map_err(text)
    }
}

async fn test<T>(
    id: &BackupTargetId,
    probe: impl Future<Output = Result<T, String>>,
) -> Result<T, Refusal> {
    let why = match timeout(TEST_WAIT, probe).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error,
        Err(_) => format!(
            "it did not accept a test object within {} s: check that the controllers can reach it",
            TEST_WAIT.as_secs()
        ),
    };
    let message = format!("{} cannot be used: {why}", id.name());
    Err(Refusal::precondition(id.name(), Reason::BackupTargetUnusable, message))
}

fn merge(
    mut stored: BackupTarget,
    given: &BackupTarget,
    paths: &[String],
) -> Result<BackupTarget, Refusal> {
    let expected = "one or more of verify_interval, keep_deleted, skip_cluster_state, state_key \
                    and, for a bucket, s3.endpoint, s3.access_key_id, s3.secret_access_key, \
                    s3.node_access_key_id, s3.node_secret_access_key and s3.ca_pem";
    if paths.is_empty() {
        return Err(invalid("update_mask", "", expected));
    }
    let new = given.s3.clone().unwrap_or_default();
    for path in paths {
        match (path.as_str(), &mut stored.s3) {
            ("verify_interval", _) => stored.verify_interval = given.verify_interval,
            ("keep_deleted", _) => stored.keep_deleted = given.keep_deleted,
            ("skip_cluster_state", _) => {
                stored.skip_cluster_state = given.skip_cluster_state;
                stored.cluster_state_error.clear();
            }
            ("state_key", _) => stored.state_key.clone_from(&given.state_key),
            ("s3.node_access_key_id", Some(s3)) => {
                s3.node_access_key_id.clone_from(&new.node_access_key_id);
            }
            ("s3.node_secret_access_key", Some(s3)) => {
                s3.node_secret_access_key.clone_from(&new.node_secret_access_key);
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
    Ok(stored)
}

/// Removes the secrets, and for other roles than the administrator's also the keys' ids.
pub(super) fn present(world: &World, mut target: BackupTarget) -> BackupTarget {
    let id = BackupTargetId::in_name(&target.name).unwrap_or_default();
    let refusal = target::require_writable(world, id).err();
    target.write_refusal = refusal.map(|refusal| refusal.to_string()).unwrap_or_default();
    target.authenticates_states = !take(&mut target.state_key).is_empty();
    if let Some(s3) = &mut target.s3 {
        s3.secret_access_key.clear();
        s3.node_secret_access_key.clear();
        if caller::role().is_some_and(|role| role != Role::Administrator) {
            s3.access_key_id.clear();
            s3.node_access_key_id.clear();
        }
    }
    target
}
