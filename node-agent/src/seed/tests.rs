mod cloud_init;
mod freebsd;
mod windows;

use std::io::Read as _;
use std::net::IpAddr;

use drover_types::{ADDRESSES_MAX, INTERFACES_MAX, MacAddress, SSH_KEY_BYTES_MAX};
use ipnet::IpNet;

use super::network::NAME_SERVERS_MAX;
use super::*;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ ann@example.org";

fn seed() -> Seed {
    Seed {
        system: GuestSystem::Unspecified,
        instance_id: "b0000000-0000-4000-8000-000000000001".into(),
        host_name: HostName::parse("web1.example.org").unwrap(),
        ssh_keys: vec![key(KEY)],
        user_data: "#!/bin/sh\necho \"hello\"\n".into(),
        root_login: false,
        has_hot_add: false,
        password_hashes: BTreeMap::new(),
        ignores_user_data_passwords: false,
        interfaces: vec![
            interface(0, &[("192.0.2.7", 24), ("2001:db8::7", 64)], &["192.0.2.1", "2001:db8::1"]),
            Interface {
                slot: 0,
                pci_bus: 0,
                model: Default::default(),
                other_cards: 0,
                place: 2,
                by_xen: false,
                mtu: None,
                mac: mac(2),
                is_private: false,
                routes: Vec::new(),
                addressing: Addressing::Dhcp,
            },
        ],
    }
}

#[test]
fn only_an_interface_with_an_mtu_sets_one() {
    let mut interfaces = seed().interfaces;
    interfaces[0].mtu = drover_types::Mtu::optional(1450).unwrap();
    let ethernets = &network::config(&interfaces)["ethernets"];
    assert!(ethernets["enp0s1"]["mtu"] == 1450 && ethernets["enp0s3"].get("mtu").is_none());
}

fn key(line: &str) -> SshKey {
    SshKey::parse(line).unwrap()
}

