//! Adds vCPUs, memory and network interfaces to a running guest.
//!
//! The specification changes at once, as for a disk that grows, and the agent retries until the VMM
//! matches it. Meanwhile the VMM refuses to migrate and the agent refuses to save the guest. A
//! size that cannot be added therefore becomes the domain's next size again: see `step`.

use std::ops::RangeInclusive;

use drover_proto::v1::{
    BootSize, DomainSpec, DomainState, EventSeverity, GuestSystem, NetworkInterface, OperationKind,
    OperationState, Platform,
};
use drover_types::hot_add::{MEMORY_BLOCKS_MAX, check_memory, vcpus_max};
use drover_types::{
    DomainId, FieldError, INTERFACES_MAX, MachineVersion, ManagedBridge, Reason, Vlan,
};

use super::changes::DomainUpdate;
use super::devices::{self, Arrival};
use super::hotplug;
use super::resize::size_of;
use crate::model::{DomainRecord, awaits_hot_add, is_at_rest, size_price};
use crate::store::Txn;
use crate::workflows::base::checks::{
    check_in_service, require_hardware, require_idle_domain, wrong_state,
};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{AcceptedOperation, end, error, hold, new_operation};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::network::Addressing;
use crate::workflows::storage::content::not_saved;

/// The PCI slots of added interfaces. They lie above those of a new domain's disks.
const INTERFACE_SLOTS: RangeInclusive<u32> = 25..=30;
/// The timeout for growing a guest or a volume. Growing is fast, but the agent may be busy.
pub(crate) const GROW_WAIT_MS: i64 = 5 * 60_000;
/// The time for the agent to retry a failed hot-add twice.
const RETRY_WAIT_MS: i64 = 70_000;

/// Whether the running guest supports hot-add. Only Linux has drivers for the devices that announce it.
pub(super) fn is_supported(domain: &DomainRecord) -> bool {
    MachineVersion::from(domain.machine_version).has_hot_add()
        && domain.spec.as_ref().is_some_and(|spec| {
            spec.platform() != Platform::Xen && spec.guest_system() == GuestSystem::Unspecified
        })
}

/// The domain's boot size after its pending vCPUs and memory are added, or the limit that prevents
/// this. Either both change or neither.
pub(super) fn plan(domain: &DomainRecord) -> Result<BootSize, String> {
    let (vcpus, memory_bytes) =
        domain.spec.as_ref().map_or((0, 0), |spec| (spec.vcpus, spec.memory_bytes));
    let mut boot =
        domain.boot_size.unwrap_or(BootSize { vcpus, memory_bytes, memory_additions: 0 });
    if (1..vcpus).contains(&domain.next_vcpus) {
        return Err("vCPUs cannot be removed from a running guest".into());
    }
    if domain.next_vcpus > vcpus_max(boot.vcpus) {
        return Err(format!("this guest can grow to {} vCPUs", vcpus_max(boot.vcpus)));
    }
    if domain.next_memory_bytes != 0 {
        check_memory(memory_bytes, domain.next_memory_bytes)?;
        boot.memory_additions += 1;
    }
    if boot.memory_additions > MEMORY_BLOCKS_MAX {
        return Err(format!("a running guest gains memory at most {MEMORY_BLOCKS_MAX} times"));
    }
    Ok(boot)
}

/// Whether an operation whose hot-add has failed ends instead of waiting for the agent's retries.
/// It holds the domain, and so would delay a stop or a suspension.
pub(super) fn stops_waiting(update: &DomainUpdate<'_>) -> bool {
    update.is_overdue(RETRY_WAIT_MS - GROW_WAIT_MS) || check_in_service(&update.domain).is_err()
}

/// Makes the specification match a guest that failed to grow, so that it can migrate and be saved.
/// That happens when the resize [ends](stops_waiting) or, for one in the background, when the node is
/// cordoned. The requested size then waits for a reboot.
///
/// The agent's last attempt can succeed before it learns of this. The specification then follows
/// the guest again; a migration that began in between fails, because the sizes differ.
pub(crate) fn step(update: &mut DomainUpdate<'_>) {
    follow_guest(update);
    // The guest now has the size in the specification, which therefore decides the price.
    let domain = &update.domain;
    if size_price::previous(domain).is_some_and(|previous| previous.awaits_hot_add)
        && (domain.boot_size.is_none() || !awaits_hot_add(update.cx.observed, domain))
        && let Some(previous) = size_price::previous_mut(&mut update.domain)
    {
        previous.awaits_hot_add = false;
    }
}

