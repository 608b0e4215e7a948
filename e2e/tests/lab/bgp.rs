//! A routed network that the nodes announce by BGP, in two racks.

use std::time::Duration;

use drover_e2e::Result;
use drover_e2e::process::wait_for;
use drover_e2e::topology::{self, Block, Topology, Uplink};

use crate::ensure;
use crate::moves::{Steps, check_ipv6, configure_ipv6, operate};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(announcements_follow_a_drain_across_racks).long().changes_topology()];

const BLOCK: Block = Block { index: 0, is_dual_stack: true };

fn announcements_follow_a_drain_across_racks(world: &mut World) -> Result<()> {
    let steps = Steps::begin_on(world, Topology::Racks)?;
    let (cluster, lab) = (&world.cluster, world.lab());
    Topology::Racks.create_network(cluster, BLOCK, "host1")?;
    let guest = BLOCK.guest("web1", 1);
    let rack = || topology::rack_in_use(lab, guest.address());
    topology::boot(cluster, &[(&guest, "host1", "")])?;
    let ipv6 = configure_ipv6(world, &guest, 64)?;
    check_ipv6(world, &guest, &ipv6)?;
    ensure!(rack()? == Some(1), "the spine uses rack {:?}", rack()?);
    steps.done("the guest answers in rack 1");

    steps.without_outage(world, "drain", guest.address(), || {
        operate(world, "node drain host1")?;
        ensure!(rack()? == Some(2), "after the drain, the spine uses rack {:?}", rack()?);
        let left = lab.ssh("host1")?.run("ip route show table all | grep 'table 7400' || true")?;
        ensure!(left.is_empty(), "the drained node still announces {left}");
        // A drained node may be switched off.
        lab.ssh("host1")?.run("ip link set eth1 down").map(drop)
    })?;
    check_ipv6(world, &guest, &ipv6)?;

    let host = cluster.domain("web1")?.host().to_owned();
    let ssh = lab.ssh(&host)?;
    steps.without_outage(world, "restart of BIRD", guest.address(), || {
        ssh.run("systemctl restart bird")?;
        wait_for("the node's BGP sessions", TIMEOUT, || {
            let shown = ssh.run("birdc show protocols").unwrap_or_default();
            Ok((shown.matches("Established").count() == 2).then_some(()))
        })?;
        // The router drops the routes that are not announced again when the restart ends.
        std::thread::sleep(Duration::from_secs(5));
        Ok(())
    })?;

    Uplink::of(lab, &host)?.flap(lab)?;
    topology::wait_answer(lab, &guest)?;
    check_ipv6(world, &guest, &ipv6)?;
    steps.done("recovered from an uplink flap");

    operate(world, "domain delete web1 --force")?;
    wait_for("the withdrawal of the route", TIMEOUT, || Ok(rack()?.is_none().then_some(())))?;
    steps.done("the deleted guest's route is withdrawn");
    topology::check_no_mac_violations(lab)
}
