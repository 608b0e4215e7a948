//! Good and bad input against a real controller: one member on loopback, and no real nodes.
//!
//! Needs the binary `drover-controller` next to `vpsctl`: `cargo build -p drover-controller`.

#![expect(clippy::unwrap_used, reason = "a test")]

#[path = "controller/abuse.rs"]
mod abuse;
#[path = "controller/access.rs"]
mod access;
#[path = "../../controller/tests/group/address.rs"]
mod address;
#[expect(dead_code, reason = "shared with the controller's tests")]
#[path = "../../controller/tests/service/agent.rs"]
mod agent;
#[path = "controller/backups.rs"]
mod backups;
#[path = "controller/catalog.rs"]
mod catalog;
mod common;
#[path = "controller/create.rs"]
mod create;
#[path = "controller/fake_nodes.rs"]
mod fake_nodes;
#[path = "controller/floating.rs"]
mod floating;
#[path = "controller/guest_import.rs"]
mod guest_import;
#[path = "controller/lifecycle.rs"]
mod lifecycle;
#[path = "controller/locations.rs"]
mod locations;
#[path = "controller/maintenance.rs"]
mod maintenance;
#[path = "controller/nat.rs"]
mod nat;
#[path = "controller/network_modes.rs"]
mod network_modes;
#[path = "controller/networks.rs"]
mod networks;
#[path = "controller/ordering.rs"]
mod ordering;
#[path = "controller/self_service.rs"]
mod self_service;
#[path = "controller/storage.rs"]
mod storage;
#[path = "controller/storage_products.rs"]
mod storage_products;
#[path = "controller/updates.rs"]
mod updates;
#[path = "controller/usability.rs"]
mod usability;

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Instant,
};

use common::{Ended, WAIT_MAX, run, signal};

const CLUSTER: &str = "test";
const NOBODY: &str = "6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a";

/// A single-member cluster, stopped on drop.
struct Controller {
    child: Child,
    address: String,
    _data: tempfile::TempDir,
}

fn controller_binary() -> PathBuf {
    let path = PathBuf::from(env!("CARGO_BIN_EXE_vpsctl")).with_file_name("drover-controller");
    assert!(path.exists(), "{} is missing: cargo build -p drover-controller", path.display());
    path
}

impl Controller {
    fn start() -> Self {
        let started = Self::spawn(&[]);
        started.wait_for_leader();
        started
    }

    /// Starts member 1 of a cluster with the given peers.
    fn spawn(others: &[&str]) -> Self {
        let others: Vec<_> = others.iter().flat_map(|other| ["--member", other]).collect();
        Self::spawn_with(&others)
    }

    /// Starts a controller with extra flags.
    fn spawn_with(flags: &[&str]) -> Self {
        let address = address::reserve().to_string();
        let data = tempfile::tempdir().unwrap();
        let child = Command::new(controller_binary())
            .args(["--id", "1", "--cluster-id", CLUSTER, "--listen", &address])
            .args(["--member", &format!("1={address}"), "--data-dir"])
            .arg(data.path().join("controller"))
            .args(flags)
            .env("DROVER_LOG", "error")
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        Self { child, address, _data: data }
    }

    fn run(&self, args: &[&str]) -> Ended {
        run(&self.address, args)
    }

    /// Runs a command whose arguments have no spaces.
    fn line(&self, line: &str) -> Ended {
        self.run(&Vec::from_iter(line.split(' ')))
    }

    /// Runs a line that must succeed, and returns its standard output.
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.line(line).says(0, "").stdout.clone()
    }

    #[track_caller]
    fn json(&self, line: &str) -> serde_json::Value {
        self.line(&format!("{line} -o=json")).says(0, "").json()
    }

    fn wait_for_leader(&self) {
        let deadline = Instant::now() + WAIT_MAX;
        let mut last = None;
        while Instant::now() < deadline {
            let ended = run(&self.address, &["--timeout", "1s", "cluster", "status"]);
            if ended.code == 0 {
                return;
            }
            last = Some(ended);
        }
        panic!("no leader: {last:#?}");
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        signal(self.child.id(), "TERM");
        let _ = self.child.wait();
    }
}

