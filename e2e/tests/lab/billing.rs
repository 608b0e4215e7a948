//! Drover as billing systems use it. The clients are in `e2e/clients`.

use std::net::UdpSocket;

use drover_e2e::cluster::list;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::secrets::Secrets;
use drover_e2e::{Error, Result, vps};

use crate::client_script::run_script;
use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(traffic_is_counted_once).long(),
    scenario!(the_manuals_commands_run).long(),
    scenario!(a_lifecycle_through_whmcs).long(),
    scenario!(a_lifecycle_through_python).long(),
];

fn the_manuals_commands_run(world: &mut World) -> Result<()> {
    client(world, &["python3"], "e2e/clients/manual.py")
}

fn a_lifecycle_through_whmcs(world: &mut World) -> Result<()> {
    let trust = format!("-dcurl.cainfo={}", Secrets::of(world.lab().name()).ca().display());
    client(world, &["php", &trust], "e2e/clients/whmcs.php")
}

fn a_lifecycle_through_python(world: &mut World) -> Result<()> {
    client(world, &["python3"], "e2e/clients/life.py")
}

fn client(world: &World, interpreter: &[&str], script: &str) -> Result<()> {
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    run_script(world, interpreter, script, &[])
}

/// Sends a guest a fixed amount of traffic immediately before each of several faults.
fn traffic_is_counted_once(world: &mut World) -> Result<()> {
    const DATAGRAMS: u64 = 100;
    /// With the headers of UDP, IP and Ethernet.
    const FRAME_BYTES: u64 = 1400 + 8 + 20 + 14;
    /// Allowance for broadcasts and HTTP requests.
    const OTHER_BYTES_MAX: u64 = 20_000;
    let (guest, netns, vpsctl) = (Guest::new("metered", 11), world.lab().netns(), world.vpsctl());
    let send = || {
        netns.run(|| {
            wait_for("the guest's answer", TIMEOUT, || Ok(guest.check_memory().ok()))?;
            let failed = |error| Error::other(format!("a datagram: {error}"));
            let socket = UdpSocket::bind("0.0.0.0:0").map_err(failed)?;
            for _ in 0..DATAGRAMS {
                socket.send_to(&[0; 1400], (guest.address(), 9)).map_err(failed)?;
            }
            // This request arrives after the datagrams, so it acts as a barrier.
            guest.check_memory()
        })
    };
    let counts = |rounds: u64| {
        let (sent, mut counted) = (rounds * DATAGRAMS * FRAME_BYTES, 0);
        let waited = wait_for("its usage", TIMEOUT, || {
            let hours = vpsctl.json(&["usage", "show", &guest.name])?;
            counted =
                list(&hours).filter_map(|hour| hour["consumed"]["net_in_bytes"].as_u64()).sum();
            Ok((counted >= sent).then_some(()))
        });
        println!("  sent {sent} bytes, counted {counted}");
        ensure!(
            waited.is_ok() && counted < sent + OTHER_BYTES_MAX,
            "sent {sent} bytes, counted {counted}"
        );
        Ok(())
    };
    world.succeeds(&guest.create(&vpsctl, Some("host1"))?)?;
    send()?;
    world.succeeds(&vpsctl.start(&["domain", "migrate", &guest.name, "--to", "host2"])?)?;
    send()?;
    let agent = world.cluster.agent_pid("host2")?;
    world.cluster.kill_agent("host2")?;
    send()?;
    world.cluster.wait_agent("host2", agent)?;
    let leader = world.cluster.wait_leader(TIMEOUT)?;
    world.cluster.kill_controller(leader)?;
    world.cluster.start_controller(leader)?;
    counts(3)?;
    world.lab().kill("host2")?;
    world.revive("host2")?;
    send()?;
    world.wait_domain(&guest.name, "running", |domain| domain.is_running())?;
    world.succeeds(&vpsctl.start(&["domain", "stop", &guest.name, "--force"])?)?;
    counts(4)
}
