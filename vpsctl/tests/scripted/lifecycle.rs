//! Lifecycle commands on domains, volumes and snapshots: their requests, their output, and client-
//! side validation.

use drover_proto::v1::{
    Disk, DiskLimits, DiskResize, Domain, DomainSpec, DomainState, Guest, GuestInterface, Image,
    MigrationReport, OperationKind, OperationState, Volume,
};

use crate::{
    UUID,
    common::{Ended, Running, run, run_with_input},
    fake_controller::{Member, Script},
    fake_snapshots::Content,
    operation,
};

const NOBODY: &str = "127.0.0.1:1";

fn member_that(does: OperationKind) -> Member {
    let accepted = operation(does, OperationState::Succeeded, "");
    Member::start(Script { accepted, ..Script::default() })
}

/// Runs a command, and returns its stdout and the requests that it sent.
fn done(does: OperationKind, args: &[&str]) -> (String, Vec<String>) {
    let member = member_that(does);
    let ended = run(member.address(), args);
    assert_eq!(ended.code, 0, "{ended:#?}");
    (ended.stdout, member.asked().did)
}

/// Each command sends one request and prints a one-line result.
#[test]
fn each_command_sends_one_request() {
    for (kind, args, said, did) in [
        (
            OperationKind::ReinstallDomain,
            &["domain", "reinstall", "web1", "--yes"][..],
            "web1 is reinstalled\n",
            "reinstall disk 0 of domains/web1 from \"\"",
        ),
        (
            OperationKind::ReinstallDomain,
            &["domain", "reinstall", "web1", "--disk=1", "--image=debian13", "--yes"],
            "web1 is reinstalled\n",
            "reinstall disk 1 of domains/web1 from \"images/debian13\"",
        ),
        (
            OperationKind::ReinstallDomain,
            &["domain", "reinstall", "web1", "--host-name=www", "--yes"],
            "web1 is reinstalled\n",
            "reinstall disk 0 of domains/web1 from \"\", as \"www\" with 0 keys and 0 bytes",
        ),
        (
            OperationKind::RescueDomain,
            &["domain", "rescue", "web1", "--image", "rescue"],
            "web1 is running in rescue mode\n",
            "rescue domains/web1 with images/rescue",
        ),
        (
            OperationKind::EndRescue,
            &["domain", "rescue", "web1", "--end"],
            "web1 has left rescue mode\n",
            "end rescue of domains/web1",
        ),
        (
            OperationKind::SaveDomain,
            &["domain", "save", "web1"],
            "web1 is saved\n",
            "save domains/web1",
        ),
        (
            OperationKind::StartDomain,
            &["domain", "start", "web1"],
            "web1 is started\n",
            "start domains/web1",
        ),
        (
            OperationKind::StartDomain,
            &["domain", "start", "web1", "--discard-saved"],
            "web1 is started\n",
            "start domains/web1, discarding what was saved",
        ),
        (
            OperationKind::CreateSnapshot,
            &["snapshot", "create", "web1", "before"],
            "created a snapshot of web1\n",
            "snapshot domains/web1 as snapshots/before",
        ),
        (
            OperationKind::CreateVolume,
            &["volume", "create", "data", "--size=5GiB", "--pool=ssd", "--node=host1"],
            "web1 is created\n",
            "create volumes/data of 5368709120 bytes from \"\" in \"ssd\" on \"nodes/host1\"",
        ),
        (
            OperationKind::CreateVolume,
            &["volume", "create", "data", "--size=5G", "--for=web1"],
            "web1 is created\n",
            "create volumes/data of 5368709120 bytes from \"\" in \"\" on \"domains/web1\"",
        ),
        (
            OperationKind::CreateVolume,
            &["volume", "create", "data", "--image=debian13"],
            "web1 is created\n",
            "create volumes/data of 0 bytes from \"images/debian13\" in \"\" on \"\"",
        ),
    ] {
        assert_eq!(done(kind, args), (said.to_owned(), vec![did.to_owned()]), "{args:?}");
        let detached = done(kind, &[args, &["--detach"]].concat()).0;
        assert_eq!(detached, format!("operations/{UUID}\n"), "{args:?}");
        let json = done(kind, &[args, &["-o=json"]].concat()).0;
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["state"], "succeeded", "{args:?}");
    }
}

