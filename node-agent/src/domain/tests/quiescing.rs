//! A quiesced guest always resumes, whatever its guest agent does and whichever process dies. An
//! unresponsive guest agent blocks nothing.

use super::*;

/// The commands that [`quiesce`] sent to the VMM and the guest agent, in order.
fn sent_commands(host: &Host) -> Vec<&'static str> {
    let log = std::fs::read_to_string(&host.files().log).unwrap();
    let words =
        [("freeze\"", "freeze"), ("thaw\"", "thaw"), ("Pause", "pause"), ("Resume", "resume")];
    let said =
        |line: &str| words.iter().find(|(word, _)| line.contains(word)).map(|(_, name)| *name);
    log.lines().filter_map(said).collect()
}

fn running(host: &Host, agent: &Agent, behaviour: &str) {
    agent.wish(host, vec![behaving(host, behaviour, host.run(1))]);
    agent.until_state(ObservedState::Running);
}

fn behaving(host: &Host, behaviour: &str, assignment: Assignment) -> Assignment {
    Assignment { spec: Some(host.spec(behaviour)), ..assignment }
}

/// Waits until all quiesce steps have been undone.
fn until_released(host: &Host) {
    let deadline = std::time::Instant::now() + LONG;
    while host.files().held.exists() {
        assert!(std::time::Instant::now() < deadline, "{:?}", sent_commands(host));
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_guest_is_frozen_by_its_agent_or_paused() {
    for (behaviour, must_stop, quiesced, before, after) in [
        ("agent", false, true, &["freeze"][..], &["thaw"][..]),
        ("agent", true, true, &["freeze", "pause"], &["resume", "thaw"]),
        ("agent-slow", false, false, &["freeze", "thaw", "pause"], &["resume"]),
        // No freeze is sent, since a hung agent might execute it much later.
        ("agent-hangs", false, false, &["pause"], &["resume"]),
        ("no agent", false, false, &["pause"], &["resume"]),
    ] {
        let host = Host::new();
        let agent = host.agent();
        running(&host, &agent, behaviour);
        let held = agent.block_on(agent.quiescer.hold(UID, must_stop)).unwrap();
        assert_eq!(sent_commands(&host), before, "{behaviour}");
        assert!(host.files().held.exists(), "{behaviour}");
        assert_eq!(agent.block_on(held.release()).unwrap(), quiesced, "{behaviour}");
        assert_eq!(sent_commands(&host), [before, after].concat(), "{behaviour}");
        assert!(!host.files().held.exists(), "{behaviour}");
        agent.until_state(ObservedState::Running);
    }
}

/// If the guest agent hangs or dies after a freeze request, the guest resumes, can immediately be
/// quiesced or migrated, and is thawed once the agent responds again.
#[test]
fn an_unresponsive_guest_agent_blocks_nothing() {
    for (behaviour, first) in [
        ("agent-hangs-later", &["freeze", "pause", "resume"][..]),
        ("agent-dies", &["freeze", "thaw"]),
    ] {
        let host = Host::new();
        let agent = host.agent();
        running(&host, &agent, behaviour);
        let held = agent.block_on(agent.quiescer.hold(UID, false)).unwrap();
        assert!(!agent.block_on(held.release()).unwrap(), "{behaviour}: not quiesced");
        assert_eq!(sent_commands(&host), first, "{behaviour}");
        assert!(host.files().held.exists(), "{behaviour}: it may be frozen");

        let held = agent.block_on(agent.quiescer.hold(UID, false)).unwrap();
        assert!(!agent.block_on(held.release()).unwrap(), "{behaviour}: not quiesced");
        assert_eq!(sent_commands(&host), [first, &["pause", "resume"]].concat(), "{behaviour}");
        agent.wish(&host, vec![behaving(&host, behaviour, host.outgoing(1, "copy", false))]);
        agent.until_progress(MigrationProgress::Copying);

        std::fs::write(host.files().out.join("wakes"), "").unwrap();
        until_released(&host);
        assert_eq!(sent_commands(&host).last(), Some(&"thaw"), "{behaviour}");
    }
}

/// The guest was frozen on the source node, which could not thaw it.
#[test]
fn a_guest_that_arrives_frozen_is_thawed() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![behaving(&host, "agent-frozen", host.incoming(4))]);
    agent.until_progress(MigrationProgress::Listening);
    std::fs::write(host.files().out.join("ready"), "").unwrap();
    agent.until_progress(MigrationProgress::Ready);
    assert_eq!(sent_commands(&host), [""; 0]);
    agent.wish(&host, vec![behaving(&host, "agent-frozen", host.run(5))]);
    agent.until_state(ObservedState::Running);
    host.until_told(|told| !told.is_empty(), &["thaw\""]);
    until_released(&host);
}

