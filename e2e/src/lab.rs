//! A named lab: a switch, hosts and a network namespace.
//!
//! Its processes are recorded in `state.json` in the run directory, under a lock, so that other
//! programs can open the same lab.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::host::{self, CommonDisks, HOSTS_MAX, HostFiles, HostSpec};
use crate::image::{self, RootImage};
use crate::netns::Netns;
use crate::process::{self, Process};
use crate::snapshot::Snapshot;
use crate::ssh::Ssh;
use crate::switch::{self, LinkState, Port, Segment};
use crate::{Error, Result, paths};

/// Boot timeout for an emulated host on a heavily loaded machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(240);
/// Five ticks of Debian's kernel.
const TIMER_SLACK: Duration = Duration::from_millis(20);
const NAME_LENGTH_MAX: usize = 20;
/// The routers that a [topology](crate::topology) may add, each in a namespace of its own.
pub(crate) const ROUTERS: [&str; 3] = ["spine", "rack1", "rack2"];

/// The size of a lab.
#[derive(Debug, Clone)]
pub struct LabOptions {
    /// Letters, digits and '-'.
    pub name: String,
    /// 1 to 8.
    pub hosts: usize,
    /// Emulated cores of each host.
    pub vcpus: usize,
    /// Memory of each host, in MiB.
    pub memory_mib: usize,
    /// Boot the hosts even if snapshots are cached.
    pub boot: bool,
    /// The TSC frequency that the hosts report, instead of this machine's.
    pub tsc_khz: Option<u32>,
}

