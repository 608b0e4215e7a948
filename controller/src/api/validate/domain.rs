//! Validates domain specifications, updates and resize requests.

use std::collections::BTreeMap;

use drover_proto::v1::{
    Boot, BootOrder, CpuCredits, DomainSpec, DrainPolicy, Firmware, GuestSystem, HyperVHint,
    PlacementRules, Platform, ResizeDomainRequest, RestartPolicy, SystemSettings,
};
use drover_types::{
    CommandLine, CpuCap, DISKS_MAX, DiskBytes, DomainId, INTERFACES_MAX, LABELS_MAX, Label,
    MemoryBytes, NodePath, TimeZone, Vcpus, check_line,
};

use super::super::errors::{excerpt, invalid};
use super::{at, backup, cloud_init, devices, disks, firewall, maybe_location, network};
use crate::model::NetworkPool;
use crate::store::Txn;
use crate::workflows::domain::resize::Resize;
use crate::workflows::domain::update::Fields;
use crate::workflows::{Context, Refusal};

/// Maximum number of node labels, and of groups, in a domain's placement rules.
const RULES_MAX: usize = 8;

/// Validates a new domain's spec and fills in defaults.
///
/// The returned transaction guards the addresses assigned to its interfaces.
pub(in crate::api) fn spec(
    cx: &Context<'_>,
    given: Option<&DomainSpec>,
) -> Result<(DomainSpec, Txn), Refusal> {
    spec_with_pools(cx, given, |_, _| true)
}

/// Like [`spec`], and allocates only from the pools that `is_used` selects for an interface's index.
pub(in crate::api) fn spec_with_pools(
    cx: &Context<'_>,
    given: Option<&DomainSpec>,
    is_used: impl Fn(usize, &NetworkPool) -> bool,
) -> Result<(DomainSpec, Txn), Refusal> {
    let Some(given) = given else {
        return Err(invalid("domain.spec", "", "a spec with vcpus, memory_bytes and boot"));
    };
    let mut spec = DomainSpec { tpm_id: String::new(), ..given.clone() };
    crate::workflows::storage::install::apply_to_new(cx, &mut spec)?;
    Vcpus::try_from(spec.vcpus).map_err(at("domain.spec.vcpus"))?;
    MemoryBytes::try_from(spec.memory_bytes).map_err(at("domain.spec.memory_bytes"))?;
    changeable_settings(&mut spec)?;
    boot(spec.boot.as_ref(), !spec.disks.is_empty())?;
    policy::<GuestSystem>("domain.spec.guest_system", spec.guest_system)?;
    platform(&spec)?;
    let gaps = spec.interfaces.iter().map(|nic| u64::from(nic.slot_gap)).sum::<u64>();
    if gaps >= INTERFACES_MAX as u64 {
        let expected = format!("less than {INTERFACES_MAX} in all interfaces together");
        return Err(invalid("domain.spec.interfaces.slot_gap", &gaps.to_string(), &expected));
    }
    if !spec.clock_zone.is_empty() {
        let zone: TimeZone = spec.clock_zone.parse().map_err(at("domain.spec.clock_zone"))?;
        spec.clock_zone = zone.to_string();
    }
    disks::disks(&spec.disks)?;
    devices::new(&mut spec)?;
    if let Some(given) = &mut spec.cloud_init {
        *given = cloud_init::cloud_init("domain.spec.cloud_init", given)?;
    }
    spec.firewall = firewall::new(spec.firewall.take())?;
    super::nat::forwards(&spec.port_forwards)?;
    let addresses = network::interfaces(cx, &mut spec.interfaces, is_used)?;
    Ok((spec, addresses))
}

/// Validates the `import_source` of a new domain.
pub(in crate::api) fn import_source(source: &str, leave_stopped: bool) -> Result<(), Refusal> {
    check_line(source).map_err(at("domain.import_source"))?;
    if source.is_empty() || leave_stopped {
        return Ok(());
    }
    Err(invalid("leave_stopped", "false", "true for a domain with an import_source"))
}

