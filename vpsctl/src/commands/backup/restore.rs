//! `vpsctl backup restore`: into the disks of a domain that exists, or into a new domain.

use std::path::Path;

use drover_proto::v1::{
    DiskResize, Domain, DomainState, ResizeDomainRequest,
    domain_service_client::DomainServiceClient,
};
use drover_types::format_size;
use tonic::Code;

use super::{
    Context,
    disks::{DiskRestore, has, named},
    identity, recreate,
    settings::SystemChanges,
    until_stopped,
};
use crate::{
    args::RestoreBackupArgs,
    backup::{Directory, Manifest, specification},
    commands::{call, domain::get, prompt::confirm, request_id},
    error::Error,
    out::human::{enum_name, plural, short},
    wait,
};

pub(super) async fn run(
    context: &Context,
    directory: &Path,
    backup: &str,
    args: RestoreBackupArgs,
) -> Result<(), Error> {
    let directory = Directory::read(directory)?;
    let manifest = directory.manifest(backup)?;
    let name = args.new.new.as_ref().or(args.domain.as_ref()).unwrap_or(&manifest.domain).clone();
    let domain = match get(context, &name).await {
        Ok(domain) => Some(domain),
        Err(Error::Refused(status)) if status.code() == Code::NotFound => None,
        Err(error) => return Err(error),
    };
    let id = short(&name);
    match (domain, &args.new.new) {
        (Some(domain), None) => {
            Box::pin(in_place(context, &args, &directory, &manifest, &domain)).await
        }
        (Some(_), Some(_)) => Err(Error::Conflict(format!(
            "{id} already exists: choose another --name, or omit --name to overwrite its disks"
        ))),
        // A mistyped name must not create a new domain.
        (None, None) if name != manifest.domain => Err(Error::Missing(format!(
            "there is no domain {id}, and {} is a backup of {}: use --name {id} to restore it \
             as a new domain",
            manifest.name,
            short(&manifest.domain)
        ))),
        (None, _) if args.disk.is_some() => Err(Error::Usage(format!(
            "--disk: there is no domain {id}; omit --disk to recreate it with all its disks"
        ))),
        (None, _) => Box::pin(recreate::run(context, &directory, &manifest, &name, args.new)).await,
    }
}

/// Replaces the content of an existing domain's disks.
async fn in_place(
    context: &Context,
    args: &RestoreBackupArgs,
    directory: &Directory,
    manifest: &Manifest,
    domain: &Domain,
) -> Result<(), Error> {
    let id = short(&domain.name);
    if let Some(flag) = args.new.given() {
        return Err(Error::Usage(format!(
            "{flag}: {id} exists, so only its disks can be restored; use --name to create a \
             new domain"
        )));
    }
    let stored = manifest.specification.as_ref().map(specification::from_json).transpose()?;
    let stored = stored.unwrap_or_default();
    if args.domain.is_none() {
        identity::check_owner(context, manifest, &stored, domain).await?;
    }
    let mut places = disk_indexes(manifest, args.disk)?;
    if args.disk.is_none() && domain.uid == manifest.domain_uid {
        places = identity::same_disks(context, manifest, domain, places).await?;
    }
    if args.disk.is_none() {
        places = identity::without_tenant_volumes(context, domain, places).await?;
    }
    let changes = SystemChanges::find(context, manifest, &stored, domain).await?;
    let rounded = check_target(domain, manifest, &places)?;
    check_blocks_exist(directory, manifest, &places)?;
    let disks = named(&places);
    confirm(args.yes, &format!("all data on {disks} of {id} will be lost"))?;
    grow(context, domain, rounded).await?;

    let restore = DiskRestore::new(context, domain, changes);
    let what = format!("the restore of {id}");
    let done =
        until_stopped(&context.cluster, &what, restore.run(directory, manifest, &places)).await;
    let deleted = restore.delete_images().await;
    if let Err(error) = done {
        restore.report_partial_restore(&places);
        if let Err(left) = deleted {
            eprintln!("error: {left}");
        }
        return Err(error);
    }
    let json = || {
        let view = serde_json::json!({
            "name": domain.name, "backup": manifest.name, "disks": places, "created": false,
        });
        Ok(format!("{view:#}\n"))
    };
    let page =
        || format!("{disks} of {id} {} been restored from {}\n", has(&places), manifest.name);
    context.answer(json, page)?;
    deleted
}

