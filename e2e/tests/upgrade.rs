//! Upgrades a cluster from a release to this source while a guest runs on each host.
//!
//! A cluster of the first release starts in plaintext and then turns TLS on. A cluster of a later
//! release requires TLS from the start, and its controllers are also rolled back once.

use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_e2e::client::Watch;
use drover_e2e::cluster::CONTROLLERS;
use drover_e2e::guests::Guest;
use drover_e2e::lab::LabOptions;
use drover_e2e::vps::{self, Vps};
use drover_e2e::{Cluster, Error, Lab, Result, image, paths};
use drover_types::MachineVersion;

const TIMEOUT: Duration = Duration::from_secs(240);
/// Controllers track plaintext clients for five minutes.
const PLAIN_TIMEOUT: Duration = Duration::from_secs(480);

#[test]
#[ignore = "needs the programs of a release, and root: scripts/test upgrade"]
fn guests_do_not_notice_that_their_cluster_is_upgraded() {
    let release = std::env::var_os("DROVER_RELEASED").expect("names the programs' folder");
    let name = std::env::var("DROVER_LAB").unwrap_or_else(|_| "upgrade".to_owned());
    let options = LabOptions { name, hosts: 2, ..LabOptions::default() };
    let lab = Lab::up(&options, |line| println!("  {line}")).expect("a lab");
    let result = upgrade(&lab, &PathBuf::from(release));
    if result.is_err() {
        let folder = paths::cache_dir().join("logs/upgrade");
        println!("logs: {:?} in {}", lab.save_logs(&folder), folder.display());
    }
    lab.down().expect("the lab ends");
    if let Err(error) = result {
        panic!("{error}");
    }
}

fn upgrade(lab: &Lab, release: &Path) -> Result<()> {
    let is_plain = release.ends_with("ebf75c0");
    let mut cluster = Cluster::start_released(lab, release, is_plain)?;
    println!("a cluster of {} runs", release.display());
    let hosts = lab.hosts()?;
    let guests = [Guest::new("web1", 11), Guest::new("web2", 12)];
    for (guest, host) in guests.iter().zip(&hosts) {
        let operation = guest.create(&cluster.vpsctl(), Some(host))?;
        succeeds(&cluster, &operation)?;
    }
    let saved = Guest::new("saved", 13);
    succeeds(&cluster, &saved.create(&cluster.vpsctl(), None)?)?;
    let saved_boot = boot_id(lab, &saved)?;
    // Releases before 0.3.0 report no machine version, and have only the first.
    let shown = cluster.vpsctl().json(&["domain", "show", &saved.name])?;
    let saved_version = shown["machine_version"].as_u64().unwrap_or(1).max(1);
    succeeds(&cluster, &cluster.vpsctl().start(&["domain", "save", &saved.name])?)?;
    let debian = (saved_version >= 4).then(|| Debian::start(&cluster)).transpose()?;
    let targets: Vec<_> = guests.iter().map(|g| (g.name.clone(), g.address())).collect();
    let watch = Watch::start(&lab.netns(), &targets)?;
    watch.wait_all_answer(TIMEOUT)?;
    watch.wait_calm(TIMEOUT)?;
    watch.forget();

    for host in &hosts {
        cluster.upgrade_agent(host)?;
        cluster.wait_nodes_ready(hosts.len(), TIMEOUT)?;
    }
    println!("the agents are new");
    let current = paths::program("drover-controller");
    replace_controllers(&mut cluster, &current)?;
    if is_plain {
        require_tls(&mut cluster, &hosts)?;
    } else {
        replace_controllers(&mut cluster, &release.join("drover-controller"))?;
        replace_controllers(&mut cluster, &current)?;
    }
    drover_e2e::process::wait_for("an answer to every ping", TIMEOUT, || {
        Ok(watch.seen().iter().all(|seen| seen.pings.answered >= seen.pings.sent).then_some(()))
    })
    .map_err(|error| Error::other(format!("{error}: {:?}", watch.seen())))?;
    println!("no ping was lost");

    cluster.vpsctl().run_line(&format!("cluster policy set machine-version={}", latest()))?;
    resume_and_restart(&cluster, &saved, &saved_boot, saved_version)?;

    debian.iter().try_for_each(|debian| debian.migrate_and_restart(&cluster, saved_version))?;

    if is_plain {
        // The VMMs of 0.1.0 cannot encrypt.
        hosts.iter().try_for_each(|host| cluster.encrypt_migrations(host, false))?;
    }
    // From the old VMM to a new one, and back into another new one.
    for host in hosts.iter().rev() {
        let migrate = cluster.vpsctl().start(&["domain", "migrate", "web1", "--to", host])?;
        succeeds(&cluster, &migrate)?;
    }
    start_empty_controllers(&mut cluster, &hosts)?;
    for seen in watch.check_unnoticed()? {
        let pings = &seen.pings;
        println!(
            "{}: {} of {} pings answered, longest gap {:.2?}",
            seen.name, pings.answered, pings.sent, pings.longest_gap
        );
    }
    Ok(())
}

