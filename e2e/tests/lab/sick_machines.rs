//! Guests keep running beside half-dead machines, and return without a command when a fault ends.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use drover_e2e::Result;
use drover_e2e::client::Watch;
use drover_e2e::cluster::{controller_address, list};
use drover_e2e::guests::Guest;
use drover_e2e::process::{run, wait_for};
use rustix::process::Signal;
use serde_json::Value;

use crate::ensure;
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario!(no_lease_expires_with_a_sick_leader).long(),
    scenario!(a_full_or_read_only_system_disk_is_reported).long(),
    scenario!(all_guests_return_after_a_power_failure).long(),
];

const HUNG_FOR: Duration = Duration::from_secs(180);
/// Longer than a guest's lease.
const OBSERVATION: Duration = Duration::from_secs(40);

/// A filesystem of its own on a controller's data directory.
struct OwnDisk(PathBuf);

impl OwnDisk {
    /// Moves the data of a stopped controller.
    fn mount(dir: PathBuf) -> Result<Self> {
        let disk = Self(dir);
        disk.shell("mkfs.ext4 -qF -d $0 $0.img 2G && mount -o loop $0.img $0").map(|()| disk)
    }

    /// `$0` is the directory.
    fn shell(&self, script: &str) -> Result<()> {
        run(Command::new("sh").args(["-c", script]).arg(&self.0)).map(drop)
    }
}

impl Drop for OwnDisk {
    fn drop(&mut self) {
        let _ = self.shell(
            "fsfreeze -u $0; cp -a $0 $0.copy; umount -l $0 && rm -r $0 $0.img && mv $0.copy $0",
        );
    }
}

fn leased_guest(world: &World, host: &str) -> Result<Watch> {
    let guest = Guest { flags: &["--failover", "restart"], ..Guest::new("web1", 11) };
    let watch = world.domain_with_client(&guest, host)?;
    wait_for("a confirmed lease", TIMEOUT, || {
        Ok((world.vpsctl().json(&["domain", "show", "web1"])?["failover_ready"] == true)
            .then_some(()))
    })?;
    Ok(watch)
}

fn no_lease_expires_with_a_sick_leader(world: &mut World) -> Result<()> {
    let mut disks = Vec::new();
    for id in 1..=3 {
        world.cluster.kill_controller(id)?;
        disks.push(OwnDisk::mount(world.cluster.data_dir(id))?);
        world.cluster.start_controller(id)?;
    }
    world.cluster.wait_report("host1")?;
    let (vpsctl, watch) = (world.vpsctl(), leased_guest(world, "host1")?);
    let lost_nodes = || vpsctl.run(&["events"]).map(|events| events.matches("NODE_LOST").count());
    let before = lost_nodes()?;

    let leader = world.cluster.wait_leader(TIMEOUT)?;
    let disk = &disks[leader as usize - 1];
    disk.shell("fsfreeze -f $0")?;
    // This write blocks the leader, and its outcome is unknown.
    let _ = vpsctl.run(&["node", "cordon", "host3"]);
    std::thread::sleep(HUNG_FOR);
    world.refuses(&["doctor"], 1, &[])?;
    disk.shell("fsfreeze -u $0")?;
    let all_reachable = || {
        let status = vpsctl.json(&["cluster", "status"])?;
        Ok(list(&status["members"]).all(|member| member["reachable"] == true).then_some(()))
    };
    wait_for("the old leader", TIMEOUT, all_reachable)?;

    let leader = world.cluster.wait_leader(TIMEOUT)?;
    world.cluster.signal_controller(leader, Signal::STOP)?;
    std::thread::sleep(OBSERVATION);
    world.cluster.signal_controller(leader, Signal::CONT)?;
    wait_for("the stopped leader", TIMEOUT, all_reachable)?;

    let address = controller_address(world.cluster.wait_leader(TIMEOUT)?);
    let (ip, _) = address.split_once(':').unwrap_or_default();
    let on_all = |script: &str| {
        world.lab().on_each_host(|_, host| world.lab().ssh(host)?.run(script).map(drop))
    };
    on_all(&format!(
        "nft 'add table ip lab; add chain ip lab out {{ type filter hook output priority 0; }}; \
         add rule ip lab out ip daddr {ip} drop'"
    ))?;
    std::thread::sleep(OBSERVATION);
    on_all("nft delete table ip lab")?;

    world.unnoticed(watch)?;
    ensure!(lost_nodes()? == before, "a node was lost: {}", vpsctl.run(&["events"])?);
    for (id, disk) in (1..).zip(disks) {
        world.cluster.kill_controller(id)?;
        drop(disk);
        world.cluster.start_controller(id)?;
    }
    world.cluster.wait_report("host1")?;
    world.reset()
}

