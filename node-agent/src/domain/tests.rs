//! Tests of the domain task with real processes, sockets, locks and records. The real VMM needs
//! KVM, so a scripted one is used: this test binary, re-executed as a separate process with the
//! domain's lock as its standard input.

mod booting;
mod damage;
mod devices;
mod disks;
mod full_host;
mod guests;
mod leases;
mod protections;
mod quiescing;
mod reboots;
mod saved;
mod scripted;
mod snapshots;
mod taps;
mod windows;

use super::*;

use std::os::unix::fs::PermissionsExt;

use drover_proto::agent::v1::{
    AssignedDisk, Assignment, Desired, Incoming, MigrationProgress, Outgoing, Owner, WantedVolume,
    assignment,
};
use drover_proto::v1::{
    Boot, CloudInit, Disk, DiskLimits, DomainSpec, ExitReason, PowerState, RestartPolicy,
};

use crate::node::{NodeHandle, start_without_network};
use crate::state::identity::StateDir;

const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";
const LONG: Duration = Duration::from_secs(60);

/// A node in a temporary directory, whose agent can be killed and restarted.
struct Host {
    dir: tempfile::TempDir,
    boot_id: String,
    term: u64,
    sequence: std::cell::Cell<u64>,
    migration_encryption: bool,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let kernel = dir.path().join("kernel");
        std::fs::write(&kernel, "not read by the scripted VMM").unwrap();
        let script = dir.path().join("vmm");
        let exe = std::env::current_exe().unwrap();
        let text = format!(
            "#!/bin/sh\nexec env {}=\"$*\" {} --exact domain::tests::scripted::vmm --nocapture\n",
            scripted::ENV,
            exe.display()
        );
        std::fs::write(&script, text).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        Self {
            dir,
            boot_id: "boot-1".into(),
            term: 1,
            sequence: std::cell::Cell::new(0),
            migration_encryption: true,
        }
    }

    fn dirs(&self) -> AgentDirs {
        AgentDirs { state: self.dir.path().join("state"), run: self.dir.path().join("run") }
    }

    /// A single directory pool.
    fn pools(&self) -> Vec<crate::storage::PoolFlag> {
        let dir = self.dir.path().join("pool");
        std::fs::create_dir_all(&dir).unwrap();
        vec![format!("main=dir:{}", dir.display()).parse().unwrap()]
    }

    fn files(&self) -> DomainFiles {
        self.dirs().domain(UID)
    }

    fn record(&self) -> DomainRecord {
        DomainRecord::load(&self.files()).unwrap().unwrap()
    }

    /// Starts an agent in its own runtime. Dropping it simulates SIGKILL: there is no graceful
    /// shutdown.
    fn agent(&self) -> Agent {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let dirs = self.dirs();
        let home = self.home();
        let changed = watch::Sender::new(0);
        let quiescer = quiesce::Quiescer::new(dirs.clone());
        let storage = runtime.block_on(crate::storage::start(
            &self.pools(),
            "host1",
            &self.dir.path().join("storage"),
            quiescer.clone(),
            changed.clone(),
        ));
        let context = NodeContext {
            data_path: Default::default(),
            firmware: Default::default(),
            leases: Default::default(),
            numa: Default::default(),
            upgrades: Default::default(),
            taps: Default::default(),
            meter: crate::meter::Meter::open(&dirs.state, 0),
            histories: crate::history::Histories::new(&dirs.state),
            storage: storage.unwrap().0,
            node: "host1".into(),
            quiescer: quiescer.clone(),
            dirs,
            vmm: self.dir.path().join("vmm"),
            bridge: "br0".into(),
            migration_listen: "127.0.0.1:0".into(),
            migration_encryption: self.migration_encryption,
            smt: crate::host::smt::SmtGuard::new(self.dir.path().join("cpu"), false),
            boot_id: self.boot_id.clone(),
            starts: StartQueue::new(Duration::ZERO),
            clock: Instant::now(),
            changed,
        };
        runtime.spawn(context.taps.clone().run(context.changed.clone()));
        let node = runtime.block_on(start_without_network(Arc::new(context), home)).unwrap();
        Agent { runtime: Some(runtime), node, quiescer, term: self.term }
    }

    /// Opens the state directory with retries: a child forked by another test can inherit the
    /// previous agent's lock and hold it until exec.
    fn home(&self) -> StateDir {
        let deadline = std::time::Instant::now() + LONG;
        loop {
            match StateDir::open(&self.dirs().state, "host1", "c1") {
                Err(Error::InUse(_)) if std::time::Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                home => return home.unwrap(),
            }
        }
    }

    fn spec(&self, behaviour: &str) -> DomainSpec {
        DomainSpec {
            vcpus: 1,
            memory_bytes: 64 << 20,
            boot: Some(Boot {
                kernel: self.dir.path().join("kernel").display().to_string(),
                initramfs: String::new(),
                command_line: behaviour.into(),
                firmware: 0,
                order: 0,
            }),
            ..DomainSpec::default()
        }
    }

    fn owner(&self, epoch: u64, power: PowerState) -> Assignment {
        let owner = Owner {
            power: power.into(),
            grace_period: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
            start_generation: 1,
            end_at_reboot: false,
            boot_from_cd: false,
        };
        Assignment {
            uid: UID.into(),
            name: "domains/web".into(),
            epoch,
            spec: Some(self.spec("")),
            role: Some(assignment::Role::Owner(owner)),
            ..Assignment::default()
        }
    }

    fn run(&self, epoch: u64) -> Assignment {
        self.owner(epoch, PowerState::Running)
    }

    fn incoming(&self, epoch: u64) -> Assignment {
        let incoming = Incoming { migration_id: "m1".into(), token: "sealed-t".into() };
        Assignment { role: Some(assignment::Role::Incoming(incoming)), ..self.run(epoch) }
    }

    fn outgoing(&self, epoch: u64, address: &str, cancel: bool) -> Assignment {
        let outgoing = Outgoing {
            migration_id: "m1".into(),
            address: address.into(),
            token: "sealed-t".into(),
            to_epoch: epoch + 1,
            limits: None,
            cancel,
        };
        Assignment { outgoing: Some(outgoing), ..self.run(epoch) }
    }

    /// Waits until the VMM log lines that contain one of `says` satisfy `fits`, and returns them.
    fn until_told(&self, fits: impl Fn(&[String]) -> bool, says: &[&str]) -> Vec<String> {
        let deadline = std::time::Instant::now() + LONG;
        loop {
            let log = std::fs::read_to_string(&self.files().log).unwrap_or_default();
            let picked = |line: &&str| says.iter().any(|word| line.contains(word));
            // Standard error is unbuffered, so the last line may be only partly written.
            let lines = log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
            let told: Vec<String> = lines.filter(picked).map(str::to_owned).collect();
            if fits(&told) {
                return told;
            }
            assert!(std::time::Instant::now() < deadline, "{told:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn next(&self) -> u64 {
        self.sequence.set(self.sequence.get() + 1);
        self.sequence.get()
    }
}

impl Drop for Host {
    /// Kills any VMM that a failed test left running.
    fn drop(&mut self) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _guard = runtime.enter();
        for uid in self.dirs().domains().unwrap_or_default() {
            let lock = self.dirs().domain(&uid).lock;
            if matches!(crate::host::process::try_lock(&lock), Ok(None))
                && let Ok(Some(process)) = crate::host::process::Process::find(&lock)
            {
                let _ = process.kill();
            }
        }
    }
}

