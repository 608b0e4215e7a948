//! Builds a domain's seed, the small disk from which cloud-init reads the host name, SSH keys and
//! addresses. It depends only on the specification, so every node builds the same one. It is stored
//! with the domain's other files.

use std::net::IpAddr;
use std::path::Path;

use drover_atomic_file::AtomicFile;
use drover_proto::v1::{GuestSystem, NetworkInterface, Platform, SourceCheck};
use drover_types::{DomainId, FieldError, HostName, Mtu, SshKey, UserData};
use drover_vmm_api::config::DiskLimits;

use crate::desired::DomainAssignment;
use crate::error::Error;
use crate::net::guest_routes::{self, GuestRoute};
use crate::seed::{Addressing, Interface, Seed};

/// The seed is on the node's system disk, which a guest must not keep busy with its writes (I6).
pub(super) const WRITABLE_LIMITS: DiskLimits =
    DiskLimits { iops: 100, iops_burst: 1000, bytes_per_second: 1 << 20, bytes_burst: 8 << 20 };

/// FreeBSD mounts its seed for writing, and refuses that on a write-protected disk. Its changes follow
/// the guest through migrations, and end when the next start builds the seed again.
pub(super) fn is_writable(assigned: &DomainAssignment) -> bool {
    assigned.spec.guest_system() == GuestSystem::Freebsd
        && !assigned.rescue
        && assigned.machine_version.has_writable_freebsd_seed()
}

/// Builds the seed disk image; `None` if the domain does not use cloud-init.
///
/// # Errors
/// Names the first invalid field of the specification.
pub(super) fn seed_bytes(uid: &str, assigned: &DomainAssignment) -> Result<Option<Vec<u8>>, Error> {
    let Some(cloud_init) = &assigned.spec.cloud_init else { return Ok(None) };
    let id = DomainId::in_name(&assigned.name).unwrap_or(&assigned.name);
    let host_name = if cloud_init.host_name.is_empty() { id } else { &cloud_init.host_name };
    let host_name = HostName::parse(host_name).map_err(|rejection| rejection.at("host_name"));
    let interfaces = assigned.spec.interfaces.iter().enumerate();
    let by_xen = assigned.spec.platform() == Platform::Xen;
    let firewall = assigned.spec.firewall.as_ref();
    let anti_spoofing = firewall.is_some_and(|firewall| firewall.source_check() == SourceCheck::On);
    let routes = guest_routes::of(&assigned.spec.interfaces, assigned.metadata_address);
    // An interface without a network is configured by the guest.
    let interfaces = interfaces.filter(|(_, interface)| !interface.network.is_empty());
    let interfaces: Result<Vec<Interface>, FieldError> = interfaces
        .map(|(index, interface)| {
            let is_managed = drover_types::ManagedBridge::from_name(&interface.bridge).is_some();
            let seeded = seed_interface(
                index,
                by_xen,
                anti_spoofing || is_managed,
                interface,
                &routes[index],
            )?;
            let gaps: u32 = assigned.spec.interfaces[..=index].iter().map(|it| it.slot_gap).sum();
            let before = assigned.spec.interfaces[..index].iter();
            let on_bus_0 = before.clone().filter(|other| other.pci_bus == 0).count() as u32;
            let slot = if interface.has_default_slot() { on_bus_0 + gaps + 1 } else { seeded.slot };
            let other_cards = before.filter(|other| other.model != interface.model).count();
            Ok(Interface { slot, other_cards, ..seeded })
        })
        .collect();
    // The rescue system gets its own instance id, so that it applies keys and addresses, and the
    // regular system does not consider itself a clone afterwards.
    let instance_id = if assigned.rescue {
        format!("{}-rescue", assigned.instance_id)
    } else {
        assigned.instance_id.clone()
    };
    // A rescue system is Linux.
    let system =
        if assigned.rescue { GuestSystem::Unspecified } else { assigned.spec.guest_system() };
    let seed = Seed {
        system,
        instance_id,
        host_name: host_name.map_err(seed_error)?,
        ssh_keys: ssh_keys(uid, &cloud_init.ssh_authorized_keys),
        root_login: assigned.spec.root_login,
        user_data: user_data(&cloud_init.user_data),
        password_hashes: assigned.password_hashes.clone(),
        ignores_user_data_passwords: assigned.ignores_user_data_passwords,
        has_hot_add: assigned.machine_version.has_hot_add() && !by_xen,
        interfaces: interfaces.map_err(seed_error)?,
    };
    seed.disk().map(Some).map_err(seed_error)
}

