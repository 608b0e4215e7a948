//! Tests of disk hot-plug, resizing, limits and rescue disks.

use super::*;

/// New limits and sizes are sent to a running VMM, and sent again after an agent restart, since
/// earlier updates are not persisted.
#[test]
fn a_disk_changes_while_its_domain_runs() {
    let host = Host::new();
    let agent = host.agent();
    let says = ["SetDiskLimits", "GrowDisk"];
    let with_limit = |limit: u64| {
        let mut assignment = with_disk(&host, "", host.run(3));
        assignment.generation_id = "0193f2a5-7e3c-7000-8000-00000000000a".into();
        assignment.disks[0].serial = "root".into();
        assignment.disks[0].limits.as_mut().unwrap().requests_per_second = limit;
        assignment
    };
    agent.wish_with(&host, vec![with_limit(500)], vec![volume(true)]);
    agent.until_state(ObservedState::Running);
    let config = drover_vmm_api::config::DomainConfig::load(&host.files().config).unwrap();
    assert_eq!(config.disks[0].serial, "root");
    assert_eq!(config.generation_id.as_deref(), Some("0193f2a5-7e3c-7000-8000-00000000000a"));

    agent.wish_with(&host, vec![with_limit(900)], vec![volume(true)]);
    let told = host.until_told(|told| !told.is_empty(), &says);
    assert_eq!(told, ["SetDiskLimits root 900"], "what it was started with is not told");
    let grown = WantedVolume { size_bytes: 64 << 20, ..volume(true) };
    agent.wish_with(&host, vec![with_limit(900)], vec![grown.clone()]);
    let told = host.until_told(|told| told.len() > 1, &says);
    assert_eq!(told[1..], ["GrowDisk root"]);
    drop(agent);

    let agent = host.agent();
    agent.wish_with(&host, vec![with_limit(900)], vec![grown]);
    let told = host.until_told(|told| told.len() > 3, &says);
    assert_eq!(told[2..], ["SetDiskLimits root 900", "GrowDisk root"]);
    assert_eq!(agent.until_state(ObservedState::Running).state_reason, "");
}

/// The filesystem on a disk that has grown grows with it, or the report says why it does not.
#[test]
fn a_filesystem_grows_with_its_disk() {
    use drover_proto::agent::v1::FilesystemGrowth as G;
    for (behaviour, growth, words) in [
        ("grows", G::Grown, "/ was grown to 64 MiB"),
        ("no-growpart", G::NotGrown, "growpart is not installed in the guest"),
        ("", G::Unspecified, ""),
    ] {
        let host = Host::new();
        let agent = host.agent();
        let assignment = || {
            let mut assignment = with_disk(&host, behaviour, host.run(3));
            assignment.disks[0].serial = "root".into();
            assignment
        };
        agent.wish_with(&host, vec![assignment()], vec![volume(true)]);
        agent.until_state(ObservedState::Running);
        let grown = WantedVolume { size_bytes: 64 << 20, ..volume(true) };
        agent.wish_with(&host, vec![assignment()], vec![grown]);
        host.until_told(|told| !told.is_empty(), &["GrowDisk"]);
        let root = |domains: &[ObservedDomain]| domains[0].disks[0].clone();
        let domains = agent.until("its growth", |domains| root(domains).growth() == growth);
        assert_eq!(root(&domains).growth_message, words);
    }
}

const DATA: &str = "0193f2a6-7e3c-7000-8000-00000000da7a";

/// Attach and detach requests reach the VMM, and its resulting disks are reported.
#[test]
fn a_disk_is_hot_plugged_and_unplugged() {
    let host = Host::new();
    let agent = host.agent();
    let says = ["AttachDisk", "DetachDisk"];
    let with = |data: bool| with_data(&host, "", data);
    let volumes = || vec![volume(true), WantedVolume { uid: DATA.into(), ..volume(true) }];
    agent.wish_with(&host, vec![with(false)], volumes());
    agent.until_state(ObservedState::Running);
    let config = drover_vmm_api::config::DomainConfig::load(&host.files().config).unwrap();
    assert_eq!(config.disks[0].slot, Some(16));
    agent.wish_with(&host, vec![with(true)], volumes());
    let told = host.until_told(|told| !told.is_empty(), &says);
    assert_eq!(told, ["AttachDisk data 17"]);
    drop(agent);

    // A restarted agent does not repeat the request.
    let agent = host.agent();
    agent.wish_with(&host, vec![with(true)], volumes());
    agent.until_state(ObservedState::Running);
    agent.wish_with(&host, vec![with(false)], volumes());
    let told = host.until_told(|told| told.len() > 1, &says);
    assert_eq!(told[1..], ["DetachDisk data"]);
}