struct Agent {
    runtime: Option<tokio::runtime::Runtime>,
    node: NodeHandle,
    quiescer: quiesce::Quiescer,
    term: u64,
}

impl Drop for Agent {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }
}

impl Agent {
    fn wish(&self, host: &Host, domains: Vec<Assignment>) {
        self.wish_with(host, domains, vec![]);
    }

    fn wish_with(&self, host: &Host, domains: Vec<Assignment>, volumes: Vec<WantedVolume>) {
        let (term, sequence) = (self.term, host.next());
        let desired = Desired { term, sequence, domains, volumes, ..Desired::default() };
        self.block_on(self.node.desire(desired)).unwrap();
    }

    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.as_ref().unwrap().block_on(future)
    }

    /// Waits for a report that satisfies `fits`. On timeout, panics with the last report.
    fn until(&self, what: &str, fits: impl Fn(&[ObservedDomain]) -> bool) -> Vec<ObservedDomain> {
        let mut changed = self.node.changed();
        self.block_on(async {
            let deadline = Instant::now() + LONG;
            loop {
                changed.mark_unchanged();
                let domains = self.node.report(false).await.unwrap().domains;
                if fits(&domains) {
                    return domains;
                }
                if tokio::time::timeout_at(deadline, changed.changed()).await.is_err() {
                    panic!("{what}: {domains:#?}");
                }
            }
        })
    }

    fn until_state(&self, state: ObservedState) -> ObservedDomain {
        let is = |domains: &[ObservedDomain]| domains.iter().any(|d| d.state() == state);
        self.until(state.as_str_name(), is).remove(0)
    }

    fn until_progress(&self, progress: MigrationProgress) -> ObservedDomain {
        let is = |domains: &[ObservedDomain]| {
            domains.iter().any(|d| d.migration.as_ref().is_some_and(|m| m.progress() == progress))
        };
        self.until(progress.as_str_name(), is).remove(0)
    }

    fn until_nothing(&self) {
        self.until("nothing", <[_]>::is_empty);
    }
}

