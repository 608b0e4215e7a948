//! Brings hot-added vCPUs and memory online, as udev does in an ordinary guest.

use std::fs;
use std::time::{Duration, Instant};

use crate::{Result, context, read_text};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for a new vCPU and a new memory block, and brings them online.
pub(crate) fn check() -> Result<String> {
    let deadline = Instant::now() + TIMEOUT;
    for kind in ["cpu", "memory"] {
        while bring_online(kind)? == 0 {
            if Instant::now() > deadline {
                return Err(format!("the guest has not noticed the added {kind}"));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    Ok(format!(
        "added a vCPU and memory; vCPUs {} are online",
        read_text("/sys/devices/system/cpu/online")?
    ))
}

/// Returns the number of devices that were offline.
fn bring_online(kind: &str) -> Result<usize> {
    let devices = fs::read_dir(format!("/sys/devices/system/{kind}")).map_err(context(kind))?;
    let mut count = 0;
    for file in devices.flatten().map(|device| device.path().join("online")) {
        if fs::read_to_string(&file).is_ok_and(|state| state.trim() == "0") {
            fs::write(&file, "1").map_err(context(file.display()))?;
            count += 1;
        }
    }
    Ok(count)
}
