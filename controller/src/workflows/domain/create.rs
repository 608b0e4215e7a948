//! Creates a domain: schedules it on a node, creates its volumes and starts it.
//!
//! A failed creation is rolled back completely.

use std::collections::BTreeSet;

use drover_proto::v1::{
    Contract, Disk, DomainSpec, DomainState, EventSeverity, ExitReason, FailoverMode, Firmware,
    OperationError, OperationKind, OperationState, PowerState, VolumeState,
};
use drover_types::{DomainId, NodeId, Reason, UserData};

use super::changes::DomainUpdate;
use super::progress::{report_progress, why_not_started};
use super::{attachments, cd_drives, devices, hotplug, power, replica, test_guest, uefi};
use crate::model::paravirtual::{self, is_paravirtual};
use crate::model::{
    AgentFeature, DomainRecord, ImageRecord, OperationRecord, VolumeRecord, boots_cd_first,
    is_active, is_out_of_service, serial,
};
use crate::scheduler::{
    Decision, NODES_NAMED_MAX, NodeView, PlaceOptions, PoolNeeds, Resources, Rules, place,
};
use crate::store::Txn;
use crate::workflows::base::checks::{busy, known_node};
use crate::workflows::base::context::{Context, event_data};
use crate::workflows::base::operation::{
    AcceptedOperation, FILL_WAIT_MS, START_WAIT_MS, continued, end, error, new_operation,
    set_deadline, state_after,
};
use crate::workflows::base::ownership;
use crate::workflows::base::placement::{NodeNeeds, admit_location, placement, reserve};
use crate::workflows::base::policies::admit_backup_policy;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::storage::content::source;
use crate::workflows::storage::install;
use crate::workflows::storage::space;

/// The time that a failed creation waits for its node to roll back.
const ROLLBACK_WAIT_MS: i64 = 60_000;

/// A domain to be created.
#[derive(Clone, Debug)]
pub struct NewDomain {
    /// Its id.
    pub id: DomainId,
    /// The validated specification, with defaults applied.
    pub spec: DomainSpec,
    /// Guards for the interfaces' addresses, built by `workflows/network`.
    pub addresses: Txn,
    /// Restricts placement to this node.
    pub only: Option<NodeId>,
    /// Do not start the domain.
    pub leave_stopped: bool,
    /// The domain's id in the billing system, or empty.
    pub external_id: String,
    /// The contract, if the domain was ordered with a plan.
    pub contract: Option<Contract>,
    /// The guest whose disks will be copied into the domain, or empty. Requires `leave_stopped`.
    pub import_source: String,
}

/// Places a domain on a node and makes the rows of the domain and its volumes. A domain that has
/// nothing to boot is left stopped.
///
/// # Errors
/// The name is taken, no node has capacity, or the requested node does not exist.
pub fn create_domain(cx: &Context<'_>, new: &NewDomain) -> Result<AcceptedOperation, Refusal> {
    create_domain_from(cx, new, None, |_| {})
}

