//! A quiesced guest always resumes, whatever its guest agent does and whichever process dies. An
//! unresponsive guest agent blocks nothing.

use super::*;

/// What the VMM and the agent inside its guest were told by [`quiesce`], in order.
fn told(host: &Host) -> Vec<&'static str> {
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

/// Nothing of an earlier hold is left to be undone.
fn until_released(host: &Host) {
    let deadline = std::time::Instant::now() + LONG;
    while host.files().held.exists() {
        assert!(std::time::Instant::now() < deadline, "{:?}", told(host));
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_guest_is_frozen_by_its_agent_or_paused() {
    for (behaviour, must_stop, quiesced, before, after) in [
        ("agent", false, true, &["freeze"][..], &["thaw"][..]),
        ("agent", true, true, &["freeze", "pause"], &["resume", "thaw"]),
        ("agent-slow", false, false, &["freeze", "thaw", "pause"], &["resume"]),
        // It is not asked to freeze: it might do so much later.
        ("agent-hangs", false, false, &["pause"], &["resume"]),
        ("no agent", false, false, &["pause"], &["resume"]),
    ] {
        let host = Host::new();
        let agent = host.agent();
        running(&host, &agent, behaviour);
        let held = agent.block_on(agent.quiescer.hold(UID, must_stop)).unwrap();
        assert_eq!(told(&host), before, "{behaviour}");
        assert!(host.files().held.exists(), "{behaviour}");
        assert_eq!(agent.block_on(held.release()).unwrap(), quiesced, "{behaviour}");
        assert_eq!(told(&host), [before, after].concat(), "{behaviour}");
        assert!(!host.files().held.exists(), "{behaviour}");
        agent.until_state(ObservedState::Running);
    }
}

/// An agent that hangs, or dies, after it was asked to freeze: the guest goes on, can be held again
/// and migrated at once, and is thawed when its agent answers again.
#[test]
fn a_silent_agent_holds_nothing_up() {
    for (behaviour, first) in [
        ("agent-hangs-later", &["freeze", "pause", "resume"][..]),
        ("agent-dies", &["freeze", "thaw"]),
    ] {
        let host = Host::new();
        let agent = host.agent();
        running(&host, &agent, behaviour);
        let held = agent.block_on(agent.quiescer.hold(UID, false)).unwrap();
        assert!(!agent.block_on(held.release()).unwrap(), "{behaviour}: not quiesced");
        assert_eq!(told(&host), first, "{behaviour}");
        assert!(host.files().held.exists(), "{behaviour}: it may be frozen");

        let held = agent.block_on(agent.quiescer.hold(UID, false)).unwrap();
        assert!(!agent.block_on(held.release()).unwrap(), "{behaviour}: not quiesced");
        assert_eq!(told(&host), [first, &["pause", "resume"]].concat(), "{behaviour}");
        agent.wish(&host, vec![behaving(&host, behaviour, host.outgoing(1, "copy", false))]);
        agent.until_progress(MigrationProgress::Copying);

        std::fs::write(host.files().out.join("wakes"), "").unwrap();
        until_released(&host);
        assert_eq!(told(&host).last(), Some(&"thaw"), "{behaviour}");
    }
}

/// It was frozen where it was before, and nobody there could thaw it.
#[test]
fn a_guest_that_arrives_frozen_is_thawed() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish(&host, vec![behaving(&host, "agent-frozen", host.incoming(4))]);
    agent.until_progress(MigrationProgress::Listening);
    std::fs::write(host.files().out.join("ready"), "").unwrap();
    agent.until_progress(MigrationProgress::Ready);
    assert_eq!(told(&host), [""; 0]);
    agent.wish(&host, vec![behaving(&host, "agent-frozen", host.run(5))]);
    agent.until_state(ObservedState::Running);
    host.until_told(|told| !told.is_empty(), &["thaw\""]);
    until_released(&host);
}

/// The mark outlives the node agent, and its next process does what is due.
#[test]
fn what_an_agent_leaves_held_goes_on_with_the_next() {
    for (behaviour, must_stop) in [("agent", false), ("agent", true), ("no agent", false)] {
        let host = Host::new();
        let agent = host.agent();
        running(&host, &agent, behaviour);
        let held = agent.block_on(agent.quiescer.hold(UID, must_stop)).unwrap();
        // Its destructor does not run: as by SIGKILL.
        std::mem::forget(held);
        drop(agent);
        let agent = host.agent();
        until_released(&host);
        agent.until_state(ObservedState::Running);
        let undone = told(&host);
        let last = if behaviour == "agent" { "thaw" } else { "resume" };
        assert_eq!(undone.last(), Some(&last), "{behaviour}: {undone:?}");
    }
}

#[test]
fn one_that_was_paused_by_somebody_stays_so() {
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
    assert_eq!(told(&host), ["pause"]);
    drop(agent);
    let agent = host.agent();
    agent.until_state(ObservedState::Paused);
    assert_eq!(told(&host), ["pause"]);
}

/// A lock that is never released is no danger to the guest.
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
    assert_eq!(told(&host).iter().filter(|word| **word == "resume").count(), 2);
}

/// Nothing is started while the disks of a domain at rest are looked at.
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

    // Nor is one sent away.
    let held = agent.block_on(agent.quiescer.hold(UID, true)).unwrap();
    agent.wish(&host, vec![host.outgoing(1, "copy", false)]);
    agent.until("a reason", |domains| domains[0].state_reason.contains("disks are being read"));
    agent.block_on(held.release()).unwrap();
    agent.until_progress(MigrationProgress::Copying);
    let error = agent.block_on(agent.quiescer.hold(UID, true)).unwrap_err().to_string();
    assert!(error.contains("migrated"), "{error}");
}
