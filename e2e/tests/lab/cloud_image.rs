//! A stock cloud image, which has no guest agent.

use std::fs::{self, File};

use drover_e2e::process::{run, wait_for};
use drover_e2e::vps::{self, BOOT_TIMEOUT, Vps};
use drover_e2e::{Error, Result, paths};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::World;

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(the_agent_is_installed_and_a_password_needs_none).long()];

/// Gives the guest a default route and a mirror, which the lab's network lacks.
const USER_DATA: &str = "#cloud-config
bootcmd:
- ip route replace default dev enp0s1 metric 4000
- rm -f /etc/apt/sources.list.d/debian.sources
- echo 'deb [trusted=yes] file:/srv/mirror ./' > /etc/apt/sources.list
";
const HOST_KEY: &str = "cat /etc/ssh/ssh_host_ed25519_key.pub";

fn the_agent_is_installed_and_a_password_needs_none(world: &mut World) -> Result<()> {
    let (cluster, vpsctl) = (&world.cluster, world.vpsctl());
    let write = |name: &str, text: &str| {
        let path = paths::run_dir(world.lab().name()).join(name);
        fs::write(&path, text).map_err(Error::io("cannot write", &path))?;
        Ok::<_, Error>(path)
    };
    vps::prepare(cluster, "host1", |line| println!("  {line}"))?;
    let mut vps = Vps::new(cluster, "stock");
    vps.user_data = Some(write("mirror.yaml", USER_DATA)?);
    world.succeeds(&vps.create(&vpsctl, Some("host1"))?)?;
    vps.wait_ssh(cluster)?;
    wait_for("the guest agent from vendor data", BOOT_TIMEOUT, || {
        Ok(vpsctl.json(&["domain", "guest", "stock"]).ok())
    })?;
    vps.run(cluster, "sudo cloud-init schema --system")?;

    let host_key = vps.run(
        cluster,
        &format!("sudo systemctl -q mask --now qemu-guest-agent; sync; {HOST_KEY}"),
    )?;
    let password = write("new-password", "correct horse\n")?;
    let password = File::open(&password).map_err(Error::io("cannot open", &password))?;
    let reset = run(vpsctl
        .command(&["domain", "set-password", "stock", "--allow-restart"])?
        .stdin(password))?;
    ensure!(reset.contains("was restarted"), "no restart: {reset}");
    vps.wait_ssh(cluster)?;
    let as_root = vps.run(cluster, &format!("echo 'correct horse' | su -c '{HOST_KEY}'"))?;
    ensure!(as_root == host_key, "the host key changed from {host_key} to {as_root}");
    Ok(())
}