fn latest() -> u64 {
    MachineVersion::LATEST.number().into()
}

fn boot_id(lab: &Lab, guest: &Guest) -> Result<String> {
    drover_e2e::process::wait_for("the guest's page", TIMEOUT, || {
        Ok(lab.netns().run(|| guest.boot_id()).ok())
    })
}

/// A guest that the release saved resumes with its machine version, and boots next with the latest.
fn resume_and_restart(
    cluster: &Cluster,
    guest: &Guest,
    saved_boot: &str,
    saved_version: u64,
) -> Result<()> {
    let vpsctl = cluster.vpsctl();
    for (version, resumes) in [(saved_version, true), (latest(), false)] {
        succeeds(cluster, &vpsctl.start(&["domain", "start", &guest.name])?)?;
        let resumed = boot_id(cluster.lab(), guest)? == saved_boot;
        let domain = vpsctl.json(&["domain", "show", &guest.name])?;
        if domain["machine_version"] != version || resumed != resumes {
            return Err(Error::other(format!("version {version}: resumed: {resumed}; {domain:#}")));
        }
        succeeds(cluster, &vpsctl.start(&["domain", "stop", &guest.name, "--force"])?)?;
    }
    println!("a saved guest resumed, and got the latest machine version at its next start");
    Ok(())
}

/// A VPS of the release's machine version, with a BIOS, two disks and two interfaces.
struct Debian {
    vps: Vps,
    boot_id: String,
    names: String,
}

impl Debian {
    const PRINT_BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
    const PRINT_NAMES: &str = "sudo udevadm settle; grep . /sys/class/net/*/address; \
        find /dev/disk/by-id /dev/disk/by-path -type l -printf '%p %l\\n' | sort";

    fn start(cluster: &Cluster) -> Result<Self> {
        let (vpsctl, file) = (cluster.vpsctl(), image::ensure_layout("hybrid")?);
        let file = file.to_string_lossy();
        vps::wait_pools(cluster)?;
        vpsctl.run(&["image", "import", vps::IMAGE, "--file", &file, "--node", "host1"])?;
        vps::prepare(cluster, "host1", |line| println!("  {line}"))?;
        let mut vps = Vps::quick(cluster, "debian");
        vps.disk_gib = 2;
        let flags = ["--firmware=bios", "--disk=size=16MiB", "--net=mac=52:54:00:00:04:05"];
        vps.flags = flags.map(str::to_owned).to_vec();
        succeeds(cluster, &vps.create(&vpsctl, Some("host1"))?)?;
        vps.wait_ssh(cluster)?;
        let boot_id = vps.run(cluster, Self::PRINT_BOOT_ID)?;
        Ok(Self { names: vps.run(cluster, Self::PRINT_NAMES)?, boot_id, vps })
    }

