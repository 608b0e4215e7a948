use super::super::read_file;
use super::*;
use crate::guest_import::{Options, plan};

const ON: &str = "[OPTIONS]\nenable: 1\n";
const NIC: &str = "net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1\n";

/// Reads a copy of `/etc/pve`. An empty file is left out.
fn read(configuration: &str, guest: &str, cluster: &str) -> Description {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in [("7", guest), ("cluster", cluster)] {
        if !text.is_empty() {
            std::fs::create_dir_all(folder.path().join("firewall")).unwrap();
            std::fs::write(folder.path().join(format!("firewall/{name}.fw")), text).unwrap();
        }
    }
    read_file(configuration, &folder.path().join("nodes/a/qemu-server/7.conf")).unwrap()
}

fn described(guest: &Description) -> Vec<String> {
    assert_eq!(guest.firewall_problems, [""; 0]);
    let describe = |rule: &FirewallRule| {
        let (ports, remotes) = (rule.ports.join(","), rule.remotes.join(","));
        let kind = format!("{:?} {:?} {:?}", rule.direction(), rule.action(), rule.protocol());
        let words = [&*kind, &rule.ip_protocol, &ports, &remotes];
        words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
    };
    guest.spec.firewall.iter().flat_map(|firewall| &firewall.rules).map(describe).collect()
}

#[test]
fn the_firewall_applies_if_the_cluster_the_vm_and_the_interface_enable_it() {
    use FirewallAction::{Drop, Unspecified};
    let reversed = "[options]\nENABLE: 1\npolicy_in: ACCEPT\npolicy_out: REJECT\n";
    for (nic, guest, cluster, expected) in [
        (NIC, ON, ON, Some((Drop, Unspecified))),
        (NIC, reversed, ON, Some((Unspecified, Drop))),
        // A copy without the cluster's file.
        (NIC, ON, "", Some((Drop, Unspecified))),
        (NIC, ON, "[OPTIONS]\nenable: 0\n", None),
        (NIC, "[OPTIONS]\npolicy_in: DROP\n", ON, None),
        (NIC, "", ON, None),
        ("net0: virtio,firewall=0\n", ON, ON, None),
        ("net0: virtio\n", "", "", None),
    ] {
        let read = read(nic, guest, cluster);
        assert_eq!(described(&read), [""; 0]);
        let actions = read.spec.firewall.map(|own| (own.incoming(), own.outgoing()));
        assert_eq!(actions, expected, "{nic} {guest} {cluster}");
    }
}

#[test]
fn rules_groups_sets_and_aliases_are_translated_in_order() {
    let cluster = format!(
        "{ON}[ALIASES]\noffice 198.51.100.0/24\n[IPSET  admins] # staff\noffice\n2001:db8::1\n\
         [group web]\nIN Web(ACCEPT)\n|IN ACCEPT\nOUT DROP -dest office -p tcp -dport 25\n"
    );
    let guest = format!(
        "{ON}[ALIASES]\noffice 192.0.2.1\n[IPSET empty]\n[RULES]\n\
         IN SSH(ACCEPT) -source +dc/admins -log nolog # staff\n\
         IN ACCEPT -source +empty\n\
         IN ACCEPT -i net1\n\
         GROUP web -i net0\n\
         in REJECT -source 192.0.2.3-192.0.2.8 -p udp -dport 53,0:9\n\
         IN ACCEPT -p icmp -icmp-type echo-request\n\
         IN ACCEPT -p icmp -icmp-type echo-reply\n\
         IN Ping(DROP) -source office\n\
         OUT ACCEPT --proto 47 --dest 10.0.0.1,10.1.0.0/16\n"
    );
    let expected = [
        "Incoming Accept Tcp 22 198.51.100.0/24,2001:db8::1/128",
        "Incoming Accept Tcp 80,443",
        "Outgoing Drop Tcp 25 198.51.100.0/24",
        "Incoming Drop Udp 53,1-9 192.0.2.3/32,192.0.2.4/30,192.0.2.8/32",
        "Incoming Accept Icmp 0.0.0.0/0",
        "Incoming Drop Icmp 192.0.2.1/32",
        "Outgoing Accept Other gre 10.0.0.1/32,10.1.0.0/16",
    ];
    assert_eq!(described(&read(NIC, &guest, &cluster)), expected);
}

#[test]
fn a_firewall_without_an_equivalent_prevents_the_import_unless_it_is_skipped() {
    let two = format!("{NIC}net1: virtio=BC:24:11:00:00:02,bridge=vmbr1\n");
    let rule = |line: &str| format!("{ON}[IPSET most]\n10.0.0.0/8\n!10.0.0.1\n[RULES]\n{line}\n");
    for (nic, guest, words) in [
        (NIC, String::new(), "copy the directory /etc/pve/firewall"),
        (&*two, ON.to_owned(), "filtered differently"),
        (NIC, format!("{ON}layer2_protocols: ARP,IPv4\n"), "layer2_protocols"),
        (NIC, format!("{ON}policy_in: DENY\n"), "accepted: ACCEPT"),
        (NIC, rule("IN DROP -p udp -sport 53"), "-sport is not supported"),
        (NIC, rule("IN ACCEPT -dest 192.0.2.1"), "-dest: "),
        (NIC, rule("IN SMB(DROP)"), "macro is not supported"),
        (NIC, rule("IN ACCEPT -source +most"), "with exceptions"),
        (NIC, rule("IN DROP -source +sdn/vnet0-all"), "no such IP set"),
        (NIC, rule("IN DROP -source nobody"), "neither an address nor an alias"),
        (NIC, rule("IN DROP -source 10.0.0.9-10.0.0.1"), "neither an address nor an alias"),
        (NIC, rule("IN DROP -p sctp -dport 9"), "only TCP and UDP"),
        (NIC, rule("IN DROP -dport 9"), "protocol is missing"),
        (NIC, rule("IN DROP -p icmp -icmp-type redirect"), "only echo requests"),
        (NIC, rule("GROUP web"), "no such group"),
        (NIC, rule("IN"), "accepted: a direction"),
        (NIC, rule(&"IN DNS(ACCEPT)\n".repeat(40)), "at most 64"),
    ] {
        let guest = read(nic, &guest, "");
        let problems = |skips_firewall| {
            let planned = plan(&guest, Options { skips_firewall, ..Options::default() });
            planned.err().unwrap_or_default().join("\n")
        };
        let refused = problems(false);
        assert!(
            refused.contains(words) && refused.contains("--skip-firewall"),
            "{words}: {refused}"
        );
        assert!(!problems(true).contains("firewall"), "{}", problems(true));
    }
}