/// Validates a resize request. The workflow checks it against the domain's current size.
pub(in crate::api) fn resize(given: &ResizeDomainRequest) -> Result<Resize, Refusal> {
    if given.vcpus == 0 && given.memory_bytes == 0 && given.disks.is_empty() {
        let expected = "a value for at least one of vcpus, memory_bytes and disks";
        return Err(invalid("vcpus", "0", expected));
    }
    if given.vcpus != 0 {
        Vcpus::try_from(given.vcpus).map_err(at("vcpus"))?;
    }
    if given.memory_bytes != 0 {
        MemoryBytes::try_from(given.memory_bytes).map_err(at("memory_bytes"))?;
    }
    if given.disks.len() > DISKS_MAX {
        let expected = format!("at most {DISKS_MAX}");
        return Err(invalid("disks", &given.disks.len().to_string(), &expected));
    }
    for (index, disk) in given.disks.iter().enumerate() {
        let field = |name: &str| format!("disks[{index}].{name}");
        if given.disks[..index].iter().any(|before| before.disk == disk.disk) {
            let expected = "each disk at most once";
            return Err(invalid(&field("disk"), &disk.disk.to_string(), expected));
        }
        if disk.size_bytes != 0 {
            DiskBytes::try_from(disk.size_bytes).map_err(at(&field("size_bytes")))?;
        }
        match &disk.limits {
            Some(limits) => disks::disk_limits(&field("limits"), limits)?,
            None if disk.size_bytes == 0 => {
                let expected = "a new size or new limits";
                return Err(invalid(&field("size_bytes"), "0", expected));
            }
            None => {}
        }
    }
    let ResizeDomainRequest { vcpus, memory_bytes, disks, .. } = given.clone();
    Ok(Resize { vcpus, memory_bytes, disks, in_background: false })
}

/// Validates label filters: `KEY=VALUE`, or `KEY` for any value.
pub(in crate::api) fn label_filters(given: &[String]) -> Result<(), Refusal> {
    if given.len() > LABELS_MAX {
        let expected = format!("at most {LABELS_MAX}, the label limit of a domain");
        return Err(invalid("labels", &given.len().to_string(), &expected));
    }
    for (index, filter) in given.iter().enumerate() {
        let (key, value) = filter.split_once('=').unwrap_or((filter, ""));
        Label::new(key, value).map_err(at(&format!("labels[{index}]")))?;
    }
    Ok(())
}

/// Whether any of the domain's labels matches the filter.
pub(in crate::api) fn has_label(spec: &DomainSpec, filter: &str) -> bool {
    // Older releases accepted '=' in a key, so the filter cannot be split at the first '='.
    spec.labels.iter().any(|(key, value)| match filter.strip_prefix(key.as_str()) {
        Some("") => true,
        Some(rest) => rest.strip_prefix('=') == Some(value),
        None => false,
    })
}

/// Validates the settings of SetSystem.
pub(in crate::api) fn system(given: Option<SystemSettings>) -> Result<SystemSettings, Refusal> {
    let system = given.ok_or_else(|| invalid("system", "", "a guest system, firmware and TPM"))?;
    policy::<GuestSystem>("system.guest_system", system.guest_system)?;
    policy::<Firmware>("system.firmware", system.firmware)?;
    let bus = ("system.disk_bus", &[system.disk_bus][..]);
    devices::device_kinds(bus, ("system.interface_model", &[system.interface_model]))?;
    Ok(system)
}

/// Validates the hints, and removes duplicates.
fn hyper_v_hints(hints: &mut Vec<i32>) -> Result<(), Refusal> {
    hints.sort_unstable();
    hints.dedup();
    hints.retain(|hint| *hint != 0);
    let field = "domain.spec.disabled_hyper_v_hints";
    hints.iter().try_for_each(|hint| policy::<HyperVHint>(field, *hint))
}

fn boot_enums(boot: &Boot) -> Result<(), Refusal> {
    policy::<Firmware>("domain.spec.boot.firmware", boot.firmware)?;
    policy::<BootOrder>("domain.spec.boot.order", boot.order)
}

fn boot(boot: Option<&Boot>, has_disks: bool) -> Result<(), Refusal> {
    let boot = boot.cloned().unwrap_or_default();
    if boot.firmware() != Firmware::Unspecified {
        let others = [
            ("kernel", &boot.kernel),
            ("initramfs", &boot.initramfs),
            ("command_line", &boot.command_line),
        ];
        // The marker of a test guest is no file.
        let others = &others[usize::from(boot.kernel == drover_types::TEST_GUEST_KERNEL)..];
        if let Some((field, value)) = others.iter().find(|(_, value)| !value.is_empty()) {
            let expected = "an empty value with firmware, which boots from the disks";
            return Err(invalid(&format!("domain.spec.boot.{field}"), &excerpt(value), expected));
        }
        if !has_disks {
            let expected = "FIRMWARE_UNSPECIFIED for a domain without disks";
            return Err(invalid(
                "domain.spec.boot.firmware",
                boot.firmware().as_str_name(),
                expected,
            ));
        }
        return Ok(());
    }
    if !boot.kernel.is_empty() {
        NodePath::parse(&boot.kernel).map_err(at("domain.spec.boot.kernel"))?;
    } else if !has_disks {
        let expected = "an absolute path on the node, because the domain has no disk to boot from";
        return Err(invalid("domain.spec.boot.kernel", "", expected));
    } else if !boot.initramfs.is_empty() {
        let expected = "an empty value unless a kernel is set (the disk provides both)";
        return Err(invalid("domain.spec.boot.initramfs", &excerpt(&boot.initramfs), expected));
    }
    if !boot.initramfs.is_empty() {
        NodePath::parse(&boot.initramfs).map_err(at("domain.spec.boot.initramfs"))?;
    }
    CommandLine::parse(&boot.command_line).map_err(at("domain.spec.boot.command_line"))?;
    Ok(())
}

