//! `vpsctl domain cdrom`.

use drover_proto::v1::{
    AttachVolumeRequest, CreateVolumeRequest, DeleteVolumeRequest, DetachVolumeRequest, Disk,
    Domain, Volume, volume_service_client::VolumeServiceClient,
};
use drover_types::{CD_DRIVES, DomainId, MachineVersion, VolumeId};

use super::{Context, call, domain, request_id, self_service, storage::plugged};
use crate::{
    args::CdromArgs,
    error::Error,
    out::{
        human::{enum_name, short},
        json,
    },
    wait,
};

/// Changes the ISO in one drive, or replaces all ISOs.
pub(super) async fn change(context: &Context, args: CdromArgs) -> Result<(), Error> {
    let name = args.name.domain;
    let before = domain::get(context, &name).await?;
    // A tenant that can order may create volumes, but not from images.
    if self_service::is_limited_to(context, "InsertMedium", "CreateVolume").await?
        || super::account::Account::of_caller(context).await?.is_some()
    {
        change_media(context, &before, args.drive, args.image).await?;
    } else {
        change_volumes(context, &before, args.drive, args.image).await?;
    }
    let domain = domain::get(context, &name).await?;
    let place = args.drive.map(|drive| format!(" in drive {drive}")).unwrap_or_default();
    let page = || match media(&domain, args.drive).first() {
        Some(disk) => {
            let image = short(&disk.image);
            format!("{} now has {image} as its installation media{place}\n", short(&name))
        }
        None => format!("{} has no installation media{place}\n", short(&name)),
    };
    let advice = domain.suggested_system.map(|system| {
        let (id, guest) =
            (short(&name), enum_name(system.guest_system().as_str_name(), "GUEST_SYSTEM_"));
        let needs = match domain.spec.iter().all(|spec| spec.guest_system == system.guest_system) {
            true => "other devices".to_owned(),
            false => format!("the settings for {guest}"),
        };
        format!("This ISO needs {needs}: vpsctl domain set-system {id} --from-cd\n")
    });
    context.answer(|| json::object(&domain), || page() + &advice.unwrap_or_default())
}

/// The controllers create and delete the volumes. They accept only ISO images.
async fn change_media(
    context: &Context,
    domain: &Domain,
    drive: Option<u32>,
    image: Option<String>,
) -> Result<(), Error> {
    if drive.is_some() || image.is_some() {
        let filled = drive.unwrap_or(1);
        self_service::change_medium(context, &domain.name, filled, image.clone()).await?;
    }
    // From the last drive, because media without a drive move up.
    let others = domain.media.iter().rev().filter(|medium| image.is_none() || medium.drive != 1);
    for medium in others.filter(|_| drive.is_none()) {
        self_service::change_medium(context, &domain.name, medium.drive, None).await?;
    }
    Ok(())
}

/// The new volume is created first, so that a missing image or a full pool changes nothing.
async fn change_volumes(
    context: &Context,
    domain: &Domain,
    drive: Option<u32>,
    image: Option<String>,
) -> Result<(), Error> {
    let name = &domain.name;
    let new = match image {
        Some(image) => Some(make(context, name, image).await?),
        None => None,
    };
    for old in media(domain, drive) {
        if let Err(error) = eject(context, &old.volume, name).await {
            if let Some(new) = new {
                discard(context, &new).await;
            }
            return Err(error);
        }
    }
    if let Some(new) = new
        && let Err(error) = insert(context, &new, name, drive).await
    {
        discard(context, &new).await;
        return Err(error);
    }
    Ok(())
}

