//! Converts a guest's UEFI variables into a store for Drover's firmware.
//!
//! OVMF's 2 MB and 4 MB builds store variables in the same way, in areas of different sizes, so the
//! variables are copied into a new store of the 4 MB layout. Three kinds need care:
//!
//! - A boot entry may name the PCI path of the old disk. It is shortened to the partition and file,
//!   which the firmware searches for on all disks (UEFI specification, 3.1.2).
//! - Entries and settings that the firmware derives from the hardware are left for it to recreate.
//! - Secure Boot's keys are dropped, because Secure Boot is not supported.

use crate::disk_copy::Source;

/// The size of `OVMF_VARS_4M.fd`.
const STORE_BYTES: usize = 0x8_4000;
/// The end of the variables in it.
const VARIABLES_END: usize = 0x4_0000;
/// Its firmware volume header, and the header of its authenticated variable store.
const HEADERS: &[u8; 100] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\
    \x8d\x2b\xf1\xff\x96\x76\x8b\x4c\xa9\x85\x27\x47\x07\x5b\x4f\x50\
    \x00\x40\x08\0\0\0\0\0_FVH\xff\xfe\x04\0\x48\0\xaf\xb8\0\0\0\x02\x84\0\0\0\0\x10\0\0\
    \0\0\0\0\0\0\0\0\x78\x2c\xf3\xaa\x7b\x94\x9a\x43\xa1\x80\x2e\x14\x4e\xc3\x77\x92\
    \xb8\xff\x03\0\x5a\xfe\0\0\0\0\0\0";
/// The offset of the variable store's header, which has a GUID and then a size.
const STORE_HEADER: usize = 0x48;
/// The offset and header of its empty working block for fault-tolerant writes.
const WORKING_BLOCK: (usize, &[u8; 32]) = (
    0x4_1000,
    b"\x2b\x29\x58\x9e\x68\x7c\x7d\x49\xa0\xce\x65\x00\xfd\x9f\x1b\x95\
      \x2c\xaf\x2c\x64\xfe\xff\xff\xff\xe0\x0f\0\0\0\0\0\0",
);

/// The size of `AUTHENTICATED_VARIABLE_HEADER` (`MdeModulePkg/Include/Guid/VariableFormat.h`).
const VARIABLE_HEADER_BYTES: usize = 60;
const VARIABLE_START: [u8; 2] = [0xaa, 0x55];
const STATE_ADDED: u8 = 0x3f;
/// Valid unless its replacement has been added.
const STATE_BEING_REPLACED: u8 = 0x3e;
/// The attributes of variables that only a signed write may change.
const AUTHENTICATED: u32 = 0x10 | 0x20;
/// `EFI_GLOBAL_VARIABLE`.
const GLOBAL: [u8; 16] = *b"\x61\xdf\xe4\x8b\xca\x93\xd2\x11\xaa\x0d\x00\xe0\x98\x03\x2b\x8c";
/// The firmware's records of the old machine and of Secure Boot.
const RECREATED: [&str; 9] = [
    "BootNext",
    "ConIn",
    "ConOut",
    "ErrOut",
    "CustomMode",
    "MemoryTypeInformation",
    "MTC",
    "SecureBootEnable",
    "VendorKeysNv",
];

