//! Replicas between two ZFS hosts: migrations, faults, and automatic restart.

use std::cell::Cell;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Instant;

use drover_e2e::cluster::list;
use drover_e2e::guests::{DiskFigures, Guest};
use drover_e2e::process::wait_for;
use drover_e2e::topology::nat;
use drover_e2e::topology::{CLIENT_V6, Topology};
use drover_e2e::vps::{self, Vps};
use drover_e2e::{Error, Result, replicas, tools, topology, zfs};

use crate::ensure;
use crate::moves::{Steps, operate, shell};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};
use crate::xen::run_operation;

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(migrations_send_only_changes).long(),
    scenario!(a_replica_outlasts_faults).long(),
    scenario!(a_nat_vps_survives_a_drain_and_a_power_failure).long().changes_topology(),
];

const HOSTS: [&str; 2] = ["host1", "host2"];
const NAME: &str = "web1";
/// The data on the second disk. Anything that sends less than half of it was incremental.
const DATA_BYTES: u64 = 16 << 20;
const CHECKSUM: &str = "dd if=/dev/vdb bs=1M count=20 iflag=direct 2>/dev/null | md5sum";

/// A guest that keeps writing and verifying its first disk. The scenario changes the second.
struct ReplicatedGuest<'a> {
    world: &'a World,
    guest: Guest,
    steps: Steps,
    /// Makes each change of the disk or the policy differ from the previous ones.
    changes: Cell<u32>,
}