/// An assignment with a second disk if `data` is set. Both disks have dedicated slots.
fn with_data(host: &Host, behaviour: &str, data: bool) -> Assignment {
    let mut assignment = with_disk(host, behaviour, host.run(3));
    (assignment.disks[0].slot, assignment.seed_slot) = (16, 31);
    if data {
        let disk = AssignedDisk {
            volume_uid: DATA.into(),
            pool: "main".into(),
            serial: "data".into(),
            slot: 17,
            ..Default::default()
        };
        assignment.disks.push(disk);
        let spec = assignment.spec.as_mut().unwrap();
        spec.disks.push(spec.disks[0].clone());
    }
    assignment
}

#[test]
fn a_hot_plugged_disk_has_its_bus_and_serial_number() {
    let host = Host::new();
    let agent = host.agent();
    agent.wish_with(&host, vec![with_data(&host, "", false)], vec![volume(true)]);
    agent.until_state(ObservedState::Running);
    let mut assignment = with_data(&host, "", true);
    assignment.disks[1].set_bus(drover_proto::v1::DiskBus::Sata);
    assignment.disks[1].guest_serial = "WD-1".into();
    let data = WantedVolume { uid: DATA.into(), ..volume(true) };
    agent.wish_with(&host, vec![assignment], vec![volume(true), data]);
    let told = host.until_told(|told| !told.is_empty(), &["AttachDisk"]);
    assert_eq!(told, ["AttachDisk data 17 on bus 3 as WD-1"]);
}

/// After a crash during hot-plug, the next agent reconciles against the VMM's actual disks, and
/// detaches any that were unassigned meanwhile.
#[test]
fn hot_plug_converges_after_an_agent_crash() {
    let host = Host::new();
    let says = ["AttachDisk", "DetachDisk"];
    let data = |create| WantedVolume { uid: DATA.into(), ..volume(create) };
    let agent = host.agent();
    agent.wish_with(&host, vec![with_data(&host, "", false)], vec![volume(true)]);
    agent.until_state(ObservedState::Running);
    // The volume does not exist yet, so this agent crashes before attaching it.
    agent.wish_with(&host, vec![with_data(&host, "", true)], vec![volume(true)]);
    drop(agent);

    let agent = host.agent();
    agent.wish_with(&host, vec![with_data(&host, "", true)], vec![volume(true), data(true)]);
    assert_eq!(host.until_told(|told| !told.is_empty(), &says), ["AttachDisk data 17"]);
    let has = |desired: bool| {
        move |domains: &[ObservedDomain]| {
            let disks = domains.first().map(|domain| domain.disks.clone()).unwrap_or_default();
            disks.iter().any(|disk| disk.serial == "data") == desired
        }
    };
    agent.until("the disk", has(true));
    drop(agent);

    let agent = host.agent();
    agent.wish_with(&host, vec![with_data(&host, "", false)], vec![volume(true), data(true)]);
    let domain = agent.until("no disk", has(false)).remove(0);
    assert_eq!((domain.disks.len(), domain.disk_error.as_str()), (2, ""), "the root, the seed");
    let told = host.until_told(|told| told.len() > 1, &says);
    assert_eq!(told, ["AttachDisk data 17", "DetachDisk data"]);
}

/// A VMM killed during hot-plug restarts with the disk in its slot.
#[test]
fn a_vmm_that_dies_starts_with_its_disk() {
    let host = Host::new();
    let agent = host.agent();
    let volumes = || vec![volume(true), WantedVolume { uid: DATA.into(), ..volume(true) }];
    agent.wish_with(&host, vec![with_data(&host, "", false)], volumes());
    agent.until_state(ObservedState::Running);
    let pid = host.record().run.unwrap().pid.unwrap();
    let mut desired = with_data(&host, "", true);
    desired.spec.as_mut().unwrap().set_on_crash(RestartPolicy::Restart);
    agent.wish_with(&host, vec![desired], volumes());
    host.until_told(|told| !told.is_empty(), &["AttachDisk"]);
    agent.block_on(async {
        crate::host::process::Process::find(&host.files().lock).unwrap().unwrap().kill().unwrap();
    });
    agent.until("another VMM with the disk", |domains| {
        let other = host.record().run.and_then(|run| run.pid).is_some_and(|other| other != pid);
        other && domains[0].state() == ObservedState::Running && domains[0].disks.len() == 3
    });
    let config = drover_vmm_api::config::DomainConfig::load(&host.files().config).unwrap();
    let slots: Vec<_> = config.disks.iter().map(|disk| disk.slot).collect();
    assert_eq!(slots, [Some(16), Some(17), Some(31)]);
}

