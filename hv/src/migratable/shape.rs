//! The shape of a machine: the properties in which source and destination have to match. It is
//! checked before anything is copied.

use drover_proto::v1::CpuFeatures;
use drover_types::MachineVersion;
use drover_vmm_api::config::{DiskBus, ExtraSlot, InterfaceModel};
use drover_vmm_api::cpu::FeatureWord;
use prost::Message;

use crate::state::{Decoder, Encoder, StateError};

/// Maximum number of CPUID registers in a shape.
const WORDS_MAX: usize = 64;
/// Maximum number of network interfaces in a shape.
const INTERFACES_MAX: usize = 16;
const UID_BYTES_MAX: usize = 64;
/// Maximum number of disks in a shape: the block devices and the volume of the UEFI variables.
pub(crate) const DISKS_MAX: usize = drover_types::BLOCK_DISKS_MAX + 1;
const SERIAL_BYTES_MAX: usize = 64;
const CPU_MODEL_BYTES_MAX: usize = 2048;
/// The kinds of disk controllers, by their numbers in the encoding.
const BUSES: [DiskBus; 3] = [DiskBus::Virtio, DiskBus::Scsi, DiskBus::Sata];

/// The properties of a disk that must match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskShape {
    /// The serial number that the guest sees.
    pub serial: String,
    /// The volume's length in bytes.
    pub bytes: u64,
    /// Whether the disk is read-only.
    pub read_only: bool,
    /// Both hosts access the same volume, so that nothing is copied.
    pub shared: bool,
    /// The kind of its controller.
    pub bus: DiskBus,
}

/// The properties of a network interface that must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceShape {
    /// The configured MAC address.
    pub mac: [u8; 6],
    /// The network card.
    pub model: InterfaceModel,
}

impl From<[u8; 6]> for InterfaceShape {
    fn from(mac: [u8; 6]) -> Self {
        Self { mac, model: InterfaceModel::default() }
    }
}

/// The properties of a machine that must match.
#[derive(Debug, Clone, PartialEq)]
pub struct Shape {
    /// The domain's uid.
    pub uid: String,
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// The interfaces, in order.
    pub interfaces: Vec<InterfaceShape>,
    /// The disks, in order.
    pub disks: Vec<DiskShape>,
    /// The CPU features exposed to the guest (source) or available on this host (destination).
    pub cpu_features: Vec<FeatureWord>,
    /// The version of the virtual hardware.
    pub machine_version: MachineVersion,
    /// The machine's CPU model. Empty in machine version 1.
    pub cpu_model: CpuFeatures,
    /// The interfaces on extra PCI buses, from machine version 7.
    pub extra_slots: Vec<ExtraSlot>,
}

impl Shape {
    /// Whether a guest of the source's shape can run in this machine; the error says which property
    /// differs.
    pub fn accepts(&self, source: &Self) -> Result<(), String> {
        if self.uid != source.uid {
            return Err(format!("uid: {}; accepted: {}", source.uid, self.uid));
        }
        if self.machine_version != source.machine_version {
            let (theirs, mine) = (source.machine_version, self.machine_version);
            return Err(format!("machine_version: {theirs}; accepted: {mine}"));
        }
        if let Some(reason) = self.cpu_model.incompatibility(&source.cpu_model) {
            return Err(format!("this node cannot run the guest: {reason}"));
        }
        if self.vcpus != source.vcpus {
            return Err(format!("vcpus: {}; accepted: {}", source.vcpus, self.vcpus));
        }
        if self.memory_bytes != source.memory_bytes {
            let (theirs, mine) = (source.memory_bytes, self.memory_bytes);
            return Err(format!("memory_bytes: {theirs}; accepted: {mine}"));
        }
        if self.interfaces != source.interfaces {
            let (theirs, mine) = (&source.interfaces, &self.interfaces);
            return Err(format!("interfaces: {theirs:02x?}; accepted: {mine:02x?}"));
        }
        if self.extra_slots != source.extra_slots {
            let (theirs, mine) = (&source.extra_slots, &self.extra_slots);
            return Err(format!("interfaces on extra PCI buses: {theirs:?}; accepted: {mine:?}"));
        }
        self.accepts_disks(source)?;
        for word in &source.cpu_features {
            let mine = self.cpu_features.iter().find(|mine| {
                (mine.leaf, mine.subleaf, mine.register) == (word.leaf, word.subleaf, word.register)
            });
            let missing = word.bits & !mine.map_or(0, |mine| mine.bits);
            if missing != 0 {
                let register = ["eax", "ebx", "ecx", "edx"][usize::from(word.register & 3)];
                return Err(format!(
                    "cpu: CPUID {:#x}.{} {register} lacks bits {missing:#010x} that the \
                     guest requires",
                    word.leaf, word.subleaf
                ));
            }
        }
        Ok(())
    }

