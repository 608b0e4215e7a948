//! The rules for paravirtual nodes, whose KVM is PVM (see `docs/paravirtual.md`).

use crate::v1::{CpuFeatures, Finding};

impl CpuFeatures {
    /// Whether this is the CPU of a paravirtual node, or of a guest that was started on one.
    pub fn is_paravirtual(&self) -> bool {
        self.paravirtual.is_some()
    }

    /// Why a running guest cannot continue here, if it or this host is paravirtual.
    ///
    /// Everything must be equal. The guest's programs read the host's own CPUID, so no baseline
    /// limits them, and its kernel takes the host's whole address range at each reboot.
    pub(super) fn paravirtual_difference(&self, guest: &Self) -> Option<&'static str> {
        Some(match (self.paravirtual, guest.paravirtual) {
            (Some(_), None) => "it is paravirtual, but the guest was started on a hardware node",
            (None, Some(_)) => "it is a hardware node, but the guest was started as paravirtual",
            (Some(here), Some(there)) if here.msrs != there.msrs => "it has another version of PVM",
            (Some(here), Some(there)) if here.address_range != there.address_range => {
                "its PVM has another address range for guest kernels"
            }
            (Some(_), _) if (self.signature, &self.words) != (guest.signature, &guest.words) => {
                "a paravirtual guest needs the same CPU model and features on both nodes"
            }
            _ => return None,
        })
    }
}

/// Checks a host that has PVM, given its `/proc/cpuinfo` and `/proc/cmdline`. The module checks its
/// own requirements when it is loaded.
pub fn check_host(cpuinfo: &str, command_line: &str) -> Finding {
    let has = |text: &str, word: &str| text.split_whitespace().any(|other| other == word);
    let finding = |message| Finding::new("paravirtual", message);
    if has(cpuinfo, "cpu_meltdown") {
        return finding("the CPU is vulnerable to Meltdown, so PVM guests can read all its memory")
            .fail("use a host with another CPU, because PVM does not work with the mitigation");
    }
    if !has(command_line, "nokaslr") {
        return finding("PVM's address range changes at each boot, which prevents live migration")
            .fail("add nokaslr to the host's kernel command line, and reboot");
    }
    finding("guests run on PVM, without hardware virtualization (experimental)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Verdict;

    #[test]
    fn a_host_needs_a_fixed_address_range_and_a_cpu_without_meltdown() {
        let (safe, fixed) = ("bugs\t\t: spectre_v1\n", "ro pti=off nokaslr\n");
        assert_eq!(check_host(safe, fixed).verdict(), Verdict::Ok);
        assert!(check_host(safe, "ro pti=off\n").advice.contains("nokaslr"));
        let open = check_host("bugs\t\t: cpu_meltdown spectre_v1\n", fixed);
        assert!(open.verdict() == Verdict::Error && open.message.contains("Meltdown"));
    }
}
