//! Handlers of `drover.v1.PoolService` and `drover.v1.VolumeService`.

use std::ops::Bound;

use drover_proto::v1::pool_service_server::PoolService;
use drover_proto::v1::volume_service_server::VolumeService;
use drover_proto::v1::{
    AttachVolumeRequest, CreateVolumeRequest, DeleteVolumeRequest, DeleteVolumeResponse,
    DetachVolumeRequest, DiskBus, GetVolumeRequest, ListPoolsRequest, ListPoolsResponse,
    ListVolumesRequest, ListVolumesResponse, Operation, Pool, Volume, VolumeState,
};
use tonic::{Request, Response, Status};

use crate::api::access::privileged;
use crate::api::access::{ordering, redact, tenancy};
use crate::api::errors::{Fault, invalid};
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::{page, validate};
use crate::model::{Observed, VolumeRecord, World, scsi_serial};
use crate::session::ClusterSnapshot;
use crate::store::Versioned;
use crate::workflows::account::{metadata, volume};
use crate::workflows::domain::attach::{AttachOptions, attach_volume, detach_volume};
use crate::workflows::storage::volumes::{self, NewVolume};
use crate::workflows::{Refusal, etag};
use drover_types::{DomainId, NodeId, OperationId, VolumeId};

#[tonic::async_trait]
impl PoolService for Service {
    async fn list_pools(
        &self,
        request: Request<ListPoolsRequest>,
    ) -> Result<Response<ListPoolsResponse>, Status> {
        let only = validate::maybe_node("node", &request.get_ref().node)?;
        let ClusterSnapshot { world, observed, .. } = self.cluster_snapshot().await?;
        if let Some(only) = &only
            && !world.nodes.contains_key(only)
        {
            return Err(Refusal::NotFound { name: only.name() }.into());
        }
        let mut pools = Vec::new();
        for (node, seen) in &observed.nodes {
            let known = world.nodes.contains_key(node);
            if !known || only.as_ref().is_some_and(|only| only != node) {
                continue;
            }
            pools.extend(seen.pools.values().map(|pool| {
                let inside = seen.volumes.values().filter(|volume| volume.pool == pool.id);
                let uid = pool.shared_uid.as_str();
                let others = world.sharers(uid).filter(|other| *other != node && !uid.is_empty());
                let view = world.pool_view(node, pool);
                Pool {
                    name: format!("{}/pools/{}", node.name(), pool.id),
                    kind: pool.kind,
                    state: pool.state,
                    state_reason: pool.state_reason.clone(),
                    size_bytes: pool.size_bytes,
                    used_bytes: pool.used_bytes,
                    promised_bytes: view.allocated_bytes,
                    snapshot_bytes: world.pool_allocation(node, pool).1,
                    unavailable_bytes: pool.unavailable_bytes,
                    backup_reserve_bytes: view.reserve_bytes,
                    overcommit: pool.overcommit,
                    volume_count: match uid {
                        "" => u32::try_from(inside.count()).unwrap_or(u32::MAX),
                        uid => world.shared_allocation(uid).volumes,
                    },
                    shared_uid: uid.to_owned(),
                    shared_with: others.map(NodeId::name).collect(),
                }
            }));
        }
        Ok(Response::new(ListPoolsResponse { pools }))
    }
}

#[tonic::async_trait]
impl VolumeService for Service {
    type WriteVolumeStream = super::volume_write::WriteResponses;

    async fn write_volume(
        &self,
        request: Request<tonic::Streaming<drover_proto::v1::WriteVolumeRequest>>,
    ) -> Result<Response<Self::WriteVolumeStream>, Status> {
        self.relay_volume_write(request.into_inner()).await.map(Response::new)
    }