/// Xen guests support neither firmware boot nor Windows.
fn platform(spec: &DomainSpec) -> Result<(), Refusal> {
    policy::<Platform>("domain.spec.platform", spec.platform)?;
    super::disks::xen_devices(&spec.disks, spec.platform())?;
    if spec.platform() != Platform::Xen {
        return Ok(());
    }
    let firmware = spec.boot.as_ref().map(Boot::firmware).unwrap_or_default();
    if firmware != Firmware::Unspecified {
        let expected = "no firmware with PLATFORM_XEN, which boots the kernel directly";
        return Err(invalid("domain.spec.boot.firmware", firmware.as_str_name(), expected));
    }
    if spec.guest_system() != GuestSystem::Unspecified {
        let expected = "no guest system with PLATFORM_XEN, which supports only Linux";
        let given = spec.guest_system().as_str_name();
        return Err(invalid("domain.spec.guest_system", given, expected));
    }
    Ok(())
}

pub(super) fn policy<T: TryFrom<i32>>(field: &str, value: i32) -> Result<(), Refusal> {
    match T::try_from(value) {
        Ok(_) => Ok(()),
        Err(_) => Err(invalid(field, &value.to_string(), "one of the enum's values")),
    }
}

pub(in crate::api) fn labels(
    field: &str,
    labels: &BTreeMap<String, String>,
) -> Result<(), Refusal> {
    if labels.len() > LABELS_MAX {
        let expected = format!("at most {LABELS_MAX} labels");
        return Err(invalid(field, &labels.len().to_string(), &expected));
    }
    for (key, value) in labels {
        Label::new(key, value).map_err(at(field))?;
    }
    Ok(())
}

/// Validates the `node_labels` of the message `field`.
pub(super) fn required_labels(field: &str, node_labels: &[String]) -> Result<(), Refusal> {
    firewall::at_most(&format!("{field}.node_labels"), node_labels.len(), RULES_MAX)?;
    for (index, label) in node_labels.iter().enumerate() {
        let field = format!("{field}.node_labels[{index}]");
        let Some((key, value)) = label.split_once('=') else {
            return Err(invalid(&field, &excerpt(label), "a node label, KEY=VALUE"));
        };
        Label::new(key, value).map_err(at(&field))?;
    }
    Ok(())
}

/// Validates placement rules.
fn placement(field: &str, rules: Option<&PlacementRules>) -> Result<(), Refusal> {
    let Some(PlacementRules { node_labels, groups }) = rules else { return Ok(()) };
    firewall::at_most(&format!("{field}.groups"), groups.len(), RULES_MAX)?;
    required_labels(field, node_labels)?;
    for (index, rule) in groups.iter().enumerate() {
        let field = |name: &str| format!("{field}.groups[{index}].{name}");
        DomainId::parse(&rule.group).map_err(at(&field("group")))?;
        if !rule.node_label.is_empty() {
            Label::new(&rule.node_label, "").map_err(at(&field("node_label")))?;
        }
        let again = groups[..index]
            .iter()
            .any(|other| (&other.group, &other.node_label) == (&rule.group, &rule.node_label));
        if again {
            let expected =
                "one rule per group and label: anti-affinity (apart) or affinity (together)";
            return Err(invalid(&field("group"), &rule.group, expected));
        }
    }
    Ok(())
}

/// Empty credits become none.
pub(super) fn cpu_credits(
    field: &str,
    given: Option<CpuCredits>,
) -> Result<Option<CpuCredits>, Refusal> {
    let given = given.filter(|credits| *credits != CpuCredits::default());
    if let Some(credits) = given {
        drover_types::check_cpu_credits(field, credits.baseline_percent, credits.budget_seconds)?;
    }
    Ok(given)
}