fn mac(place: usize) -> MacAddress {
    format!("52:54:00:12:34:{place:02x}").parse().unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn prefix(address: &str, bits: u8) -> IpNet {
    IpNet::new(ip(address), bits).unwrap()
}

fn interface(place: usize, addresses: &[(&str, u8)], gateways: &[&str]) -> Interface {
    let addressing = Addressing::Static {
        addresses: addresses.iter().map(|(address, bits)| prefix(address, *bits)).collect(),
        gateways: gateways.iter().map(|text| ip(text)).collect(),
        name_servers: vec![ip("192.0.2.53")],
        anti_spoofing: true,
    };
    Interface {
        place,
        slot: 0,
        pci_bus: 0,
        model: Default::default(),
        other_cards: 0,
        by_xen: false,
        mtu: None,
        mac: mac(place),
        is_private: false,
        routes: Vec::new(),
        addressing,
    }
}

/// A file of the disk, read as any FAT driver would.
fn file(disk: &[u8], name: &str) -> String {
    let mut cursor = Cursor::new(disk.to_vec());
    let filesystem = fatfs::FileSystem::new(&mut cursor, fatfs::FsOptions::new()).unwrap();
    let mut text = String::new();
    filesystem.root_dir().open_file(name).unwrap().read_to_string(&mut text).unwrap();
    text
}

fn files(disk: &[u8]) -> Vec<String> {
    let mut cursor = Cursor::new(disk.to_vec());
    let filesystem = fatfs::FileSystem::new(&mut cursor, fatfs::FsOptions::new()).unwrap();
    filesystem.root_dir().iter().map(|entry| entry.unwrap().file_name()).collect()
}

fn json_file(disk: &[u8], name: &str) -> Value {
    serde_json::from_str(&file(disk, name)).unwrap()
}

fn vendor_part(disk: &[u8], name: &str) -> Option<String> {
    let text = file(disk, "vendor-data");
    let parts: Vec<Value> =
        serde_json::from_str(text.strip_prefix("#cloud-config-archive").unwrap()).unwrap();
    let part = parts.iter().find(|part| part["filename"] == format!("drover-{name}"))?;
    part["content"].as_str().map(str::to_owned)
}

/// Applies `change` and returns the name of the rejected field.
fn refused(change: impl FnOnce(&mut Seed)) -> String {
    let mut seed = seed();
    change(&mut seed);
    seed.disk().unwrap_err().field
}

/// The disk has the label in both FAT locations, and the expected files under their long names.
#[test]
fn the_disk_has_the_expected_label_and_files() {
    let disk = seed().disk().unwrap();
    assert_eq!(disk.len(), DISK_BYTES);
    {
        let mut cursor = Cursor::new(disk.clone());
        let filesystem = fatfs::FileSystem::new(&mut cursor, fatfs::FsOptions::new()).unwrap();
        assert_eq!(filesystem.volume_label(), "CIDATA");
        let label = filesystem.read_volume_label_from_root_dir().unwrap();
        assert_eq!(label.as_deref(), Some("CIDATA"));
    }
    assert_eq!(files(&disk), ["meta-data", "user-data", "network-config", "vendor-data"]);
    let expected = json!({
        "instance-id": "b0000000-0000-4000-8000-000000000001",
        "local-hostname": "web1.example.org",
        "public-keys": [KEY],
    });
    assert_eq!(json_file(&disk, "meta-data"), expected);
    assert_eq!(file(&disk, "user-data"), "#!/bin/sh\necho \"hello\"\n");
    let expected = json!({ "version": 2, "ethernets": {
        "enp0s1": {
            "match": { "macaddress": "52:54:00:12:34:00" },
            "dhcp4": false,
            "accept-ra": false,
            "addresses": ["192.0.2.7/24", "2001:db8::7/64"],
            "routes": [
                { "to": "0.0.0.0/0", "via": "192.0.2.1" },
            ],
            "gateway6": "2001:db8::1",
            "nameservers": { "addresses": ["192.0.2.53"] },
        },
        "enp0s3": { "match": { "macaddress": "52:54:00:12:34:02" }, "dhcp4": true },
    } });
    assert_eq!(json_file(&disk, "network-config"), expected);
}

/// The gateway of a single routed address, or of a subnet that is routed to a link-local address.
#[test]
fn a_gateway_outside_of_the_subnet_has_a_route_of_its_own() {
    let config = |addresses: &[(&str, u8)], gateways: &[&str]| {
        let seed = Seed { interfaces: vec![interface(0, addresses, gateways)], ..seed() };
        json_file(&seed.disk().unwrap(), "network-config")["ethernets"]["enp0s1"].take()
    };
    let single =
        config(&[("192.0.2.7", 32), ("2001:db8::7", 128)], &["198.51.100.1", "2001:db8:ffff::1"]);
    assert_eq!(single["gateway4"], "198.51.100.1");
    assert_eq!(single["gateway6"], "2001:db8:ffff::1");
    let routes = json!([
        { "to": "198.51.100.1/32", "via": "0.0.0.0", "scope": "link" },
        { "to": "2001:db8:ffff::1/128", "via": "::", "scope": "link" },
    ]);
    assert_eq!(single["routes"], routes);

    let link_local = config(&[("2001:db8::7", 64)], &["fe80::1"]);
    assert_eq!((&link_local["gateway6"], &link_local["routes"]), (&json!("fe80::1"), &Value::Null));
}

/// The image must be deterministic, since a domain may move between starts. Different seeds must
/// yield different images.
#[test]
fn the_same_seed_makes_the_same_bytes() {
    let disk = seed().disk().unwrap();
    assert_eq!(disk, seed().disk().unwrap());
    let other = Seed { host_name: HostName::parse("web2.example.org").unwrap(), ..seed() };
    assert_ne!(disk, other.disk().unwrap());
}

/// `user-data` must exist even when empty, or cloud-init ignores the disk.
#[test]
fn no_user_data_is_an_empty_configuration() {
    let disk = Seed { user_data: String::new(), ..seed() }.disk().unwrap();
    assert_eq!(file(&disk, "user-data"), "#cloud-config \n{}\n");
}

#[test]
fn the_part_handler_moves_to_user_data_that_may_disable_vendor_data() {
    let disk = seed().disk().unwrap();
    assert!(vendor_part(&disk, "access").unwrap().contains("IGNORES_PASSWORDS = False"));
    let disk = Seed { ignores_user_data_passwords: true, ..seed() }.disk().unwrap();
    assert!(vendor_part(&disk, "access").unwrap().contains("IGNORES_PASSWORDS = True"));

    let user_data = "#cloud-config\nvendor_data: {enabled: false}\n".to_owned();
    let disk = Seed { user_data, ..seed() }.disk().unwrap();
    assert_eq!(vendor_part(&disk, "access"), None);
    assert!(file(&disk, "user-data").contains("Content-Type: text/part-handler"));
}

/// A seed at every limit still fits, even with keys that double in length when JSON-escaped.
#[test]
fn the_largest_seed_fits() {
    let address = ("2001:db8:ffff:ffff:ffff:ffff:ffff:ffff", 128);
    let gateways = ["255.255.255.254", "2001:db8:ffff:ffff:ffff:ffff:ffff:fffe"];
    let mut addresses = vec![address; ADDRESSES_MAX];
    addresses[0] = ("255.255.255.255", 32);
    let interfaces = (0..INTERFACES_MAX).map(|place| {
        let mut interface = interface(place, &addresses, &gateways);
        if let Addressing::Static { name_servers, .. } = &mut interface.addressing {
            *name_servers = vec![ip(address.0); NAME_SERVERS_MAX];
        }
        interface
    });
    let line = format!("{KEY} {}", "\"".repeat(SSH_KEY_BYTES_MAX - KEY.len() - 1));
    let users: String = (0..).map(|n| format!("- {n:05}\n")).take(8000).collect();
    let mut user_data = format!("#cloud-config\nusers:\n{users}");
    user_data.push_str(&"#".repeat(UserData::BYTES_MAX - user_data.len()));
    let seed = Seed {
        root_login: false,
        system: GuestSystem::Unspecified,
        has_hot_add: true,
        instance_id: "i".repeat(INSTANCE_ID_BYTES_MAX),
        host_name: HostName::parse(&format!("{}.a", "h".repeat(HostName::BYTES_MAX - 2))).unwrap(),
        ssh_keys: vec![key(&line); SSH_KEYS_BYTES_MAX / SSH_KEY_BYTES_MAX],
        user_data,
        ignores_user_data_passwords: true,
        password_hashes: (0..17).map(|n| (format!("{n:'>32}"), "h".repeat(128))).collect(),
        interfaces: interfaces.collect(),
    };
    let disk = seed.disk().unwrap();
    assert_eq!(file(&disk, "user-data"), seed.user_data);
    assert_eq!(json_file(&disk, "meta-data")["public-keys"][7], json!(line));
    assert!(vendor_part(&disk, "access").is_some());
}

/// YAML metacharacters in a key's comment stay literal, and user data is unchanged.
#[test]
fn untrusted_text_cannot_inject_configuration() {
    let line = "ssh-ed25519 AAAAC3 \"], \"instance-id\": \"x\" # : {{ }} & * ! \\ ' é";
    let user_data = "\0---\ninstance-id: x\n\u{feff}";
    let seed = Seed { ssh_keys: vec![key(line)], user_data: user_data.into(), ..seed() };
    let disk = seed.disk().unwrap();
    let meta_data = json_file(&disk, "meta-data");
    assert_eq!(meta_data["public-keys"], json!([line]));
    assert_eq!(meta_data["instance-id"], json!(seed.instance_id));
    assert_eq!(file(&disk, "user-data"), user_data);
}

#[test]
fn invalid_fields_are_rejected_by_name() {
    for id in ["", "a b", "a\nb", "ä", &"i".repeat(INSTANCE_ID_BYTES_MAX + 1)] {
        assert_eq!(refused(|s| s.instance_id = id.into()), "instance_id", "{id:?}");
    }
    assert_eq!(refused(|s| s.ssh_keys = vec![key(KEY); SSH_KEYS_MAX + 1]), "ssh_keys");
    let long = key(&format!("{KEY} {}", "x".repeat(SSH_KEY_BYTES_MAX - KEY.len() - 1)));
    assert_eq!(refused(|s| s.ssh_keys = vec![long; 9]), "ssh_keys");
    let large = "u".repeat(UserData::BYTES_MAX + 1);
    assert_eq!(refused(|s| s.user_data = large), "user_data");
    assert_eq!(refused(|s| s.interfaces[1].mac = s.interfaces[0].mac), "interfaces[1].mac");
    assert_eq!(refused(|s| s.interfaces[1].place = 0), "interfaces[1].place");
    assert_eq!(refused(|s| s.interfaces[1].place = INTERFACES_MAX), "interfaces[1].place");
    let many = vec![seed().interfaces[0].clone(); INTERFACES_MAX + 1];
    assert_eq!(refused(|s| s.interfaces = many), "interfaces");
}

#[test]
fn invalid_addresses_are_rejected_by_name() {
    let with = |addresses: &[IpNet], gateways: &[&str], name_servers: usize| {
        let addressing = Addressing::Static {
            addresses: addresses.to_vec(),
            gateways: gateways.iter().map(|text| ip(text)).collect(),
            name_servers: vec![ip("::1"); name_servers],
            anti_spoofing: true,
        };
        refused(|s| s.interfaces[1].addressing = addressing)
    };
    let (four, six) = (prefix("192.0.2.7", 24), prefix("2001:db8::7", 64));
    assert_eq!(with(&[], &[], 0), "interfaces[1].addresses");
    assert_eq!(with(&[four; ADDRESSES_MAX + 1], &[], 0), "interfaces[1].addresses");
    assert_eq!(with(&[four], &["2001:db8::1"], 0), "interfaces[1].gateways[0]");
    assert_eq!(with(&[six], &["2001:db8::1", "2001:db8::2"], 0), "interfaces[1].gateways[1]");
    assert_eq!(with(&[six], &[], NAME_SERVERS_MAX + 1), "interfaces[1].name_servers");
}

#[test]
fn router_advertisements_are_accepted_only_where_they_are_useful() {
    let accept_ra =
        |interface| network::config(&[interface])["ethernets"]["enp0s1"]["accept-ra"].take();
    let mut ipv4_only = interface(0, &[("192.0.2.7", 24)], &[]);
    assert_eq!(accept_ra(ipv4_only.clone()), false);
    assert_eq!(accept_ra(interface(0, &[("2001:db8::7", 64)], &[])), Value::Null);
    if let Addressing::Static { anti_spoofing, .. } = &mut ipv4_only.addressing {
        *anti_spoofing = false;
    }
    assert_eq!(accept_ra(ipv4_only), Value::Null);
}

#[test]
fn nuageinit_sees_no_cloud_config_that_creates_its_default_user() {
    for (body, space) in [
        ("{\"ssh_pwauth\":true}", " "),
        ("users: [default, ann]", " "),
        ("users: [ann]\nssh_authorized_keys: [key]", " "),
        ("users: [{name: ann, ssh_authorized_keys: [key]}]", ""),
    ] {
        assert_eq!(
            user_data(&format!("#cloud-config\n{body}")),
            format!("#cloud-config{space}\n{body}")
        );
    }
}

/// Runs the boothook in a shell, with `cat` in place of `chpasswd`.
#[test]
fn each_password_is_applied_once_and_user_names_stay_text() {
    let guest = tempfile::tempdir().unwrap();
    let boot = |hash: &str| {
        let password_hashes = [("o'$((1))".into(), hash.into())].into();
        let hook =
            vendor_part(&Seed { password_hashes, ..seed() }.disk().unwrap(), "passwords").unwrap();
        let hook = format!("chpasswd() {{ cat; }}\n{}", hook.replace("/var/lib/cloud", "."));
        let ran = std::process::Command::new("sh")
            .args(["-c", &hook])
            .current_dir(&guest)
            .output()
            .unwrap();
        assert!(ran.status.success(), "{ran:?}");
        String::from_utf8(ran.stdout).unwrap()
    };
    assert_eq!(boot("$6$a$first"), "o'$((1)):$6$a$first\n");
    assert_eq!(boot("$6$a$first"), "");
    assert_eq!(boot("$6$b$second"), "o'$((1)):$6$b$second\n");
}
