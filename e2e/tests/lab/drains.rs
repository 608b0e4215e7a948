//! Drains and migrations that are interrupted, fail, or must move several domains.

use std::time::Duration;

use drover_e2e::Result;
use drover_e2e::guests::Guest;
use drover_e2e::vps::{self, IMAGE, NETWORK};

use crate::ensure;
use crate::faulty_disk::{Disk, POOL, with_pool};
use crate::scenario::{Scenario, scenario};
use crate::world::{World, slow_bandwidth};

/// Timeout for several migrations with their backoff, or for one of a Debian guest.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// vpsctl's exit code for insufficient capacity.
const NO_CAPACITY: i32 = 5;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_drain_outlasts_a_stop_and_a_failed_copy).long(),
    scenario!(a_copy_stops_before_its_pool_is_full).long(),
    scenario!(a_plan_change_moves_its_vps).long(),
];

/// Waits until the domain's memory is being copied.
pub(crate) fn wait_copying(world: &World, name: &str) -> Result<String> {
    let vpsctl = world.vpsctl();
    world.wait_domain(name, "migrates", |domain| domain.state.as_deref() == Some("migrating"))?;
    let domain = vpsctl.json(&["domain", "show", name])?;
    let operation = domain["operation"].as_str().unwrap_or_default().to_owned();
    world.wait_shown(&operation, "copies memory", |shown| {
        let report = &shown["migration"];
        (report["phase"] == "copying" && report["bytes_sent"].as_u64() > Some(0)).then_some(())
    })?;
    Ok(operation)
}

/// With one destination, a customer stops a guest during its copy, and the copy of an affinity
/// group's member fails.
fn a_drain_outlasts_a_stop_and_a_failed_copy(world: &mut World) -> Result<()> {
    let vpsctl = world.vpsctl();
    let alone = Guest { memory_mib: 160, disk: Some("size=8MiB".into()), ..Guest::new("web1", 11) };
    let pair = [("web2", 12), ("web3", 13)]
        .map(|(name, number)| Guest { flags: &["--together", "pair"], ..Guest::new(name, number) });
    for guest in [&alone, &pair[0], &pair[1]] {
        drop(world.domain_with_client(guest, "host1")?);
    }
    vpsctl.run(&["node", "cordon", "host3"])?;
    let drain = vpsctl.start(&["node", "drain", "host1", "--bandwidth-max", &slow_bandwidth()])?;

    let interrupted = wait_copying(world, "web1")?;
    world.succeeds(&vpsctl.start(&["domain", "stop", "web1", "--force"])?)?;
    let ended = world.ends(&interrupted)?;
    ensure!(ended["state"] == "cancelled", "the stop waited for the copy: {ended:#}");

    let broken = wait_copying(world, "web2")?;
    world.lab().ssh("host2")?.run("kill -9 $(pgrep -nx drover-vmm)")?;
    world.fails(&broken)?;

    world.cluster.wait_success(&drain, DRAIN_TIMEOUT)?;
    world.wait_domain("web1", "moved cold", |d| !d.is_running() && d.host() == "host2")?;
    pair.iter().try_for_each(|guest| world.ran_only_on(guest, &["host1", "host2"]))
}

/// Another volume takes the space that a running migration has reserved.
fn a_copy_stops_before_its_pool_is_full(world: &mut World) -> Result<()> {
    let on_both = |world: &mut World| {
        let (vpsctl, disk) = (world.vpsctl(), Some(format!("size=8MiB,pool={POOL}")));
        let guest = Guest { disk, ..Guest::new("web1", 11) };
        drop(world.domain_with_client(&guest, "host1")?);
        let migrate = ["domain", "migrate", "web1", "--to", "host2"];
        let operation = vpsctl.start(&[&migrate[..], &["--bandwidth-max", "1MiB"]].concat())?;
        wait_copying(world, "web1")?;
        let destination = world.lab().ssh("host2")?;
        destination.run(&format!(
            "set -e; lvcreate -q -y -V 256M --thinpool thin -n others {POOL}; \
             dd if=/dev/zero of=/dev/{POOL}/others bs=1M count=245 oflag=direct status=none"
        ))?;
        let failed = world.fails(&operation)?;
        ensure!(failed["error"]["reason"] == "POOL_CLOSED", "{failed:#}");
        world.refuses(&migrate, NO_CAPACITY, &[POOL])?;
        world.lab().netns().run(|| guest.check_disk())?;
        world.succeeds(&vpsctl.start(&["domain", "delete", "web1", "--force"])?)?;
        destination.run(&format!("lvremove -q -y {POOL}/others")).map(drop)
    };
    with_pool(world, "host1", Disk::Breakable, 256, |world| {
        with_pool(world, "host2", Disk::Breakable, 256, on_both)
    })
}

fn a_plan_change_moves_its_vps(world: &mut World) -> Result<()> {
    let vpsctl = world.vpsctl();
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    for (plan, memory) in [("modest", "256MiB"), ("ample", "1280MiB")] {
        let resources = ["--memory", memory, "--disk", "1GiB", "--network", NETWORK];
        vpsctl.run(&[&["plan", "create", plan], &resources[..]].concat())?;
    }
    vpsctl.run(&["tenant", "create", "grower"])?;
    let order = ["vps", "order", "grower--web", "--tenant", "grower", "--plan", "modest"];
    let ordered = vpsctl.start(&[&order[..], &["--image", IMAGE]].concat())?;
    world.cluster.wait_success(&ordered, DRAIN_TIMEOUT)?;
    let neighbour = Guest { memory_mib: 1536, ..Guest::new("web1", 11) };
    world.succeeds(&neighbour.create(&vpsctl, Some("host1"))?)?;
    world.wait_domain("grower--web", "is beside its image", |d| d.host() == "host1")?;

    vpsctl.run(&["--timeout", "15m", "vps", "change-plan", "grower--web", "ample"])?;
    let domain = vpsctl.json(&["domain", "show", "grower--web"])?;
    let has_grown = domain["spec"]["memory_bytes"] == 1280 << 20;
    ensure!(has_grown && domain["node"] != "nodes/host1", "{domain:#}");
    Ok(())
}
