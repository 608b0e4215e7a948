//! Moves a domain to another plan version, or changes its add-ons.
//!
//! A limit that the two versions have in common is left alone, so an exception that staff made for
//! the domain survives.
//!
//! A plan's CPU, disk and packet limits are copied into the domain, so they apply from its first
//! packet.
//!
//! The response and the event list the differences between the domain's terms before and after.

use drover_proto::v1::{
    AddOns, ChangePlanResponse, Contract, DiskResize, DomainSpec, EventSeverity, FieldChange,
    NetworkInterface, Plan, SizePrice, SuspensionCause,
};
use drover_types::{
    ADDRESSES_MAX, DomainId, FieldError, LocationId, Reason, Rejection, is_ipv6_text,
};

use super::order::{self, nodes_in};
use super::quote::{Terms, month_cost};
use super::supply::Supply;
use super::{address, move_to_grow, periods, plan, suspension, traffic};
use crate::model::{
    AgentFeature, DomainRecord, EventRecord, OperationRecord, is_at_rest, nat, size_price,
};
use crate::store::{Txn, View};
use crate::version::ClusterVersion;
use crate::workflows::base::checks::{check_in_service, known_domain, require_hardware};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::AcceptedOperation;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::domain::resize::{
    Resize, has_next_size, needs_restart, resize_domain, then_start,
};
use crate::workflows::network::Addressing;

/// A validated request.
#[derive(Clone, Copy, Debug)]
pub struct PlanChange<'a> {
    /// The new plan version.
    pub plan: &'a Plan,
    /// The new add-ons; `None` keeps them.
    pub add_ons: Option<AddOns>,
    /// Keeps the size of the disk.
    pub keep_disk: bool,
    /// Starts a stopped domain once it has the new size.
    pub start: bool,
    /// The domain keeps the price that it pays now.
    pub keep_price: bool,
    /// Removes the fields that the caller may not see in the response.
    pub redact: fn(Plan) -> Plan,
}

impl<'a> PlanChange<'a> {
    /// A change by staff, without options.
    #[must_use]
    pub fn to(plan: &'a Plan) -> Self {
        Self {
            plan,
            add_ons: None,
            keep_disk: false,
            start: false,
            keep_price: false,
            redact: std::convert::identity,
        }
    }
}