    /// Copies the `shared` flags of another shape. They only concern migrations, so a handoff or a
    /// restore accepts a guest whose disks have changed their pools since it was started.
    #[must_use]
    pub(crate) fn with_sharing_of(mut self, other: &Self) -> Self {
        for (mine, theirs) in self.disks.iter_mut().zip(&other.disks) {
            mine.shared = theirs.shared;
        }
        self
    }

    fn accepts_disks(&self, source: &Self) -> Result<(), String> {
        let (theirs, mine) = (source.disks.len(), self.disks.len());
        if theirs != mine {
            return Err(format!("disks: {theirs}; accepted: {mine}"));
        }
        for (index, (mine, theirs)) in self.disks.iter().zip(&source.disks).enumerate() {
            let refuse = |field: &str, theirs: String, mine: String| {
                Err(format!("disks[{index}].{field}: {theirs}; accepted: {mine}"))
            };
            if mine.serial != theirs.serial {
                return refuse(
                    "serial",
                    format!("{:?}", theirs.serial),
                    format!("{:?}", mine.serial),
                );
            }
            if mine.bus != theirs.bus {
                let name = |bus: DiskBus| format!("{bus:?}").to_lowercase();
                return refuse("bus", name(theirs.bus), name(mine.bus));
            }
            if mine.bytes != theirs.bytes {
                return refuse("bytes", theirs.bytes.to_string(), mine.bytes.to_string());
            }
            if mine.read_only != theirs.read_only {
                return refuse(
                    "read_only",
                    theirs.read_only.to_string(),
                    mine.read_only.to_string(),
                );
            }
            if mine.shared != theirs.shared {
                return refuse("shared", theirs.shared.to_string(), mine.shared.to_string());
            }
        }
        Ok(())
    }

    /// Bytes of the disks whose content is copied.
    pub fn disk_bytes(&self) -> u64 {
        self.disks.iter().filter(|disk| !disk.shared).map(|disk| disk.bytes).sum()
    }

    pub(crate) fn encode(&self, out: &mut Encoder) {
        out.bytes(self.uid.as_bytes());
        out.u32(self.vcpus);
        out.u64(self.memory_bytes);
        out.u8(self.interfaces.len() as u8);
        for interface in &self.interfaces {
            out.raw(&interface.mac);
        }
        out.u8(self.disks.len() as u8);
        for disk in &self.disks {
            out.bytes(disk.serial.as_bytes());
            out.u64(disk.bytes);
            out.bool(disk.read_only);
            out.bool(disk.shared);
        }
        out.u8(self.cpu_features.len() as u8);
        for word in &self.cpu_features {
            out.u32(word.leaf);
            out.u32(word.subleaf);
            out.u8(word.register);
            out.u32(word.bits);
        }
        // Releases that know only the first version reject these extra bytes.
        if self.machine_version != MachineVersion::FIRST {
            out.u32(self.machine_version.number());
            out.bytes(&self.cpu_model.encode_to_vec());
        }
        for disk in self.disks.iter().filter(|_| self.machine_version.has_device_choice()) {
            out.u8(BUSES.iter().take_while(|bus| **bus != disk.bus).count() as u8);
        }
        if self.machine_version.has_device_choice() {
            self.interfaces.iter().for_each(|interface| out.u8(interface.model as u8));
            out.u8(self.extra_slots.len() as u8);
            self.extra_slots.iter().for_each(|it| out.raw(&[it.slot, it.bus, it.device]));
        }
    }

