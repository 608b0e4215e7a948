//! Rules for changing a running guest's size and CPU cap, and for replacing its VMM.

use drover_proto::v1::DomainSpec;
use drover_proto::vmm::v1::{VmmState, VmmStatus};

use super::{Action, Facts, Vmm, decide, is_leaving, plug};

/// Whether the guest runs as assigned, and no migration, save, stop or disk change is under way.
/// Only then does the assignment describe the VMM's machine.
pub fn is_settled(facts: Facts<'_>) -> bool {
    let Vmm::Live { state: VmmState::Running, migration, .. } = facts.vmm else { return false };
    facts.desired.owner().is_some_and(|owner| owner.runs() && owner.outgoing.is_none())
        && !migration.as_ref().is_some_and(is_leaving)
        && !facts.history.saving
        && facts.history.quit_ms.is_none()
        && plug(facts).is_none()
        && decide(facts) == Action::Nothing
}

/// Whether the specification has vCPUs, memory or interfaces that the VMM has yet to add.
pub fn lacks_hardware(status: &VmmStatus, spec: &DomainSpec) -> bool {
    status.can_hand_off
        && (status.vcpus < spec.vcpus
            || status.memory_bytes < spec.memory_bytes
            || (status.interface_count as usize) < spec.interfaces.len())
}

/// The next change for a [settled](is_settled) guest.
pub fn adjust_hardware(status: &VmmStatus, spec: &DomainSpec) -> Action {
    // A VMM that lacks the call leaves the guest with a device that receives nothing.
    let notified = status.removed_interfaces.unwrap_or(u32::MAX);
    let mut present = spec.interfaces.iter().zip(0..status.interface_count);
    if let Some((_, index)) =
        present.find(|(nic, index)| nic.is_removed() && notified & 1 << index == 0)
    {
        return Action::RemoveInterface(index);
    }
    match status.cpu_cap_percent == spec.cpu_cap_percent {
        true if lacks_hardware(status, spec) => Action::Grow,
        true if spec.cpu_credits.is_some() && status.cpu_credits.is_none() => Action::Refuse(
            "its VMM is too old for CPU credits: upgrade the VMM, or migrate the domain".into(),
        ),
        true => Action::Nothing,
        false if status.can_hand_off => Action::SetCpuCap(spec.cpu_cap_percent),
        false => Action::Refuse(
            "its VMM is too old for a CPU cap: migrate the domain, or stop and start it".into(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_told_once_of_a_removed_interface() {
        let nic = drover_proto::v1::NetworkInterface::default();
        let spec = DomainSpec { interfaces: vec![nic.clone(), nic.as_removed()], ..<_>::default() };
        let actions = [None, Some(0), Some(2)].map(|removed_interfaces| {
            let status = VmmStatus { removed_interfaces, interface_count: 2, ..<_>::default() };
            adjust_hardware(&status, &spec)
        });
        assert_eq!(actions, [Action::Nothing, Action::RemoveInterface(1), Action::Nothing]);
    }

    #[test]
    fn an_old_vmm_is_never_asked_for_what_it_lacks() {
        let mut spec = DomainSpec { interfaces: vec![Default::default()], ..Default::default() };
        let actions = |spec: &DomainSpec| {
            [false, true].map(|can_hand_off| {
                adjust_hardware(&VmmStatus { can_hand_off, ..Default::default() }, spec)
            })
        };
        assert_eq!(actions(&spec), [Action::Nothing, Action::Grow]);
        spec.cpu_cap_percent = 50;
        std::assert_matches!(actions(&spec), [Action::Refuse(_), Action::SetCpuCap(50)]);
    }
}
