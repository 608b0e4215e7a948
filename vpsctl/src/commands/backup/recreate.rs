//! `vpsctl backup restore` of a domain that does not exist: it is created from the specification in
//! the backup.
//!
//! 1. The controller creates the domain, stopped. It decides what the domain inherits, and replaces
//!    or omits what is no longer available.
//! 2. Its disks get the backup's content, as those of an existing domain do.
//! 3. It is started.
//!
//! An error or interruption before step 3 deletes the domain. If the process is killed, the domain
//! remains stopped, and repeating the command restores its disks.

use std::{cell::Cell, time::Duration};

use drover_proto::v1::{
    Boot, DeleteDomainRequest, Disk, Domain, DomainSpec, NetworkInterface, Operation,
    RecreateDomainRequest, RestoreAsDomain, StartDomainRequest,
    backup_service_client::BackupServiceClient, domain_service_client::DomainServiceClient,
};
use tokio::time::{Instant, sleep};
use tonic::Code;
use tonic_types::StatusExt;

use super::{
    Context,
    disks::DiskRestore,
    identity,
    restore::check_blocks_exist,
    settings::{KEEP_HOST_KEYS, SystemChanges},
    until_stopped,
};
use crate::{
    args::NewDomainArgs,
    backup::{Directory, Manifest, ManifestDisk, specification},
    commands::{
        call,
        domain::{get, seed},
        request_id,
    },
    error::Error,
    out::human::{enum_name, short, short_or_dash},
    wait,
};

/// The time allowed for deleting an incomplete domain, which is busy while a disk is written.
const CLEAN_UP_TIME_MAX: Duration = Duration::from_secs(120);
const CLEAN_UP_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn run(
    context: &Context,
    directory: &Directory,
    manifest: &Manifest,
    name: &str,
    args: NewDomainArgs,
) -> Result<(), Error> {
    let (id, stopped) = (short(name), args.stopped);
    let places: Vec<usize> = (0..manifest.disks.len()).collect();
    check_blocks_exist(directory, manifest, &places)?;
    let request = new_request(manifest, name, args)?;
    let wanted = wanted_spec(&request);
    let new = NewDomain { context, name, request, progress: Cell::new(Progress::NotCreated) };

    let what = format!("creating {id} from {}", manifest.name);
    let created = until_stopped(&context.cluster, &what, Box::pin(new.create())).await;
    let domain = match created {
        Ok(domain) => domain,
        Err(error) => return Err(new.roll_back(error).await),
    };
    let restore = DiskRestore::new(context, &domain, SystemChanges::default());
    let done =
        until_stopped(&context.cluster, &what, restore.run(directory, manifest, &places)).await;
    if let Err(error) = done {
        let error = new.roll_back(error).await;
        if new.progress.get() == Progress::NotCreated {
            restore.abandon();
        }
        if let Err(left) = restore.delete_images().await {
            eprintln!("error: {left}");
        }
        return Err(error);
    }
    let deleted = restore.delete_images().await;
    report_changed_addresses(&wanted.interfaces, &domain);
    warn_of_lost_settings(&wanted, &domain);
    manifest.billing.warn_of_missing(&domain);
    let is_unchecked = has_lost_anti_spoofing(&wanted.interfaces, &domain);
    if is_unchecked {
        eprintln!(
            "warning: {id} is left stopped: anti-spoofing cannot check an interface without an \
             address, so its guest could take the old one"
        );
        eprintln!("hint: restore it with --network, or with --net address=ADDRESS");
    }
    let is_suspended = domain.contract.iter().any(|contract| contract.suspension.is_some());
    if is_suspended {
        eprintln!("warning: {id} is left stopped: it is suspended for abuse, like the original");
        eprintln!("hint: vpsctl vps unsuspend {id} --cause abuse");
    }
    if !stopped
        && !is_unchecked
        && !is_suspended
        && let Err(error) = start(context, name).await
    {
        eprintln!("{id} is created from {}, but has not started yet", manifest.name);
        return Err(error);
    }
    let domain = get(context, name).await?;
    let state = enum_name(domain.state().as_str_name(), "DOMAIN_STATE_");
    let json = || {
        let view = serde_json::json!({
            "name": domain.name, "backup": manifest.name, "disks": places, "created": true,
            "state": state, "node": domain.node, "addresses": domain.addresses,
        });
        Ok(format!("{view:#}\n"))
    };
    let page = || {
        let (node, addresses) = (short_or_dash(&domain.node), domain.addresses.join(" "));
        let at = if addresses.is_empty() { String::new() } else { format!(", {addresses}") };
        format!("{id} is created from {}: {state} on {node}{at}\n", manifest.name)
    };
    context.answer(json, page)?;
    deleted
}

