//! Text output for domains and guest agent reports.

use std::time::SystemTime;

use drover_proto::v1::{
    BootOrder, CloudInit, Disk, Domain, DomainSpec, Firmware, Guest, NetworkInterface, Plan,
};
use drover_types::{format_size, is_ipv6_text};

use super::{Page, cores, protection, with_reason};
use crate::out::{
    human::{age, enum_name, or_dash, plural, short, short_or_dash, time_of},
    table::Table,
};

/// The domains and where they run.
pub(crate) fn domains(domains: &[Domain], now: SystemTime) -> String {
    let mut table =
        Table::new(&["NAME", "STATE", "NODE", "VCPUS", "MEMORY", "ADDRESSES", "AGE", "REASON"]);
    for domain in domains {
        let spec = domain.spec.clone().unwrap_or_default();
        table.row(vec![
            short(&domain.name).to_owned(),
            state_text(domain),
            short_or_dash(&domain.node),
            spec.vcpus.to_string(),
            format_size(spec.memory_bytes),
            or_dash(&super::nat::public_addresses(domain)),
            age(domain.create_time.as_ref(), now),
            domain.state_reason.clone(),
        ]);
    }
    let names = domains.iter().map(|it| it.metadata.clone().unwrap_or_default().display_name);
    table.optional_column("DISPLAY NAME", names);
    table.render()
}

