//! Checks whether LVM scans block devices whose content guests control.

use std::path::Path;
use std::time::Duration;

use crate::command::run;

/// `lvmconfig` reads only files, and `vpsctl doctor` waits 8 s for a node.
const TIME_MAX: Duration = Duration::from_secs(5);

/// Whether LVM ignores the devices of a driver, such as `rbd`. `None` without LVM.
#[must_use]
pub fn lvm_ignores(driver: &str) -> Option<bool> {
    let args =
        ["lvmconfig", "--typeconfig", "full", "devices/global_filter", "devices/use_devicesfile"];
    let settings = String::from_utf8(run("lvm", &args, TIME_MAX).ok()?).ok()?;
    let has_list = settings.contains("use_devicesfile=1")
        && Path::new("/etc/lvm/devices/system.devices").exists();
    Some(has_list || rejects(&settings, driver))
}

/// Recognises the usual filters: one that rejects the devices by name, or all unlisted devices.
fn rejects(settings: &str, driver: &str) -> bool {
    let mut patterns = settings.split('"').skip(1).step_by(2).filter_map(|rule| {
        let (action, delimited) = rule.split_at_checked(1)?;
        Some((action, delimited.get(1..delimited.len().checked_sub(1)?)?))
    });
    let first = patterns.find(|(_, pattern)| pattern.contains(driver) || *pattern == ".*");
    first.is_some_and(|(action, _)| action == "r")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_rule_that_matches_rbd_devices_decides() {
        let rejects_rbd = |settings| rejects(settings, "rbd");
        assert!(rejects_rbd(r#"global_filter="r|^/dev/rbd|""#));
        assert!(rejects_rbd(r#"global_filter=["a|/dev/sda|","r/.*/"]"#));
        assert!(!rejects_rbd(r#"global_filter=["a|.*|","r|/dev/rbd.*|"]"#));
        assert!(!rejects_rbd(r#"global_filter=["r|/dev/zd.*|",""]"#));
    }
}
