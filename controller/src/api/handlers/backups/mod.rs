//! Handlers of `drover.v1.BackupService`.
//!
//! - `targets`: the calls on targets
//! - `takeover`: a restored cluster takes over its targets
//! - `writer`: the targets' records of their writer

mod takeover;
mod targets;
pub(in crate::api) mod writer;

use drover_proto::Method;
use drover_proto::v1::backup_service_server::BackupService;
use drover_proto::v1::{
    Backup, BackupDisk, BackupState, BackupTarget, CloudInit, CreateBackupRequest,
    CreateBackupTargetRequest, DeleteBackupRequest, DeleteBackupResponse,
    DeleteBackupTargetRequest, DeleteBackupTargetResponse, Domain, EjectBackupRequest,
    EjectBackupResponse, GetBackupRequest, ImportBackupRequest, ListBackupTargetsRequest,
    ListBackupTargetsResponse, ListBackupsRequest, ListBackupsResponse, Operation,
    RecreateDomainRequest, RestoreAsDomain, RestoreBackupRequest, SetScheduledBackupsRequest,
    TakeOverClusterRequest, TakeOverClusterResponse, UpdateBackupTargetRequest,
    VerifyBackupRequest,
};
use drover_types::{BackupId, DomainId, TenantId, VolumeId};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::api::access::{caller, ordering, privileged, redact, rights, tenancy};
use crate::api::errors::invalid;
use crate::api::pipeline::present;
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::api::{page, validate};
use crate::model::{
    BackupKey, BackupRecord, DomainRecord, OperationRecord, TENANT_LABEL, World, backup_key,
    backup_ms, content_of, is_future,
};
use crate::store::{Versioned, View};
use crate::workflows::backup::create::{self, Requester};
use crate::workflows::backup::{expiry, local, manage, optional, recreate, restore};
use crate::workflows::billing::{ledger, pending_backups};
use crate::workflows::domain::create::NewDomain;
use crate::workflows::{AcceptedOperation, Context, Refusal, timestamp};

const KEEP_MANUAL_DEFAULT: u32 = 3;

