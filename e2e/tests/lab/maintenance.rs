//! Migrations that start from a base.

use std::time::Duration;

use drover_e2e::cluster::list;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::switch::Segment;
use drover_e2e::{Result, vps};
use serde_json::Value;

use crate::drains::wait_copying;
use crate::ensure;
use crate::marked_disk::{IMAGE, IMAGE_BYTES, MarkedDisk, delete_image, import_image};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World, encrypts};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_node_is_prepared_drained_rebooted_and_refilled).long(),
    scenario!(clones_and_their_snapshots_stay_thin).long(),
];

const DRAIN_TIMEOUT: Duration = Duration::from_secs(900);
const HOSTS: [&str; 2] = ["host1", "host2"];
/// The data on the larger disk.
const DATA_BYTES: u64 = 4 * IMAGE_BYTES;
const CHECKSUM: &str = "echo 1 > /proc/sys/vm/drop_caches; md5sum /dev/vda";

fn number(world: &World, host: &str, script: &str) -> Result<u64> {
    Ok(world.lab().ssh(host)?.run(script)?.trim().parse().unwrap_or_default())
}

/// The counter of the host's management interface.
fn received_bytes(world: &World, host: &str) -> Result<u64> {
    let interface = "ip -o address | awk '/ 10.77.0./ {print $2; exit}'";
    number(world, host, &format!("cat /sys/class/net/$({interface})/statistics/rx_bytes"))
}

fn run(world: &World, arguments: &[&str]) -> Result<Value> {
    world.cluster.wait_success(&world.vpsctl().start(arguments)?, DRAIN_TIMEOUT)
}

/// The sum of a figure over the migrations of a drain.
fn total(world: &World, drain: &Value, figure: &str) -> Result<u64> {
    let of = |line: &Value| {
        let migration = world.ends(line["operation"].as_str().unwrap_or_default())?;
        Ok(migration["migration"][figure].as_u64().unwrap_or_default())
    };
    list(&drain["moves"]).map(of).sum()
}

fn expect_bases(world: &World, host: &str, origins: &[&str]) -> Result<()> {
    wait_for(&format!("the bases {origins:?} on {host}"), TIMEOUT, || {
        let bases = world.vpsctl().json(&["node", "bases", host])?;
        Ok(list(&bases).map(|base| &base["origin"]).eq(origins.iter()).then_some(()))
    })
}