/// The arguments of a domain that would be accepted, if there were a node.
const CREATE: [&str; 7] =
    ["domain", "create", "web1", "--memory=128MiB", "--kernel=/boot/vmlinuz", "--vcpus=1", "--net"];

/// Checks the text and JSON output of a new cluster.
#[test]
fn an_empty_cluster_answers_everything() {
    let cluster = Controller::start();
    let status = cluster.run(&["cluster", "status"]);
    assert_eq!(status.code, 0, "{status:#?}");
    assert!(
        status.stdout.starts_with("cluster       test\nleader        member 1, term "),
        "{status:#?}"
    );
    assert!(status.stdout.contains("1 (queried)"), "{status:#?}");
    let json = cluster.run(&["cluster", "status", "-o", "json"]).json();
    assert_eq!(json["leader_id"], 1);
    assert_eq!(json["members"][0]["address"], cluster.address);
    assert_eq!(json["members"][0]["reachable"], true);

    for (noun, header) in [
        ("node", "NAME   STATE"),
        ("domain", "NAME   STATE"),
        ("operation", "ID"),
        ("pool", "NODE   POOL"),
        ("volume", "NAME   STATE"),
        ("image", "NAME   SIZE"),
        ("network", "NAME   SUBNET"),
    ] {
        let table = cluster.run(&[noun, "list"]);
        assert!(table.code == 0 && table.stdout.starts_with(header), "{table:#?}");
        assert_eq!(table.stdout.lines().count(), 1, "{table:#?}");
        let json = cluster.run(&[noun, "list", "-o", "json"]);
        assert_eq!((json.code, json.stdout.as_str()), (0, "[]\n"));
    }
    let plan = cluster.run(&["cluster", "balance", "--dry-run"]);
    assert!(plan.code == 0 && plan.stdout.starts_with("Nothing to move"), "{plan:#?}");
    for events in
        [cluster.run(&["events", "-o", "json"]), cluster.run(&["events", "--since=1", "-o=json"])]
    {
        assert_eq!(events.code, 0, "{events:#?}");
        for line in events.stdout.lines() {
            let event: serde_json::Value = serde_json::from_str(line).unwrap();
            assert!(event["revision"].as_u64() > Some(0), "{event}");
        }
    }
}

/// Every command on a missing resource names it and exits with status 3.
#[test]
fn missing_resources_are_not_found() {
    let cluster = Controller::start();
    for args in [
        ["node", "show", "nope"],
        ["node", "cordon", "nope"],
        ["node", "uncordon", "nodes/nope"],
        ["node", "drain", "nope"],
        ["node", "delete", "nope"],
    ] {
        cluster.run(&args).says(3, "error: nodes/nope does not exist\nhint: vpsctl node list");
    }
    cluster
        .run(&["node", "drain", "nope", "--dry-run"])
        .says(3, "error: nodes/nope does not exist");
    for args in [
        ["domain", "show", "nope"],
        ["domain", "start", "nope"],
        ["domain", "stop", "nope"],
        ["domain", "delete", "domains/nope"],
        ["domain", "migrate", "nope"],
        ["domain", "console", "nope"],
    ] {
        cluster.run(&args).says(3, "error: domains/nope does not exist\nhint: vpsctl domain list");
    }
    for args in [
        ["volume", "show", "nope"],
        ["image", "show", "nope"],
        ["image", "delete", "nope"],
        ["network", "show", "nope"],
        ["network", "delete", "nope"],
    ] {
        let noun = args[0];
        let expected = format!("error: {noun}s/nope does not exist\nhint: vpsctl {noun} list");
        cluster.run(&args).says(3, &expected);
    }
    cluster.run(&["pool", "list", "--node=nope"]).says(3, "error: nodes/nope does not exist");
    let fetched = ["image", "import", "a", "--format=raw", "--url=http://127.0.0.1/a"];
    let at_nowhere = [&fetched[..], &["--node=nope"]].concat();
    cluster.run(&at_nowhere).says(3, "error: nodes/nope does not exist");
    let in_nothing = [&CREATE[..], &["--network=nope"]].concat();
    cluster.run(&in_nothing).says(3, "error: networks/nope does not exist");
    for verb in ["show", "wait", "cancel"] {
        let text = format!("error: operations/{NOBODY} does not exist");
        cluster.run(&["operation", verb, NOBODY]).says(3, &text);
    }
    let with_node = [&CREATE[..], &["--node=nope"]].concat();
    cluster.run(&with_node).says(3, "nodes/nope");
}