    /// Decodes a shape, which must be the last field of its message.
    pub(crate) fn decode(fields: &mut Decoder<'_>) -> Result<Self, StateError> {
        let uid = String::from_utf8_lossy(fields.bytes("uid", UID_BYTES_MAX)?).into_owned();
        let vcpus = fields.u32("vcpus")?;
        let memory_bytes = fields.u64("memory_bytes")?;
        let mut interfaces: Vec<InterfaceShape> = (0..count(fields, "interfaces", INTERFACES_MAX)?)
            .map(|_| fields.array("mac").map(InterfaceShape::from))
            .collect::<Result<_, _>>()?;
        let mut disks: Vec<_> = (0..count(fields, "disks", DISKS_MAX)?)
            .map(|_| {
                let serial = fields.bytes("disk serial", SERIAL_BYTES_MAX)?;
                Ok(DiskShape {
                    serial: String::from_utf8_lossy(serial).into_owned(),
                    bytes: fields.u64("disk bytes")?,
                    read_only: fields.bool("disk read_only")?,
                    shared: fields.bool("disk shared")?,
                    bus: DiskBus::Virtio,
                })
            })
            .collect::<Result<_, StateError>>()?;
        let cpu_features = (0..count(fields, "cpu features", WORDS_MAX)?)
            .map(|_| {
                Ok(FeatureWord {
                    leaf: fields.u32("cpuid leaf")?,
                    subleaf: fields.u32("cpuid subleaf")?,
                    register: fields.u8("cpuid register")?,
                    bits: fields.u32("cpuid bits")?,
                })
            })
            .collect::<Result<_, StateError>>()?;
        let (mut machine_version, mut cpu_model) = (MachineVersion::FIRST, CpuFeatures::default());
        if fields.left() > 0 {
            machine_version = fields.u32("machine version")?.into();
            cpu_model = CpuFeatures::decode(fields.bytes("cpu model", CPU_MODEL_BYTES_MAX)?)
                .map_err(|error| StateError::value("cpu model", error, "a CpuFeatures message"))?;
        }
        for disk in disks.iter_mut().filter(|_| machine_version.has_device_choice()) {
            disk.bus = BUSES[count(fields, "disk bus", BUSES.len() - 1)?];
        }
        for interface in interfaces.iter_mut().filter(|_| machine_version.has_device_choice()) {
            interface.model = match fields.u8("interface model")? {
                0 => InterfaceModel::Virtio,
                1 => InterfaceModel::E1000,
                other => return Err(StateError::value("interface model", other, "0 or 1")),
            };
        }
        let mut extra_slots = Vec::new();
        if machine_version.has_device_choice() {
            for _ in 0..count(fields, "extra slots", INTERFACES_MAX)? {
                let [slot, bus, device] = fields.array("extra slot")?;
                extra_slots.push(ExtraSlot { slot, bus, device });
            }
        }
        Ok(Self {
            uid,
            vcpus,
            memory_bytes,
            interfaces,
            disks,
            cpu_features,
            machine_version,
            cpu_model,
            extra_slots,
        })
    }
}