/// Switches a domain to the given plan version and add-ons.
///
/// # Errors
/// The plan is not sold in the domain's location, the disk would shrink, no addresses are left, or
/// the domain cannot be resized now, on its node or another.
pub fn change_plan(
    cx: &Context<'_>,
    view: &View,
    id: &DomainId,
    change: PlanChange<'_>,
) -> Result<(Txn, ChangePlanResponse), Refusal> {
    let row = known_domain(cx, id)?;
    let (before, plan) = (&row.value, change.plan);
    move_to_grow::check_none(cx, before)?;
    let old = cx.world.sales.plan_of(before).cloned().unwrap_or_default();
    check_location(cx, before, &old, plan)?;
    let had = before.contract.as_ref().and_then(|contract| contract.add_ons).unwrap_or_default();
    let add_ons = change.add_ons.unwrap_or(had);
    let spec = before.spec.clone().unwrap_or_default();
    check_nat(&spec, &old, plan)?;
    let resize = resize(&spec, &old, change, (had, add_ons))?;
    let mut accepted = match resize_domain(cx, id, &resize) {
        Err(Refusal::NoRoomThere { name, node, reason }) => {
            let Some(operation) = move_to_grow::begin(cx, row, &resize)? else {
                let reason = format!(
                    "{reason}, and it cannot move now: no other node fits the new size, or its drain \
                     policy or state forbids a migration"
                );
                return Err(Refusal::NoRoomThere { name, node, reason });
            };
            // Only the disk's limits change now.
            let disks = resize.disks.iter().map(|disk| DiskResize { size_bytes: 0, ..*disk });
            let now =
                resize_domain(cx, id, &Resize { disks: disks.collect(), ..Resize::default() })?;
            let txn = now.txn.without::<OperationRecord>(&now.operation.id).put(&operation);
            AcceptedOperation { txn, operation }
        }
        result => result?,
    };
    let starts = change.start && is_at_rest(before);
    if starts {
        accepted = then_start(accepted);
        // An older leader would not start the domain.
        accepted.txn = require_version(cx, ClusterVersion::Cloud, accepted.txn)?;
    }

    let mut domain =
        accepted.txn.records::<DomainRecord>().next().unwrap_or_else(|| before.clone());
    let mut answer = ChangePlanResponse {
        operation: accepted.operation.name(),
        migrates_first: accepted.operation.pending_size.is_some(),
        ..ChangePlanResponse::default()
    };
    change_limits(cx, &mut domain, &old, plan)?;
    let mut txn = accepted.txn;
    let counts = (had.ipv4_addresses, add_ons.ipv4_addresses);
    txn = txn.and(release_addresses(cx, &mut domain, counts, &mut answer.released_addresses)?);
    let length = Some(plan.ipv6_prefix_length()).filter(|new| *new != old.ipv6_prefix_length());
    let wanted = (counts.1.saturating_sub(counts.0), length.unwrap_or_default());
    txn = txn.and(add_addresses(cx, &mut domain, wanted, &mut answer.added_addresses)?);

    let order_seconds = domain.create_time.unwrap_or_default().seconds;
    let paid = size_price::charged(before, Some(&old));
    let contract = domain.contract.get_or_insert_default();
    let is_kept = change.keep_price && paid.price != plan.price;
    contract.kept_price = is_kept.then(|| paid.price.clone().unwrap_or_default());
    (contract.plan, contract.plan_version) = (plan.name.clone(), plan.version);
    contract.add_ons = order::stored(add_ons);
    contract.scheduled_backups &= plan.backup_price.is_some();
    if plan.traffic_resets_on_order_day() != old.traffic_resets_on_order_day() {
        contract.traffic_reset_day = order::traffic_reset_day(plan, order_seconds);
    }
    let (existing, used) = (contract.clone(), periods::so_far(view, before, cx.now));
    txn = traffic::apply(cx, txn, id, contract, (&old, plan), used);
    report_thresholds(&existing, contract, plan, &mut answer);
    if starts {
        // The new plan may have ended a suspension for traffic.
        check_in_service(&domain)?;
    }

    let ordered = size_price::ordered(&domain, Some(plan));
    let from = Terms::of(cx.world, before, &old, paid.price.clone());
    let mut to = Terms::of(cx.world, &domain, plan, ordered.price.clone());
    (to.plan.vcpus, to.plan.memory_bytes) = (resize.vcpus, resize.memory_bytes);
    to.plan.disk_bytes =
        resize.disks.iter().map(|disk| disk.size_bytes).fold(from.plan.disk_bytes, u64::max);
    let previous =
        previous_price(paid, &ordered, [before, &domain], &resize, answer.migrates_first);
    answer.price_awaits_size = previous.is_some();
    domain.contract.get_or_insert_default().previous_price = previous.map(Box::new);

    answer.changes = from.changes_to(&to, change.redact);
    answer.price = Some(ordered.price.unwrap_or_default());
    answer.backup_price = Some(to.plan.backup_price.clone().unwrap_or_default());
    answer.currency.clone_from(&cx.world.prices().currency);
    report_timing(cx, &domain, &resize, &mut answer);
    let message = format!("changed to {} version {}", plan.name, plan.version);
    let event = cx.event(EventSeverity::Info, id.name(), Reason::PlanChanged, message);
    txn = txn.put(&EventRecord { changes: from.changes_to(&to, std::convert::identity), ..event });
    Ok((txn.amend(|written: &mut DomainRecord| written.clone_from(&domain)), answer))
}

/// The terms that stay until the guest has the new size; `None` if it has it now, or at the same price.
fn previous_price(
    mut paid: SizePrice,
    ordered: &SizePrice,
    [before, domain]: [&DomainRecord; 2],
    resize: &Resize,
    migrates_first: bool,
) -> Option<SizePrice> {
    // Otherwise a customer could use a larger disk at the old price by never restarting.
    if size_price::first_disk_bytes(domain) > size_price::first_disk_bytes(before) {
        if month_cost(ordered.price.as_ref()) > month_cost(paid.price.as_ref()) {
            (paid.plan, paid.price) = (ordered.plan.clone(), ordered.price.clone());
        }
        let disk_bytes = ordered.add_ons.unwrap_or_default().disk_bytes;
        paid.add_ons = order::stored(AddOns { disk_bytes, ..paid.add_ons.unwrap_or_default() });
    }
    let size = size_price::size(domain);
    paid.awaits_hot_add =
        !is_at_rest(before) && (paid.awaits_hot_add || size != size_price::size(before));
    let awaits_cpu_or_memory = paid.awaits_hot_add || size != (resize.vcpus, resize.memory_bytes);
    paid.disk_bytes = if awaits_cpu_or_memory { 0 } else { size_price::first_disk_bytes(domain) };
    let sizes = |terms: &SizePrice| {
        terms.add_ons.map_or((0, 0), |add_ons| (add_ons.memory_bytes, add_ons.disk_bytes))
    };
    let costs_the_same = paid.price == ordered.price && sizes(&paid) == sizes(ordered);
    ((awaits_cpu_or_memory || migrates_first) && !costs_the_same).then_some(paid)
}