fn follow_guest(update: &mut DomainUpdate<'_>) {
    let (cx, domain) = (update.cx, &update.domain);
    let Some(spec) = domain.spec.as_ref().filter(|_| domain.boot_size.is_some()) else { return };
    let guest = cx.observed.domain(&domain.node, &domain.uid).filter(|guest| {
        guest.vcpus != 0
            && guest.epoch == domain.epoch
            && (guest.vcpus, guest.memory_bytes) != (spec.vcpus, spec.memory_bytes)
            && domain.state() == DomainState::Running
            && cx.observed.knows(&domain.node, update.row.mod_revision)
    });
    let Some(guest) = guest else { return };
    let has_grown = guest.vcpus > spec.vcpus || guest.memory_bytes > spec.memory_bytes;
    let is_due = match &update.operation {
        Some(operation) => operation.kind() == OperationKind::ResizeDomain && stops_waiting(update),
        None => cx.node(&domain.node).is_some_and(|node| node.value.cordoned),
    };
    if has_grown {
        return adopt_size(&mut update.domain, guest.vcpus, guest.memory_bytes);
    }
    if !is_due || guest.state_reason.is_empty() {
        return;
    }
    let message = format!(
        "the guest did not grow to {}, which applies at the next start or reboot: {}",
        size_of(domain),
        guest.state_reason
    );
    adopt_size(&mut update.domain, guest.vcpus, guest.memory_bytes);
    update.event(EventSeverity::Warning, Reason::HotAddFailed, message.clone());
    update.end(OperationState::Failed, Some(error(Reason::DeadlineExceeded, message)));
}

/// Sets the current size, and keeps the one that was last requested as the next size.
fn adopt_size(domain: &mut DomainRecord, vcpus: u32, memory_bytes: u64) {
    fn adopt<T: Copy + Default + PartialEq>(current: &mut T, next: &mut T, actual: T) {
        let requested = if *next == T::default() { *current } else { *next };
        *current = actual;
        *next = if requested == actual { T::default() } else { requested };
    }
    let spec = domain.spec.get_or_insert_default();
    adopt(&mut spec.vcpus, &mut domain.next_vcpus, vcpus);
    adopt(&mut spec.memory_bytes, &mut domain.next_memory_bytes, memory_bytes);
}