/// Grows disks to the size that their pool had rounded them up to, since the guest may have used
/// the extra space.
async fn grow(context: &Context, domain: &Domain, disks: Vec<DiskResize>) -> Result<(), Error> {
    if disks.is_empty() {
        return Ok(());
    }
    for DiskResize { disk, size_bytes, .. } in &disks {
        eprintln!(
            "note: resizing disk {disk} to {}, as its pool had rounded it up",
            format_size(*size_bytes)
        );
    }
    let request = ResizeDomainRequest {
        name: domain.name.clone(),
        request_id: request_id(),
        disks,
        ..ResizeDomainRequest::default()
    };
    let operation = call!(context, DomainServiceClient::resize_domain, request)?;
    wait::succeeded(wait::finished(&context.cluster, operation).await?)?;
    Ok(())
}

/// A disk's size in the backup's specification, before its pool rounded it up.
fn nominal_bytes(manifest: &Manifest, place: usize) -> Option<u64> {
    let spec = specification::from_json(manifest.specification.as_ref()?).ok()?;
    Some(spec.disks.get(place)?.size_bytes).filter(|bytes| *bytes > 0)
}

fn disk_indexes(manifest: &Manifest, disk: Option<u32>) -> Result<Vec<usize>, Error> {
    let count = manifest.disks.len();
    let Some(disk) = disk else { return Ok((0..count).collect()) };
    match usize::try_from(disk) {
        Ok(place) if place < count => Ok(vec![place]),
        _ => Err(Error::Usage(format!(
            "--disk: {disk} is not in backup {}, which has {}, counted from 0",
            manifest.name,
            plural(count, "disk")
        ))),
    }
}

/// Checks that the domain is stopped and its disks are large enough. Returns the disks that are too
/// small only because a pool rounded their size up.
fn check_target(
    domain: &Domain,
    manifest: &Manifest,
    places: &[usize],
) -> Result<Vec<DiskResize>, Error> {
    let id = short(&domain.name);
    match domain.state() {
        DomainState::Stopped | DomainState::Failed => {}
        DomainState::Saved => {
            return Err(Error::Conflict(format!(
                "{id} is saved, and its saved state depends on the current disks: start it \
                 (optionally with --discard-saved) and stop it first"
            )));
        }
        state => {
            let state = enum_name(state.as_str_name(), "DOMAIN_STATE_");
            return Err(Error::Conflict(format!(
                "{id} is {state}: only a stopped domain can be restored"
            )));
        }
    }
    let disks: Vec<_> = specification::backed_up_disks(domain).collect();
    let mut rounded = Vec::new();
    for place in places {
        let Some(&(index, disk)) = disks.get(*place) else {
            return Err(Error::Conflict(format!(
                "{id} has {}, so disk {place} of the backup cannot be restored: use --disk N \
                 to restore a single disk",
                plural(disks.len(), "disk")
            )));
        };
        let needed = manifest.disks[*place].size_bytes;
        if disk.size_bytes == 0 || disk.size_bytes >= needed {
            continue;
        }
        if nominal_bytes(manifest, *place).is_none_or(|nominal| disk.size_bytes < nominal) {
            return Err(Error::Conflict(format!(
                "disk {place} of {id} is {}, but the backup needs {}: run vpsctl domain resize \
                 {id} --disk {index}={needed}",
                format_size(disk.size_bytes),
                format_size(needed)
            )));
        }
        if !disk.uefi_variables {
            rounded.push(DiskResize { disk: index, size_bytes: needed, limits: None });
        }
    }
    Ok(rounded)
}

/// Detects missing blocks before the upload. Corrupt blocks are detected only when read.
pub(super) fn check_blocks_exist(
    directory: &Directory,
    manifest: &Manifest,
    places: &[usize],
) -> Result<(), Error> {
    let digests = places.iter().flat_map(|place| manifest.disks[*place].digests());
    match digests.filter(|digest| !directory.blocks.has(digest)).count() {
        0 => Ok(()),
        missing => Err(Error::Local(format!(
            "backup {} is not complete: {} missing (vpsctl backup verify {} {})",
            manifest.name,
            if missing == 1 { "1 block is".to_owned() } else { format!("{missing} blocks are") },
            directory.path().display(),
            manifest.name
        ))),
    }
}