/// Skips invalid keys, which older controllers accepted: the domain must still start.
fn ssh_keys(uid: &str, lines: &[String]) -> Vec<SshKey> {
    let parsed = lines.iter().filter_map(|line| match SshKey::parse(line) {
        Ok(key) => Some(key),
        Err(rejection) => {
            tracing::warn!(uid, %rejection, "omitting an invalid SSH key from the cloud-init disk");
            None
        }
    });
    parsed.collect()
}

/// Normalises user data for cloud-init. Unrecognised content is passed on unchanged, because other
/// software in the guest may use it.
fn user_data(text: &str) -> String {
    UserData::read(text.as_bytes())
        .map_or_else(|_| text.to_owned(), |data| data.as_str().to_owned())
}

fn seed_error(error: FieldError) -> Error {
    Error::Domain(format!("cloud_init: {error}"))
}

fn seed_interface(
    place: usize,
    by_xen: bool,
    anti_spoofing: bool,
    interface: &NetworkInterface,
    routes: &[GuestRoute],
) -> Result<Interface, FieldError> {
    let field = |name: &str| format!("interfaces[{place}].{name}");
    let address = |name: &str, text: &str| {
        text.parse::<IpAddr>().map_err(|_| FieldError::new(field(name), text, "an IP address"))
    };
    let mac = interface.mac.parse().map_err(|_| {
        FieldError::new(field("mac"), &interface.mac, "an address such as 52:54:00:12:34:56")
    })?;
    let addresses = interface.addresses.iter().map(|text| {
        let address = address("addresses", text)?;
        let (name, bits, bits_max) = match address {
            IpAddr::V4(_) => ("prefix_length", interface.prefix_length, 32),
            IpAddr::V6(_) => ("ipv6_prefix_length", interface.ipv6_prefix_length, 128),
        };
        let other = interface.from_other_networks.iter().find(|other| other.address == *text);
        let bits = other.map_or(bits, |other| other.prefix_length);
        let prefix = u8::try_from(bits).ok().and_then(|bits| ipnet::IpNet::new(address, bits).ok());
        (prefix.filter(|_| bits != 0))
            .ok_or_else(|| FieldError::new(field(name), bits, format!("1 to {bits_max}")))
    });
    let addresses = addresses.collect::<Result<Vec<_>, FieldError>>()?;
    if addresses.is_empty() {
        return Err(FieldError::new(field("addresses"), "", "an address of its network"));
    }
    let gateways = [("gateway", &interface.gateway), ("ipv6_gateway", &interface.ipv6_gateway)];
    let gateways = gateways.into_iter().filter(|(_, gateway)| !gateway.is_empty());
    let gateways = gateways.map(|(name, gateway)| address(name, gateway));
    let mut gateways = gateways.collect::<Result<Vec<_>, _>>()?;
    // An interface with one IP version may have both gateways of a dual-stack network.
    gateways
        .retain(|gateway| addresses.iter().any(|own| own.addr().is_ipv4() == gateway.is_ipv4()));
    gateways.extend(routes.iter().filter(|route| route.is_default()).filter_map(|it| it.gateway));
    let name_servers = interface.name_servers.iter().map(|server| address("name_servers", server));
    Ok(Interface {
        slot: interface.slot,
        pci_bus: interface.pci_bus,
        model: interface.model(),
        other_cards: 0,
        place,
        by_xen,
        mtu: Mtu::optional(interface.mtu).map_err(|rejection| rejection.at(field("mtu")))?,
        mac,
        is_private: drover_types::ManagedBridge::is_private(&interface.bridge),
        routes: routes.to_vec(),
        addressing: Addressing::Static {
            addresses,
            gateways,
            name_servers: name_servers.collect::<Result<_, _>>()?,
            anti_spoofing,
        },
    })
}

