//! A pool that all hosts share: a domain moves between them without its disk.

use drover_e2e::client::fetch_path;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Result, nfs, pools};

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[scenario!(a_shared_pool_moves_no_data).long()];

fn a_shared_pool_moves_no_data(world: &mut World) -> Result<()> {
    nfs::start(&world.cluster)?;
    let result = its_domain_moves(world);
    let ended = nfs::end(&world.cluster);
    result.and(ended)
}

fn its_domain_moves(world: &World) -> Result<()> {
    let row = pools::wait(&world.cluster, "host1", nfs::POOL, "ready")?;
    let others = row["shared_with"].as_array().map_or(0, Vec::len);
    ensure!(others == 2, "all three should share it: {row:#}");

    let disk = format!("size=64MiB,pool={}", nfs::POOL);
    let guest = Guest { fill_mib: 48, disk: Some(disk), disk_kib: 512, ..Guest::new("web1", 11) };
    let watch = world.domain_with_client(&guest, "host1")?;
    let begin = wait_for("the guest's writer", TIMEOUT, || {
        Ok(Some(look(world, &guest)?).filter(|page| page.writes > 0))
    })?;
    let volumes = files(world, "host3")?;
    ensure!(volumes.len() == 1, "one volume should be there: {volumes:?}");
    // No other host can lock a volume that is in use.
    let lock = format!("flock -x -n {}/{} true || echo refused", nfs::MOUNT, volumes[0]);
    let printed = world.lab().ssh("host3")?.run(&lock)?;
    ensure!(printed.trim() == "refused", "another host could lock its disk: {printed:?}");

    wait_for("the guests' unit being ordered after the mount", TIMEOUT, || {
        let look = "grep shared.mount /run/systemd/system/drover-guests.service.d/pools.conf";
        Ok(world.lab().ssh("host1")?.run(look).ok())
    })?;

    let mut before = begin.clone();
    for to in ["host2", "host1"] {
        let operation = world.vpsctl().start(&["domain", "migrate", "web1", "--to", to])?;
        let moved = world.succeeds(&operation)?;
        let report = &moved["migration"];
        ensure!(report["disk_bytes_sent"].as_u64().unwrap_or(0) == 0, "disk was sent: {moved:#}");
        println!("  moved: {} bytes, pause {} us", report["bytes_sent"], report["pause_us"]);
        let now = wait_for("more writes", TIMEOUT, || {
            Ok(Some(look(world, &guest)?).filter(|page| page.writes > before.writes + 8))
        })?;
        ensure!(now.boot_id == begin.boot_id, "it has booted anew on {to}");
        ensure!(now.wrong == 0, "{} writes were lost on the way to {to}", now.wrong);
        ensure!(files(world, "host3")? == volumes, "its volume is another one");
        before = now;
    }

    // Killing the destination during the migration neither affects the guest nor removes its
    // volume.
    let slow = ["domain", "migrate", "web1", "--to", "host3", "--bandwidth-max", "4MiB"];
    let operation = world.vpsctl().start(&slow)?;
    world.wait_shown(&operation, "copying", |o| {
        (o["migration"]["bytes_sent"].as_u64() > Some(0)).then_some(())
    })?;
    world.lab().kill("host3")?;
    world.fails(&operation)?;
    world.wait_domain("web1", "runs on host1", |d| d.is_running() && d.host() == "host1")?;
    let now = wait_for("more writes", TIMEOUT, || {
        Ok(Some(look(world, &guest)?).filter(|page| page.writes > before.writes + 8))
    })?;
    ensure!(now.wrong == 0 && now.boot_id == begin.boot_id, "its disk or boot: {now:?}");
    world.unnoticed(watch)?;
    world.ran_only_on(&guest, &["host1", "host2", "host1"])?;

    // The host restarts without the mount, which must not be mistaken for an empty pool.
    world.revive("host3")?;
    let row = pools::wait(&world.cluster, "host3", nfs::POOL, "failed")?;
    let why = row["state_reason"].as_str().unwrap_or_default();
    ensure!(why.contains("drover-pool does not exist"), "the reason should say so: {row:#}");
    nfs::mount(world.lab(), "host3")?;
    pools::wait(&world.cluster, "host3", nfs::POOL, "ready")?;

    // A stopped domain migrates once the destination sees its volume, and can be deleted there.
    for arguments in
        [["domain", "stop", "web1"].as_slice(), &["domain", "migrate", "web1", "--to", "host3"]]
    {
        let operation = world.vpsctl().start(arguments)?;
        world.succeeds(&operation)?;
    }
    let now = world.cluster.domain("web1")?;
    ensure!(now.host() == "host3", "it should be on host3: {now:?}");
    ensure!(files(world, "host1")? == volumes, "its volume is gone");
    let operation = world.vpsctl().start(&["domain", "delete", "web1"])?;
    world.succeeds(&operation)?;
    wait_for("an empty pool", TIMEOUT, || Ok(files(world, "host1")?.is_empty().then_some(())))
}

/// Lists the pool's files from one host.
fn files(world: &World, host: &str) -> Result<Vec<String>> {
    let find = format!("cd {}; find volumes snapshots images new -type f", nfs::MOUNT);
    let printed = world.lab().ssh(host)?.run(&find)?;
    Ok(printed.split_whitespace().map(str::to_owned).collect())
}

/// The guest's own counters.
#[derive(Debug, Clone)]
struct Page {
    boot_id: String,
    writes: u64,
    wrong: u64,
}

fn look(world: &World, guest: &Guest) -> Result<Page> {
    let text = world.lab().netns().run(|| fetch_path(guest.address(), "/"))?;
    let value = |key: &str| {
        let found = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
        found.unwrap_or_default().to_owned()
    };
    Ok(Page {
        boot_id: value("boot_id"),
        writes: value("disk_writes").parse().unwrap_or_default(),
        wrong: value("disk_wrong").parse().unwrap_or(u64::MAX),
    })
}
