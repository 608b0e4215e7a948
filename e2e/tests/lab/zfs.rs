//! ZFS pools, and domains whose disks are in them.

use drover_e2e::process::wait_for;
use drover_e2e::zfs::{self, DATASET, DISKS, POOL, SPEC, ZPOOL};
use drover_e2e::{Error, Result, ceph, pools, vps};

use crate::ceph::{migrate, writer};
use crate::faulty_disk::{lost_nothing, wait_disk};
use crate::marked_disk::{self, IMAGE_BYTES, MarkedDisk};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::{self, run_operation};
use crate::{ensure, pool_drivers};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(every_pool_operation_works).long(),
    scenario!(a_clone_is_resized_and_migrates_with_its_snapshot).long(),
    scenario!(a_degraded_or_full_pool_is_reported_and_recovers).long(),
    scenario!(a_locked_or_damaged_dataset_is_reported).long(),
    scenario!(a_running_disk_moves_from_and_to_lvm_and_ceph).long(),
    scenario!(a_xen_vps_is_rescued_and_backed_up).long(),
];

/// Runs `body` with a ZFS pool on these hosts. Afterwards it deletes all domains, and checks that
/// they leave nothing in the pools.
fn with_pool(
    world: &mut World,
    hosts: &[&str],
    body: impl FnOnce(&mut World) -> Result<()>,
) -> Result<()> {
    zfs::add_pool(&world.cluster, hosts)?;
    println!("  the pools are ready");
    body(world)?;
    world.reset()?;
    marked_disk::delete_image(world)?;
    hosts.iter().try_for_each(|host| wait_empty(world, host))?;
    zfs::remove_pool(&world.cluster, hosts)
}

fn wait_empty(world: &World, host: &str) -> Result<()> {
    let mut left = Vec::new();
    wait_for(&format!("an empty ZFS pool on {host}"), TIMEOUT, || {
        left = zfs::datasets(world.lab(), host)?;
        Ok(left.is_empty().then_some(()))
    })
    .map_err(|error| Error::other(format!("{error}: {left:?}")))
}

fn used_bytes(world: &World, host: &str) -> Result<u64> {
    let script = format!("zpool sync; zfs get -Hp -o value used {DATASET}");
    let used = world.lab().ssh(host)?.run(&script)?;
    used.trim().parse().map_err(|_| Error::other(format!("not a size: {used}")))
}

fn every_pool_operation_works(world: &mut World) -> Result<()> {
    pool_drivers::install_example(world)?;
    zfs::create(world.lab(), &["host1"])?;
    let ssh = world.lab().ssh("host1")?;
    for (command, expected) in [
        ("tour", &[][..]),
        ("ranges", &["changed: Some", "allocated: Some"]),
        ("sparse", &["allocated: Some"]),
    ] {
        println!("  {command}");
        let output = ssh.run(&format!("pool {SPEC} {command}"))?;
        ensure!(expected.iter().all(|text| output.contains(text)), "{command}: {output}");
    }
    for seconds in [2, 5, 9] {
        println!("  a crash after {seconds} s");
        ssh.run(&format!(
            "timeout -s KILL {seconds} pool {SPEC} churn; [ $? = 137 ] || exit 1; \
             timeout 60 pidwait -x zfs; pool {SPEC} recover"
        ))?;
    }

    println!("  the host does not probe a guest's disk");
    let id = "00000000-0000-0000-0000-0000000000f1";
    let found = ssh.run(&format!(
        "set -e; pool {SPEC} create {id}; disk=$(pool {SPEC} activate {id}); mkswap -q -L guest $disk; \
         udevadm trigger --settle $disk; udevadm info $disk; zfs get -H volmode ${{disk#/dev/zvol/}}; \
         pool {SPEC} delete {id}"
    ))?;
    ensure!(!found.contains("ID_FS_") && found.contains("volmode\tdev"), "{found}");
    wait_empty(world, "host1")?;
    zfs::destroy(world.lab(), &["host1"])
}