/// One domain with the policies of its plan, and how its node was chosen.
pub(crate) fn domain(domain: &Domain, plan: Option<&Plan>, now: SystemTime) -> String {
    let spec = domain.spec.clone().unwrap_or_default();
    let boot = spec.boot.clone().unwrap_or_default();
    let mut page = Page::default();
    page.line("domain", short(&domain.name));
    page.text.extend(domain.metadata.as_ref().map(super::metadata));
    page.line("state", &with_reason(&state_text(domain), &domain.state_reason));
    page.line("rescue", &rescue_text(domain));
    page.line("import source", &domain.import_source);
    // Tenants see neither.
    if !domain.node.is_empty() || domain.epoch != 0 {
        page.line("node", &format!("{}, epoch {}", short_or_dash(&domain.node), domain.epoch));
    }
    page.line("desired state", &enum_name(domain.desired_power().as_str_name(), "POWER_STATE_"));
    page.line("external id", &domain.external_id);
    page.text.extend(domain.contract.as_ref().map(super::contract));
    page.line("size", &format!("{} vCPU, {}", spec.vcpus, format_size(spec.memory_bytes)));
    page.line("next start", &next_text(domain, &spec));
    page.line("addresses", &domain.addresses.join(" "));
    super::nat::add_lines(&mut page, domain);
    page.line("floating", &domain.floating_addresses.join(" "));
    let forwarding: Vec<_> = domain.forwarding_nodes.iter().map(|node| short(node)).collect();
    page.line("forwarded by", &forwarding.join(" "));
    for disk in &spec.disks {
        match disk.cd_drive {
            0 => page.line("disk", &disk_text(disk)),
            drive => page.line(&format!("cd drive {drive}"), &disk_text(disk)),
        }
    }
    for interface in &spec.interfaces {
        page.line("interface", &interface_text(interface));
    }
    page.line("cloud-init", &spec.cloud_init.as_ref().map(seed_text).unwrap_or_default());
    if domain.machine_version != 0 {
        page.line("machine", &format!("version {}", domain.machine_version));
    }
    let firmware = match boot.firmware() {
        Firmware::Unspecified => domain.firmware(),
        firmware => firmware,
    };
    match firmware {
        Firmware::Unspecified if boot.kernel.is_empty() && spec.paravirtual => {
            page.line("kernel", "the provider's on a paravirtual node, or else from the first disk")
        }
        Firmware::Unspecified if boot.kernel.is_empty() => {
            page.line("kernel", "from the first disk")
        }
        Firmware::Unspecified => page.line("kernel", &boot.kernel),
        firmware => {
            let name = enum_name(firmware.as_str_name(), "FIRMWARE_");
            page.line("firmware", &with_reason(&name, &domain.firmware_reason));
        }
    }
    match boot.order() {
        BootOrder::CdFirst => page.line("boot order", "cd, disk"),
        BootOrder::Unspecified if spec.disks.iter().any(|disk| disk.cdrom) => {
            page.line("boot order", "disk, cd");
        }
        BootOrder::Unspecified => {}
    }
    page.line("initramfs", &boot.initramfs);
    page.line("command line", &boot.command_line);
    page.line("guest system", &enum_name(spec.guest_system().as_str_name(), "GUEST_SYSTEM_"));
    let hints =
        spec.disabled_hyper_v_hints().map(|it| enum_name(it.as_str_name(), "HYPER_V_HINT_"));
    page.line("disabled hints", &hints.collect::<Vec<_>>().join(", "));
    let by_uefi = spec.boot.iter().any(|boot| boot.firmware() == drover_proto::v1::Firmware::Uefi);
    let tpm = if by_uefi { "2.0" } else { "2.0, but only when it boots with UEFI" };
    page.line("tpm", if spec.tpm { tpm } else { "" });
    page.line("paravirtual", if spec.paravirtual { "allowed" } else { "" });
    page.line("smbios uuid", &spec.smbios_uuid);
    page.line("cpu name", &domain.cpu_name);
    page.line("platform", &enum_name(spec.platform().as_str_name(), "PLATFORM_"));
    if spec.cpu_cap_percent != 0 {
        page.line("cpu cap", &format!("{} % of one CPU", spec.cpu_cap_percent));
    }
    let balance = domain.usage.and_then(|usage| usage.cpu_credit_seconds);
    page.line("cpu credits", &super::inspect::cpu_credits(spec.cpu_credits, balance));
    page.line("clock zone", &spec.clock_zone);
    if domain.clock_offset_seconds != 0 {
        page.line("clock offset", &format!("{:+} s", domain.clock_offset_seconds));
    }
    page.line("drain policy", &enum_name(spec.drain_policy().as_str_name(), "DRAIN_POLICY_"));
    page.line("backup", &protection::domain_backup(&spec, plan));
    page.line("replication", &protection::domain_replication(&spec, plan));
    page.line(
        "replica",
        &domain.replica.as_deref().map(protection::replica_status).unwrap_or_default(),
    );
    page.line("failover", &protection::domain_failover(&spec, plan, domain.failover_ready));
    if let Some(usage) = &domain.usage {
        let memory = format_size(usage.memory_resident_bytes);
        let uptime = time_of(usage.uptime.as_ref());
        page.line("usage", &format!("{}, {memory}, up {uptime}", cores(usage.cpu_millicores)));
        page.line("cpu wait", &usage.cpu_wait_millicores.map(cores).unwrap_or_default());
    }
    page.line("last exit", &enum_name(domain.last_exit().as_str_name(), "EXIT_REASON_"));
    for (key, value) in &spec.labels {
        page.line("label", &format!("{key}={value}"));
    }
    page.line("location", short(&spec.location));
    let rules = spec.placement.clone().unwrap_or_default();
    for label in &rules.node_labels {
        page.line("node selector", label);
    }
    for rule in &rules.groups {
        let by = match rule.node_label.as_str() {
            "" => String::new(),
            label => format!(", by {label}"),
        };
        let soft = if rule.soft { ", soft" } else { "" };
        let label = if rule.together { "affinity" } else { "anti-affinity" };
        page.line(label, &format!("group {}{by}{soft}", rule.group));
    }
    page.line("operation", short(&domain.operation));
    page.line("created", &format!("{} ago", age(domain.create_time.as_ref(), now)));
    page.line("uid", &domain.uid);
    page.line("generation", &domain.generation_id);
    if let Some(placement) = &domain.placement {
        let when = age(placement.time.as_ref(), now);
        let chosen = short_or_dash(&placement.node);
        page.line("placed", &format!("{chosen}, score {:.3}, {when} ago", placement.score));
        page.line("reason", &placement.reason);
        for rejected in &placement.rejected {
            page.line("rejected", &format!("{}: {}", short(&rejected.node), rejected.reason));
        }
    }
    page.text
}

