//! Hardware that real servers have and the lab's defaults lack: 4Kn disks and slow pools.

use std::time::{Duration, Instant};

use drover_e2e::guests::Guest;
use drover_e2e::vps::{self, Vps};
use drover_e2e::{Result, image};

use crate::ensure;
use crate::faulty_disk::{self, Disk, with_pool};
use crate::scenario::{Scenario, scenario};
use crate::world::World;
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(an_ordinary_image_boots_from_4k_sectors_and_migrates).long(),
    scenario!(a_guest_resumes_from_a_slow_pool).long(),
];

const IMAGE: &str = "on-4k-sectors";
const PRINT_HARDWARE: &str = "cat /sys/block/vda/queue/logical_block_size \
                              /proc/sys/kernel/random/boot_id; sudo cat /proc/mtrr";

fn an_ordinary_image_boots_from_4k_sectors_and_migrates(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    with_pool(world, "host1", Disk::Sectors4K, 3000, |world| {
        with_pool(world, "host2", Disk::Breakable, 1000, boot_and_migrate)
    })
}

/// Boots through SeaBIOS, which accepts only 512-byte sectors, and which sets an MTRR.
fn boot_and_migrate(world: &mut World) -> Result<()> {
    let (vpsctl, pool) = (world.vpsctl(), faulty_disk::POOL);
    let file = image::ensure_layout("hybrid")?.to_string_lossy().into_owned();
    vpsctl.run(&["image", "import", IMAGE, "--file", &file, "--node", "host1", "--pool", pool])?;
    let mut vps = Vps::quick(&world.cluster, "vps1");
    (vps.image, vps.pool, vps.disk_gib) = (IMAGE.into(), pool.into(), 2);
    vps.flags = vec!["--firmware=bios".into()];
    world.succeeds(&vps.create(&vpsctl, Some("host1"))?)?;
    vps.wait_ssh(&world.cluster)?;
    let before = vps.run(&world.cluster, PRINT_HARDWARE)?;
    ensure!(before.starts_with("512\n") && before.contains("uncachable"), "{before}");

    crate::handoff::upgrade(world, "host1")?;

    // Each write covers only a part of one of the host's sectors.
    let write = "head -c 1M /dev/urandom > data && sudo fstrim / && \
                 dd if=data of=copy bs=1536 count=100 oflag=direct status=none";
    vps.run(&world.cluster, write)?;
    run_operation(world, &["domain", "migrate", "vps1", "--to", "host2"])?;
    run_operation(world, &["domain", "migrate", "vps1", "--to", "host1"])?;
    let after = vps.run(&world.cluster, PRINT_HARDWARE)?;
    ensure!(after == before, "the guest's hardware has changed from {before} to {after}");
    vps.reboot(&world.cluster)?;
    vps.run(&world.cluster, "cmp --bytes 153600 data copy")?;
    run_operation(world, &["domain", "delete", "vps1", "--force"])?;
    vpsctl.run(&["image", "delete", IMAGE, "--yes"])?;
    version_1_stays_on_4k_sectors(world)
}

fn version_1_stays_on_4k_sectors(world: &World) -> Result<()> {
    let vpsctl = world.vpsctl();
    let disk = Some(format!("size=16MiB,pool={}", faulty_disk::POOL));
    vpsctl.run(&["cluster", "policy", "set", "machine-version=1", "--yes"])?;
    world.succeeds(&Guest { disk, ..Guest::new("web1", 11) }.create(&vpsctl, Some("host1"))?)?;
    vpsctl.run(&["cluster", "policy", "set", "machine-version=8"])?;
    run_operation(world, &["domain", "stop", "web1", "--force"])?;
    run_operation(world, &["domain", "start", "web1"])?;
    let refused = vpsctl.call(&["domain", "migrate", "web1", "--to", "host2"])?;
    ensure!(refused.err.contains("512-byte sectors, but the domain needs 4096"), "{refused:?}");
    run_operation(world, &["domain", "delete", "web1", "--force"]).map(drop)
}

/// At 1 MB/s, the restore outlasts the agent's timeout for a VMM that does not respond.
fn a_guest_resumes_from_a_slow_pool(world: &mut World) -> Result<()> {
    const START_TIMEOUT: Duration = Duration::from_secs(60);
    const LIMIT: &str = "systemctl set-property --runtime drover-agent IOReadBandwidthMax=";
    let guest = Guest { fill_mib: 32, ..Guest::new("web1", 11) };
    drop(world.domain_with_client(&guest, "host1")?);
    let boot_id = world.lab().netns().run(|| guest.boot_id())?;
    run_operation(world, &["domain", "save", "web1"])?;
    let ssh = world.lab().ssh("host1")?;
    ssh.run(&format!("{LIMIT}'/dev/vdc 1M'"))?;
    let began = Instant::now();
    let resumed = run_operation(world, &["domain", "start", "web1"]);
    let took = began.elapsed();
    ssh.run(LIMIT).and(resumed)?;
    println!("  resumed in {took:.0?}");
    ensure!(took > START_TIMEOUT, "the pool was not throttled");
    ensure!(world.lab().netns().run(|| guest.boot_id())? == boot_id, "the guest has rebooted");
    world.lab().netns().run(|| guest.check_memory())
}