/// Sorts the plan fields in the response's changes by the time at which they take effect.
fn report_timing(
    cx: &Context<'_>,
    domain: &DomainRecord,
    resize: &Resize,
    answer: &mut ChangePlanResponse,
) {
    let awaits_restart = match answer.migrates_first {
        true => {
            let (next_vcpus, next_memory_bytes) = (resize.vcpus, resize.memory_bytes);
            needs_restart(&DomainRecord { next_vcpus, next_memory_bytes, ..domain.clone() })
        }
        false => has_next_size(domain),
    };
    let has_backup_agent = cx.world.supports(&domain.node, AgentFeature::Backups);
    let mut fields = Vec::from_iter(answer.changes.iter().map(plan_field));
    fields.dedup();
    for field in fields {
        let list = match field.as_str() {
            "name" | "version" | "add_ons" => continue,
            // These policies apply only after the node's agent has been upgraded.
            "backup" | "failover" if !has_backup_agent => continue,
            "vcpus" | "memory_bytes" if awaits_restart => &mut answer.changed_at_restart,
            "price" if awaits_restart && answer.price_awaits_size => &mut answer.changed_at_restart,
            _ => &mut answer.changed_now,
        };
        list.push(field);
    }
}

/// The name of a change in `changed_now` and `changed_at_restart`.
fn plan_field(change: &FieldChange) -> String {
    match change.field.as_str() {
        "add_ons.ipv4_addresses" => "ipv4_addresses",
        path => path.split(['.', '[']).next().unwrap_or(path),
    }
    .to_owned()
}

/// Adds the restrictions that the new plan's traffic thresholds have caused to the response.
fn report_thresholds(
    before: &Contract,
    now: &Contract,
    plan: &Plan,
    answer: &mut ChangePlanResponse,
) {
    let [was, is] = [before, now].map(|stored| suspension::has(stored, SuspensionCause::Traffic));
    answer.suspends_for_traffic = is && !was;
    let (had, has) = (before.bits_per_second, now.bits_per_second);
    if has != plan.bits_per_second && traffic::lower_limit(had, has) != had {
        answer.reduced_bits_per_second = has;
    }
}

/// A domain can get a new version of its own plan even where that is no longer sold.
fn check_location(
    cx: &Context<'_>,
    domain: &DomainRecord,
    old: &Plan,
    plan: &Plan,
) -> Result<(), FieldError> {
    match cx.world.location_of(domain).map(LocationId::name_of) {
        Some(location) if old.name != plan.name && !plan::is_sold_in(plan, &location) => {
            Err(Rejection::new(&plan.name, format!("a plan that is sold in {location}")).at("plan"))
        }
        _ => Ok(()),
    }
}

/// A domain keeps its IPv4 address or port range, so the new plan must not sell another kind.
fn check_nat(spec: &DomainSpec, old: &Plan, plan: &Plan) -> Result<(), FieldError> {
    let expected = match nat::range_of(spec).map_or(0, nat::port_count) {
        ports if [ports, old.nat_ports].contains(&plan.nat_ports) => return Ok(()),
        0 => "a plan without NAT, because the domain keeps its addresses".to_owned(),
        ports => format!("a NAT plan with {ports} ports, because the domain keeps its port range"),
    };
    Err(FieldError::new("plan", &plan.name, expected))
}

/// The new vCPUs and memory, and the first disk's new size and limits.
fn resize(
    spec: &DomainSpec,
    old: &Plan,
    PlanChange { plan, keep_disk, .. }: PlanChange<'_>,
    (had, add_ons): (AddOns, AddOns),
) -> Result<Resize, FieldError> {
    let (memory_bytes, disk_bytes) = order::sizes(plan, add_ons)?;
    let disk = spec.disks.first();
    let has = disk.filter(|_| !keep_disk).map_or(disk_bytes, |disk| disk.size_bytes);
    if disk_bytes < has {
        const REMEDY: &str = "or set keep_disk: disks cannot shrink";
        if add_ons.disk_bytes < had.disk_bytes {
            let accepted = format!("at least {} with this plan, {REMEDY}", has - plan.disk_bytes);
            return Err(FieldError::new("add_ons.disk_bytes", add_ons.disk_bytes, accepted));
        }
        let least = has - add_ons.disk_bytes;
        let accepted = format!("a plan with a disk of at least {least} bytes, {REMEDY}");
        return Err(FieldError::new("plan", &plan.name, accepted));
    }
    let first = DiskResize {
        disk: 0,
        size_bytes: if disk_bytes > has { disk_bytes } else { 0 },
        limits: (plan.disk_limits != old.disk_limits).then(|| plan.disk_limits.unwrap_or_default()),
    };
    let disks = Vec::from_iter((disk.is_some() && first != DiskResize::default()).then_some(first));
    Ok(Resize { in_background: true, vcpus: plan.vcpus, memory_bytes, disks })
}

