//! A domain's virtual hardware: the machine version and CPU that it gets at a cold start, and the
//! nodes that can provide that hardware afterwards.
//!
//! An upgraded cluster keeps its machine version until an operator raises it. Otherwise the first
//! domain to start would prevent a rollback.

use std::collections::BTreeMap;

use drover_proto::v1::{BootOrder, CpuFeatures, DiskBus, DomainSpec, Firmware, GuestSystem};
use drover_types::{MachineVersion, ManagedBridge, Mtu, NodeId};

use super::agent_feature::AgentFeature;
use super::paravirtual::{self, is_paravirtual};
use super::{DomainRecord, NodeObservation, NodeRecord, Observed, World, records};

/// The sector size of ordinary disks, and of all disks from machine version 2.
const SECTOR_BYTES: u32 = 512;
/// The first PCI slot that supports hot-plug in every machine version.
pub(crate) const FIRST_HOT_PLUG_SLOT: u32 = 16;

/// The node's CPU as guests of this machine version see it; `None` if the node does not report it.
pub(crate) fn node_cpu(node: &NodeRecord, version: MachineVersion) -> Option<CpuFeatures> {
    let reported = if version.has_cpu_model() { &node.cpu_model } else { &node.cpu };
    Some(reported.clone()?.for_machine(version))
}

/// The CPU of a guest of machine version 1: its host's CPU, with some registers limited to `baseline`.
/// The host on which it booted is not recorded, so `host` is its present one.
fn with_host_model(baseline: &CpuFeatures, host: &CpuFeatures) -> CpuFeatures {
    let mut seen = host.clone();
    for word in &mut seen.words {
        let limit = baseline.words.iter().find(|limit| limit.position() == word.position());
        word.bits &= limit.map_or(u32::MAX, |limit| limit.bits);
    }
    seen
}

/// The sector size of a pool's volumes, if the node has reported it.
fn sector_bytes(node: Option<&NodeObservation>, pool: &str) -> Option<u32> {
    Some(node?.pools.get(pool)?.sector_bytes).filter(|bytes| *bytes != 0)
}

/// The name and MTU of a bridge, if the node has reported it. An empty name selects the node's
/// default bridge. A private network's bridge has none: it exists only while it has members.
pub(crate) fn bridge_mtu<'a>(
    node: &NodeRecord,
    seen: Option<&'a NodeObservation>,
    bridge: &str,
) -> Option<(&'a str, u32)> {
    if ManagedBridge::is_private(bridge) {
        return None;
    }
    let bridge = if bridge.is_empty() { &node.default_bridge } else { bridge };
    seen?.bridge_mtus.get_key_value(bridge).map(|(name, mtu)| (name.as_str(), *mtu))
}

/// Whether the specification has settings that agents without machine version 3 would ignore.
fn needs_hot_add_agent(spec: &DomainSpec) -> bool {
    spec.cpu_cap_percent != 0 || spec.interfaces.iter().any(|nic| nic.slot != 0)
}

/// Whether the specification puts the CD drives before the disks.
pub(crate) fn boots_cd_first(spec: &DomainSpec) -> bool {
    spec.boot.as_ref().is_some_and(|boot| boot.order() == BootOrder::CdFirst)
}

/// Whether an interface has a slot below those for hot-plug, which needs machine version 4.
fn has_low_slot(spec: &DomainSpec) -> bool {
    spec.interfaces.iter().any(|nic| (1..FIRST_HOT_PLUG_SLOT).contains(&nic.root_slot()))
}

/// Whether the guest has more disks than machine versions before 6 allow.
fn has_many_disks(spec: &DomainSpec) -> bool {
    spec.disks.iter().filter(|disk| !disk.uefi_variables).count()
        > MachineVersion::FIRST.disks_max()
}

/// Whether the specification has settings that agents without machine version 5 would ignore.
fn needs_version_5_agent(spec: &DomainSpec) -> bool {
    spec.tpm
        || !spec.disabled_hyper_v_hints.is_empty()
        || spec.interfaces.iter().any(|nic| nic.slot_gap != 0)
}