/// The mark survives a node agent crash, and the next process undoes its steps.
#[test]
fn a_restarted_agent_releases_quiesced_guests() {
    for (behaviour, must_stop) in [("agent", false), ("agent", true), ("no agent", false)] {
        let host = Host::new();
        let agent = host.agent();
        running(&host, &agent, behaviour);
        let held = agent.block_on(agent.quiescer.hold(UID, must_stop)).unwrap();
        // Skip the destructor to simulate SIGKILL.
        std::mem::forget(held);
        drop(agent);
        let agent = host.agent();
        until_released(&host);
        agent.until_state(ObservedState::Running);
        let undone = sent_commands(&host);
        let last = if behaviour == "agent" { "thaw" } else { "resume" };
        assert_eq!(undone.last(), Some(&last), "{behaviour}: {undone:?}");
    }
}

#[test]
fn an_externally_paused_guest_stays_paused() {
    let host = Host::new();
    let agent = host.agent();
    running(&host, &agent, "agent");
    agent.block_on(async {
        client::connect(&host.files().socket).await.unwrap().pause().await.unwrap();
    });
    agent.until_state(ObservedState::Paused);
    let held = agent.block_on(agent.quiescer.hold(UID, true)).unwrap();
    assert!(!host.files().held.exists());
    assert!(!agent.block_on(held.release()).unwrap());
    assert_eq!(sent_commands(&host), ["pause"]);
    drop(agent);
    let agent = host.agent();
    agent.until_state(ObservedState::Paused);
    assert_eq!(sent_commands(&host), ["pause"]);
}

/// Dropping the guard without releasing it still resumes the guest.
#[test]
fn a_hold_that_is_dropped_is_released() {
    let host = Host::new();
    let agent = host.agent();
    running(&host, &agent, "no agent");
    agent.block_on(async { drop(agent.quiescer.hold(UID, false).await.unwrap()) });
    until_released(&host);
    agent.until_state(ObservedState::Running);
    let held = agent.block_on(agent.quiescer.hold(UID, false)).unwrap();
    agent.block_on(held.release()).unwrap();
    assert_eq!(sent_commands(&host).iter().filter(|word| **word == "resume").count(), 2);
}

/// A stopped domain does not start while its disks are being read.
#[test]
fn a_domain_starts_after_it_was_held() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![host.owner(1, PowerState::Stopped)]);
    agent.until_state(ObservedState::Stopped);
    let held = agent.block_on(agent.quiescer.hold(UID, true)).unwrap();
    agent.wish(&host, vec![host.run(1)]);
    agent.until("a reason", |domains| {
        domains.iter().any(|domain| domain.state_reason.contains("disks are being read"))
    });
    assert!(!host.files().lock.exists(), "no VMM was started");
    assert!(agent.block_on(held.release()).unwrap(), "nothing ran");
    agent.until_state(ObservedState::Running);

    // Likewise, a running domain does not migrate.
    let held = agent.block_on(agent.quiescer.hold(UID, true)).unwrap();
    agent.wish(&host, vec![host.outgoing(1, "copy", false)]);
    agent.until("a reason", |domains| domains[0].state_reason.contains("disks are being read"));
    agent.block_on(held.release()).unwrap();
    agent.until_progress(MigrationProgress::Copying);
    let error = agent.block_on(agent.quiescer.hold(UID, true)).unwrap_err().to_string();
    assert!(error.contains("migrated"), "{error}");
}