/// Like [`create_domain`]. `fill` may give the new volumes another source. For a system from a backup,
/// `restored` is the firmware through which it has booted.
pub(crate) fn create_domain_from(
    cx: &Context<'_>,
    new: &NewDomain,
    restored: Option<Firmware>,
    fill: impl FnOnce(&mut [VolumeRecord]),
) -> Result<AcceptedOperation, Refusal> {
    if let Some(row) = cx.world.domains.get(&new.id) {
        let name = new.id.name();
        // A failed creation keeps the name until it has been rolled back.
        let stored = row.value.operation.clone();
        return Err(match row.value.state() {
            DomainState::Deleting if !stored.is_empty() => busy(cx, name, &stored),
            _ => Refusal::AlreadyExists { name },
        });
    }
    if let Some(only) = &new.only {
        known_node(cx, only)?;
    }
    let in_location = admit_location(cx, Txn::new(), &new.spec.location)?;
    let (mut spec, detected) = (new.spec.clone(), restored.unwrap_or_default());
    uefi::add_to(&mut spec);
    spec.disks.iter_mut().for_each(|disk| disk.read_only |= disk.cdrom);
    if boots_cd_first(&spec) {
        cd_drives::check_bootable(&spec, cx.world.machine_version(), cd_drives::CD_FIRST)?;
    }
    let is_imported = !new.import_source.is_empty();
    hotplug::check_new_disks(cx, &spec, 0)?;
    devices::check_new(cx, &spec)?;
    let mut volumes = new_volumes(cx, &new.id, &spec)?;
    volumes.iter_mut().for_each(|volume| volume.blank &= !is_imported);
    fill(&mut volumes);
    super::set_system::admit_tpm(cx, &mut spec, "domain.spec.tpm", restored.is_some())?;
    let needs = Resources { vcpus: spec.vcpus, memory_bytes: spec.memory_bytes };
    let mut view = cx.cluster_view();
    if let Some(rules) = spec.placement.as_ref() {
        cx.world.add_groups(view.to_mut(), rules);
    }
    let firmware = spec.boot.clone().unwrap_or_default().firmware();
    let mut excluded = cx.world.without_machine(firmware, spec.platform());
    excluded.extend(crate::model::CrowdedBridges::of(cx.world).excluded(&spec));
    if detected != Firmware::Unspecified
        && let Some(why) = paravirtual::obstacle(&spec, detected)
    {
        let nodes = cx.world.nodes.iter().filter(|(_, row)| is_paravirtual(&row.value));
        excluded.extend(nodes.map(|(id, _)| (id.clone(), why.to_owned())));
    }
    let is_restored = volumes.iter().any(|volume| !volume.backup.is_empty());
    let features = [
        is_restored.then_some(AgentFeature::Backups),
        is_imported.then_some(AgentFeature::DomainImports),
    ];
    for feature in features.into_iter().flatten() {
        let nodes = cx.world.nodes.iter();
        excluded.extend(
            nodes.filter_map(|(id, row)| Some((id.clone(), feature.missing_on(&row.value)?))),
        );
    }
    let plan = new.contract.as_ref().and_then(|contract| cx.world.sales.plan_in(contract));
    let policy = spec.replica.as_deref().copied().or_else(|| plan?.replica);
    // A restore must also work with the last node. Such a domain gets its replica later.
    let needs_replica =
        policy.is_some_and(|policy| policy.interval.is_some()) && !is_restored && !is_imported;
    if needs_replica {
        excluded.extend(replica::place::unfit_sources(cx, &view, &spec));
    }
    let mut options = PlaceOptions {
        with_image: nodes_with_image(cx, &volumes),
        images: space::image_needs(cx.world, &volumes),
        only: new.only.clone(),
        ignores_cordon: test_guest::ignores_cordon(cx, Some(&spec), new.only.as_ref()),
        disks: pool_needs(&volumes),
        excluded,
        rules: Rules::of_spec(&new.id, &spec),
        preferred: cx.world.preferred_nodes(&spec),
        ..PlaceOptions::default()
    };
    // A large cluster does not record every rejection, so it checks the other nodes' features only
    // if the best node lacks one.
    let required = NodeNeeds::of(cx.world, &spec, new.contract.as_ref());
    let is_met = |best: &Decision| {
        cx.world
            .nodes
            .get(&best.node)
            .is_some_and(|row| required.unmet_by(cx, &row.value).is_none())
    };
    let best = (view.nodes.len() > NODES_NAMED_MAX).then(|| place(&view, needs, &options));
    let decision = match best.and_then(Result::ok).filter(is_met) {
        Some(decision) => decision,
        None => {
            options.excluded.extend(required.excluded(cx));
            place(&view, needs, &options).map_err(|no_room| Refusal::NoRoom { needs, no_room })?
        }
    };
    let node = known_node(cx, &decision.node)?;
    if let Some(chosen) = view.nodes.get(&decision.node) {
        resolve_pools(&mut volumes, &mut spec.disks, chosen);
    }

    let wait_ms = if volumes.is_empty() { START_WAIT_MS } else { FILL_WAIT_MS };
    let mut operation = new_operation(cx, OperationKind::CreateDomain, new.id.name(), wait_ms);
    let mut placed = format!("placed on {}", decision.node.name());
    if !decision.violated.is_empty() {
        placed =
            format!("{placed}; soft placement rules not met: {}", decision.violated.join(", "));
    }
    operation.status_message.clone_from(&placed);
    let mut domain = DomainRecord {
        id: new.id.as_str().to_owned(),
        uid: cx.ids.uuid(),
        generation_id: cx.ids.uuid(),
        spec: Some(spec),
        external_id: new.external_id.clone(),
        contract: new.contract.clone().map(Box::new),
        import_source: new.import_source.clone(),
        start_generation: 1,
        placement: Some(placement(cx, &decision)),
        create_time: Some(timestamp(cx.now.wall_ms)),
        boot_id: node.value.boot_id.clone(),
        seed_slot: hotplug::SEED_SLOT,
        has_dotted_image_names: true,
        machine_version: cx.world.machine_version().stored(),
        ..DomainRecord::default()
    };
    ownership::assign(&mut domain, &decision.node);
    cx.world.choose_hardware(cx.observed, &node.value, &mut domain);
    cd_drives::fill(cx, &mut domain);
    let for_replica = match needs_replica {
        true => replica::place::reserve_first(cx, &mut domain, &volumes)?,
        false => Txn::new(),
    };
    // Otherwise the guest could start before a reconcile pass has given it its lease.
    if cx.world.failover_policy(&domain).mode() != FailoverMode::Unspecified
        && AgentFeature::AutomaticRestart.is_on(&node.value)
        && volumes.iter().all(|volume| cx.world.can_fence(&domain.node, &volume.pool))
    {
        domain.lease_generation = cx.world.revision + 1;
    }
    let nothing_boots = volumes.first().is_some_and(|first| boots_from_blank(&domain, first));
    if new.leave_stopped || nothing_boots {
        domain.set_state(DomainState::Stopped);
        domain.set_desired_power(PowerState::Stopped);
        match is_restored {
            true => domain.operation.clone_from(&operation.id),
            false => end(&mut operation, OperationState::Succeeded, None, cx.now),
        }
        operation.status_message = format!("{placed}, not started");
        if is_imported {
            domain.state_reason = "being imported".into();
        }
        if nothing_boots {
            domain.state_reason = fill_first_disk(&new.id);
            operation.status_message =
                format!("{}: {}", operation.status_message, domain.state_reason);
        }
    } else {
        domain.set_state(DomainState::Pending);
        domain.set_desired_power(PowerState::Running);
        domain.operation.clone_from(&operation.id);
    }
    let mut event = cx.event(EventSeverity::Info, new.id.name(), Reason::DomainCreated, placed);
    event.data = event_data(&domain);
    let mut txn = warn_of_user_data(cx, &domain, &mut operation, in_location)
        .term_is(cx.term)
        .absent::<DomainRecord>(new.id.as_str())
        .put(&domain)
        .put(&operation)
        .put(&event);
    for volume in &volumes {
        txn = txn.absent::<VolumeRecord>(volume.id.clone()).put(volume);
        if !volume.image.is_empty() && volume.backup.is_empty() {
            txn = txn.present::<ImageRecord>(volume.image.clone());
        }
    }
    txn = install::warn_of_kinds(cx, &new.id, &new.spec.disks, txn);
    txn = admit_backup_policy(cx, txn, new.spec.backup.as_deref())?;
    txn = txn.and(new.addresses.clone()).and(for_replica);
    Ok(AcceptedOperation { txn: reserve(txn, node), operation })
}