impl Default for LabOptions {
    /// Uses one core per host. Three hosts already share two physical cores, a single emulated core
    /// needs no atomic instructions, and QEMU cannot safely run guests on the first of several
    /// cores (see `GUEST_CORES` in `bench`).
    fn default() -> Self {
        Self {
            name: "lab".to_owned(),
            hosts: 3,
            vcpus: 1,
            memory_mib: 3072,
            boot: false,
            tsc_khz: None,
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct State {
    switch: Process,
    common: CommonDisks,
    ssh_key: PathBuf,
    known_hosts: PathBuf,
    hosts: Vec<HostEntry>,
    #[serde(default)]
    timers_are_late: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct HostEntry {
    spec: HostSpec,
    process: Option<Process>,
}

/// A running lab.
#[derive(Debug, Clone)]
pub struct Lab {
    name: String,
}

impl Lab {
    /// Starts a lab, replacing any with the same name, and waits until every host is reachable.
    pub fn up(options: &LabOptions, mut progress: impl FnMut(&str)) -> Result<Self> {
        let lab = Self::named(&options.name)?;
        if !(1..=HOSTS_MAX).contains(&options.hosts) {
            return Err(Error::other(format!(
                "--hosts {}: 1 to {HOSTS_MAX} are accepted",
                options.hosts
            )));
        }
        let image = RootImage::ensure()?;
        let is_emulated = !host::has_hardware_virtualization();
        lab.down()?;
        let (run_dir, disk_dir) = (paths::run_dir(&lab.name), paths::disk_dir(&lab.name));
        for dir in [&run_dir, &disk_dir] {
            fs::create_dir_all(dir).map_err(Error::io("cannot create", dir))?;
        }

        progress("building the initramfs and the disk with Drover's programs");
        let initramfs = image::make_initramfs(&image, &disk_dir)?;
        let payload = image::make_payload(&image, &initramfs, &disk_dir)?;
        let common = CommonDisks { kernel: image.kernel(), initramfs, root: image.disk(), payload };

        progress("starting the virtual switch");
        let netns = lab.netns();
        netns.create()?;
        let switch = switch::start(&lab.name)?;
        lab.configure_namespace()?;

        let mut state = State {
            switch,
            common,
            ssh_key: image.ssh_key(),
            known_hosts: image.known_hosts(),
            hosts: Vec::new(),
            timers_are_late: false,
        };
        lab.save(&state)?;
        let begin = std::time::Instant::now();
        let mut snapshots = Vec::new();
        for number in 1..=options.hosts {
            let spec = HostSpec {
                number,
                vcpus: options.vcpus,
                memory_mib: options.memory_mib,
                has_numa: false,
                pvm_kernel: None,
                tsc_khz: options.tsc_khz,
            };
            let snapshot = Snapshot::of(&spec, &state.common)?;
            let booted = snapshot.state().filter(|_| !options.boot && is_emulated);
            let files = HostFiles::of(&lab.name, &spec.name());
            if booted.is_some() {
                progress(&format!("{}: resuming from a cached snapshot", spec.name()));
                snapshot.restore_disks(&files)?;
            } else {
                progress(&format!("{}: booting", spec.name()));
                host::make_disks(&lab.name, &spec, &state.common)?;
            }
            let process = Some(host::start(&lab.name, &spec, &state.common, booted.as_deref())?);
            if booted.is_some() {
                Snapshot::resume(&files)?;
            }
            snapshots.push((snapshot, files, booted.is_some()));
            state.hosts.push(HostEntry { spec, process });
            lab.save(&state)?;
        }
        for (entry, (snapshot, files, was_booted)) in state.hosts.iter().zip(snapshots) {
            let name = entry.spec.name();
            let ssh = lab.wait_answers(&name)?;
            if !was_booted && is_emulated {
                progress(&format!("{name}: saving a snapshot for later runs"));
                // Until all units have started; a failed one ends the wait as well.
                ssh.run("systemctl is-system-running --wait || true")?;
                ssh.disconnect();
                snapshot.save(&files)?;
                lab.wait_answers(&name)?;
            }
            lab.prepare(&ssh)?;
            progress(&format!("{name}: up after {:.1} s", begin.elapsed().as_secs_f64()));
        }
        Ok(lab)
    }

    /// Opens a running lab.
    pub fn open(name: &str) -> Result<Self> {
        let lab = Self::named(name)?;
        lab.state()?;
        Ok(lab)
    }

    fn named(name: &str) -> Result<Self> {
        let good = !name.is_empty()
            && name.len() <= NAME_LENGTH_MAX
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
        if !good {
            return Err(Error::other(format!(
                "--name {name:?}: 1 to {NAME_LENGTH_MAX} of a-z, 0-9 and '-' are accepted"
            )));
        }
        Ok(Self { name: name.to_owned() })
    }

    /// Takes down the lab of that name; see [`Lab::down`].
    pub fn down_by_name(name: &str) -> Result<()> {
        Self::named(name)?.down()
    }

    /// Stops the hosts and the switch, and removes the namespace and all disks. Succeeds if the lab
    /// does not exist.
    pub fn down(&self) -> Result<()> {
        if let Ok(state) = self.state() {
            for entry in &state.hosts {
                self.ssh_with(&state, &entry.spec).disconnect();
                if let Some(process) = entry.process {
                    process.kill()?;
                }
            }
            state.switch.kill()?;
        }
        for netns in ROUTERS.map(|name| self.router(name)).into_iter().chain([self.netns()]) {
            for process in Self::processes_in(&netns)? {
                process.kill()?;
            }
            netns.delete()?;
        }
        for dir in [paths::run_dir(&self.name), paths::disk_dir(&self.name)] {
            match fs::remove_dir_all(&dir) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(Error::io("cannot remove", &dir)(e));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Controllers, and programs that tests started: no others enter the lab's namespaces.
    fn processes_in(netns: &Netns) -> Result<Vec<Process>> {
        if !netns.exists() {
            return Ok(Vec::new());
        }
        let list = process::run(Command::new("ip").args(["netns", "pids", netns.name()]))?;
        Ok(list
            .split_whitespace()
            .filter_map(|pid| pid.parse().ok())
            .filter(|pid| *pid != std::process::id())
            .filter_map(|pid| Process::of(pid).ok())
            .collect())
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The namespace of controllers and clients.
    pub fn netns(&self) -> Netns {
        Netns::named(format!("drover-{}", self.name))
    }

    /// The namespace of one of the [`ROUTERS`].
    pub(crate) fn router(&self, name: &str) -> Netns {
        Netns::named(format!("drover-{}.{name}", self.name))
    }

    fn configure_namespace(&self) -> Result<()> {
        let netns = self.netns();
        let (mgmt, guest) = (Segment::Mgmt.tap(), Segment::Guest.tap());
        for address in ["10.77.0.1/24", "10.77.0.11/24", "10.77.0.12/24", "10.77.0.13/24"] {
            netns.ip(&["addr", "add", address, "dev", mgmt])?;
        }
        netns.ip(&["addr", "add", "10.78.0.1/24", "dev", guest])?;
        // Emulation cost is per frame, so use a large MTU on the management network.
        netns.ip(&["link", "set", mgmt, "mtu", "65500", "up"])?;
        netns.ip(&["link", "set", guest, "up"])
    }

    fn state_path(&self) -> PathBuf {
        paths::run_dir(&self.name).join("state.json")
    }

    fn state(&self) -> Result<State> {
        let path = self.state_path();
        let text = fs::read(&path).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound => {
                Error::other(format!("no lab {:?} is up (drover-lab up starts one)", self.name))
            }
            _ => Error::io("cannot read", &path)(e),
        })?;
        serde_json::from_slice(&text).map_err(|e| Error::other(format!("{}: {e}", path.display())))
    }

    fn save(&self, state: &State) -> Result<()> {
        let path = self.state_path();
        let text = serde_json::to_vec_pretty(state).map_err(|e| Error::other(e.to_string()))?;
        let new = path.with_extension("new");
        fs::write(&new, text).map_err(Error::io("cannot write", &new))?;
        fs::rename(&new, &path).map_err(Error::io("cannot write", &path))
    }

    /// Updates the state file under an exclusive lock.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        let _alone = image::lock(&paths::run_dir(&self.name).join("lock"))?;
        let mut state = self.state()?;
        let result = change(&mut state);
        self.save(&state)?;
        result
    }

    /// The hosts' names.
    pub fn hosts(&self) -> Result<Vec<String>> {
        Ok(self.state()?.hosts.iter().map(|h| h.spec.name()).collect())
    }

    /// Calls `work` with each host's number and name, in parallel.
    pub fn on_each_host(&self, work: impl Fn(usize, &str) -> Result<()> + Sync) -> Result<()> {
        let (hosts, work) = (self.hosts()?, &work);
        std::thread::scope(|scope| {
            let start = |(number, host): (usize, String)| scope.spawn(move || work(number, &host));
            let threads: Vec<_> = (1..).zip(hosts).map(start).collect();
            threads.into_iter().try_for_each(|thread| {
                thread.join().unwrap_or_else(|_| Err(Error::other("a thread panicked")))
            })
        })
    }

    /// Whether a host's QEMU runs.
    pub fn is_running(&self, host: &str) -> Result<bool> {
        let state = self.state()?;
        Ok(find(&state.hosts, host)?.process.is_some_and(|p| p.is_alive()))
    }

    /// Whether the switch runs.
    pub fn switch_is_running(&self) -> Result<bool> {
        Ok(self.state()?.switch.is_alive())
    }

    /// Enables or disables 20 ms of timer slack for the emulated hosts, also after their restart.
    ///
    /// Each guest timer tick causes several VM exits, and each exit flushes the emulator's TLB. At
    /// 250 Hz this costs half of a busy guest's time. Slack coalesces ticks without affecting
    /// clocks. Disable it when measuring downtime or rates.
    pub fn set_timers_late(&self, are_late: bool) -> Result<()> {
        if host::has_hardware_virtualization() {
            return Ok(());
        }
        // QEMU's main thread handles all timers, and sets its own slack to 1 ns.
        let slack_ns = if are_late { TIMER_SLACK.as_nanos() } else { 1 };
        let hosts = self.change(|state| {
            state.timers_are_late = are_late;
            Ok(state.hosts.clone())
        })?;
        for qemu in hosts.iter().filter_map(|host| host.process).filter(Process::is_alive) {
            let path = PathBuf::from(format!("/proc/{}/timerslack_ns", qemu.pid));
            fs::write(&path, slack_ns.to_string()).map_err(Error::io("cannot write", &path))?;
        }
        Ok(())
    }

    /// Simulates a power failure by sending SIGKILL to a host's QEMU.
    pub fn kill(&self, host: &str) -> Result<()> {
        self.change(|state| {
            let spec = find(&state.hosts, host)?.spec.clone();
            if let Some(process) = find_mut(&mut state.hosts, host)?.process.take() {
                process.kill()?;
            }
            self.ssh_with(state, &spec).disconnect();
            Ok(())
        })
    }

    /// Kills a host, and replaces its disks with new ones.
    pub fn destroy(&self, host: &str) -> Result<()> {
        self.kill(host)?;
        let state = self.state()?;
        host::make_disks(&self.name, &find(&state.hosts, host)?.spec, &state.common)
    }

    /// Stops or continues a host's QEMU. The host's clock jumps when it continues.
    pub fn set_paused(&self, host: &str, is_paused: bool) -> Result<()> {
        let signal = if is_paused { Signal::STOP } else { Signal::CONT };
        let qemu = find(&self.state()?.hosts, host)?.process;
        match qemu.is_some_and(|process| process.signal(signal)) {
            true => Ok(()),
            false => Err(Error::other(format!("{host} does not run"))),
        }
    }

    /// Boots a killed host from its existing disks and waits until it is reachable.
    pub fn start(&self, host: &str) -> Result<()> {
        self.change(|state| {
            let common = state.common.clone();
            let entry = find_mut(&mut state.hosts, host)?;
            if entry.process.is_some_and(|p| p.is_alive()) {
                return Err(Error::other(format!("{host} runs already")));
            }
            let _ = fs::remove_file(HostFiles::of(&self.name, host).qmp);
            entry.process = Some(host::start(&self.name, &entry.spec, &common, None)?);
            Ok(())
        })?;
        self.wait_ready(host)?;
        self.set_timers_late(self.state()?.timers_are_late)
    }

    /// Gives a host two NUMA nodes, or one, from its next start.
    pub fn set_numa(&self, host: &str, has_numa: bool) -> Result<()> {
        self.change(|state| {
            find_mut(&mut state.hosts, host)?.spec.has_numa = has_numa;
            Ok(())
        })
    }

    /// From its next start, a host has no hardware virtualization and boots this kernel.
    pub(crate) fn set_pvm_kernel(&self, host: &str, kernel: PathBuf) -> Result<()> {
        self.change(|state| {
            find_mut(&mut state.hosts, host)?.spec.pvm_kernel = Some(kernel);
            Ok(())
        })
    }

    /// Waits until a host is reachable, and prepares it for use.
    pub fn wait_ready(&self, host: &str) -> Result<()> {
        let ssh = self.wait_answers(host)?;
        self.prepare(&ssh)
    }

    fn wait_answers(&self, host: &str) -> Result<Ssh> {
        let ssh = self.ssh(host)?;
        match ssh.connect(BOOT_TIMEOUT) {
            Ok(()) => Ok(ssh),
            Err(error) => {
                let console = self.console(host).unwrap_or_default();
                let lines: Vec<&str> = console.lines().rev().take(15).collect();
                let tail: Vec<&str> = lines.into_iter().rev().collect();
                Err(Error::other(format!(
                    "{host}: {error}; its console ends with:\n{}",
                    tail.join("\n")
                )))
            }
        }
    }

    /// Sets the clock and mounts the disk with Drover's programs, neither of which is in a
    /// snapshot.
    fn prepare(&self, ssh: &Ssh) -> Result<()> {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs_f64();
        ssh.run(&format!(
            "set -e; date -u -s @{now:.3} > /dev/null; \
             mountpoint -q /opt/drover && exit; \
             blockdev --flushbufs /dev/vdb; \
             mount -t ext4 -o ro,noatime /dev/vdb /opt/drover"
        ))
        .map(|_| ())
    }

    /// Returns an SSH client for a host.
    pub fn ssh(&self, host: &str) -> Result<Ssh> {
        let state = self.state()?;
        let spec = &find(&state.hosts, host)?.spec;
        Ok(self.ssh_with(&state, spec))
    }

    fn ssh_with(&self, state: &State, spec: &HostSpec) -> Ssh {
        Ssh {
            netns: self.netns(),
            address: spec.address(),
            key: state.ssh_key.clone(),
            known_hosts: state.known_hosts.clone(),
            control: HostFiles::of(&self.name, &spec.name()).ssh_control,
        }
    }

    /// A host's serial console log.
    pub fn console(&self, host: &str) -> Result<String> {
        let path = HostFiles::of(&self.name, host).console;
        let bytes = fs::read(&path).map_err(Error::io("cannot read", &path))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Copies the logs of switch, hosts, controllers and agents to a folder.
    pub fn save_logs(&self, folder: &std::path::Path) -> Result<()> {
        let _ = fs::remove_dir_all(folder);
        fs::create_dir_all(folder).map_err(Error::io("cannot create", folder))?;
        let run_dir = paths::run_dir(&self.name);
        let entries = fs::read_dir(&run_dir).map_err(Error::io("cannot list", &run_dir))?;
        for path in entries.flatten().map(|e| e.path()) {
            let is_log = path.extension().is_some_and(|e| e == "log" || e == "console");
            if let (true, Some(name)) = (is_log, path.file_name()) {
                fs::copy(&path, folder.join(name)).map_err(Error::io("cannot copy", &path))?;
            }
        }
        for host in self.hosts()? {
            let path = folder.join(format!("{host}.journal"));
            // Skip hosts that are down or disconnected.
            if let Ok(journal) = self.ssh(&host)?.run("journalctl --no-pager -o short-monotonic") {
                fs::write(&path, journal).map_err(Error::io("cannot write", &path))?;
            }
        }
        Ok(())
    }

    /// Disconnects or reconnects a host's links.
    pub fn set_cut(&self, host: &str, segments: &[Segment], cut: bool) -> Result<()> {
        self.set_link(host, segments, |link| link.cut = cut)
    }

    /// Changes the faults applied to a host's links.
    pub fn set_link(
        &self,
        host: &str,
        segments: &[Segment],
        change: impl Fn(&mut LinkState),
    ) -> Result<()> {
        let number = find(&self.state()?.hosts, host)?.spec.number;
        let control = switch::Control::connect(&paths::run_dir(&self.name))?;
        for segment in segments {
            control.change(Port::Host(number, *segment), &change)?;
        }
        Ok(())
    }

    /// Lists, in order, the hosts that sent frames from this MAC address on the guest network,
    /// ignoring ARP and RARP. A host that reappears without a migration means that the guest runs
    /// twice.
    pub fn hosts_of_address(&self, mac: &str) -> Result<Vec<String>> {
        Ok(self.traffic_of_address(mac)?.into_iter().map(|(host, _)| host).collect())
    }

    /// As [`hosts_of_address`](Self::hosts_of_address), with the traffic from each host.
    pub fn traffic_of_address(&self, mac: &str) -> Result<Vec<(String, switch::Traffic)>> {
        let moves = switch::Control::connect(&paths::run_dir(&self.name))?.moves()?;
        Ok(moves
            .into_iter()
            .filter(|m| m.mac.eq_ignore_ascii_case(mac))
            .filter_map(|m| match m.port {
                Port::Host(number, Segment::Guest) => Some((format!("host{number}"), m.traffic)),
                _ => None,
            })
            .collect())
    }

    /// The state and traffic counters of all links.
    pub fn links(&self) -> Result<Vec<switch::PortReport>> {
        switch::Control::connect(&paths::run_dir(&self.name))?.report()
    }
}

fn find<'a>(hosts: &'a [HostEntry], name: &str) -> Result<&'a HostEntry> {
    hosts.iter().find(|h| h.spec.name() == name).ok_or_else(|| no_host(hosts, name))
}

fn find_mut<'a>(hosts: &'a mut [HostEntry], name: &str) -> Result<&'a mut HostEntry> {
    let known = no_host(hosts, name);
    hosts.iter_mut().find(|h| h.spec.name() == name).ok_or(known)
}

fn no_host(hosts: &[HostEntry], name: &str) -> Error {
    let names: Vec<String> = hosts.iter().map(|h| h.spec.name()).collect();
    Error::other(format!("no host {name:?} in this lab; there are {}", names.join(", ")))
}