/// `running`, or `running (rescue)`.
fn state_text(domain: &Domain) -> String {
    let state = enum_name(domain.state().as_str_name(), "DOMAIN_STATE_");
    match &domain.contract {
        Some(contract) if contract.terminate_time.is_some() => format!("{state} (terminated)"),
        Some(contract) if contract.suspension.is_some() => format!("{state} (suspended)"),
        Some(contract) if contract.isolation.is_some() => format!("{state} (isolated)"),
        _ if !domain.rescue_image.is_empty() => format!("{state} (rescue)"),
        _ => state,
    }
}

fn rescue_text(domain: &Domain) -> String {
    match short(&domain.rescue_image) {
        "" => String::new(),
        image => format!("boots from {image}, with its own disks attached"),
    }
}

/// The pending size for the next start, such as `4 vCPU, 8 GiB`; empty if unchanged.
fn next_text(domain: &Domain, spec: &DomainSpec) -> String {
    let or = |next, now| if next == 0 { now } else { next };
    let vcpus = or(domain.next_vcpus, spec.vcpus);
    let memory = match domain.next_memory_bytes {
        0 => spec.memory_bytes,
        next => next,
    };
    match (vcpus, memory) == (spec.vcpus, spec.memory_bytes) {
        true => String::new(),
        false => format!("{vcpus} vCPU, {}", format_size(memory)),
    }
}

/// The guest agent's report. Control characters are removed, because the guest is untrusted.
pub(crate) fn guest(domain: &str, guest: &Guest) -> String {
    let plain = |text: &str| text.chars().filter(|c| !c.is_control()).collect::<String>();
    let mut page = Page::default();
    page.line("domain", short(domain));
    page.line("host name", &plain(&guest.host_name));
    page.line("system", &plain(&guest.operating_system));
    page.line("kernel", &plain(&guest.kernel));
    for interface in &guest.interfaces {
        let mac = if interface.mac.is_empty() { "" } else { &format!(" {}", interface.mac) };
        let text = format!("{}{mac}", interface.name);
        page.line("interface", &plain(&with_reason(&text, &interface.addresses.join(", "))));
    }
    page.text
}

/// `web1-0: 10 GiB in ssd, from debian13, read-only, 500 requests/s`.
fn disk_text(disk: &Disk) -> String {
    let size = match disk.size_bytes {
        0 => "the image's size".to_owned(),
        bytes => format_size(bytes),
    };
    let pool = if disk.pool.is_empty() { "" } else { &format!(" in {}", disk.pool) };
    let mut parts = vec![format!("{}: {size}{pool}", short_or_dash(&disk.volume))];
    parts.push(match disk.image.as_str() {
        _ if disk.uefi_variables => "for UEFI variables".to_owned(),
        image if disk.cdrom => format!("installation media {}", short(image)),
        // A blank disk and an imported one have the same specification.
        "" => "no image".to_owned(),
        image => format!("from {}", short(image)),
    });
    if !disk.xen_device.is_empty() {
        parts.push(format!("as {}", disk.xen_device));
    }
    parts.extend(kind_text(disk.bus().as_str_name(), disk.next_bus().as_str_name(), "DISK_BUS_"));
    if !disk.serial.is_empty() {
        parts.push(format!("serial {}", disk.serial));
    }
    if disk.read_only {
        parts.push("read-only".to_owned());
    }
    let limits = disk.limits.unwrap_or_default();
    if limits.requests_per_second > 0 {
        parts.push(format!("{} requests/s", limits.requests_per_second));
    }
    if limits.bytes_per_second > 0 {
        parts.push(format!("{}/s", format_size(limits.bytes_per_second)));
    }
    parts.join(", ")
}

/// `sata`, or `sata (virtio from the next start)`; `None` for a device that is and stays virtio.
fn kind_text(now: &str, next: &str, prefix: &str) -> Option<String> {
    match (enum_name(now, prefix).as_str(), enum_name(next, prefix).as_str()) {
        ("-", "-") => None,
        (now, "-") => Some(now.to_owned()),
        ("-", next) => Some(format!("virtio ({next} from the next start)")),
        (now, next) => Some(format!("{now} ({next} from the next start)")),
    }
}

