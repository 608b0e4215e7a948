//! Sharing a host: CPU caps, returning free memory, overcommit and NUMA placement.

use drover_e2e::client::Watch;
use drover_e2e::guests::Guest;
use drover_e2e::process::wait_for;
use drover_e2e::vps::{self, Vps};
use drover_e2e::{Error, Result};

use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;
use crate::{ensure, handoff};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(a_cpu_cap_throttles_a_busy_guest).long().exact_timers(),
    scenario!(cpu_credits_follow_a_busy_guest).long().exact_timers(),
    scenario!(debian_uses_added_hardware_and_returns_free_memory).long(),
    scenario!(guests_spread_over_numa_nodes).long(),
    scenario!(a_guest_leaves_an_overcommitted_node_that_runs_short).long(),
];

/// Runs a script in the `/proc` directory of the host's only VMM, and parses its output.
fn measure(world: &World, host: &str, script: &str) -> Result<u64> {
    let text = world.lab().ssh(host)?.run(&format!("cd /proc/$(pgrep -x drover-vmm); {script}"))?;
    text.trim().parse().map_err(|_| Error::other(format!("{script}: {text}")))
}

fn a_cpu_cap_throttles_a_busy_guest(world: &mut World) -> Result<()> {
    const PERCENT: &str = r#"ticks() { awk '/vcpu/ {n += $14 + $15} END {print n}' task/*/stat; }
        before=$(ticks); sleep 5; echo $((($(ticks) - before) / 5))"#;
    let guest = Guest { dirty_interval_ms: 0, ..Guest::new("web1", 11) };
    world.domain_with_client(&guest, "host1").and_then(Watch::finish)?;
    let uses = |host, range: std::ops::Range<u64>| {
        wait_for(&format!("a CPU use of {range:?} %"), TIMEOUT, || {
            let percent = measure(world, host, PERCENT)?;
            println!("  {percent} % of a CPU on {host}");
            Ok(range.contains(&percent).then_some(()))
        })
    };
    world.vpsctl().run(&["domain", "set", "web1", "--cpu-cap", "30"])?;
    uses("host1", 20..40)?;
    run_operation(world, &["domain", "migrate", "web1", "--to", "host2"])?;
    handoff::upgrade(world, "host2")?;
    uses("host2", 20..40)?;
    world.vpsctl().run(&["domain", "set", "web1", "--cpu-cap", "0"])?;
    uses("host2", 60..120)
}

fn cpu_credits_follow_a_busy_guest(world: &mut World) -> Result<()> {
    const PERMILLE: &str = r#"sample() { awk '/vcpu/ {n += $14 + $15} NF == 2 {print n, $1}' task/*/stat /proc/uptime; }
        echo $(sample; sleep 30; sample) | awk '{printf "%.0f", 10 * ($3 - $1) / ($4 - $2)}'"#;
    let guest = Guest { dirty_interval_ms: 0, ..Guest::new("web1", 11) };
    world.domain_with_client(&guest, "host1").and_then(Watch::finish)?;
    let balance = |range: std::ops::Range<u64>| {
        wait_for(&format!("a balance of {range:?} s"), TIMEOUT, || {
            let domain = world.vpsctl().json(&["domain", "show", "web1"])?;
            Ok(domain["usage"]["cpu_credit_seconds"].as_u64().filter(|left| range.contains(left)))
        })
    };
    world.vpsctl().run_line("domain set web1 --cpu-credits baseline=20,budget=30s")?;
    balance(10..31)?;
    balance(0..1)?;
    let permille = measure(world, "host1", PERMILLE)?;
    println!("  {permille} thousandths of a CPU, with a baseline of 200");
    ensure!((150..250).contains(&permille), "the guest is not limited to its baseline");
    let diagnosis = world.vpsctl().call(&["domain", "diagnose", "web1"])?.out;
    ensure!(diagnosis.contains("used up its CPU credits"), "{diagnosis}");

    // The graphs record every balance, so a refill at any step would show.
    let stays_spent = |step: &str| {
        std::thread::sleep(std::time::Duration::from_secs(10));
        balance(0..1)?;
        let metrics = world.vpsctl().json(&["domain", "metrics", "web1", "--range", "live"])?;
        let points = metrics["points"].as_array().into_iter().flatten();
        let most = points.filter_map(|point| point["cpu_credit_seconds"].as_u64()).max();
        println!("  the highest balance after {step}: {most:?}");
        ensure!(most.is_some_and(|most| most < 15), "{metrics}");
        Ok::<(), Error>(())
    };
    run_operation(world, &["domain", "migrate", "web1", "--to", "host2"])?;
    stays_spent("a migration")?;
    handoff::upgrade(world, "host2")?;
    stays_spent("an upgrade")?;
    run_operation(world, &["domain", "stop", "web1", "--force"])?;
    run_operation(world, &["domain", "migrate", "web1", "--to", "host3"])?;
    run_operation(world, &["domain", "start", "web1"])?;
    stays_spent("a restart on another node")
}