/// Whether a disk or an interface is, or will be, anything but a virtio device on PCI bus 0.
pub(super) fn has_other_devices(spec: &DomainSpec) -> bool {
    spec.disks.iter().any(|disk| disk.bus != 0 || disk.next_bus != 0)
        || spec.interfaces.iter().any(|nic| (nic.model, nic.next_model, nic.pci_bus) != (0, 0, 0))
}

/// Whether the specification needs machine version 7.
pub(crate) fn needs_device_choice(spec: &DomainSpec) -> bool {
    has_other_devices(spec)
        || !spec.smbios_uuid.is_empty()
        || spec.disks.iter().any(|disk| !disk.serial.is_empty())
}

/// The seed follows the first disk, for whose bus the guest has a driver. But Linux names SCSI disks in
/// the order in which their concurrent probes end, so there it could become `/dev/sda`. Distributions
/// with virtio-scsi also have virtio-blk.
fn seed_bus(spec: &DomainSpec) -> DiskBus {
    match (spec.disk_bus(), spec.guest_system()) {
        (DiskBus::Scsi, GuestSystem::Unspecified) => DiskBus::Unspecified,
        (bus, _) => bus,
    }
}

/// Whether the domain's guest has yet to get hardware that is in its specification.
pub(crate) fn awaits_hot_add(observed: &Observed, domain: &DomainRecord) -> bool {
    let Some(spec) = domain.spec.as_ref() else { return false };
    let has_grown = domain.boot_size.is_some() || spec.interfaces.iter().any(|nic| nic.slot != 0);
    let has = observed.domain(&domain.node, &domain.uid);
    let has = has.map(|has| (has.vcpus, has.memory_bytes, has.interface_count as usize));
    let interfaces = spec.interfaces.len() + domain.removed_interfaces.len();
    has_grown
        && !super::is_at_rest(domain)
        && has != Some((spec.vcpus, spec.memory_bytes, interfaces))
}

/// Whether the domain has a running or saved guest.
fn has_booted(domain: &DomainRecord) -> bool {
    !records::is_at_rest(domain) || records::has_memory(domain)
}

/// The hardware that a domain requires of a node.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct HardwareNeeds<'a> {
    version: MachineVersion,
    /// See [`needs_hot_add_agent`].
    hot_add_agent: bool,
    /// The boot order or an interface's slot needs machine version 4.
    pc_devices: bool,
    /// See [`needs_version_5_agent`].
    version_5_agent: bool,
    /// See [`has_many_disks`].
    many_disks: bool,
    /// See [`needs_device_choice`].
    device_choice: bool,
    tpm: bool,
    cpu_credits: bool,
    /// Why a paravirtual node cannot run the domain.
    paravirtual_obstacle: Option<&'static str>,
    /// The guest needs a seed for nuageinit.
    freebsd: bool,
    /// The guest may run only with a lease.
    lease: bool,
    /// The CPU of a running or saved guest.
    cpu: Option<&'a CpuFeatures>,
    /// The model of that guest's node, if the guest has machine version 1.
    host_model: Option<&'a CpuFeatures>,
    /// The sector size of each pool, if the guest sees it.
    sector_bytes: BTreeMap<&'a str, u32>,
    /// The bridge and MTU of each interface.
    mtus: Vec<(&'a str, u32)>,
}

impl<'a> HardwareNeeds<'a> {
    /// The needs of a domain that has no node yet.
    pub(crate) fn of_new(world: &World, spec: &'a DomainSpec) -> Self {
        Self::of_spec(spec, Firmware::Unspecified).at_start(world, world.machine_version())
    }

    /// Adds what a paravirtual node needs to start a guest of this machine version.
    fn at_start(mut self, world: &World, version: MachineVersion) -> Self {
        if !version.has_cpu_model() {
            self.paravirtual_obstacle.get_or_insert("is paravirtual, and needs machine version 2");
        }
        if world.paravirtual_kernel_id().is_none() {
            self.paravirtual_obstacle.get_or_insert(
                "has no guest kernel: run vpsctl cluster policy set paravirtual-kernel=IMAGE",
            );
        }
        self
    }