/// `52:54:00:00:00:01 in lan on br0: 10.0.0.5/24, gateway 10.0.0.1`.
fn interface_text(interface: &NetworkInterface) -> String {
    let mut text = or_dash(&interface.mac);
    if !interface.network.is_empty() {
        text = format!("{text} in {}", short(&interface.network));
    }
    let bridge = if interface.bridge.is_empty() { "the node's bridge" } else { &interface.bridge };
    let with_prefix = |address: &String| {
        let is_ipv6 = is_ipv6_text(address);
        match if is_ipv6 { interface.ipv6_prefix_length } else { interface.prefix_length } {
            0 => address.clone(),
            length => format!("{address}/{length}"),
        }
    };
    let mut parts: Vec<_> = interface.addresses.iter().map(with_prefix).collect();
    parts.extend(interface.ipv6_prefixes.iter().map(|prefix| format!("prefix {prefix}")));
    for gateway in [&interface.gateway, &interface.ipv6_gateway] {
        if !gateway.is_empty() {
            parts.push(format!("gateway {gateway}"));
        }
    }
    if interface.mtu != 0 {
        parts.push(format!("MTU {}", interface.mtu));
    }
    if !interface.name_servers.is_empty() {
        parts.push(format!("name servers {}", interface.name_servers.join(" ")));
    }
    let (model, next) = (interface.model().as_str_name(), interface.next_model().as_str_name());
    parts.extend(kind_text(model, next, "INTERFACE_MODEL_"));
    if interface.pci_bus != 0 {
        parts.push(format!("PCI bus {}, slot {}", interface.pci_bus, interface.slot));
    } else if interface.slot != 0 {
        parts.push(format!("PCI slot {}", interface.slot));
    }
    let vlan =
        if interface.vlan == 0 { String::new() } else { format!(", VLAN {}", interface.vlan) };
    with_reason(&format!("{text} on {bridge}{vlan}"), &parts.join(", "))
}