fn debian_uses_added_hardware_and_returns_free_memory(world: &mut World) -> Result<()> {
    const ALLOCATED_MIB: &str =
        "echo $(($(stat -Lc %b $(find fd -lname '/memfd:*') | sort -n | tail -1) / 2048))";
    const HAS_GROWN: &str = "[ $(nproc) = 2 ] && [ $(free -m | awk '/Mem/ {print $2}') -gt 640 ]";
    vps::prepare(&world.cluster, "host1", |line| println!("  {line}"))?;
    let vps = Vps::new(&world.cluster, "vps1");
    world.succeeds(&vps.create(&world.vpsctl(), Some("host1"))?)?;
    vps.wait_ssh(&world.cluster)?;
    let run = |script| vps.run(&world.cluster, script);
    run_operation(world, &["domain", "resize", "vps1", "--vcpus", "2", "--memory", "768MiB"])?;
    wait_for("the new hardware", TIMEOUT, || Ok(run(HAS_GROWN).ok()))?;

    run("sudo fallocate -l 160M /dev/shm/filled && sudo shred -n 0 -z /dev/shm/filled")?;
    let filled = measure(world, "host1", ALLOCATED_MIB)?;
    run("sudo rm /dev/shm/filled")?;
    let freed = wait_for("free pages", TIMEOUT, || {
        Ok(Some(measure(world, "host1", ALLOCATED_MIB)?).filter(|now| now + 100 < filled))
    })?;
    println!("  the guest's host memory fell from {filled} to {freed} MiB");

    let boot_id = "cat /proc/sys/kernel/random/boot_id";
    let before = run(boot_id)?;
    run_operation(world, &["domain", "save", "vps1"])?;
    run_operation(world, &["domain", "start", "vps1"])?;
    vps.wait_ssh(&world.cluster)?;
    ensure!(run(boot_id)? == before, "the guest has rebooted");
    run(HAS_GROWN)?;
    vps.reboot(&world.cluster)?;
    run(HAS_GROWN).map(drop)
}

fn guests_spread_over_numa_nodes(world: &mut World) -> Result<()> {
    const PLACEMENTS: &str = "for pid in $(pgrep -x drover-vmm); do cd /proc/$pid; echo \
        $(grep Cpus_allowed_list status) $(grep memfd numa_maps | grep -o ' N[0-9]' | sort -u); \
        done | sort";
    let restart = |world: &World, has_numa| {
        world.lab().ssh("host3")?.run("sync")?;
        world.lab().kill("host3")?;
        world.lab().set_numa("host3", has_numa)?;
        world.revive("host3")
    };
    restart(world, true)?;
    drop(world.domain_with_client(&Guest::new("web1", 11), "host3")?);
    // A new agent process must find out where the first guest is.
    let agent = world.cluster.agent_pid("host3")?;
    world.cluster.kill_agent("host3")?;
    world.cluster.wait_agent("host3", agent)?;
    drop(world.domain_with_client(&Guest::new("web2", 12), "host3")?);
    let found = world.lab().ssh("host3")?.run(PLACEMENTS)?;
    ensure!(found.trim() == "Cpus_allowed_list: 0 N0\nCpus_allowed_list: 1 N1", "{found}");
    world.reset()?;
    restart(world, false)
}

/// Runs `work` while the hosts may allocate four times their memory.
fn with_overcommit(
    world: &mut World,
    hosts: &[&str],
    work: impl FnOnce(&mut World) -> Result<()>,
) -> Result<()> {
    let set = |world: &World, ratio: u32| {
        hosts.iter().try_for_each(|host| {
            world.lab().ssh(host)?.run(&format!(
                "sed -i /MEMORY_OVERCOMMIT/d /etc/drover/agent.env; \
                 echo DROVER_MEMORY_OVERCOMMIT={ratio} >> /etc/drover/agent.env; sync; \
                 systemctl restart drover-agent"
            ))?;
            wait_for("the node's new capacity", TIMEOUT, || {
                let node = world.vpsctl().json(&["node", "show", host])?;
                let bytes = node["capacity"]["memory_bytes"].as_u64();
                Ok(((bytes > Some(4 << 30)) == (ratio > 1)).then_some(()))
            })
        })
    };
    set(world, 4)?;
    work(world)?;
    world.reset()?;
    set(world, 1)
}

fn a_guest_leaves_an_overcommitted_node_that_runs_short(world: &mut World) -> Result<()> {
    // Other guests would take too long to fill the host.
    const FILL_TO_10_PERCENT: &str = "mkdir -p /run/fill && mount -t tmpfs -o size=100% x /run/fill \
        && fallocate -l $(awk '/MemTotal/ {t = $2} /MemAvailable/ {print int($2 - t / 10)}' \
        /proc/meminfo)K /run/fill/file";
    with_overcommit(world, &["host1"], |world| {
        let watch = world.domain_with_client(&Guest::new("web1", 11), "host1")?;
        let ssh = world.lab().ssh("host1")?;
        ssh.run(FILL_TO_10_PERCENT)?;
        let moved = world.wait_domain("web1", "another node", |domain| {
            domain.is_running() && domain.host() != "host1"
        });
        ssh.run("umount /run/fill").and(moved)?;
        let events = world.vpsctl().run(&["events", "--subject", "nodes/host1"])?;
        ensure!(events.contains("MEMORY_PRESSURE"), "{events}");
        world.unnoticed(watch).map(drop)
    })
}
