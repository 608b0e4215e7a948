//! A Debian VPS on the Xen platform, with paravirtual disks, network and clock.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use drover_e2e::client::Watch;
use drover_e2e::process::wait_for;
use drover_e2e::vps::{self, Vps};
use drover_e2e::{Error, Result, paths, website};
use serde_json::Value;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(a_xen_guest_migrates).long()];

/// Timeout for copying an image and disks on emulated cores.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);
/// Kernel log messages that would show that the guest noticed a migration.
const COMPLAINTS: [&str; 6] =
    ["suspend", "reconnect", "warning:", "bug:", "i/o error", "disabled for"];

/// Runs a command that may copy disks, and returns the finished operation.
pub(crate) fn run_operation(world: &World, arguments: &[&str]) -> Result<Value> {
    let ended = world.cluster.wait_operation(&world.vpsctl().start(arguments)?, COPY_TIMEOUT)?;
    ensure!(ended["state"] == "succeeded", "{arguments:?} should succeed: {ended:#}");
    Ok(ended)
}

/// Grows the first disk and its root filesystem to 2 GiB online.
pub(crate) fn grow(world: &World, vps: &Vps) -> Result<()> {
    wait_for("the guest's agent", TIMEOUT, || {
        Ok(world.vpsctl().json(&["domain", "guest", &vps.name]).ok())
    })?;
    let grown = run_operation(world, &["domain", "resize", &vps.name, "--disk", "0=2GiB"])?;
    wait_for(&format!("a larger filesystem ({})", grown["status_message"]), TIMEOUT, || {
        let mib = vps.run(&world.cluster, "df --output=size -m / | tail -1")?;
        Ok(mib.trim().parse().is_ok_and(|mib: u32| mib > 1800).then_some(()))
    })
}

fn create(world: &World, pool: &str, user_data: Option<PathBuf>) -> Result<Vps> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let mut vps = Vps::quick(&world.cluster, "vps1");
    vps.flags = ["--platform", "xen"].map(str::to_owned).into();
    vps.user_data = user_data;
    pool.clone_into(&mut vps.pool);
    let created =
        world.cluster.wait_operation(&vps.create(&world.vpsctl(), Some("host1"))?, COPY_TIMEOUT)?;
    ensure!(created["state"] == "succeeded", "creation should succeed: {created:#}");
    vps.wait_ssh(&world.cluster)?;
    Ok(vps)
}

/// A deleted file is recovered from a snapshot, verified in rescue mode. Then the VPS is deleted,
/// and one command recreates it from a backup, with the file, its addresses and its host keys.
pub(crate) fn recover_a_file(world: &World, pool: &str) -> Result<()> {
    let (vps, vpsctl) = (create(world, pool, None)?, world.vpsctl());
    let write = "dd if=/dev/urandom of=data bs=1M count=4 status=none; sync; sha256sum < data";
    let sum = vps.run(&world.cluster, write)?;
    let identity = || {
        let names = vps.run(&world.cluster, "cat /etc/ssh/ssh_host_ed25519_key.pub; hostname")?;
        Ok::<_, Error>((names, vps.address(&vpsctl)?, vps.mac(&vpsctl)?))
    };
    let before = identity()?;
    run_operation(world, &["snapshot", "create", "vps1", "before"])?;
    let folder = paths::disk_dir(world.lab().name()).join(format!("xen-backups-{pool}"));
    let folder = folder.to_string_lossy();
    vpsctl.run(&["backup", "create", "vps1", &folder, "--name", "whole"])?;
    vps.run(&world.cluster, "rm data; sync")?;
    run_operation(world, &["domain", "stop", "vps1"])?;
    run_operation(world, &["snapshot", "restore", "before", "--yes"])?;

    run_operation(world, &["domain", "rescue", "vps1", "--image", vps::IMAGE])?;
    vps.wait_ssh(&world.cluster)?;
    let look =
        "findmnt -no SOURCE /; sudo mount /dev/xvdb1 /mnt && sha256sum < /mnt/home/debian/data";
    let found = vps.run(&world.cluster, look)?;
    ensure!(found == format!("/dev/xvda1\n{sum}"), "the rescue finds: {found}");
    vpsctl.run(&["snapshot", "delete", "before", "--yes"])?;
    vpsctl.run(&["domain", "delete", "vps1", "--force", "--yes"])?;

    vpsctl.run(&["backup", "restore", &folder, "whole"])?;
    vps.wait_ssh(&world.cluster)?;
    let found = vps.run(&world.cluster, "findmnt -no SOURCE /; sha256sum < data")?;
    ensure!(found == format!("/dev/xvda1\n{sum}"), "the backup has: {found}");
    let after = identity()?;
    ensure!(after == before, "the recreated VPS has {after:?} instead of {before:?}");
    Ok(())
}

