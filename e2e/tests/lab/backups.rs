//! A deleted VPS is recreated from its backup.

use std::time::{Duration, Instant};

use drover_e2e::vps::{self, Vps};
use drover_e2e::{Result, paths};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::World;

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(a_deleted_vps_is_restored).long()];

/// Timeout for copying an image and disks on emulated cores.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);

/// One command restores the VPS's data, addresses, authorized key and host keys.
fn a_deleted_vps_is_restored(world: &mut World) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let vps = Vps::new(&world.cluster, "vps1");
    let vpsctl = world.vpsctl();
    let operation = vps.create(&vpsctl, Some("host1"))?;
    let created = world.cluster.wait_operation(&operation, COPY_TIMEOUT)?;
    ensure!(created["state"] == "succeeded", "creation should succeed: {created:#}");
    vps.wait_ssh(&world.cluster)?;
    let write = "dd if=/dev/urandom of=data bs=1M count=16 status=none; sync";
    vps.run(&world.cluster, write)?;
    let look = "sha256sum data; cat /etc/ssh/ssh_host_ed25519_key.pub; hostname";
    let before = vps.run(&world.cluster, look)?;
    let addresses = (vps.address(&vpsctl)?, vps.mac(&vpsctl)?);

    let folder = paths::disk_dir(world.lab().name()).join("verbs-backups");
    let folder = folder.to_string_lossy().into_owned();
    vpsctl.run(&["backup", "create", "vps1", &folder, "--name", "whole"])?;
    vpsctl.run(&["domain", "delete", "vps1", "--force", "--yes"])?;
    ensure!(world.cluster.domains()?.is_empty(), "it should be gone");

    let begin = Instant::now();
    let printed = vpsctl.run(&["backup", "restore", &folder, "whole"])?;
    println!("  {} ({:.0} s)", printed.trim_end(), begin.elapsed().as_secs_f64());
    world.wait_domain("vps1", "runs", |domain| domain.is_running())?;
    let now = (vps.address(&vpsctl)?, vps.mac(&vpsctl)?);
    ensure!(now == addresses, "other addresses: {now:?}, not {addresses:?}");
    vps.wait_ssh(&world.cluster)?;
    let after = vps.run(&world.cluster, look)?;
    ensure!(after == before, "other data or host keys: {before} {after}");
    Ok(())
}
