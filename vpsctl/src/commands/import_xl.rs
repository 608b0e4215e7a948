//! `vpsctl domain import-xl`.

use drover_proto::v1::{
    CreateDomainRequest, Disk, Domain, GetImageRequest, Platform, SourceCheck, WhoAmIRequest,
    access_service_client::AccessServiceClient, domain_service_client::DomainServiceClient,
    image_service_client::ImageServiceClient,
};
use drover_types::{ImageFormat, MIB, Qcow2Header, Rejection};
use tonic::{Code, Status};

use super::{Context, call, domain, files::ImageFile, import, request_id};
use crate::{
    args::{Format, ImageName, ImportArgs, ImportXlArgs, PlatformKind},
    error::Error,
    out::{human::short, json, print},
    parse,
    xl::{self, Content},
};

/// Maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) async fn run(context: &Context, args: ImportXlArgs) -> Result<(), Error> {
    let shown = args.file.display();
    let bytes = read(&args.file).map_err(|error| Error::Local(format!("{shown}: {error}")))?;
    let guest = xl::read(&bytes, options(&args)).map_err(|wrong| {
        let lines: String = wrong.iter().map(|reason| format!("\n  {reason}")).collect();
        Error::Usage(format!("cannot import {shown}:{lines}"))
    })?;
    let named = guest.name.as_deref().map(parse::domain).transpose();
    let name = args.name.clone().or(named.map_err(Error::Usage)?).ok_or_else(|| {
        Error::Usage(format!("--name is required: {shown} contains no valid domain name"))
    })?;
    let mut spec = guest.spec;
    for note in &guest.notes {
        eprintln!("note: {note}");
    }
    for (disk, (device, content)) in spec.disks.iter_mut().zip(&guest.disks) {
        disk.pool = args.pool.clone().unwrap_or_default();
        disk.image = match content {
            Content::Image(image) => image.clone(),
            Content::File(_) => {
                parse::image(&format!("{}-{device}", short(&name))).map_err(Error::Usage)?
            }
        };
    }
    if args.dry_run {
        print(&json::object(&spec)?)?;
    }
    // Uploading disks can take hours, so run every other check first.
    let (mut trial, mut imports) = (spec.clone(), Vec::new());
    for (disk, (device, content)) in trial.disks.iter_mut().zip(guest.disks) {
        let Content::File(file) = content else { continue };
        let (format, size_bytes) = check_disk(&device, &file)?;
        check_image_name(context, &device, &disk.image).await?;
        imports.push(ImportArgs {
            name: ImageName { image: disk.image.clone() },
            file: Some(file),
            url: None,
            format: Some(format),
            sha256: None,
            sha512: None,
            access: Default::default(),
            node: args.node.clone(),
            pool: args.pool.clone(),
        });
        *disk = Disk { image: String::new(), size_bytes, ..disk.clone() };
    }
    if !imports.is_empty() {
        check_may_import(context).await?;
    }
    let request = |spec| CreateDomainRequest {
        domain: Some(Domain { name: name.clone(), spec: Some(spec), ..Domain::default() }),
        request_id: request_id(),
        leave_stopped: !args.start,
        node: args.node.clone().unwrap_or_default(),
        ..CreateDomainRequest::default()
    };
    let trial = CreateDomainRequest { validate_only: true, ..request(trial) };
    call!(context, DomainServiceClient::create_domain, trial)?;
    if args.dry_run {
        return Ok(());
    }

    let mut sent = Vec::new();
    let result = async {
        for import in imports {
            let image = import.name.image.clone();
            import::run(context, import).await?;
            sent.push(image);
        }
        let operation = call!(context, DomainServiceClient::create_domain, request(spec))?;
        domain::follow(context, operation, &args.detach).await
    };
    let result = Box::pin(result).await;
    for image in sent.iter().filter(|_| result.is_err()) {
        let (image, device) = (short(image), image.rsplit('-').next().unwrap_or_default());
        eprintln!(
            "note: {device} was uploaded: reuse it with --disk {device}={image}, or run vpsctl \
             image delete {image}"
        );
    }
    result
}

fn options(args: &ImportXlArgs) -> xl::Options<'_> {
    xl::Options {
        contents: &args.disk,
        network: args.network.as_deref(),
        addresses: &args.address,
        no_source_check: args.source_check.map(SourceCheck::from) == Some(SourceCheck::Off),
        platform: args.platform.map(|platform| match platform {
            PlatformKind::Virtio => Platform::Virtio,
            PlatformKind::Xen => Platform::Xen,
        }),
        is_windows: args.guest.is_some(),
        is_renamed: args.name.is_some(),
    }
}

/// Runs the checks of an image import on a disk. Returns its format and the size of its volume.
fn check_disk(device: &str, path: &std::path::Path) -> Result<(Format, u64), Error> {
    let field = format!("disk {device}");
    let refused = |rejection: Rejection| Error::Usage(rejection.at(&field).to_string());
    let file = ImageFile::open_for(&field, path)?;
    let mut head = file.chunk(0)?;
    head.truncate(ImageFormat::HEAD_BYTES);
    // A disk without partitions may begin with anything, so raw is assumed.
    let format = if import::is_qcow2(&head) { Format::Qcow2 } else { Format::Raw };
    format.checked().check(&head).map_err(refused)?;
    format.checked().check_length(&head, file.bytes).map_err(refused)?;
    let bytes = Qcow2Header::parse(&head).map_or(file.bytes, |header| header.size_bytes);
    Ok((format, bytes.next_multiple_of(MIB)))
}

/// Refuses a token whose role may not upload disks.
async fn check_may_import(context: &Context) -> Result<(), Error> {
    let caller = match call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {}) {
        Err(Error::Refused(status)) if status.code() == Code::Unimplemented => return Ok(()),
        caller => caller?,
    };
    if caller.token.is_none() || caller.methods.iter().any(|method| method == "ImportImage") {
        return Ok(());
    }
    Err(Error::from(Status::permission_denied(
        "this token may not call ImportImage, which uploads the disks: use an administrator's token",
    )))
}

/// Refuses an image name that is taken, usually by an earlier attempt.
async fn check_image_name(context: &Context, device: &str, image: &str) -> Result<(), Error> {
    let request = GetImageRequest { name: image.to_owned() };
    let id = short(image);
    match call!(context, ImageServiceClient::get_image, request) {
        Err(Error::Refused(status)) if status.code() == Code::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(Error::from(Status::already_exists(format!(
            "{image} already exists: reuse it with --disk {device}={image}, or run vpsctl \
             image delete {id}"
        )))),
    }
}

fn read(path: &std::path::Path) -> std::io::Result<Vec<u8>> {
    use std::io::Read;
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(std::io::Error::other(
            "is larger than 1 MiB; expected a Xen guest configuration file",
        ));
    }
    Ok(bytes)
}
