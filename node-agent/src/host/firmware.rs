//! Finds the firmware of guests, where the flags or the distributions put it.
//!
//! Only builds of one size are accepted. The firmware is a region of guest memory, which must be the
//! same on both nodes of a migration, and stored UEFI variables fit only a build of their own size.
//! A node with another build reports that it has no such firmware, so the scheduler avoids it.

use std::path::{Path, PathBuf};

use drover_distribution::Distribution;
use drover_proto::v1::Finding;
use drover_types::{MachineVersion, format_size};
use drover_vmm_api::config::video_rom_name;

use crate::error::Error;

const BIOS: &str = "/usr/share/seabios/bios-256k.bin";
/// The Red Hat family has the VGA BIOS in a package of its own.
const VGA_BIOS_DIR: &str = "/usr/share/seavgabios";
/// The code and variables of OVMF without Secure Boot: in Debian and Ubuntu, and in the Red Hat family.
const UEFI: [[&str; 2]; 2] = [
    ["/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"],
    ["/usr/share/edk2/ovmf/OVMF_CODE.fd", "/usr/share/edk2/ovmf/OVMF_VARS.fd"],
];

const BIOS_BYTES: u64 = 256 << 10;
/// The two files of OVMF's 4 MiB build.
const UEFI_VARIABLES_BYTES: u64 = 528 << 10;
const UEFI_CODE_BYTES: u64 = (4 << 20) - UEFI_VARIABLES_BYTES;

/// The flags that replace the distribution's firmware.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct HostFirmware {
    /// SeaBIOS for QEMU, in its 256 KiB build. Defaults to the distribution's
    #[arg(long, env = "DROVER_BIOS", value_name = "FILE")]
    bios: Option<PathBuf>,
    /// Directory with vgabios-stdvga.bin and vgabios-ramfb.bin. Defaults to that of the BIOS, or else
    /// the distribution's
    #[arg(long, env = "DROVER_VGA_BIOS_DIR", value_name = "DIR")]
    vga_bios_dir: Option<PathBuf>,
    /// Code of OVMF's 4 MiB build without Secure Boot, as a raw file. Defaults to the distribution's
    #[arg(long, env = "DROVER_UEFI_CODE", value_name = "FILE", requires = "uefi_variables")]
    uefi_code: Option<PathBuf>,
    /// Initial UEFI variables that belong to --uefi-code
    #[arg(long, env = "DROVER_UEFI_VARIABLES", value_name = "FILE", requires = "uefi_code")]
    uefi_variables: Option<PathBuf>,
}

impl HostFirmware {
    /// Checks the files that flags name.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let files = [
            ("--bios", &self.bios, BIOS_BYTES),
            ("--uefi-code", &self.uefi_code, UEFI_CODE_BYTES),
            ("--uefi-variables", &self.uefi_variables, UEFI_VARIABLES_BYTES),
        ];
        for (flag, path, bytes) in files {
            let checked = path.iter().try_for_each(|path| check_file(path, bytes));
            checked.map_err(|reason| Error::Flag { flag, reason })?;
        }
        match &self.vga_bios_dir {
            Some(dir) if !dir.is_absolute() || !has_vga_bios(dir) => Err(Error::Flag {
                flag: "--vga-bios-dir",
                reason: format!(
                    "{}: expected the absolute path of a directory with vgabios-stdvga.bin",
                    dir.display()
                ),
            }),
            _ => Ok(()),
        }
    }

    /// The BIOS, or the reason why there is none.
    pub(crate) fn bios(&self) -> Result<PathBuf, String> {
        let path = self.bios.clone().unwrap_or_else(|| BIOS.into());
        check_file(&path, BIOS_BYTES).map(|()| path)
    }

    /// The directory of the VGA BIOS, unless it is that of the BIOS.
    pub(crate) fn vga_bios_dir(&self) -> Option<PathBuf> {
        self.vga_bios_dir_or(Path::new(VGA_BIOS_DIR))
    }

    fn vga_bios_dir_or(&self, separate: &Path) -> Option<PathBuf> {
        let found =
            || (!self.has_vga_bios_beside() && has_vga_bios(separate)).then(|| separate.into());
        self.vga_bios_dir.clone().or_else(found)
    }

    fn has_vga_bios_beside(&self) -> bool {
        self.bios.as_deref().unwrap_or_else(|| Path::new(BIOS)).parent().is_some_and(has_vga_bios)
    }

    /// OVMF's code and initial variables, or the reason why there are none.
    pub(crate) fn uefi(&self) -> Result<[PathBuf; 2], String> {
        match self.uefi_code.clone().zip(self.uefi_variables.clone()) {
            Some(given) => first_uefi(&[given.into()]),
            None => first_uefi(&UEFI.map(|files| files.map(PathBuf::from))),
        }
    }

    /// For `vpsctl doctor`.
    pub(crate) fn finding(&self, distribution: Distribution) -> Finding {
        let has_screen = self.has_vga_bios_beside() || self.vga_bios_dir().is_some();
        let bios = self.bios().and_then(|_| match has_screen {
            true => Ok(()),
            false => Err("it has no VGA BIOS, so its guests have no screen".to_owned()),
        });
        let uefi = self.uefi().map(drop);
        let describe = |found: &Result<(), String>| match found {
            Ok(()) => "installed".to_owned(),
            Err(reason) => format!("missing ({reason})"),
        };
        let message = format!("BIOS {}, UEFI {}", describe(&bios), describe(&uefi));
        let missing = [bios.is_err().then_some("seabios"), uefi.is_err().then_some("ovmf")];
        let missing: Vec<_> = missing.into_iter().flatten().collect();
        let advice = format!(
            "{}, and restart the agent; for firmware in other places, see distributions.md in the manual",
            distribution.install(&missing)
        );
        Finding::new("firmware", message).warn_if(!missing.is_empty(), &advice)
    }
}