async fn start(context: &Context, name: &str) -> Result<(), Error> {
    let request = StartDomainRequest {
        name: name.to_owned(),
        request_id: request_id(),
        discard_saved: false,
        boot_from_cd: false,
    };
    let operation = call!(context, DomainServiceClient::start_domain, request)?;
    wait::succeeded(wait::finished(&context.cluster, operation).await?).map(drop)
}

/// A domain that is being created from a backup.
struct NewDomain<'a> {
    context: &'a Context,
    name: &'a str,
    request: RecreateDomainRequest,
    progress: Cell<Progress>,
}

#[derive(Clone, Copy, PartialEq)]
enum Progress {
    /// There is nothing to delete.
    NotCreated,
    /// The request may have arrived, but its response has not.
    Requested,
    Created,
}

impl NewDomain<'_> {
    async fn create(&self) -> Result<Domain, Error> {
        let operation = match Box::pin(self.send(self.context)).await {
            Err(error) if self.request.interfaces.is_empty() => return Err(advise(error)),
            response => response?,
        };
        wait::succeeded(wait::finished(&self.context.cluster, operation).await?)?;
        get(self.context, self.name).await
    }

    async fn send(&self, context: &Context) -> Result<Operation, Error> {
        self.progress.set(Progress::Requested);
        let response = call!(context, BackupServiceClient::recreate_domain, self.request.clone());
        match response {
            Ok(_) => self.progress.set(Progress::Created),
            Err(Error::Refused(_)) => self.progress.set(Progress::NotCreated),
            Err(_) => {}
        }
        response
    }

    /// Deletes the incomplete domain and returns the original error.
    async fn roll_back(&self, error: Error) -> Error {
        let Err(left) = Box::pin(self.delete()).await else { return error };
        let id = short(self.name);
        eprintln!("error: {id} is incomplete and could not be deleted: {left}");
        eprintln!("hint: vpsctl domain delete {id} --yes");
        error
    }

    async fn delete(&self) -> Result<(), Error> {
        let context =
            Context { cluster: self.context.cluster.for_clean_up(CLEAN_UP_TIME_MAX), json: false };
        // Repeat the idempotent request to learn whether the domain is ours. It returns the original
        // operation, creates the domain now, or fails because the name is taken.
        if self.progress.get() == Progress::Requested {
            identity::found(Box::pin(self.send(&context)).await)?;
        }
        if self.progress.get() == Progress::NotCreated {
            return Ok(());
        }
        let until = Instant::now() + CLEAN_UP_TIME_MAX;
        loop {
            let request = DeleteDomainRequest {
                name: self.name.to_owned(),
                etag: String::new(),
                request_id: request_id(),
                force: true,
            };
            match call!(&context, DomainServiceClient::delete_domain, request) {
                Ok(operation) => {
                    wait::succeeded(wait::finished(&context.cluster, operation).await?)?;
                    break;
                }
                Err(Error::Refused(status)) if status.code() == Code::NotFound => break,
                // A disk is being filled, which cannot be cancelled.
                Err(Error::Refused(status))
                    if status.code() == Code::Aborted && Instant::now() < until =>
                {
                    sleep(CLEAN_UP_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        self.progress.set(Progress::NotCreated);
        Ok(())
    }
}

/// Describes the backup to the controller, with the changes that flags request.
fn new_request(
    manifest: &Manifest,
    name: &str,
    args: NewDomainArgs,
) -> Result<RecreateDomainRequest, Error> {
    let mut spec = match (&manifest.specification, args.memory) {
        (Some(kept), _) => specification::from_json(kept)?,
        (None, Some(_)) => {
            DomainSpec { vcpus: 1, boot: Some(Boot::default()), ..DomainSpec::default() }
        }
        (None, None) => {
            return Err(Error::Usage(format!(
                "--memory is required: {} was created by an older vpsctl and has no \
                 specification of {}; also pass --vcpus, --network or --net, --cloud-init and \
                 --ssh-key to match the original domain",
                manifest.name,
                short(&manifest.domain)
            )));
        }
    };
    if let Some(memory) = args.memory {
        spec.memory_bytes = memory.get();
    }
    if let Some(vcpus) = args.vcpus {
        spec.vcpus = vcpus.get();
    }
    spec.disks = manifest.disks.iter().map(|disk| stored_disk(disk, &spec.disks)).collect();
    // The user data has already run on these disks, and running it again could overwrite their data.
    let given_seed = seed(args.seed)?;
    if !args.run_user_data && (spec.cloud_init.is_some() || given_seed.is_some()) {
        let user_data = &mut spec.cloud_init.get_or_insert_default().user_data;
        if !["", KEEP_HOST_KEYS].contains(&user_data.as_str())
            && given_seed.iter().all(|given| given.user_data.is_empty())
        {
            eprintln!(
                "note: cloud-init will not run the backup's user data again; pass --run-user-data \
                 to run it"
            );
        }
        *user_data = if name == manifest.domain { KEEP_HOST_KEYS } else { "" }.to_owned();
    }
    Ok(RecreateDomainRequest {
        domain: Some(Domain {
            name: manifest.domain.clone(),
            uid: manifest.domain_uid.clone(),
            spec: Some(spec),
            external_id: manifest.billing.external_id.clone(),
            contract: Some(manifest.billing.contract()),
            ..Domain::default()
        }),
        backup_time: manifest.snapshot_time.parse().ok(),
        new_domain: Some(RestoreAsDomain {
            name: name.to_owned(),
            node: args.node.unwrap_or_default(),
            pool: args.pool.unwrap_or_default(),
            location: args.location.unwrap_or_default(),
            tenant: args.tenant.unwrap_or_default(),
            ..RestoreAsDomain::default()
        }),
        interfaces: args.interfaces.0,
        cloud_init: given_seed,
        request_id: request_id(),
    })
}

/// A disk with the pool and size that it had in its snapshot.
fn stored_disk(kept: &ManifestDisk, specified: &[Disk]) -> Disk {
    let disk = specified.iter().find(|disk| disk.volume == kept.volume).cloned();
    Disk { pool: kept.pool.clone(), size_bytes: kept.size_bytes, ..disk.unwrap_or_default() }
}

/// The specification with which the new domain is compared for warnings.
fn wanted_spec(request: &RecreateDomainRequest) -> DomainSpec {
    let mut spec = request.domain.clone().and_then(|domain| domain.spec).unwrap_or_default();
    if !request.interfaces.is_empty() {
        spec.interfaces.clone_from(&request.interfaces);
    }
    spec
}

/// Adds advice to the error if the backup's network no longer exists.
fn advise(error: Error) -> Error {
    let Error::Refused(status) = &error else { return error };
    let missing = status.get_details_resource_info().map(|info| info.resource_name);
    match missing.filter(|name| status.code() == Code::NotFound && name.starts_with("networks/")) {
        Some(network) => Error::Missing(format!(
            "the backup uses {network}, which does not exist: create it, or choose another \
             with --network or --net"
        )),
        None => error,
    }
}

/// Warns about each setting that the controller has omitted.
fn warn_of_lost_settings(wanted: &DomainSpec, domain: &Domain) {
    let (id, got) = (short(&domain.name), domain.spec.clone().unwrap_or_default());
    if let (Some(policy), None) = (&wanted.backup, &got.backup)
        && !policy.target.is_empty()
    {
        let target = short(&policy.target);
        eprintln!("warning: {id} has lost its backup policy: this cluster has no target {target}");
        eprintln!("hint: vpsctl domain set {id} --backup target=TARGET,every=1d");
    }
    if got.location.is_empty() && !wanted.location.is_empty() {
        eprintln!("warning: the domain gets no location: this cluster has no {}", wanted.location);
    }
    let order = |spec: &DomainSpec| spec.boot.as_ref().map_or(0, |boot| boot.order);
    if order(&got) != order(wanted) {
        eprintln!(
            "warning: the domain boots from its disks first: this cluster's machine version has no \
             CD drives"
        );
    }
}

fn has_lost_anti_spoofing(wanted: &[NetworkInterface], domain: &Domain) -> bool {
    let mut pairs = wanted.iter().zip(domain.spec.iter().flat_map(|spec| &spec.interfaces));
    pairs.any(|(wanted, got)| !wanted.addresses.is_empty() && got.addresses.is_empty())
}

/// Reports each MAC and IP address that had to be replaced.
fn report_changed_addresses(wanted: &[NetworkInterface], domain: &Domain) {
    let got = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    for (place, (wanted, got)) in wanted.iter().zip(got).enumerate() {
        let lost = wanted.addresses.iter().filter(|address| !got.addresses.contains(address));
        let (lost, now) = (lost.cloned().collect::<Vec<_>>().join(" "), got.addresses.join(" "));
        if !wanted.mac.is_empty() && wanted.mac != got.mac {
            eprintln!(
                "interface {place}: {} is in use; the new MAC address is {}",
                wanted.mac, got.mac
            );
        }
        if !lost.is_empty() {
            let now =
                if now.is_empty() { "it has no address now" } else { &format!("it now has {now}") };
            eprintln!("interface {place}: {lost} is not available; {now}");
        }
    }
}
