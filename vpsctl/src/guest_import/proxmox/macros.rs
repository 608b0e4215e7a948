//! The services for which Proxmox's firewall has a macro, as in `IN SSH(ACCEPT)`. Macros that match a
//! source port are not listed, because a rule cannot express that.

/// Each macro's protocols, with their destination ports. `ping` is an echo request of either IP version.
const MACROS: &[(&str, &str)] = &[
    ("Auth", "tcp/113"),
    ("BGP", "tcp/179"),
    ("Ceph", "tcp/3300,6789,6800:7300"),
    ("DNS", "udp/53 tcp/53"),
    ("FTP", "tcp/21"),
    ("Git", "tcp/9418"),
    ("GRE", "47"),
    ("HTTP", "tcp/80"),
    ("HTTPS", "tcp/443"),
    ("IMAP", "tcp/143"),
    ("IMAPS", "tcp/993"),
    ("IPsecnat", "udp/500,4500 50"),
    ("L2TP", "udp/1701"),
    ("LDAP", "tcp/389"),
    ("LDAPS", "tcp/636"),
    ("Mail", "tcp/25,465,587"),
    ("MDNS", "udp/5353"),
    ("MSSQL", "tcp/1433"),
    ("Munin", "tcp/4949"),
    ("MySQL", "tcp/3306"),
    ("NTP", "udp/123"),
    ("OpenVPN", "udp/1194"),
    ("OSPF", "89"),
    ("Ping", "ping"),
    ("PMG", "tcp/8006"),
    ("POP3", "tcp/110"),
    ("POP3S", "tcp/995"),
    ("PostgreSQL", "tcp/5432"),
    ("RDP", "tcp/3389"),
    ("Rsync", "tcp/873"),
    ("SMTP", "tcp/25"),
    ("SMTPS", "tcp/465"),
    ("SNMP", "udp/161:162 tcp/161"),
    ("Squid", "tcp/3128"),
    ("SSH", "tcp/22"),
    ("Submission", "tcp/587"),
    ("SVN", "tcp/3690"),
    ("Syslog", "udp/514 tcp/514"),
    ("Telnet", "tcp/23"),
    ("Trcrt", "udp/33434:33524 ping"),
    ("VNC", "tcp/5900:5999"),
    ("Web", "tcp/80,443"),
    ("Webcache", "tcp/8080"),
    ("Webmin", "tcp/10000"),
    ("Whois", "tcp/43"),
];

/// The protocols of a macro, each with its ports if it has any.
pub(super) fn services(name: &str) -> Option<Vec<(&'static str, Option<&'static str>)>> {
    let (_, services) = MACROS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name))?;
    let split = |service: &'static str| match service.split_once('/') {
        Some((protocol, ports)) => (protocol, Some(ports)),
        None => (service, None),
    };
    Some(services.split(' ').map(split).collect())
}
