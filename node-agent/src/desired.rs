//! The desired state of one domain on this node: a parsed and validated `Assignment`.

use std::net::Ipv4Addr;
use std::time::Duration;

use drover_proto::agent::v1 as pb;
use drover_proto::v1::{
    BootOrder, CpuFeatures, DiskBus, DiskLimits, DomainSpec, Firmware, MigrationLimits, PowerState,
    RestartPolicy,
};
use drover_types::{CD_DRIVES, GRACE_MAX, MachineVersion, SERIAL_BYTES_MAX};
use drover_vmm_api::config::BootSize;

/// The desired state of one domain.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum DesiredDomain {
    /// No `Desired` has come since the agent's process started: nothing is changed.
    #[default]
    Unknown,
    /// The domain is not assigned to this node, and is removed.
    Absent,
    /// The assignment cannot be applied, for this reason. The domain is left unchanged.
    Invalid(String),
    /// The domain is assigned to this node.
    Assigned(Box<DomainAssignment>),
}

/// A validated assignment.
#[derive(Debug, Clone, PartialEq)]
pub struct DomainAssignment {
    /// `domains/{id}`.
    pub name: String,
    /// The id of the domain's tenant, or empty.
    pub tenant: String,
    /// The epoch to run under.
    pub epoch: u64,
    /// The domain's specification.
    pub spec: DomainSpec,
    /// Whether the node is the domain's owner or its migration destination.
    pub role: Role,
    /// The disks in guest order: the rescue disk, if any, then those of the specification.
    pub disks: Vec<Disk>,
    /// The first disk is a rescue disk, and is booted.
    pub rescue: bool,
    /// The generation id (vmgenid) that the guest sees, a UUID.
    pub generation_id: Option<String>,
    /// The volume for the guest's saved state.
    pub memory: Option<Disk>,
    /// The seed disk's dedicated PCI slot, if any.
    pub seed_slot: Option<u8>,
    /// The seed disk's controller.
    pub seed_bus: DiskBus,
    /// The instance id that cloud-init in the guest sees.
    pub instance_id: String,
    /// Password hashes for the seed, by user name.
    pub password_hashes: std::collections::BTreeMap<String, String>,
    /// The passwords in the user data are outdated.
    pub ignores_user_data_passwords: bool,
    /// The CPU features exposed to the guest.
    pub cpu: Option<CpuFeatures>,
    /// The version of the virtual hardware.
    pub machine_version: MachineVersion,
    /// The size with which the guest was started, if it has grown since.
    pub boot_size: Option<BootSize>,
    /// How far the hardware clock is ahead when the guest boots.
    pub clock_offset_seconds: i64,
    /// The Unix time at which the CPU credits are full, as far as the controller knows.
    pub cpu_credits_full_seconds: u64,
    /// The CPU's name, from machine version 5.
    pub cpu_name: Option<String>,
    /// The command line for direct boot, if the firmware was detected instead of chosen.
    pub direct_command_line: Option<String>,
    /// If not 0, the guest runs only while it has a lease.
    pub lease_generation: u64,
    /// Guests with a higher priority boot first.
    pub priority: u32,
    /// The address of the guest's metadata service, if it has one.
    pub metadata_address: Option<Ipv4Addr>,
    /// The operation in progress on the domain.
    pub cause: Cause,
}

/// An operation, for logs and traces; both fields may be empty.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Cause {
    /// Its UUID.
    pub operation: String,
    /// Its span, as a W3C `traceparent`.
    pub trace_parent: String,
}

/// A disk of a domain: a volume of this node.
#[derive(Debug, Clone, PartialEq)]
pub struct Disk {
    /// The volume's UUID.
    pub volume: String,
    /// The pool's id.
    pub pool: String,
    /// Whether the disk is read-only for the guest.
    pub read_only: bool,
    /// Its rate limits.
    pub limits: DiskLimits,
    /// The serial number that the guest sees; it stays when the content is replaced.
    pub serial: String,
    /// The dedicated PCI slot, if any.
    pub slot: Option<u8>,
    /// The volume is the UEFI variable store and is not exposed as a disk.
    pub uefi_variables: bool,
    /// The device name in a Xen guest. If empty, it is derived from the slot.
    pub xen_device: String,
    /// The current migration copies the disk to another pool, even if one of the pools is shared.
    pub copied: bool,
    /// The CD drive that holds the volume. Always `None` before machine version 4, whose VMM may not
    /// know the field.
    pub cd_drive: Option<u8>,
    /// The disk's controller.
    pub bus: DiskBus,
    /// The serial number that the guest sees instead of `serial`, or empty.
    pub guest_serial: String,
}