    fn of_spec(spec: &'a DomainSpec, detected: Firmware) -> Self {
        let nics = spec.interfaces.iter().filter(|nic| nic.mtu != 0);
        let mtus: Vec<_> = nics.map(|nic| (nic.bridge.as_str(), nic.mtu)).collect();
        Self {
            mtus,
            paravirtual_obstacle: paravirtual::obstacle(spec, detected),
            hot_add_agent: needs_hot_add_agent(spec),
            pc_devices: boots_cd_first(spec) || has_low_slot(spec),
            version_5_agent: needs_version_5_agent(spec),
            many_disks: has_many_disks(spec),
            device_choice: needs_device_choice(spec),
            tpm: spec.tpm,
            cpu_credits: spec.cpu_credits.is_some(),
            freebsd: spec.guest_system() == GuestSystem::Freebsd,
            ..Self::default()
        }
    }

    /// The needs of the domain's settings, without those of its disks and its running guest's CPU.
    pub(crate) fn of_settings(domain: &'a DomainRecord) -> Self {
        let needs = domain.spec.as_ref().map(|spec| Self::of_spec(spec, domain.firmware()));
        let mut needs = needs.unwrap_or_default();
        needs.version_5_agent |= !domain.removed_interfaces.is_empty();
        needs
    }

    /// The nodes that lack this hardware, each with the reason.
    pub(crate) fn excluded(&self, world: &World, observed: &Observed) -> BTreeMap<NodeId, String> {
        let nodes = world.nodes.iter().filter_map(|(id, row)| {
            Some((
                id.clone(),
                self.unmet_by(&row.value, observed.nodes.get(id).map(AsRef::as_ref))?,
            ))
        });
        nodes.collect()
    }

    /// Why this node cannot provide the hardware.
    pub(crate) fn unmet_by(
        &self,
        node: &NodeRecord,
        seen: Option<&NodeObservation>,
    ) -> Option<String> {
        if let Some(why) = self.paravirtual_obstacle.filter(|_| is_paravirtual(node)) {
            return Some(why.into());
        }
        if MachineVersion::from(node.machine_version) < self.version {
            let version = self.version;
            return Some(format!("does not support machine version {version}: upgrade its agent"));
        }
        if self.cpu_credits && !AgentFeature::CpuCredits.is_on(node) {
            return Some(AgentFeature::CpuCredits.missing());
        }
        if self.hot_add_agent && !MachineVersion::from(node.machine_version).has_hot_add() {
            let missing = "supports neither CPU caps nor added interfaces";
            return Some(format!("{missing}: upgrade its agent"));
        }
        if self.pc_devices && !MachineVersion::from(node.machine_version).has_pc_devices() {
            return Some("does not support machine version 4: upgrade its agent".into());
        }
        if self.version_5_agent && !MachineVersion::from(node.machine_version).has_pc_timers() {
            return Some("does not support machine version 5: upgrade its agent".into());
        }
        if self.many_disks && !MachineVersion::from(node.machine_version).has_many_disks() {
            return Some("does not support machine version 6: upgrade its agent".into());
        }
        if self.device_choice && !MachineVersion::from(node.machine_version).has_device_choice() {
            return Some("does not support machine version 7: upgrade its agent".into());
        }
        if self.tpm && !node.capacity.is_some_and(|capacity| capacity.tpm) {
            return Some(
                "has no TPM emulator: install the swtpm package on the node and restart its agent"
                    .into(),
            );
        }
        if self.freebsd && !AgentFeature::FreeBsd.is_on(node) {
            return Some(AgentFeature::FreeBsd.missing());
        }
        if self.lease && !AgentFeature::AutomaticRestart.is_on(node) {
            return Some(AgentFeature::AutomaticRestart.missing());
        }
        for (pool, needed) in &self.sector_bytes {
            if let Some(has) = sector_bytes(seen, pool).filter(|has| has != needed) {
                let remedy = match *needed {
                    SECTOR_BYTES => "stop the domain, and start it with machine version 2",
                    _ => "choose a node whose pool has the same sector size",
                };
                return Some(format!(
                    "its pool {pool} has {has}-byte sectors, but the domain needs {needed}: {remedy}"
                ));
            }
        }
        for &(bridge, needed) in &self.mtus {
            if let Some((name, has)) =
                bridge_mtu(node, seen, bridge).filter(|(_, has)| *has < needed)
            {
                return Some(format!(
                    "its bridge {name} has MTU {has}, but the domain needs {needed}"
                ));
            }
        }
        // A controller of 0.5.0 has stored all features that newer agents report.
        let guest = self.cpu?.clone().for_machine(self.version);
        node_cpu(node, self.version)?.incompatibility(&guest).or_else(|| {
            let guest = with_host_model(&guest, self.host_model?);
            node.cpu_model.as_ref()?.missing_mitigation(&guest)
        })
    }
}

