//! Updates a domain's labels, location, placement rules, policies, CPU cap, firewall, devices and boot
//! settings. Only a change of guest system, firmware or TPM needs a stopped domain.

use std::collections::BTreeMap;

use drover_proto::v1::{
    DomainSpec, EventSeverity, NetworkInterface, NodeRejection, Placement, SourceCheck,
    SystemSettings,
};
use drover_types::{DomainId, LABELS_MAX, Reason, Rejection};

use super::{cd_drives, devices, set_system, transfer};
use crate::model::{
    DomainRecord, TENANT_LABEL, boots_cd_first, has_memory, is_at_rest, is_importing, tenant_of,
};
use crate::scheduler::Rules;
use crate::store::Txn;
use crate::version::ClusterVersion;
use crate::workflows::base::checks::{check_etag, known_domain, require_hardware};
use crate::workflows::base::context::Context;
use crate::workflows::base::placement::admit_location;
use crate::workflows::base::policies::admit_backup_policy;
use crate::workflows::base::refusal::Refusal;
use crate::workflows::base::time::timestamp;
use crate::workflows::base::version_gate::require_version;
use crate::workflows::storage::content::resting;

/// The fields of a specification that an update changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    /// `labels`.
    pub labels: bool,
    /// `placement`.
    pub placement: bool,
    /// `location`.
    pub location: bool,
    /// `on_reboot`.
    pub on_reboot: bool,
    /// `on_crash`.
    pub on_crash: bool,
    /// `drain_policy`.
    pub drain_policy: bool,
    /// `cpu_cap_percent`.
    pub cpu_cap: bool,
    /// `cpu_credits`.
    pub cpu_credits: bool,
    /// `paravirtual`.
    pub paravirtual: bool,
    /// `backup`.
    pub backup: bool,
    /// `failover`.
    pub failover: bool,
    /// `replica`.
    pub replica: bool,
    /// `firewall`.
    pub firewall: bool,
    /// Only `firewall.rules`.
    pub firewall_rules: bool,
    /// `provider_rules`.
    pub provider_rules: bool,
    /// `boot.order`.
    pub boot_order: bool,
    /// `boot.firmware`.
    pub firmware: bool,
    /// `guest_system`.
    pub guest_system: bool,
    /// `tpm`.
    pub tpm: bool,
    /// `disabled_hyper_v_hints`.
    pub hyper_v_hints: bool,
    /// `bus` of the listed `disks`.
    pub disk_buses: bool,
    /// `model` of the listed `interfaces`.
    pub interface_models: bool,
    /// Clears the domain's `import_source`.
    pub import_source: bool,
}