#[tonic::async_trait]
impl BackupService for Service {
    async fn set_scheduled_backups(
        &self,
        request: Request<SetScheduledBackupsRequest>,
    ) -> Result<Response<Domain>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        self.once(&call, |cx| {
            ordering::check_ordered(cx.world, &id)?;
            optional::switch(cx, &id, request.enabled)
        })
        .await?;
        let cluster = self.cluster_snapshot().await?;
        let row = cluster.world.domains.get(&id);
        let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        Ok(Response::new(present::domain(row, &cluster.world, &cluster.observed)))
    }

    async fn create_backup_target(
        &self,
        request: Request<CreateBackupTargetRequest>,
    ) -> Result<Response<BackupTarget>, Status> {
        self.add_target(request.into_inner()).await.map(Response::new)
    }

    async fn list_backup_targets(
        &self,
        _request: Request<ListBackupTargetsRequest>,
    ) -> Result<Response<ListBackupTargetsResponse>, Status> {
        let world = self.cluster_snapshot().await?.world;
        let targets = world.backups.targets.values().filter_map(|row| row.value.target.clone());
        Ok(Response::new(ListBackupTargetsResponse {
            targets: targets.map(|target| targets::present(&world, target)).collect(),
        }))
    }

    async fn update_backup_target(
        &self,
        request: Request<UpdateBackupTargetRequest>,
    ) -> Result<Response<BackupTarget>, Status> {
        self.change_target(request.into_inner()).await.map(Response::new)
    }

    async fn delete_backup_target(
        &self,
        request: Request<DeleteBackupTargetRequest>,
    ) -> Result<Response<DeleteBackupTargetResponse>, Status> {
        self.remove_target(request.get_ref()).await?;
        Ok(Response::new(DeleteBackupTargetResponse {}))
    }

    async fn take_over_cluster(
        &self,
        request: Request<TakeOverClusterRequest>,
    ) -> Result<Response<TakeOverClusterResponse>, Status> {
        let targets = self.take_over(request.into_inner()).await?;
        Ok(Response::new(TakeOverClusterResponse { targets }))
    }

    async fn create_backup(
        &self,
        request: Request<CreateBackupRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("domain", &request.domain)?;
        if !request.target.is_empty() {
            forbid_tenants("target", "choose a target")?;
            validate::backup_target_id("target", &request.target)?;
        }
        let begin = |cx: &Context<'_>, view: &View| {
            let row = cx.world.domains.get(&id).filter(|_| tenancy::is_tenant());
            row.map(|row| admit_for_tenant(cx, view, &row.value)).transpose()?;
            let by = if tenancy::is_tenant() { Requester::Tenant } else { Requester::Provider };
            let begun = create::create_backup(cx, &id, &request.target, by)?;
            let usage =
                row.map(|row| pending_backups::begin(cx, view, &row.value, &begun.operation.id));
            Ok(AcceptedOperation {
                txn: begun.txn.and(usage.transpose()?.unwrap_or_default()),
                ..begun
            })
        };
        Ok(Response::new(self.begin_with_view(&call, begin).await?))
    }

    async fn get_backup(
        &self,
        request: Request<GetBackupRequest>,
    ) -> Result<Response<Backup>, Status> {
        let id = validate::backup("name", &request.get_ref().name)?;
        let cluster = self.cluster_snapshot().await?;
        Ok(Response::new(present(&self.context(&cluster), &visible(&cluster.world, &id)?.value)))
    }

    async fn list_backups(
        &self,
        request: Request<ListBackupsRequest>,
    ) -> Result<Response<ListBackupsResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let domain = validate::maybe_domain("domain", &request.domain)?;
        let filter = format!("backups of {}", request.domain);
        let after = parse_key(&page::after(&request.page_token, &filter)?);
        let cluster = self.cluster_snapshot().await?;
        let cx = self.context(&cluster);
        let key = |row: &_| {
            let (domain, time_ms, id) = backup_key(row);
            format!("{domain} {time_ms} {id}")
        };
        let rows = listed(cx.world, domain.as_ref(), &after);
        let (backups, next_page_token) =
            page::fill(rows, size, &filter, |row| key(row), |row| present(&cx, row));
        Ok(Response::new(ListBackupsResponse { backups, next_page_token }))
    }

    async fn restore_backup(
        &self,
        request: Request<RestoreBackupRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::backup("name", &request.name)?;
        validate::restored_volumes(&request.volumes)?;
        let begin = |cx: &Context<'_>| {
            visible(cx.world, &id)?;
            match (&request.new_domain, request.extra_disk) {
                (None, None) => {
                    ordering::check_overwrite(cx.world, &request.volumes)?;
                    restore::restore_backup(cx, &id, request.allow_restart, &request.volumes)
                }
                _ if !request.volumes.is_empty() => {
                    Err(invalid("volumes", "set", "none with new_domain or extra_disk"))
                }
                (None, Some(extra)) => restore::attach_backup(cx, &id, extra.disk),
                (Some(how), None) => {
                    check_may_create_domains()?;
                    self.restore_as_domain(cx, &manage::complete(cx.world, &id)?.value, how, None)
                }
                (Some(_), Some(_)) => {
                    Err(invalid("extra_disk", "set", "either new_domain or extra_disk"))
                }
            }
        };
        Ok(Response::new(self.begin(&call, begin).await?))
    }

    async fn recreate_domain(
        &self,
        request: Request<RecreateDomainRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        validate::local_backup(&request)?;
        let how = request.new_domain.clone().unwrap_or_default();
        let begin = |cx: &Context<'_>| {
            let backup = local::describe(cx, &request)?;
            self.restore_as_domain(cx, &backup, &how, request.cloud_init.as_ref())
        };
        Ok(Response::new(self.begin(&call, begin).await?))
    }

    async fn eject_backup(
        &self,
        request: Request<EjectBackupRequest>,
    ) -> Result<Response<EjectBackupResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::domain("name", &request.name)?;
        let ejected = self.answer_once(&call, |cx, _| {
            let txn = restore::eject_backup(cx, &id)?;
            let operation = txn.records::<OperationRecord>().map(|row| row.name()).collect();
            Ok((txn, EjectBackupResponse { operation }))
        });
        Ok(Response::new(ejected.await?))
    }

    async fn verify_backup(
        &self,
        request: Request<VerifyBackupRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::backup("name", &request.name)?;
        let begin = |cx: &Context<'_>| manage::verify_backup(cx, &id);
        Ok(Response::new(self.begin(&call, begin).await?))
    }

    async fn delete_backup(
        &self,
        request: Request<DeleteBackupRequest>,
    ) -> Result<Response<DeleteBackupResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::backup("name", &request.name)?;
        self.once(&call, |cx| {
            let backup = visible(cx.world, &id)?.value;
            let content = content_of(&backup);
            if !content.by_tenant {
                forbid_tenants("name", "delete a scheduled backup, or one that it has made")?;
            }
            if let Some(row) = cx.world.same_domain(&content.domain, &content.domain_uid) {
                tenancy::check_in_service(&row.value)?;
            }
            manage::delete_backup(cx, &id)
        })
        .await?;
        Ok(Response::new(DeleteBackupResponse {}))
    }

    async fn import_backup(
        &self,
        request: Request<ImportBackupRequest>,
    ) -> Result<Response<Backup>, Status> {
        let ImportBackupRequest { name, target, key, description, trust_new_key } =
            request.into_inner();
        let id = validate::backup("name", &name)?;
        validate::backup_target_id("target", &target)?;
        if drover_backup::DomainKey::from_bytes(&key).is_err() {
            return Err(invalid("key", &format!("{} bytes", key.len()), "32 bytes").into());
        }
        let content = validate::backup_content(&description)?;
        let import = |cx: &Context<'_>, _: &View| {
            if !trust_new_key {
                manage::require_known_key(cx.world, &id, &key, &content)?;
            }
            Ok((manage::import_backup(cx, &id, &target, &key, &content)?, ()))
        };
        self.decide(Instant::now() + CALL_WAIT, import).await?;
        let cluster = self.cluster_snapshot().await?;
        Ok(Response::new(present(&self.context(&cluster), &visible(&cluster.world, &id)?.value)))
    }
}