fn a_node_is_prepared_drained_rebooted_and_refilled(world: &mut World) -> Result<()> {
    let (vpsctl, lab) = (world.vpsctl(), world.lab().clone());
    HOSTS.iter().try_for_each(|host| world.cluster.encrypt_migrations(host, true))?;
    vpsctl.run(&["node", "cordon", "host3"])?;
    let large = MarkedDisk::boot(world, &[vps::POOL], "host1")?;
    large.shell(
        "for n in 16 32 48; do dd if=/dev/vda of=/dev/vda bs=1M count=16 seek=$n conv=fsync; done",
    )?;
    let writer = Guest { disk: Some("size=8MiB".into()), ..Guest::new("web2", 12) };
    drop(world.domain_with_client(&writer, "host1")?);

    let before = received_bytes(world, "host2")?;
    run(world, &["node", "maintenance", "prepare", "host1"])?;
    let prepared = received_bytes(world, "host2")? - before;
    // The image's second copy may be there already, and serve as a base.
    ensure!(prepared > DATA_BYTES - IMAGE_BYTES, "host2 has received only {prepared} bytes");
    expect_bases(world, "host2", &["prepared"; 2])?;

    // The base is damaged in one place, and outdated in another.
    lab.ssh("host2")?.run(
        "set -e; base=$(lvs --noheadings -o lv_full_name --select 'lv_name=~base$ && lv_size=64m' drover | tr -d ' '); \
         lvchange -qq -ay -K $base; dd if=/dev/urandom of=/dev/$base bs=64k seek=500 count=3 oflag=direct",
    )?;
    large.mark("vda", "after the preparation")?;
    let checksum = large.shell(CHECKSUM)?;
    let drain = vpsctl.start(&["node", "maintenance", "start", "host1"])?;
    let broken = wait_copying(world, "web1")?;
    lab.set_cut("host2", &[Segment::Mgmt], true)?;
    let failed = world.fails(&broken);
    lab.set_cut("host2", &[Segment::Mgmt], false)?;
    failed?;
    // A drain gives up on a destination that stays unreachable.
    let mut drain = world.cluster.wait_operation(&drain, DRAIN_TIMEOUT)?;
    if drain["state"] != "succeeded" {
        world.cluster.wait_nodes_ready(3, TIMEOUT)?;
        drain = run(world, &["node", "maintenance", "start", "host1"])?;
    }
    let reused = total(world, &drain, "disk_reused_bytes")?;
    ensure!(reused > DATA_BYTES / 100 * 99, "the drain has reused only {reused} bytes: {drain:#}");
    ensure!(large.shell(CHECKSUM)? == checksum, "the disk differs on host2");
    expect_bases(world, "host1", &["left_behind"; 2])?;

    lab.ssh("host1")?.run("sync")?;
    lab.kill("host1")?;
    world.revive("host1")?;
    world.cluster.wait_report("host1")?;
    expect_bases(world, "host1", &["left_behind"; 2])?;
    large.mark("vda", "while it was away")?;
    let (checksum, before) = (large.shell(CHECKSUM)?, received_bytes(world, "host1")?);
    let refill = run(world, &["node", "maintenance", "end", "host1"])?;
    let memory = total(world, &refill, "bytes_sent")? - total(world, &refill, "disk_bytes_sent")?;
    let received = received_bytes(world, "host1")? - before;
    ensure!(received > memory, "the counter shows {received} bytes: {refill:#}");
    let rest = received - memory;
    println!(
        "  the disks took {prepared} bytes at first, and {rest} with all headers on their return"
    );
    ensure!(rest < prepared / 4, "the bases have saved too little: {refill:#}");
    ensure!(large.shell(CHECKSUM)? == checksum, "the disk differs on host1");
    lab.netns().run(|| writer.check_disk())?;
    HOSTS.iter().try_for_each(|host| expect_bases(world, host, &[]))?;
    world.reset()?;
    HOSTS.iter().try_for_each(|host| world.cluster.encrypt_migrations(host, encrypts()))?;
    delete_image(world)
}

fn clones_and_their_snapshots_stay_thin(world: &mut World) -> Result<()> {
    let vpsctl = world.vpsctl();
    vpsctl.run(&["node", "cordon", "host3"])?;
    import_image(world, "host1")?;
    let disk = format!("--disk=image={IMAGE},size=64MiB");
    let create = |name: &str, host| {
        let options = ["--memory=128MiB", &disk, &disk, "--stopped", "--node", host];
        vpsctl.start(&[&["domain", "create", name][..], &options].concat())
    };
    // This copies the image to host2.
    world.succeeds(&create("first", "host2")?)?;
    run(world, &["domain", "delete", "first", "--force"])?;
    let names = ["web1", "web2"];
    let for_all = |start: &dyn Fn(&str) -> Result<String>| {
        let operations: Result<Vec<_>> = names.iter().map(|name| start(name)).collect();
        operations?.iter().try_for_each(|operation| world.succeeds(operation).map(drop))
    };
    for_all(&|name| create(name, "host1"))?;
    wait_for("the clones", TIMEOUT, || {
        let volumes = vpsctl.json(&["volume", "list"])?;
        Ok(list(&volumes).all(|volume| volume["state"] == "ready").then_some(()))
    })?;
    for snapshot in ["one", "two"] {
        for_all(&|name| {
            vpsctl.start(&["snapshot", "create", name, &format!("{name}-{snapshot}")])
        })?;
    }
    let used = |host| {
        number(world, host, "dmsetup status drover-thin-tpool | cut -d' ' -f6 | cut -d/ -f1")
    };
    let before = used("host1")?;
    for [from, to] in [HOSTS, [HOSTS[1], HOSTS[0]]] {
        run(world, &["node", "drain", from])?;
        vpsctl.run(&["node", "uncordon", from])?;
        let after = used(to)?;
        println!("  {before} chunks at first, and {after} on {to}");
        ensure!(before > 0 && after < before + before / 10, "the clones have stopped sharing");
    }
    world.reset()?;
    delete_image(world)
}