/// The medium in this drive, or all media. Before machine version 4, those without a drive count as
/// being in the empty drives, which they get at the first start with that version.
fn media(domain: &Domain, drive: Option<u32>) -> Vec<&Disk> {
    let all = domain.spec.iter().flat_map(|spec| &spec.disks).filter(|disk| disk.cdrom);
    let Some(drive) = drive else { return all.collect() };
    let inside = |drive: u32| all.clone().find(|disk| disk.cd_drive == drive);
    let has_drives = MachineVersion::from(domain.machine_version).has_pc_devices();
    let waiting = all.clone().filter(|disk| disk.cd_drive == 0 && !has_drives);
    let empty = (1..=u32::from(CD_DRIVES)).filter(|drive| inside(*drive).is_none());
    let implied = empty.zip(waiting).find(|(its, _)| *its == drive).map(|(_, disk)| disk);
    inside(drive).or(implied).into_iter().collect()
}

/// Creates a volume from the image on the domain's node.
async fn make(context: &Context, domain: &str, image: String) -> Result<String, Error> {
    let id = uuid::Uuid::new_v4().simple().to_string();
    let name = format!("volumes/{}{}", VolumeId::CDROM_PREFIX, &id[..12]);
    let request = CreateVolumeRequest {
        volume: Some(Volume { name: name.clone(), image, ..Volume::default() }),
        request_id: request_id(),
        domain: domain.to_owned(),
        ..CreateVolumeRequest::default()
    };
    let operation = call!(context, VolumeServiceClient::create_volume, request)?;
    wait::succeeded(wait::finished(&context.cluster, operation).await?)?;
    Ok(name)
}

async fn insert(
    context: &Context,
    volume: &str,
    domain: &str,
    drive: Option<u32>,
) -> Result<(), Error> {
    let request = AttachVolumeRequest {
        name: volume.to_owned(),
        domain: domain.to_owned(),
        cdrom: true,
        cd_drive: drive.unwrap_or(0),
        ..AttachVolumeRequest::default()
    };
    let volume = call!(context, VolumeServiceClient::attach_volume, request)?;
    plugged(context, &volume).await
}

/// Detaches an ISO volume, and deletes it if it was created for this domain.
async fn eject(context: &Context, volume: &str, domain: &str) -> Result<(), Error> {
    let request = DetachVolumeRequest {
        name: volume.to_owned(),
        etag: String::new(),
        request_id: request_id(),
    };
    let detached = call!(context, VolumeServiceClient::detach_volume, request)?;
    plugged(context, &detached).await?;
    let is_own = VolumeId::trusted(short(volume)).is_cd_of(&DomainId::trusted(short(domain)));
    // The controllers delete the volumes that they have created.
    if is_own && !VolumeId::is_medium(volume) { delete(context, volume).await } else { Ok(()) }
}

/// Deletes a new volume after a failure. The caller reports the original error.
async fn discard(context: &Context, volume: &str) {
    if let Err(error) = delete(context, volume).await {
        eprintln!("warning: cannot delete volume {}: {error}", short(volume));
    }
}

async fn delete(context: &Context, volume: &str) -> Result<(), Error> {
    let request = DeleteVolumeRequest {
        name: volume.to_owned(),
        etag: String::new(),
        request_id: request_id(),
    };
    call!(context, VolumeServiceClient::delete_volume, request).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drive_selects_its_own_medium() {
        let found = |machine_version, drives: &[u32], drive| {
            let disk = |(index, &cd_drive): (usize, &u32)| Disk {
                volume: index.to_string(),
                cdrom: true,
                cd_drive,
                ..Disk::default()
            };
            let disks = drives.iter().enumerate().map(disk).collect();
            let spec = Some(drover_proto::v1::DomainSpec { disks, ..Default::default() });
            let domain = Domain { spec, machine_version, ..Domain::default() };
            media(&domain, drive).iter().map(|disk| disk.volume.as_str()).collect::<String>()
        };
        assert_eq!(found(4, &[2, 1, 0], None), "012");
        assert_eq!(found(4, &[2, 1, 0], Some(1)), "1");
        assert_eq!(found(4, &[2, 0], Some(1)), "");
        assert_eq!(found(3, &[0, 0], Some(2)), "1");
        assert_eq!(found(3, &[0, 1], Some(2)), "0");
    }
}
