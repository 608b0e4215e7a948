//! Backups of a running guest in a directory pool on ext4, which has no reflinks.

use std::process::Command;
use std::time::{Duration, Instant};

use drover_e2e::guests::Guest;
use drover_e2e::process::{run, wait_for};
use drover_e2e::speed::scaled;
use drover_e2e::ssh::Ssh;
use drover_e2e::{Error, Result, paths, pools};

use crate::ensure;
use crate::faulty_disk::wait_disk;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(a_writing_guest_is_backed_up_on_ext4).long()];

const HOST: &str = "host1";
const POOL: &str = "files";
const MOUNT: &str = "/mnt/drover-files";
pub(crate) const TARGET: &str = "directory";
const DATA_MIB: u64 = 1024;
/// Prints data that compress well. The line's length is odd, so no two blocks are equal.
const DATA: &str = "yes $(seq -s, 1000)";
const COPY_TIMEOUT: Duration = Duration::from_secs(900);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The guest keeps writing to its first disk, which is copied first and is therefore outdated when
/// the large second disk has been copied.
fn a_writing_guest_is_backed_up_on_ext4(world: &mut World) -> Result<()> {
    let (vpsctl, host) = (world.vpsctl(), world.lab().ssh(HOST)?);
    add_pool(world, &host)?;
    add_target(world, &host)?;
    let disk = Some(format!("size=32MiB,pool={POOL}"));
    let guest = Guest { disk, disk_kib: 512, dirty_mib: 0, fill_mib: 1, ..Guest::new("web1", 11) };
    let data_disk = format!("--disk=size={DATA_MIB}MiB,pool={POOL}");
    world.succeeds(&guest.create_with(&vpsctl, Some(HOST), &[&data_disk])?)?;
    // The host writes the data, which would take an emulated guest much longer.
    let volume = data_volume(&host, "")?;
    host.run(&format!(
        "{DATA} | dd of={volume} bs=1M count={DATA_MIB} iflag=fullblock oflag=direct \
         conv=notrunc status=none"
    ))?;
    wait_disk(world, &guest, "the first writes", |disk| disk.flushed > 0)?;

    let operation = vpsctl.start(&["backup", "create", "web1", "--target", TARGET])?;
    let flushed = flushed_during_copy(world, &host, &guest, &operation)?;
    let ended = world.cluster.wait_operation(&operation, COPY_TIMEOUT)?;
    ensure!(ended["state"] == "succeeded", "the backup should succeed: {ended:#}");
    check_pause(&host)?;
    let later = wait_disk(world, &guest, "more writes", |disk| disk.flushed > flushed)?;
    ensure!(later.wrong == 0, "the guest noticed the backup: {later:?}");

    let backup = ended["backup"].as_str().unwrap_or_default();
    run_operation(world, &["backup", "restore", backup, "--allow-restart", "--yes"])?;
    let restored = wait_disk(world, &guest, "the restored writes", |disk| disk.kept > 0)?;
    println!("  all writes up to {} are restored; {flushed} preceded the pause", restored.kept);
    ensure!(
        (flushed..later.flushed).contains(&restored.kept) && restored.wrong == 0,
        "the disk should have all writes up to one from {flushed} to {}: {restored:?}",
        later.flushed
    );
    let volume = data_volume(&host, &volume)?;
    host.run(&format!("{DATA} | cmp -n {DATA_MIB}MiB - {volume} >&2"))?;
    clean_up(world, &host)
}

/// Adds the pool to all hosts. Only [`HOST`] gets a filesystem that is large enough.
fn add_pool(world: &World, host: &Ssh) -> Result<()> {
    pools::on_each_host(&world.cluster, &format!("mkdir -p {MOUNT}"))?;
    host.run(&format!(
        "set -e; lvcreate --yes --virtualsize 8G --thin drover/thin --name {POOL}; \
         mkfs.ext4 -q -m 0 -T largefile -E nodiscard,lazy_journal_init /dev/drover/{POOL}; \
         mount -t ext4 /dev/drover/{POOL} {MOUNT}"
    ))?;
    pools::add(&world.cluster, POOL, &format!("dir:{MOUNT}"))
}