fn change_limits(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    old: &Plan,
    plan: &Plan,
) -> Result<(), Refusal> {
    let spec = domain.spec.get_or_insert_default();
    if plan.disk_limits != old.disk_limits {
        let is_tenants =
            |name: &str| cx.world.named(name).is_some_and(|row| !row.tenant().is_empty());
        spec.disks
            .iter_mut()
            .filter(|disk| is_tenants(&disk.volume))
            .for_each(|disk| disk.limits = plan.disk_limits);
    }
    if plan.packets_per_second != old.packets_per_second {
        spec.firewall.get_or_insert_default().packets_per_second = plan.packets_per_second();
    }
    if plan.cpu_credits != old.cpu_credits {
        spec.cpu_credits = plan.cpu_credits;
    }
    if plan.cpu_cap_percent != old.cpu_cap_percent {
        spec.cpu_cap_percent = plan.cpu_cap_percent();
    }
    if plan.paravirtual != old.paravirtual {
        spec.paravirtual = plan.paravirtual();
    }
    let hardware = |plan: &Plan| (plan.cpu_cap_percent, plan.cpu_credits, plan.paravirtual);
    if hardware(plan) != hardware(old) {
        require_hardware(cx, domain)?;
    }
    Ok(())
}

/// The IPv4 addresses that an interface has from its own network, oldest first.
fn own_ipv4(nic: &NetworkInterface) -> Vec<String> {
    let is_own = |address: &&String| {
        !is_ipv6_text(address)
            && nic.from_other_networks.iter().all(|other| other.address != **address)
    };
    nic.addresses.iter().filter(is_own).cloned().collect()
}

fn is_private(nic: &NetworkInterface) -> bool {
    drover_types::ManagedBridge::is_private(&nic.bridge)
}

/// Releases the newest addresses for a lower number of add-ons, as far as the domain has too many.
fn release_addresses(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    (had, now): (u32, u32),
    released: &mut Vec<String>,
) -> Result<Txn, Refusal> {
    let nic = domain
        .spec
        .as_ref()
        .and_then(|spec| spec.interfaces.first())
        .filter(|nic| !is_private(nic));
    let surplus = nic.map(own_ipv4).unwrap_or_default().into_iter().skip(1 + now as usize);
    released.extend(surplus.rev().take(had.saturating_sub(now) as usize));
    let mut events = Txn::new();
    for address in released {
        events = events.and(address::release(cx, domain, address)?);
    }
    Ok(events)
}

/// Adds IPv4 addresses to the first interface, and a prefix unless its length is 0 or the interface
/// has such a prefix. Earlier prefixes stay, because the guest is using them.
fn add_addresses(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    (ipv4, prefix_length): (u32, u32),
    added: &mut Vec<String>,
) -> Result<Txn, Refusal> {
    let location = cx.world.location_of(domain).map(str::to_owned);
    let nic = domain.spec.as_mut().and_then(|spec| spec.interfaces.first_mut());
    let suffix = format!("/{prefix_length}");
    let mut prefixes = nic.iter().flat_map(|nic| &nic.ipv6_prefixes);
    let needs_prefix = prefix_length != 0
        && nic.as_deref().is_some_and(|nic| !is_private(nic))
        && !prefixes.any(|prefix| prefix.ends_with(&suffix));
    let count = ipv4 as usize + usize::from(needs_prefix);
    if count == 0 {
        return Ok(Txn::new());
    }
    let has_room = |nic: &&mut NetworkInterface| {
        !nic.network.is_empty() && !is_private(nic) && nic.addresses.len() + count <= ADDRESSES_MAX
    };
    let Some(nic) = nic.filter(has_room) else {
        let expected = format!(
            "a domain whose first interface belongs to a public network, and has at most {ADDRESSES_MAX} \
             addresses with the {count} new ones"
        );
        return Err(FieldError::new("name", domain.name(), expected).into());
    };
    let length = if needs_prefix { prefix_length } else { 0 };
    let supply = Supply::find(cx, &nic.network, length, nodes_in(cx.world, location.as_deref()))?;
    let mut addressing = Addressing::new(cx);
    for _ in 0..ipv4 {
        added.push(supply.add_ipv4(cx, &mut addressing, nic)?);
    }
    if needs_prefix {
        added.push(supply.add_prefix(cx, &mut addressing, nic)?);
    }
    let events = added.iter().map(|address| address::added_event(cx, domain, address));
    Ok(events.fold(addressing.finish(), |txn, event| txn.put(&event)))
}