fn a_full_or_read_only_system_disk_is_reported(world: &mut World) -> Result<()> {
    let (vpsctl, ssh) = (world.vpsctl(), world.lab().ssh("host1")?);
    // Earlier scenarios may have left an initramfs there.
    ssh.run(
        "set -e; systemctl stop drover-agent; cd /var/lib; cp -a drover kept; \
         mount -t tmpfs -o size=$(($(du -sm kept | cut -f1) + 28))m state drover; \
         cp -a kept/. drover; rm -r kept; systemctl start drover-agent",
    )?;
    world.cluster.wait_report("host1")?;
    let watch = leased_guest(world, "host1")?;
    let fault = |fits: &dyn Fn(&str) -> bool| {
        wait_for("the node's fault", TIMEOUT, || {
            let node: Value = vpsctl.json(&["node", "show", "host1"]).unwrap_or_default();
            Ok((node["state"] == "ready" && fits(node["fault"].as_str().unwrap_or_default()))
                .then_some(()))
        })
    };
    for (begin, end, words) in [
        ("cat /dev/zero > /var/lib/drover/filler || true", "rm /var/lib/drover/filler", "full"),
        (
            "nsenter -m -t $(systemctl show -P MainPID drover-agent) sh -c \
             'touch /var/lib/drover/term.new; mount --bind -o ro /var/lib/drover/term /var/lib/drover/term'",
            "nsenter -m -t $(systemctl show -P MainPID drover-agent) umount /var/lib/drover/term",
            "cannot be written",
        ),
    ] {
        ssh.run(begin)?;
        // The new leader has a term that the agent cannot store.
        let leader = world.cluster.wait_leader(TIMEOUT)?;
        world.cluster.kill_controller(leader)?;
        world.cluster.start_controller(leader)?;
        fault(&|fault| fault.contains(words))?;
        let create =
            ["domain", "create", "web2", "--memory=128MiB", "--disk=size=8MiB", "--node=host1"];
        world.refuses(&create, 5, &["impaired"])?;
        std::thread::sleep(OBSERVATION);
        ssh.run(end)?;
        fault(&str::is_empty)?;
    }
    world.unnoticed(watch)?;
    world.reset()?;
    ssh.run(
        "systemctl stop drover-agent && umount -l /var/lib/drover && systemctl start drover-agent",
    )?;
    world.cluster.wait_report("host1")
}

fn all_guests_return_after_a_power_failure(world: &mut World) -> Result<()> {
    let lab = world.lab().clone();
    let guests = [1, 2, 3].map(|n| {
        let disk = Some("size=8MiB".into());
        (Guest { disk, ..Guest::new(format!("web{n}"), 10 + n) }, format!("host{n}"))
    });
    for (guest, host) in &guests {
        drop(world.domain_with_client(guest, host)?);
    }
    // After the reboot, LVM does not see the disk of host2's pool.
    lab.ssh("host2")?.run("echo 'devices { filter = [ \"r|.*|\" ] }' >> /etc/lvm/lvm.conf")?;
    lab.on_each_host(|_, host| lab.ssh(host)?.run("sync").and_then(|_| lab.kill(host)))?;
    for id in 1..=3 {
        world.cluster.kill_controller(id)?;
        world.cluster.start_controller(id)?;
    }
    lab.on_each_host(|_, host| lab.start(host))?;
    world.cluster.wait_agent("host2", None)?;
    wait_for("web2 waiting for its pool", TIMEOUT, || {
        let domain = world.vpsctl().json(&["domain", "show", "web2"])?;
        let reason = domain["state_reason"].as_str().unwrap_or_default();
        Ok((domain["state"] == "starting" && reason.contains("pool")).then_some(()))
    })?;
    let doctor = world.refuses(&["doctor", "--node", "host2"], 1, &[])?;
    ensure!(doctor.out.contains("domains/web2 cannot start"), "{}", doctor.out);
    let events = world.vpsctl().run_line("events --subject domains/web2")?;
    ensure!(events.matches("DOMAIN_STARTED").count() == 1, "it has not started again: {events}");
    lab.ssh("host2")?.run("sed -i '$d' /etc/lvm/lvm.conf")?;
    for (guest, _) in &guests {
        world.wait_domain(&guest.name, "running", |domain| domain.is_running())?;
        wait_for(&format!("an answer from {}", guest.name), TIMEOUT, || {
            Ok(lab.netns().run(|| guest.check_memory()).ok())
        })?;
    }
    world.reset()
}