impl Service {
    fn restore_as_domain(
        &self,
        cx: &Context<'_>,
        backup: &BackupRecord,
        how: &RestoreAsDomain,
        seed: Option<&CloudInit>,
    ) -> Result<AcceptedOperation, Refusal> {
        privileged::check_node(&how.node)?;
        validate::volume_spec("new_domain", &how.pool, 0, "")?;
        validate::maybe_location("new_domain.location", &how.location)?;
        let (name, mut spec) = recreate::request(cx.world, backup, how)?;
        if let Some(seed) = seed {
            local::change_seed(&mut spec, seed);
        }
        let domain = validate::domain("new_domain.name", &name)?;
        // Otherwise the error would be about the addresses that this domain still has.
        if cx.world.domains.contains_key(&domain) {
            return Err(Refusal::AlreadyExists { name });
        }
        let (spec, addresses) = validate::spec_with_pools(cx, Some(&spec), |index, pool| {
            recreate::uses_pool(cx.world, backup, how.new_identity, index, pool)
        })?;
        let new = NewDomain {
            id: domain,
            spec,
            addresses,
            only: validate::maybe_node("new_domain.node", &how.node)?,
            leave_stopped: how.leave_stopped,
            external_id: String::new(),
            contract: recreate::chosen_plan(how),
            import_source: String::new(),
        };
        recreate::recreate(cx, backup, new, how.new_identity)
    }
}

fn check_may_create_domains() -> Result<(), Refusal> {
    if caller::role().is_none_or(|role| rights::right(Method::CreateDomain).includes(role)) {
        return Ok(());
    }
    let message = "only an administrator or billing may create a domain".into();
    Err(Refusal::Forbidden { field: "new_domain".into(), message })
}

fn forbid_tenants(field: &str, action: &str) -> Result<(), Refusal> {
    match tenancy::is_tenant() {
        true => Err(Refusal::Forbidden {
            field: field.into(),
            message: format!("only the provider may {action}"),
        }),
        false => Ok(()),
    }
}