/// Validates an update and returns the fields that its mask selects.
pub(in crate::api) fn update(given: &mut DomainSpec, paths: &[String]) -> Result<Fields, Refusal> {
    let accepted = "one or more of spec.labels, spec.placement, spec.on_reboot, spec.on_crash, \
         spec.drain_policy, spec.cpu_cap_percent, spec.backup, spec.failover, spec.provider_rules, \
         spec.firewall (or spec.firewall.rules), spec.boot.order, spec.boot.firmware, \
         spec.guest_system, spec.tpm, spec.disabled_hyper_v_hints, spec.cpu_credits, \
         spec.replica, spec.paravirtual, spec.location, spec.disks.bus, spec.interfaces.model and \
         import_source; \
         use ResizeDomain to change sizes";
    let mut fields = Fields::default();
    for path in paths {
        match path.strip_prefix("spec.").unwrap_or(path) {
            "labels" => fields.labels = true,
            "placement" => fields.placement = true,
            "location" => fields.location = true,
            "on_reboot" => fields.on_reboot = true,
            "on_crash" => fields.on_crash = true,
            "drain_policy" => fields.drain_policy = true,
            "cpu_cap_percent" => fields.cpu_cap = true,
            "cpu_credits" => fields.cpu_credits = true,
            "paravirtual" => fields.paravirtual = true,
            "backup" => fields.backup = true,
            "failover" => fields.failover = true,
            "replica" => fields.replica = true,
            "firewall" => fields.firewall = true,
            "firewall.rules" => fields.firewall_rules = true,
            "provider_rules" => fields.provider_rules = true,
            "boot.order" => fields.boot_order = true,
            "boot.firmware" => fields.firmware = true,
            "guest_system" => fields.guest_system = true,
            "tpm" => fields.tpm = true,
            "disabled_hyper_v_hints" => fields.hyper_v_hints = true,
            "disks.bus" => fields.disk_buses = true,
            "interfaces.model" => fields.interface_models = true,
            "import_source" => fields.import_source = true,
            _ => return Err(invalid("update_mask", &excerpt(path), accepted)),
        }
    }
    if fields == Fields::default() {
        return Err(invalid("update_mask", "", accepted));
    }
    if fields.guest_system {
        policy::<GuestSystem>("domain.spec.guest_system", given.guest_system)?;
    }
    if fields.disk_buses || fields.interface_models {
        let buses: Vec<_> = given.disks.iter().map(|disk| disk.bus).collect();
        let models: Vec<_> = given.interfaces.iter().map(|nic| nic.model).collect();
        let models = ("domain.spec.interfaces.model", &models[..]);
        devices::device_kinds(("domain.spec.disks.bus", &buses), models)?;
    }
    changeable_settings(given)?;
    given.firewall = firewall::firewall(given.firewall.take())?;
    Ok(fields)
}

/// Validates and normalises the settings that both a creation and an update accept.
fn changeable_settings(spec: &mut DomainSpec) -> Result<(), Refusal> {
    spec.boot.iter().try_for_each(boot_enums)?;
    hyper_v_hints(&mut spec.disabled_hyper_v_hints)?;
    labels("domain.spec.labels", &spec.labels)?;
    placement("domain.spec.placement", spec.placement.as_ref())?;
    maybe_location("domain.spec.location", &spec.location)?;
    policy::<RestartPolicy>("domain.spec.on_reboot", spec.on_reboot)?;
    policy::<RestartPolicy>("domain.spec.on_crash", spec.on_crash)?;
    policy::<DrainPolicy>("domain.spec.drain_policy", spec.drain_policy)?;
    spec.cpu_credits = cpu_credits("domain.spec.cpu_credits", spec.cpu_credits)?;
    CpuCap::try_from(spec.cpu_cap_percent).map_err(at("domain.spec.cpu_cap_percent"))?;
    backup::policies("domain.spec", spec.backup.as_deref(), spec.failover)?;
    super::replica::policy("domain.spec", spec.replica.as_deref())?;
    spec.provider_rules = firewall::provider_rules("domain.spec", spec.provider_rules.take())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_names_a_label_or_its_key() {
        let labels = [("tier", "gold"), ("empty", ""), ("a=b", "c")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let spec = DomainSpec { labels: labels.into(), ..DomainSpec::default() };
        for filter in ["tier", "tier=gold", "empty", "empty=", "a=b", "a=b=c"] {
            assert_eq!(label_filters(&[filter.to_owned()]), Ok(()));
            assert!(has_label(&spec, filter), "{filter}");
        }
        for filter in ["tier=", "tier=silver", "tie", "tiers", "gold", "a"] {
            assert!(!has_label(&spec, filter), "{filter}");
        }
        let refused = label_filters(&["tier".into(), "=gold".into()]).unwrap_err().to_string();
        assert!(refused.starts_with("labels[1]: "), "{refused}");
    }
}
