//! Creates an image from a disk of a snapshot, on the snapshot's node and in its pool. A capture
//! takes that snapshot itself.

use drover_proto::agent::v1::agent_service_client::AgentServiceClient;
use drover_proto::v1::{
    CaptureImageRequest, CreateImageRequest, ImageDetails, ImageVisibility, Operation,
};
use drover_types::{SnapshotId, TenantId};
use tonic::Status;

use super::import::{Import, Progress};
use super::new_access;
use crate::api::access::{caller, ordering, tenancy, tenant_images};
use crate::api::errors::{Fault, invalid};
use crate::api::handlers::snapshots::{self, SnapshotSource};
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::model::{AgentFeature, DomainRecord, ImageRecord, tenant_of};
use crate::workflows::account::metadata;
use crate::workflows::domain::snapshot::{self, capture};
use crate::workflows::storage::image::{ImageAccess, NewImage};
use crate::workflows::storage::{install, space};
use crate::workflows::{Context, Refusal, known_tenant, require_idle_domain};

impl Service {
    pub(super) async fn copy_snapshot(
        &self,
        mut request: CreateImageRequest,
    ) -> Result<Progress, Status> {
        let call = Call::take(&mut request)?;
        let id = validate::image("name", &request.name)?;
        let snapshot = validate::snapshot("snapshot", &request.snapshot)?;
        validate::image_details("details", &mut request.details)?;
        let access = new_access("", request.visibility, &request.owner)?;
        let mut new = NewImage { access, details: request.details, ..NewImage::new(id) };
        tenant_images::restrict("", &mut new)?;
        if call.is_done(&self.read().await?)? {
            return self.finished_import(&new.id, 0).await;
        }
        let permit = self.stream_limits.import()?;
        let (new, SnapshotSource { node, volume, .. }) =
            self.dry_run(|cx| plan(cx, new.clone(), &snapshot, request.disk)).await?;
        self.check_image_name(&new.id)?;
        let _permits = [permit, self.stream_limits.import_to(node.as_str())?];
        let channel = self.connect_agent(node.as_str()).await?;
        let outputs = AgentServiceClient::new(channel).create_image(volume).await?.into_inner();
        let import = Import { call, new, node, quota_left: None, _permits, stop: None };
        Ok(self.follow_import(import, outputs))
    }

    pub(super) async fn capture(
        &self,
        call: &Call,
        request: &CaptureImageRequest,
    ) -> Result<Operation, Fault> {
        let mut new = NewImage::new(validate::image("name", &request.name)?);
        let id = validate::domain("domain", &request.domain)?;
        let described = request.metadata.as_ref();
        ordering::check_field(&self.view(), "metadata", described.is_some())?;
        validate::metadata(described)?;
        tenant_images::restrict("", &mut new)?;
        self.begin_with_view(call, |cx, view| {
            self.check_image_name(&new.id)?;
            let domain = &require_idle_domain(cx, &id)?.value;
            let owner = owner_of(cx, domain);
            let tenant = owner.as_ref().map(ToString::to_string).unwrap_or_default();
            let disk = capture::first_disk(cx.world, domain);
            let origin = disk.and_then(|disk| install::origin_of(cx.world, disk));
            let new = NewImage {
                access: ImageAccess {
                    visibility: Some(ImageVisibility::Private),
                    owner: Some(owner),
                },
                details: Some(or_inherited(
                    ImageDetails::default(),
                    system_details(domain, origin),
                )),
                ..new.clone()
            };
            let mut begun = capture::begin(cx, &new, &id)?;
            begun.txn =
                metadata::attach(cx, view, begun.txn, (&tenant, &new.id.name()), described)?;
            Ok(begun)
        })
        .await
    }
}

/// The domain's tenant, if that has a row.
fn owner_of(cx: &Context<'_>, domain: &DomainRecord) -> Option<TenantId> {
    let tenant = TenantId::trusted(tenant_of(domain));
    known_tenant(cx.world, &tenant).is_ok().then_some(tenant)
}

/// Finds the disk, and fills in the defaults that come from its domain.
fn plan(
    cx: &Context<'_>,
    mut new: NewImage,
    id: &SnapshotId,
    disk: u32,
) -> Result<(NewImage, SnapshotSource), Refusal> {
    let source = snapshots::source(cx, id, "disk", disk)?;
    let record = &snapshot::known(cx, id)?.value;
    let domain = cx.world.same_domain(&record.domain, &record.domain_uid);
    let domain = &domain.ok_or_else(|| Refusal::NotFound { name: id.name() })?.value;
    tenancy::check_in_service(domain)?;
    caller::hold(&domain.id(), &domain.uid);
    if !cx.world.supports(&record.node, AgentFeature::ImagesFromSnapshots) {
        return Err(Refusal::agent_too_old(
            id.name(),
            &record.node,
            AgentFeature::ImagesFromSnapshots,
        ));
    }
    let volume = record.parts.get(disk as usize).map(|part| part.volume_id().name());
    let mut disks = domain.spec.iter().flat_map(|spec| &spec.disks);
    let stored = disks.find(|disk| Some(&disk.volume) == volume.as_ref());
    if stored.is_some_and(|stored| stored.uefi_variables) {
        let expected = "the index of a disk of the guest: this one holds UEFI variables";
        return Err(invalid("disk", &disk.to_string(), expected));
    }
    // The disk is a customer's data.
    if new.access.visibility != Some(ImageVisibility::Public)
        && matches!(new.access.owner, Some(None))
    {
        new.access.owner = Some(owner_of(cx, domain));
    }
    if disk == 0 {
        let (then, image) = snapshot::system_of(cx, record, domain);
        let inherited = system_details(&then, image);
        new.details = Some(or_inherited(new.details.unwrap_or_default(), inherited));
    }
    new.check(cx, source.size_bytes)?;
    let needs = space::part_needs(record.parts.get(disk as usize));
    let tenant = new.within_quota.then(|| tenant_of(domain));
    space::check_lasting(cx, (id.name(), "the image"), source.node.as_str(), &needs, tenant)?;
    Ok((new, source))
}

/// The details of the system on the domain's first disk, which was installed from `image`.
fn system_details(domain: &DomainRecord, image: Option<&ImageRecord>) -> ImageDetails {
    let mut details = image.and_then(|image| image.details.clone()).unwrap_or_default();
    let Some(spec) = &domain.spec else { return details };
    let mut families = install::OS_FAMILIES.iter();
    if let Some((family, _)) = families.find(|(_, system)| *system == spec.guest_system()) {
        details.os_family = (*family).to_owned();
    }
    details.firmware = spec.boot.as_ref().map_or(0, |boot| boot.firmware);
    details.set_disk_bus(spec.disk_bus());
    details.set_interface_model(spec.interface_model());
    details
}

/// Fills the empty details, except the title.
fn or_inherited(given: ImageDetails, inherited: ImageDetails) -> ImageDetails {
    fn or<T: Default + PartialEq>(given: T, inherited: T) -> T {
        if given == T::default() { inherited } else { given }
    }
    ImageDetails {
        title: given.title,
        os_family: or(given.os_family, inherited.os_family),
        default_user: or(given.default_user, inherited.default_user),
        disk_bytes_min: or(given.disk_bytes_min, inherited.disk_bytes_min),
        firmware: or(given.firmware, inherited.firmware),
        disk_bus: or(given.disk_bus, inherited.disk_bus),
        interface_model: or(given.interface_model, inherited.interface_model),
    }
}