/// A disk's size and limits are merged into one change, and omitted settings are unchanged.
#[test]
fn a_resize_changes_what_it_names() {
    let resize = |flags: &[&str]| {
        let member = member_that(OperationKind::ResizeDomain);
        let ended = run(member.address(), &[&["domain", "resize", "web1"], flags].concat());
        assert_eq!((ended.code, &*ended.stdout), (0, "web1 is resized\n"), "{ended:#?}");
        member.asked().resizes.remove(0)
    };
    let disks = resize(&["--disk=1=20GiB", "--limit=1=iops=500,bps=1MiB", "--limit=0=none"]);
    let limits =
        DiskLimits { requests_per_second: 500, bytes_per_second: 1 << 20, ..DiskLimits::default() };
    let lifted = DiskResize { disk: 0, size_bytes: 0, limits: Some(DiskLimits::default()) };
    let grown = DiskResize { disk: 1, size_bytes: 20 << 30, limits: Some(limits) };
    assert_eq!((disks.disks, disks.vcpus, disks.memory_bytes), (vec![lifted, grown], 0, 0));
    let both = resize(&["--vcpus=4", "--memory=8GiB"]);
    assert_eq!((both.disks.len(), both.vcpus, both.memory_bytes), (0, 4, 8 << 30));
    assert_eq!(both.name, "domains/web1");
    assert!(!both.request_id.is_empty());
}

/// Restoring a domain that is not saved reports its actual state.
#[test]
fn a_restore_needs_a_saved_domain() {
    let member = |state| {
        let mut domain = Domain { name: "domains/web1".to_owned(), ..Domain::default() };
        domain.set_state(state);
        let accepted = operation(OperationKind::StartDomain, OperationState::Succeeded, "");
        Member::start(Script { accepted, domain, ..Script::default() })
    };
    let saved = member(DomainState::Saved);
    let ended = run(saved.address(), &["domain", "restore", "web1"]);
    assert_eq!((ended.code, ended.stdout.as_str()), (0, "web1 is started\n"), "{ended:#?}");
    assert_eq!(saved.asked().did, ["start domains/web1"]);
    let show = run(saved.address(), &["domain", "show", "web1"]).stdout;
    assert!(show.contains("state         saved\n"), "{show}");
    let stopped = member(DomainState::Stopped);
    run(stopped.address(), &["domain", "restore", "web1"])
        .says(4, "error: web1 is stopped: only a saved domain can be restored");
    assert!(stopped.asked().did.is_empty());
}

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

/// Destructive commands prompt on a terminal, and otherwise require --yes.
#[test]
fn destructive_commands_require_confirmation() {
    let member = member_that(OperationKind::ReinstallDomain);
    for (args, expected) in [
        (&["domain", "reinstall", "web1"][..], "all data on disk 0 of web1 will be lost"),
        (
            &["snapshot", "restore", "before"],
            "all changes to the domain's disks since snapshot before will be",
        ),
        (&["snapshot", "delete", "before"], "snapshot before will be lost"),
    ] {
        run(member.address(), args)
            .says(2, "error: --yes is required without a terminal: ")
            .says(2, expected);
        let mut asked = Running::on_a_terminal(member.address(), args);
        asked.type_in("n\n");
        asked.wait_for("error: not confirmed: nothing was changed");
        assert_eq!(asked.end().0, 1);
    }
    assert!(member.asked().did.is_empty());
    let mut asked = Running::on_a_terminal(member.address(), &["domain", "reinstall", "web1"]);
    asked.type_in("yes\n");
    asked.wait_for("web1 is reinstalled");
    assert_eq!(asked.end().0, 0);
    assert_eq!(member.asked().did.len(), 1);
}