/// Invalid input changes nothing and exits with status 2, with one line that names the flag or
/// field and the accepted values. vpsctl validates individual values, and the controller checks
/// their consistency.
#[test]
fn bad_input_is_named_and_changes_nothing() {
    let cluster = Controller::start();
    for (flag, expected) in [
        ("--vcpus=0", "'0' for '--vcpus <N>': accepted: 1 to 64"),
        ("--memory=16MiB", "'16MiB' for '--memory <SIZE>': accepted: a multiple of 1 MiB"),
        ("--memory=3MiB", "at least 32 MiB"),
        ("--memory=33554433", "accepted: a multiple of 1 MiB"),
        ("--kernel=vmlinuz", "'vmlinuz' for '--kernel <PATH>': accepted: an absolute path"),
        ("--net=address=here", "address: an IPv4 or IPv6 address"),
        ("--disk=size=1000", "size: accepted: a multiple of 1 MiB"),
    ] {
        let kept = CREATE.iter().filter(|a| !same_flag(a, flag)).copied();
        let args: Vec<_> = kept.chain([flag]).collect();
        cluster.run(&args).says(2, expected);
    }
    let twice = ["--net=mac=52:54:00:00:00:01"; 2];
    let expected = "error: domain.spec.interfaces[2].mac: \"52:54:00:00:00:01\" is not accepted";
    cluster.run(&[&CREATE[..], &twice].concat()).says(2, expected);
    for noun in ["domain", "operation"] {
        assert_eq!(cluster.run(&[noun, "list", "-o", "json"]).stdout, "[]\n");
    }
}

/// Whether one flag overrides the other. `--net` is repeatable, so it never does.
fn same_flag(a: &str, b: &str) -> bool {
    let name = |flag: &str| flag.split('=').next().unwrap().to_owned();
    name(a) == name(b) && name(a) != "--net"
}

/// Covers a network's lifecycle and its validation.
#[test]
fn a_network_is_checked_created_and_deleted() {
    let cluster = Controller::start();
    for (flags, expected) in [
        (&["--subnet=10.0.0.7/24"][..], "accepted: 10.0.0.0/24"),
        (
            &["--subnet=10.0.0.0/24", "--gateway=10.0.0.255"],
            "error: network.gateway: \"10.0.0.255\"",
        ),
        (
            &["--subnet=10.0.0.0/24", "--first=10.0.0.9", "--last=10.0.0.3"],
            "error: network.last_address: \"10.0.0.3\"",
        ),
    ] {
        cluster.run(&[&["network", "create", "lan"], flags].concat()).says(2, expected);
    }
    assert_eq!(cluster.run(&["network", "list", "-o=json"]).stdout, "[]\n");
    let create = ["network", "create", "lan", "--subnet=10.0.0.0/24", "--gateway=10.0.0.1"];
    let created = cluster.run(&create);
    let said = "lan is created: 253 addresses available\n";
    assert_eq!((created.code, created.stdout.as_str()), (0, said), "{created:#?}");
    cluster.run(&create).says(4, "error: networks/lan already exists");
    let twin = ["network", "create", "twin", "--subnet=10.0.0.0/16"];
    cluster.run(&twin).says(2, "networks/lan has 10.0.0.0/24");
    let json = cluster.run(&["network", "show", "lan", "-o=json"]).json();
    assert_eq!((&json["gateway"], &json["addresses_used"]), (&"10.0.0.1".into(), &0.into()));
    let gone = cluster.run(&["network", "delete", "lan"]);
    assert_eq!((gone.code, gone.stdout.as_str()), (0, "lan is deleted\n"), "{gone:#?}");
    cluster.run(&["network", "show", "lan"]).says(3, "error: networks/lan does not exist");
}