    async fn get_volume(
        &self,
        request: Request<GetVolumeRequest>,
    ) -> Result<Response<Volume>, Status> {
        let id = validate::volume("name", &request.get_ref().name)?;
        Ok(Response::new(self.volume(&id).await?))
    }

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let request = request.into_inner();
        let size = page::size(request.page_size);
        let domain = validate::maybe_domain("domain", &request.domain)?;
        let filter = format!("volumes of {}", request.domain);
        let after = page::after(&request.page_token, &filter)?;
        let ClusterSnapshot { world, observed, .. } = self.cluster_snapshot().await?;
        let rows: Vec<&Versioned<VolumeRecord>> = match &domain {
            None => {
                let rows =
                    world.volumes.range::<str, _>((Bound::Excluded(&*after), Bound::Unbounded));
                rows.map(|(_, row)| row).take(size + 1).collect()
            }
            Some(domain) => {
                let rows = world.domains.get(domain).map(|row| world.volumes_of(&row.value));
                let mut rows: Vec<_> = rows.into_iter().flatten().collect();
                rows.sort_by(|a, b| a.value.id.cmp(&b.value.id));
                rows.retain(|row| row.value.id > after);
                rows
            }
        };
        let (volumes, next_page_token) = page::fill(
            rows,
            size,
            &filter,
            |row| row.value.id.clone(),
            |row| present(row, &world, &observed),
        );
        Ok(Response::new(ListVolumesResponse { volumes, next_page_token }))
    }

    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let given = request.volume.clone().unwrap_or_default();
        validate::volume_spec("volume", &given.pool, given.size_bytes, &given.image)?;
        privileged::check_node(&request.node)?;
        validate::metadata(request.metadata.as_ref())?;
        let tenant = ordering::claim_volume(&request)?;
        if request.prefer_scsi && tenant.is_none() {
            return Err(invalid("prefer_scsi", "true", "false without volume.tenant").into());
        }
        let new = NewVolume {
            id: validate::volume("volume.name", &given.name)?,
            pool: given.pool,
            size_bytes: given.size_bytes,
            image: given.image,
            node: validate::maybe_node("node", &request.node)?,
            domain: validate::maybe_domain("domain", &request.domain)?,
        };
        if request.attach && new.domain.is_none() {
            return Err(invalid("domain", "", "the domain to attach the volume to").into());
        }
        let operation = self
            .begin_with_view(&call, |cx, view| {
                let mut begun = match &tenant {
                    Some(tenant) => {
                        volume::create(cx, view, tenant, new.clone(), &request.location)?
                    }
                    None => volumes::create_volume(cx, &new)?,
                };
                if let Some(id) = new.domain.as_ref().filter(|_| request.attach) {
                    let row = cx.world.domains.get(id);
                    row.map_or(Ok(()), |row| tenancy::check_in_service(&row.value))?;
                    begun = volume::with_attachment(cx, begun, id)?;
                }
                let owner = tenant.as_ref().map_or("", |id| id.as_str());
                begun.txn = metadata::attach(
                    cx,
                    view,
                    begun.txn,
                    (owner, &new.id.name()),
                    request.metadata.as_ref(),
                )?;
                begun.txn = begun.txn.amend(|row: &mut VolumeRecord| {
                    row.external_id.clone_from(&given.external_id);
                    if let Some(owner) = &mut row.owner {
                        owner.prefer_scsi = request.prefer_scsi;
                    }
                });
                Ok(begun)
            })
            .await?;
        Ok(Response::new(operation))
    }

    async fn resize_volume(
        &self,
        request: Request<drover_proto::v1::ResizeVolumeRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::volume("name", &request.name)?;
        drover_types::DiskBytes::try_from(request.size_bytes)
            .map_err(validate::at("size_bytes"))?;
        let operation = self.begin(&call, |cx| {
            ordering::check_own(cx.world, &id.name())?;
            volume::resize(cx, &id, request.size_bytes)
        });
        Ok(Response::new(operation.await?))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::volume("name", &request.name)?;
        self.once(&call, |cx| {
            ordering::check_own(cx.world, &id.name())?;
            volumes::delete_volume(cx, &id, &request.etag)
        })
        .await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn attach_volume(
        &self,
        request: Request<AttachVolumeRequest>,
    ) -> Result<Response<Volume>, Status> {
        let (call, request) = Call::split(request)?;
        ordering::check_attachment(&request)?;
        validate::disk_bus("bus", request.bus, !request.cdrom)?;
        let bus = request.bus();
        let AttachVolumeRequest { name, domain, read_only, etag, limits, cdrom, cd_drive, .. } =
            request;
        let id = validate::volume("name", &name)?;
        let domain = validate::domain("domain", &domain)?;
        if let Some(limits) = &limits {
            validate::disk_limits("limits", limits)?;
        }
        validate::cd_drive("cd_drive", cd_drive, cdrom)?;
        let how = AttachOptions { read_only: read_only || cdrom, limits, cdrom, cd_drive, bus };
        self.once(&call, |cx| {
            ordering::check_own(cx.world, &id.name())?;
            attach_volume(cx, &id, &domain, &how, &etag)
        })
        .await?;
        Ok(Response::new(self.volume(&id).await?))
    }

    async fn detach_volume(
        &self,
        request: Request<DetachVolumeRequest>,
    ) -> Result<Response<Volume>, Status> {
        let (call, request) = Call::split(request)?;
        let id = validate::volume("name", &request.name)?;
        self.once(&call, |cx| {
            ordering::check_own(cx.world, &id.name())?;
            detach_volume(cx, &id, &request.etag)
        })
        .await?;
        match self.volume(&id).await {
            // A temporary volume is deleted as soon as it is detached.
            Err(Fault::Refused(Refusal::NotFound { name })) => {
                Ok(Response::new(Volume { name, ..Volume::default() }))
            }
            volume => Ok(Response::new(volume?)),
        }
    }
}

