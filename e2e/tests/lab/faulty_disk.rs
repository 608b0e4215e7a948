//! A second pool on a disk with fault injection. It uses the last GiB of the host's data disk,
//! which the first volume group leaves free.

use std::time::Duration;

use drover_e2e::cluster::list;
use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result};
use serde_json::Value;

use crate::ensure;
use crate::world::{TIMEOUT, World};

/// The pool, and its volume group.
pub(crate) const POOL: &str = "fragile";
/// The agent's pool setting, with overcommit.
const FLAG: &str = "fragile=lvm:fragile/thin,overcommit=50";
/// Shell snippet that sets the disk's start and size, in 512-byte sectors.
const PLACE: &str = "set -e; size=2097152; start=$(($(blockdev --getsz /dev/vdc) - size)); ";
/// Shell snippet that sets `$disk` to the device's path.
const FIND: &str = "disk=$(losetup -nO NAME || true); disk=${disk:-/dev/mapper/lab_disk}; ";
/// The kernel detects a broken thin pool only at the next metadata write, which failing guest
/// writes trigger unpredictably. Delays of 60 to 100 s were observed.
const POOL_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a boot and a few hundred flushed writes on a shared emulated core.
const DISK_TIMEOUT: Duration = Duration::from_secs(360);
const SETTINGS: &str = "/etc/drover/agent.env";

/// The device below the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disk {
    /// A disk with a volatile write cache, simulated by the host's page cache. Background writeback
    /// is disabled, so unflushed data is lost on power failure.
    Volatile,
    /// A disk whose writes fail after [`break_disk`].
    Breakable,
    /// A disk with 4,096-byte logical sectors (4Kn). It is a sparse file of 3 GiB, so that it can
    /// hold a Debian image.
    Sectors4K,
}

impl Disk {
    fn attach(self) -> String {
        let how = match self {
            Self::Volatile => {
                "echo 0 > /proc/sys/vm/dirty_writeback_centisecs; \
                 echo 360000 > /proc/sys/vm/dirty_expire_centisecs; modprobe loop; \
                 losetup --find --offset $((start * 512)) --sizelimit $((size * 512)) /dev/vdc"
            }
            Self::Sectors4K => {
                "file=/var/tmp/4kn; truncate --size 3G $file; modprobe loop; \
                 losetup --find --sector-size 4096 --direct-io=on $file; rm $file"
            }
            Self::Breakable => "dmsetup create lab_disk --table \"0 $size linear /dev/vdc $start\"",
        };
        format!("{PLACE}{how}; udevadm settle; ")
    }
}

/// Runs a test with the pool on a host, and removes the pool even if the test fails.
pub(crate) fn with_pool(
    world: &mut World,
    host: &str,
    disk: Disk,
    mib: u32,
    work: impl FnOnce(&mut World) -> Result<()>,
) -> Result<()> {
    make(world, host, disk, mib)?;
    let worked = work(world);
    if worked.is_err() {
        // Best-effort cleanup, which must not hide the original error.
        let _ = force_remove_pool(world, host);
        return worked;
    }
    remove_pool(world, host)
}

fn make(world: &World, host: &str, disk: Disk, mib: u32) -> Result<()> {
    let script = format!(
        "{}{FIND}vgcreate --quiet --yes {POOL} $disk; lvcreate --quiet --yes --type thin-pool \
         --size {mib}M --poolmetadatasize 4M --chunksize 64K --name thin {POOL}; \
         sed -i 's|^DROVER_POOLS=.*|&;{FLAG}|' {SETTINGS}; sync",
        disk.attach()
    );
    world.lab().ssh(host)?.run(&script)?;
    restart_agent(world, host)?;
    wait_pool(world, host, "ready").map(drop)
}

/// Reattaches the disk after the host has rebooted.
pub(crate) fn attach(world: &World, host: &str, disk: Disk) -> Result<()> {
    world.lab().ssh(host)?.run(&format!("{}:", disk.attach())).map(drop)
}

fn remove_pool(world: &World, host: &str) -> Result<()> {
    wait_for("a pool without volumes", TIMEOUT, || {
        Ok(world.volumes_in(host, POOL)?.is_empty().then_some(()))
    })
    .map_err(|e| Error::other(format!("{e}: {:?}", world.volumes_in(host, POOL))))?;
    let ssh = world.lab().ssh(host)?;
    ssh.run(&format!("sed -i 's|;{FLAG}||' {SETTINGS}"))?;
    restart_agent(world, host)?;
    let script = format!(
        "{PLACE}{FIND}vgremove --quiet --force --force --yes {POOL}; \
         pvremove --quiet --force --force --yes $disk; udevadm settle; \
         case $disk in /dev/loop*) losetup -d $disk;; *) dmsetup remove --retry lab_disk;; esac; \
         echo 500 > /proc/sys/vm/dirty_writeback_centisecs; \
         echo 3000 > /proc/sys/vm/dirty_expire_centisecs"
    );
    ssh.run(&script).map(drop)
}