/// Covers the member, backup and policy commands as far as a single controller allows.
#[test]
fn cluster_administration_commands_work() {
    let cluster = Controller::start();
    let members = cluster.run(&["cluster", "member", "list", "-o=json"]).json();
    assert_eq!((&members[0]["role"], &members[0]["reachable"]), (&"leader".into(), &true.into()));
    let own = format!("--address={}", cluster.address);
    cluster.run(&["cluster", "member", "add", "2", &own]).says(2, "error: address: ");
    cluster.run(&["cluster", "member", "replace", "7"]).says(3, "error: members/7 does not exist");
    let last = ["cluster", "member", "remove", "1", "--yes"];
    cluster.run(&last).says(4, "member 1 is the leader and cannot remove itself");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.bak");
    let saved = cluster.run(&["cluster", "backup", file.to_str().unwrap()]);
    assert_eq!(saved.code, 0, "{saved:#?}");
    let restore = || {
        let mut command = Command::new(controller_binary());
        command.args(["restore", "--id=1", "--data-dir"]).arg(dir.path().join("new")).arg(&file);
        command.output().unwrap()
    };
    assert!(restore().status.success());
    let again = String::from_utf8(restore().stderr).unwrap();
    assert!(again.contains("not empty: move its contents away"), "{again}");

    for (settings, expected) in [
        ("balance=maybe", "balance"),
        ("quiet=25:00-26:00", "quiet"),
        ("moves-per-hour=0", "moves-per-hour"),
        ("speed=9", "speed"),
    ] {
        cluster.run(&["cluster", "policy", "set", settings]).says(2, expected);
    }
    let set = cluster.run(&["cluster", "policy", "set", "Balance = ON, quiet=8-18:30"]);
    assert_eq!(set.code, 0, "{set:#?}");
    let policy = cluster.run(&["cluster", "policy", "show", "-o=json"]).json();
    assert_eq!(policy["balance"]["enabled"], true, "{policy:#}");
    let nobody = ["cluster", "maintenance", "--label=rack=a", "--between=true"];
    cluster.run(&nobody).says(3, "no node has these labels");
}

/// Client-side validation also exits with status 2, without an API call.
#[test]
fn usage_errors_make_no_api_call() {
    let nobody = "127.0.0.1:1";
    for (args, expected) in [
        (&["domain", "show", "a/b"][..], "'a/b' for '<DOMAIN>': contains an unexpected slash"),
        (
            &["domain", "show", "nodes/a"],
            "'nodes/a' for '<DOMAIN>': has the wrong resource type (nodes)",
        ),
        (
            &["operation", "show", "domains/a"],
            "'domains/a' for '<OPERATION>': has the wrong resource type (domains)",
        ),
        (&["operation", "cancel", "nodes/host1"], "'nodes/host1' for '<OPERATION>'"),
        (&["domain", "create", "a/b", "--kernel=/k", "--memory=1G"], "web1 or domains/web1"),
        (&["operation", "show", "web1"], "a UUID is expected"),
        (
            &["domain", "create", "a", "--kernel=/k", "--memory=512X"],
            "accepted: a number with KiB, MiB",
        ),
        (&["domain", "create", "a", "--kernel=/k"], "--memory <SIZE>"),
        (&["node", "drain", "a", "--deadline=10"], "use a number with ms, s, m or h"),
        (&["cluster", "balance"], "<--dry-run|--apply>"),
        (&["node", "explode"], "unrecognized subcommand 'explode'"),
        (&["events", "--limit=0"], "0 is not in 1..=1000"),
    ] {
        run(nobody, args).says(2, expected);
    }
    run("http://a:1", &["node", "list"]).says(2, "HOST:PORT (not a URL)");
}