/// Writes or removes the seed. No fsync is needed: it is rebuilt before each start.
pub(super) fn place(path: &Path, seed: Option<&[u8]>) -> Result<(), Error> {
    let Some(bytes) = seed else { return Ok(drover_storage::remove(path)?) };
    // Replace by rename: an exiting VMM may still have the old file open.
    AtomicFile::new(path).volatile().write(bytes).map_err(|err| Error::io("write", path, err))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{CloudInit, DomainSpec};

    use super::*;
    use crate::desired::Role;

    const UID: &str = "4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11";

    fn interface() -> NetworkInterface {
        NetworkInterface {
            mac: "52:54:00:00:00:01".into(),
            addresses: vec!["10.78.0.11".into()],
            network: "networks/front".into(),
            prefix_length: 24,
            gateway: "10.78.0.1".into(),
            name_servers: vec!["10.78.0.2".into()],
            ..NetworkInterface::default()
        }
    }

    fn assigned(epoch: u64, role: Role, interfaces: Vec<NetworkInterface>) -> DomainAssignment {
        let cloud_init = Some(CloudInit {
            ssh_authorized_keys: vec!["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA== me".into()],
            user_data: "#!/bin/sh\necho made by a tenant\n".into(),
            ..CloudInit::default()
        });
        let spec = DomainSpec { cloud_init, interfaces, ..DomainSpec::default() };
        let name = "domains/web".into();
        DomainAssignment {
            priority: 0,
            lease_generation: 0,
            name,
            epoch,
            spec,
            role,
            disks: vec![],
            rescue: false,
            generation_id: None,
            memory: None,
            seed_slot: None,
            seed_bus: Default::default(),
            instance_id: UID.into(),
            password_hashes: [("root".into(), "$6$salt$hash".into())].into(),
            ignores_user_data_passwords: false,
            cpu: None,
            cpu_name: None,
            boot_size: None,
            machine_version: drover_types::MachineVersion::FIRST,
            tenant: String::new(),
            clock_offset_seconds: 0,
            cpu_credits_full_seconds: 0,
            direct_command_line: None,
            metadata_address: None,
            cause: Default::default(),
        }
    }

    fn incoming() -> Role {
        Role::Incoming { migration_id: "m".into(), token: "t".into() }
    }

    fn owner() -> Role {
        Role::Owner(crate::desired::Owner {
            power: crate::desired::Power::Running,
            grace: Default::default(),
            start_generation: 1,
            end_at_reboot: false,
            boot_from_cd: false,
            outgoing: None,
        })
    }

    /// Source and destination of a migration show the guest the same disk.
    #[test]
    fn the_seed_depends_only_on_the_specification() {
        let silent = NetworkInterface { mac: "52:54:00:00:00:02".into(), ..Default::default() };
        let interfaces = || vec![interface(), silent.clone()];
        let make = |assigned| seed_bytes(UID, &assigned).unwrap().unwrap();
        let here = make(assigned(3, owner(), interfaces()));
        assert_eq!(here, make(assigned(4, incoming(), interfaces())));
        let text = String::from_utf8_lossy(&here);
        let told = [
            UID,
            "web",
            "$6$salt$hash",
            "AAAAC3NzaC1lZDI1NTE5",
            "made by a tenant",
            "10.78.0.11/24",
        ];
        for words in told.iter().chain(&["10.78.0.1", "10.78.0.2", "52:54:00:00:00:01"]) {
            assert!(text.contains(words), "{words}");
        }
        assert!(!text.contains("52:54:00:00:00:02"), "it has no network");
        let none = DomainAssignment { spec: DomainSpec::default(), ..assigned(3, owner(), vec![]) };
        assert_eq!(seed_bytes(UID, &none).unwrap(), None);
    }

    /// Covers a dual-stack network, and the input that users and older controllers supply.
    #[test]
    fn every_spec_that_a_controller_accepts_yields_a_seed() {
        let both = NetworkInterface {
            addresses: vec!["10.78.0.11".into(), "2001:db8::7".into()],
            ipv6_prefix_length: 64,
            ipv6_gateway: "fe80::1".into(),
            ..interface()
        };
        let mut assigned = assigned(3, owner(), vec![both]);
        let key = "from=\"10.0.0.0/8\" ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA== me";
        let cloud_init = CloudInit {
            host_name: "Web1.Example.ORG".into(),
            ssh_authorized_keys: vec!["no key".into(), key.into()],
            user_data: "\u{feff}#!/bin/sh\r\ntrue\r\n".into(),
        };
        assigned.spec.cloud_init = Some(cloud_init);
        let disk = seed_bytes(UID, &assigned).unwrap().unwrap();
        let text = String::from_utf8_lossy(&disk);
        for told in [
            "\"web1.example.org\"",
            "from=\\\"10.0.0.0/8\\\" ssh-ed25519",
            "#!/bin/sh\ntrue\n",
            "\"2001:db8::7/64\"",
            "\"gateway6\": \"fe80::1\"",
        ] {
            assert!(text.contains(told), "{told}");
        }
        assert!(!text.contains("no key") && !text.contains('\u{feff}'));
    }

    fn seed_text(system: GuestSystem, assigned: &DomainAssignment) -> String {
        let mut assigned = assigned.clone();
        assigned.spec.set_guest_system(system);
        String::from_utf8_lossy(&seed_bytes(UID, &assigned).unwrap().unwrap()).into_owned()
    }

    #[test]
    fn an_interface_with_one_ip_version_gets_only_that_gateway() {
        for (address, used, unused) in [
            ("10.78.0.11", "10.78.0.254", "2001:db8::fe"),
            ("2001:db8::7", "2001:db8::fe", "10.78.0.254"),
        ] {
            let nic = NetworkInterface {
                addresses: vec![address.into()],
                gateway: "10.78.0.254".into(),
                ipv6_prefix_length: 64,
                ipv6_gateway: "2001:db8::fe".into(),
                ..interface()
            };
            for system in [GuestSystem::Unspecified, GuestSystem::Freebsd, GuestSystem::Windows] {
                let text = seed_text(system, &assigned(3, owner(), vec![nic.clone()]));
                assert!(text.contains(used) && !text.contains(unused), "{system:?}: {address}");
            }
        }
    }

    #[test]
    fn a_private_guest_gets_its_routes_aliases_and_name_servers() {
        use base64::Engine;

        let route = |to: &str| drover_proto::v1::Route {
            destination: to.into(),
            gateway: "10.78.0.3".into(),
        };
        let nic = NetworkInterface {
            bridge: drover_types::ManagedBridge::Private(5).to_string(),
            addresses: vec!["10.78.0.11".into(), "10.78.0.12".into()],
            gateway: String::new(),
            routes: vec![route("0.0.0.0/0"), route("10.100.0.0/16")],
            ..interface()
        };
        let mut assigned = assigned(3, owner(), vec![nic]);
        assigned.metadata_address = "192.0.2.254".parse().ok();
        let linux = seed_text(GuestSystem::Unspecified, &assigned).replace([' ', '\n'], "");
        for told in [
            r#"{"to":"0.0.0.0/0","via":"10.78.0.3"}"#,
            r#"{"to":"10.100.0.0/16","via":"10.78.0.3"}"#,
            r#""to":"192.0.2.254/32","via":"0.0.0.0""#,
            r#""nameservers":{"addresses":["10.78.0.2"]}"#,
            "ipaddressadd10.78.0.12/24dev",
            "iproutereplace0.0.0.0/0via10.78.0.3dev",
            "iproutereplace192.0.2.254/32dev",
        ] {
            assert!(linux.contains(told), "{told}");
        }
        let freebsd = seed_text(GuestSystem::Freebsd, &assigned);
        for told in
            ["gateway4", "-net 10.100.0.0/16 10.78.0.3", "-net 192.0.2.254/32 -interface vtnet0"]
        {
            assert!(freebsd.contains(told), "{told}");
        }
        let windows = seed_text(GuestSystem::Windows, &assigned);
        assert!(windows.contains(r#""gateway": "10.78.0.3""#));
        let script = windows.split("base64\n\n").nth(1).unwrap().split("\n--").next().unwrap();
        let script = base64::prelude::BASE64_STANDARD.decode(script.replace('\n', "")).unwrap();
        let script = String::from_utf8(script).unwrap();
        assert!(script.contains("'10.100.0.0/16' -NextHop '10.78.0.3'"), "{script}");
        assert!(script.contains("-DestinationPrefix '192.0.2.254/32'\n"), "{script}");
    }

    #[test]
    fn the_guest_system_selects_the_format_except_in_a_rescue() {
        let mut assigned = assigned(3, owner(), vec![interface()]);
        assigned.spec.set_guest_system(GuestSystem::Freebsd);
        for (rescue, name) in [(false, "vtnet0"), (true, "enp0s1")] {
            assigned.rescue = rescue;
            let disk = seed_bytes(UID, &assigned).unwrap().unwrap();
            assert!(String::from_utf8_lossy(&disk).contains(name), "{name}");
        }
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (wrong, words) in [
            (NetworkInterface { mac: "x".into(), ..interface() }, "interfaces[0].mac: x"),
            (NetworkInterface { addresses: vec![], ..interface() }, "interfaces[0].addresses"),
            (NetworkInterface { prefix_length: 33, ..interface() }, "prefix_length: 33"),
            (NetworkInterface { prefix_length: 0, ..interface() }, "prefix_length: 0"),
            (NetworkInterface { gateway: "gw".into(), ..interface() }, "gateway: gw"),
            (
                NetworkInterface { addresses: vec!["2001:db8::7".into()], ..interface() },
                "ipv6_prefix_length: 0",
            ),
            (
                NetworkInterface { name_servers: vec!["ns".into()], ..interface() },
                "name_servers: ns",
            ),
        ] {
            let error = seed_bytes(UID, &assigned(3, owner(), vec![wrong])).unwrap_err();
            let error = error.to_string();
            assert!(error.starts_with("cloud_init: ") && error.contains(words), "{error}");
        }
    }
}
