//! Checks of the host's kernel, files and settings.

use std::path::Path;
use std::time::Duration;

use drover_identity::Credentials;
use drover_proto::v1::Finding;

use crate::domain::{NodeContext, has_bios, has_uefi};
use crate::{huge_pages, shutdown};

/// A certificate is renewed with three and a half days left.
const VALIDITY_MIN: Duration = Duration::from_secs(48 * 3600);
const STATE_FREE_MIB_MIN: u64 = 512;

/// Blocks.
pub(super) fn check(context: &NodeContext, credentials: Option<&Credentials>) -> Vec<Finding> {
    vec![
        kvm(),
        huge_pages(),
        crate::domain::cgroup::finding(),
        firmware(),
        state(&context.places.state),
        certificate(credentials),
        guests_unit(context),
    ]
}

fn kvm() -> Finding {
    match drover_hv::machine::host_cpu() {
        Ok(cpu) => Finding::new("kvm", format!("KVM runs on {}", cpu.vendor)),
        Err(error) => Finding::new("kvm", error.to_string())
            .fail("turn virtualization on in the host's firmware, then modprobe kvm_intel or kvm_amd, and restart the agent"),
    }
}

fn huge_pages() -> Finding {
    let setting =
        huge_pages::chosen(Path::new(huge_pages::SETTING)).unwrap_or_else(|_| "never".into());
    Finding::new("huge-pages", format!("huge pages for guests: {setting}")).warn_if(
        setting == "never" || setting == "deny",
        &format!("guests are faster after: echo advise > {}", huge_pages::SETTING),
    )
}

fn firmware() -> Finding {
    let word = |is_there| if is_there { "installed" } else { "missing" };
    Finding::new("firmware", format!("BIOS {}, UEFI {}", word(has_bios()), word(has_uefi())))
        .warn_if(!has_bios() || !has_uefi(), "apt install seabios ovmf, and restart the agent")
}

fn state(dir: &Path) -> Finding {
    let free_mib = rustix::fs::statvfs(dir).map_or(0, |disk| (disk.f_bavail * disk.f_frsize) >> 20);
    Finding::new("disk", format!("{free_mib} MiB are free in {}", dir.display())).warn_if(
        free_mib < STATE_FREE_MIB_MIN,
        "make room there: without it no domain starts or moves",
    )
}

fn certificate(credentials: Option<&Credentials>) -> Finding {
    let Some(left) = credentials.map(Credentials::expires_in) else {
        return Finding::new("certificate", "the node has none, and speaks without TLS")
            .warn_if(true, "let it join: vpsctl node token NAME");
    };
    Finding::new(
        "certificate",
        format!("the node's certificate is valid for {} more hours", left.as_secs() / 3600),
    )
    .warn_if(left < VALIDITY_MIN, "it is not being renewed: journalctl -u drover-agent says why")
}

fn guests_unit(context: &NodeContext) -> Finding {
    // systemd has such a link for each unit that is active.
    let is_active = Path::new("/run/systemd/units/invocation:drover-guests.service").is_symlink();
    let advice =
        "systemctl start drover-guests; if that fails, journalctl -u drover-guests says why";
    if shutdown::is_under_way(&context.places) {
        return Finding::new("shutdown", "the host is being shut down, and starts no guest")
            .fail(advice);
    }
    // The agent has its variables from the file that the unit reads.
    if is_active && let Some(wrong) = shutdown::wrong_setting(|name| std::env::var(name).ok()) {
        let message = format!("{wrong}: a shutdown would stop the guests within 2 minutes");
        return Finding::new("shutdown", message)
            .warn_if(true, "correct it in /etc/drover/agent.env, and restart the agent");
    }
    let message = if is_active {
        "drover-guests looks after the guests"
    } else {
        "a shutdown of the host would cut its guests' power"
    };
    Finding::new("shutdown", message).warn_if(!is_active, advice)
}