fn a_xen_guest_migrates(world: &mut World) -> Result<()> {
    let vps = create(world, vps::POOL, Some(website::user_data(world.lab().name())?))?;
    let vpsctl = world.vpsctl();
    let succeeds = |arguments: &[&str]| run_operation(world, arguments);
    let look = "findmnt -no SOURCE /; cat /sys/devices/system/clocksource/clocksource0/current_clocksource; \
                cat /sys/hypervisor/type; ls /sys/bus/xen/devices /dev/hvc0";
    let found = vps.run(&world.cluster, look)?;
    println!("  it has {}", found.split_whitespace().collect::<Vec<_>>().join(", "));
    for wanted in ["/dev/xvda1", "xen", "vbd-51712", "vif-0", "/dev/hvc0"] {
        ensure!(found.lines().any(|line| line == wanted), "no {wanted}: {found}");
    }

    // Grow the disk, then attach and detach another.
    grow(world, &vps)?;
    succeeds(&["volume", "create", "data", "--size", "64MiB", "--node", "host1"])?;
    vpsctl.run(&["volume", "attach", "data", "vps1"])?;
    let other = "for i in $(seq 60); do d=$(ls /dev/xvd? | grep -v xvda); for x in $d; do \
                 [ $(lsblk -bdno SIZE $x) = 67108864 ] && break 2; done; sleep 1; done; \
                 sudo mkfs.ext4 -q $x && echo $x";
    let name = vps.run(&world.cluster, other)?;
    println!("  another disk is {}", name.trim());
    vps.run(&world.cluster, &format!("sudo mount {} /mnt", name.trim()))?;
    let refused = vpsctl.call(&["volume", "detach", "data"])?;
    ensure!(refused.err.contains("is mounted"), "a mounted disk: {}{}", refused.out, refused.err);
    world.wait_domain("vps1", "without the error", |domain| domain.state_reason.is_empty())?;
    vps.run(&world.cluster, "sudo touch /mnt/file && sudo umount /mnt")?;
    vpsctl.run(&["volume", "detach", "data"])?;
    let name = name.trim();
    vps.run(
        &world.cluster,
        &format!("for i in $(seq 60); do [ -e {name} ] || exit 0; sleep 1; done; exit 1"),
    )?;
    vpsctl.run(&["volume", "delete", "data"])?;

    // Save and restore do not reboot the guest.
    let boot = vps.run(&world.cluster, "cat /proc/sys/kernel/random/boot_id")?;
    succeeds(&["domain", "save", "vps1"])?;
    succeeds(&["domain", "restore", "vps1"])?;
    vps.wait_ssh(&world.cluster)?;

    // The VPS migrates twice with its disk, while writing and serving HTTP, without losing its SSH
    // session.
    let (netns, address) = (world.lab().netns(), vps.address(&vpsctl)?);
    let watch = Watch::start(&netns, &[(vps.name.clone(), address)])?;
    watch.wait_all_answer(TIMEOUT)?;
    watch.forget();
    let script = "i=0; while [ ! -e stop ]; do i=$((i+1)); \
                  dd if=/dev/urandom of=f$((i%8)) bs=64k count=4 conv=fsync status=none; \
                  sha256sum f$((i%8)) > sum$((i%8)); sync; sleep 0.5; done; echo wrote $i; sha256sum -c sum*";
    let writer = vps
        .command(&world.cluster, script)?
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|e| Error::other(format!("cannot run ssh: {e}")))?;
    wait_for("the writer", TIMEOUT, || Ok(vps.run(&world.cluster, "test -s sum7").ok()))?;
    for _ in 0..2 {
        let domain = vpsctl.json(&["domain", "show", "vps1"])?;
        let host =
            domain["node"].as_str().unwrap_or_default().trim_start_matches("nodes/").to_owned();
        let drained = succeeds(&["node", "drain", &host])?;
        println!("  moved: {}", drained["moves"][0]);
        vpsctl.run(&["node", "uncordon", &host])?;
    }
    vps.run(&world.cluster, "touch stop")?;
    let output = writer.wait_with_output().map_err(|e| Error::other(format!("ssh: {e}")))?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success() && printed.contains("f7: OK"), "the session: {printed}");
    let seen = world.unnoticed(watch)?;
    println!(
        "  {} pages; no ping answered for {:.2?} at most",
        seen.pages.fetched, seen.pings.longest_gap
    );
    netns.run(|| website::check(&vps.name, address))?;
    let same = vps.run(&world.cluster, "cat /proc/sys/kernel/random/boot_id")?;
    ensure!(same == boot, "another boot: {same}");
    let complaints = format!("sudo dmesg | grep -iE '{}' || true", COMPLAINTS.join("|"));
    let complaints = vps.run(&world.cluster, &complaints)?;
    ensure!(complaints.is_empty(), "its kernel has noticed: {complaints}");
    Ok(())
}