/// Copies the selected fields from the validated `given`. A domain that violates its new placement
/// rules or location is not moved; its placement records the violation. A domain that leaves its
/// tenant is transferred before the other fields are set.
///
/// # Errors
/// The domain does not exist or cannot be transferred now, the etag is stale, or a controller is too
/// old.
pub fn update_domain(
    cx: &Context<'_>,
    id: &DomainId,
    given: &DomainSpec,
    fields: Fields,
    etag: &str,
) -> Result<Txn, Refusal> {
    let row = known_domain(cx, id)?;
    check_etag(&id.name(), etag, row.mod_revision)?;
    let mut domain = row.value.clone();
    let mut txn = Txn::new().term_is(cx.term);
    if fields.labels {
        txn = txn.and(set_labels(cx, &mut domain, &given.labels)?);
    }
    let held_check = source_check(&domain);
    let mut spec = domain.spec.take().unwrap_or_default();
    if fields.on_reboot {
        spec.on_reboot = given.on_reboot;
    }
    if fields.on_crash {
        spec.on_crash = given.on_crash;
    }
    if fields.drain_policy {
        spec.drain_policy = given.drain_policy;
    }
    if fields.backup {
        spec.backup.clone_from(&given.backup);
        txn = admit_backup_policy(cx, txn, spec.backup.as_deref())?;
    }
    if fields.replica {
        spec.replica.clone_from(&given.replica);
    }
    if fields.failover {
        spec.failover = given.failover;
    }
    let mut firewall = if fields.firewall { given.firewall.clone() } else { spec.firewall.clone() };
    if fields.firewall_rules {
        firewall.get_or_insert_default().rules = given.firewall.clone().unwrap_or_default().rules;
    }
    // Only an explicit SOURCE_CHECK_OFF ends anti-spoofing.
    if held_check != SourceCheck::Unspecified
        && firewall.as_ref().is_none_or(|new| new.source_check() == SourceCheck::Unspecified)
    {
        firewall.get_or_insert_default().set_source_check(held_check);
    }
    if spec.firewall != firewall {
        spec.firewall = firewall;
        // `source_check` is exempt from the gate only as the default of a new domain.
        txn = require_version(cx, ClusterVersion::Security, txn)?;
    }
    if fields.provider_rules {
        spec.provider_rules.clone_from(&given.provider_rules);
    }
    if fields.placement {
        spec.placement.clone_from(&given.placement);
    }
    let changes_location = fields.location && spec.location != given.location;
    if changes_location {
        spec.location.clone_from(&given.location);
        txn = admit_location(cx, txn, &spec.location)?;
    }
    let rules = Rules::of_spec(id, &spec);
    if changes_location || fields.placement && rules.is_some() {
        domain.placement = Some(evaluate_placement(cx, &row.value, &rules.unwrap_or_default()));
    }
    if fields.cpu_credits {
        spec.cpu_credits = given.cpu_credits;
    }
    if fields.paravirtual {
        spec.paravirtual = given.paravirtual;
    }
    if fields.cpu_cap {
        spec.cpu_cap_percent = given.cpu_cap_percent;
    }
    let boot = given.boot.clone().unwrap_or_default();
    if fields.boot_order {
        spec.boot.get_or_insert_default().order = boot.order;
    }
    if fields.hyper_v_hints {
        spec.disabled_hyper_v_hints.clone_from(&given.disabled_hyper_v_hints);
    }
    let stored = set_system::settings(&spec);
    domain.spec = Some(spec);
    if fields.guest_system || fields.firmware || fields.tpm {
        resting(cx, id)?;
        let system = SystemSettings {
            guest_system: if fields.guest_system {
                given.guest_system
            } else {
                stored.guest_system
            },
            firmware: if fields.firmware { boot.firmware } else { stored.firmware },
            tpm: if fields.tpm { given.tpm } else { stored.tpm },
            ..stored
        };
        let names = ["domain.spec.guest_system", "domain.spec.boot.firmware", "domain.spec.tpm"];
        set_system::apply(cx, &mut domain, system, names)?;
    }
    if fields.firmware {
        set_system::forget_detected_firmware(&mut domain);
    }
    if fields.disk_buses || fields.interface_models {
        change_devices(cx, &mut domain, given, fields)?;
    }
    if fields.import_source && is_importing(&domain) {
        domain.import_source.clear();
        // After the loss of its node, the reason describes that.
        if domain.left_on.is_empty() {
            domain.state_reason.clear();
        }
    }
    let adds_cap = fields.cpu_cap && given.cpu_cap_percent != 0;
    if adds_cap || fields.cpu_credits || fields.hyper_v_hints || fields.paravirtual {
        require_hardware(cx, &domain)?;
    }
    if let Some(spec) = domain.spec.as_ref().filter(|_| fields.boot_order && boots_cd_first(given))
    {
        cd_drives::check_bootable(spec, cx.world.machine_version(), cd_drives::CD_FIRST)?;
        require_hardware(cx, &domain)?;
    }
    if domain == row.value {
        return Ok(Txn::new());
    }
    if ends_source_check(&row.value, &domain) {
        let message = "anti-spoofing is off: the guest can send from any MAC and IP address";
        txn = txn.put(&cx.event(
            EventSeverity::Warning,
            id.name(),
            Reason::SourceCheckOff,
            message.into(),
        ));
    }
    if tenant_of(&row.value) != tenant_of(&domain) {
        let message = format!("from {:?} to {:?}", tenant_of(&row.value), tenant_of(&domain));
        txn = txn.put(&cx.event(EventSeverity::Info, id.name(), Reason::TenantChanged, message));
    }
    Ok(txn.unchanged(row).put(&domain))
}

