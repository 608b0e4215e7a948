//! The processor and memory devices (ACPI 6.5, 8.4 and 9.12) that appear when a guest grows. Their
//! methods read the [registers](crate::platform::hot_add).

use acpi_tables::Aml;
use acpi_tables::aml::{
    AddressSpace, AddressSpaceCacheable, Arg, BufferData, CreateQWordField, Device, EISAName,
    Field, FieldAccessType, FieldEntry, FieldLockRule, FieldUpdateRule, GreaterEqual, If, LessThan,
    Local, Method, MethodCall, Name, Notify, ONE, OpRegion, OpRegionSpace, Path, ResourceTemplate,
    Return, Scope, ShiftLeft, Store, Subtract, ZERO,
};
use drover_types::hot_add::MEMORY_BLOCKS_MAX;

use super::{AmlBytes, EncodedAml, event_device, local_apic};
use crate::platform::hot_add::REGISTER_BYTES;
use crate::platform::ports;

/// The value of `_STA` for a device that is present, enabled and functioning.
const PRESENT: u8 = 0xf;
/// The notification value for a device check.
const CHECK: u8 = 1;

/// The devices of a machine that can have up to `vcpus_max` vCPUs, and announces them on `line`.
pub(super) fn devices(vcpus_max: u32, line: u32) -> Vec<u8> {
    let mut scope = [registers(), memory_resources()].concat();
    let mut scan = Store::new(&Local(0), &Path::new("HOLC")).bytes();
    for index in 0..vcpus_max {
        let (name, count) = (format!("C{index:03}"), Path::new("HCPU"));
        let is_present = LessThan::new(&index, &count);
        let entry = Name::new(
            "_MAT".into(),
            &BufferData::new(local_apic(index, super::APIC_ENABLED).to_vec()),
        );
        scope.extend(device(&name, &"ACPI0007", index, &is_present, &entry));
        scan.extend(notify_if_new(&name, index, &is_present));
    }
    scan.extend(Store::new(&Local(0), &Path::new("HOLM")).bytes());
    for index in 0..MEMORY_BLOCKS_MAX {
        let name = format!("M{index:03}");
        let [start, end] = [index, index + 1].map(|index| Path::new(&format!("HMB{index}")));
        let call = MethodCall::new("HCRS".into(), vec![&start, &end]);
        let resources = Method::new("_CRS".into(), 0, false, vec![&Return::new(&call)]).bytes();
        scope.extend(device(&name, &EISAName::new("PNP0C80"), index, &end, &EncodedAml(resources)));
        scan.extend(notify_if_new(&name, index, &end));
    }
    scope.extend(Method::new("HSCN".into(), 0, true, vec![&EncodedAml(scan)]).bytes());
    let scan = MethodCall::new("\\_SB_.HSCN".into(), vec![]);
    let scope = Scope::new("_SB_".into(), vec![&EncodedAml(scope)]).bytes();
    [scope, event_device("_SB_.GEDA", &2u8, line, &scan)].concat()
}

fn registers() -> Vec<u8> {
    let boundaries = (0..=MEMORY_BLOCKS_MAX as u8).map(|index| [b'H', b'M', b'B', b'0' + index]);
    let names = [*b"HCPU", *b"HOLC", *b"HOLM"].into_iter().chain(boundaries);
    let region =
        OpRegion::new("HADD".into(), OpRegionSpace::SystemIO, &ports::HOT_ADD, &REGISTER_BYTES);
    let fields = Field::new(
        "HADD".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::WriteAsZeroes,
        names.map(|name| FieldEntry::Named(name, 32)).collect(),
    );
    [region.bytes(), fields.bytes()].concat()
}

fn device(name: &str, id: &dyn Aml, uid: u32, is_present: &dyn Aml, details: &dyn Aml) -> Vec<u8> {
    let (present, absent) = (Return::new(&PRESENT), Return::new(&ZERO));
    let if_present = If::new(is_present, vec![&present]);
    let status = Method::new("_STA".into(), 0, false, vec![&if_present, &absent]);
    let (id, uid) = (Name::new("_HID".into(), id), Name::new("_UID".into(), &uid));
    Device::new(name.into(), vec![&id, &uid, &status, details]).bytes()
}

/// Notifies a present device, unless its index is below the count in the first local variable.
fn notify_if_new(name: &str, index: u32, is_present: &dyn Aml) -> Vec<u8> {
    let path = Path::new(name);
    let notify = Notify::new(&path, &CHECK);
    If::new(&GreaterEqual::new(&index, &Local(0)), vec![&If::new(is_present, vec![&notify])])
        .bytes()
}

/// The method `HCRS`, which builds the descriptor (6.4.3.5.1) of the memory between two addresses
/// in MiB.
fn memory_resources() -> Vec<u8> {
    let range = AddressSpace::new_memory(AddressSpaceCacheable::Cacheable, true, 0u64, 0u64, None);
    let [template, first, last, length] = ["RNGE", "RMIN", "RMAX", "RLEN"].map(Path::new);
    Method::new(
        "HCRS".into(),
        2,
        true,
        vec![
            &Name::new("RNGE".into(), &ResourceTemplate::new(vec![&range])),
            &CreateQWordField::new(&first, &template, &14u8),
            &CreateQWordField::new(&last, &template, &22u8),
            &CreateQWordField::new(&length, &template, &38u8),
            &ShiftLeft::new(&first, &Arg(0), &20u8),
            &ShiftLeft::new(&Local(0), &Arg(1), &20u8),
            &Subtract::new(&last, &Local(0), &ONE),
            &Subtract::new(&length, &Local(0), &first),
            &Return::new(&template),
        ],
    )
    .bytes()
}