/// Whether the node is a domain's owner or its migration destination.
#[derive(Debug, Clone, PartialEq)]
pub enum Role {
    /// The node owns the domain.
    Owner(Owner),
    /// The domain migrates to the node.
    Incoming {
        /// The migration, an operation's UUID.
        migration_id: String,
        /// The secret that authenticates the source.
        token: String,
    },
}

/// Whether a domain should run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    /// The guest should run.
    Running,
    /// The guest should be saved to its memory volume, which stops it.
    Saved,
    /// The guest should stop.
    Stopped,
}

/// The instructions for the node that owns a domain.
#[derive(Debug, Clone, PartialEq)]
pub struct Owner {
    /// The desired power state.
    pub power: Power,
    /// The grace period after the power button.
    pub grace: Duration,
    /// Incremented by each start request.
    pub start_generation: u64,
    /// The VMM exits at the guest's next reboot, and the controller restarts the domain.
    pub end_at_reboot: bool,
    /// The first boot of this start generation tries the CD drives first.
    pub boot_from_cd: bool,
    /// The migration to another node.
    pub outgoing: Option<Outgoing>,
}

/// A migration to another node.
#[derive(Debug, Clone, PartialEq)]
pub struct Outgoing {
    /// The operation's UUID.
    pub migration_id: String,
    /// The destination's address, as host:port.
    pub address: String,
    /// The secret that authenticates the source to the destination.
    pub token: String,
    /// The epoch that the destination will run under.
    pub to_epoch: u64,
    /// The migration's limits.
    pub limits: Option<MigrationLimits>,
    /// The migration should be cancelled, unless the guest has been handed over.
    pub cancel: bool,
}

/// The name in messages of the assigned disk at `position`. Disks are numbered from 0, as in
/// `vpsctl --disk`, and keep their numbers while a rescue disk precedes them.
pub(crate) fn disk_name(position: usize, rescue: bool) -> String {
    match position.checked_sub(usize::from(rescue)) {
        Some(index) => format!("disk {index}"),
        None => "the rescue disk".to_owned(),
    }
}

/// Whether `uid` is a hyphenated UUID, and therefore safe as a directory name.
pub fn is_uid(uid: &str) -> bool {
    uid.len() == 36 && uuid::Uuid::try_parse(uid).is_ok()
}

/// Rejects an assignment's epoch if it is below the highest one that the node has seen.
pub fn check_epoch(epoch: u64, seen: u64) -> Result<(), String> {
    if epoch < seen {
        return Err(format!(
            "rejected stale epoch {epoch}: this node has already seen epoch {seen}"
        ));
    }
    Ok(())
}

impl Owner {
    /// Whether the domain should be running.
    pub fn runs(&self) -> bool {
        self.power == Power::Running
    }
}

impl DomainAssignment {
    /// Whether the domain may boot through firmware. Rescue disks and kernels stored on the node
    /// always use direct kernel boot.
    pub fn may_boot_by_firmware(&self) -> bool {
        !self.rescue && self.spec.boot.as_ref().is_none_or(|boot| boot.kernel.is_empty())
    }

    /// Whether the VMM's configuration has a place for the volume of the UEFI variables.
    pub fn vmm_takes_store(&self) -> bool {
        let is_bios = self.spec.boot.iter().any(|boot| boot.firmware() == Firmware::Bios);
        self.machine_version.keeps_idle_store() || self.may_boot_by_firmware() && !is_bios
    }

    /// Whether every boot tries the CD drives first: on request, or because the domain has no disk.
    pub fn boots_cd_first(&self) -> bool {
        let is_requested = self.spec.boot.iter().any(|boot| boot.order() == BootOrder::CdFirst);
        let mut disks = self.disks.iter().filter(|disk| !disk.uefi_variables);
        let has_only_media = !self.disks.is_empty() && disks.all(|disk| disk.cd_drive.is_some());
        (is_requested || has_only_media)
            && self.machine_version.has_pc_devices()
            && self.may_boot_by_firmware()
    }

    /// Whether the VMM exits when the guest reboots, because of the reboot policy or a pending
    /// resize.
    pub fn ends_at_reboot(&self) -> bool {
        let resized = matches!(&self.role, Role::Owner(owner) if owner.end_at_reboot);
        resized || self.spec.on_reboot() == RestartPolicy::Stop
    }
}

impl DesiredDomain {
    /// Parses an assignment. Returns [`DesiredDomain::Invalid`] if validation fails.
    pub fn from_assignment(assignment: pb::Assignment) -> Self {
        match parse(assignment) {
            Ok(assigned) => Self::Assigned(Box::new(assigned)),
            Err(reason) => Self::Invalid(reason),
        }
    }

    /// The assignment, if there is one.
    pub fn assigned(&self) -> Option<&DomainAssignment> {
        match self {
            Self::Assigned(assigned) => Some(assigned),
            _ => None,
        }
    }