fn a_clone_is_resized_and_migrates_with_its_snapshot(world: &mut World) -> Result<()> {
    with_pool(world, &["host1", "host2"], |world| {
        let guest = MarkedDisk::boot(world, &[POOL], "host1")?;
        guest.mark("vda", "first")?;
        run_operation(world, &["snapshot", "create", "web1", "one"])?;
        guest.mark("vda", "second")?;
        let cloned = used_bytes(world, "host1")?;
        ensure!(cloned < IMAGE_BYTES * 3 / 2, "image, disk and snapshot take {cloned} bytes");

        println!("  resize and discard");
        run_operation(world, &["domain", "resize", "web1", "--disk", "0=128MiB"])?;
        guest.shell("until [ $(cat /sys/block/vda/size) = 262144 ]; do sleep 1; done")?;
        guest.shell("dd if=/dev/vda of=/dev/vda bs=1M seek=100 count=8 conv=fsync")?;
        let written = used_bytes(world, "host1")?;
        guest.shell(&format!("blkdiscard -o {} /dev/vda", 64 << 20))?;
        let freed = written.saturating_sub(used_bytes(world, "host1")?);
        ensure!(freed > 7 << 20, "discarding 8 MiB has freed {freed} bytes");

        println!("  migration");
        run_operation(world, &["domain", "migrate", "web1", "--to", "host2"])?;
        guest.expect("vda", "second")?;
        wait_for("the snapshot's move", TIMEOUT, || {
            let left = zfs::datasets(world.lab(), "host1")?;
            Ok(left.iter().all(|name| name.contains("drover_image_")).then_some(()))
        })?;
        let moved = used_bytes(world, "host2")?;
        ensure!(moved < IMAGE_BYTES * 3 / 2, "disk and snapshot take {moved} bytes");

        println!("  restore");
        for line in ["domain stop web1", "snapshot restore one --yes", "domain start web1"] {
            world.vpsctl().run_line(line)?;
        }
        guest.expect("vda", "first")
    })
}

fn expect_verdict(world: &World, check: &str, verdict: &str) -> Result<()> {
    let doctor = world.vpsctl().call(&["doctor", "--node", "host1", "--all"])?.out;
    let line = doctor.lines().find(|line| line.contains(check));
    ensure!(line.is_some_and(|line| line.starts_with(verdict)), "{check}: not {verdict}: {doctor}");
    Ok(())
}

fn a_degraded_or_full_pool_is_reported_and_recovers(world: &mut World) -> Result<()> {
    with_pool(world, &["host1"], |world| {
        let ssh = world.lab().ssh("host1")?;
        let wait_degraded = |is_degraded| {
            wait_for("the report of the pool's health", TIMEOUT, || {
                let pool = pools::wait(&world.cluster, "host1", POOL, "ready")?;
                Ok((pool.to_string().contains("is degraded") == is_degraded).then_some(()))
            })
        };
        println!("  a disk is offline");
        ssh.run(&format!("zpool offline {ZPOOL} {}", DISKS[0]))?;
        wait_degraded(true)?;
        expect_verdict(world, "zfs-health", "warning")?;
        expect_verdict(world, "zfs-lvm-filter", "ok")?;
        wait_for("the event", TIMEOUT, || {
            let events = world.vpsctl().run_line("events --subject nodes/host1")?;
            Ok(events.contains("is degraded").then_some(()))
        })?;
        let guest = writer(POOL);
        world.succeeds(&guest.create(&world.vpsctl(), Some("host1"))?)?;
        wait_disk(world, &guest, "flushed writes", |now| now.flushed > 0)?;
        ssh.run(&format!("zpool online {ZPOOL} {}", DISKS[0]))?;
        wait_degraded(false)?;

        println!("  the pool is full");
        // The snapshot makes each further write take space. The reservation is repeated because the
        // guest's writes change the free space.
        run_operation(world, &["snapshot", "create", "web1", "one"])?;
        ssh.run(&format!("zfs create {ZPOOL}/other"))?;
        let fill = format!(
            "zfs set reservation=$(zfs get -Hp -o value available {ZPOOL}/other) {ZPOOL}/other"
        );
        wait_for("the reservation", TIMEOUT, || Ok(ssh.run(&fill).ok()))?;
        pools::wait(&world.cluster, "host1", POOL, "filling")?;
        world.vpsctl().run_line("snapshot delete one --yes")?;
        wait_for("the snapshot's deletion", TIMEOUT, || {
            Ok((zfs::datasets(world.lab(), "host1")?.len() == 1).then_some(()))
        })?;
        ssh.run(&format!("zfs destroy {ZPOOL}/other"))?;
        pools::wait(&world.cluster, "host1", POOL, "ready")?;
        let before = wait_disk(world, &guest, "an answer", |_| true)?;
        let after =
            wait_disk(world, &guest, "more writes", |now| now.flushed > before.flushed + 16)?;
        println!("  {} of the guest's requests failed meanwhile", after.failed);
        lost_nothing(&after)
    })
}

