//! Nodes that also run a firewall, Docker or systemd-networkd.

use std::process::{Child, Stdio};

use drover_proto::v1::{Finding, Verdict};

use super::*;
use crate::net::flush_guard::{FlushGuard, watch_deletions};
use crate::net::host_firewall;

pub(super) const STATEFUL_RULE: &str =
    "nft 'table inet host { chain input { type filter hook input priority 0;
    ct state established accept; }; }'";

fn with_guest() -> (Site, Guest) {
    let site = Site::new(1);
    site.point_upstream_to(0);
    let guest = site.routed_guest(1, 0);
    site.nodes[0].route(vec![guest.local()]);
    (site, guest)
}

/// Two guests on the bridge `br0`, of which the second is behind its uplink.
fn bridged_pair(site: &Site) -> (UdpSocket, UdpSocket) {
    let (node, outside) = (&site.nodes[0], Namespace::new());
    node.sh("ip link add br0 up type bridge");
    node.link("eth1", &outside, "eth0");
    node.sh("ip link set eth1 master br0");
    outside.sh("ip addr add 192.0.2.1/24 dev eth0");
    let guest = site.guest(2, 0, NetworkInterface { bridge: "br0".into(), ..Default::default() });
    guest.namespace.sh("ip addr add 192.0.2.2/24 dev eth0");
    // The namespaces last as long as their sockets.
    (guest.namespace.socket("192.0.2.2"), outside.socket("192.0.2.1"))
}

impl Namespace {
    fn finding(&self, check: &'static str, bridges: &[&str]) -> Finding {
        let bridges = bridges.iter().map(|name| (*name).to_owned()).collect();
        let findings = self.run(move |runtime, _| {
            runtime.block_on(host_firewall::check(&["eth0".into()], &bridges))
        });
        findings.into_iter().find(|found| found.check == check).unwrap()
    }