fn force_remove_pool(world: &World, host: &str) -> Result<()> {
    if !world.lab().is_running(host)? {
        world.lab().start(host)?;
        world.cluster.wait_agent(host, None)?;
    }
    let _ = repair_disk(world, host);
    for domain in world.cluster.domains()? {
        let delete = ["domain", "delete", &domain.name, "--force"];
        world.ends(&world.vpsctl().start(&delete)?)?;
    }
    remove_pool(world, host)
}

/// Restarts the agent without affecting guests, as an upgrade does.
fn restart_agent(world: &World, host: &str) -> Result<()> {
    let before = world.cluster.agent_pid(host)?;
    world.lab().ssh(host)?.run("systemctl restart drover-agent")?;
    world.cluster.wait_agent(host, before).map(drop)
}

/// Each write to the disk fails from now on; it can still be read.
pub(crate) fn break_disk(world: &World, host: &str) -> Result<()> {
    table(world, host, "flakey /dev/vdc $start 0 3600 1 error_writes")
}

/// Makes the disk writable again.
pub(crate) fn repair_disk(world: &World, host: &str) -> Result<()> {
    table(world, host, "linear /dev/vdc $start")
}

fn table(world: &World, host: &str, table: &str) -> Result<()> {
    let script = format!(
        "{PLACE}dmsetup reload lab_disk --table \"0 $size {table}\"; \
         dmsetup suspend --nolockfs lab_disk; dmsetup resume lab_disk"
    );
    world.lab().ssh(host)?.run(&script).map(drop)
}

/// Waits until the API reports the pool in this state, and returns the pool.
pub(crate) fn wait_pool(world: &World, host: &str, state: &str) -> Result<Value> {
    let name = format!("nodes/{host}/pools/{POOL}");
    let mut last = Value::Null;
    wait_for(&format!("{name}: {state}"), POOL_TIMEOUT, || {
        let pools = world.vpsctl().json(&["pool", "list"])?;
        last = list(&pools).find(|pool| pool["name"] == *name).cloned().unwrap_or_default();
        Ok((last["state"] == *state).then(|| last.clone()))
    })
    .map_err(|e| Error::other(format!("{e}; it is {last}")))
}

/// Waits until the kernel reports the thin pool as out of space.
pub(crate) fn wait_full(world: &World, host: &str) -> Result<()> {
    let status = format!("dmsetup status {POOL}-thin-tpool");
    wait_for("a full thin pool", TIMEOUT, || {
        let status = world.lab().ssh(host)?.run(&status)?;
        Ok(status.contains("out_of_data_space").then_some(()))
    })
}

/// Waits for an event of this kind about the host's pool.
pub(crate) fn has_event(world: &World, host: &str, kind: &str) -> Result<()> {
    let subject = format!("nodes/{host}");
    wait_for(&format!("an event {kind}"), TIMEOUT, || {
        let events = world.vpsctl().run(&["events", "--subject", &subject])?;
        let found = events.lines().any(|line| line.contains(kind) && line.contains(POOL));
        Ok(found.then_some(()))
    })
}

/// Waits until the guest's disk counters satisfy the condition.
pub(crate) fn wait_disk(
    world: &World,
    guest: &Guest,
    what: &str,
    good: impl Fn(&DiskFigures) -> bool,
) -> Result<DiskFigures> {
    let mut last = None;
    wait_for(&format!("{}: {what}", guest.name), DISK_TIMEOUT, || {
        let now = world.lab().netns().run(|| Ok(DiskFigures::of(guest).ok()))?;
        last = now.or(last);
        Ok(now.filter(|figures| good(figures)))
    })
    .map_err(|e| Error::other(format!("{e}; it said {last:?}")))
}

/// Asserts that the guest saw only I/O errors, and no corrupt data.
pub(crate) fn lost_nothing(figures: &DiskFigures) -> Result<()> {
    ensure!(figures.wrong == figures.failed, "blocks are not as written: {figures:?}");
    Ok(())
}