/// Makes the operation of an order last until the domain can be used: until its disks are ready, even
/// if it stays stopped, and its volumes are attached. With volumes, the start waits for them.
///
/// CreateDomain does not wait for a stopped domain's disks, because its callers go on to fill them.
pub(crate) fn for_order(
    AcceptedOperation { txn, operation }: AcceptedOperation,
) -> AcceptedOperation {
    let written = txn.records::<OperationRecord>().find(|written| written.id == operation.id);
    let operation = written.unwrap_or(operation);
    if is_active(&operation) && operation.attachments.is_empty() {
        return AcceptedOperation { txn, operation };
    }
    let mut starts_domain = false;
    let txn = txn.amend(|domain: &mut DomainRecord| {
        if domain.name() == operation.target {
            starts_domain = domain.desired_power() == PowerState::Running;
            domain.set_state(DomainState::Stopped);
            domain.set_desired_power(PowerState::Stopped);
        }
    });
    continued(AcceptedOperation { txn, operation }, |it| it.starts_domain = starts_domain)
}

/// Warns of user data or SSH keys that cloud-init will ignore: in events, and in the operation,
/// which tenants can read too. The request is not refused, because the text may be meant for another
/// program.
pub(super) fn warn_of_user_data(
    cx: &Context<'_>,
    domain: &DomainRecord,
    operation: &mut OperationRecord,
    mut txn: Txn,
) -> Txn {
    let Some(seed) = domain.spec.as_ref().and_then(|spec| spec.cloud_init.as_ref()) else {
        return txn;
    };
    let Ok(data) = UserData::read(seed.user_data.as_bytes()) else { return txn };
    for (reason, message) in data.parts().warnings(!seed.ssh_authorized_keys.is_empty()) {
        operation.warnings.push(message.clone());
        let mut event = cx.event(EventSeverity::Warning, domain.name(), reason, message);
        event.data = event_data(domain);
        txn = txn.put(&event);
    }
    txn
}