/// The first usable pair of code and variables. The error is about the first one that exists.
fn first_uefi(candidates: &[[PathBuf; 2]]) -> Result<[PathBuf; 2], String> {
    let mut problem = None;
    for files @ [code, variables] in candidates.iter().filter(|[code, _]| code.exists()) {
        match check_file(code, UEFI_CODE_BYTES)
            .and_then(|()| check_file(variables, UEFI_VARIABLES_BYTES))
        {
            Ok(()) => return Ok(files.clone()),
            Err(reason) => problem = problem.or(Some(reason)),
        }
    }
    Err(problem.unwrap_or_else(|| {
        let paths: Vec<_> = candidates.iter().map(|[code, _]| code.to_string_lossy()).collect();
        format!("there is no {}", paths.join(" or "))
    }))
}

fn has_vga_bios(dir: &Path) -> bool {
    dir.join(video_rom_name(MachineVersion::LATEST)).is_file()
}

fn check_file(path: &Path, bytes: u64) -> Result<(), String> {
    let problem = match path.metadata() {
        _ if !path.is_absolute() => "expected an absolute path".to_owned(),
        Ok(file) if file.len() == bytes => return Ok(()),
        Ok(file) => {
            format!(
                "has {} bytes, but all nodes need a build of {}",
                file.len(),
                format_size(bytes)
            )
        }
        Err(error) => error.to_string(),
    };
    Err(format!("{}: {problem}", path.display()))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::Verdict;

    use super::*;

    fn file(dir: &Path, name: &str, bytes: u64) -> PathBuf {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::File::create(&path).unwrap().set_len(bytes).unwrap();
        path
    }

    #[test]
    fn only_the_4_mib_build_of_ovmf_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let absent = [dir.join("a"), dir.join("b")];
        let small = [file(dir, "2m/code", 1_966_080), file(dir, "2m/vars", 131_072)];
        let large = [file(dir, "4m/code", 3_653_632), file(dir, "4m/vars", 540_672)];
        let mixed = [large[0].clone(), small[1].clone()];
        assert_eq!(first_uefi(&[absent.clone(), small.clone(), large.clone()]), Ok(large));
        assert!(
            first_uefi(&[absent.clone(), small]).unwrap_err().contains("code: has 1966080 bytes")
        );
        assert!(first_uefi(&[mixed]).unwrap_err().contains("vars: has 131072 bytes"));
        assert!(first_uefi(&[absent]).unwrap_err().starts_with("there is no /"));
    }

    /// Older VMMs reject the setting, so it is given only where it is needed.
    #[test]
    fn the_vga_bios_is_taken_from_beside_the_bios_if_it_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, separate) = (dir.path(), dir.path().join("seavgabios"));
        let bios = Some(file(dir, "seabios/bios.bin", BIOS_BYTES));
        let firmware = HostFirmware { bios, ..HostFirmware::default() };
        assert_eq!(firmware.vga_bios_dir_or(&separate), None);
        file(&separate, "vgabios-stdvga.bin", 1);
        assert_eq!(firmware.vga_bios_dir_or(&separate), Some(separate.clone()));
        file(dir, "seabios/vgabios-stdvga.bin", 1);
        assert_eq!(firmware.vga_bios_dir_or(&separate), None);
    }

    #[test]
    fn unusable_firmware_names_its_flag_and_its_package() {
        let dir = tempfile::tempdir().unwrap();
        let mut firmware = HostFirmware {
            bios: Some(file(dir.path(), "bios.bin", BIOS_BYTES)),
            vga_bios_dir: Some(dir.path().into()),
            uefi_code: Some(file(dir.path(), "code", UEFI_CODE_BYTES)),
            uefi_variables: Some(file(dir.path(), "vars", UEFI_VARIABLES_BYTES)),
        };
        std::assert_matches!(firmware.check(), Err(Error::Flag { flag: "--vga-bios-dir", .. }));
        file(dir.path(), "vgabios-stdvga.bin", 1);
        firmware.check().unwrap();
        assert_eq!(firmware.finding(Distribution::RedHat).verdict(), Verdict::Ok);

        firmware.uefi_variables = Some(file(dir.path(), "vars", 128 << 10));
        std::assert_matches!(firmware.check(), Err(Error::Flag { flag: "--uefi-variables", .. }));
        let finding = firmware.finding(Distribution::RedHat);
        assert!(finding.message.starts_with("BIOS installed, UEFI missing"), "{finding:?}");
        assert!(finding.advice.starts_with("dnf install edk2-ovmf,"), "{finding:?}");
    }
}