impl Service {
    async fn volume(&self, id: &VolumeId) -> Result<Volume, Fault> {
        let ClusterSnapshot { world, observed, .. } = self.cluster_snapshot().await?;
        let row = world.volumes.get(id.as_str());
        let row = row.ok_or_else(|| Refusal::NotFound { name: id.name() })?;
        Ok(present(row, &world, &observed))
    }
}

/// The operation that attaches the volume to a running domain, or detaches it.
fn hotplug_operation(world: &World, domain: &DomainId, record: &VolumeRecord) -> String {
    let stored = world.domains.get(domain).map(|row| row.value.operation.as_str());
    let stored = stored.and_then(|id| world.operation(&OperationId::trusted(id)));
    let its = stored.filter(|stored| stored.volume == record.id).or_else(|| {
        let (_, copy) = world.volume_copies().find(|(source, _)| source.id == record.id)?;
        let mut active = world.operations.values().map(|row| &row.value);
        active.find(|it| it.staged.contains_key(&copy.id) && !crate::model::moves_many(it))
    });
    its.map(|stored| stored.name()).unwrap_or_default()
}

pub(super) fn present(row: &Versioned<VolumeRecord>, world: &World, observed: &Observed) -> Volume {
    let record = &row.value;
    let domain = record.domain_id();
    // An attached volume is on its domain's node; a detached volume records its own node.
    let node = world.domains.get(&domain).map_or(&record.node, |row| &row.value.node).clone();
    let reported = observed.volume(&node, &record.uid);
    let creating = record.state() == VolumeState::Creating;
    let full = |collection: &str, id: &str| match id {
        "" => String::new(),
        id => format!("{collection}/{id}"),
    };
    let (name, spec) =
        (record.name(), world.domains.get(&domain).and_then(|row| row.value.spec.as_ref()));
    let disk = spec.and_then(|spec| spec.disks.iter().find(|disk| disk.volume == name));
    let (bus, chosen) = match (disk, scsi_serial(record)) {
        (Some(disk), _) => (disk.bus(), Some(disk.serial.clone()).filter(|it| !it.is_empty())),
        (None, Some(serial)) => (DiskBus::Scsi, Some(serial)),
        (None, None) => (DiskBus::Virtio, None),
    };
    // udev puts the model before the serial number. A disk with a chosen one has QEMU's model.
    let prefix = match (bus, chosen.is_some()) {
        (DiskBus::Unspecified | DiskBus::Virtio, _) => "virtio-",
        (DiskBus::Scsi, true) => "scsi-0QEMU_QEMU_HARDDISK_",
        (DiskBus::Scsi, false) => "scsi-0Drover_Drover_Disk_",
        (DiskBus::Sata, true) => "ata-QEMU_HARDDISK_",
        (DiskBus::Sata, false) => "ata-Drover_Disk_",
    };
    let serial = chosen.unwrap_or_else(|| crate::model::serial_of(record));
    redact::volume(Volume {
        name,
        uid: record.uid.clone(),
        state: record.state,
        state_reason: match reported.filter(|_| creating) {
            Some(reported) => reported.state_reason.clone(),
            None => record.state_reason.clone(),
        },
        domain: full("domains", &record.domain),
        node: full("nodes", &node),
        pool: record.pool.clone(),
        size_bytes: record.size_bytes,
        allocated_bytes: reported.map_or(0, |reported| reported.allocated_bytes),
        image: full("images", &record.image),
        create_time: record.create_time,
        etag: etag(row.mod_revision),
        external_id: record.external_id.clone(),
        operation: hotplug_operation(world, &domain, record),
        tenant: full("tenants", crate::model::volume_tenant(record)),
        linux_device: format!("/dev/disk/by-id/{prefix}{}", serial.trim().replace(' ', "_")),
        serial,
        bus: disk.map_or(0, |disk| disk.bus),
    })
}