/// Changes the kinds of the listed devices, at once if the domain has no machine that must keep them.
fn change_devices(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    given: &DomainSpec,
    fields: Fields,
) -> Result<(), Refusal> {
    let own = domain.spec.clone().unwrap_or_default();
    for (index, disk) in given.disks.iter().enumerate().filter(|_| fields.disk_buses) {
        let field = |name: &str| format!("domain.spec.disks[{index}].{name}");
        let Some(stored) = own.disks.iter().find(|stored| stored.volume == disk.volume) else {
            let accepted = "the volume of one of the domain's disks";
            return Err(Rejection::new(&disk.volume, accepted).at(field("volume")).into());
        };
        if !stored.has_bus() && !disk.bus().is_virtio() {
            let accepted = "the default for a CD or the UEFI variables";
            return Err(Rejection::new(disk.bus().as_str_name(), accepted).at(field("bus")).into());
        }
        devices::request_bus(
            cx,
            domain,
            |it| it.volume == disk.volume,
            (&field("bus"), disk.bus()),
        )?;
    }
    for (index, nic) in given.interfaces.iter().enumerate().filter(|_| fields.interface_models) {
        let field = |name: &str| format!("domain.spec.interfaces[{index}].{name}");
        let is_same = |stored: &NetworkInterface| stored.mac.eq_ignore_ascii_case(&nic.mac);
        if !own.interfaces.iter().any(is_same) {
            let accepted = "that of one of the domain's interfaces";
            return Err(Rejection::new(&nic.mac, accepted).at(field("mac")).into());
        }
        devices::request_model(cx, domain, is_same, (&field("model"), nic.model()))?;
    }
    if is_at_rest(domain) && !has_memory(domain) && domain.operation.is_empty() {
        devices::take_next(domain);
    }
    Ok(())
}

/// Whether a change turns a domain's anti-spoofing off.
#[must_use]
pub fn ends_source_check(before: &DomainRecord, after: &DomainRecord) -> bool {
    source_check(before) == SourceCheck::On && source_check(after) != SourceCheck::On
}

fn source_check(domain: &DomainRecord) -> SourceCheck {
    let firewall = domain.spec.as_ref().and_then(|spec| spec.firewall.as_ref());
    firewall.map(|firewall| firewall.source_check()).unwrap_or_default()
}

/// Replaces the labels. Access and billing depend on the label `tenant`, so it is kept when
/// omitted; an empty value removes it.
fn set_labels(
    cx: &Context<'_>,
    domain: &mut DomainRecord,
    given: &BTreeMap<String, String>,
) -> Result<Txn, Refusal> {
    let mut labels = given.clone();
    if labels.entry(TENANT_LABEL.into()).or_insert_with(|| tenant_of(domain).into()).is_empty() {
        labels.remove(TENANT_LABEL);
    }
    if labels.len() > LABELS_MAX {
        let accepted = format!("at most {LABELS_MAX} labels, including {TENANT_LABEL}");
        return Err(Rejection::new(labels.len(), accepted).at("domain.spec.labels").into());
    }
    let next = labels.get(TENANT_LABEL).map_or("", String::as_str);
    // The provider prepares a domain for its first tenant, who needs all of its settings.
    let txn = match ["", next].contains(&tenant_of(domain)) {
        true => Txn::new(),
        false => transfer::prepare(cx, domain, next)?,
    };
    domain.spec.get_or_insert_default().labels = labels;
    Ok(txn)
}

/// Evaluates the rules for the current node, which is listed as rejected for each violation.
fn evaluate_placement(cx: &Context<'_>, domain: &DomainRecord, rules: &Rules) -> Placement {
    let mut view = cx.cluster_view().into_owned();
    cx.world.add_groups(&mut view, &rules.rules);
    let id = domain.node_id();
    let stored = domain.placement.clone().unwrap_or_default();
    let broken = view.nodes.get(&id).into_iter().flat_map(|node| {
        let hard = rules.forbid(&view, &id, node);
        hard.into_iter().chain(rules.violated(&view, &id, node)).collect::<Vec<_>>()
    });
    let rejected = broken.map(|reason| NodeRejection { node: id.name(), reason }).collect();
    Placement { node: id.name(), rejected, time: Some(timestamp(cx.now.wall_ms)), ..stored }
}
