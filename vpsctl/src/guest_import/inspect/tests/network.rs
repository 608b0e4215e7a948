//! Tests of the IP and MAC addresses that a guest sets itself.

use super::*;

const OWN_MAC: &str = "02:00:00:aa:bb:cc";

/// The check of a guest whose interface has 192.0.2.10.
fn finding(subject: &str, findings: &Findings) -> Option<Check> {
    let (guest, plan) =
        with_interfaces(&format!("net0: virtio={MAC}\nipconfig0: ip=192.0.2.10/24"));
    checks(&guest, &plan, findings, false).into_iter().find(|check| check.subject == subject)
}

#[test]
fn addresses_of_commands_and_ranges_are_named() {
    let (one, four) =
        ("drop 192.0.2.11 (", "drop 192.0.2.11, 192.0.2.12, 192.0.2.13, 192.0.2.14 (");
    for (path, text, words) in [
        ("network/interfaces", "post-up ip addr add 192.0.2.11/32 dev ens18", one),
        ("network/interfaces", "up true && /sbin/ip -4 a a dev $IFACE \\\n 192.0.2.11", one),
        ("network/interfaces", "up ifconfig eth0:1 192.0.2.11 netmask 255.255.255.0", one),
        ("network/interfaces", "up for i in 1 2; do ip a add 192.0.2.$i; done", "192.0.2.$i"),
        ("rc.local", "ip address replace 192.0.2.11/32 dev eth0", one),
        (
            "netplan/1.yaml",
            "network:\n vlans:\n  a:\n   addresses:\n   - 192.0.2.11/24:\n      label: b",
            one,
        ),
        ("conf.d/net", "config_eth0=\"192.0.2.10/24 brd 192.0.2.255\n192.0.2.{11..14}/24\"", four),
        (
            "sysconfig/network-scripts/ifcfg-ens18-range0",
            "IPADDR_START=192.0.2.11\nIPADDR_END=192.0.2.14",
            four,
        ),
    ] {
        assert_is(
            &finding("addresses", &with_network(path, text)).expect(text),
            Outcome::Warning,
            words,
        );
    }
    let harmless =
        "down ip addr del 192.0.2.11/32 dev ens18\nup ip route add 10.0.0.0/8 via 192.0.2.2";
    assert!(finding("addresses", &with_network("network/interfaces", harmless)).is_none());
}

#[test]
fn an_unexplained_address_of_the_target_network_is_named() {
    let text = "iface ens18 inet static\n address 192.0.2.10/24\n gateway 192.0.2.2\n \
                dns-nameservers 192.0.2.3 192.0.2.4\n up ping 192.0.2.1\n \
                up /opt/claim 192.0.2.0/24 192.0.2.77 198.51.100.7";
    let mut findings = with_network("network/interfaces", text);
    findings.target_networks.push(drover_proto::v1::Network {
        subnet: "192.0.2.0/24".to_owned(),
        gateway: "192.0.2.1".to_owned(),
        ..Default::default()
    });
    let check = finding("addresses", &findings).unwrap();
    assert_is(&check, Outcome::Warning, "does not get 192.0.2.77 (in /etc/network/interfaces) of");
}

#[test]
fn a_mac_address_that_the_guest_sets_fails_until_the_interface_has_it() {
    for (path, text) in [
        ("network/interfaces", "iface ens18 inet dhcp\n hwaddress ether %\niface lo inet loopback"),
        ("network/interfaces", "iface br0 inet dhcp\n hwaddress %\n bridge_ports ens18"),
        ("network/interfaces", "iface ens18 inet dhcp\n pre-up ip link set dev $IFACE address %"),
        ("network/if-pre-up.d/mac", "ifconfig eth0 hw ether %"),
        ("netplan/1.yaml", "network:\n ethernets:\n  ens18: {macaddress: '%'}"),
        ("netplan/1.yaml", "network:\n bridges:\n  br0: {macaddress: '%', interfaces: [ens18]}"),
        ("systemd/network/1.network", "[Match]\nName=en*\n[Link]\nMACAddress=%"),
        ("systemd/network/1.link", "[Match]\nOriginalName=eth0\n[Link]\nMACAddress=%"),
        (
            "NetworkManager/system-connections/a",
            "[connection]\ntype=ethernet\n[ethernet]\ncloned-mac-address=%",
        ),
        ("sysconfig/network-scripts/ifcfg-ens18", "MACADDR=%"),
        ("sysconfig/network/ifcfg-eth0", "LLADDR='%'"),
        ("conf.d/net", "mac_eth0=\"%\""),
        ("udev/rules.d/1.rules", "KERNEL==\"eth0\", RUN+=\"/bin/ip link set eth0 address %\""),
    ] {
        let check = finding("MAC address", &with_network(path, &text.replace('%', OWN_MAC)));
        assert_is(&check.expect(text), Outcome::Failed, &format!("pass --mac 0={OWN_MAC}"));
        let same = with_network(path, &text.replace('%', MAC));
        assert!(finding("MAC address", &same).is_none(), "{text}");
    }
    for (text, outcome, words) in [
        ("iface ens18 inet dhcp\n hwaddress random", Outcome::Failed, "a generated MAC address"),
        ("iface br0 inet static\n hwaddress 02:00:00:00:00:07", Outcome::Warning, "--mac N="),
    ] {
        let check = finding("MAC address", &with_network("network/interfaces", text));
        assert_is(&check.expect(text), outcome, words);
    }
}