/// A converted store.
#[derive(Debug)]
pub(crate) struct Converted {
    /// The content of the domain's volume.
    pub(crate) store: Vec<u8>,
    /// Notes on the variables that were kept or dropped.
    pub(crate) note: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Variable {
    name: String,
    vendor: [u8; 16],
    attributes: u32,
    data: Vec<u8>,
}

/// The note for a guest whose variables are lost.
pub(crate) fn not_imported(reason: &str) -> String {
    format!(
        "the UEFI variables are not imported ({reason}): the guest needs a boot loader at \
         \\EFI\\BOOT\\BOOTX64.EFI"
    )
}

/// Reads and converts a guest's store. It blocks briefly.
///
/// # Errors
/// The reason why the store cannot be used.
pub(crate) fn convert(source: &Source) -> Result<Converted, String> {
    let mut disk = source.open().map_err(|error| error.to_string())?;
    let mut bytes = vec![0; disk.size().min(STORE_BYTES as u64) as usize];
    disk.read_at(0, &mut bytes).map_err(|error| format!("{source}: {error}"))?;
    let variables =
        parse(&bytes).ok_or_else(|| format!("{source} is not a variable store of OVMF"))?;
    let (variables, note) = select(variables);
    let store = build(&variables).ok_or_else(|| format!("{source} has too many variables"))?;
    Ok(Converted { store, note })
}

fn number(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn units(bytes: &[u8]) -> impl Iterator<Item = u16> {
    bytes.as_chunks().0.iter().map(|pair| u16::from_le_bytes(*pair))
}

/// The text before the first NUL, with the number of bytes that both take.
fn utf16(bytes: &[u8]) -> (String, usize) {
    let units: Vec<u16> = units(bytes).take_while(|unit| *unit != 0).collect();
    (String::from_utf16_lossy(&units), units.len() * 2 + 2)
}

/// The valid variables of a store. A variable that is only partly written ends the list.
fn parse(store: &[u8]) -> Option<Vec<Variable>> {
    let guid = STORE_HEADER..STORE_HEADER + 16;
    if store.get(40..44)? != b"_FVH" || store.get(guid.clone())? != &HEADERS[guid.clone()] {
        return None;
    }
    let end = STORE_HEADER + number(store, guid.end)? as usize;
    let mut rest = store.get(HEADERS.len()..end)?;
    let mut variables: Vec<Variable> = Vec::new();
    while let Some((state, variable, bytes)) = parse_variable(rest) {
        let earlier = variables
            .iter()
            .position(|other| (&other.name, other.vendor) == (&variable.name, variable.vendor));
        match (state, earlier) {
            (STATE_ADDED, Some(index)) => variables[index] = variable,
            (STATE_ADDED | STATE_BEING_REPLACED, None) => variables.push(variable),
            _ => {}
        }
        rest = rest.get(bytes.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(variables)
}

/// The state, content and length of the first variable.
fn parse_variable(bytes: &[u8]) -> Option<(u8, Variable, usize)> {
    let (header, rest) = bytes
        .split_at_checked(VARIABLE_HEADER_BYTES)
        .filter(|_| bytes.starts_with(&VARIABLE_START))?;
    let (name, rest) = rest.split_at_checked(number(header, 36)? as usize)?;
    let data = rest.get(..number(header, 40)? as usize)?.to_vec();
    let length = header.len() + name.len() + data.len();
    let variable = Variable {
        name: utf16(name).0,
        vendor: *header.last_chunk()?,
        attributes: number(header, 4)?,
        data,
    };
    Some((header[2], variable, length))
}

/// The variables that work on the new machine, and a note about the others.
fn select(mut variables: Vec<Variable>) -> (Vec<Variable>, String) {
    let has_keys = variables.iter().any(|variable| variable.name == "PK");
    let (mut entries, mut kept, mut dropped) = (Vec::new(), Vec::new(), Vec::new());
    variables.retain_mut(|variable| {
        let entry = variable
            .name
            .strip_prefix("Boot")
            .filter(|digits| digits.len() == 4 && variable.vendor == GLOBAL);
        let Some(entry) = entry.and_then(|digits| u16::from_str_radix(digits, 16).ok()) else {
            let is_hot_key = variable.vendor == GLOBAL && variable.name.starts_with("Key0");
            return variable.attributes & AUTHENTICATED == 0
                && !is_hot_key
                && !RECREATED.contains(&variable.name.as_str());
        };
        let title = drover_types::to_line(&utf16(variable.data.get(6..).unwrap_or_default()).0);
        let Some(shortened) = shorten(&variable.data) else {
            dropped.push(title);
            return false;
        };
        variable.data = shortened;
        entries.push(entry);
        kept.push(title);
        true
    });
    for order in variables.iter_mut().filter(|variable| variable.name == "BootOrder") {
        order.data = units(&order.data)
            .filter(|entry| entries.contains(entry))
            .flat_map(u16::to_le_bytes)
            .collect();
    }
    variables.retain(|variable| !variable.data.is_empty());
    let list =
        |titles: Vec<String>| if titles.is_empty() { "none".to_owned() } else { titles.join(", ") };
    let keys = if has_keys { "; Secure Boot's keys are dropped" } else { "" };
    let note = format!(
        "the UEFI variables are imported. Boot entries kept: {}; dropped, as they name the old hardware: {}{keys}",
        list(kept),
        list(dropped)
    );
    (variables, note)
}

/// An `EFI_LOAD_OPTION` whose device path begins at the partition or file. `None` if it has neither.
fn shorten(option: &[u8]) -> Option<Vec<u8>> {
    const PARTITION: [u8; 2] = [4, 1];
    const FILE: [u8; 2] = [4, 4];
    let path_bytes = usize::from(units(option.get(4..)?).next()?);
    let path_start = 6 + utf16(&option[6..]).1;
    let mut path = option.get(path_start..)?.get(..path_bytes)?;
    while !path.starts_with(&PARTITION) && !path.starts_with(&FILE) {
        let node_bytes = units(path.get(2..)?).next().filter(|bytes| *bytes >= 4)?;
        path = path.get(node_bytes.into()..)?;
    }
    let length = (path.len() as u16).to_le_bytes();
    Some(
        [&option[..4], &length, &option[6..path_start], path, &option[path_start + path_bytes..]]
            .concat(),
    )
}

/// A store of the 4 MB layout, if the variables fit.
fn build(variables: &[Variable]) -> Option<Vec<u8>> {
    const ERASED: u8 = 0xff;
    let mut store = HEADERS.to_vec();
    for variable in variables {
        let name: Vec<u8> =
            variable.name.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect();
        store.extend(VARIABLE_START.into_iter().chain([STATE_ADDED, 0]));
        store.extend(variable.attributes.to_le_bytes());
        // The counter, time and key index of an authenticated variable.
        store.extend([0; 28]);
        store.extend(
            [name.len(), variable.data.len()]
                .into_iter()
                .flat_map(|bytes| (bytes as u32).to_le_bytes()),
        );
        store.extend([&variable.vendor[..], &name, &variable.data].concat());
        store.resize(store.len().next_multiple_of(4), ERASED);
    }
    if store.len() > VARIABLES_END {
        return None;
    }
    store.resize(WORKING_BLOCK.0, ERASED);
    store.extend(WORKING_BLOCK.1);
    store.resize(STORE_BYTES, ERASED);
    Some(store)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use sha2::{Digest, Sha256};

    use super::*;

    const PCI: &[u8] = &[1, 1, 6, 0, 0, 5];
    const ON_DISK: &[u8] = &[4, 1, 6, 0, 7, 7, 4, 4, 6, 0, b'x', 0, 0x7f, 0xff, 4, 0];

    fn variable(name: &str, attributes: u32, data: &[u8]) -> Variable {
        Variable { name: name.to_owned(), vendor: GLOBAL, attributes, data: data.to_vec() }
    }

    fn entry(name: &str, title: u8, path: &[u8]) -> Variable {
        variable(
            name,
            7,
            &[&[1, 0, 0, 0, path.len() as u8, 0, title, 0, 0, 0], path, b"options"].concat(),
        )
    }

    /// A guest's variables, in a store with the size of the 2 MB layout.
    fn old_store() -> Vec<u8> {
        let variables = [
            entry("Boot0001", b'n', &[PCI, &[0x7f, 0xff, 4, 0]].concat()),
            entry("Boot000A", b'd', &[PCI, ON_DISK].concat()),
            variable("BootOrder", 7, &[1, 0, 10, 0]),
            variable("PK", 0x27, b"key"),
            variable("ConOut", 7, PCI),
            variable("Own", 7, b"old"),
            variable("Own", 7, b"new"),
        ];
        let mut store = build(&variables).unwrap();
        store[STORE_HEADER + 16..][..4].copy_from_slice(&0xdfb8_u32.to_le_bytes());
        store.truncate(0x2_0000);
        store
    }

    /// The checksum is that of `OVMF_VARS_4M.fd` in Debian's package.
    #[test]
    fn an_empty_store_is_the_template_of_ovmf() {
        assert_eq!(
            hex::encode(Sha256::digest(build(&[]).unwrap())),
            "5d2ac383371b408398accee7ec27c8c09ea5b74a0de0ceea6513388b15be5d1e"
        );
    }

    #[test]
    fn boot_entries_lose_the_old_hardware() {
        let (variables, note) = select(parse(&old_store()).unwrap());
        let expected = [
            entry("Boot000A", b'd', ON_DISK),
            variable("BootOrder", 7, &[10, 0]),
            variable("Own", 7, b"new"),
        ];
        assert_eq!(parse(&build(&variables).unwrap()).unwrap(), expected);
        assert!(note.contains("kept: d;") && note.contains("hardware: n; Secure Boot"), "{note}");
    }

    #[test]
    fn a_damaged_store_yields_a_valid_one_or_none() {
        let (mut random, intact) = (StdRng::seed_from_u64(37), old_store());
        for _ in 0..200 {
            let mut store = intact.clone();
            for _ in 0..4 {
                store[random.random_range(0..800)] = random.random();
            }
            check_conversion(&store);
        }
    }

    fn check_conversion(store: &[u8]) {
        if let Some((variables, _)) = parse(store).map(select) {
            assert_eq!(parse(&build(&variables).unwrap()).unwrap().len(), variables.len());
        }
    }

    /// An input is the beginning of a store.
    #[test]
    fn fuzz_imported_uefi_variables() {
        let intact = old_store();
        drover_fuzz::run("imported_uefi_variables", [intact[..800].to_vec()], |input| {
            check_conversion(&[input, &intact[input.len()..]].concat());
        });
    }
}
