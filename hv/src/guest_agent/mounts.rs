//! Checks that a Xen disk is unmounted before it is detached.
//!
//! From Linux 5.14 on, blkfront drops a disk as soon as it is asked to, together with all unwritten
//! data.

use std::time::Duration;

use drover_types::XenDisk;
use serde::Deserialize;

use super::{AgentError, GuestAgent};

/// Half of the time that the node agent allows for a call to the VMM.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An entry of `guest-get-fsinfo`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Filesystem {
    /// The mounted device, such as `xvdb1` or `dm-0`.
    name: String,
    /// The underlying block devices.
    disk: Vec<BackingDevice>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BackingDevice {
    dev: String,
}

impl GuestAgent {
    /// Fails if the disk is mounted, or if a running guest agent does not answer. A guest without
    /// an agent passes.
    pub(crate) async fn check_unmounted(&self, disk: XenDisk) -> Result<(), String> {
        verdict(self.call(r#"{"execute":"guest-get-fsinfo"}"#, TIMEOUT).await, disk)
    }
}

fn verdict(answer: Result<String, AgentError>, disk: XenDisk) -> Result<(), String> {
    match answer {
        Ok(answer) if is_mounted(&answer, disk) => Err(format!(
            "/dev/{disk} is mounted in the guest: unmount it, or stop the domain, then detach it"
        )),
        Err(AgentError::Busy { .. } | AgentError::NoAnswer { .. }) => Err(format!(
            "the guest agent has not reported whether /dev/{disk} is mounted: try again, or stop \
             the domain first"
        )),
        _ => Ok(()),
    }
}

fn is_mounted(answer: &str, disk: XenDisk) -> bool {
    let name = disk.to_string();
    let is_on_disk = |device: &str| {
        let suffix = device.trim_start_matches("/dev/").strip_prefix(&name);
        suffix.is_some_and(|suffix| {
            suffix.is_empty() || (disk.partition().is_none() && suffix.parse::<u8>().is_ok())
        })
    };
    let mounted: Vec<Filesystem> = serde_json::from_str(answer).unwrap_or_default();
    mounted.iter().any(|filesystem| {
        is_on_disk(&filesystem.name) || filesystem.disk.iter().any(|below| is_on_disk(&below.dev))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_may_be_mounted_is_refused() {
        let mounts = r#"[{"name":"xvda12","disk":[]}, {"name":"xvdb"},
                         {"name":"dm-0","disk":[{"dev":"/dev/xvdc1"}]}]"#;
        let is_refused = |answer, name| verdict(answer, XenDisk::parse(name).unwrap()).is_err();
        for name in ["xvda", "xvda12", "xvdb", "xvdc"] {
            assert!(is_refused(Ok(mounts.into()), name), "{name}");
        }
        for name in ["xvda1", "xvdd"] {
            assert!(!is_refused(Ok(mounts.into()), name), "{name}");
        }
        assert!(is_refused(Err(AgentError::NoAnswer { waited: TIMEOUT }), "xvdd"));
    }
}
