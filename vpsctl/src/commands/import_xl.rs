//! `vpsctl domain import-xl`.

use drover_proto::v1::{
    CreateDomainRequest, Disk, Domain, domain_service_client::DomainServiceClient,
};
use drover_types::MIB;

use super::{Context, call, domain, files::ImageFile, import, request_id};
use crate::{
    args::{Format, ImageName, ImportArgs, ImportXlArgs},
    error::Error,
    out::{human::short, json, print},
    parse,
    xl::{self, Content},
};

/// Longest configuration that is read.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) async fn run(context: &Context, args: ImportXlArgs) -> Result<(), Error> {
    let shown = args.file.display();
    let bytes = read(&args.file).map_err(|error| Error::Local(format!("{shown}: {error}")))?;
    let guest = xl::read(&bytes, &args.disk).map_err(|wrong| {
        let lines: String = wrong.iter().map(|reason| format!("\n  {reason}")).collect();
        Error::Usage(format!("{shown} cannot become a domain:{lines}"))
    })?;
    let named = guest.name.as_deref().map(parse::domain).transpose();
    let name = args.name.clone().or(named.map_err(Error::Usage)?).ok_or_else(|| {
        Error::Usage(format!("--name: is missing: {shown} has none that a domain could have"))
    })?;
    let mut spec = guest.spec;
    if let Some(network) = &args.network {
        for interface in &mut spec.interfaces {
            interface.network.clone_from(network);
            interface.bridge.clear();
        }
    }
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
        return print(&json::object(&spec)?);
    }
    // Disks take hours to send: what can be refused without them is refused first.
    let (mut trial, mut imports) = (spec.clone(), Vec::new());
    for (disk, (_, content)) in trial.disks.iter_mut().zip(guest.disks) {
        let Content::File(file) = content else { continue };
        // A disk of a guest may begin with anything, as one without partitions does.
        let opened = ImageFile::open(&file)?;
        let is_qcow2 = import::is_qcow2(&opened.chunk(0)?);
        imports.push(ImportArgs {
            name: ImageName { image: disk.image.clone() },
            file: Some(file),
            url: None,
            format: Some(if is_qcow2 { Format::Qcow2 } else { Format::Raw }),
            sha256: None,
            sha512: None,
            node: args.node.clone(),
            pool: args.pool.clone(),
        });
        let size_bytes = opened.bytes.next_multiple_of(MIB);
        *disk = Disk { image: String::new(), size_bytes, ..disk.clone() };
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
            "note: {device} has arrived: use it with --disk {device}={image}, or: vpsctl image delete {image}"
        );
    }
    result
}

fn read(path: &std::path::Path) -> std::io::Result<Vec<u8>> {
    use std::io::Read;
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(std::io::Error::other(
            "is longer than 1 MiB; accepted: the configuration of a Xen guest",
        ));
    }
    Ok(bytes)
}
