//! Keeps guests from sharing a core on a CPU whose SMT threads can read each other's data: by core
//! scheduling if the kernel has it, and otherwise by turning SMT off.
//!
//! The kernel decides which CPUs these are (`arch/x86/kernel/cpu/bugs.c`). Its files are read again for
//! each decision, because an operator or a tuning daemon can turn SMT on at any time. The agent never
//! turns it on.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::Finding;
use parking_lot::Mutex;

use super::core_scheduling;

const SYSFS: &str = "/sys/devices/system/cpu";
/// The kernel takes the threads offline one by one, while the leases of running guests run out.
const START_WAIT_MAX: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 10_000 });
const REMEDY: &str = "boot the host with nosmt, or accept the risk with DROVER_CORE_SCHEDULING=off";

/// The host's protection against attacks between SMT threads. The default has none, and changes
/// nothing on the host.
#[derive(Debug, Clone, Default)]
pub struct SmtGuard {
    /// The kernel's directory of CPUs; `None` if the operator has accepted the risk.
    sysfs: Option<PathBuf>,
    has_core_scheduling: bool,
    /// Why the last attempt to turn SMT off has failed.
    error: Arc<Mutex<Option<String>>>,
}

impl SmtGuard {
    /// The guard of this host.
    pub fn of_host() -> Self {
        Self::new(SYSFS.into(), core_scheduling::is_available())
    }

    pub(crate) fn new(sysfs: PathBuf, has_core_scheduling: bool) -> Self {
        Self { sysfs: Some(sysfs), has_core_scheduling, error: Arc::default() }
    }

    /// Whether each VMM gets a cookie for core scheduling.
    pub(crate) fn uses_core_scheduling(&self) -> bool {
        // The kernel rejects cookies while no core has two threads.
        self.has_core_scheduling && core_scheduling::is_available()
    }

    /// Turns SMT off if necessary, and returns whether the number of CPUs is final.
    pub async fn enforce_at_start(&self) -> bool {
        tokio::time::timeout(START_WAIT_MAX, self.enforce()).await.unwrap_or(false)
    }

    /// Keeps SMT off where necessary. Returns once that has made the node's capacity outdated: the
    /// capacity is measured at the agent's start, when SMT may have been on.
    pub async fn keep_enforced(&self, is_capacity_final: bool) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.enforce().await && !is_capacity_final {
                return;
            }
        }
    }

    /// Returns whether guests are protected afterwards.
    async fn enforce(&self) -> bool {
        let guard = self.clone();
        tokio::task::spawn_blocking(move || guard.turn_off()).await.unwrap_or(false)
    }

    fn turn_off(&self) -> bool {
        let (Some(sysfs), Some(vulnerabilities)) = (&self.sysfs, self.exposure()) else {
            return true;
        };
        let control = sysfs.join("smt/control");
        let error = match fs::write(&control, "off") {
            Err(error) => Some(format!("{}: {error}", control.display())),
            // After a failure, the kernel accepts a repeated request without doing anything.
            Ok(()) => self.is_active().then(|| "the kernel has left threads online".to_owned()),
        };
        let mut last = self.error.lock();
        match &error {
            None => tracing::warn!(vulnerabilities, "turned SMT off: there is no core scheduling"),
            Some(error) if last.is_none() => {
                tracing::error!(vulnerabilities, error, "cannot turn SMT off: no guest starts");
            }
            Some(_) => {}
        }
        *last = error;
        last.is_none()
    }

    /// Why no guest may start on this node, if so.
    pub(crate) fn fault(&self) -> Option<String> {
        self.exposure()?;
        Some(format!("the node's CPU is vulnerable with SMT, which is still on: {REMEDY}"))
    }

    /// The result for `vpsctl doctor`.
    pub(crate) fn finding(&self) -> Finding {
        let finding = |message: &str| Finding::new("smt", message);
        if let Some(vulnerabilities) = self.exposure() {
            let error = self.error.lock().clone();
            let why = error.unwrap_or_else(|| "the agent is turning it off".into());
            return finding(&format!("SMT is on, and exposes guests to {vulnerabilities}: {why}"))
                .fail(REMEDY);
        }
        finding(match self.sysfs {
            None => "guests may share a CPU core: DROVER_CORE_SCHEDULING is off",
            Some(_) if !self.is_active() => "SMT is off, so guests do not share a CPU core",
            Some(_) if self.has_core_scheduling => {
                "core scheduling keeps guests from sharing a CPU core"
            }
            Some(_) => "SMT is on; the kernel reports no vulnerability that depends on it",
        })
    }

    /// The vulnerabilities through which guests could now attack each other, if any.
    fn exposure(&self) -> Option<String> {
        if self.has_core_scheduling || !self.is_active() {
            return None;
        }
        let files = fs::read_dir(self.sysfs.as_ref()?.join("vulnerabilities")).ok()?;
        let mut names: Vec<_> = files
            .filter_map(|file| file.ok()?.file_name().into_string().ok())
            .filter(|name| crosses_threads(name, &self.read(&format!("vulnerabilities/{name}"))))
            .collect();
        names.sort();
        (!names.is_empty()).then(|| names.join(", "))
    }

    fn is_active(&self) -> bool {
        self.read("smt/active") == "1"
            && !matches!(self.read("smt/control").as_str(), "off" | "forceoff")
    }

    fn read(&self, file: &str) -> String {
        let text = self.sysfs.as_ref().and_then(|dir| fs::read_to_string(dir.join(file)).ok());
        text.unwrap_or_default().trim().to_owned()
    }
}

