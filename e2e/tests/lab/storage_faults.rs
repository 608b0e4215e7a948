//! Storage fails under running guests: a power loss, a missing volume group, I/O errors and a full
//! thin pool. No flushed write may be lost, guests must get errors instead of hanging, and other
//! domains and the agent must keep running.

use std::time::{Duration, Instant};

use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::{Error, Result};

use crate::ensure;
use crate::faulty_disk::{
    Disk, POOL, attach, break_disk, has_event, lost_nothing, repair_disk, wait_disk, wait_full,
    wait_pool, with_pool,
};
use crate::scenario::{Scenario, scenario};
use crate::world::World;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(power_is_lost_during_writes).long().exact_timers(),
    scenario!(a_disk_returns_errors).long().exact_timers(),
    scenario!(a_thin_pool_is_full).long().exact_timers(),
];

const HOST: &str = "host3";
/// vpsctl's exit code for insufficient capacity.
const NO_CAPACITY: i32 = 5;
/// A write to a full pool must fail within this time. LVM's default would block it for 60 s.
const FULL_TIMEOUT: Duration = Duration::from_secs(30);
const KERNEL: &str = "/var/lib/drover/boot/vmlinuz";

fn guest(name: &str, number: u8, mib: u32, kib_per_second: u32) -> Guest {
    Guest {
        disk: Some(format!("size={mib}MiB,pool={POOL}")),
        disk_kib: kib_per_second,
        ..Guest::new(name, number)
    }
}

fn create(world: &World, guest: &Guest) -> Result<()> {
    world.succeeds(&guest.create(&world.vpsctl(), Some(HOST))?).map(drop)
}

/// Locates two marker blocks in the unused end of the disk. Only one of them gets flushed.
const MARK: &str = "disk=$(losetup -nO NAME -j /dev/vdc); set -e; at() { echo \
                    $(($(blockdev --getsize64 $disk) / 4096 - $1)); }; ";

/// Flushed writes survive a power loss, on a disk that is shown to lose unflushed ones.
fn power_is_lost_during_writes(world: &mut World) -> Result<()> {
    with_pool(world, HOST, Disk::Volatile, 256, |world| {
        let guest = guest("web1", 11, 64, 2048);
        create(world, &guest)?;
        let before = wait_disk(world, &guest, "two hundred writes", |d| d.flushed > 200)?;
        ensure!(before.wrong == 0, "its disk fails already: {before:?}");
        let ssh = world.lab().ssh(HOST)?;
        let write = |what: &str, place: u32, sync: &str| {
            format!(
                "yes {what} | head -c 4096 | dd of=$disk bs=4096 count=1 iflag=fullblock \
                 oflag=direct seek=$(at {place}) conv=notrunc{sync} status=none; "
            )
        };
        // Stop the VMM first, because a guest flush would also flush the marker.
        let (kept, lost) = (write("kept", 1, ",fsync"), write("lost", 2, ""));
        ssh.run(&format!("{MARK}{kept}pkill -STOP -x drover-vmm; {lost}"))?;
        world.lab().kill(HOST)?;
        world.revive(HOST)?;

        // Without the disk, the volume group is missing. The agent and other domains still run.
        let pool = wait_pool(world, HOST, "failed")?;
        let why = pool["state_reason"].as_str().unwrap_or_default();
        ensure!(why.contains(POOL), "the reason should name the volume group: {pool}");
        let agent = world.cluster.agent_pid(HOST)?;
        create(world, &Guest::new("web2", 12))?;

        attach(world, HOST, Disk::Volatile)?;
        let read = |place: u32| {
            format!(
                "dd if=$disk bs=4096 count=1 skip=$(at {place}) status=none | head -c 4; echo; "
            )
        };
        let marks = world.lab().ssh(HOST)?.run(&format!("{MARK}{}{}", read(1), read(2)))?;
        ensure!(
            marks.starts_with("kept\n") && !marks.contains("lost"),
            "the lab's disk is none with a volatile cache: {marks:?}"
        );
        wait_pool(world, HOST, "ready")?;
        ensure!(world.cluster.agent_pid(HOST)? == agent, "the agent was started again");
        let rests = |state: &str| matches!(state, "failed" | "stopped");
        let at_rest = world.wait_domain("web1", "at rest or running", |d| {
            d.is_running() || d.state.as_deref().is_some_and(rests)
        })?;
        if !at_rest.is_running() {
            world.succeeds(&world.vpsctl().start(&["domain", "start", "web1"])?)?;
        }
        let after =
            wait_disk(world, &guest, "flushes again", |d| d.flushed > d.kept && d.writes > 0)?;
        println!("  flushed up to {}; {} is there after the power cut", before.flushed, after.kept);
        ensure!(after.kept >= before.flushed, "a flushed write is lost: {before:?}, {after:?}");
        ensure!(after.wrong == 0, "its disk is damaged: {after:?}");
        delete(world, &["web1", "web2"])
    })
}