    fn migrate_and_restart(&self, cluster: &Cluster, old: u64) -> Result<()> {
        let vpsctl = cluster.vpsctl();
        let steps = [("migrate debian --to host2", old), ("restart debian", latest())];
        for (command, version) in steps {
            let words = Vec::from_iter(["domain"].into_iter().chain(command.split(' ')));
            succeeds(cluster, &vpsctl.start(&words)?)?;
            self.vps.wait_ssh(cluster)?;
            let rebooted = self.vps.run(cluster, Self::PRINT_BOOT_ID)? != self.boot_id;
            let names = self.vps.run(cluster, Self::PRINT_NAMES)?;
            let actual = &vpsctl.json(&["domain", "show", "debian"])?["machine_version"];
            if actual != version || rebooted != (version != old) || names != self.names {
                let before = &self.names;
                let text = format!("version {actual}, rebooted: {rebooted}\n{before}\n{names}");
                return Err(Error::other(format!("{command}: {text}")));
            }
        }
        println!("Debian has the same names in versions {old} and {}:\n{}", latest(), self.names);
        succeeds(cluster, &vpsctl.start(&["domain", "delete", "debian", "--force"])?)
    }
}

fn replace_controllers(cluster: &mut Cluster, program: &Path) -> Result<()> {
    for id in CONTROLLERS {
        cluster.replace_controller(id, program.to_owned(), true)?;
        cluster.wait_leader(TIMEOUT)?;
        cluster.wait_nodes_ready(cluster.lab().hosts()?.len(), TIMEOUT)?;
    }
    println!("the controllers run {}", program.display());
    Ok(())
}

fn require_tls(cluster: &mut Cluster, hosts: &[String]) -> Result<()> {
    cluster.use_tls();
    let vpsctl = cluster.vpsctl();
    let refused = vpsctl.call(&["cluster", "require-tls"])?;
    if refused.code == 0 || !refused.err.contains("host1") {
        let text = format!("require-tls while nodes use plaintext: {refused:?}");
        return Err(Error::other(text));
    }
    for host in hosts {
        cluster.join(host, 4)?;
    }
    cluster.wait_nodes_ready(hosts.len(), TIMEOUT)?;
    let mut printed = String::new();
    drover_e2e::process::wait_for("the end of plaintext connections", PLAIN_TIMEOUT, || {
        let answer = vpsctl.call(&["cluster", "require-tls"])?;
        printed = answer.err;
        Ok((answer.code == 0).then_some(()))
    })
    .map_err(|error| Error::other(format!("{error}: {printed}")))?;
    println!("TLS is required");
    Ok(())
}

/// The upgrade has given the cluster an identity, so the agents reject reinstalled controllers
/// and keep their guests.
fn start_empty_controllers(cluster: &mut Cluster, hosts: &[String]) -> Result<()> {
    CONTROLLERS.into_iter().try_for_each(|id| cluster.lose_controller(id))?;
    CONTROLLERS.into_iter().try_for_each(|id| cluster.start_controller(id))?;
    for host in hosts {
        let ssh = cluster.lab().ssh(host)?;
        drover_e2e::process::wait_for("the rejection of the empty cluster", TIMEOUT, || {
            let log = ssh.run("journalctl --unit drover-agent --lines 50")?;
            Ok(log.contains("another cluster of the same name").then_some(()))
        })?;
        if cluster.vmm_pids(host)?.is_empty() {
            return Err(Error::other(format!("{host} has stopped its guest")));
        }
    }
    println!("the agents reject empty controllers");
    Ok(())
}

fn succeeds(cluster: &Cluster, operation: &str) -> Result<()> {
    let ended = cluster.wait_operation(operation, TIMEOUT)?;
    match ended["state"] == "succeeded" {
        true => Ok(()),
        false => Err(Error::other(format!("{operation} should succeed: {ended:#}"))),
    }
}