/// Whether a file in `vulnerabilities` reports that SMT is vulnerable, while SMT is on.
fn crosses_threads(name: &str, status: &str) -> bool {
    status.contains("SMT vulnerable")
        || match name {
            // The kernel omits SMT's state if the mitigation is off, and until kvm_intel is loaded.
            "l1tf" => {
                matches!(status, "Vulnerable" | "Mitigation: PTE Inversion")
                    || status.ends_with("VMX: vulnerable")
            }
            "tsx_async_abort" | "mmio_stale_data" | "retbleed" => status == "Vulnerable",
            _ => status.starts_with("Vulnerable") && status.ends_with(" and SMT"),
        }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use drover_proto::v1::Verdict;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);
    const CLEARS: &str = "Mitigation: Clear CPU buffers; SMT vulnerable";

    /// Fills a directory as the kernel does on a host with SMT on.
    pub(crate) fn write_sysfs(dir: &Path, vulnerabilities: &[(&str, &str)]) {
        let write = |file: &str, text: &str| {
            let path = dir.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        write("smt/active", "1");
        write("smt/control", "on");
        write("vulnerabilities/meltdown", "Not affected");
        for (name, status) in vulnerabilities {
            write(&format!("vulnerabilities/{name}"), status);
        }
    }

    fn host(vulnerabilities: &[(&str, &str)]) -> (tempfile::TempDir, SmtGuard) {
        let dir = tempfile::tempdir().unwrap();
        write_sysfs(dir.path(), vulnerabilities);
        let guard = SmtGuard::new(dir.path().into(), false);
        (dir, guard)
    }

    /// The texts are those of Linux 6.12.
    #[test]
    fn smt_is_turned_off_exactly_where_the_kernel_reports_it_as_vulnerable() {
        let off = [
            // Intel up to Skylake.
            ("l1tf", "Mitigation: PTE Inversion; VMX: conditional cache flushes, SMT vulnerable"),
            ("l1tf", "Mitigation: PTE Inversion; VMX: vulnerable"),
            ("l1tf", "Mitigation: PTE Inversion"),
            ("l1tf", "Vulnerable"),
            ("mds", CLEARS),
            ("mds", "Vulnerable; SMT vulnerable"),
            ("mds", "Vulnerable: Clear CPU buffers attempted, no microcode; SMT vulnerable"),
            // Cascade Lake and Ice Lake.
            ("tsx_async_abort", CLEARS),
            ("tsx_async_abort", "Vulnerable"),
            ("mmio_stale_data", CLEARS),
            ("mmio_stale_data", "Vulnerable"),
            ("spectre_v2", "Vulnerable: eIBRS+LFENCE with unprivileged eBPF and SMT"),
            // Zen 1, which lacks STIBP, and Zen 2 with mitigations=off.
            ("retbleed", "Mitigation: untrained return thunk; SMT vulnerable"),
            ("retbleed", "Vulnerable"),
        ];
        let on = [
            ("l1tf", "Mitigation: PTE Inversion; VMX: EPT disabled"),
            ("mds", "Mitigation: Clear CPU buffers; SMT mitigated"),
            ("mds", "Mitigation: Clear CPU buffers; SMT Host state unknown"),
            ("tsx_async_abort", "Mitigation: TSX disabled"),
            ("mmio_stale_data", "Unknown: No mitigations"),
            ("retbleed", "Mitigation: Enhanced IBRS"),
            ("gather_data_sampling", "Mitigation: Microcode"),
            ("reg_file_data_sampling", "Mitigation: Clear Register File"),
            ("spectre_v2", "Vulnerable: eIBRS with unprivileged eBPF"),
            // Zen 2 to 5.
            ("retbleed", "Mitigation: untrained return thunk; SMT enabled with STIBP protection"),
            ("spec_rstack_overflow", "Mitigation: Safe RET"),
            ("spec_rstack_overflow", "Vulnerable: Safe RET, no microcode"),
            ("tsa", "Mitigation: Clear CPU buffers"),
            ("vmscape", "Mitigation: IBPB before exit to userspace"),
        ];
        for (reports, control) in [(off, "off"), (on, "on")] {
            for report in reports {
                let (_dir, guard) = host(&[report]);
                assert_eq!(guard.fault().is_some(), control == "off", "{report:?}");
                assert!(guard.turn_off());
                assert_eq!(guard.read("smt/control"), control, "{report:?}");
                assert_eq!((guard.fault(), guard.finding().verdict()), (None, Verdict::Ok));
            }
        }
    }

    #[test]
    fn smt_is_left_alone_with_core_scheduling_or_without_a_second_thread() {
        let (dir, guard) = host(&[("mds", CLEARS)]);
        let scheduled = SmtGuard::new(dir.path().into(), true);
        assert!(scheduled.turn_off() && scheduled.fault().is_none());
        assert_eq!(guard.read("smt/control"), "on");
        fs::write(dir.path().join("smt/active"), "0\n").unwrap();
        for control in ["on", "forceoff", "notsupported", "notimplemented"] {
            fs::write(dir.path().join("smt/control"), control).unwrap();
            assert!(guard.turn_off() && guard.fault().is_none());
            assert_eq!(guard.read("smt/control"), control);
        }
    }

    #[tokio::test]
    async fn a_failed_switch_is_a_fault_until_a_later_one_outdates_the_capacity() {
        // A write that fails, as in a container, and one that has no effect.
        for (target, why) in [("/", "smt/control: Is a directory"), ("/dev/null", "left threads")] {
            let (dir, guard) = host(&[("mds", CLEARS)]);
            let control = dir.path().join("smt/control");
            fs::remove_file(&control).unwrap();
            std::os::unix::fs::symlink(target, &control).unwrap();
            assert!(!guard.enforce_at_start().await);
            assert!(guard.fault().unwrap().contains("nosmt"));
            let finding = guard.finding();
            assert!(finding.verdict() == Verdict::Error && finding.message.contains(why));

            let mut kept = std::pin::pin!(guard.keep_enforced(false));
            assert!(tokio::time::timeout(CHECK_INTERVAL * 3, &mut kept).await.is_err());
            fs::remove_file(&control).unwrap();
            tokio::time::timeout(LONG, kept).await.unwrap();
            assert_eq!(guard.fault(), None);
        }
    }

    #[tokio::test]
    async fn smt_that_is_turned_on_again_does_not_stay_on() {
        let (dir, guard) = host(&[("mds", CLEARS)]);
        assert!(guard.enforce_at_start().await);
        write_sysfs(dir.path(), &[]);
        assert!(guard.fault().is_some());
        let is_off = async {
            while guard.read("smt/control") != "off" {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = guard.keep_enforced(true) => panic!("the capacity was measured without SMT"),
            off = tokio::time::timeout(LONG, is_off) => off.unwrap(),
        }
    }

    /// Each of these settings would make `/sys` read-only for the agent.
    #[test]
    fn the_unit_file_allows_the_switch() {
        let unit = include_str!("../../drover-agent.service");
        for setting in ["ProtectKernelTunables", "ReadOnlyPaths", "User", "DynamicUser"] {
            assert!(!unit.lines().any(|line| line.starts_with(&format!("{setting}="))));
        }
    }
}