/// Whether there is nothing to boot: no kernel is configured, and the first disk is blank.
pub(super) fn boots_from_blank(domain: &DomainRecord, first_disk: &VolumeRecord) -> bool {
    let boot = domain.spec.as_ref().and_then(|spec| spec.boot.as_ref());
    first_disk.blank && boot.is_none_or(|boot| boot.kernel.is_empty())
}

/// The hint for a domain whose first disk is blank.
pub(super) fn fill_first_disk(id: &DomainId) -> String {
    format!(
        "its first disk is blank, so there is nothing to boot: restore a backup to it, reinstall \
         {name} from an image, or install a system in rescue mode; then start {name}",
        name = id.name()
    )
}

/// Builds the records of a new domain's volumes. The pool is empty if none was requested.
///
/// # Errors
/// An image does not exist or does not fit its disk, or a volume name is taken.
fn new_volumes(
    cx: &Context<'_>,
    domain: &DomainId,
    spec: &DomainSpec,
) -> Result<Vec<VolumeRecord>, Refusal> {
    let disks = &spec.disks;
    // An installer booted from an ISO may write to the disks.
    let has_medium = disks.iter().any(|disk| disk.cdrom);
    let make = |(index, disk): (usize, &Disk)| {
        let field = |name: &str| format!("domain.spec.disks[{index}].{name}");
        let (image, size_bytes) = source(cx, field, &disk.image, disk.size_bytes)?;
        let id = domain.disk_volume(index);
        if cx.world.volumes.contains_key(id.as_str()) {
            return Err(Refusal::AlreadyExists { name: id.name() });
        }
        let uid = cx.ids.uuid();
        Ok(VolumeRecord {
            id: id.as_str().to_owned(),
            serial: serial(&uid),
            uid,
            state: VolumeState::Creating.into(),
            domain: domain.as_str().to_owned(),
            pool: disk.pool.clone(),
            size_bytes,
            image: image.map(|image| image.id.clone()).unwrap_or_default(),
            image_digest: image.map(|image| image.digest.clone()).unwrap_or_default(),
            origin_digest: image.map(|image| image.digest.clone()).unwrap_or_default(),
            image_size_bytes: image.map_or(0, |image| image.size_bytes),
            create_time: Some(timestamp(cx.now.wall_ms)),
            slot: hotplug::slot_at(spec, index),
            blank: image.is_none() && !has_medium,
            ..VolumeRecord::default()
        })
    };
    disks.iter().enumerate().map(make).collect()
}

fn pool_needs(volumes: &[VolumeRecord]) -> PoolNeeds {
    let mut needs = PoolNeeds::new();
    for volume in volumes {
        *needs.entry(volume.pool.clone()).or_default() += volume.size_bytes;
    }
    needs
}

/// Resolves unspecified pools once the node has been chosen.
fn resolve_pools(volumes: &mut [VolumeRecord], disks: &mut [Disk], node: &NodeView) {
    for (volume, disk) in volumes.iter_mut().zip(disks) {
        volume.pool = node.pool_id(&volume.pool).unwrap_or_default();
        disk.volume = volume.name();
        disk.pool.clone_from(&volume.pool);
        disk.size_bytes = volume.size_bytes;
    }
}

