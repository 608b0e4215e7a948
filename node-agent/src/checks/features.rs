//! Checks of the features that only some distributions offer to VMMs.

use std::fs::read_to_string;
use std::path::Path;

use drover_distribution::Distribution;
use drover_proto::v1::Finding;
use drover_vmm_api::host::{SWTPM, has_io_uring, has_xen};

const APPARMOR_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// `packaging/allow-swtpm` includes our rules in this file.
const APPARMOR_LOCAL_RULES: &str = "/etc/apparmor.d/local/usr.bin.swtpm";

/// Blocks.
pub(super) fn check(distribution: Distribution) -> [Finding; 3] {
    let read = |path| read_to_string(path).unwrap_or_default();
    let is_blocked = apparmor_blocks_swtpm(&read(APPARMOR_PROFILES), &read(APPARMOR_LOCAL_RULES));
    [io_uring(), tpm(distribution, is_blocked), xen(distribution)]
}

fn io_uring() -> Finding {
    if has_io_uring() {
        return Finding::new("io-uring", "VMMs can use io_uring");
    }
    Finding::new("io-uring", "VMMs cannot use io_uring, so their disks need more CPU time").warn_if(
        true,
        "set kernel.io_uring_disabled = 0 in a file in /etc/sysctl.d, and run sysctl --system; this \
         applies to VMMs that start afterwards",
    )
}

fn tpm(distribution: Distribution, is_blocked: bool) -> Finding {
    if !Path::new(SWTPM).is_file() {
        let advice = format!("{}, and restart the agent", distribution.install(&["swtpm"]));
        return Finding::new("tpm", "swtpm is missing, so domains with a TPM cannot run here")
            .warn_if(true, &advice);
    }
    match is_blocked {
        true => Finding::new("tpm", "AppArmor's profile for swtpm keeps TPMs from starting")
            .warn_if(true, "run /usr/share/drover/allow-swtpm"),
        false => Finding::new("tpm", "swtpm is installed"),
    }
}

fn apparmor_blocks_swtpm(profiles: &str, local_rules: &str) -> bool {
    profiles.lines().any(|line| line == "swtpm (enforce)") && !local_rules.contains("drover")
}

/// No warning, because few clusters have Xen guests and some distributions offer no remedy.
fn xen(distribution: Distribution) -> Finding {
    if has_xen() {
        return Finding::new("xen", "KVM can run Xen guests");
    }
    let remedy = match distribution {
        Distribution::Ubuntu => ": apt-get install linux-generic-hwe-24.04, and reboot",
        Distribution::RedHat => ", which this distribution does not offer",
        Distribution::Debian | Distribution::Other => "",
    };
    let needs = "Linux 6.9 or later with CONFIG_KVM_XEN";
    Finding::new("xen", format!("Xen guests cannot run here; they need {needs}{remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_enforced_profile_without_our_rules_blocks_swtpm() {
        let script = include_str!("../../../packaging/allow-swtpm");
        let value = |name| script.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        assert_eq!(value("LOCAL="), APPARMOR_LOCAL_RULES);
        let enforced = "man_filter (enforce)\nswtpm (enforce)\n";
        assert!(apparmor_blocks_swtpm(enforced, ""));
        assert!(!apparmor_blocks_swtpm(enforced, value("INCLUDE=")));
        assert!(!apparmor_blocks_swtpm("man_filter (enforce)\nswtpm (complain)\n", ""));
    }
}