/// The controllers and the host share no filesystem, so the host gets a copy of the new target
/// under the same path. Only the host reads and writes the backup.
pub(crate) fn add_target(world: &World, host: &Ssh) -> Result<()> {
    let path = |name| paths::disk_dir(world.lab().name()).join(name).display().to_string();
    let (directory, key, archive) = (path("target"), path("target.key"), path("target.tar"));
    // An earlier scenario may have used these names.
    run(Command::new("rm").args(["-rf", &directory, &key]))?;
    host.run(&format!("rm -rf '{directory}'"))?;
    std::fs::create_dir_all(&directory).map_err(Error::io("cannot create", &directory))?;
    let vpsctl = world.vpsctl();
    vpsctl.run(&["backup", "key", "create", &key])?;
    let create = ["backup", "target", "create", TARGET];
    vpsctl.run(&[create, ["--key-file", &key, "--directory", &directory]].concat())?;
    run(Command::new("tar").args(["-cf", &archive, "-C", &directory, "."]))?;
    let content = std::fs::read(&archive).map_err(Error::io("cannot read", &archive))?;
    let unpack = format!("mkdir -p '{directory}' && tar -xmf - -C '{directory}'");
    let output = host.run_with_input(&unpack, &content)?;
    ensure!(output.status.success(), "cannot copy the target: {output:?}");
    Ok(())
}

pub(crate) fn delete_target(world: &World) -> Result<()> {
    world.vpsctl().run(&["backup", "target", "delete", TARGET, "--forget-backups", "--yes"])?;
    Ok(())
}

/// Waits for a large volume other than `except`, and returns its path.
fn data_volume(host: &Ssh, except: &str) -> Result<String> {
    wait_for("the large volume", TIMEOUT, || {
        let found = host.run(&format!("find {MOUNT}/volumes -type f -size +512M; true"))?;
        Ok(found.lines().find(|path| *path != except).map(str::to_owned))
    })
}

/// Waits until the large disk is copied. Returns the last write that the guest had flushed before
/// that, which the backup must therefore contain.
fn flushed_during_copy(world: &World, host: &Ssh, guest: &Guest, operation: &str) -> Result<u64> {
    let (began, mut flushed) = (Instant::now(), 0);
    let measure = format!("du -smc {MOUNT}/new {MOUNT}/snapshots 2>/dev/null | tail -1 | cut -f1");
    wait_for("the copy of the disks", COPY_TIMEOUT, || {
        let figures = wait_disk(world, guest, "its figures", |_| true)?;
        if host.run(&measure)?.trim().parse().is_ok_and(|mib: u64| mib >= DATA_MIB) {
            return Ok(Some(()));
        }
        flushed = figures.flushed;
        let shown = world.vpsctl().json(&["operation", "show", operation]).unwrap_or_default();
        ensure!(shown["state"] != "failed", "the backup should succeed: {shown:#}");
        // Each look costs the emulated host much.
        std::thread::sleep(Duration::from_secs(2));
        Ok(None)
    })?;
    println!("  {DATA_MIB} MiB were copied in {:.0?}", began.elapsed());
    Ok(flushed)
}

fn check_pause(host: &Ssh) -> Result<()> {
    let find = "journalctl --no-pager -o cat -u drover-agent | grep -o 'pause_ms=[0-9]*' | \
                tail -1 | cut -d= -f2";
    let logged = host.run(find)?;
    let pause = logged.trim().parse().map(Duration::from_millis);
    let pause =
        pause.map_err(|_| Error::other(format!("the agent logged no pause: {logged:?}")))?;
    println!("  the guest was paused for {pause:?}");
    ensure!(pause <= scaled(PAUSE_MAX), "the pause of {pause:?} is too long");
    Ok(())
}

fn clean_up(world: &World, host: &Ssh) -> Result<()> {
    run_operation(world, &["domain", "delete", "web1", "--force"])?;
    delete_target(world)?;
    wait_for("an empty pool", TIMEOUT, || {
        let files = host.run(&format!("find {MOUNT} -type f ! -name drover-local-pool; true"))?;
        Ok(files.trim().is_empty().then_some(()))
    })?;
    pools::remove(&world.cluster, POOL)?;
    // Discards return the space to this machine.
    let remove =
        format!("set -e; fstrim {MOUNT} || true; umount {MOUNT}; lvremove --yes drover/{POOL}");
    host.run(&remove).map(drop)
}