#[test]
fn a_running_guest_without_a_record_is_not_stopped() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    let pid = host.record().run.unwrap().pid;
    drop(agent);

    let agent = host.agent();
    let welcome = drover_proto::agent::v1::Welcome {
        term: agent.term,
        cluster_uid: "c".into(),
        ..Default::default()
    };
    agent.block_on(agent.node.welcome(welcome)).unwrap();
    agent.wish(&host, vec![]);
    assert!(agent.until_state(ObservedState::Running).unassigned);
    // It is adopted, and later deleted.
    agent.wish(&host, vec![host.run(4)]);
    agent.until("epoch 4", |domains| domains.iter().any(|domain| domain.epoch == 4));
    assert_eq!(host.record().run.unwrap().pid, pid);
    agent.wish(&host, vec![]);
    agent.until_nothing();
}

/// The domain starts, keeps its VMM across two agent crashes, stops by the power button, restarts
/// only on request, and leaves no files behind.
#[test]
fn a_domain_outlives_its_agent() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    let domain = agent.until_state(ObservedState::Running);
    assert_eq!((domain.epoch, domain.name.as_str()), (3, "domains/web"));
    let pid = host.record().run.unwrap().pid.unwrap();
    assert!(domain.usage.unwrap().memory_resident_bytes > 0);
    drop(agent);

    // Without a controller, the agent finds the VMM and leaves it running.
    let agent = host.agent();
    let domain = agent.until_state(ObservedState::Running);
    assert_eq!((domain.epoch, domain.name.as_str()), (3, "domains/web"));
    assert_eq!(host.record().run.unwrap().pid, Some(pid));
    drop(agent);

    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    assert_eq!(host.record().run.unwrap().pid, Some(pid));
    agent.wish(&host, vec![host.owner(3, PowerState::Stopped)]);
    let domain = agent.until_state(ObservedState::Stopped);
    assert_eq!(domain.exit_reason(), ExitReason::Shutdown);
    agent.wish(&host, vec![host.run(4)]);
    let domain = agent.until_state(ObservedState::Running);
    assert_eq!(domain.epoch, 4);
    assert_ne!(host.record().run.unwrap().pid, Some(pid));

    agent.wish(&host, vec![]);
    agent.until_nothing();
    assert!(!host.files().dir.exists() && !host.files().run_dir.exists());
}

