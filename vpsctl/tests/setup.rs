//! `vpsctl setup` and `vpsctl join` with real controllers on loopback addresses.
//!
//! Each machine is a directory, and the test takes the place of systemd. Agents and disks need real
//! hosts: see `e2e/install/setup_checks.py`. Needs `drover-controller` next to `vpsctl`.

#![expect(clippy::unwrap_used, reason = "a test")]

use std::{
    fs::{self, File, Permissions},
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread::sleep,
    time::{Duration, Instant},
};

use drover_identity::{JoinToken, SigningRequest, new_key_pem};
use drover_proto::agent::v1::{EnrolRequest, enrolment_service_client::EnrolmentServiceClient};
use serde_json::{Value, json};
use tonic::transport::Endpoint;

const VPSCTL: &str = env!("CARGO_BIN_EXE_vpsctl");
const WAIT_MAX: Duration = Duration::from_secs(90);

struct Machine {
    root: tempfile::TempDir,
    address: Ipv4Addr,
    controller: Option<Child>,
}

impl Machine {
    /// A machine on which the packages have just been installed.
    fn new(name: &str) -> Self {
        // The ports are fixed, so each process gets 32 addresses in 127.128.0.0/9.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let offset = std::process::id() % 250_000 * 32 + NEXT.fetch_add(1, Ordering::Relaxed);
        let address = (Ipv4Addr::new(127, 128, 0, 0).to_bits() + offset).into();
        let machine = Self { root: tempfile::tempdir().unwrap(), address, controller: None };
        for dir in ["etc/drover", "run/systemd/system", "var/lib"] {
            fs::create_dir_all(machine.path(dir)).unwrap();
        }
        for file in ["usr/bin/drover-agent", "usr/bin/drover-controller", "dev/kvm", "stdin"] {
            machine.write(file, "");
        }
        machine.write("proc/sys/kernel/hostname", &format!("{name}.example.net\n"));
        machine.tool("id", "exec /usr/bin/id -u");
        machine.tool("systemctl", r#"[ "$1" = start ] && : > "$HOME/run/$2""#);
        machine
    }

    /// A machine with one interface, which has a public IPv4 address and an IPv6 /64.
    fn rented(name: &str) -> Self {
        let machine = Self::new(name);
        machine.write("sys/class/net/eth0/mtu", "1500");
        machine.write("etc/resolv.conf", "search example.net\nnameserver 198.51.100.53\n");
        machine.tool(
            "ip",
            r#"case "$*" in
            '-json -4 route show default') echo '[{"dev": "eth0", "gateway": "192.0.2.1"}]' ;;
            '-json -6 route show default') echo '[{"dev": "eth0", "gateway": "fe80::1"}]' ;;
            '-json address show') echo '[{"ifname": "eth0", "addr_info": [
                {"local": "192.0.2.7", "prefixlen": 26},
                {"local": "2001:db8:0:5::2", "prefixlen": 64}]}]' ;;
            *) exit 1 ;;
            esac"#,
        );
        machine
    }

    /// Takes the place of an agent that became ready while an earlier command waited for it.
    fn finish_enrolment(&self) {
        self.write("var/lib/drover/certificate", r#"{"chain": "enrolled"}"#);
        let plan = self.read("etc/drover/setup.json");
        self.write(
            "etc/drover/setup.json",
            &plan.replace(r#""complete": false"#, r#""complete": true"#),
        );
    }

    fn first() -> Self {
        let mut machine = Self::new("host1");
        machine.configure("setup --controller-only", 0, "Cluster main is ready");
        machine
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    fn tool(&self, name: &str, script: &str) {
        let path = format!("usr/bin/{name}");
        self.write(&path, &format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(self.path(&path), Permissions::from_mode(0o755)).unwrap();
    }

    /// Runs `vpsctl`, checks its exit status and output, and returns its stdout.
    #[track_caller]
    fn run(&mut self, args: &str, code: i32, expected: &str) -> String {
        let mut child = Command::new(VPSCTL)
            .args(args.trim_start_matches("vpsctl ").split_whitespace())
            .env_clear()
            .env("HOME", self.root.path())
            .env("PATH", self.path("usr/bin"))
            .stdin(File::open(self.path("stdin")).unwrap())
            .stdout(File::create(self.path("stdout")).unwrap())
            .stderr(File::create(self.path("stderr")).unwrap())
            .spawn()
            .unwrap();
        let deadline = Instant::now() + WAIT_MAX;
        while child.try_wait().unwrap().is_none() && Instant::now() < deadline {
            if fs::remove_file(self.path("run/drover-controller")).is_ok()
                && self.controller.is_none()
            {
                self.start();
            }
            sleep(Duration::from_millis(20));
        }
        let _ = child.kill();
        let (status, output) = (child.wait().unwrap(), self.read("stderr") + &self.read("stdout"));
        assert!(
            status.code() == Some(code) && output.contains(expected),
            "{args}: {status}\n{output}"
        );
        self.read("stdout")
    }

    #[track_caller]
    fn configure(&mut self, command: &str, code: i32, expected: &str) -> String {
        let args =
            format!("{command} --root {} --address {}", self.root.path().display(), self.address);
        self.run(&args, code, expected)
    }

    /// The command fails and changes nothing.
    #[track_caller]
    fn rejects(&mut self, command: &str, code: i32, expected: &str) {
        let dirs = [self.path("etc/drover"), self.path("var/lib")];
        let files = || {
            dirs.iter()
                .flat_map(|dir| dir.read_dir().unwrap())
                .map(|file| fs::read(file.unwrap().path()).ok())
        };
        let before: Vec<_> = files().collect();
        self.configure(command, code, expected);
        assert!(files().eq(before));
    }

    fn token(&mut self, flags: &str) -> String {
        let command = self.run(&format!("join-command {flags}"), 0, "vpsctl join --role");
        command.split_whitespace().last().unwrap().to_owned()
    }

    /// Starts the controller with the environment that its unit sets.
    fn start(&mut self) {
        let settings = self.read("etc/drover/controller.env");
        let child = Command::new(Path::new(VPSCTL).with_file_name("drover-controller"))
            .env_clear()
            .envs(settings.lines().filter_map(|line| line.split_once('=')))
            .envs([("DROVER_REQUIRE_TLS", "true"), ("DROVER_LOG", "error")])
            .env("DROVER_DATA_DIR", self.path("var/lib/drover-controller"))
            .env("DROVER_TLS_DIR", self.path("etc/drover/controller"))
            .env("DROVER_ADMIN_TOKEN_FILE", self.path("etc/drover/controller/admin-token"))
            .stdin(Stdio::null())
            .spawn();
        self.controller = Some(child.unwrap());
    }

    fn stop(&mut self) {
        if let Some(mut child) = self.controller.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop();
    }
}

#[test]
fn a_cluster_grows_to_three_and_survives_the_loss_of_its_first_machine() {
    let mut first = Machine::first();
    let command = first.run("join-command --role controller", 0, "full control");
    let mut others = ["host2", "host3"].map(Machine::new);
    std::thread::scope(|scope| {
        for machine in &mut others {
            scope.spawn(|| machine.configure(&command, 0, "has joined cluster main"));
        }
    });
    for machine in [&first, &others[0]] {
        for path in ["setup.json", "controller", "controller/tls.key", "controller/admin-token"] {
            let mode =
                machine.path("etc/drover").join(path).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{path}");
        }
    }
    let address = first.address;
    drop(first);
    others.iter_mut().for_each(Machine::stop);
    for machine in &mut others {
        machine.start();
    }
    for machine in &mut others {
        machine.configure(&command, 0, "has joined");
        machine.run("events", 0, "used a join token");
    }

    let mut reinstalled = Machine::new("host1");
    reinstalled.address = address;
    let command = others[1].run("join-command --role controller", 0, "");
    reinstalled.rejects(&command, 4, "cluster member replace 1 --detach");
    others[0].run("cluster member replace 1 --detach", 0, "");
    reinstalled.configure(&command, 0, "has joined");
    assert!(reinstalled.read("etc/drover/controller.env").contains("DROVER_ID=1\n"));
}

#[test]
fn interrupted_runs_resume_and_repeated_runs_keep_edits() {
    let (mut first, mut second) = (Machine::new("host1"), Machine::new("host2"));
    let resume = |machine: &mut Machine, command: &str, blocked_files: &[&str]| {
        // A directory in the place of a temporary file stops the command at that step.
        for file in blocked_files {
            let blocker = machine.path(&format!("etc/drover/{file}.new"));
            fs::create_dir(&blocker).unwrap();
            machine.configure(command, 1, file);
            fs::remove_dir(blocker).unwrap();
        }
        machine.configure(command, 0, "Web UI");
        let edited = machine.read("etc/drover/controller.env") + "DROVER_NODE_LEASE=20s\n";
        machine.write("etc/drover/controller.env", &edited);
        let key = machine.read("etc/drover/controller/tls.key");
        machine.configure(command, 0, "Web UI");
        assert_eq!(machine.read("etc/drover/controller.env"), edited);
        assert_eq!(machine.read("etc/drover/controller/tls.key"), key);
    };
    first.write("etc/drover/ca.new/root.key", "incomplete");
    resume(&mut first, "setup --controller-only", &["setup.json", "controller.env"]);
    let command = first.run("join-command --role controller", 0, "");
    resume(&mut second, &command, &["controller.env", "controller/tls.key"]);
    assert!(second.read("etc/drover/controller.env").contains("DROVER_ID=2\n"));
    second.rejects("setup", 4, "has already joined cluster");
}

#[tokio::test]
async fn a_node_receives_only_a_token_for_its_own_certificate() {
    let (mut first, mut node) = (Machine::first(), Machine::new("Host2"));
    let command = first.run("join-command", 0, "can add nodes");
    node.write("stdin", &format!("{}\r\n  {}", &command[..80], &command[80..]));
    node.configure("join --token-file - --timeout 1s", 6, "the bridge br0 does not exist");
    assert!(
        node.read("etc/drover/agent.env").contains("DROVER_POOLS=local=dir:/var/lib/drover/pool\n")
    );
    assert!(!node.path("etc/drover/controller").exists() && !node.path(".config").exists());

    let token = JoinToken::decode(&node.read("etc/drover/join-token")).unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", token.controllers[0])).unwrap();
    let request = EnrolRequest {
        node: "nodes/host2".into(),
        node_uid: "6f1c7b0e-8f3c-4c59-9d5e-0d6a3f0c1f1a".into(),
        secret: token.secret.clone(),
        signing_request: SigningRequest::create(&new_key_pem().unwrap()).unwrap(),
    };
    EnrolmentServiceClient::new(token.channel(&endpoint.timeout(WAIT_MAX)))
        .enrol(request)
        .await
        .unwrap();
    node.configure("join --token-file - --timeout 1s", 6, "journalctl -u drover-agent");
    Machine::new("host2").rejects(&command, 4, "a node named host2 already exists");
}

#[test]
fn bad_tokens_change_nothing() {
    let (mut first, mut new) = (Machine::first(), Machine::new("host2"));
    let revoked = first.token("--role both");
    let token = first.token("--revoke-others");
    first.run("join-command --expires 24h1s", 2, "at most 86400 s");
    let expired = first.token("--expires 1ms");
    let named = first.run("node token host2", 0, "");
    let other_ca =
        JoinToken { roots: vec!["00".repeat(32)], ..JoinToken::decode(&token).unwrap() }.encode();
    new.rejects(&format!("join {}", &token[..100]), 2, "truncated");
    new.rejects(&format!("join {named}"), 2, "vpsctl node token");
    new.rejects(&format!("join {revoked}"), 4, "was revoked");
    new.rejects(&format!("join --role controller {token}"), 4, "can add only nodes");
    new.rejects(&format!("join {other_ca}"), 8, "is not a controller");
    new.rejects(&format!("join {expired}"), 4, "has expired");
    first.rejects(&format!("join {other_ca}"), 4, "already belongs to another cluster");
}

#[test]
fn controller_tokens_need_the_configured_admin_token_and_the_flag() {
    let mut first = Machine::first();
    let command = first.run("join-command --role controller", 0, "");
    let settings = first.read("etc/drover/controller.env");
    first.write("etc/drover/controller.env", &settings.replace("JOIN=true", "JOIN=false"));
    first.stop();
    first.start();
    first.run("join-command --role both", 4, "DROVER_ALLOW_CONTROLLER_JOIN");
    Machine::new("host2").rejects(&command, 4, "DROVER_ALLOW_CONTROLLER_JOIN");

    let token = first.run("token create alice --role administrator", 0, "");
    first.write("stdin", &token);
    first.run(&format!("login --ca {}", first.path("etc/drover/ca/ca.crt").display()), 0, "");
    first.run("join-command --role both", 4, "requires the admin token");
    first.token("--role node");
}

#[test]
fn failed_preflight_checks_change_nothing() {
    let mut machine = Machine::new("host1");
    machine.rejects(
        &format!("setup --disk {}", machine.path("stdin").display()),
        2,
        "not a block device",
    );
    machine.rejects("setup --zfs-mirror a", 2, "expected two devices");
    machine.rejects("setup --zfs-dataset tank", 2, "such as tank/drover");
    machine.rejects("setup --zfs-dataset tank/a --disk a", 2, "cannot be used with");
    machine.rejects("setup --pool-dir /usr", 4, "is not empty");
    machine.rejects("setup --controller-only --name host9", 2, "only to a node");
    machine.write("sys/class/net/eth0/mtu", "1500");
    machine.rejects("setup --bridge eth0", 2, "not a Linux bridge");
    machine.rejects("setup --bridge eth0", 2, "use routed mode instead: --routed SUBNET");
    let _listener = TcpListener::bind((machine.address, 7443)).unwrap();
    machine.rejects("setup", 4, "port 7443");
    machine.write(".config/drover/login.json", r#"{"servers": ["other:7400"], "token": "t"}"#);
    machine.rejects("setup", 4, "logged in to another cluster");
    machine.write("proc/sys/kernel/hostname", "my_host");
    machine.rejects("setup", 2, "Set --name");
    machine.write("sys/module/kvm_pvm/uevent", "");
    machine.write("proc/cmdline", "ro pti=off\n");
    machine.write("proc/cpuinfo", "bugs : spectre_v1\n");
    machine.rejects("setup", 1, "add nokaslr");
    fs::remove_file(machine.path("dev/kvm")).unwrap();
    machine.rejects("setup", 1, "/dev/kvm");
    machine.write("etc/drover/agent.env", "DROVER_NODE=manual\n");
    machine.rejects("setup", 4, "agent.env belongs to an existing installation");
    fs::remove_file(machine.path("usr/bin/drover-agent")).unwrap();
    machine.rejects("setup", 1, "drover-agent is not installed");
}

#[test]
fn routed_setup_creates_a_network_without_the_hosts_addresses() {
    let mut machine = Machine::rented("host1");
    let setup = "setup --routed 203.0.113.8/29 --routed 2001:db8:0:5::/64 --upstream bgp";
    // The timeout is also that of the controller's start, so the controller is set up first.
    machine.configure("setup --controller-only", 0, "is ready");
    machine.configure(&format!("{setup} --timeout 3s"), 6, "journalctl -u drover-agent");
    assert!(!machine.read("stderr").contains("the bridge br0"));
    assert!(machine.read("etc/drover/agent.env").ends_with("DROVER_UPLINKS=eth0\n"));
    machine.finish_enrolment();
    for _ in 0..2 {
        machine.configure(setup, 0, "public (routed, 203.0.113.8/29 2001:db8:0:5::/64)");
    }

    let networks: Value =
        serde_json::from_str(&machine.run("network list -o json", 0, "")).unwrap();
    let [network] = networks.as_array().unwrap().as_slice() else { panic!("{networks}") };
    assert_eq!(
        json!(["mode", "dhcp", "name_servers"].map(|key| &network[key])),
        json!(["routed", true, ["198.51.100.53"]])
    );
    assert_eq!(network["routing"]["ipv6_prefix_length"], 80);
    assert!(network["blocked"][0].as_str().unwrap().ends_with("-2001:db8:0:5:0:ffff:ffff:ffff"));

    machine.configure("setup --routed 198.51.100.8/29 --upstream bgp", 4, "--network-name");
    machine.rejects("setup --uplink eth1", 4, "set DROVER_UPLINKS=eth1 in it");
}

#[test]
fn a_routed_node_prints_the_command_that_creates_its_network() {
    let (mut first, mut node) = (Machine::first(), Machine::rented("host2"));
    node.tool("hook", "exit 0");
    let join = format!(
        "join {} --routed 203.0.113.16/29 --upstream failover --failover-hook /usr/bin/hook",
        first.token("")
    );
    node.configure(&format!("{join} --timeout 1s"), 6, "journalctl -u drover-agent");
    let settings = node.read("etc/drover/agent.env");
    assert!(settings.ends_with("DROVER_UPLINKS=eth0\nDROVER_FAILOVER_HOOK=/usr/bin/hook\n"));
    node.finish_enrolment();
    let report = node.configure(&join, 0, "create it where you are logged in");
    first.run(report.lines().last().unwrap().trim(), 0, "public-host2 is created: 8 addresses");
}

#[test]
fn bad_routed_flags_change_nothing() {
    let mut machine = Machine::rented("host1");
    machine.write("etc/hook", "not executable");
    machine.write("sys/class/net/eth1/brport/state", "3");
    for (flags, expected) in [
        ("--routed 203.0.113.9/29", "accepted: 203.0.113.8/29"),
        ("--routed 192.0.2.7/32", "this host uses all of 192.0.2.7/32"),
        ("--routed 203.0.113.0/29 --routed 203.0.113.8/29", "one IPv4 and one IPv6"),
        ("--routed 203.0.113.8/29 --upstream failover", "needs --failover-hook"),
        ("--routed 203.0.113.8/29 --controller-only", "only to a node"),
        ("--upstream bgp", "--routed <SUBNET>"),
        ("--failover-hook hook", "an absolute path"),
        ("--failover-hook /etc/hook", "not an executable file"),
        ("--uplink eth9", "eth9 does not exist"),
        ("--uplink eth1", "part of a bridge or bond"),
        ("--uplink dvrouted", "such as eth0"),
    ] {
        machine.rejects(&format!("setup {flags}"), 2, expected);
    }
    machine.tool("ip", "echo []");
    machine.rejects("setup --routed 203.0.113.8/29", 2, "set --uplink");
}