fn count(fields: &mut Decoder<'_>, field: &'static str, limit: usize) -> Result<usize, StateError> {
    let value = usize::from(fields.u8(field)?);
    if value > limit { Err(StateError::TooLarge { field, value, limit }) } else { Ok(value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape() -> Shape {
        let word = FeatureWord { leaf: 7, subleaf: 0, register: 1, bits: 0b1010 };
        Shape {
            uid: "u".into(),
            vcpus: 2,
            memory_bytes: 1 << 20,
            interfaces: vec![[1; 6].into()],
            disks: vec![DiskShape { serial: "root".into(), bytes: 1024, ..Default::default() }],
            cpu_features: vec![word],
            machine_version: drover_types::MachineVersion::FIRST,
            cpu_model: Default::default(),
            extra_slots: Vec::new(),
        }
    }

    #[test]
    fn only_later_machine_versions_extend_the_released_encoding() {
        let encoded = |shape: &Shape| {
            let mut out = Encoder::new();
            shape.encode(&mut out);
            let bytes = out.into_bytes();
            assert_eq!(Shape::decode(&mut Decoder::new(&bytes)).unwrap(), *shape);
            bytes
        };
        let with_tsc = |tsc_khz| Shape {
            machine_version: MachineVersion::from(2),
            cpu_model: CpuFeatures { tsc_khz, ..Default::default() },
            ..shape()
        };
        let (first, second) = (shape(), with_tsc(2_000_000));
        assert!(encoded(&first).ends_with(&[1, 0b1010, 0, 0, 0]), "the last feature word");
        assert!(encoded(&second).starts_with(&encoded(&first)));
        let of_version = |number: u32| Shape { machine_version: number.into(), ..shape() };
        let sixth = encoded(&of_version(6));
        assert_eq!(sixth, [encoded(&first), vec![6, 0, 0, 0, 0, 0, 0, 0]].concat());
        let mut imported = of_version(7);
        imported.extra_slots.push(ExtraSlot { slot: 32, bus: 6, device: 18 });
        assert!(imported.accepts(&of_version(7)).unwrap_err().contains("bus: 6, device: 18"));
        imported.interfaces[0].model = InterfaceModel::E1000;
        assert!(imported.accepts(&of_version(7)).unwrap_err().contains("model: E1000"));
        imported.disks[0].bus = DiskBus::Sata;
        assert_eq!(encoded(&imported)[sixth.len()..], [2, 1, 1, 32, 6, 18]);
        assert_eq!(first.accepts(&second).unwrap_err(), "machine_version: 2; accepted: 1");
        assert!(with_tsc(3_000_000).accepts(&second).unwrap_err().contains("cannot scale its TSC"));
    }

    #[test]
    fn shapes_may_differ_only_by_extra_cpu_features() {
        let mine = shape();
        let refuse = |change: &dyn Fn(&mut Shape)| {
            let mut source = shape();
            change(&mut source);
            mine.accepts(&source).unwrap_err()
        };
        assert_eq!(mine.accepts(&shape()), Ok(()));
        assert_eq!(refuse(&|s| s.vcpus = 3), "vcpus: 3; accepted: 2");
        assert_eq!(refuse(&|s| s.memory_bytes = 9), "memory_bytes: 9; accepted: 1048576");
        assert_eq!(refuse(&|s| s.uid = "v".into()), "uid: v; accepted: u");
        assert!(refuse(&|s| s.interfaces.clear()).starts_with("interfaces: []"));
        assert_eq!(refuse(&|s| s.disks.clear()), "disks: 0; accepted: 1");
        assert_eq!(refuse(&|s| s.disks[0].bytes = 512), "disks[0].bytes: 512; accepted: 1024");
        let bus = refuse(&|s| s.disks[0].bus = DiskBus::Scsi);
        assert_eq!(bus, "disks[0].bus: scsi; accepted: virtio");
        let serial = refuse(&|s| s.disks[0].serial = "data".into());
        assert_eq!(serial, "disks[0].serial: \"data\"; accepted: \"root\"");
        let read_only = refuse(&|s| s.disks[0].read_only = true);
        assert_eq!(read_only, "disks[0].read_only: true; accepted: false");
        assert_eq!(refuse(&|s| s.disks[0].shared = true), "disks[0].shared: true; accepted: false");
        assert_eq!(
            refuse(&|s| s.cpu_features[0].bits = 0b110),
            "cpu: CPUID 0x7.0 ebx lacks bits 0x00000004 that the guest requires"
        );
        let mut fewer = shape();
        fewer.cpu_features[0].bits = 0b10;
        assert_eq!(mine.accepts(&fewer), Ok(()));
    }
}
