//! The firmware's image: read-only memory that ends at 4 GiB, where a CPU starts after its reset.

use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::Path;

use drover_types::FieldError;
use drover_vmm_api::config::FirmwareConfig;
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use crate::memory::{GuestMemory, PAGE_BYTES, ROM_END};

/// Maximum image size.
const BYTES_MAX: u64 = 16 << 20;
/// Minimum code size. This much of a BIOS is also shadowed below 1 MiB for real-mode callers.
const CODE_BYTES_MIN: usize = 128 << 10;
const LOW_COPY_END: u64 = 1 << 20;
/// Offset of the reset vector from the end of the image.
const RESET_VECTOR_BYTES: usize = 16;

/// The image of a domain's firmware.
pub struct Rom {
    bytes: Vec<u8>,
    /// Size of the UEFI variables at the start of the ROM; 0 for a BIOS.
    variables_bytes: usize,
}

impl Rom {
    /// Reads the configured firmware image.
    ///
    /// # Errors
    /// Fails if a file is missing, unreadable or not a firmware image.
    pub fn read(config: &FirmwareConfig) -> Result<Self, FieldError> {
        match config {
            FirmwareConfig::Bios { image } => {
                let accepted =
                    "a BIOS for QEMU, such as bios-256k.bin from the Debian package seabios";
                let bytes = read_code("firmware.bios.image", image, accepted)?;
                Ok(Self { bytes, variables_bytes: 0 })
            }
            FirmwareConfig::ByDisk { .. } => {
                let accepted = "bios or uefi, without a boot_disk";
                Err(FieldError::new("firmware", "by_disk", accepted))
            }
            FirmwareConfig::Uefi(uefi) => {
                let accepted = "OVMF's code, such as OVMF_CODE_4M.fd from the Debian package ovmf";
                let code = read_code("firmware.uefi.code", &uefi.code, accepted)?;
                let accepted =
                    "OVMF's variables, such as OVMF_VARS_4M.fd from the Debian package ovmf";
                let mut bytes = read("firmware.uefi.variables", &uefi.variables, accepted)?;
                let variables_bytes = bytes.len();
                bytes.extend(code);
                Ok(Self { bytes, variables_bytes })
            }
        }
    }

    /// The size of the image.
    pub fn bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn start(&self) -> u64 {
        ROM_END - self.bytes()
    }

    /// The addresses of UEFI's variables; `None` for a BIOS.
    pub fn variables(&self) -> Option<Range<u64>> {
        let end = self.start() + self.variables_bytes as u64;
        (self.variables_bytes > 0).then(|| self.start()..end)
    }

    /// Writes the image just below 4 GiB. For a BIOS, also shadows its end below 1 MiB.
    pub(crate) fn write(&self, memory: &GuestMemory) -> Result<(), GuestMemoryError> {
        memory.write_slice(&self.bytes, GuestAddress(self.start()))?;
        if self.variables_bytes > 0 {
            return Ok(());
        }
        let low = &self.bytes[self.bytes.len() - CODE_BYTES_MIN..];
        memory.write_slice(low, GuestAddress(LOW_COPY_END - low.len() as u64))
    }
}

/// Reads and validates the file that contains the reset vector.
fn read_code(field: &str, path: &Path, accepted: &str) -> Result<Vec<u8>, FieldError> {
    let code = read(field, path, accepted)?;
    let wrong = |reason: &str| {
        Err(FieldError::new(field, format!("{}: {reason}", path.display()), accepted))
    };
    if code.len() < CODE_BYTES_MIN {
        return wrong(&format!(
            "has {} bytes: it is truncated or not a firmware image",
            code.len()
        ));
    }
    // Erased flash or a hole in the file: the file is damaged.
    let vector = &code[code.len() - RESET_VECTOR_BYTES..];
    if vector.iter().all(|byte| *byte == 0) || vector.iter().all(|byte| *byte == 0xff) {
        return wrong("has no code at the reset vector");
    }
    Ok(code)
}

/// Reads a file whose size must be a multiple of the page size.
fn read(field: &str, path: &Path, accepted: &str) -> Result<Vec<u8>, FieldError> {
    let wrong =
        |reason: String| FieldError::new(field, format!("{}: {reason}", path.display()), accepted);
    let file = File::open(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => wrong("does not exist".into()),
        _ => wrong(format!("cannot be read: {error}")),
    })?;
    let mut bytes = Vec::new();
    file.take(BYTES_MAX / 2 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| wrong(format!("cannot be read: {error}")))?;
    let length = bytes.len() as u64;
    if length == 0 || length > BYTES_MAX / 2 || !length.is_multiple_of(PAGE_BYTES) {
        return Err(wrong(format!("has {length} bytes: it is truncated or not a firmware image")));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory;
    use drover_vmm_api::config::UefiConfig;

    fn bios(path: &Path) -> FirmwareConfig {
        FirmwareConfig::Bios { image: path.to_owned() }
    }

    #[test]
    fn a_bios_is_shadowed_below_1_mib() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("bios.bin");
        let mut image = vec![1; 256 << 10];
        image[(128 << 10)..].fill(2);
        std::fs::write(&path, &image).unwrap();
        let rom = Rom::read(&bios(&path)).unwrap();
        let memory = memory::Layout::new(32 << 20).with_rom(rom.bytes()).create().unwrap();
        rom.write(&memory).unwrap();
        let at = |address| memory.read_obj::<u8>(GuestAddress(address)).unwrap();
        assert_eq!([0xfffc_0000, 0xffff_ffff, 0xe_0000, 0xf_ffff].map(at), [1, 2, 2, 2]);
        assert_eq!(at(0xd_ffff), 0);
    }

    #[test]
    fn uefi_has_its_variables_before_its_code() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, byte: u8, bytes: usize| {
            let path = folder.path().join(name);
            std::fs::write(&path, vec![byte; bytes]).unwrap();
            path
        };
        let (code, variables) = (file("code.fd", 2, 256 << 10), file("vars.fd", 1, 8 << 10));
        let uefi = |code, variables| {
            Rom::read(&FirmwareConfig::Uefi(UefiConfig { code, variables, store: None }))
        };
        let rom = uefi(code.clone(), variables).unwrap();
        assert_eq!(rom.variables(), Some(0xfffb_e000..0xfffc_0000));
        let memory = memory::Layout::new(32 << 20).with_rom(rom.bytes()).create().unwrap();
        rom.write(&memory).unwrap();
        let at = |address| memory.read_obj::<u8>(GuestAddress(address)).unwrap();
        assert_eq!([0xfffb_e000, 0xfffb_ffff, 0xfffc_0000, 0xffff_ffff].map(at), [1, 1, 2, 2]);
        assert_eq!(at(0xf_ffff), 0);
        let refused = uefi(code, file("short.fd", 1, 5000)).err().unwrap();
        assert_eq!(refused.field, "firmware.uefi.variables");
    }

    #[test]
    fn invalid_images_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("bios.bin");
        let refused = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            Rom::read(&bios(&path)).err().unwrap().to_string()
        };
        assert!(refused(&[1; 100]).contains("has 100 bytes"));
        assert!(refused(&vec![1; (256 << 10) - 7]).contains("truncated"));
        assert!(refused(&vec![0xff; 256 << 10]).contains("no code at the reset vector"));
        let missing = Rom::read(&bios(&folder.path().join("none"))).err().unwrap().to_string();
        assert!(missing.contains("does not exist") && missing.contains("seabios"), "{missing}");
    }
}
