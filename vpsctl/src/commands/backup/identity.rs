//! Whether the names in a backup still denote the same tenant and volumes. An object that was
//! created after the backup's snapshot only shares the name.

use drover_proto::v1::{
    Domain, DomainSpec, GetTenantRequest, GetVolumeRequest, ListNodesRequest,
    node_service_client::NodeServiceClient, tenant_service_client::TenantServiceClient,
    volume_service_client::VolumeServiceClient,
};
use drover_types::TenantId;
use prost_types::Timestamp;

use super::Context;
use crate::{
    args::Yes,
    backup::{Manifest, specification},
    commands::{all_pages, call, prompt::confirm},
    error::Error,
    out::human::short,
};

/// The id of a domain's tenant; empty if it has none.
pub(in crate::commands) fn tenant_of(spec: &DomainSpec) -> &str {
    spec.labels.get("tenant").map_or("", String::as_str)
}

/// Whether this time is after the backup's snapshot.
pub(super) fn is_later(time: Option<Timestamp>, manifest: &Manifest) -> bool {
    follows(time, manifest.snapshot_time.parse().ok())
}

fn follows(time: Option<Timestamp>, taken: Option<Timestamp>) -> bool {
    let key = |time: Timestamp| (time.seconds, time.nanos);
    time.zip(taken).is_some_and(|(time, taken)| key(time) > key(taken))
}

/// The response, or `None` if the object does not exist or cannot be read.
pub(in crate::commands) fn found<T>(response: Result<T, Error>) -> Result<Option<T>, Error> {
    match response {
        Err(Error::Refused(_)) => Ok(None),
        response => response.map(Some),
    }
}

/// Whether the tenant with this id was created after the backup. In a cluster that is itself younger
/// than the backup, it was entered again after a disaster.
async fn is_later_tenant(context: &Context, manifest: &Manifest, id: &str) -> Result<bool, Error> {
    if id.is_empty() {
        return Ok(false);
    }
    let request = GetTenantRequest { name: TenantId::name_of(id) };
    let tenant = found(call!(context, TenantServiceClient::get_tenant, request))?;
    if !tenant.is_some_and(|tenant| is_later(tenant.create_time, manifest)) {
        return Ok(false);
    }
    let request = ListNodesRequest::default();
    let nodes = all_pages!(context, NodeServiceClient::list_nodes, request, nodes);
    Ok(nodes.iter().any(|node| !is_later(node.register_time, manifest)))
}

/// Refuses a domain that has the name in the backup, but belongs to another tenant.
pub(super) async fn check_owner(
    context: &Context,
    manifest: &Manifest,
    stored: &DomainSpec,
    domain: &Domain,
) -> Result<(), Error> {
    let (then, now) = (tenant_of(stored), domain.spec.as_ref().map_or("", tenant_of));
    if then.is_empty() || now.is_empty() {
        return Ok(());
    }
    let is_same_domain = domain.uid == manifest.domain_uid;
    if then == now && (is_same_domain || !is_later_tenant(context, manifest, then).await?) {
        return Ok(());
    }
    let id = short(&domain.name);
    Err(Error::Conflict(format!(
        "{id} belongs to another customer than when {} was made: restore it as a new domain \
         (--name), or add the argument {id} to overwrite it anyway",
        manifest.name
    )))
}

/// The effect of a restore on the volumes in a snapshot or backup, by their bare ids.
#[derive(Debug, Default)]
pub(in crate::commands) struct RestoreScope {
    replaced: Vec<String>,
    /// The tenant's volumes that the request does not name.
    kept: Vec<String>,
    /// The volumes that the domain no longer has, with their indexes.
    pub(in crate::commands) detached: Vec<(usize, String)>,
}

impl RestoreScope {
    pub(in crate::commands) async fn find(
        context: &Context,
        domain: &Domain,
        volumes: impl Iterator<Item = &String>,
        taken: Option<Timestamp>,
        named: &[String],
    ) -> Result<Self, Error> {
        let mut scope = Self::default();
        for (index, name) in volumes.enumerate() {
            let id = short(name).to_owned();
            if domain.spec.iter().flat_map(|spec| &spec.disks).all(|disk| disk.volume != *name) {
                scope.detached.push((index, id));
                continue;
            }
            let request = GetVolumeRequest { name: name.clone() };
            match found(call!(context, VolumeServiceClient::get_volume, request))? {
                Some(it) if follows(it.create_time, taken) => scope.detached.push((index, id)),
                Some(it) if !it.tenant.is_empty() && !named.contains(name) => scope.kept.push(id),
                _ => scope.replaced.push(id),
            }
        }
        Ok(scope)
    }

    /// Lists the volumes that keep their data, and asks for confirmation to replace the others.
    pub(in crate::commands) fn confirm(
        &self,
        yes: Yes,
        disks: &str,
        since: &str,
    ) -> Result<(), Error> {
        for id in &self.kept {
            eprintln!("note: volume {id} keeps its data; --volume {id} restores it too");
        }
        let ids = match self.replaced.is_empty() {
            true => String::new(),
            false => format!(": {}", self.replaced.join(", ")),
        };
        confirm(yes, &format!("all changes to {disks} since {since} will be lost{ids}"))
    }
}

/// Leaves out the disks of a local backup whose place in the domain has a volume of its tenant.
pub(super) async fn without_tenant_volumes(
    context: &Context,
    domain: &Domain,
    places: Vec<usize>,
) -> Result<Vec<usize>, Error> {
    let (id, mut own) = (short(&domain.name), Vec::new());
    for place in places {
        let disk = specification::backed_up_disks(domain).nth(place).map(|(_, disk)| disk);
        if let Some(disk) = disk {
            let request = GetVolumeRequest { name: disk.volume.clone() };
            let volume = found(call!(context, VolumeServiceClient::get_volume, request))?;
            if volume.is_some_and(|volume| !volume.tenant.is_empty()) {
                let volume = short(&disk.volume);
                eprintln!("note: volume {volume} keeps its data; --disk {place} restores it");
                continue;
            }
        }
        own.push(place);
    }
    match own.is_empty() {
        true => Err(Error::Conflict(format!(
            "the disks of {id} are volumes of its tenant: name the one to restore with --disk"
        ))),
        false => Ok(own),
    }
}

/// Leaves out the disks of the backup whose place in its domain another volume has taken.
pub(super) async fn same_disks(
    context: &Context,
    manifest: &Manifest,
    domain: &Domain,
    places: Vec<usize>,
) -> Result<Vec<usize>, Error> {
    let (id, mut same) = (short(&domain.name), Vec::new());
    for place in places {
        let Some((_, disk)) = specification::backed_up_disks(domain).nth(place) else {
            same.push(place);
            continue;
        };
        let request = GetVolumeRequest { name: disk.volume.clone() };
        let volume = found(call!(context, VolumeServiceClient::get_volume, request))?;
        let is_new = volume.is_some_and(|volume| is_later(volume.create_time, manifest));
        if disk.volume == manifest.disks[place].volume && !is_new {
            same.push(place);
        } else {
            eprintln!(
                "warning: disk {place} of {id} is skipped, because it is not the volume that was \
                 backed up; --disk {place} overwrites it anyway"
            );
        }
    }
    match same.is_empty() {
        true => {
            Err(Error::Conflict(format!("no disk in {} is still a disk of {id}", manifest.name)))
        }
        false => Ok(same),
    }
}
