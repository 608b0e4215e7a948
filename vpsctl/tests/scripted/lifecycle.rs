//! Commands whose answers need a guest agent, an older controller, a full pool or a race.

use drover_proto::v1::{
    Domain, DomainSpec, Guest, GuestInterface, MigrationReport, OperationKind, OperationState,
    Pool, PoolKind, PoolState, Volume,
};

use crate::{
    UUID,
    common::{Ended, Running, run, run_with_input},
    fake_controller::{Member, Script},
    operation,
};

const NOBODY: &str = "127.0.0.1:1";

#[test]
fn a_guest_is_shown() {
    let interface = GuestInterface {
        name: "ens3".to_owned(),
        mac: "52:54:00:00:00:01".to_owned(),
        addresses: vec!["10.0.0.5/24".to_owned()],
    };
    let guest = Guest {
        host_name: "www".to_owned(),
        operating_system: "Debian GNU/Linux 13 (trixie)".to_owned(),
        interfaces: vec![interface],
        ..Guest::default()
    };
    let member = Member::start(Script { guest, ..Script::default() });
    let page = run(member.address(), &["domain", "guest", "web1"]);
    for line in [
        "host name     www",
        "system        Debian GNU/Linux 13 (trixie)",
        "interface     ens3 52:54:00:00:00:01: 10.0.0.5/24",
    ] {
        assert!(page.stdout.lines().any(|l| l == line), "no \"{line}\": {page:#?}");
    }
    let json = run(member.address(), &["domain", "guest", "web1", "-o=json"]).json();
    assert_eq!(json["interfaces"][0]["addresses"][0], "10.0.0.5/24");
}

#[test]
fn a_missing_guest_agent_is_not_blamed_on_the_controllers() {
    let member = Member::start(Script::default());
    let args = ["domain", "set-password", "stock", "--timeout=3s"];
    run_with_input(member.address(), &args, b"s3cret\n").says(8, "error: no agent");
}

#[test]
fn a_password_that_waits_for_a_boot_is_not_reported_as_set() {
    let member = Member::start(Script::default());
    let args = ["domain", "set-password", "web1", "--allow-restart"];
    let ended = run_with_input(member.address(), &args, b"s3cret\n");
    assert_eq!(ended.stdout, "cloud-init sets the password of root when web1 next boots\n");
}

/// The password is read from stdin, never from an argument, and is never printed.
#[test]
fn a_password_is_one_line_of_the_input() {
    let set = |input: &[u8]| -> (Ended, Vec<String>) {
        let member = Member::start(Script::default());
        let args = ["domain", "set-password", "web1", "--user=debian"];
        let ended = run_with_input(member.address(), &args, input);
        assert!(!format!("{ended:?}").contains("s3cret"), "{ended:#?}");
        (ended, member.asked().did)
    };
    let (ended, did) = set(b"s3cret word\n");
    assert_eq!((ended.code, &*ended.stdout), (0, "changed the password of debian in web1\n"));
    assert_eq!(did, ["password of debian in domains/web1: s3cret word"]);
    for (input, expected) in [
        (&b""[..], "error: password: is empty"),
        (b"s3cret\ns3cret\n", "error: password: must be a single line"),
        (b"s3cret\xff", "error: password: is not valid UTF-8"),
        (&[b'a'; 1025], "error: password: has 1025 bytes; accepted: 1 to 1024 bytes"),
    ] {
        let (ended, did) = set(input);
        ended.says(2, expected);
        assert!(did.is_empty());
    }
    let odd = ["domain", "set-password", "web1", "s3cret"];
    run(NOBODY, &odd).says(2, "unexpected argument");
    run(NOBODY, &["domain", "set-password", "web1", "--user=a:b"])
        .says(2, "the name of a user in the guest");
}

/// On a terminal, the password is entered twice without echo.
#[test]
fn a_password_is_not_echoed() {
    let member = Member::start(Script::default());
    let typed = |first: &str, again: &str| {
        let args = ["domain", "set-password", "web1"];
        let mut command = Running::on_a_terminal(member.address(), &args);
        command.wait_for("The password is not shown");
        command.type_in(&format!("{first}\n{again}\n"));
        command
    };
    let mut set = typed("s3cret", "s3cret");
    set.wait_for("changed the password of root in web1");
    let (code, lines) = set.end();
    assert_eq!(code, 0, "{lines:#?}");
    assert!(!lines.concat().contains("s3cret"), "{lines:#?}");
    assert_eq!(member.asked().did, ["password of root in domains/web1: s3cret"]);
    let mut differ = typed("one", "two");
    differ.wait_for("error: password: the entries do not match");
    assert_eq!(differ.end().0, 2);
}

/// The filter also works with controllers that predate it.
#[test]
fn domains_are_listed_by_label() {
    let domain = |name: &str, labels: &[(&str, &str)]| {
        let labels = labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let spec = DomainSpec { labels, ..DomainSpec::default() };
        Domain { name: format!("domains/{name}"), spec: Some(spec), ..Domain::default() }
    };
    let domains = vec![
        domain("web1", &[("tier", "gold"), ("backup", "")]),
        domain("web2", &[("tier", "silver"), ("backup", "")]),
        domain("web3", &[]),
    ];
    let member = Member::start(Script { domains, ..Script::default() });
    let listed = |flags: &[&str]| {
        let ended = run(member.address(), &[&["domain", "list", "-o=json"], flags].concat());
        let names = ended.json().as_array().unwrap().clone();
        names.iter().map(|domain| domain["name"].as_str().unwrap()[8..].to_owned()).collect()
    };
    let all: Vec<String> = listed(&[]);
    assert_eq!(all, ["web1", "web2", "web3"]);
    let both: Vec<String> = listed(&["--label=backup", "--label=tier=gold"]);
    assert_eq!(both, ["web1"]);
    assert_eq!(
        member.asked().did.last().unwrap(),
        "list domains on \"\" with [\"backup\", \"tier=gold\"]"
    );
    run(NOBODY, &["domain", "list", "--label==x"]).says(2, "accepted: keys of 1 to 63 bytes");
}