/// Succeeds once the domain has run. After a failure, ends when the rollback is complete.
pub(crate) fn step(update: &mut DomainUpdate<'_>, removed: bool) {
    match update.domain.state() {
        DomainState::Deleting => {
            if removed || update.is_overdue(ROLLBACK_WAIT_MS) {
                let error = update.operation.as_ref().and_then(|op| op.error.clone());
                let state = error.as_ref().map_or(OperationState::Failed, state_after);
                update.end(state, error);
            }
        }
        // STOPPED: it has run and its guest has powered itself off, or it was not started.
        DomainState::Running | DomainState::Stopped if unfilled(update).is_none() => {
            if let Err(error) = complete(update) {
                roll_back(update, error);
            }
        }
        _ => match why_not_filled(update).or_else(|| why_not_started(update)) {
            Some(error) => roll_back(update, error),
            None if update.domain.state() == DomainState::Stopped => {
                update.status(format!("creating its disks on nodes/{}", update.domain.node));
            }
            None => report_progress(update),
        },
    }
}

/// Attaches the volumes of an order, makes the start that has waited for them, or ends the operation.
fn complete(update: &mut DomainUpdate<'_>) -> Result<(), OperationError> {
    let (cx, is_cancelled) = (update.cx, update.is_cancelled());
    let Some(operation) = &mut update.operation else { return Ok(()) };
    let has_more = !operation.attachments.is_empty() || operation.starts_domain;
    // A move removes its copy when it is cancelled.
    if is_cancelled && has_more && operation.staged.is_empty() {
        return Err(error(Reason::Cancelled, "cancelled on request"));
    }
    if !operation.attachments.is_empty() {
        return attachments::advance(update);
    }
    let starts = std::mem::take(&mut operation.starts_domain);
    if starts && !is_out_of_service(&update.domain) {
        set_deadline(&cx, operation, START_WAIT_MS);
        power::starts(&cx, &mut update.domain);
    } else {
        // A domain that was suspended meanwhile starts when billing undoes that.
        update.domain.resumes |= starts;
        update.end(OperationState::Succeeded, None);
    }
    Ok(())
}

fn roll_back(update: &mut DomainUpdate<'_>, error: OperationError) {
    let message = error.message.clone();
    update.event(EventSeverity::Error, Reason::DomainCreateFailed, message.clone());
    if let Some(operation) = &mut update.operation {
        operation.error = Some(error);
        operation.status_message = format!("rolling back: {message}");
    }
    update.set_state(DomainState::Deleting, message);
}

/// A volume that the operation waits for: one that is filled from a backup, or any of a domain that
/// has not been started.
fn unfilled<'a>(update: &DomainUpdate<'a>) -> Option<&'a VolumeRecord> {
    let is_unstarted = update.domain.state() == DomainState::Stopped
        && update.domain.last_exit() == ExitReason::Unspecified;
    let mut volumes = update.cx.world.volumes_of(&update.row.value).map(|row| &row.value);
    volumes.find(|volume| {
        (is_unstarted || !volume.backup.is_empty()) && volume.state() == VolumeState::Creating
    })
}

fn why_not_filled(update: &DomainUpdate<'_>) -> Option<OperationError> {
    let (node, volume) = (&update.domain.node, unfilled(update)?);
    let reported = update.cx.observed.volume(node, &volume.uid)?;
    let reason =
        if volume.backup.is_empty() { Reason::VolumeFailed } else { Reason::RestoreFailed };
    let message = format!("nodes/{node}: {}", reported.state_reason);
    (reported.state() == VolumeState::Failed).then(|| error(reason, message))
}

/// The nodes that have the first image among these volumes, and so need not fetch it.
fn nodes_with_image(cx: &Context<'_>, volumes: &[VolumeRecord]) -> BTreeSet<String> {
    let image = volumes.iter().find_map(|volume| cx.world.images.get(&volume.image));
    image.into_iter().flat_map(|row| row.value.nodes.iter().cloned()).collect()
}