    /// The owner's instructions, if this node owns the domain.
    pub fn owner(&self) -> Option<&Owner> {
        match self.assigned().map(|assigned| &assigned.role) {
            Some(Role::Owner(owner)) => Some(owner),
            _ => None,
        }
    }

    /// Whether the guest should stop: the domain is unassigned, or its desired state is stopped.
    pub fn wants_end(&self) -> bool {
        *self == Self::Absent || self.owner().is_some_and(|owner| owner.power == Power::Stopped)
    }
}

fn parse(assignment: pb::Assignment) -> Result<DomainAssignment, String> {
    let metadata_address = crate::net::metadata::address(&assignment);
    let mut seed_bus = assignment.seed_bus();
    let pb::Assignment { uid, name, epoch, spec, role, outgoing, disks, seed_slot, .. } =
        assignment;
    let (rescue, generation_id) = (assignment.rescue, assignment.generation_id);
    let memory = assignment.memory;
    let instance_id = Some(assignment.instance_id).filter(|id| !id.is_empty()).unwrap_or(uid);
    let mut spec = spec.ok_or("the assignment has no spec")?;
    if epoch == 0 {
        return Err("the assignment's epoch is 0; epochs begin at 1".into());
    }
    let role = match role.ok_or("the assignment has neither owner nor incoming")? {
        pb::assignment::Role::Owner(owner) => Role::Owner(Owner {
            power: match owner.power() {
                PowerState::Running => Power::Running,
                PowerState::Saved => Power::Saved,
                PowerState::Stopped => Power::Stopped,
                PowerState::Unspecified => {
                    return Err(
                        "the assignment's power state must be RUNNING, SAVED or STOPPED".into()
                    );
                }
            },
            grace: duration(owner.grace_period).min(GRACE_MAX),
            start_generation: owner.start_generation,
            end_at_reboot: owner.end_at_reboot,
            boot_from_cd: owner.boot_from_cd,
            outgoing: outgoing.map(|out| Outgoing {
                migration_id: out.migration_id,
                address: out.address,
                token: out.token,
                to_epoch: out.to_epoch,
                limits: out.limits,
                cancel: out.cancel,
            }),
        }),
        pb::assignment::Role::Incoming(_) if outgoing.is_some() => {
            return Err("the assignment is incoming and outgoing at once".into());
        }
        pb::assignment::Role::Incoming(incoming) if incoming.migration_id.is_empty() => {
            return Err("the assignment's incoming.migration_id is empty".into());
        }
        pb::assignment::Role::Incoming(incoming) => {
            Role::Incoming { migration_id: incoming.migration_id, token: incoming.token }
        }
    };
    // The spec lists the domain's disks; `disks` lists the volumes chosen for them.
    if disks.len() != spec.disks.len() + usize::from(rescue) {
        return Err(format!(
            "the assignment has {} disks{}, but its spec has {}",
            disks.len(),
            if rescue { " including the rescue disk" } else { "" },
            spec.disks.len()
        ));
    }
    let disks = disks
        .into_iter()
        .enumerate()
        .map(|(index, disk)| parse_disk(&format!("disks[{index}]"), disk));
    let mut disks: Vec<Disk> = disks.collect::<Result<_, _>>()?;
    let machine_version = MachineVersion::from(assignment.machine_version);
    if !machine_version.has_pc_devices() {
        disks.iter_mut().for_each(|disk| disk.cd_drive = None);
    }
    // A rescue system is a cloud image, whose kernel may have no other drivers.
    if rescue {
        seed_bus = DiskBus::Unspecified;
        disks.iter_mut().for_each(|disk| disk.bus = DiskBus::Unspecified);
        spec.interfaces.iter_mut().for_each(|interface| interface.model = 0);
    }
    let generation_id = Some(generation_id).filter(|id| !id.is_empty());
    let memory = memory.map(|memory| parse_disk("memory", memory)).transpose()?;
    let seed_slot = parse_slot("seed_slot", seed_slot)?;
    Ok(DomainAssignment {
        priority: spec.failover.as_ref().map_or(0, |policy| policy.priority),
        name,
        tenant: assignment.recovery.map(|stored| stored.tenant).unwrap_or_default(),
        epoch,
        spec,
        role,
        disks,
        rescue,
        generation_id,
        memory,
        seed_slot,
        seed_bus,
        instance_id,
        password_hashes: assignment.password_hashes,
        ignores_user_data_passwords: assignment.ignores_user_data_passwords,
        cpu: assignment.cpu,
        cpu_name: Some(assignment.cpu_name).filter(|name| !name.is_empty()),
        boot_size: assignment
            .boot_size
            .map(|size| BootSize { vcpus: size.vcpus, memory_bytes: size.memory_bytes }),
        machine_version,
        clock_offset_seconds: assignment.clock_offset_seconds,
        cpu_credits_full_seconds: assignment.cpu_credits_full_seconds,
        direct_command_line: assignment.direct_command_line,
        lease_generation: assignment.lease_generation,
        metadata_address,
        cause: Cause { operation: assignment.operation, trace_parent: assignment.trace_parent },
    })
}