/// The guest gets I/O errors but keeps running, and other guests are unaffected. No partial volumes
/// remain, and flushed data is intact after the repair.
fn a_disk_returns_errors(world: &mut World) -> Result<()> {
    with_pool(world, HOST, Disk::Breakable, 256, |world| {
        let watch = world.domain_with_client(&Guest::new("web2", 12), HOST)?;
        let guest = guest("web1", 11, 64, 2048);
        create(world, &guest)?;
        wait_disk(world, &guest, "forty writes", |d| d.flushed > 40)?;
        let vmms = world.cluster.vmm_pids(HOST)?;
        let agent = world.cluster.agent_pid(HOST)?;

        break_disk(world, HOST)?;
        let broken = wait_disk(world, &guest, "errors", |d| d.failed > 2)?;
        lost_nothing(&broken)?;
        world.wait_domain("web1", "reports it", |d| d.state_reason.contains("I/O errors"))?;
        let pool = wait_pool(world, HOST, "failed")?;
        println!("  the pool: {}", pool["state_reason"]);
        has_event(world, HOST, "POOL_TROUBLED")?;
        let vpsctl = world.vpsctl();
        let disk = format!("size=8MiB,pool={POOL}");
        let line = ["domain", "create", "web3", "--memory", "128MiB", "--kernel", KERNEL];
        world.refuses(&[&line[..], &["--disk", &disk]].concat(), NO_CAPACITY, &[POOL])?;
        let refused = vpsctl.call(&["snapshot", "create", "web1", "of-broken"])?;
        println!("  a snapshot: exit code {}: {}", refused.code, refused.err.trim_end());
        ensure!(refused.code != 0, "a snapshot of a broken disk: {}", refused.out);
        ensure!(refused.err.contains(POOL), "it should name the pool: {}", refused.err);
        ensure!(world.cluster.vmm_pids(HOST)? == vmms, "a VMM has ended");
        ensure!(world.cluster.agent_pid(HOST)? == agent, "the agent has ended");
        world.unnoticed(watch)?;

        // After a metadata write error, a thin pool stays read-only until the operator runs the
        // command in its status.
        repair_disk(world, HOST)?;
        world.succeeds(&vpsctl.start(&["domain", "stop", "web1"])?)?;
        let why = pool["state_reason"].as_str().unwrap_or_default();
        let way = why.split_once(" and run: ").and_then(|(_, ways)| ways.split(';').next());
        let Some(way) = way else {
            return Err(Error::other(format!("it should say what puts it right: {pool}")));
        };
        world.lab().ssh(HOST)?.run(way)?;
        wait_pool(world, HOST, "ready")?;
        has_event(world, HOST, "POOL_READY")?;
        world.succeeds(&vpsctl.start(&["domain", "start", "web1"])?)?;
        let after = wait_disk(world, &guest, "flushes again", |d| d.writes > 20)?;
        println!("  flushed up to {}; {} is there", broken.flushed, after.kept);
        ensure!(after.kept >= broken.flushed, "a flushed write is lost: {broken:?}, {after:?}");
        ensure!(after.wrong == 0, "its disk is damaged: {after:?}");
        let left = world.volumes_in(HOST, POOL)?;
        ensure!(left.len() == 1, "more than its volume is there: {left:?}");
        world.succeeds(&vpsctl.start(&["snapshot", "create", "web1", "of-whole"])?)?;
        vpsctl.run(&["snapshot", "delete", "of-whole", "--yes"])?;
        delete(world, &["web1", "web2"])
    })
}

