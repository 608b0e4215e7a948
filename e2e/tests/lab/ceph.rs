//! Domains whose disks are in a Ceph RBD pool.

use std::time::Duration;

use drover_e2e::ceph::{self, Ceph};
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result, pools, vps};
use serde_json::Value;

use crate::ensure;
use crate::faulty_disk::wait_disk;
use crate::marked_disk::{self, MarkedDisk};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::{self, run_operation};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_migration_copies_no_disk).long(),
    scenario!(snapshots_resize_and_discard).long(),
    scenario!(a_running_disk_moves_between_lvm_and_ceph).long(),
    scenario!(a_xen_vps_is_rescued_and_backed_up).long(),
    scenario!(a_full_pool_loses_no_write).long(),
    scenario!(a_killed_agent_leaves_nothing_behind).long(),
];

/// Runs `body` with the RBD pool on all hosts. Afterwards it deletes all domains, and checks that
/// they leave no mapping and no RBD image.
pub(crate) fn with_pool(
    world: &mut World,
    body: impl FnOnce(&World, &Ceph) -> Result<()>,
) -> Result<()> {
    let ceph = Ceph::start(world.lab())?;
    ceph.add_pool(&world.cluster)?;
    body(world, &ceph)?;
    world.reset()?;
    marked_disk::delete_image(world)?;
    let mut left = Vec::new();
    wait_for("an empty RBD pool", TIMEOUT, || {
        left = ceph.images()?;
        for host in world.lab().hosts()? {
            left.extend(mappings(world, &host)?);
        }
        Ok(left.is_empty().then_some(()))
    })
    .map_err(|error| Error::other(format!("{error}: {left:?}")))?;
    ceph.remove_pool(&world.cluster)
}

/// The images of volumes that a host has mapped, and the links to them.
fn mappings(world: &World, host: &str) -> Result<Vec<String>> {
    let list = "cat /sys/bus/rbd/devices/*/name 2>/dev/null; find /run/drover-rbd -type l 2>/dev/null; true";
    Ok(world.lab().ssh(host)?.run(list)?.lines().map(str::to_owned).collect())
}

fn wait_unmapped(world: &World, host: &str) -> Result<()> {
    wait_for(&format!("{host} without mappings"), TIMEOUT, || {
        Ok(mappings(world, host)?.is_empty().then_some(()))
    })
}

/// Migrates a writing guest, and waits until it has verified more blocks.
pub(crate) fn migrate(world: &World, guest: &Guest, flags: &[&str]) -> Result<Value> {
    let moved = run_operation(world, &[&["domain", "migrate", &guest.name], flags].concat())?;
    let before = wait_disk(world, guest, "an answer", |_| true)?;
    let after = wait_disk(world, guest, "more writes", |now| now.writes > before.writes + 16)?;
    ensure!(after.wrong == 0, "writes were lost by migrating {flags:?}: {after:?}");
    println!("  {}: downtime {} µs", flags.join(" "), moved["migration"]["pause_us"]);
    Ok(moved["migration"].clone())
}

fn migrate_without_disk(world: &World, guest: &Guest, from: &str, to: &str) -> Result<()> {
    let report = migrate(world, guest, &["--to", to])?;
    ensure!(report["disk_bytes_sent"].as_u64().unwrap_or(0) == 0, "the disk was sent: {report:#}");
    wait_unmapped(world, from)
}

/// The disk is small, so that the guest soon reads back what it wrote on the other host.
pub(crate) fn writer(pool: &str) -> Guest {
    Guest { disk: Some(format!("size=4MiB,pool={pool}")), disk_kib: 512, ..Guest::new("web1", 11) }
}

fn a_migration_copies_no_disk(world: &mut World) -> Result<()> {
    with_pool(world, |world, ceph| {
        let guest = writer(ceph::POOL);
        let watch = world.domain_with_client(&guest, "host1")?;
        let images = ceph.images()?;
        migrate_without_disk(world, &guest, "host1", "host2")?;
        ensure!(ceph.images()? == images, "the volume is no longer {images:?}");
        let blocked = ceph.tool(&["ceph", "osd", "blocklist", "ls"])?;
        ensure!(!blocked.contains("10.77.0.10"), "a host was fenced: {blocked}");
        world.unnoticed(watch)?;
        world.ran_only_on(&guest, &["host1", "host2"])
    })
}

fn a_running_disk_moves_between_lvm_and_ceph(world: &mut World) -> Result<()> {
    with_pool(world, |world, ceph| {
        let guest = writer("ssd");
        let watch = world.domain_with_client(&guest, "host1")?;
        migrate(world, &guest, &["--to", "host2", "--pool", ceph::POOL])?;
        ensure!(ceph.images()?.len() == 1, "one volume should be in Ceph: {:?}", ceph.images()?);
        wait_for("the old volume's deletion", TIMEOUT, || {
            Ok(world.volumes_on("host1")?.is_empty().then_some(()))
        })?;
        migrate_without_disk(world, &guest, "host2", "host3")?;
        migrate_without_disk(world, &guest, "host3", "host2")?;
        migrate(world, &guest, &["--to", "host1", "--pool", "ssd"])?;
        wait_for("the RBD image's deletion", TIMEOUT, || {
            Ok(ceph.images()?.is_empty().then_some(()))
        })?;
        world.unnoticed(watch)?;
        world.ran_only_on(&guest, &["host1", "host2", "host3", "host2", "host1"])
    })
}

