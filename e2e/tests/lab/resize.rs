//! Resizes the disk and memory of a running VPS, and checks operations while its guest agent hangs.

use std::time::Duration;

use drover_e2e::process::wait_for;
use drover_e2e::vps::{self, Vps};
use drover_e2e::{Error, Result};
use serde_json::Value;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(a_vps_changes_its_size).long()];

/// Timeout for creating or copying a disk on emulated cores.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);

fn a_vps_changes_its_size(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let vps = Vps::quick(&world.cluster, "vps1");
    let vpsctl = world.vpsctl();
    let succeeds = |operation: String| -> Result<Value> {
        let ended = world.cluster.wait_operation(&operation, COPY_TIMEOUT)?;
        ensure!(ended["state"] == "succeeded", "{operation} should succeed: {ended:#}");
        Ok(ended)
    };
    succeeds(vps.create(&vpsctl, Some("host1"))?)?;
    vps.wait_ssh(&world.cluster)?;
    let agent_answers = || {
        wait_for("the guest's agent", TIMEOUT, || {
            Ok(vpsctl.json(&["domain", "guest", "vps1"]).ok())
        })
    };
    agent_answers()?;

    // The filesystem grows with the disk, without a command in the guest.
    let grown = succeeds(vpsctl.start(&["domain", "resize", "vps1", "--disk", "0=2GiB"])?)?;
    let has_grown = || -> Result<Option<u32>> {
        let size = vps.run(&world.cluster, "df --output=size -BM / | tail -1")?;
        let mib = size.trim().trim_end_matches('M').parse().ok();
        Ok(mib.filter(|mib: &u32| *mib > 1800))
    };
    // The operation waits only a minute, and an emulated guest may take longer.
    wait_for("a larger filesystem", TIMEOUT, has_grown)
        .map_err(|error| Error::other(format!("{error}: {grown:#}")))?;
    ensure_status(&grown, "/ was grown to 2 GiB")
        .or_else(|_| ensure_status(&grown, "the guest is still growing"))?;

    // With a hung guest agent, a snapshot is taken without freezing, and migration still works.
    vps.run(&world.cluster, "sudo pkill -STOP -x qemu-ga")?;
    succeeds(vpsctl.start(&["snapshot", "create", "vps1", "hung"])?)?;
    let snapshot = vpsctl.json(&["snapshot", "show", "hung"])?;
    ensure!(snapshot["quiesced"] == false, "it says that it was frozen: {snapshot:#}");
    succeeds(vpsctl.start(&["domain", "migrate", "vps1", "--to", "host2"])?)?;
    world.wait_domain("vps1", "runs on host2", |d| d.is_running() && d.host() == "host2")?;
    vps.run(&world.cluster, "sudo pkill -CONT -x qemu-ga")?;
    agent_answers()?;
    vps.run(&world.cluster, "touch written && sync")?;
    vpsctl.run(&["snapshot", "delete", "hung", "--yes"])?;

    // This size cannot be hot-added, so it takes effect when the guest reboots.
    let resized = succeeds(vpsctl.start(&["domain", "resize", "vps1", "--memory", "630MiB"])?)?;
    ensure_status(&resized, "630 MiB after the next start or reboot")?;
    let look = "grep MemTotal /proc/meminfo";
    let before = vps.run(&world.cluster, look)?;
    vps.reboot(&world.cluster)?;
    let after = vps.run(&world.cluster, look)?;
    let more = memory_kib(&after)?.saturating_sub(memory_kib(&before)?);
    ensure!(more > 100 << 10, "it has {more} KiB more than before: {before} {after}");
    println!("  {}", after.trim_end());
    Ok(())
}

/// Asserts on an operation's final status message.
fn ensure_status(operation: &Value, words: &str) -> Result<()> {
    let printed = operation["status_message"].as_str().unwrap_or_default();
    ensure!(printed.contains(words), "no {words:?} in {operation:#}");
    Ok(())
}

fn memory_kib(meminfo: &str) -> Result<u64> {
    let number = meminfo.split_whitespace().rev().nth(1).and_then(|text| text.parse().ok());
    number.ok_or_else(|| Error::other(format!("no MemTotal: {meminfo}")))
}
