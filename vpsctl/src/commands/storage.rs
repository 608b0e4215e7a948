//! `vpsctl pool` and `vpsctl volume`.

use std::time::SystemTime;

use drover_proto::v1::{
    AttachVolumeRequest, CreateVolumeRequest, DeleteVolumeRequest, DetachVolumeRequest, Domain,
    GetVolumeRequest, ListDomainsRequest, ListPoolsRequest, ListVolumesRequest,
    ResizeVolumeRequest, Volume, domain_service_client::DomainServiceClient,
    pool_service_client::PoolServiceClient, volume_service_client::VolumeServiceClient,
};

use super::{
    Context,
    account::{self, Account, volume_in},
    all_pages, call,
    domain::follow,
    operation::ended,
    prompt::confirm_or_warn,
    request_id,
};
use crate::{
    args::{CreateVolumeArgs, PoolCommand, ResourceKind, VolumeCommand},
    error::Error,
    out::{
        human::{plural, short},
        json, pages, print,
    },
    wait,
};

pub(super) async fn pool(context: &Context, command: PoolCommand) -> Result<(), Error> {
    let PoolCommand::List { node } = command;
    let request = ListPoolsRequest { node: node.unwrap_or_default() };
    let answer = call!(context, PoolServiceClient::list_pools, request)?;
    context.answer(|| json::array(&answer.pools), || pages::pools(&answer.pools))
}

pub(super) async fn volume(context: &Context, command: VolumeCommand) -> Result<(), Error> {
    match command {
        VolumeCommand::List { domain, unattached, node, pool } => {
            if node.is_none()
                && pool.is_none()
                && let Some(account) = Account::of_caller(context).await?
            {
                return list_own(context, account, domain.or_else(|| unattached.then(String::new)))
                    .await;
            }
            let request =
                ListVolumesRequest { domain: domain.unwrap_or_default(), ..Default::default() };
            let mut volumes =
                all_pages!(context, VolumeServiceClient::list_volumes, request, volumes);
            volumes.retain(|volume| {
                (!unattached || volume.domain.is_empty())
                    && node.as_ref().is_none_or(|node| volume.node == *node)
                    && pool.as_ref().is_none_or(|pool| volume.pool == *pool)
            });
            let page = || pages::volumes(&volumes, SystemTime::now());
            context.answer(|| json::array(&volumes), page)
        }
        VolumeCommand::Show(name) => {
            let (volume, metadata) = match Account::of_caller(context).await? {
                Some(account) => {
                    let own = account.find(ResourceKind::Volume, short(&name.volume)).await?;
                    (volume_in(&own), own.metadata.unwrap_or_default())
                }
                None => (get_volume(context, &name.volume).await?, Default::default()),
            };
            let page = || pages::volume(&volume, SystemTime::now()) + &pages::metadata(&metadata);
            context.answer(|| json::object(&volume), page)
        }
        VolumeCommand::Create(args) => create(context, args).await,
        VolumeCommand::Resize { name, size, detach } => {
            let request = ResizeVolumeRequest {
                name: name.volume,
                request_id: request_id(),
                size_bytes: size,
            };
            let operation = call!(context, VolumeServiceClient::resize_volume, request)?;
            follow(context, operation, &detach).await
        }
        VolumeCommand::Delete { name, yes } => {
            let id = short(&name.volume);
            confirm_or_warn(yes, &format!("volume {id} and its data will be lost"))?;
            let request = DeleteVolumeRequest {
                name: name.volume.clone(),
                etag: String::new(),
                request_id: request_id(),
            };
            call!(context, VolumeServiceClient::delete_volume, request)?;
            context.gone(&name.volume, &format!("{id} is deleted"))
        }
        VolumeCommand::Attach { name, domain, read_only, cdrom, bus, limits } => {
            let request = AttachVolumeRequest {
                name: name.volume,
                domain: domain.domain,
                read_only,
                etag: String::new(),
                limits,
                cdrom,
                request_id: request_id(),
                cd_drive: 0,
                bus: bus.map(drover_proto::v1::DiskBus::from).unwrap_or_default().into(),
            };
            let volume = call!(context, VolumeServiceClient::attach_volume, request)?;
            plugged(context, &volume).await?;
            // A volume that had to be copied to the domain's node was still detached in the response.
            let volume = match volume.domain.is_empty() && !volume.tenant.is_empty() {
                true => {
                    let account = Account::new(context, Some(&volume.tenant));
                    volume_in(&account.find(ResourceKind::Volume, &volume.name).await?)
                }
                false => volume,
            };
            let what = format!("is attached to {} as its last disk", short(&volume.domain));
            changed(context, &volume, &what)
        }
        VolumeCommand::Detach(name) => {
            let request = DetachVolumeRequest {
                name: name.volume,
                etag: String::new(),
                request_id: request_id(),
            };
            let volume = call!(context, VolumeServiceClient::detach_volume, request)?;
            plugged(context, &volume).await?;
            let what = match short(&volume.node) {
                "" => "is detached".to_owned(),
                node => format!("is detached and remains on {node}"),
            };
            changed(context, &volume, &what)
        }
    }
}