impl World {
    /// The machine version that domains get at a cold start.
    #[must_use]
    pub fn machine_version(&self) -> MachineVersion {
        let policy = self.cluster.as_ref().and_then(|row| row.value.policy.as_ref());
        policy.map_or(0, |policy| policy.machine_version).into()
    }

    /// The CPU of a guest that starts on this node.
    #[must_use]
    pub fn cpu_baseline(&self, node: &NodeRecord, version: MachineVersion) -> Option<CpuFeatures> {
        let host = node_cpu(node, version)?;
        if is_paravirtual(node) {
            return Some(host);
        }
        let baseline = host.choose_baseline(self.baselines.get(&version)?).unwrap_or(&host);
        Some(CpuFeatures { tsc_khz: host.tsc_khz, tsc_scaling: false, ..baseline.clone() })
    }

    /// The effect on guests, if any, of adding a node with this CPU to others of its vendor.
    pub(crate) fn effect_on_baselines(
        &self,
        cpu: &CpuFeatures,
        version: MachineVersion,
    ) -> Option<String> {
        let all = self.baselines.get(&version).filter(|all| cpu.choose_baseline(all).is_none())?;
        let mut of_vendor = all.iter().filter(|baseline| baseline.vendor == cpu.vendor);
        let is_shared =
            |other: &&CpuFeatures| CpuFeatures::common([*other, cpu].into_iter()).is_some();
        let Some(before) = of_vendor.find(is_shared) else {
            let message = "the node's CPU needs other mitigations than the other nodes', and gets a \
                           baseline of its own: domains may have to be stopped to move between them";
            return Some(message.into());
        };
        let change = match cpu.missing(before) {
            Some(missing) => format!("lacks {missing}: these features are hidden from"),
            None => {
                format!("is affected by {}, which is mitigated by", cpu.unmitigated_in(before)?)
            }
        };
        Some(format!(
            "the node's CPU {change} domains started from now on; running domains cannot migrate to \
             this node until they are restarted"
        ))
    }

    /// The vulnerabilities of the domain's node that its running or saved guest does not mitigate.
    /// Releases before 0.6.0 started such guests, and new microcode can add a mitigation.
    pub(crate) fn unmitigated_by(&self, domain: &DomainRecord) -> Option<String> {
        let guest = domain.cpu.as_ref().filter(|_| has_booted(domain))?;
        let node = &self.nodes.get(&domain.node_id())?.value;
        node_cpu(node, domain.machine_version.into())?.unmitigated_in(guest)
    }

    /// The machine version of a domain's next boot, if its node supports it.
    pub(crate) fn next_machine_version(
        &self,
        observed: &Observed,
        domain: &DomainRecord,
    ) -> MachineVersion {
        let (current, mut wanted) =
            (MachineVersion::from(domain.machine_version), self.machine_version());
        // The policy may have been lowered since the domain got these devices.
        if domain.spec.iter().any(needs_device_choice) {
            wanted = wanted.max(MachineVersion::DEVICE_CHOICE);
        }
        // Partition tables count in sectors, so the sector size of an existing disk must not change.
        let keeps_sector_size = current.has_fixed_sector_size() == wanted.has_fixed_sector_size()
            || self.sector_sizes(observed, domain).all(|(_, bytes)| bytes == Some(SECTOR_BYTES));
        let keeps_slots = wanted.has_pc_devices() || !domain.spec.iter().any(has_low_slot);
        let keeps_tpm = wanted.has_pc_timers() || !domain.spec.iter().any(|spec| spec.tpm);
        let keeps_disks = wanted.has_many_disks() || !self.needs_many_disks(domain);
        let keeps_all = keeps_sector_size && keeps_slots && keeps_tpm && keeps_disks;
        if keeps_all { wanted } else { current }
    }