fn parse_disk(field: &str, disk: pb::AssignedDisk) -> Result<Disk, String> {
    if !is_uid(&disk.volume_uid) {
        return Err(format!(
            "the assignment's {field}.volume_uid: {:?} is not a UUID",
            disk.volume_uid
        ));
    }
    let bus = disk.bus();
    let serial = match disk.serial.is_empty() {
        true => serial_of(&disk.volume_uid),
        false => disk.serial,
    };
    let Some(cd_drive) = u8::try_from(disk.cd_drive).ok().filter(|drive| *drive <= CD_DRIVES)
    else {
        return Err(format!("the assignment's {field}.cd_drive: {} is not a drive", disk.cd_drive));
    };
    Ok(Disk {
        serial,
        bus,
        guest_serial: disk.guest_serial,
        cd_drive: Some(cd_drive).filter(|drive| *drive != 0),
        volume: disk.volume_uid,
        pool: disk.pool,
        read_only: disk.read_only,
        limits: disk.limits.unwrap_or_default(),
        uefi_variables: disk.uefi_variables,
        xen_device: disk.xen_device,
        copied: disk.copied,
        slot: parse_slot(&format!("{field}.slot"), disk.slot)?,
    })
}

/// 0 means no dedicated slot. The VMM checks that the slot exists.
fn parse_slot(field: &str, slot: u32) -> Result<Option<u8>, String> {
    match u8::try_from(slot) {
        Ok(0) => Ok(None),
        Ok(slot) => Ok(Some(slot)),
        Err(_) => Err(format!("the assignment's {field}: {slot} is not a valid PCI slot")),
    }
}

/// Derives a disk's serial number by truncating its volume's uid.
fn serial_of(volume: &str) -> String {
    volume.chars().filter(|c| *c != '-').take(SERIAL_BYTES_MAX).collect()
}

fn duration(value: Option<prost_types::Duration>) -> Duration {
    value.and_then(|value| Duration::try_from(value).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_uuids_name_directories() {
        assert!(is_uid("4d8e0f0e-6c6f-4d3b-8f1e-0c6f7a9b2d11"));
        for bad in
            ["", "..", "../../etc", "4d8e0f0e6c6f4d3b8f1e0c6f7a9b2d11", "x".repeat(36).as_str()]
        {
            assert!(!is_uid(bad), "{bad}");
        }
    }

    #[test]
    fn invalid_assignments_are_rejected_with_a_reason() {
        let good = pb::Assignment {
            epoch: 1,
            spec: Some(DomainSpec::default()),
            role: Some(pb::assignment::Role::Owner(pb::Owner { power: 1, ..Default::default() })),
            ..Default::default()
        };
        assert!(DesiredDomain::from_assignment(good.clone()).owner().is_some_and(Owner::runs));
        let cases = [
            (pb::Assignment { epoch: 0, ..good.clone() }, "epoch"),
            (pb::Assignment { spec: None, ..good.clone() }, "spec"),
            (pb::Assignment { role: None, ..good.clone() }, "neither owner nor incoming"),
            (
                pb::Assignment {
                    role: Some(pb::assignment::Role::Owner(pb::Owner::default())),
                    ..good.clone()
                },
                "power",
            ),
            (
                pb::Assignment {
                    role: Some(pb::assignment::Role::Incoming(pb::Incoming::default())),
                    ..good.clone()
                },
                "migration_id",
            ),
            (
                pb::Assignment { memory: Some(pb::AssignedDisk::default()), ..good.clone() },
                "memory.volume_uid",
            ),
            (
                pb::Assignment { disks: vec![pb::AssignedDisk::default()], ..good.clone() },
                "1 disks, but its spec has 0",
            ),
            (
                pb::Assignment { rescue: true, ..good.clone() },
                "0 disks including the rescue disk, but its spec has 0",
            ),
            (
                pb::Assignment {
                    spec: Some(DomainSpec {
                        disks: vec![drover_proto::v1::Disk::default()],
                        ..DomainSpec::default()
                    }),
                    disks: vec![pb::AssignedDisk {
                        volume_uid: "../x".into(),
                        ..pb::AssignedDisk::default()
                    }],
                    ..good
                },
                "disks[0].volume_uid",
            ),
        ];
        for (assignment, word) in cases {
            match DesiredDomain::from_assignment(assignment) {
                DesiredDomain::Invalid(reason) => assert!(reason.contains(word), "{reason}"),
                other => panic!("{word}: {other:?}"),
            }
        }
    }
}