/// A filling pool is reported and refuses new volumes. Once it is full, allocating writes fail at
/// once while others succeed. Extending the pool restores service.
fn a_thin_pool_is_full(world: &mut World) -> Result<()> {
    with_pool(world, HOST, Disk::Breakable, 64, |world| {
        // A volume that Drover does not manage fills most of the pool.
        let others = format!(
            "set -e; lvcreate -q -y -V 48M --thinpool thin -n others {POOL}; \
             dd if=/dev/zero of=/dev/{POOL}/others bs=1M count=46 oflag=direct status=none"
        );
        world.lab().ssh(HOST)?.run(&others)?;
        // A few hundred writes allocate all 32 blocks that this guest uses.
        let settled = guest("web1", 11, 8, 4096);
        create(world, &settled)?;
        wait_disk(world, &settled, "all its blocks", |d| d.flushed > 450)?;
        // Allocate the first block too, as a partition table would. In a full pool, the kernel
        // fails flushes of a volume whose first block is unallocated.
        let first = format!(
            "dd if=/dev/zero of=$(ls /dev/{POOL}/drover_volume_*) bs=64K count=1 oflag=direct \
             status=none"
        );
        world.lab().ssh(HOST)?.run(&first)?;
        // Fill the pool slowly enough to observe the intermediate state.
        let greedy = guest("web2", 12, 512, 512);
        create(world, &greedy)?;

        wait_pool(world, HOST, "filling")?;
        has_event(world, HOST, "POOL_TROUBLED")?;
        let disk = format!("size=8MiB,pool={POOL}");
        let line = ["domain", "create", "web3", "--memory", "128MiB", "--kernel", KERNEL];
        world.refuses(&[&line[..], &["--disk", &disk]].concat(), NO_CAPACITY, &[POOL])?;

        wait_full(world, HOST)?;
        let begin = Instant::now();
        let full = wait_disk(world, &greedy, "errors", |d| d.failed > 0)?;
        let seconds = begin.elapsed().as_secs_f64();
        println!("  errors {seconds:.1} s after it was full: {full:?}");
        ensure!(begin.elapsed() < FULL_TIMEOUT, "its writes were held back: {full:?}");
        lost_nothing(&full)?;
        let pool = wait_pool(world, HOST, "failed")?;
        println!("  the pool: {}", pool["state_reason"]);
        let before = wait_disk(world, &settled, "an answer", |_| true)?;
        let goes_on = |d: &DiskFigures| d.writes > before.writes + 64;
        let after = wait_disk(world, &settled, "writes to its allocated blocks", goes_on)?;
        ensure!(after.wrong == 0, "writes to allocated blocks failed in the full pool: {after:?}");

        let extend = format!("lvextend -q -L +96M {POOL}/thin");
        world.lab().ssh(HOST)?.run(&extend)?;
        wait_pool(world, HOST, "ready")?;
        has_event(world, HOST, "POOL_READY")?;
        let before = wait_disk(world, &greedy, "an answer", |_| true)?;
        let after = wait_disk(world, &greedy, "writes again", |d| d.flushed > before.flushed + 16)?;
        lost_nothing(&after)?;
        delete(world, &["web1", "web2"])?;
        world.lab().ssh(HOST)?.run(&format!("lvremove -q -y {POOL}/others")).map(drop)
    })
}

fn delete(world: &World, names: &[&str]) -> Result<()> {
    for name in names {
        world.succeeds(&world.vpsctl().start(&["domain", "delete", name, "--force"])?)?;
    }
    Ok(())
}