fn snapshots_resize_and_discard(world: &mut World) -> Result<()> {
    with_pool(world, |world, ceph| {
        let guest = MarkedDisk::boot(world, &[ceph::POOL], "host1")?;
        guest.mark("vda", "first")?;
        run_operation(world, &["snapshot", "create", "web1", "one"])?;
        guest.mark("vda", "second")?;

        run_operation(world, &["domain", "resize", "web1", "--disk", "0=128MiB"])?;
        guest.shell("until [ $(cat /sys/block/vda/size) = 262144 ]; do sleep 1; done")?;
        guest.shell("yes | dd of=/dev/vda bs=1M seek=100 count=4 iflag=fullblock conv=fsync")?;
        let has_data = || {
            let volume = ceph.images()?.into_iter().find(|name| name.starts_with("drover_volume_"));
            let path = format!("{}/{}", ceph::NAMESPACE, volume.unwrap_or_default());
            let extents = ceph.tool(&["rbd", "diff", "--format=json", &path])?;
            Ok::<_, Error>(extents.contains(&format!("\"offset\":{},", 100 << 20)))
        };
        ensure!(has_data()?, "the new part of the disk should hold data");
        guest.shell(&format!("blkdiscard -o {} /dev/vda", 64 << 20))?;
        ensure!(!has_data()?, "the discard has freed nothing");

        // Another node restores the snapshot without copying it.
        for command in [
            &["domain", "stop", "web1"][..],
            &["domain", "migrate", "web1", "--to", "host2"],
            &["snapshot", "restore", "one", "--yes"],
            &["domain", "start", "web1"],
        ] {
            run_operation(world, command)?;
        }
        guest.expect("vda", "first")?;
        wait_unmapped(world, "host1")?;
        // On an emulated host, the checks of Ceph take longer than one call waits.
        let doctor = wait_for("the checks of Ceph", TIMEOUT, || {
            let doctor = world.vpsctl().call(&["doctor", "--node", "host2", "--all"])?.out;
            Ok(doctor.contains("ceph-access").then_some(doctor))
        })?;
        for check in ["ceph-key", "ceph-access", "ceph-fencing", "ceph-balancer", "lvm-filter"] {
            let line = doctor.lines().find(|line| line.contains(check));
            ensure!(
                line.is_some_and(|line| line.starts_with("ok")),
                "{check} should pass: {doctor}"
            );
        }
        Ok(())
    })
}

fn a_xen_vps_is_rescued_and_backed_up(world: &mut World) -> Result<()> {
    with_pool(world, |world, _| {
        xen::recover_a_file(world, ceph::POOL)?;
        world.vpsctl().run(&["domain", "delete", "vps1", "--force", "--yes"])?;
        world.vpsctl().run(&["image", "delete", vps::IMAGE, "--yes"]).map(drop)
    })
}

fn a_full_pool_loses_no_write(world: &mut World) -> Result<()> {
    with_pool(world, |world, ceph| {
        let guest = writer(ceph::POOL);
        world.succeeds(&guest.create(&world.vpsctl(), Some("host1"))?)?;
        wait_disk(world, &guest, "flushed writes", |now| now.flushed > 0)?;
        let set_quota = |bytes| {
            ceph.tool(&["ceph", "osd", "pool", "set-quota", ceph::POOL, "max_bytes", bytes])
        };
        set_quota("4096")?;
        let reported = wait_for("the report of a full pool", TIMEOUT, || {
            let pool = pools::wait(&world.cluster, "host1", ceph::POOL, "failed")?;
            Ok(pool.to_string().contains("is full").then_some(()))
        });
        set_quota("0")?;
        reported?;
        pools::wait(&world.cluster, "host1", ceph::POOL, "ready")?;
        let before = wait_disk(world, &guest, "an answer", |_| true)?;
        let after = wait_disk(world, &guest, "more writes", |now| now.writes > before.writes + 16)?;
        ensure!(after.wrong == 0, "the guest has seen an error or wrong data: {after:?}");
        Ok(())
    })
}

/// The agent dies while it creates, restores and deletes RBD images. Every operation still succeeds.
fn a_killed_agent_leaves_nothing_behind(world: &mut World) -> Result<()> {
    with_pool(world, |world, _| {
        let guest = MarkedDisk::boot(world, &[ceph::POOL], "host1")?;
        let kill_agent_after = |delay_ms| {
            let agent = world.cluster.agent_pid("host1")?;
            std::thread::sleep(Duration::from_millis(delay_ms));
            world.cluster.kill_agent("host1")?;
            world.cluster.wait_agent("host1", agent)
        };
        let interrupted = |command: &[&str], delay_ms| {
            let operation = world.vpsctl().start(command)?;
            kill_agent_after(delay_ms)?;
            world.succeeds(&operation).map(drop)
        };
        guest.mark("vda", "first")?;
        interrupted(&["snapshot", "create", "web1", "one"], 1500)?;
        guest.mark("vda", "second")?;
        interrupted(&["snapshot", "create", "web1", "two"], 4000)?;
        run_operation(world, &["domain", "stop", "web1"])?;
        interrupted(&["snapshot", "restore", "one", "--yes"], 3000)?;
        world.vpsctl().run(&["snapshot", "delete", "two", "--yes"])?;
        kill_agent_after(2000)?;
        run_operation(world, &["domain", "start", "web1"])?;
        guest.expect("vda", "first")
    })
}