/// An ignored detach request is repeated, but only at the retry interval. Reassigning the disk
/// cancels the detach completely.
#[test]
fn an_ignored_detach_is_retried_and_can_be_cancelled() {
    let host = Host::new();
    let agent = host.agent();
    let says = ["AttachDisk", "DetachDisk"];
    let volumes = || vec![volume(true), WantedVolume { uid: DATA.into(), ..volume(true) }];
    let wish = |data| {
        agent.wish_with(&host, vec![with_data(&host, "keeps-disks", data)], volumes());
    };
    wish(true);
    agent.until_state(ObservedState::Running);
    wish(false);
    let is_detaching = |desired: bool| {
        move |domains: &[ObservedDomain]| {
            let disks = domains.first().map(|domain| domain.disks.clone()).unwrap_or_default();
            disks.iter().any(|disk| disk.serial == "data" && disk.detaching == desired)
        }
    };
    let domain = agent.until("it is asked", is_detaching(true)).remove(0);
    assert_eq!((domain.state(), domain.disk_error.as_str()), (ObservedState::Running, ""));
    wish(true);
    let domain = agent.until("it stays", is_detaching(false)).remove(0);
    assert_eq!((domain.state_reason.as_str(), domain.disk_error.as_str()), ("", ""));
    let told = host.until_told(|told| told.len() > 1, &says);
    assert_eq!(told, ["DetachDisk data", "AttachDisk data 17"]);
}

#[test]
fn a_refused_detach_leaves_no_error_once_it_is_withdrawn() {
    let host = Host::new();
    let agent = host.agent();
    let wish = |data| {
        let volumes = vec![volume(true), WantedVolume { uid: DATA.into(), ..volume(true) }];
        agent.wish_with(&host, vec![with_data(&host, "disks-mounted", data)], volumes);
    };
    wish(true);
    agent.until_state(ObservedState::Running);
    wish(false);
    agent.until("the refusal", |domains| domains[0].disk_error.contains("it is mounted"));
    wish(true);
    agent.until("no error", |domains| domains[0].state_reason.is_empty());
}

const RESCUE: &str = "0193f2a6-7e3c-7000-8000-00000000beef";

/// The rescue disk replaces the normal boot source, has its own root and seed, and precedes the
/// domain's disks. Leaving rescue mode restores the original configuration.
#[test]
fn a_rescue_disk_is_booted_before_the_domains_own() {
    let host = Host::new();
    let agent = host.agent();
    let own = |epoch| {
        let mut own = with_disk(&host, "single", host.run(epoch));
        own.spec.as_mut().unwrap().boot = host.spec("single").boot;
        own
    };
    let mut rescue = Assignment { rescue: true, ..own(3) };
    rescue.disks.insert(
        0,
        AssignedDisk { volume_uid: RESCUE.into(), pool: "main".into(), ..Default::default() },
    );
    let volumes = || vec![volume(true), WantedVolume { uid: RESCUE.into(), ..volume(true) }];
    agent.wish_with(&host, vec![rescue], volumes());
    agent.until_state(ObservedState::Running);
    let config = || drover_vmm_api::config::DomainConfig::load(&host.files().config).unwrap();
    let seed = || String::from_utf8_lossy(&std::fs::read(&host.files().seed).unwrap()).into_owned();
    let rescued = config();
    let boot = rescued.boot_disk.unwrap();
    assert!(boot.own_root && rescued.kernel.is_none());
    assert_eq!((&boot.path, rescued.command_line.as_str()), (&rescued.disks[0].path, ""));
    let serials: Vec<_> = rescued.disks.iter().map(|disk| disk.serial.as_str()).collect();
    assert_eq!(serials, [&RESCUE.replace('-', "")[..20], "0193f2a57e3c70008000", "cidata"]);
    assert!(seed().contains(&format!("{UID}-rescue")));

    agent.wish_with(&host, vec![Assignment { ..host.owner(3, PowerState::Stopped) }], volumes());
    agent.until_state(ObservedState::Stopped);
    agent.wish_with(&host, vec![own(4)], volumes());
    agent.until_state(ObservedState::Running);
    let again = config();
    assert!(again.boot_disk.is_none() && again.kernel.is_some());
    assert_eq!((again.disks.len(), again.command_line.as_str()), (2, "single"));
    assert!(!seed().contains("-rescue"));
}