    fn until(&self, condition: &str) {
        self.sh(&format!("for _ in $(seq 1200); do {condition} && exit; sleep 0.05; done; false"));
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_stateful_host_rule_tracks_no_flow_of_a_guest() {
    let (site, guest) = with_guest();
    let (node, (bridged, outside)) = (&site.nodes[0], bridged_pair(&site));
    node.run(|runtime, agent| runtime.block_on(agent.firewalls.refresh()));
    node.sh(STATEFUL_RULE);
    guest.connect(&site)();
    exchange(&bridged, &outside);
    let udp_flows = || node.sh("grep udp /proc/thread-self/net/nf_conntrack || true");
    assert_eq!(udp_flows(), "");
    exchange(&node.socket("10.0.0.2"), &site.upstream.socket(CLIENT));
    assert_eq!(udp_flows().lines().count(), 1, "the node's own flows are still tracked");
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_new_agent_installs_its_tables_together_with_the_uplinks() {
    let (site, _guest) = with_guest();
    let (node, _sockets) = (&site.nodes[0], bridged_pair(&site));
    node.sh("nft delete table bridge drover");
    node.run(|runtime, _| runtime.block_on(Firewalls::new("br0", &[], false).refresh()));
    let uplinks = node.sh("nft list set bridge drover uplinks");
    assert!(uplinks.contains("elements"), "{uplinks}");
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn a_flush_stops_traffic_until_the_rules_return_even_without_an_agent() {
    let (site, guest) = with_guest();
    let (node, fifo) = (&site.nodes[0], site.dir.path().join("guard"));
    let _owner = Owner(fifo.clone());
    let arm = |is_repairing: bool| {
        let mut guard = FlushGuard::new(fifo.clone());
        node.run(move |runtime, Agent { router, firewalls }| {
            let router = router.as_mut().unwrap();
            runtime.block_on(async {
                if is_repairing {
                    firewalls.refresh().await;
                    router.doubt_tables();
                    router.tick().await;
                }
                guard.arm(firewalls, router).await
            })
        })
    };
    assert_eq!(node.finding("firewall-guard", &[]).verdict(), Verdict::Warning);
    let deleted = node.run(|_, _| watch_deletions().unwrap());
    let notices_deletion = |wait| {
        let deleted = deleted.clone();
        node.run(move |runtime, _| {
            runtime.block_on(async { tokio::time::timeout(wait, deleted.notified()).await.is_ok() })
        })
    };
    (0..2).for_each(|_| arm(false).unwrap());
    node.until("nft list table inet drover_guard");
    assert_eq!(node.finding("firewall-guard", &[]).verdict(), Verdict::Ok);
    let is_reachable = guest.connect(&site);
    is_reachable();

    assert!(!notices_deletion(NO_ARRIVAL), "the agent would arm the guard for ever");
    node.sh("nft flush ruleset");
    assert!(notices_deletion(ARRIVAL));
    let (own, client) = (guest.namespace.socket("203.0.113.1"), site.upstream.socket(CLIENT));
    let stays_closed = || {
        for (from, to) in [(&own, &client), (&client, &own), (&own, &node.socket("10.0.0.2"))] {
            blocked(from, to);
        }
    };
    stays_closed();
    exchange(&node.socket("10.0.0.2"), &client);
    assert!(arm(false).is_err(), "the rules are still missing");
    stays_closed();
    arm(true).unwrap();
    is_reachable();
}

/// Ends the owner of the guard's tables as the package does.
struct Owner(PathBuf);

impl Drop for Owner {
    fn drop(&mut self) {
        let fifo = std::fs::File::options().read(true).write(true).open(&self.0);
        drop(fifo.and_then(|mut fifo| std::io::Write::write_all(&mut fifo, b"quit\n")));
    }
}

#[test]
#[ignore = "needs root, for network namespaces"]
fn doctor_names_the_rule_exactly_if_it_drops_a_guests_packets() {
    let (site, guest) = with_guest();
    let node = &site.nodes[0];
    let (own, client) = (guest.namespace.socket("203.0.113.1"), site.upstream.socket(CLIENT));
    exchange(&own, &client);
    for (policy, rules, cause) in [
        ("accept", "tcp dport 25 drop; iifname docker0 drop; ct state invalid drop", None),
        ("drop", "ct state established accept", Some("the policy of chain forward")),
        ("drop", "ct state { established, untracked } accept", None),
        ("drop", r#"iifname "dv*" accept; oifname { dvrouted, br0 } accept"#, None),
        ("drop", "iifname dvrouted accept", Some("from eth0 to dvrouted")),
        ("drop", "ip saddr 203.0.113.0/24 accept; ip daddr 203.0.113.0/24 accept", None),
        (
            "accept",
            "oifname != lo counter jump deny",
            Some("in chain deny of nftables table inet host"),
        ),
        ("accept", "iifname vmap { eth0 : goto deny }", Some("from eth0 to dvrouted")),
    ] {
        node.sh(&format!(
            "nft 'table inet host; delete table inet host; table inet host {{ chain deny {{ drop; }};
             chain forward {{ type filter hook forward priority 0; policy {policy}; {rules}; }}; }}'"
        ));
        let found = node.finding("host-firewall", &[]);
        let passes = sends(&own, &client, 10, NO_ARRIVAL) && sends(&client, &own, 10, NO_ARRIVAL);
        assert_eq!(
            [found.verdict() == Verdict::Ok, passes],
            [cause.is_none(); 2],
            "{rules}: {found:?}"
        );
        assert!(found.message.contains(cause.unwrap_or_default()), "{rules}: {found:?}");
    }
}

/// Debian 13's programs in a node's network namespace, on a root whose changes are discarded.
struct Debian<'a> {
    node: &'a Namespace,
    root: String,
    daemons: Vec<Child>,
}

impl<'a> Debian<'a> {
    fn on(site: &'a Site) -> Self {
        let (node, work) = (&site.nodes[0], site.dir.path().display());
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        // The image is built outside the namespace, which has no network.
        let image =
            Command::new(format!("{source}/e2e/image/ensure")).arg("host-software").output();
        let image = String::from_utf8(image.unwrap().stdout).unwrap();
        node.sh(&format!(
            "cd {work}; mkdir root; mount --bind -o ro {}/root root; cd root
             for dir in etc var; do cp -a $dir ..; mount --bind ../$dir $dir; done
             for dir in run tmp usr/share/drover; do mount -t tmpfs none $dir; done
             mount -t proc proc proc; mount -t sysfs -o ro sysfs sys; mount --rbind /dev dev
             cp {source}/packaging/allow-forwarding usr/share/drover
             cp -r {source}/packaging/debian/networkd.conf.d tmp",
            image.trim()
        ));
        Self { node, root: format!("{work}/root"), daemons: Vec::new() }
    }

    fn sh(&self, script: &str) -> String {
        self.node.sh(&format!("chroot {} sh -ec '{script}'", self.root))
    }

    fn start(&mut self, line: &'static str, is_ready: &str) {
        let mut command = Command::new("chroot");
        command.arg(&self.root).args(line.split(' ')).stdin(Stdio::null());
        self.daemons.push(self.node.run(move |_, _| command.spawn().unwrap()));
        self.node.until(&format!("chroot {} {is_ready}", self.root));
    }

    fn stop_all(&mut self) {
        for mut daemon in self.daemons.drain(..).rev() {
            let pid = rustix::process::Pid::from_child(&daemon);
            rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
            daemon.wait().unwrap();
        }
    }
}

impl Drop for Debian<'_> {
    fn drop(&mut self) {
        self.stop_all();
    }
}

/// `doctor` fails while `start` leaves guests without a network, and its advice ends both.
fn is_opened_by_the_script(table: &str, start: impl FnOnce(&mut Debian<'_>)) {
    let (site, guest) = with_guest();
    let (node, (bridged, outside)) = (&site.nodes[0], bridged_pair(&site));
    node.run(|runtime, agent| runtime.block_on(agent.firewalls.refresh()));
    let mut debian = Debian::on(&site);
    start(&mut debian);
    blocked(&guest.namespace.socket("203.0.113.1"), &site.upstream.socket(CLIENT));
    let found = node.finding("host-firewall", &["br0"]);
    assert!(found.verdict() == Verdict::Error && found.message.contains(table), "{found:?}");
    assert!(found.advice.contains("/usr/share/drover/allow-forwarding br0"), "{found:?}");
    for _ in 0..2 {
        debian.sh("/usr/share/drover/allow-forwarding br0");
    }
    guest.connect(&site)();
    exchange(&bridged, &outside);
    let found = node.finding("host-firewall", &["br0"]);
    assert_eq!(found.verdict(), Verdict::Ok, "{found:?}");
    assert_eq!(node.sh("grep udp /proc/thread-self/net/nf_conntrack || true"), "");
}

#[test]
#[ignore = "installs Debian's programs; scripts/test-long runs it"]
fn with_ufw() {
    is_opened_by_the_script(" filter drops", |debian| {
        drop(debian.sh("ufw logging off; ufw enable"))
    });
}

#[test]
#[ignore = "installs Debian's programs; scripts/test-long runs it"]
fn with_firewalld() {
    is_opened_by_the_script("inet firewalld", |debian| {
        debian.sh("mkdir /run/dbus");
        debian.start("dbus-daemon --system --nofork", "test -e /run/dbus/system_bus_socket");
        debian.start("firewalld --nofork", "firewall-cmd --state");
    });
}

#[test]
#[ignore = "installs Debian's programs; scripts/test-long runs it"]
fn with_docker() {
    is_opened_by_the_script("policy of chain FORWARD", |debian| {
        // Docker drops forwarded packets if it has enabled forwarding itself.
        debian.sh("mount -t cgroup2 -o ro none /sys/fs/cgroup");
        debian.start("dockerd --storage-driver vfs", "iptables --check FORWARD --jump DOCKER-USER");
    });
}

#[test]
#[ignore = "installs Debian's programs; scripts/test-long runs it"]
fn with_networkd() {
    let (site, guest) = with_guest();
    let (node, mut route, mut debian) = (&site.nodes[0], guest.local(), Debian::on(&site));
    route.prefixes.iter_mut().for_each(|prefix| prefix.set_announce(Upstream::Bgp));
    node.route(vec![route]);
    debian.sh(r#"printf "[Match]\nName=eth0\n[Network]\nAddress=10.0.0.2/24\nIPv6AcceptRA=no\n" >/etc/systemd/network/eth0.network"#);
    for (has_setting, routes_left) in [(false, 0), (true, 2)] {
        if has_setting {
            debian.sh("cp -r /tmp/networkd.conf.d /etc/systemd; rm -r /run/systemd");
        }
        debian.sh("install -d -o systemd-network -g systemd-network /run/systemd/netif");
        node.tick();
        let is_configured = "grep -rqx ADMIN_STATE=configured /run/systemd/netif/links";
        debian.start("/usr/lib/systemd/systemd-networkd", is_configured);
        let left =
            node.sh("ip -4 route show table 7400 || true; ip -6 route show table 7400 || true");
        assert_eq!(left.lines().count(), routes_left, "{left}");
        debian.stop_all();
    }
}