/// Uptime must be polled, since the VMM pushes only state changes.
#[test]
fn reported_uptime_advances() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(1)]);
    let uptime = |domain: &ObservedDomain| domain.usage.unwrap().uptime.unwrap().seconds;
    let first = uptime(&agent.until_state(ObservedState::Running));
    let deadline = std::time::Instant::now() + LONG;
    while uptime(&agent.block_on(agent.node.report(false)).unwrap().domains[0]) < first + 2 {
        assert!(std::time::Instant::now() < deadline, "it stays at {first} s");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn the_history_of_a_running_guest_is_recorded_and_outlives_the_domain() {
    let host = Host::new();
    let agent = host.agent();
    let assignment = host.run(1);
    let file = host.dirs().state.join("history").join(&assignment.uid);
    agent.wish(&host, vec![assignment]);
    let deadline = std::time::Instant::now() + LONG;
    while !file.exists() {
        assert!(std::time::Instant::now() < deadline, "nothing is recorded");
        std::thread::sleep(Duration::from_millis(50));
        agent.block_on(agent.node.histories.save()).unwrap();
    }
    agent.wish(&host, Vec::new());
    agent.until_nothing();
    assert!(file.exists(), "only the leader knows whether the domain was moved or deleted");
}

const VOLUME: &str = "0193f2a5-7e3c-7000-8000-0123456789ab";

/// Adds a boot disk and a seed to the assignment.
fn with_disk(host: &Host, behaviour: &str, assignment: Assignment) -> Assignment {
    let spec = DomainSpec {
        boot: Some(Boot { command_line: behaviour.into(), ..Boot::default() }),
        disks: vec![Disk::default()],
        cloud_init: Some(CloudInit::default()),
        ..host.spec("")
    };
    let disk =
        AssignedDisk { volume_uid: VOLUME.into(), pool: "main".into(), ..Default::default() };
    let limits = Some(DiskLimits { requests_per_second: 500, ..DiskLimits::default() });
    let disk = AssignedDisk { limits, ..disk };
    Assignment { spec: Some(spec), disks: vec![disk], ..assignment }
}

fn volume(create: bool) -> WantedVolume {
    let size_bytes = 1 << 20;
    WantedVolume {
        uid: VOLUME.into(),
        pool: "main".into(),
        size_bytes,
        create,
        ..Default::default()
    }
}

/// A domain starts with its disk and seed once the disk is ready. A pending disk is distinguished
/// from a lost one.
#[test]
fn a_domain_waits_for_its_disk() {
    let host = Host::new();
    let agent = host.agent();
    let assignment = || with_disk(&host, "", host.run(3));
    agent.wish(&host, vec![assignment()]);
    let domain = agent.until_state(ObservedState::Starting);
    assert_eq!((domain.epoch, domain.state_reason.as_str()), (3, "waiting for disk 0"));
    agent.wish_with(&host, vec![assignment()], vec![volume(false)]);
    let domain = agent.until_state(ObservedState::Failed);
    assert_eq!(domain.state_reason, "disk 0: its data is missing");
    assert!(host.record().run.is_none() && !host.files().lock.exists(), "no VMM was started");

    agent.wish_with(&host, vec![assignment()], vec![volume(true)]);
    agent.until_state(ObservedState::Running);
    let config = drover_vmm_api::config::DomainConfig::load(&host.files().config).unwrap();
    assert_eq!(config.disks.len(), 2);
    let (disk, seed) = (&config.disks[0], &config.disks[1]);
    assert_eq!((disk.serial.as_str(), disk.read_only), ("0193f2a57e3c70008000", false));
    assert_eq!((disk.limits.iops, disk.limits.bytes_per_second), (500, 0));
    assert_eq!(config.boot_disk.unwrap().path, disk.path);
    assert!(config.guest_agent);
    assert!(std::fs::metadata(&disk.path).unwrap().len() >= 1 << 20);
    assert_eq!((&seed.path, seed.read_only), (&host.files().seed, true));
    let bytes = std::fs::read(&seed.path).unwrap();
    assert!(bytes.windows(36).any(|text| text == UID.as_bytes()), "the instance id");

    agent.wish_with(&host, vec![], vec![volume(false)]);
    agent.until_nothing();
    assert!(!host.files().dir.exists());
}

/// Node paths in VMM errors are reported as disk names.
#[test]
fn a_boot_failure_names_the_disk() {
    let host = Host::new();
    let agent = host.agent();
    let assignment = with_disk(&host, "no-boot", host.run(1));
    agent.wish_with(&host, vec![assignment], vec![volume(true)]);
    let domain = agent.until_state(ObservedState::Failed);
    assert_eq!(domain.state_reason, "boot_disk: disk 0: has no partitions");
    assert_eq!(domain.exit_reason(), ExitReason::Error);
}

#[test]
fn a_destination_waits_for_its_disk() {
    let host = Host::new();
    let agent = host.agent();
    let assignment = || with_disk(&host, "", host.incoming(4));
    agent.wish(&host, vec![assignment()]);
    let domain = agent.until_state(ObservedState::Incoming);
    assert_eq!((domain.epoch, domain.state_reason.as_str()), (4, "waiting for disk 0"));
    assert!(domain.migration.is_none() && host.record().run.is_none());
    agent.wish_with(&host, vec![assignment()], vec![volume(true)]);
    agent.until_progress(MigrationProgress::Listening);
    assert!(host.files().seed.exists());
}

/// Exit reasons are distinguished, even across an agent crash.
#[test]
fn exit_reasons_are_reported() {
    let host = Host::new();
    let agent = host.agent();
    for (epoch, behaviour, state, exit, words) in [
        (1, "crash", ObservedState::Failed, ExitReason::Crash, "Kernel panic"),
        (2, "no-kernel", ObservedState::Failed, ExitReason::Error, "is no kernel"),
        (3, "abort", ObservedState::Failed, ExitReason::Error, "last line of stderr"),
        (4, "poweroff", ObservedState::Stopped, ExitReason::Shutdown, ""),
    ] {
        let spec = Some(host.spec(behaviour));
        agent.wish(&host, vec![Assignment { spec, ..host.run(epoch) }]);
        let domain = agent
            .until(behaviour, |domains| {
                domains.iter().any(|d| d.epoch == epoch && d.state() == state)
            })
            .remove(0);
        assert_eq!(domain.exit_reason(), exit, "{behaviour}");
        assert!(domain.state_reason.contains(words), "{}", domain.state_reason);
    }
    // A new epoch alone does not start the domain; a start request does.
    agent.wish(&host, vec![host.run(5)]);
    agent.until("the epoch", |domains| domains[0].epoch == 5 && host.record().run.is_none());
    agent.wish(&host, vec![saved::started(host.run(5))]);
    agent.until_state(ObservedState::Running);
    let pid = host.record().run.unwrap().pid.unwrap();
    drop(agent);
    let process = |pid| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let process =
                crate::host::process::Process::follow(pid, &host.files().lock).unwrap().unwrap();
            process.kill().unwrap();
            tokio::time::timeout(LONG, process.ended()).await.unwrap();
        });
    };
    process(pid);
    let agent = host.agent();
    let domain = agent.until_state(ObservedState::Failed);
    assert_eq!(domain.exit_reason(), ExitReason::Killed);
    assert!(domain.state_reason.contains("no exit record"), "{}", domain.state_reason);
}