/// Scripts rely on these working without `--yes`.
#[test]
fn unconfirmed_deletions_print_a_warning() {
    let disk = Disk { size_bytes: 10 << 30, ..Disk::default() };
    let spec = DomainSpec { disks: vec![disk], ..DomainSpec::default() };
    let domain = Domain { name: "domains/web1".to_owned(), spec: Some(spec), ..Domain::default() };
    let script = || Script {
        accepted: operation(OperationKind::DeleteDomain, OperationState::Succeeded, ""),
        domain: domain.clone(),
        volumes: vec![Volume { name: "volumes/data".to_owned(), ..Volume::default() }],
        images: vec![Image { name: "images/old".to_owned(), ..Image::default() }],
        ..Script::default()
    };
    for (args, lost) in [
        (["domain", "delete", "web1"], "web1, its 1 disk (10 GiB) and its snapshots will be lost"),
        (["volume", "delete", "data"], "volume data and its data will be lost"),
        (
            ["image", "delete", "old"],
            "image old will be lost; volumes created from it are not affected",
        ),
    ] {
        let member = Member::start(script());
        let warning = format!("warning: {lost} (--yes hides this warning)");
        let ended = run(member.address(), &args);
        ended.says(0, &warning);
        assert!(ended.stdout.contains("is deleted"), "{ended:#?}");
        let quiet = run(member.address(), &[&args[..], &["--yes"]].concat());
        assert!(quiet.code == 0 && !quiet.stderr.contains("warning"), "{quiet:#?}");

        let member = Member::start(script());
        let mut asked = Running::on_a_terminal(member.address(), &args);
        asked.type_in("n\n");
        asked.wait_for("error: not confirmed: nothing was changed");
        assert_eq!(asked.end().0, 1);
        assert!(member.asked().did.is_empty() && member.asked().names.is_empty());
    }
    // Without disks nothing is lost.
    let spec = Some(DomainSpec::default());
    let member = Member::start(Script { domain: Domain { spec, ..domain.clone() }, ..script() });
    let ended = run(member.address(), &["domain", "delete", "web1"]);
    assert!(ended.code == 0 && !ended.stderr.contains("warning"), "{ended:#?}");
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

/// Covers a snapshot's lifecycle with table, detail and JSON output.
#[test]
fn a_snapshot_is_seen_restored_and_deleted() {
    let node = Content { disks: vec![vec![1; 1 << 20], vec![2; 2 << 20]], ..Content::default() };
    let accepted = operation(OperationKind::RestoreSnapshot, OperationState::Succeeded, "");
    let member = Member::start(Script { accepted, node, ..Script::default() });
    let vpsctl = |args: &[&str]| run(member.address(), &[&["snapshot"], args].concat());
    assert_eq!(vpsctl(&["create", "web1", "before"]).code, 0);
    let table = vpsctl(&["list", "--domain=web1"]);
    let lines: Vec<_> = table.stdout.lines().collect();
    assert!(lines[0].starts_with("NAME     STATE   DOMAIN   NODE"), "{table:#?}");
    let row = "before   ready   web1     host1   2       3 MiB   1.5 MiB   yes";
    assert!(lines[1].starts_with(row), "{table:#?}");
    let page = vpsctl(&["show", "before"]).stdout;
    for line in [
        "filesystems   frozen by the guest agent",
        "disk          web1-1: 2 MiB in ssd, used: 1 MiB",
    ] {
        assert!(page.lines().any(|l| l == line), "no \"{line}\" in\n{page}");
    }
    assert_eq!(vpsctl(&["list", "-o=json"]).json()[0]["quiesced"], true);
    member.node().disks[0] = vec![9; 1 << 20];
    let restored = vpsctl(&["restore", "before", "--yes"]);
    assert_eq!(
        (restored.code, &*restored.stdout),
        (0, "restored the disks of web1 from the snapshot\n")
    );
    assert!(member.node().disks[0] == vec![1; 1 << 20]);
    let gone = vpsctl(&["delete", "snapshots/before", "--yes"]);
    assert_eq!((gone.code, gone.stdout.as_str()), (0, "before is deleted\n"));
    vpsctl(&["show", "before"])
        .says(3, "error: there is no snapshots/before")
        .says(3, "hint: vpsctl snapshot list shows the existing snapshots");
    assert!(member.asked().did.contains(&"list snapshots of \"domains/web1\"".to_owned()));
}

#[test]
fn volume_lifecycle() {
    let volume = |name: &str, domain: &str| Volume {
        name: format!("volumes/{name}"),
        domain: domain.to_owned(),
        node: "nodes/host1".to_owned(),
        ..Volume::default()
    };
    let volumes = vec![volume("data", ""), volume("web1-0", "domains/web1")];
    let member = Member::start(Script { volumes, ..Script::default() });
    let vpsctl = |args: &[&str]| run(member.address(), &[&["volume"], args].concat());
    for (args, said, did) in [
        (
            &["attach", "data", "web2", "--read-only", "--limits", "iops=500"][..],
            "data is attached to web2 as its last disk\n",
            "attach volumes/data to domains/web2, read-only true, iops 500",
        ),
        (
            &["detach", "web1-0"],
            "web1-0 is detached and remains on host1\n",
            "detach volumes/web1-0",
        ),
        (&["delete", "data"], "data is deleted\n", "delete volumes/data"),
    ] {
        let ended = vpsctl(args);
        assert_eq!((ended.code, ended.stdout.as_str()), (0, said), "{ended:#?}");
        assert_eq!(member.asked().did.last().unwrap(), did);
    }
    vpsctl(&["delete", "web1-0"]).says(4, "error: volumes/web1-0 belongs to domains/web1");
    vpsctl(&["attach", "none", "web1"]).says(3, "error: there is no volumes/none");
    assert_eq!(vpsctl(&["attach", "data", "web1", "-o=json"]).json()["domain"], "domains/web1");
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

/// Invalid arguments are rejected locally, with the accepted values.
#[test]
fn usage_errors_make_no_api_call() {
    for (line, expected) in [
        ("domain resize web1", "<--vcpus <N>|--memory <SIZE>|--disk <N=SIZE>|--limit <N=LIMITS>>"),
        ("domain resize web1 --vcpus 0", "accepted: 1 to 64"),
        ("domain resize web1 --memory 1X", "accepted: a number with KiB, MiB"),
        ("domain resize web1 --memory 1024", "(a number alone is in bytes)"),
        ("domain create Web_1 --memory 1G --kernel /k", "accepted: an id: 1 to 63 of a-z"),
        ("domain create web1 --memory 1G --kernel k", "accepted: an absolute path of a file on"),
        ("domain stop web1 --grace 2h", "accepted: at most 3600 s"),
        ("domain migrate web1 --downtime 20s", "error: --downtime: 20 s; accepted: a duration"),
        ("domain migrate web1 --bandwidth-max 100M", "write 100MiB, or a number of bytes"),
        ("domain resize web1 --disk 20GiB", "a disk number (counted from 0) and '=' are expected"),
        ("domain resize web1 --disk 0=1GiB --disk 0=2GiB", "--disk: disk 0 is given twice"),
        (
            "domain resize web1 --limit 0=iops",
            "unknown setting \"iops\"; accepted: iops= and bps=, or none",
        ),
        ("domain reinstall web1 --disk one", "invalid digit"),
        ("domain reinstall web1 --image volumes/a", "has the wrong resource type (volumes)"),
        ("domain rescue web1", "<--image <IMAGE>|--end|--allow-restart>"),
        ("domain rescue web1 --image a --end", "cannot be used with"),
        (
            "domain save nodes/a",
            "has the wrong resource type (nodes): web1 or domains/web1 is expected",
        ),
        ("domain restore a/b", "unexpected slash"),
        ("domain guest", "<DOMAIN>"),
        ("volume create data", "<--size <SIZE>|--image <IMAGE>>"),
        ("volume create a/b --size 1GiB", "unexpected slash"),
        ("volume create data --size 1000", "accepted: a multiple of 1 MiB"),
        ("volume delete domains/web1", "has the wrong resource type (domains)"),
        ("volume attach data", "<DOMAIN>"),
        ("volume detach snapshots/a", "has the wrong resource type (snapshots)"),
        ("snapshot create web1", "<SNAPSHOT>"),
        ("snapshot create snapshots/a web1", "has the wrong resource type (snapshots): web1 or"),
        (
            "snapshot restore volumes/a --yes",
            "has the wrong resource type (volumes): before-upgrade or",
        ),
        ("snapshot show a/b", "unexpected slash"),
        ("backup create web1 /tmp/x --name ../x", "1 to 100 of a-z"),
        ("backup delete /tmp a/b", "1 to 100 of a-z"),
        ("backup list /no/such/directory", "error: DIR: \"/no/such/directory\" does not exist"),
        ("backup list /usr", "error: DIR: \"/usr\" is not a backup directory"),
        ("backup verify /no/such/directory", "does not exist"),
        ("backup restore /no/such/directory a web1", "does not exist"),
    ] {
        let args: Vec<_> = line.split(' ').collect();
        run(NOBODY, &args).says(2, expected);
    }
}