fn a_locked_or_damaged_dataset_is_reported(world: &mut World) -> Result<()> {
    let lab = world.lab().clone();
    zfs::create(&lab, &["host1"])?;
    lab.ssh("host1")?.run(&format!(
        "set -e; head -c 32 /dev/urandom > /root/key; zfs destroy {DATASET}; \
         zfs create -o encryption=on -o keyformat=raw -o keylocation=file:///root/key {DATASET}"
    ))?;
    with_pool(world, &["host1"], |world| {
        let guest = MarkedDisk::boot(world, &[POOL], "host1")?;
        guest.mark("vda", "first")?;
        println!("  a power failure");
        lab.ssh("host1")?.run("sync")?;
        lab.kill("host1")?;
        world.revive("host1")?;
        let mut pool = String::new();
        wait_for("the locked pool", TIMEOUT, || {
            pool = pools::wait(&world.cluster, "host1", POOL, "failed")?.to_string();
            Ok(pool.contains("zfs load-key -r tank").then_some(()))
        })
        .map_err(|error| Error::other(format!("{error}: {pool}")))?;
        wait_for("the waiting domain in doctor", TIMEOUT, || {
            Ok(expect_verdict(world, "domains/web1 cannot start", "error").ok())
        })?;
        let ssh = lab.ssh("host1")?;
        ssh.run("zfs load-key -r tank")?;
        world.wait_domain("web1", "running", |domain| domain.is_running())?;
        guest.expect("vda", "first")?;

        println!("  another program's snapshot");
        let wanted = ssh.run(&format!("zfs get -H -o value com.sun:auto-snapshot {DATASET}"))?;
        ensure!(wanted.trim() == "false", "{wanted}");
        expect_verdict(world, "zfs-snapshots", "ok")?;
        ssh.run(&format!("zfs snapshot -r {DATASET}@hourly"))?;
        expect_verdict(world, "zfs-snapshots", "warning")?;
        ssh.run(&format!("zfs destroy -r {DATASET}@hourly"))?;

        println!("  a block is damaged on both disks");
        expect_verdict(world, "zfs-errors", "ok")?;
        // A block's address counts from the end of the labels, at 4 MiB.
        ssh.run(&format!(
            "set -e; zfs create -o mountpoint=/victim tank/victim; head -c 65536 /dev/urandom > /victim/a; \
             zpool sync; at=$(zdb -ddddd tank/victim $(stat -c %i /victim/a) | sed -n 's/.* L0 0:\\([0-9a-f]*\\):.*/\\1/p'); \
             for disk in {}; do dd if=/dev/zero of=$disk bs=4096 count=1 seek=$((0x$at / 4096 + 1024)) oflag=direct; done; \
             zpool scrub -w tank",
            DISKS.join(" ")
        ))?;
        expect_verdict(world, "zfs-errors", "error")
    })
}

fn a_running_disk_moves_from_and_to_lvm_and_ceph(world: &mut World) -> Result<()> {
    with_pool(world, &["host1"], |world| {
        crate::ceph::with_pool(world, |world, _| {
            let guest = writer(vps::POOL);
            let watch = world.domain_with_client(&guest, "host2")?;
            for other in [ceph::POOL, vps::POOL] {
                migrate(world, &guest, &["--to", "host1", "--pool", POOL])?;
                ensure!(zfs::datasets(world.lab(), "host1")?.len() == 1, "the disk is not a zvol");
                migrate(world, &guest, &["--to", "host2", "--pool", other])?;
                wait_empty(world, "host1")?;
            }
            world.unnoticed(watch).map(drop)
        })
    })
}

fn a_xen_vps_is_rescued_and_backed_up(world: &mut World) -> Result<()> {
    with_pool(world, &["host1"], |world| {
        xen::recover_a_file(world, POOL)?;
        world.vpsctl().run(&["domain", "delete", "vps1", "--force", "--yes"])?;
        world.vpsctl().run(&["image", "delete", vps::IMAGE, "--yes"]).map(drop)
    })
}
