//! One table per cause. Each row changes a healthy domain, and lists the checks that must fail.

mod packets;

use drover_proto::agent::v1::{BootProblem, ObservedState};
use drover_proto::v1::{
    BootOrder, Contract, Disk, DomainSpec, DomainUsage, ExitReason, FirewallAction,
    FirewallDirection, FirewallProtocol, FirewallRule, GuestInterface, GuestSystem, Isolation,
    NetworkInterface, PoolState, Suspension,
};
use drover_types::ManagedBridge;

use super::*;

const GIB: u64 = 1 << 30;
const SSH: Probe = Probe { protocol: FirewallProtocol::Tcp, port: 22, source: None };
const INTERNAL_TERMS: [&str; 8] =
    ["domain", "node", "tenant", "vmm", "guest", "pool", "host7", "vpsctl"];

/// A stock guest without a guest agent. Its cumulative counters are high, and it sends stray frames.
fn healthy() -> Facts {
    let nic = NetworkInterface {
        network: "networks/lan".into(),
        addresses: vec!["192.0.2.10".into(), "2001:db8::10".into()],
        ..NetworkInterface::default()
    };
    let usage = DomainUsage {
        uptime: Duration::from_secs(9000).try_into().ok(),
        net_foreign_source_frames: 50_000,
        net_denied_frames: 50_000,
        net_over_limit_frames: 50_000,
        ..DomainUsage::default()
    };
    let pool = ObservedPool { size_bytes: 100 * GIB, ..ObservedPool::default() };
    Facts {
        domain: DomainRecord {
            node: "host7".into(),
            state: DomainState::Running.into(),
            state_reason: "on nodes/host7".into(),
            spec: Some(DomainSpec { interfaces: vec![nic], ..DomainSpec::default() }),
            contract: Some(Box::default()),
            ..DomainRecord::default()
        },
        report: Some(ObservedDomain { usage: Some(usage), ..ObservedDomain::default() }),
        pools: vec![ObservedPool { state: PoolState::Ready.into(), ..pool }],
        interfaces: vec![AssignedInterface::default()],
        firewalls: vec![InterfaceFirewall::default()],
        plan_bits_per_second: Some(0),
        symptoms: Some(Symptoms {
            sent_frames: 9,
            foreign_source_frames: 6,
            ..Symptoms::default()
        }),
        ..Facts::default()
    }
}

impl Facts {
    fn spec(&mut self) -> &mut DomainSpec {
        self.domain.spec.get_or_insert_default()
    }

    fn contract(&mut self) -> &mut Contract {
        self.domain.contract.get_or_insert_default()
    }

    fn seen(&mut self) -> &mut ObservedDomain {
        self.report.get_or_insert_default()
    }

    fn signs(&mut self) -> &mut Symptoms {
        self.symptoms.get_or_insert_default()
    }

    fn ends(&mut self, state: DomainState, exit: ExitReason) -> &mut Self {
        self.domain.set_state(state);
        self.domain.set_last_exit(exit);
        self
    }

    fn stops(&mut self) -> &mut Self {
        self.ends(DomainState::Stopped, ExitReason::Killed)
    }

    fn booted_ago(&mut self, seconds: u64) -> &mut Self {
        self.seen().usage.get_or_insert_default().uptime =
            Duration::from_secs(seconds).try_into().ok();
        self
    }

    fn guest_has(&mut self, addresses: &str) {
        let addresses = addresses.split_whitespace().map(str::to_owned).collect();
        let interfaces = vec![GuestInterface { addresses, ..GuestInterface::default() }];
        self.guest = Some(Guest { interfaces, ..Guest::default() });
    }
}

/// The failed checks as `VERDICT name REMEDY: message`. All texts must be fit for customers.
fn problems(facts: &Facts, probe: Probe) -> Vec<String> {
    let checks = diagnose(facts, probe);
    let has_failed =
        |check: &DiagnosisCheck| matches!(check.verdict(), Verdict::Warning | Verdict::Error);
    for check in &checks {
        if check.verdict() != Verdict::Unspecified {
            assert_eq!(has_failed(check), !check.advice.is_empty(), "{check:?}");
        }
        for text in [&check.message, &check.advice].into_iter().filter(|text| !text.is_empty()) {
            assert!(text.starts_with(char::is_uppercase) && text.ends_with('.'), "{text}");
            let words = text.to_lowercase();
            assert!(INTERNAL_TERMS.iter().all(|term| !words.contains(term)), "{text}");
        }
    }
    let line = |check: &DiagnosisCheck| {
        let DiagnosisCheck { check: name, message, .. } = check;
        format!("{:?} {name} {:?}: {message}", check.verdict(), check.remedy())
    };
    checks.iter().filter(|check| has_failed(check)).map(line).collect()
}