/// Creating a volume lists the domains that can attach it.
#[test]
fn creating_a_volume_prints_an_attach_hint() {
    let volume = Volume {
        name: "volumes/data".to_owned(),
        node: "nodes/host1".to_owned(),
        ..Volume::default()
    };
    let domains = |names: &[&str]| {
        let domain = |name: &&str| Domain { name: format!("domains/{name}"), ..Domain::default() };
        names.iter().map(domain).collect::<Vec<_>>()
    };
    let create = |neighbours: &[&str], flags: &[&str]| {
        let member = Member::start(Script {
            accepted: operation(OperationKind::CreateVolume, OperationState::Succeeded, ""),
            volumes: vec![volume.clone()],
            domains: domains(neighbours),
            ..Script::default()
        });
        run(member.address(), &[&["volume", "create", "data", "--size=1G"], flags].concat())
    };
    for (neighbours, flags, expected) in [
        (
            &["web1", "web2"][..],
            &[][..],
            "The volume is on host1, with web1 and web2. To attach it: vpsctl",
        ),
        (&[], &[], "The volume is on host1, which has no domains. Use --for DOMAIN"),
        (
            &["web2"],
            &["--for=web2"],
            "The volume is on host1. To attach it: vpsctl volume attach data web2",
        ),
    ] {
        let ended = create(neighbours, flags);
        assert!(ended.code == 0 && ended.stdout.contains(expected), "{ended:#?}");
    }
    let expected = "error: data was created on host1, but web1 is on another node: run vpsctl domain migrate web1 --to host1";
    create(&["web2"], &["--for=web1"]).says(4, expected);
    run(NOBODY, &["volume", "create", "a", "--size=1G", "--for=a", "--node=b"])
        .says(2, "cannot be used with");
}

/// A stopped domain migrates offline, together with its disks.
#[test]
fn an_offline_migration_reports_copied_disks() {
    let mut moved = operation(OperationKind::MigrateDomain, OperationState::Succeeded, "");
    moved.migration = Some(MigrationReport {
        to_node: "nodes/host2".to_owned(),
        disk_bytes_total: 10 << 30,
        ..MigrationReport::default()
    });
    let member = Member::start(Script { watch: vec![moved], ..Script::default() });
    let ended = run(member.address(), &["operation", "wait", UUID]);
    let said = "web1 was migrated offline to host2, with 10 GiB of disks\n";
    assert_eq!((ended.code, ended.stdout.as_str()), (0, said), "{ended:#?}");
}

fn pool(node: &str, state: PoolState, reason: &str) -> Pool {
    let mut pool = Pool {
        name: format!("nodes/{node}/pools/ssd"),
        state_reason: reason.to_owned(),
        size_bytes: 1 << 40,
        used_bytes: 256 << 30,
        promised_bytes: 1 << 40,
        overcommit: 1.5,
        volume_count: 4,
        ..Pool::default()
    };
    pool.set_kind(PoolKind::Lvm);
    pool.set_state(state);
    pool
}

/// A nearly full pool is highlighted in the table and explained below it.
#[test]
fn pools_are_listed_and_trouble_stands_out() {
    let filling = pool("host2", PoolState::Filling, "85% of its data is used");
    let pools = vec![pool("host1", PoolState::Ready, ""), filling];
    let member = Member::start(Script { pools, ..Script::default() });
    let table = run(member.address(), &["pool", "list", "--node=host2"]);
    assert_eq!(table.code, 0, "{table:#?}");
    let lines: Vec<_> = table.stdout.lines().collect();
    assert!(lines[0].starts_with("NODE    POOL   KIND   STATE"), "{table:#?}");
    assert!(lines[1].contains("ready") && lines[1].contains("256 GiB, 25%"), "{table:#?}");
    assert!(lines[1].contains("1 TiB of 1.5 TiB"), "{table:#?}");
    assert!(lines[2].contains("FILLING"), "{table:#?}");
    assert_eq!(lines[4], "host2: pool ssd is FILLING: 85% of its data is used");
    assert_eq!(member.asked().names, ["nodes/host2"]);
    let json = run(member.address(), &["pool", "list", "-o", "json"]).json();
    assert_eq!((&json[1]["state"], &json[1]["kind"]), (&"filling".into(), &"lvm".into()));
    assert_eq!(json[0]["overcommit"], 1.5);
}

/// The fake controller has no floating addresses, like one that would ignore the mode.
#[test]
fn an_older_controller_is_not_asked_for_a_routed_network() {
    let member = Member::start(Script::default());
    let create =
        ["network", "create", "a", "--subnet=10.1.0.0/24", "--mode=routed", "--node=host1"];
    run(member.address(), &create).says(1, "upgrade them first");
}