/// A crash is followed by a restart where the policy says so.
#[test]
fn a_crash_restarts_by_policy() {
    let host = Host::new();
    let agent = host.agent();
    let spec = DomainSpec { on_crash: RestartPolicy::Restart.into(), ..host.spec("crash-once") };
    agent.wish(&host, vec![Assignment { spec: Some(spec), ..host.run(1) }]);
    agent.until("a restart", |domains| {
        domains[0].state() == ObservedState::Running && host.record().crash_restarts == 1
    });
}

#[test]
fn missing_files_are_named_before_anything_is_started() {
    let host = Host::new();
    let agent = host.agent();
    let mut spec = host.spec("");
    spec.boot.as_mut().unwrap().initramfs = "/nonexistent/initrd".into();
    agent.wish(&host, vec![Assignment { spec: Some(spec), ..host.run(1) }]);
    let domain = agent.until_state(ObservedState::Failed);
    assert_eq!(
        domain.state_reason,
        "boot.initramfs: /nonexistent/initrd: no such file on node host1"
    );
    assert!(!host.files().config.exists());
    // The operator fixes the spec and starts the domain again.
    agent.wish(&host, vec![saved::started(host.run(1))]);
    agent.until_state(ObservedState::Running);
}

/// After a handover, the guest runs here again only under an epoch above the destination's, even if
/// the VMM has exited or the host has rebooted.
#[test]
fn a_handover_is_reversed_only_by_a_higher_epoch() {
    let mut host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    agent.wish(&host, vec![host.outgoing(3, "hand-over", false)]);
    let domain = agent.until_state(ObservedState::HandedOver);
    assert_eq!(domain.epoch, 3);
    let pid = host.record().run.unwrap().pid.unwrap();
    drop(agent);

    let agent = host.agent();
    agent.wish(&host, vec![host.run(4)]);
    agent.until_state(ObservedState::HandedOver);
    agent.wish(&host, vec![host.run(5)]);
    let domain = agent.until_state(ObservedState::Running);
    assert_eq!((domain.epoch, host.record().run.unwrap().pid), (5, Some(pid)));

    // Again, and now the whole host goes down.
    let mut away = host.outgoing(5, "hand-over", false);
    away.outgoing.as_mut().unwrap().migration_id = "m2".into();
    agent.wish(&host, vec![away]);
    // Ignore a delayed status from the first handover.
    agent.until("the second hand-over", |domains| {
        domains[0].state() == ObservedState::HandedOver
            && domains[0].migration.as_ref().is_some_and(|migration| migration.id == "m2")
    });
    drop(agent);
    kill(&host);
    host.boot_id = "boot-2".into();
    let agent = host.agent();
    let domain = agent.until_state(ObservedState::HandedOver);
    assert_eq!(domain.migration.unwrap().id, "m2");
    agent.wish(&host, vec![host.run(6)]);
    let domain = agent.until("still", |domains| !domains[0].state_reason.is_empty()).remove(0);
    assert_eq!(domain.state(), ObservedState::HandedOver);
    assert!(domain.state_reason.contains("rebooted"), "{}", domain.state_reason);
    agent.wish(&host, vec![host.run(7)]);
    assert_eq!(agent.until_state(ObservedState::Running).epoch, 7);
}

