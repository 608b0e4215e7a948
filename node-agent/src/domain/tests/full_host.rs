//! Restarts the agent of a full host, shuts the host down and boots it.

use clap::Parser;

use super::*;

/// These guests' saves never finish.
const SLOW_SAVES: usize = 4;

fn uid(n: usize) -> String {
    format!("{n:08x}{}", &UID[8..])
}

fn memory_uid(n: usize) -> String {
    format!("0193f2a7-7e3c-7000-8000-{n:012x}")
}

fn guests(host: &Host, count: usize) -> Vec<Assignment> {
    let guest = |n| Assignment {
        uid: uid(n),
        name: format!("domains/web{n}"),
        spec: Some(host.spec("save-slowly")),
        ..host.run(3)
    };
    (0..count).map(guest).collect()
}

fn until_count(agent: &Agent, state: ObservedState, count: usize) {
    let deadline = std::time::Instant::now() + LONG * 5;
    loop {
        let domains = agent.block_on(agent.node.report(false)).unwrap().domains;
        let found = domains.iter().filter(|domain| domain.state() == state).count();
        if found == count {
            return;
        }
        assert!(std::time::Instant::now() < deadline, "{found} of {count} are {state:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns the time that a new agent takes to report all guests as running.
fn reboot_with(count: usize) -> Duration {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let limit = rustix::process::Rlimit { current: limit.maximum, ..limit };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let mut host = Host::new();
    let agent = host.agent();
    agent.wish(&host, guests(&host, count));
    until_count(&agent, ObservedState::Running, count);

    let began = std::time::Instant::now();
    drop(agent);
    let agent = host.agent();
    agent.wish(&host, guests(&host, count));
    until_count(&agent, ObservedState::Running, count);
    let restart = began.elapsed();

    let mut saving = guests(&host, count);
    for (n, guest) in saving.iter_mut().enumerate().take(SLOW_SAVES) {
        guest.role = host.owner(3, PowerState::Saved).role;
        guest.memory = Some(AssignedDisk {
            volume_uid: memory_uid(n),
            pool: "main".into(),
            ..Default::default()
        });
    }
    let volumes = (0..SLOW_SAVES).map(|n| WantedVolume { uid: memory_uid(n), ..volume(true) });
    agent.wish_with(&host, saving, volumes.collect());
    until_count(&agent, ObservedState::Paused, SLOW_SAVES);
    let dirs = host.dirs();
    let [state, run] = [&dirs.state, &dirs.run].map(|dir| dir.to_str().unwrap());
    let arguments =
        ["shutdown", "--policy=stop", "--time=2m", "--state-dir", state, "--run-dir", run];
    agent.block_on(crate::shutdown::run(crate::shutdown::Options::parse_from(arguments))).unwrap();
    for n in 0..count {
        let log = std::fs::read_to_string(dirs.domain(&uid(n)).log).unwrap();
        assert!(log.contains("PowerButton"), "web{n} has lost power: {log}");
    }

    // The host goes down before the agent has recorded every exit.
    drop(agent);
    std::fs::remove_dir_all(&dirs.run).unwrap();
    host.boot_id = "boot-2".into();
    let agent = host.agent();
    agent.wish(&host, guests(&host, count));
    until_count(&agent, ObservedState::Running, count);
    agent.wish(&host, Vec::new());
    agent.until_nothing();
    restart
}

#[test]
fn no_guest_of_100_loses_power_or_stays_off() {
    reboot_with(100);
}

#[test]
#[ignore = "starts 1,000 processes; run by scripts/test-long"]
fn no_guest_of_1000_loses_power_or_stays_off() {
    let [few, many] = [250, 1000].map(reboot_with);
    println!("the agent restarts in {few:.2?} with 250 guests, and in {many:.2?} with 1,000");
    assert!(many < Duration::from_secs(10), "a third of the lease");
}