/// Adds a network interface. The operation continues as a resize.
///
/// # Errors
/// The domain is busy, has all its interfaces or runs without hot-add; an address is unavailable;
/// or the node cannot provide the interface. The checks of every call refuse an overlapping subnet.
pub fn add_interface(
    cx: &Context<'_>,
    id: &DomainId,
    given: &NetworkInterface,
) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    not_saved(&row.value)?;
    let runs = row.value.state() == DomainState::Running && row.value.migration.is_none();
    if !(is_at_rest(&row.value) || runs && is_supported(&row.value)) {
        let accepted = match runs {
            true => {
                "stop it first; a running guest can gain an interface only with Linux, machine \
                     version 3 and the virtio platform"
            }
            false => "wait until it is RUNNING or STOPPED",
        };
        return Err(wrong_state(id, &row.value, accepted));
    }
    let mut domain = row.value.clone();
    let slot = INTERFACE_SLOTS.rev().find(|slot| !hotplug::is_taken(cx, &domain, *slot));
    // Disks may have taken these slots.
    let slot = slot.or_else(|| Some(hotplug::free_slot(cx, &domain)).filter(|slot| *slot != 0));
    let slot = if given.pci_bus == 0 { slot } else { Some(slot_on_bus(&domain, given, runs)?) };
    let removed = domain.removed_interfaces.len();
    let spec = domain.spec.get_or_insert_default();
    let kinds = model_in(spec, given);
    let interfaces = &mut spec.interfaces;
    let Some(slot) = slot.filter(|_| interfaces.len() + removed < INTERFACES_MAX) else {
        return Err(Refusal::Invalid {
            field: "name".into(),
            value: id.name(),
            expected: format!(
                "a domain that can take another interface; this one has no free PCI slot, or \
                 already has the maximum of {INTERFACES_MAX}. Removed interfaces count until it is restarted"
            ),
        });
    };
    let (mut nic, mut addressing) =
        (NetworkInterface { slot, slot_gap: 0, ..given.clone() }, Addressing::new(cx));
    Vlan::optional(nic.vlan).map_err(|why| why.at("interface.vlan"))?;
    addressing.interface("interface", &mut nic)?;
    (nic.model, nic.next_model) = kinds;
    check_bridge(cx, &row.value, &nic.bridge)?;
    // The guest's machine keeps a removed device until it stops.
    let mut removed = row.value.removed_interfaces.iter().flat_map(|it| &it.interface);
    if removed.any(|removed| removed.mac == nic.mac) {
        let expected = "another MAC address, because that of a removed interface becomes free only \
                        at the domain's next start";
        return Err(FieldError::new("interface.mac", &nic.mac, expected).into());
    }
    let message = [vec![nic.mac.clone()], nic.addresses.clone()].concat().join(" ");
    interfaces.push(nic);
    let arrival = if runs { Arrival::HotPlug } else { Arrival::NextStart };
    if !given.model().is_virtio() {
        devices::admit(cx, &domain, arrival, ("interface.model", given.model().as_str_name()))?;
    }
    if given.pci_bus != 0 {
        devices::admit(cx, &domain, arrival, ("interface.pci_bus", &given.pci_bus.to_string()))?;
    }
    require_hardware(cx, &domain)?;

    let event = cx.event(EventSeverity::Info, id.name(), Reason::InterfaceAdded, message);
    let txn = Txn::new().put(&event).and(addressing.finish());
    let mut operation = new_operation(cx, OperationKind::ResizeDomain, id.name(), GROW_WAIT_MS);
    if runs {
        return Ok(hold(cx, txn, row, domain, operation));
    }
    end(&mut operation, OperationState::Succeeded, None, cx.now);
    operation.status_message = "has the new interface from its next start".into();
    let txn = txn.term_is(cx.term).unchanged(row).put(&domain).put(&operation);
    Ok(AcceptedOperation { txn, operation })
}

/// The present and pending model of a new interface: the given one, or else those of the first.
fn model_in(spec: &DomainSpec, given: &NetworkInterface) -> (i32, i32) {
    match given.model {
        0 => {
            (spec.interface_model().into(), spec.interfaces.first().map_or(0, |nic| nic.next_model))
        }
        _ => (given.model().stored().into(), 0),
    }
}

/// Checks the slot of an interface on a PCI bus other than 0, which a guest finds only when it boots.
fn slot_on_bus(
    domain: &DomainRecord,
    given: &NetworkInterface,
    runs: bool,
) -> Result<u32, Refusal> {
    if runs {
        let expected = "0, because the domain is running: stop it first";
        return Err(FieldError::new("interface.pci_bus", given.pci_bus, expected).into());
    }
    let mut others = domain.spec.iter().flat_map(|spec| &spec.interfaces);
    if others.any(|nic| (nic.pci_bus, nic.slot) == (given.pci_bus, given.slot)) {
        let expected = "a slot that no other interface on this PCI bus has";
        return Err(FieldError::new("interface.slot", given.slot, expected).into());
    }
    Ok(given.slot)
}

/// An interface on a missing bridge would keep the domain from starting.
fn check_bridge(cx: &Context<'_>, domain: &DomainRecord, bridge: &str) -> Result<(), Refusal> {
    let seen = cx.observed.nodes.get(&domain.node_id());
    let is_created = ManagedBridge::from_name(bridge).is_some();
    if bridge.is_empty()
        || is_created
        || seen.is_some_and(|seen| seen.bridge_mtus.contains_key(bridge))
    {
        return Ok(());
    }
    Err(Refusal::Invalid {
        field: "interface.bridge".into(),
        value: bridge.to_owned(),
        expected: format!("a bridge that nodes/{} has reported", domain.node),
    })
}