fn with_guest(world: &mut World, test: fn(&ReplicatedGuest<'_>) -> Result<()>) -> Result<()> {
    let steps = Steps::begin();
    zfs::add_pool(&world.cluster, &HOSTS)?;
    tools::install_busybox(world.lab())?;
    let disk = Some(format!("size=8MiB,pool={}", zfs::POOL));
    let guest = Guest { disk, disk_kib: 256, ..Guest::with_busybox(NAME, 11) };
    let second = format!("--disk size=32MiB,pool={}", zfs::POOL);
    topology::boot(&world.cluster, &[(&guest, HOSTS[0], &second)])?;
    let web = ReplicatedGuest { world, guest, steps, changes: Cell::new(0) };
    web.shell(
        "head -c 1048576 /dev/urandom > /tmp/data; for at in $(seq 0 15); do \
         dd if=/tmp/data of=/dev/vdb bs=1M seek=$at oflag=direct; done",
    )?;
    web.expect_full("the first round", web.round()?)?;
    test(&web)?;
    world.reset()?;
    wait_datasets(world, "without any zvol", |names| names.is_empty())?;
    zfs::remove_pool(&world.cluster, &HOSTS)
}

fn migrations_send_only_changes(world: &mut World) -> Result<()> {
    with_guest(world, |web| {
        let world = web.world;
        let in_snapshot = web.change()?;
        operate(world, "snapshot create web1 one")?;
        web.expect_incremental("a migration with a snapshot", web.migrate("host2")?)?;
        web.expect_incremental("the reversed round", web.reversed_round()?)?;

        let slow = ["domain", "migrate", NAME, "--to", "host1", "--bandwidth-max", "1MiB"];
        let operation = world.vpsctl().start(&slow)?;
        world.wait_shown(&operation, "the copy of memory", |shown| {
            shown["migration"]["pages_sent"].as_u64().filter(|pages| *pages > 0)
        })?;
        world.vpsctl().run(&["operation", "cancel", &operation])?;
        world.ends(&operation)?;
        web.expect_incremental("a round after a cancelled migration", web.round()?)?;

        operate(world, "domain resize web1 --disk 1=48MiB")?;
        web.expect_incremental("a migration after a resize", web.migrate("host1")?)?;
        web.reversed_round()?;

        // The VMMs compare their blocks with the replica's, whose discarded blocks must not stay.
        web.destroy_snapshots("host1")?;
        web.expect_incremental("a migration without a common snapshot", web.migrate("host2")?)?;
        web.round()?;

        let checksum = web.change()?;
        operate(world, "domain stop web1 --force")?;
        operate(world, "domain migrate web1 --to host1")?;
        web.expect_incremental("the round after a cold migration", web.reversed_round()?)?;
        operate(world, "domain start web1")?;
        web.verify(&checksum)?;

        operate(world, "domain stop web1 --force")?;
        operate(world, "snapshot restore one --yes")?;
        operate(world, "domain start web1")?;
        web.verify(&in_snapshot)?;
        world.vpsctl().run_line("snapshot delete one --yes")?;
        web.round()?;
        // Each disk is one zvol with at most two snapshots, however often it has moved.
        wait_datasets(world, "without chains of clones", |names| names.len() <= 6)
    })
}

fn a_replica_outlasts_faults(world: &mut World) -> Result<()> {
    with_guest(world, |web| {
        let (world, cluster) = (web.world, &web.world.cluster);
        let wait = |what, good: fn(&serde_json::Value) -> bool| -> Result<()> {
            let status = replicas::wait(cluster, NAME, what, good)?;
            web.steps.done(&format!("{what}: {status}"));
            ensure!(status["ready"] == true, "the previous round is lost: {status}");
            Ok(())
        };
        web.destroy_snapshots("host1")?;
        let since = replicas::start_round(cluster, NAME, "every=1h,bandwidth=1MiB")?;
        wait("a full copy", |it| it["copied_bytes"].as_u64() > Some(3 << 20))?;
        cluster.kill_agent("host1")?;
        wait("a broken transfer", |it| !replicas::error(it).is_empty())?;
        wait("the next attempt", |it| it["copied_bytes"].as_u64() > Some(3 << 20))?;
        cluster.kill_agent("host2")?;
        web.expect_full("the third attempt", replicas::wait_round(cluster, NAME, since)?)?;

        web.destroy_snapshots("host2")?;
        web.expect_full("a round without the replica's snapshots", web.round()?)?;

        let (host2, dataset) = (world.lab().ssh("host2")?, zfs::DATASET);
        host2
            .run(&format!("zpool sync; zfs set quota=$(zfs list -Hpo used {dataset}) {dataset}"))?;
        let checksum = web.change()?;
        let since = replicas::start_round(cluster, NAME, "every=1h,bandwidth=none")?;
        wait("a full pool", |it| replicas::error(it).contains("too full"))?;
        host2.run(&format!("zfs set quota=none {dataset}"))?;
        web.expect_incremental("the retry", replicas::wait_round(cluster, NAME, since)?)?;

        for (host, policy) in HOSTS.into_iter().zip(["every=2h", "every=3h"]) {
            // The replica's age measures the stall, so it must begin near zero.
            web.round()?;
            let (ssh, disks) = (world.lab().ssh(host)?, zfs::DISKS.join(" "));
            ssh.run(&format!("dmsetup suspend --nolockfs --noudevsync {disks}"))?;
            let since = replicas::start_round(cluster, NAME, policy)?;
            wait("a stalled pool", |it| it["age_seconds"].as_u64() > Some(45))?;
            ssh.run(&format!("dmsetup resume {disks}"))?;
            web.expect_incremental("the late round", replicas::wait_round(cluster, NAME, since)?)?;
        }

        world.vpsctl().run_line("domain set web1 --failover rebuild")?;
        replicas::wait_protected(cluster, NAME)?;
        let newer = web.change()?;
        let took = replicas::fail_over(cluster, NAME)?;
        web.steps.done(&format!("restarted from the replica after {took:.0?}"));
        let since = Instant::now();
        world.revive("host1")?;
        web.verify(&checksum)?;
        let sent = replicas::wait_round(cluster, NAME, since)?;
        web.steps.done(&format!("the first round to the old host sent {sent} bytes"));
        let kept = world.lab().ssh("host1")?.run(&format!(
            "for disk in /dev/zvol/{dataset}/drover_volume_*; do head -c 20M $disk | md5sum; done"
        ))?;
        ensure!(kept.contains(&newer), "the old host's newer data is lost: {kept}");

        for volume in list(&world.vpsctl().json(&["volume", "list"])?) {
            if let Some(name) = volume["name"].as_str().filter(|name| name.contains("-old-")) {
                world.vpsctl().run(&["volume", "delete", name, "--yes"])?;
            }
        }
        web.expect_incremental("a round without the old volumes", web.round()?)?;
        world.vpsctl().run_line("domain set web1 --failover off --replica off")?;
        wait_datasets(world, "without replicas", |names| {
            names.iter().all(|name| !name.contains("drover_replica_"))
        })
    })
}

fn a_nat_vps_survives_a_drain_and_a_power_failure(world: &mut World) -> Result<()> {
    let steps = Steps::begin_on(world, Topology::Rented)?;
    let (cluster, vpsctl) = (&world.cluster, world.vpsctl());
    zfs::add_pool(cluster, &HOSTS)?;
    vpsctl.run_line("node cordon host3")?;
    nat::create_network(cluster, "host1")?;
    vps::prepare(cluster, "host1", |line| steps.done(line))?;
    let mut vps = Vps::quick(cluster, NAME);
    (vps.network, vps.pool) = (nat::NETWORK.into(), zfs::POOL.into());
    let flags = ["--replica=every=1m", "--failover=rebuild", "--cpu-credits=baseline=50,budget=1h"];
    vps.flags = flags.map(String::from).into();
    cluster.wait_operation(&vps.create(&vpsctl, Some("host1"))?, vps::BOOT_TIMEOUT)?;
    vps.wait_ssh(cluster)?;
    replicas::wait_protected(cluster, NAME)?;
    let ports = || vpsctl.json(&["domain", "show", NAME]).map(|mut shown| shown["nat"].take());
    let before = ports()?;
    steps.done(&format!("the VPS is protected, and answers at {before}"));

    // One session logs the guest's uptime to its disk and to the client until the power fails.
    let script = "while sleep 2; do cut -d. -f1 /proc/uptime | tee -a log; sync log; done";
    let failed = |error| Error::other(format!("the SSH session: {error}"));
    let mut session =
        vps.command(cluster, script)?.stdout(Stdio::piped()).spawn().map_err(failed)?;
    let output = session.stdout.take().ok_or_else(|| Error::other("ssh has no output"))?;
    let lines = BufReader::new(output).lines();
    let mut logged = lines.map_while(|line| line.ok()?.parse::<u64>().ok());
    let number = |script| -> Result<u64> {
        let text = vps.run(cluster, script)?;
        text.trim().parse().map_err(|_| Error::other(format!("`{script}` printed {text:?}")))
    };
    ensure!(logged.next().is_some(), "the SSH session has not started");
    operate(world, "node drain host1")?;
    ensure!(cluster.domain(NAME)?.host() == "host2", "the VPS is not on its replica's node");
    let drained = number("cut -d. -f1 /proc/uptime")?;
    ensure!(logged.any(|uptime| uptime > drained), "the drain has ended the SSH session");
    let over_ipv6 = format!("timeout 20 bash -c ': < /dev/tcp/{CLIENT_V6}/9' 2>&1 | grep refused");
    vps.run(cluster, &over_ipv6)?;
    steps.done("the SSH session has survived the drain, and IPv6 works");

    vpsctl.run_line("node uncordon host1")?;
    replicas::wait_round(cluster, NAME, Instant::now())?;
    replicas::wait_protected(cluster, NAME)?;
    let took = replicas::fail_over(cluster, NAME)?;
    steps.done(&format!("restarted from the replica after {took:.0?}"));
    vps.wait_ssh(cluster)?;
    session.wait().map_err(failed)?;
    ensure!(ports()? == before, "the address or the ports have changed");
    let (written, kept) = (logged.last().unwrap_or(u64::MAX), number("tail -n 1 log")?);
    steps.done(&format!("it answers at the same port; its log ends at {kept} s of {written} s"));
    ensure!(kept + 60 >= written, "more than the interval is lost");
    Ok(())
}

fn wait_datasets(world: &World, what: &str, good: fn(&[String]) -> bool) -> Result<()> {
    HOSTS.iter().try_for_each(|host| {
        let mut names = Vec::new();
        wait_for(&format!("{host} {what}"), TIMEOUT, || {
            names = zfs::datasets(world.lab(), host)?;
            Ok(good(&names).then_some(()))
        })
        .map_err(|error| Error::other(format!("{error}: {names:#?}")))
    })
}

impl ReplicatedGuest<'_> {
    fn shell(&self, script: &str) -> Result<String> {
        shell(self.world, &self.guest, script)
    }

    fn next_change(&self) -> u32 {
        self.changes.replace(self.changes.get() + 1)
    }

    /// Overwrites, zeroes and discards a piece of the second disk each. Returns its checksum.
    fn change(&self) -> Result<String> {
        let at = self.next_change() * 3;
        let write = "of=/dev/vdb bs=64k count=1 conv=fsync 2>/dev/null";
        self.shell(&format!(
            "blkdiscard -o $(({at} * 65536)) -l 65536 /dev/vdb && \
             dd if=/dev/zero seek=$(({at} + 1)) {write} && \
             dd if=/dev/urandom seek=$(({at} + 2)) {write} && {CHECKSUM}"
        ))
    }

    fn verify(&self, checksum: &str) -> Result<()> {
        let guest = &self.guest;
        let figures = || self.world.lab().netns().run(|| Ok(DiskFigures::of(guest).ok()));
        let before = wait_for("the guest's answer", TIMEOUT, figures)?;
        ensure!(self.shell(CHECKSUM)? == checksum, "the second disk has other content");
        // The guest reads each of its 32 blocks before it overwrites it.
        let after = wait_for("a pass over the first disk", TIMEOUT, || {
            Ok(figures()?.filter(|now| now.writes >= before.writes + 32))
        })?;
        ensure!(after.wrong == 0, "the first disk has lost writes: {after:?}");
        Ok(())
    }

    /// Forces a round, and returns its size. No other follows for hours.
    fn round(&self) -> Result<u64> {
        let (cluster, policy) =
            (&self.world.cluster, format!("every={}m", 120 + self.next_change()));
        replicas::wait_round(cluster, NAME, replicas::start_round(cluster, NAME, &policy)?)
    }

    /// The size of the round that follows a migration by itself.
    fn reversed_round(&self) -> Result<u64> {
        let status = replicas::wait(&self.world.cluster, NAME, "the reversal", |status| {
            status["ready"] == true && status["sent_bytes"].as_u64() > Some(0)
        })?;
        Ok(status["sent_bytes"].as_u64().unwrap_or_default())
    }

    /// Migrates changes that the replica lacks, and returns the disk bytes that were sent.
    fn migrate(&self, host: &str) -> Result<u64> {
        let checksum = self.change()?;
        let moved = run_operation(self.world, &["domain", "migrate", NAME, "--to", host])?;
        self.verify(&checksum)?;
        let sent = moved["migration"]["disk_bytes_sent"].as_u64();
        sent.ok_or_else(|| Error::other(format!("no disk bytes in {moved:#}")))
    }

    fn destroy_snapshots(&self, host: &str) -> Result<()> {
        let script =
            "zfs list -Ho name -t snapshot | grep @drover_replica_ | xargs -n1 zfs destroy -d";
        self.world.lab().ssh(host)?.run(script).map(drop)
    }

    fn expect_incremental(&self, what: &str, bytes: u64) -> Result<()> {
        self.steps.done(&format!("{what} sent {bytes} bytes"));
        ensure!(bytes < DATA_BYTES / 2, "{what} should send only the changes");
        Ok(())
    }

    fn expect_full(&self, what: &str, bytes: u64) -> Result<()> {
        self.steps.done(&format!("{what} sent {bytes} bytes"));
        ensure!(bytes > DATA_BYTES * 3 / 4, "{what} should send everything");
        Ok(())
    }
}