/// Lists the caller's volumes. An empty `domain` selects the detached ones.
async fn list_own(
    context: &Context,
    account: Account<'_>,
    domain: Option<String>,
) -> Result<(), Error> {
    let mut own = account.list(ResourceKind::Volume).await?;
    own.retain(|it| domain.as_ref().is_none_or(|domain| volume_in(it).domain == *domain));
    let domains = account.domains_of(&own).await?;
    let json = || json::array(&own.iter().map(volume_in).collect::<Vec<_>>());
    context.answer(json, || pages::tenant_volumes(&own, &domains))
}

async fn get_volume(context: &Context, name: &str) -> Result<Volume, Error> {
    let request = GetVolumeRequest { name: name.to_owned() };
    call!(context, VolumeServiceClient::get_volume, request)
}

/// Waits for the volume's hot-plug or hot-unplug operation, if any.
pub(super) async fn plugged(context: &Context, volume: &Volume) -> Result<(), Error> {
    wait::optional(&context.cluster, &volume.operation).await
}

fn changed(context: &Context, volume: &Volume, what: &str) -> Result<(), Error> {
    context.answer(|| json::object(volume), || format!("{} {what}\n", short(&volume.name)))
}

async fn create(context: &Context, args: CreateVolumeArgs) -> Result<(), Error> {
    let volume = Volume {
        name: args.name.volume.clone(),
        pool: args.pool.unwrap_or_default(),
        size_bytes: args.size.unwrap_or_default(),
        image: args.image.unwrap_or_default(),
        tenant: args.tenant.unwrap_or_default(),
        ..Volume::default()
    };
    let mut request = CreateVolumeRequest {
        prefer_scsi: false,
        attach: args.attach,
        volume: Some(volume),
        node: args.node.unwrap_or_default(),
        request_id: request_id(),
        domain: args.for_domain.clone().unwrap_or_default(),
        location: args.location.unwrap_or_default(),
        metadata: None,
    };
    super::plan::require_cloud(context, args.attach.then_some("--attach")).await?;
    let has_tenant = account::order::complete_volume(context, &mut request).await?;
    let operation = call!(context, VolumeServiceClient::create_volume, request)
        .map_err(account::explain_tenant)?;
    let done = wait::accepted(&context.cluster, operation, &args.detach, context.json).await?;
    let Some(operation) = done else { return Ok(()) };
    ended(context, operation)?;
    if context.json || has_tenant || args.attach {
        return Ok(());
    }
    // The volume exists. These lookups only provide a hint, so their errors are ignored.
    let Ok(volume) = get_volume(context, &args.name.volume).await else { return Ok(()) };
    let Ok(neighbours) = domains_on(context, &volume.node).await else { return Ok(()) };
    attach_hint(&volume, &neighbours, args.for_domain.as_deref()).and_then(|text| print(&text))
}

async fn domains_on(context: &Context, node: &str) -> Result<Vec<Domain>, Error> {
    let request = ListDomainsRequest { node: node.to_owned(), ..Default::default() };
    Ok(all_pages!(context, DomainServiceClient::list_domains, request, domains))
}

/// A hint on attaching the volume, which requires a domain on the same node.
fn attach_hint(
    volume: &Volume,
    neighbours: &[Domain],
    wanted: Option<&str>,
) -> Result<String, Error> {
    let (id, node) = (short(&volume.name), short(&volume.node));
    let ids: Vec<_> = neighbours.iter().map(|domain| short(&domain.name)).collect();
    match (wanted.map(short), ids.as_slice()) {
        // Either the controller predates `--for` and ignored it, or the domain has migrated.
        (Some(wanted), ids) if !ids.contains(&wanted) => Err(Error::Conflict(format!(
            "{id} was created on {node}, but {wanted} is on another node: run vpsctl domain \
             migrate {wanted} --to {node}"
        ))),
        (Some(wanted), _) => Ok(format!(
            "The volume is on {node}. To attach it: vpsctl volume attach {id} {wanted}\n"
        )),
        (None, []) => Ok(format!(
            "The volume is on {node}, which has no domains. Use --for DOMAIN to create a \
             volume on a domain's node.\n"
        )),
        (None, [first, ..]) => Ok(format!(
            "The volume is on {node}, with {}. To attach it: vpsctl volume attach {id} {first}\n",
            some_of(&ids)
        )),
    }
}

/// Formats an abbreviated list, such as `web1, web2 and 40 others`.
fn some_of(ids: &[&str]) -> String {
    const NAMED_MAX: usize = 5;
    match ids {
        [one] => (*one).to_owned(),
        _ if ids.len() > NAMED_MAX => {
            let others = ids.len() - NAMED_MAX;
            format!("{} and {}", ids[..NAMED_MAX].join(", "), plural(others, "other"))
        }
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
        [] => "no domain".to_owned(),
    }
}
