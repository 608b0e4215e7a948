//! `vpsctl node verify`.

use drover_e2e::{Result, vps};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::World;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_cordoned_node_passes).long(),
    scenario!(a_broken_network_and_a_missing_kernel_are_reported).long(),
];

/// Verifies host1 with a temporary network, and returns the exit status and the report.
fn verify(world: &World, gateway: &str) -> Result<(i32, String)> {
    let vpsctl = world.vpsctl();
    vps::wait_pools(&world.cluster)?;
    // Another scenario may have left a network with this subnet.
    vpsctl.call(&["network", "delete", vps::NETWORK])?;
    let create = "network create lan --subnet 10.78.0.0/24 --first 10.78.0.100 --gateway";
    vpsctl.run(&Vec::from_iter(create.split(' ').chain([gateway])))?;
    let answer = vpsctl.call(&["node", "verify", "host1", "--network", "lan"])?;
    println!("{}{}", answer.err, answer.out);
    ensure!(world.cluster.domains()?.is_empty(), "the test guest still exists");
    vpsctl.run(&["network", "delete", "lan"])?;
    Ok((answer.code, answer.out))
}

fn count(report: &str, verdict: &str, check: &str) -> usize {
    let check = format!(", {check}: ");
    report.lines().filter(|line| line.starts_with(verdict) && line.contains(&check)).count()
}

fn a_cordoned_node_passes(world: &mut World) -> Result<()> {
    world.vpsctl().run(&["node", "cordon", "host1"])?;
    let (code, report) = verify(world, "10.78.0.1")?;
    ensure!(code == 0 && count(&report, "ok", "migration") == 2, "exit status {code}");
    for check in ["cpu", "clock", "memory", "disk", "network", "gateway"] {
        ensure!(count(&report, "ok", check) == 4, "{check} did not pass four times");
    }
    for check in ["disk-speed", "hot-add", "interrupts"] {
        ensure!(count(&report, "ok", check) == 1, "{check} did not pass");
    }
    ensure!(!report.contains("not measured"), "the bare volume's speed is missing");
    ensure!(count(&report, "ok", "firmware") == 2, "BIOS and UEFI did not both pass");
    Ok(())
}

fn a_broken_network_and_a_missing_kernel_are_reported(world: &mut World) -> Result<()> {
    for host in ["host2", "host3"] {
        world.vpsctl().run(&["node", "cordon", host])?;
    }
    let (code, report) = verify(world, "10.78.0.99")?;
    // The guest's checks run after the boot, and again after the hot-add.
    ensure!(code == 1 && count(&report, "error", "gateway") == 2, "exit status {code}");
    ensure!(count(&report, "warning", "migration") == 1, "the skipped migration is not reported");

    let ssh = world.lab().ssh("host1")?;
    ssh.run("mv /boot /boot.away")?;
    let result = verify(world, "10.78.0.1");
    let (code, report) = ssh.run("mv /boot.away /boot").and(result)?;
    ensure!(code == 1 && report.contains("/boot/vmlinuz-"), "exit status {code}");

    world.refuses(&["node", "verify", "host1", "--timeout", "3s"], 6, &["timed out"])?;
    ensure!(world.cluster.domains()?.is_empty(), "the test guest has outlived the timeout");
    Ok(())
}
