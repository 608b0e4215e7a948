//! Checks of the host's kernel, files and settings.

use std::path::Path;
use std::time::Duration;

use drover_distribution::Distribution;
use drover_identity::Credentials;
use drover_proto::cpu::paravirtual::check_host;
use drover_proto::v1::Finding;

use crate::domain::NodeContext;
use crate::host::{HAS_KERNEL_TLS, huge_pages};
use crate::shutdown;

/// A certificate is renewed with three and a half days left.
const VALIDITY_MIN: Duration = Duration::from_secs(48 * 3600);
const STATE_FREE_MIB_MIN: u64 = 512;

/// Runs the host checks, except [`image_formats`]. Blocks.
pub(super) fn check(context: &NodeContext, credentials: Option<&Credentials>) -> Vec<Finding> {
    let distribution = Distribution::of_host();
    let mut findings = vec![
        kvm(),
        huge_pages(),
        crate::domain::cgroup::finding(),
        context.data_path.finding(),
        udp_segmentation(),
        migration_encryption(context.migration_encryption, *HAS_KERNEL_TLS),
        context.upgrades.finding(&context.vmm, &context.node),
        context.firmware.finding(distribution),
        state(&context.dirs.state),
        certificate(credentials),
        guests_unit(context),
    ];
    findings.extend(super::features::check(distribution));
    findings
}

fn migration_encryption(is_required: bool, is_supported: bool) -> Finding {
    let finding = |message| Finding::new("migration-encryption", message);
    match (is_required, is_supported) {
        (true, true) => finding("live migrations are encrypted"),
        (true, false) => finding("the kernel lacks kTLS, so live migrations are refused").warn_if(
            true,
            "install the kernel's module tls and restart the agent; on a dedicated migration \
             network, you can set DROVER_MIGRATION_ENCRYPTION=off on all nodes instead",
        ),
        (false, _) => finding(
            "live migrations are unencrypted if the other node also has \
             DROVER_MIGRATION_ENCRYPTION=off",
        ),
    }
}

/// Only a note, because guests work without the offload and a node cannot switch it on.
fn udp_segmentation() -> Finding {
    let message = match drover_vmm_api::tap::has_udp_segmentation(None) {
        Ok(true) => "taps support UDP segmentation offload".to_owned(),
        Ok(false) => "taps lack UDP segmentation offload (Linux 6.2), so guests that enable it \
                      get no vhost-net and have a slower network"
            .to_owned(),
        Err(error) => format!("cannot probe UDP segmentation offload: {error}"),
    };
    Finding::new("udp-offload", message)
}

fn kvm() -> Finding {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    match drover_vmm_api::host::probe_cpu_model() {
        Ok(cpu) if cpu.is_paravirtual() => {
            check_host(&read("/proc/cpuinfo"), &read("/proc/cmdline"))
        }
        Ok(cpu) => Finding::new("kvm", format!("KVM is available on {}", cpu.vendor)),
        Err(error) => Finding::new("kvm", error.to_string()).fail(
            "enable virtualization in the firmware settings, run modprobe kvm_intel or \
                 modprobe kvm_amd, and restart the agent; a host without VT-x or AMD-V needs \
                 modprobe kvm_pvm (see paravirtual.md in the manual)",
        ),
    }
}

fn huge_pages() -> Finding {
    let setting =
        huge_pages::chosen(Path::new(huge_pages::SETTING)).unwrap_or_else(|_| "never".into());
    Finding::new("huge-pages", format!("huge pages for guests: {setting}")).warn_if(
        setting == "never" || setting == "deny",
        &format!("for better guest performance, run: echo advise > {}", huge_pages::SETTING),
    )
}

/// Starts `qemu-nbd`, which can take seconds on a busy host. Blocks.
pub(super) fn image_formats() -> Finding {
    let formats = "VMDK, VHD, VHDX and VDI images";
    let problem = drover_disk_formats::probe().err();
    let message = match &problem {
        None => format!("{formats} can be imported"),
        Some(error) => format!("{formats} cannot be imported: {error}"),
    };
    let advice = Distribution::of_host().install(&["qemu-utils"]);
    Finding::new("image-formats", message).warn_if(problem.is_some(), &advice)
}

fn state(dir: &Path) -> Finding {
    let free_mib = rustix::fs::statvfs(dir).map_or(0, |disk| (disk.f_bavail * disk.f_frsize) >> 20);
    let free = drover_types::format_size(free_mib << 20);
    Finding::new("disk", format!("{free} free in {}", dir.display())).warn_if(
        free_mib < STATE_FREE_MIB_MIN,
        "free up space there: domains cannot start or migrate when the filesystem is full",
    )
}

fn certificate(credentials: Option<&Credentials>) -> Finding {
    let Some(left) = credentials.map(Credentials::expires_in) else {
        return Finding::new("certificate", "the node has no certificate and does not use TLS")
            .warn_if(true, "join the node with a token from: vpsctl node token NAME");
    };
    Finding::new(
        "certificate",
        format!("the node's certificate is valid for {} more hours", left.as_secs() / 3600),
    )
    .warn_if(left < VALIDITY_MIN, "renewal is failing; see journalctl -u drover-agent")
}

fn guests_unit(context: &NodeContext) -> Finding {
    // systemd has such a link for each unit that is active.
    let is_active = Path::new("/run/systemd/units/invocation:drover-guests.service").is_symlink();
    let advice =
        "run systemctl start drover-guests; if that fails, see journalctl -u drover-guests";
    if shutdown::is_under_way(&context.dirs) {
        return Finding::new("shutdown", "the node is shutting down and does not start domains")
            .fail(advice);
    }
    // The agent and the unit read the same environment file.
    if is_active && let Some(wrong) = shutdown::wrong_setting(|name| std::env::var(name).ok()) {
        let message = format!("{wrong}: a shutdown would stop the guests within 2 minutes");
        return Finding::new("shutdown", message)
            .warn_if(true, "correct it in /etc/drover/agent.env, and restart the agent");
    }
    let message = if is_active {
        "drover-guests.service is active and handles domains at shutdown"
    } else {
        "drover-guests.service is inactive: a node shutdown would power off its domains abruptly"
    };
    Finding::new("shutdown", message).warn_if(!is_active, advice)
}