/// The cloud-init seed without its secrets: `host name web1, 2 SSH keys, 1.2 KiB of user data`.
fn seed_text(seed: &CloudInit) -> String {
    let mut parts = Vec::new();
    if !seed.host_name.is_empty() {
        parts.push(format!("host name {}", seed.host_name));
    }
    parts.push(plural(seed.ssh_authorized_keys.len(), "SSH key"));
    if !seed.user_data.is_empty() {
        parts.push(format!("{} of user data", format_size(seed.user_data.len() as u64)));
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_proto::v1::{DiskLimits, DomainState, GuestInterface};

    #[test]
    fn a_domain_shows_its_cd_drives_boot_order_and_clock_offset() {
        let image = "images/drivers".to_owned();
        let disks = vec![Disk { image, cdrom: true, cd_drive: 2, ..Disk::default() }];
        let mut spec = DomainSpec { disks, ..DomainSpec::default() };
        spec.boot.get_or_insert_default().set_order(BootOrder::CdFirst);
        let shown = Domain { spec: Some(spec), clock_offset_seconds: 3600, ..Domain::default() };
        let page = domain(&shown, None, SystemTime::UNIX_EPOCH);
        let lines =
            [("cd drive 2", "drivers"), ("boot order", "cd, disk"), ("clock offset", "+3600 s")];
        for (label, value) in lines {
            let is_it = |line: &str| line.starts_with(label) && line.contains(value);
            assert!(page.lines().any(is_it), "{label}: {page}");
        }
    }

    /// Rescue mode and a pending size are shown only when they apply.
    #[test]
    fn a_domain_shows_rescue_and_its_next_size() {
        let spec = DomainSpec { vcpus: 2, memory_bytes: 1 << 30, ..DomainSpec::default() };
        let mut plain =
            Domain { name: "domains/web1".to_owned(), spec: Some(spec), ..Domain::default() };
        plain.set_state(DomainState::Saved);
        let text = domain(&plain, None, SystemTime::UNIX_EPOCH);
        assert!(text.contains("state         saved\n"), "{text}");
        assert!(!text.contains("rescue") && !text.contains("next start"), "{text}");
        let mut changed = Domain {
            rescue_image: "images/rescue".to_owned(),
            next_memory_bytes: 4 << 30,
            ..plain.clone()
        };
        changed.set_state(DomainState::Running);
        let text = domain(&changed, None, SystemTime::UNIX_EPOCH);
        for line in [
            "state         running (rescue)",
            "rescue        boots from rescue, with its own disks attached",
            "next start    2 vCPU, 4 GiB",
        ] {
            assert!(text.lines().any(|l| l == line), "no \"{line}\" in\n{text}");
        }
        assert!(domains(&[changed], SystemTime::UNIX_EPOCH).contains("running (rescue)"));
    }

    /// A guest cannot send escape sequences to the operator's terminal.
    #[test]
    fn guest_control_characters_are_removed() {
        let interface = GuestInterface {
            name: "ens3".to_owned(),
            mac: "52:54:00:00:00:01".to_owned(),
            addresses: vec!["10.0.0.5/24".to_owned(), "fe80::1/64".to_owned()],
        };
        let said = Guest {
            host_name: "web\u{1b}[2J1\n".to_owned(),
            interfaces: vec![interface],
            ..Guest::default()
        };
        let text = guest("domains/web1", &said);
        assert_eq!(
            text,
            "domain        web1\nhost name     web[2J1\n\
             interface     ens3 52:54:00:00:00:01: 10.0.0.5/24, fe80::1/64\n"
        );
    }

    /// The output shows each disk's pool and each address.
    #[test]
    fn a_domain_shows_its_disks_and_networks() {
        let root = Disk {
            volume: "volumes/web1-0".to_owned(),
            pool: "ssd".to_owned(),
            size_bytes: 10 << 30,
            image: "images/debian13".to_owned(),
            ..Disk::default()
        };
        let data = Disk {
            volume: "volumes/web1-1".to_owned(),
            size_bytes: 5 << 30,
            read_only: true,
            limits: Some(DiskLimits {
                requests_per_second: 500,
                bytes_per_second: 100 << 20,
                ..DiskLimits::default()
            }),
            ..Disk::default()
        };
        let lan = NetworkInterface {
            model: 0,
            next_model: 0,
            pci_bus: 0,
            slot: 0,
            slot_gap: 0,
            routes: Vec::new(),
            nat: None,
            mtu: 0,
            vlan: 0,
            from_other_networks: Vec::new(),
            ipv6_prefixes: vec!["2001:db8::/64".to_owned()],
            mac: "52:54:00:00:00:01".to_owned(),
            bridge: "br0".to_owned(),
            addresses: vec!["10.0.0.5".to_owned(), "2001:db8::5".to_owned()],
            network: "networks/lan".to_owned(),
            prefix_length: 24,
            ipv6_prefix_length: 64,
            ipv6_gateway: "fe80::1".to_owned(),
            gateway: "10.0.0.1".to_owned(),
            name_servers: vec!["10.0.0.53".to_owned()],
        };
        let bare = NetworkInterface { mac: "52:54:00:00:00:02".to_owned(), ..Default::default() };
        let seed = CloudInit {
            host_name: "www".to_owned(),
            ssh_authorized_keys: vec!["ssh-ed25519 AAAA".to_owned()],
            user_data: "#cloud-config\npassword: secret\n".to_owned(),
        };
        let domain_with_all = Domain {
            name: "domains/web1".to_owned(),
            spec: Some(DomainSpec {
                disks: vec![root, data],
                interfaces: vec![lan, bare],
                cloud_init: Some(seed),
                ..DomainSpec::default()
            }),
            floating_addresses: vec!["203.0.113.9".to_owned()],
            forwarding_nodes: vec!["nodes/host1".to_owned()],
            ..Domain::default()
        };
        let text = domain(&domain_with_all, None, SystemTime::UNIX_EPOCH);
        for line in [
            "disk          web1-0: 10 GiB in ssd, from debian13",
            "disk          web1-1: 5 GiB, no image, read-only, \
             500 requests/s, 100 MiB/s",
            "interface     52:54:00:00:00:01 in lan on br0: 10.0.0.5/24, 2001:db8::5/64, \
             prefix 2001:db8::/64, gateway 10.0.0.1, gateway fe80::1, name servers 10.0.0.53",
            "floating      203.0.113.9",
            "forwarded by  host1",
            "interface     52:54:00:00:00:02 on the node's bridge",
            "cloud-init    host name www, 1 SSH key, 31 B of user data",
            "kernel        from the first disk",
        ] {
            assert!(text.lines().any(|l| l == line), "no \"{line}\" in\n{text}");
        }
        assert!(!text.contains("secret") && !text.contains("epoch"), "{text}");
    }
}
