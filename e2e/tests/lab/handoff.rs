//! Replacing a running guest's VMM process: in-place upgrades, and added hardware.

use std::process::Stdio;

use drover_e2e::client::Watch;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::{Error, Result, image, paths, tools};

use crate::ensure;
use crate::scenario::{Scenario, migrations, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_guest_survives_a_failed_and_a_successful_upgrade, on_shared_guest),
    scenario!(xen_and_multi_queue_guests_are_upgraded).long(),
    scenario!(a_loaded_guest_grows_during_migrations_and_upgrades).long(),
];

const VMM: &str = "/opt/drover/bin/drover-vmm";
/// The guest's own disk workload uses the last quarter of the disk.
const FIO: &str = "fio --name=verify --filename=/dev/vda --size=4M --direct=1 --rw=randwrite \
    --bsrange=512-64k --ioengine=io_uring --iodepth=8 --verify=crc32c --verify_fatal=1 --thread \
    --rate=256k --randrepeat=0";

/// Installs a program as the host's VMM, by replacing the file as a package does.
fn install(world: &World, host: &str, program: &str) -> Result<()> {
    let script = format!("cd /usr/local/bin && cp {program} new && mv new drover-vmm && sync");
    world.lab().ssh(host)?.run(&script).map(drop)
}

/// Hands the host's only guest to a newly installed VMM.
pub(crate) fn upgrade(world: &World, host: &str) -> Result<()> {
    install(world, host, VMM)?;
    let before = world.cluster.vmm_pids(host)?;
    let result = &world.vpsctl().json(&["node", "upgrade-vmms", host])?[0];
    let after = world.cluster.vmm_pids(host)?;
    ensure!(result["upgraded"] == true && after != before, "{before:?} to {after:?}: {result}");
    println!("  upgraded in place with {} µs of downtime", result["downtime_us"]);
    Ok(())
}

fn a_guest_survives_a_failed_and_a_successful_upgrade(
    world: &mut World,
    guest: Guest,
    watch: Watch,
) -> Result<()> {
    let (vpsctl, command) = (world.vpsctl(), ["node", "upgrade-vmms", "host1"]);
    install(world, "host1", "/usr/bin/false")?;
    let doctor = vpsctl.call(&["doctor", "--node", "host1"])?;
    ensure!(doctor.out.contains("still use an earlier VMM: web1"), "{doctor:?}");
    ensure!(doctor.out.contains("drover-vmm does not run"), "{doctor:?}");
    let failed = world.refuses(&command, 7, &["1 domain not upgraded"])?;
    ensure!(failed.out.contains("keeps running in its current VMM"), "{failed:?}");

    upgrade(world, "host1")?;
    let repeated = vpsctl.call(&command)?;
    ensure!(repeated.out.contains("web1: already up to date"), "{repeated:?}");
    world.unnoticed(watch)?;
    world.ran_only_on(&guest, &["host1"])
}

fn xen_and_multi_queue_guests_are_upgraded(world: &mut World) -> Result<()> {
    let xen = Guest { flags: &["--platform", "xen"], ..Guest::new("web1", 11) };
    for (guest, vhost_threads) in [(Guest { vcpus: 2, ..Guest::new("web2", 12) }, "2"), (xen, "0")]
    {
        let watch = world.domain_with_client(&guest, "host1")?;
        upgrade(world, "host1")?;
        run_operation(world, &["domain", "migrate", &guest.name, "--to", "host2"])?;
        wait_for("a vhost-net thread for each queue pair", TIMEOUT, || {
            let count = world.lab().ssh("host2")?.run("ps -eLo comm | grep ^vhost- | wc -l")?;
            Ok((count.trim() == vhost_threads).then_some(()))
        })?;
        world.unnoticed(watch)?;
        world.ran_only_on(&guest, &["host1", "host2"])?;
        world.reset()?;
    }
    Ok(())
}

fn a_loaded_guest_grows_during_migrations_and_upgrades(world: &mut World) -> Result<()> {
    let hosts = ["host1", "host2"];
    hosts.iter().try_for_each(|host| tools::install(&world.lab().ssh(host)?))?;
    let guest = Guest {
        memory_mib: 320,
        disk: Some("size=32MiB".into()),
        disk_kib: 256,
        initramfs: tools::INITRAMFS,
        ..Guest::new("web1", 11)
    };
    drop(world.domain_with_client(&guest, hosts[0])?);
    let (netns, address) = (world.lab().netns(), guest.address());
    let shell = |script: &str| netns.run(|| tools::shell(address, script));
    shell(&format!(
        "(until [ -e /stop ]; do {FIO} > /fio.log || break; echo >> /passes; done; \
         touch /ended) > /fio.errors 2>&1 &"
    ))?;
    netns.run(|| tools::serve_iperf(address))?;
    let dir = paths::run_dir(world.lab().name()).join("tools");
    let [loader, arguments @ ..] = tools::unpack_iperf(&image::ensure_fio()?, &dir)?;
    let mut iperf = netns.command(&loader)?;
    iperf.args(arguments).args(["-c", &address.to_string(), "--bidir", "-b", "1M", "-t", "7200"]);
    let mut iperf = iperf.stdout(Stdio::null()).spawn().map_err(Error::io("cannot run", &dir))?;

    let moved = (0..migrations()?).try_for_each(|round| {
        upgrade(world, hosts[round % 2])?;
        if round == 1 {
            grow(world, &shell)?;
        }
        run_operation(world, &["domain", "migrate", "web1", "--to", hosts[1 - round % 2]]).map(
            |moved| println!("  migrated with {} µs of downtime", moved["migration"]["pause_us"]),
        )
    });
    let exit = iperf.try_wait();
    iperf.kill().and_then(|()| iperf.wait()).map_err(Error::io("cannot stop iperf3 of", &dir))?;
    moved?;
    ensure!(matches!(exit, Ok(None)), "iperf3 has lost its connection: {exit:?}");
    let passes = shell(
        "cat /fio.errors; ! [ -e /ended ] && touch /stop && \
         until [ -e /ended ]; do sleep 1; done && grep -q 'err= 0' /fio.log && wc -l < /passes",
    )?;
    println!("  fio wrote and verified its data {} times", passes.trim());
    shell("md5sum -c /filled.md5 && taskset 2 true && [ -e /sys/class/net/eth1 ]")?;
    netns.run(|| guest.check_memory())
}

/// Adds a vCPU, memory and an interface, and makes the guest use them. It has no udev.
fn grow(world: &World, shell: &dyn Fn(&str) -> Result<String>) -> Result<()> {
    run_operation(world, &["domain", "resize", "web1", "--vcpus", "2", "--memory", "448MiB"])?;
    run_operation(world, &["domain", "add-interface", "web1", "address=10.78.0.12"])?;
    let found = "cd /sys/devices/system && ls cpu/cpu1/online memory/memory48 /sys/class/net/eth1";
    wait_for("the new hardware", TIMEOUT, || Ok(shell(found).ok()))?;
    let memory = shell(
        "cd /sys/devices/system && echo 1 > cpu/cpu1/online && echo 1 > memory/memory48/online && \
         cp /usr/bin/fio /filled && md5sum /filled > /filled.md5 && grep MemTotal /proc/meminfo",
    )?;
    let kib = memory.split_whitespace().find_map(|word| word.parse::<u32>().ok());
    ensure!(kib > Some(320 << 10), "{memory}");
    shell(
        "ip addr add 10.78.0.12/32 dev eth1 && ip link set eth1 up && \
         arping -f -w 60 -I eth1 -s 10.78.0.12 10.78.0.1 && ip link set eth1 down",
    )
    .map(drop)
}
