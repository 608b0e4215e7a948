//! Removes a network interface from a running or stopped domain.

use drover_proto::v1::{DomainState, EventSeverity, OperationKind, OperationState, Platform};
use drover_types::{DomainId, FieldError, MacAddress, Reason};

use super::address;
use crate::model::{is_at_rest, removed_interfaces};
use crate::store::Txn;
use crate::workflows::base::checks::{require_hardware, require_idle_domain, wrong_state};
use crate::workflows::base::context::Context;
use crate::workflows::base::operation::{AcceptedOperation, end, hold, new_operation};
use crate::workflows::base::refusal::Refusal;
use crate::workflows::domain::hot_add::GROW_WAIT_MS;
use crate::workflows::storage::content::not_saved;

/// Removes the interface with this MAC address, and releases its addresses. The operation continues
/// as a resize, which waits for the node.
///
/// # Errors
/// The domain is busy or saved, has no such interface, or has a floating address on it; or the node
/// is too old.
pub fn remove_interface(
    cx: &Context<'_>,
    id: &DomainId,
    mac: MacAddress,
) -> Result<AcceptedOperation, Refusal> {
    let row = require_idle_domain(cx, id)?;
    not_saved(&row.value)?;
    let runs = row.value.state() == DomainState::Running && row.value.migration.is_none();
    if !runs && !is_at_rest(&row.value) {
        return Err(wrong_state(id, &row.value, "wait until it is RUNNING or STOPPED"));
    }
    let mut domain = row.value.clone();
    let spec = domain.spec.get_or_insert_default();
    let index = spec.interfaces.iter().position(|nic| nic.mac.parse() == Ok(mac));
    let index = index
        .ok_or_else(|| FieldError::new("mac", mac, "that of one of the domain's interfaces"))?;
    if let Some(held) = domain.floating_addresses.iter().find(|it| it.interface as usize == index) {
        let message = format!(
            "the interface has the floating address {}: unassign or move floatingAddresses/{} first",
            held.address, held.id
        );
        return Err(Refusal::precondition(id.name(), Reason::WrongState, message.clone())
            .for_tenants(message));
    }
    let addresses = spec.interfaces[index].addresses.clone();
    let removed = removed_interfaces::take(&mut spec.interfaces, index);
    if spec.platform() == Platform::Xen {
        // Xen numbers its devices without gaps.
        spec.interfaces.iter_mut().for_each(|nic| nic.slot_gap = 0);
    }
    domain.removed_interfaces.extend(runs.then_some(removed));
    for held in &mut domain.floating_addresses {
        held.interface -= u32::from(held.interface as usize > index);
    }
    require_hardware(cx, &domain)?;

    let message = [vec![mac.to_string()], addresses.clone()].concat().join(" ");
    let mut txn = Txn::new().put(&cx.event(
        EventSeverity::Info,
        id.name(),
        Reason::InterfaceRemoved,
        message,
    ));
    for address in &addresses {
        txn = txn.and(address::note_removal(cx, &row.value, &mut domain, address));
    }
    let mut operation = new_operation(cx, OperationKind::ResizeDomain, id.name(), GROW_WAIT_MS);
    if runs {
        return Ok(hold(cx, txn, row, domain, operation));
    }
    end(&mut operation, OperationState::Succeeded, None, cx.now);
    operation.status_message = format!("no longer has the interface {mac}");
    let txn = txn.term_is(cx.term).unchanged(row).put(&domain).put(&operation);
    Ok(AcceptedOperation { txn, operation })
}
