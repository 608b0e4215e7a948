//! Saves and restores KVM's VM-wide state: the interrupt controllers and the interval timer. The
//! clock is handled in [`clock`](super::clock).

use kvm_bindings::{
    KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, kvm_irqchip, kvm_pit_state2,
};
use kvm_ioctls::VmFd;

use super::vcpu_state::{read, write};
use crate::migratable::MigratableError;
use crate::state::{self, MachineState, StateSection, kind};

const IRQCHIPS: [u32; 3] = [KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, KVM_IRQCHIP_IOAPIC];

/// Saves the VM-wide state. All vCPUs are parked.
pub(super) fn save(vm: &VmFd) -> Result<Vec<StateSection>, MigratableError> {
    let mut sections = Vec::new();
    for chip_id in IRQCHIPS {
        let mut chip = kvm_irqchip { chip_id, ..Default::default() };
        check("reading an interrupt controller", vm.get_irqchip(&mut chip))?;
        sections.push(state::section(kind::IRQCHIP, chip_id, 1, |out| write(out, &chip)));
    }
    let pit = check("reading the interval timer", vm.get_pit2())?;
    sections.push(state::section(kind::PIT, 0, 1, |out| write(out, &pit)));
    Ok(sections)
}

/// Restores the VM-wide state. The vCPUs must be restored first, because the I/O APIC delivers
/// pending interrupts to their local APICs.
pub(super) fn restore(vm: &VmFd, state: &MachineState) -> Result<(), MigratableError> {
    for chip_id in IRQCHIPS {
        let section = state::find(state, kind::IRQCHIP, chip_id).map_err(mismatch)?;
        let mut fields = state::fields(section, 1).map_err(mismatch)?;
        let chip: kvm_irqchip = read(&mut fields, "interrupt controller").map_err(mismatch)?;
        fields.finish("interrupt controller").map_err(mismatch)?;
        if chip.chip_id != chip_id {
            let reason = format!("interrupt controller {}; accepted: {chip_id}", chip.chip_id);
            return Err(MigratableError::Mismatch(reason));
        }
        check("setting an interrupt controller", vm.set_irqchip(&chip))?;
    }
    let section = state::find(state, kind::PIT, 0).map_err(mismatch)?;
    let mut fields = state::fields(section, 1).map_err(mismatch)?;
    let pit: kvm_pit_state2 = read(&mut fields, "interval timer").map_err(mismatch)?;
    fields.finish("interval timer").map_err(mismatch)?;
    check("setting the interval timer", vm.set_pit2(&pit))
}

pub(super) fn mismatch(error: impl std::fmt::Display) -> MigratableError {
    MigratableError::Mismatch(error.to_string())
}

pub(super) fn step(step: &str, reason: impl std::fmt::Display) -> MigratableError {
    MigratableError::Step { step: step.to_owned(), reason: reason.to_string() }
}

pub(super) fn check<T>(
    what: &str,
    result: Result<T, kvm_ioctls::Error>,
) -> Result<T, MigratableError> {
    result.map_err(|error| step(what, error))
}