    /// Chooses the machine version, CPU and seed's bus for a domain's next boot on this node.
    pub fn choose_hardware(
        &self,
        observed: &Observed,
        node: &NodeRecord,
        domain: &mut DomainRecord,
    ) {
        let version = self.next_machine_version(observed, domain).min(node.machine_version.into());
        domain.set_seed_bus(domain.spec.as_ref().map(seed_bus).unwrap_or_default());
        domain.machine_version = version.stored();
        domain.cpu = self.cpu_baseline(node, version);
        let name = version.has_cpu_name().then(|| self.cpu_name(node, domain.cpu.as_ref()));
        domain.cpu_name = name.unwrap_or_default().to_owned();
    }

    /// Whether the domain's disks, with its rescue disk, need machine version 6.
    fn needs_many_disks(&self, domain: &DomainRecord) -> bool {
        let seen =
            self.disks_of(domain).filter(|(disk, _)| !disk.is_some_and(|it| it.uefi_variables));
        seen.count() > MachineVersion::FIRST.disks_max()
            || self.volumes_of(domain).any(|row| (1..FIRST_HOT_PLUG_SLOT).contains(&row.value.slot))
    }

    /// The name for a guest's CPU: the provider's, or else that of a node with the family and model
    /// that the guest sees.
    fn cpu_name<'a>(&'a self, own: &'a NodeRecord, cpu: Option<&CpuFeatures>) -> &'a str {
        let policy = self.cluster.as_ref().and_then(|row| row.value.policy.as_ref());
        let signature = |cpu: Option<&CpuFeatures>| cpu.map(|cpu| cpu.signature);
        let matches = |node: &&NodeRecord| {
            !node.cpu_name.is_empty() && signature(node.cpu_model.as_ref()) == signature(cpu)
        };
        let mut nodes = std::iter::once(own).chain(self.nodes.values().map(|row| &row.value));
        let chosen = policy.and_then(|policy| policy.cpu_name.as_deref());
        chosen.unwrap_or_else(|| &nodes.find(matches).unwrap_or(own).cpu_name)
    }

    /// The pools of the domain's disks, with their sector sizes on its node.
    fn sector_sizes<'a>(
        &'a self,
        observed: &'a Observed,
        domain: &'a DomainRecord,
    ) -> impl Iterator<Item = (&'a str, Option<u32>)> {
        let node = observed.nodes.get(&domain.node_id()).map(AsRef::as_ref);
        let pools = self.disks_of(domain).map(|(_, volume)| volume.value.pool.as_str());
        pools.map(move |pool| (pool, sector_bytes(node, pool)))
    }

    /// The bridge and MTU of each interface. A guest that is not given an MTU uses 1500, or was
    /// configured for the smaller one of its current bridge.
    fn mtus<'a>(&self, observed: &Observed, domain: &'a DomainRecord) -> Vec<(&'a str, u32)> {
        let id = domain.node_id();
        let assumed = |bridge: &str| {
            let seen = observed.nodes.get(&id).map(AsRef::as_ref);
            Some(bridge_mtu(&self.nodes.get(&id)?.value, seen, bridge)?.1.min(Mtu::ETHERNET))
        };
        let nics = domain.spec.iter().flat_map(|spec| &spec.interfaces);
        nics.filter_map(|nic| {
            Some((nic.bridge.as_str(), if nic.mtu == 0 { assumed(&nic.bridge)? } else { nic.mtu }))
        })
        .collect()
    }

    /// The hardware that a domain needs on any node that it moves to.
    pub(super) fn hardware_needs<'a>(
        &'a self,
        observed: &'a Observed,
        domain: &'a DomainRecord,
    ) -> HardwareNeeds<'a> {
        let version = MachineVersion::from(domain.machine_version);
        let node = self.nodes.get(&domain.node_id()).filter(|_| !version.has_cpu_model());
        let pools =
            self.sector_sizes(observed, domain).filter(|_| !version.has_fixed_sector_size());
        HardwareNeeds {
            version,
            lease: domain.lease_generation != 0,
            mtus: self.mtus(observed, domain),
            cpu: domain.cpu.as_ref().filter(|_| has_booted(domain)),
            host_model: node.and_then(|row| row.value.cpu_model.as_ref()),
            sector_bytes: pools.filter_map(|(pool, bytes)| Some((pool, bytes?))).collect(),
            ..HardwareNeeds::of_settings(domain).at_start(self, version)
        }
    }
}
