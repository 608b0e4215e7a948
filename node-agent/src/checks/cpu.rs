//! Checks of the CPU settings that make guests fast, and keep them from spying on, or slowing down,
//! each other.

use std::fs;
use std::path::Path;

use drover_distribution::Distribution;
use drover_proto::v1::Finding;

use crate::host::smt::SmtGuard;

/// Runs all CPU checks. Blocks.
pub(super) fn check(smt: &SmtGuard) -> Vec<Finding> {
    let root = Path::new("/");
    [Some(smt.finding()), vulnerabilities(root), split_locks(root), interrupts(root), ept(root)]
        .into_iter()
        .flatten()
        .collect()
}

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap_or_default().trim().to_owned()
}

/// Without APICv or AVIC, each interrupt costs VM exits. Many CPUs lack them, so this never warns.
fn interrupts(root: &Path) -> Option<Finding> {
    let features =
        [("APICv", "kvm_intel/parameters/enable_apicv"), ("AVIC", "kvm_amd/parameters/avic")];
    features.into_iter().find_map(|(name, file)| {
        let value = Some(read(&root.join("sys/module"), file)).filter(|value| !value.is_empty())?;
        let state = if matches!(value.as_str(), "Y" | "1") { "on" } else { "off" };
        Some(Finding::new("interrupts", format!("interrupt virtualization ({name}) is {state}")))
    })
}

/// Without EPT, KVM maintains shadow page tables. Without unrestricted guests, it emulates much of
/// the firmware's code.
fn ept(root: &Path) -> Option<Finding> {
    let dir = Some(root.join("sys/module/kvm_intel/parameters")).filter(|dir| dir.exists())?;
    let is_off = |name: &&str| matches!(read(&dir, name).as_str(), "N" | "0");
    let off: Vec<_> = ["ept", "unrestricted_guest"].into_iter().filter(is_off).collect();
    let message = match off.as_slice() {
        [] => "kvm_intel uses EPT and unrestricted guest mode".to_owned(),
        off => format!("guests are very slow: kvm_intel runs without {}", off.join(" and ")),
    };
    Some(Finding::new("ept", message).warn_if(
        !off.is_empty(),
        "remove the options that disable them from /etc/modprobe.d and the kernel command line, \
         and reboot; without such options, the CPU or the hypervisor under this host lacks them",
    ))
}

fn vulnerabilities(root: &Path) -> Option<Finding> {
    let dir = root.join("sys/devices/system/cpu/vulnerabilities");
    let names =
        fs::read_dir(&dir).ok()?.filter_map(|file| file.ok()?.file_name().into_string().ok());
    // A mitigated vulnerability may still end in "SMT vulnerable", which the SMT check covers.
    let is_open =
        |status: &str| status.contains("Vulnerable") || status.contains("VMX: vulnerable");
    let mut open: Vec<_> = names.filter(|name| is_open(&read(&dir, name))).collect();
    open.sort();
    let list = if open.is_empty() { "none".to_owned() } else { open.join(", ") };
    let message = format!("unmitigated CPU vulnerabilities: {list}");
    let install = |package| Distribution::of_host().install(&[package]);
    let advice = format!(
        "update the microcode ({} for Intel, {} for AMD), remove mitigations=off from the kernel \
         command line, and reboot; lscpu shows the details",
        install("intel-microcode"),
        install("amd64-microcode")
    );
    Some(Finding::new("cpu-vulnerabilities", message).warn_if(!open.is_empty(), &advice))
}

/// A split lock is an atomic access across two cache lines, which stalls all cores. The kernel sets
/// the CPU flag only while detection is enabled (`Documentation/arch/x86/buslock.rst`).
fn split_locks(root: &Path) -> Option<Finding> {
    read(root, "proc/cpuinfo").split_whitespace().find(|flag| *flag == "split_lock_detect")?;
    let finding = |effect| Finding::new("split-lock", format!("a guest's split lock {effect}"));
    if read(root, "proc/cmdline").split_whitespace().any(|word| word == "split_lock_detect=fatal") {
        let advice = "remove split_lock_detect=fatal from the kernel command line, and reboot";
        return Some(finding("kills its VMM").warn_if(true, advice));
    }
    Some(finding(match read(root, "proc/sys/kernel/split_lock_mitigate").as_str() {
        "0" => "is only logged, and slows down other guests (kernel.split_lock_mitigate=0)",
        _ => "may delay its vCPU by 10 ms, which protects other guests; dmesg lists such vCPUs",
    }))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Verdict;

    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{text}\n")).unwrap();
    }

    #[test]
    fn an_intel_host_without_ept_or_unrestricted_guests_is_a_warning() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(ept(root.path()), None);
        let with = |name: &str, value| {
            write(root.path(), &format!("sys/module/kvm_intel/parameters/{name}"), value);
            ept(root.path()).unwrap()
        };
        with("ept", "Y");
        assert_eq!(with("unrestricted_guest", "Y").verdict(), Verdict::Ok);
        let slow = with("unrestricted_guest", "N");
        assert!(
            slow.verdict() == Verdict::Warning && slow.message.contains("without unrestricted")
        );
        assert!(with("ept", "N").message.ends_with("without ept and unrestricted_guest"));
    }

    #[test]
    fn only_unmitigated_vulnerabilities_are_listed() {
        let root = tempfile::tempdir().unwrap();
        let with = |name: &str, status| {
            write(root.path(), &format!("sys/devices/system/cpu/vulnerabilities/{name}"), status);
            vulnerabilities(root.path()).unwrap()
        };
        with("meltdown", "Not affected");
        let mitigated = with("mds", "Mitigation: Clear CPU buffers; SMT vulnerable");
        assert_eq!(mitigated.verdict(), Verdict::Ok);
        with("srbds", "Vulnerable: No microcode");
        let open = with("l1tf", "Mitigation: PTE Inversion; VMX: vulnerable");
        assert!(open.verdict() == Verdict::Warning && open.message.ends_with(": l1tf, srbds"));
    }

    #[test]
    fn the_effect_of_split_locks_follows_the_kernel_settings() {
        let root = tempfile::tempdir().unwrap();
        let with = |file, text| {
            write(root.path(), file, text);
            split_locks(root.path()).unwrap_or_default().message
        };
        assert_eq!(with("proc/cpuinfo", "flags\t: fpu avx2"), "");
        assert!(with("proc/cpuinfo", "flags\t: fpu split_lock_detect").contains("10 ms"));
        assert!(with("proc/sys/kernel/split_lock_mitigate", "0").contains("only logged"));
        assert!(with("proc/cmdline", "ro split_lock_detect=fatal").contains("kills its VMM"));
    }
}