#[test]
fn a_migration_starts_once_and_can_be_cancelled() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    agent.wish(&host, vec![host.outgoing(3, "copy", false)]);
    agent.until_progress(MigrationProgress::Copying);
    drop(agent);
    let agent = host.agent();
    agent.wish(&host, vec![host.outgoing(3, "copy", false)]);
    agent.until_progress(MigrationProgress::Copying);
    agent.wish(&host, vec![host.outgoing(3, "copy", true)]);
    let domain = agent.until_progress(MigrationProgress::Failed);
    assert_eq!(domain.state(), ObservedState::Running);
    let log = std::fs::read_to_string(&host.files().log).unwrap();
    assert_eq!(log.matches("StartMigration m1").count(), 1, "{log}");

    let mut refused = host.outgoing(3, "refuse", false);
    refused.outgoing.as_mut().unwrap().migration_id = "m2".into();
    agent.wish(&host, vec![refused]);
    let said = |domains: &[ObservedDomain]| {
        domains[0].migration.as_ref().is_some_and(|m| m.id == "m2" && m.error.contains("refused"))
    };
    agent.until("refusal", said);
}

/// A destination listens, survives an agent restart, and takes over on the controller's decision.
/// If its VMM is killed, it reports that the guest never ran.
#[test]
fn a_destination_waits_and_takes_over() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.incoming(4)]);
    let domain = agent.until_progress(MigrationProgress::Listening);
    assert_eq!(domain.state(), ObservedState::Incoming);
    assert_eq!(domain.migration.unwrap().listen_address, "127.0.0.1:4242");
    drop(agent);
    let agent = host.agent();
    agent.until_progress(MigrationProgress::Listening);
    agent.wish(&host, vec![host.incoming(4)]);
    // The scripted VMM is READY as soon as there is a file of that name.
    std::fs::write(host.files().out.join("ready"), "").unwrap();
    agent.until_progress(MigrationProgress::Ready);
    agent.wish(&host, vec![host.run(5)]);
    assert_eq!(agent.until_state(ObservedState::Running).epoch, 5);
    agent.wish(&host, vec![]);
    agent.until_nothing();

    agent.wish(&host, vec![host.incoming(8)]);
    agent.until_progress(MigrationProgress::Listening);
    kill(&host);
    let domain = agent.until_progress(MigrationProgress::Failed);
    assert!(domain.migration.unwrap().error.contains("signal 9"));
    agent.wish(&host, vec![]);
    agent.until_nothing();
}

/// A corrupt record is rebuilt from a running VMM. Without a VMM, the domain is never started.
#[test]
fn a_damaged_record_is_written_again() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(3)]);
    agent.until_state(ObservedState::Running);
    drop(agent);
    std::fs::write(host.files().record, "drover-record 1 length=9").unwrap();
    let agent = host.agent();
    assert_eq!(agent.until_state(ObservedState::Running).epoch, 3);
    assert_eq!(host.record().epoch, 3, "it was written again");
    drop(agent);

    kill(&host);
    std::fs::write(host.files().record, "drover-record 1 length=9").unwrap();
    let agent = host.agent();
    agent.wish(&host, vec![host.run(9)]);
    assert_eq!(agent.until_state(ObservedState::Running).epoch, 9);
}

/// Finds the VMM and sends it SIGKILL.
fn kill(host: &Host) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let found = crate::host::process::Process::find(&host.files().lock).unwrap().unwrap();
        found.kill().unwrap();
        tokio::time::timeout(LONG, found.ended()).await.unwrap();
    });
}
