//! The host reboots with a damaged state directory, a late pool or no controller.

use clap::Parser;
use drover_test_skip::damage::{read_all, variants, write_all};

use super::*;

fn with_disk(host: &Host) -> Assignment {
    let mut guest = host.run(3);
    guest.spec.get_or_insert_default().disks = vec![Disk::default()];
    let disk = AssignedDisk { volume_uid: volume(true).uid, pool: "main".into(), ..<_>::default() };
    Assignment { disks: vec![AssignedDisk { serial: "one".into(), ..disk }], ..guest }
}

fn start(host: &Host, create: bool) -> Agent {
    let agent = host.agent();
    agent.wish_with(host, vec![with_disk(host)], vec![volume(create)]);
    agent
}

fn lose_power(host: &mut Host, agent: Agent) {
    drop(agent);
    let lock = host.files().lock;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _guard = runtime.enter();
    while matches!(crate::host::process::try_lock(&lock), Ok(None)) {
        let found = crate::host::process::Process::find(&lock).ok().flatten();
        found.iter().for_each(|process| drop(process.kill()));
    }
    std::fs::remove_dir_all(host.dirs().run).unwrap();
    host.boot_id.push('+');
}

#[test]
fn a_guest_runs_again_whichever_file_is_damaged() {
    let mut host = Host::new();
    let (state, agent) = (host.dirs().state, start(&host, true));
    agent.until_state(ObservedState::Running);
    lose_power(&mut host, agent);
    let older = read_all(&state).unwrap();
    host.term += 1;
    let agent = start(&host, false);
    agent.until_state(ObservedState::Running);
    lose_power(&mut host, agent);

    let mut stops = 0;
    for (case, damaged) in variants(&read_all(&state).unwrap(), &older) {
        println!("{case}");
        write_all(&state, &damaged).unwrap();
        if let Err(error) = StateDir::open(&state, "host1", "c1") {
            assert!(error.to_string().contains("remove this file, and join again"), "{error}");
            std::fs::remove_file(state.join("node")).unwrap();
            stops += 1;
        }
        let agent = start(&host, false);
        agent.until_state(ObservedState::Running);
        lose_power(&mut host, agent);
    }
    assert_eq!(stops, 4);
}

#[test]
fn a_guest_starts_when_its_pool_is_mounted() {
    let mut host = Host::new();
    let agent = start(&host, true);
    agent.until_state(ObservedState::Running);
    lose_power(&mut host, agent);
    let [pool, away] = ["pool", "away"].map(|name| host.dir.path().join(name));
    std::fs::rename(&pool, &away).unwrap();

    let agent = start(&host, false);
    let failed = agent.until_state(ObservedState::Failed);
    assert!(failed.is_temporary_failure && failed.state_reason.contains("mount its"), "{failed:?}");
    std::fs::rename(&away, &pool).expect("the mount point is still empty");
    agent.until_state(ObservedState::Running);
}

#[test]
fn a_guest_starts_without_a_controller_only_on_request() {
    let mut host = Host::new();
    let agent = start(&host, true);
    agent.until_state(ObservedState::Running);
    lose_power(&mut host, agent);
    let (agent, dirs) = (host.agent(), host.dirs());
    let [state, run] = [&dirs.state, &dirs.run].map(|dir| dir.to_str().unwrap());
    let start_local = |more: &[&str]| {
        let arguments = [&["start-local", "--state-dir", state, "--run-dir", run], more].concat();
        let command = crate::local_start::run(crate::local_start::Options::parse_from(arguments));
        agent.block_on(command).map_err(|error| error.to_string())
    };
    assert!(start_local(&[]).unwrap_err().contains("could then run twice"));
    assert!(start_local(&["--yes", "other"]).unwrap_err().contains("no settings"));
    agent.until_state(ObservedState::Stopped);
    start_local(&["--yes", "web"]).unwrap();
    agent.until_state(ObservedState::Running);

    // The controller restarts the domain under a new epoch, which the running guest adopts.
    let pid = host.record().run.unwrap().pid;
    agent.wish_with(&host, vec![Assignment { epoch: 4, ..with_disk(&host) }], vec![volume(false)]);
    agent.until("epoch 4", |domains| domains[0].epoch == 4);
    assert_eq!(host.record().run.unwrap().pid, pid);
    assert!(start_local(&["--yes"]).unwrap_err().contains("has reached the controllers"));
}