/// Each expected problem is the start of its line and, after `…`, a further part of it.
#[track_caller]
fn assert_problems(facts: &Facts, probe: Probe, expected: &[&str]) {
    let found = problems(facts, probe);
    let fits = |(found, expected): (&String, &&str)| {
        let (start, part) = expected.split_once('…').unwrap_or((expected, ""));
        found.starts_with(start) && found.contains(part)
    };
    let all_fit = found.len() == expected.len() && found.iter().zip(expected).all(fits);
    assert!(all_fit, "expected {expected:#?}, found {found:#?}");
}

type Row<'a> = (fn(&mut Facts), &'a [&'a str]);

#[track_caller]
fn table(rows: &[Row<'_>]) {
    for (change, expected) in rows {
        let mut facts = healthy();
        change(&mut facts);
        assert_problems(&facts, SSH, expected);
    }
}

#[test]
fn a_healthy_guest_raises_no_alarm() {
    table(&[
        (|_| {}, &[]),
        (|f| f.guest_has("127.0.0.1/8 192.0.2.10/24 2001:db8::10/64 172.17.0.1/16"), &[]),
        (|f| f.guest = Some(Guest::default()), &[]),
        (|f| f.symptoms = Some(Symptoms::default()), &[]),
        (|f| f.symptoms = None, &[]),
        (|f| f.report = None, &[]),
        (|f| f.domain.contract = None, &[]),
        (|f| f.booted_ago(5).signs().is_silent = true, &[]),
        (|f| f.domain.set_state(DomainState::Migrating), &[]),
    ]);
    let unchecked = diagnose(&Facts { symptoms: None, ..healthy() }, SSH);
    let verdicts: Vec<_> = unchecked.iter().map(|c| (c.check.as_str(), c.verdict())).collect();
    assert_eq!(verdicts[..2], ["boot", "guest_network"].map(|name| (name, Verdict::Unspecified)));
    assert!(unchecked[0].advice.starts_with("Try again"));
}

#[test]
fn overlapping_subnets() {
    let mut facts = healthy();
    let bridge = ManagedBridge::Private(70_000).to_string();
    let addresses = vec!["192.0.2.10".to_owned()];
    facts.spec().interfaces[0].network.clear();
    facts.spec().interfaces.push(NetworkInterface {
        bridge,
        addresses,
        ..NetworkInterface::default()
    });
    facts.overlaps = overlaps(&crate::model::World::default(), &facts.domain, None);
    assert_problems(
        &facts,
        SSH,
        &["Warning subnets…interface 1 overlaps 192.0.2.10/32 of interface 2"],
    );
}

#[test]
fn suspension_termination_and_isolation() {
    fn suspension(for_traffic: bool) -> Option<Suspension> {
        Some(Suspension { reason: "Unpaid invoice.".into(), for_traffic, ..Suspension::default() })
    }
    table(&[
        (
            |f| f.stops().contract().suspension = suspension(false),
            &["Error account ContactProvider…is \"Unpaid invoice\"."],
        ),
        (|f| f.stops().contract().suspension = suspension(true), &["Error account…traffic"]),
        (
            |f| {
                f.stops().contract().suspension = suspension(false);
                f.contract().other_suspensions.extend(suspension(true));
            },
            &["Error account…invoice\". It has also used up its traffic"],
        ),
        (
            |f| f.stops().contract().terminate_time = Some(Default::default()),
            &["Error account ContactProvider…terminated"],
        ),
        (
            |f| f.contract().isolation = Some(Isolation::default()),
            &["Error isolation ContactProvider…from the network."],
        ),
    ]);
}

#[test]
fn a_server_that_does_not_run() {
    use DomainState::{Deleting, Failed, Saved, Starting};
    table(&[
        (|f| _ = f.stops(), &["Error power Start…is stopped"]),
        (|f| _ = f.ends(Saved, ExitReason::Saved), &["Error power Start…asleep"]),
        (|f| _ = f.ends(Failed, ExitReason::Crash), &["Error power Start…crashed"]),
        (|f| _ = f.ends(Failed, ExitReason::Error), &["Error power Start…could not start"]),
        (|f| f.domain.set_state(Starting), &["Warning power…starting"]),
        (|f| f.domain.set_state(Deleting), &["Error power…deleted"]),
        (|f| f.seen().set_state(ObservedState::Paused), &["Warning power…paused"]),
        (|f| f.stops().domain.import_source = "x".into(), &["Warning power…imported"]),
    ]);
}

#[test]
fn a_problem_of_the_node() {
    table(&[
        (|f| f.is_node_lost = true, &["Error host ContactProvider…not responding"]),
        (|f| f.stops().is_node_lost = true, &["Error host"]),
        (|f| f.seen().lease_expired = true, &["Error host…paused"]),
        (|f| f.seen().network_error = "host7 has no br0".into(), &["Error host…network"]),
        (|f| f.has_routing_error = true, &["Warning host"]),
    ]);
}

#[test]
fn a_full_or_failed_pool() {
    fn fill(facts: &mut Facts, used_bytes: u64) {
        facts.pools[0].set_state(PoolState::Filling);
        facts.pools[0].used_bytes = used_bytes;
    }
    table(&[
        (|f| fill(f, 90 * GIB), &[]),
        (|f| fill(f, 100 * GIB), &["Error storage ContactProvider"]),
        (|f| f.pools[0].set_state(PoolState::Failed), &["Error storage ContactProvider"]),
        (|f| f.domain.state_reason = "a disk had I/O errors on".into(), &["Warning storage"]),
    ]);
}

#[test]
fn an_operation_in_progress() {
    use OperationKind::{CreateBackup, MigrateDomain, ReinstallDomain};
    table(&[
        (|f| f.stops().operation = Some(ReinstallDomain), &["Warning operation…reinstalled"]),
        (|f| f.stops().operation = Some(MigrateDomain), &["Warning operation…moved"]),
        (|f| f.operation = Some(MigrateDomain), &[]),
        (|f| f.operation = Some(CreateBackup), &[]),
        (|f| f.stops().operation = Some(CreateBackup), &["Error power Start"]),
    ]);
}

#[test]
fn rescue_mode_and_a_boot_from_cd() {
    fn insert(facts: &mut Facts) -> &mut Facts {
        facts.spec().disks.push(Disk { cdrom: true, ..Disk::default() });
        facts
    }
    table(&[
        (|f| f.domain.rescue_image = "debian".into(), &["Warning rescue EndRescue"]),
        (|f| _ = insert(f), &[]),
        (|f| f.signs().booted_from_cd = true, &[]),
        (|f| insert(f).signs().booted_from_cd = true, &["Warning medium EjectMedium"]),
        (
            |f| insert(f).spec().boot.get_or_insert_default().set_order(BootOrder::CdFirst),
            &["Warning medium EjectMedium"],
        ),
    ]);
}

#[test]
fn a_failed_boot() {
    for (problem, expected) in [
        (BootProblem::KernelPanic, "Error boot OpenConsole…kernel panic"),
        (BootProblem::NoBootableDevice, "Error boot EnterRescue…no bootable disk"),
        (BootProblem::EmergencyMode, "Error boot OpenConsole…emergency mode"),
        (BootProblem::InitramfsPrompt, "Error boot EnterRescue…initramfs"),
        (BootProblem::GrubPrompt, "Error boot EnterRescue…GRUB"),
    ] {
        let mut facts = healthy();
        facts.signs().set_boot_problem(problem);
        assert_problems(&facts, SSH, &[expected]);
        facts.guest = Some(Guest::default());
        assert_problems(&facts, SSH, &[]);
    }
    let mut facts = healthy();
    facts.ends(DomainState::Failed, ExitReason::Crash);
    facts.domain.state_reason = "the BIOS found no bootable disk".into();
    assert_problems(&facts, SSH, &["Error boot EnterRescue", "Error power"]);
}

#[test]
fn a_missing_address() {
    table(&[
        (|f| f.spec().interfaces.clear(), &["Error address…no network interface"]),
        (|f| f.spec().interfaces[0].addresses.clear(), &["Error address…no IP address"]),
        (|f| f.spec().interfaces[0] = NetworkInterface::default(), &[]),
        (
            |f| {
                f.spec().interfaces[0].bridge =
                    ManagedBridge::Private(*drover_types::PRIVATE_VNIS.start()).to_string()
            },
            &["Warning address…private"],
        ),
    ]);
    let mut facts = healthy();
    facts.spec().interfaces[0].addresses.remove(0);
    let probe = Probe { source: "203.0.113.7".parse().ok(), ..SSH };
    assert_problems(&facts, probe, &["Error address…no IPv4 address"]);
    facts.interfaces[0].floating_addresses.push("192.0.2.99".into());
    assert_problems(&facts, probe, &[]);
}

#[test]
fn a_guest_with_the_wrong_address_or_without_traffic() {
    table(&[
        (|f| f.guest_has("192.0.2.77/24"), &["Error guest_network OpenConsole…192.0.2.10."]),
        (|f| f.booted_ago(20).guest_has(""), &["Warning guest_network…192.0.2.10."]),
        (|f| f.guest_has("192.0.2.10/24"), &["Warning guest_network…2001:db8::10."]),
        (
            |f| {
                f.spec().interfaces[0].ipv6_prefixes.push("2001:db8::/64".into());
                f.spec().interfaces[0].addresses.push("192.0.2.11".into());
                f.guest_has("192.0.2.10/24 2001:db8::1/64");
            },
            &[],
        ),
        (|f| f.signs().foreign_source_frames = 40, &["Warning guest_network…not assigned"]),
        (|f| (f.signs().foreign_source_frames, f.signs().sent_frames) = (40, 9000), &[]),
        (|f| f.signs().is_silent = true, &["Warning guest_network OpenConsole…sent nothing"]),
    ]);
}

/// Parses rules such as `drop tcp 22 10.0.0.0/8; accept out`.
pub(super) fn rules(text: &str) -> Vec<FirewallRule> {
    let rule = |text: &str| {
        let mut rule = FirewallRule::default();
        rule.set_direction(FirewallDirection::Incoming);
        for word in text.split_whitespace() {
            match word {
                "accept" => rule.set_action(FirewallAction::Accept),
                "drop" => rule.set_action(FirewallAction::Drop),
                "out" => rule.set_direction(FirewallDirection::Outgoing),
                "tcp" => rule.set_protocol(FirewallProtocol::Tcp),
                "udp" => rule.set_protocol(FirewallProtocol::Udp),
                "icmp" => rule.set_protocol(FirewallProtocol::Icmp),
                "gre" => (rule.protocol, rule.ip_protocol) = (4, word.into()),
                _ if word.contains('/') => rule.remotes.push(word.into()),
                _ => rule.ports.push(word.into()),
            }
        }
        rule
    };
    text.split_terminator(';').map(rule).collect()
}

#[test]
fn the_firewall_names_the_first_rule_that_drops() {
    use FirewallAction::{Accept, Drop};
    use Verdict::{Error, Ok, Warning};
    let office = "accept tcp 22 203.0.113.0/24";
    for (text, default, source, expected) in [
        ("", Accept, "", (Ok, 0)),
        ("", Drop, "", (Error, 0)),
        ("drop tcp 22", Accept, "", (Error, 1)),
        ("drop out; drop udp 22; drop icmp; drop gre; drop tcp 23-80", Accept, "", (Ok, 0)),
        ("drop out; accept tcp 80; drop tcp 443 20-22; accept", Accept, "", (Error, 3)),
        ("accept tcp; drop", Drop, "", (Ok, 0)),
        (office, Drop, "", (Warning, 0)),
        (office, Drop, "203.0.113.7", (Ok, 0)),
        (office, Drop, "::ffff:203.0.113.7", (Ok, 0)),
        (office, Drop, "198.51.100.7", (Error, 0)),
        (office, Drop, "2001:db8::7", (Error, 0)),
        ("drop 203.0.113.0/24", Accept, "", (Warning, 1)),
        ("drop 203.0.113.0/24", Accept, "203.0.113.7", (Error, 1)),
        ("drop 203.0.113.0/24", Accept, "198.51.100.7", (Ok, 0)),
        ("drop 0.0.0.0/0", Accept, "", (Warning, 1)),
        ("drop 0.0.0.0/0", Accept, "2001:db8::7", (Ok, 0)),
        ("drop 0.0.0.0/0 ::/0", Accept, "", (Error, 1)),
        ("accept 0.0.0.0/0 ::/0", Drop, "", (Ok, 0)),
    ] {
        let mut facts = healthy();
        (facts.firewalls[0].rules, facts.firewalls[0].incoming) = (rules(text), default.into());
        let request = GetDiagnosisRequest { source: source.into(), ..Default::default() };
        let probe = Probe::new(&request, &facts.domain).unwrap();
        let check = diagnose(&facts, probe).into_iter().find(|c| c.check == "firewall").unwrap();
        assert_eq!((check.verdict(), check.firewall_rule), expected, "{text} {source}: {check:?}");
        assert_eq!(problems(&facts, probe).len(), usize::from(expected.0 != Ok));
    }
}

#[test]
fn the_firewall_is_evaluated_for_the_protocol_and_the_servers_ip_versions() {
    let mut facts = healthy();
    facts.spec().interfaces[0].addresses.pop();
    facts.firewalls[0].rules = rules("drop icmp 0.0.0.0/0; drop udp 53");
    let ping = Probe { protocol: FirewallProtocol::Icmp, port: 0, source: None };
    assert_problems(&facts, ping, &["Error firewall EditFirewall: Rule 1…drops ping requests."]);
    let dns = Probe { protocol: FirewallProtocol::Udp, port: 53, source: None };
    assert_problems(&facts, dns, &["Error firewall EditFirewall: Rule 2…UDP port 53."]);
}

#[test]
fn the_providers_rules_are_not_revealed() {
    table(&[
        (|f| f.firewalls[0].provider_rules = rules("drop out tcp 25; drop tcp 445"), &[]),
        (|f| f.firewalls[0].provider_rules = rules("accept tcp 22; drop"), &[]),
        (
            |f| f.firewalls[0].provider_rules = rules("drop udp; drop tcp 1-1023"),
            &[
                "Error provider_firewall ContactProvider: Your provider blocks connections to TCP port 22.",
            ],
        ),
        (
            |f| f.firewalls[0].provider_rules = rules("drop 198.51.100.0/24"),
            &["Warning provider_firewall ContactProvider…port 22 in some cases."],
        ),
        (
            |f| {
                f.firewalls[0].provider_rules = rules("accept tcp 22");
                f.firewalls[0].rules = rules("drop");
            },
            &["Error firewall"],
        ),
    ]);
}

#[test]
fn a_block_of_outgoing_connections_is_a_warning() {
    let blocked = "Warning provider_outgoing ContactProvider…outgoing connections to TCP port 25.";
    for (text, expected) in [
        ("drop out tcp 25", &[blocked][..]),
        ("accept out tcp 25; drop out tcp 25", &[]),
        ("drop out 10.0.0.0/8", &[]),
    ] {
        let mut facts = healthy();
        facts.firewalls[0].provider_rules = rules(text);
        assert_problems(&facts, Probe { port: 25, ..SSH }, expected);
    }
}

#[test]
fn reduced_bandwidth_and_rate_limits() {
    fn limit(facts: &mut Facts, of_plan: u64, now: u64) {
        facts.plan_bits_per_second = Some(of_plan);
        (facts.contract().traffic_percent, facts.contract().bits_per_second) = (100, now);
    }
    table(&[
        (|f| limit(f, 0, 0), &[]),
        (|f| limit(f, 1_000_000, 1_000_000), &[]),
        (|f| limit(f, 0, 1_500_000), &["Warning bandwidth…1.5 Mbit/s because it has used 100 %"]),
        (|f| f.signs().over_limit_frames = 30, &[]),
        (|f| (f.signs().over_limit_frames, f.signs().received_frames) = (900, 500_000), &[]),
        (|f| f.signs().over_limit_frames = 900, &["Warning rate_limit…900 packets"]),
    ]);
}

#[test]
fn steal_time_is_a_share_of_all_vcpus() {
    fn waits(facts: &mut Facts, vcpus: u32, millicores: u32) -> &mut Facts {
        facts.spec().vcpus = vcpus;
        facts.seen().usage.get_or_insert_default().cpu_wait_millicores = Some(millicores);
        facts
    }
    table(&[
        (|f| _ = waits(f, 4, 399), &[]),
        (|f| _ = waits(f, 4, 400), &["Warning steal_time ContactProvider…10 % of the time"]),
        (|f| _ = waits(f, 1, 1800), &["Warning steal_time…100 % of the time"]),
        (|f| _ = waits(f, 1, 900).stops(), &["Error power"]),
    ]);
    let is_checked = |facts: &Facts| diagnose(facts, SSH).iter().any(|c| c.check == "steal_time");
    assert!(is_checked(waits(&mut healthy(), 1, 0)));
    assert!(!is_checked(&healthy()), "an older agent reports no value");
}

#[test]
fn the_probe_has_defaults_and_rejects_bad_input() {
    let mut facts = healthy();
    facts.spec().set_guest_system(GuestSystem::Windows);
    let probe = |port, protocol, source: &str| {
        let request =
            GetDiagnosisRequest { port, protocol, source: source.into(), name: "".into() };
        Probe::new(&request, &facts.domain).map_err(|refusal| refusal.to_string())
    };
    assert_eq!(probe(0, 0, " "), Ok(Probe { port: 3389, ..SSH }));
    for (port, protocol, source, field) in [
        (65_536, 0, "", "port"),
        (22, FirewallProtocol::Icmp.into(), "", "port"),
        (0, FirewallProtocol::Other.into(), "", "protocol"),
        (0, 99, "", "protocol"),
        (0, 0, "10.0.0.0/8", "source"),
    ] {
        assert!(probe(port, protocol, source).unwrap_err().starts_with(field));
    }
}