/// Checks a tenant's new backup against its plan and policy.
fn admit_for_tenant(cx: &Context<'_>, view: &View, domain: &DomainRecord) -> Result<(), Refusal> {
    let subject = domain.id().name();
    let Some(policy) = cx.world.backup_policy(domain) else {
        let is_off = cx.world.has_backups_off(domain);
        let advice = if is_off { "switch them on first" } else { "ask the provider" };
        let message = format!("backups are not enabled for {subject}: {advice}");
        return Err(Refusal::Quota { subject, message });
    };
    let made = ledger::month_so_far(view, domain, cx.now).backups;
    tenancy::check_plan(cx.world, domain, "backups per month", |plan| plan.backups, made)?;
    let is_kept = |backup: &&BackupRecord| {
        let is_own = content_of(backup).by_tenant && tenancy::sees_backup(cx.world, backup);
        is_own && matches!(backup.state(), BackupState::Creating | BackupState::Ready)
    };
    let kept = cx
        .world
        .backups
        .of(&domain.id, &domain.uid)
        .iter()
        .map(|row| &row.value)
        .filter(is_kept)
        .count();
    let most = policy.keep_manual.unwrap_or(KEEP_MANUAL_DEFAULT);
    if kept >= most as usize {
        let advice = if most == 0 { "ask the provider" } else { "delete one first" };
        let message = format!("{subject} may keep {most} backups made by its tenant: {advice}");
        return Err(Refusal::Quota { subject, message });
    }
    Ok(())
}

/// Looks up a backup that the caller may see.
fn visible(world: &World, id: &BackupId) -> Result<Versioned<BackupRecord>, Refusal> {
    let row = manage::known(world, id).ok().filter(|row| tenancy::sees_backup(world, &row.value));
    row.ok_or_else(|| Refusal::NotFound { name: id.name() })
}

/// The caller's backups after a position.
fn listed<'a>(
    world: &'a World,
    domain: Option<&'a DomainId>,
    after: &'a BackupKey,
) -> Box<dyn Iterator<Item = BackupRecord> + 'a> {
    let of = move |id: &'a DomainId| {
        let rows =
            world.backups.after((id.to_string(), i64::MIN, String::new()).max(after.clone()));
        let rows =
            rows.map(|row| row.value).take_while(move |row| content_of(row).domain == id.as_str());
        rows.filter(|row| tenancy::sees_backup(world, row))
    };
    match domain {
        Some(id) => Box::new(of(id)),
        None if tenancy::is_tenant() => Box::new(world.domains.keys().flat_map(of)),
        None => Box::new(world.backups.after(after.clone()).map(|row| row.value)),
    }
}

/// The position in a page token. Any other text starts from the beginning.
fn parse_key(text: &str) -> BackupKey {
    let mut words = text.split(' ');
    let mut read =
        || Some((words.next()?.to_owned(), words.next()?.parse().ok()?, words.next()?.to_owned()));
    read().unwrap_or_default()
}

fn present(cx: &Context<'_>, record: &BackupRecord) -> Backup {
    let content = content_of(record);
    let series = cx.world.backups.series.get(&content.domain_uid);
    let domain_deleted = series.is_some_and(|row| row.value.deleted_clock_ms != 0);
    let has_domain = cx.world.same_domain(&content.domain, &content.domain_uid).is_some();
    let state_reason = match record.state_reason.as_str() {
        "" if is_future(backup_ms(record), cx.now.wall_ms) => {
            "dated in the future: schedules and rebuilds ignore it"
        }
        reason => reason,
    };
    let tenant = content.spec.as_ref().and_then(|spec| spec.labels.get(TENANT_LABEL));
    let is_reused =
        |id: &str| cx.world.sales.tenants.contains_key(id) && !cx.world.has_tenant_of(record);
    let tenant = tenant.filter(|id| !is_reused(id));
    let disks = content.disks.iter();
    redact::backup(Backup {
        name: record.name(),
        domain: content.domain_id().name(),
        domain_uid: content.domain_uid.clone(),
        tenant: tenant.map(|id| TenantId::name_of(id)).unwrap_or_default(),
        target: record.target_id().name(),
        state: record.state,
        state_reason: state_reason.to_owned(),
        scheduled: content.scheduled,
        by_tenant: content.by_tenant,
        quiesced: content.quiesced,
        disks: disks
            .map(|disk| BackupDisk {
                volume: VolumeId::name_of(&disk.volume),
                size_bytes: disk.size_bytes,
            })
            .collect(),
        create_time: content.time,
        verify_time: record.verify_time,
        read_bytes: record.read_bytes,
        uploaded_bytes: record.uploaded_bytes,
        domain_deleted,
        domain_unknown: !domain_deleted && !has_domain,
        expire_time: expiry::expire_ms(cx, record).map(|ms| timestamp(ms / 1000 * 1000)),
    })
}