/// Insufficient capacity exits with status 5 and creates nothing.
#[test]
fn insufficient_capacity_creates_nothing() {
    let cluster = Controller::start();
    let dry_run = [&CREATE[..], &["--dry-run"]].concat();
    let detached = [&CREATE[..], &["--detach"]].concat();
    for args in [&CREATE[..], &dry_run, &detached] {
        cluster.run(args).says(5, "error: no node is available for 1 vCPU and 128 MiB of memory");
    }
    for noun in ["domain", "operation"] {
        assert_eq!(cluster.run(&[noun, "list", "-o", "json"]).stdout, "[]\n");
    }
}

/// An unreachable controller is skipped. If all are, vpsctl exits with status 8 within the timeout.
#[test]
fn calls_fail_over_to_the_next_controller() {
    let cluster = Controller::start();
    let servers = format!("127.0.0.1:1,{}", cluster.address);
    let ended = run(&servers, &["node", "list", "-o", "json"]);
    assert_eq!((ended.code, ended.stdout.as_str(), ended.stderr.as_str()), (0, "[]\n", ""));
    run("127.0.0.1:1", &["--timeout=1s", "node", "list"])
        .says(8, "error: no controller is available: 127.0.0.1:1: ")
        .says(8, "specify the controllers with vpsctl login, --server");
}

/// A lone member of three has no leader. Its status is printed, with exit status 8.
#[test]
fn without_a_leader_the_status_can_still_be_read() {
    let alone = Controller::spawn(&["2=127.0.0.1:1", "3=127.0.0.1:2"]);
    let deadline = Instant::now() + WAIT_MAX;
    let ended = loop {
        let ended = alone.run(&["--timeout=2s", "cluster", "status"]);
        if !ended.stdout.is_empty() || Instant::now() > deadline {
            break ended;
        }
    };
    ended.says(8, "error: controller 1 has no leader");
    assert!(ended.stdout.contains("leader        none\n"), "{ended:#?}");
    alone.run(&["--timeout=2s", "node", "list"]).says(8, "error: no controller is available");
}

/// A reader that exits early (`| head`) is not an error.
#[test]
fn a_closed_pipe_is_no_error() {
    let cluster = Controller::start();
    let mut command = common::vpsctl(&cluster.address, &["cluster", "status"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

/// The manual's next step shuts the guest down, so a dry run must fail where the import would.
#[test]
fn a_dry_run_of_import_xl_checks_disks_and_asks_the_cluster() {
    let (cluster, folder) = (Controller::start(), tempfile::tempdir().unwrap());
    let (file, disk) = (folder.path().join("web.cfg"), folder.path().join("disk"));
    let text = format!("name = 'web'\ndisk = ['{},,xvda']\nvif = ['ip=192.0.2.9']", disk.display());
    // With a comment in Latin-1.
    std::fs::write(&file, [b"# caf\xe9\n", text.as_bytes()].concat()).unwrap();
    let args = ["domain", "import-xl", file.to_str().unwrap(), "--network=nosuch", "--dry-run"];
    std::fs::write(&disk, b"conectix\0").unwrap();
    cluster.run(&args).says(2, "a VHD disk");
    std::fs::write(&disk, [0; 512]).unwrap();
    cluster.run(&args).says(3, "nosuch");
}
