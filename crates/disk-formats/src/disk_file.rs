//! Examines a disk file with `qemu-img`.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::process::{Command, Stdio};
use std::time::Duration;

use drover_types::FileFormat;
use serde_json::{Value, json};

use crate::Error;
use crate::process::{Output, find};
use crate::sandbox::Sandbox;

/// `qemu-img` reads only metadata, but a large disk on a busy pool has much of it.
const TIME_MAX: Duration = Duration::from_secs(300);
const VHD_FIXED: u8 = 2;
const VHD_DIFFERENCING: u8 = 4;
const STANDALONE: &str = "a disk in a single file: with the other files in place, run `qemu-img convert -O qcow2 FILE NEW.qcow2`";

/// An open disk file or block device, and its format. QEMU never guesses the format.
#[derive(Debug)]
pub struct DiskFile {
    /// A regular file or a block device.
    pub file: File,
    /// A disk format, not an archive or a compression.
    pub format: FileFormat,
    /// The part of the file to read, such as a member of an OVA. Default: all of it.
    pub window: Option<Range<u64>>,
}

/// The result of [`inspect`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskInfo {
    /// The size of the disk that the guest sees.
    pub bytes: u64,
    /// The name of the backing file, as the file states it.
    pub backing_file: Option<String>,
    /// QEMU's name for the format of the backing file, if the file states it.
    pub backing_format: Option<String>,
}

/// Reads a disk's size and the name of its backing file, which is not opened.
///
/// # Errors
/// [`Error::Invalid`] if the file is damaged or encrypted, or keeps its data in other files.
pub fn inspect(disk: &DiskFile) -> Result<DiskInfo, Error> {
    disk.check_header()?;
    let output = disk.qemu_img("info", false)?;
    let info: Value = match serde_json::from_slice(&output.stdout) {
        Ok(info) if output.status.success() => info,
        _ => return Err(Error::damaged(disk.format, output.message)),
    };
    if info["encrypted"] == true {
        return Err(Error::invalid("an encrypted disk", "a disk without encryption"));
    }
    let text = |key: &str| info[key].as_str().map(str::to_owned);
    let bytes = info["virtual-size"].as_u64();
    Ok(DiskInfo {
        bytes: bytes.ok_or_else(|| Error::damaged(disk.format, "it has no size"))?,
        backing_file: text("backing-filename"),
        backing_format: text("backing-filename-format"),
    })
}

/// Checks that a file is neither truncated nor corrupt: QEMU would read its missing parts as
/// zeros. No guest may be writing to it.
///
/// # Errors
/// [`Error::Invalid`] with the first problem.
pub fn check(disk: &DiskFile) -> Result<(), Error> {
    /// The exit status for leaked clusters, which only waste space.
    const LEAKS: i32 = 3;
    let header = disk.check_header()?;
    match disk.format {
        FileFormat::Qcow2 | FileFormat::Vmdk => {}
        // `qemu-img check` ignores the length of a VDI file. The fields are those of `VdiHeader`
        // in QEMU's block/vdi.c.
        FileFormat::Vdi => {
            let field =
                |at: usize| u64::from(u32::from_le_bytes([0, 1, 2, 3].map(|n| header[at + n])));
            let (data_offset, block_bytes, blocks) = (field(0x158), field(0x178), field(0x184));
            let (needed, bytes) = (data_offset + blocks * block_bytes, disk.length()?);
            if bytes < needed {
                let cause = format!("it is truncated to {bytes} of {needed} bytes");
                return Err(Error::damaged(disk.format, cause));
            }
        }
        // QEMU checks VHD and VHDX when it opens them.
        _ => return Ok(()),
    }
    let output = disk.qemu_img("check", true)?;
    match output.status.code() {
        Some(0 | LEAKS) => Ok(()),
        _ => Err(Error::damaged(disk.format, output.message)),
    }
}

/// Whether a file of `bytes` is a fixed VHD: a raw disk, followed by a footer of one sector.
///
/// # Errors
/// The file cannot be read.
pub fn is_fixed_vhd(file: &File, bytes: u64) -> std::io::Result<bool> {
    let mut footer = [0; 512];
    if let Some(offset) = bytes.checked_sub(512) {
        file.read_exact_at(&mut footer, offset)?;
    }
    Ok(vhd_type(&footer) == Some(VHD_FIXED))
}

/// The disk type in a VHD's footer, of which other than fixed VHDs begin with a copy.
fn vhd_type(footer: &[u8; 512]) -> Option<u8> {
    (footer.starts_with(b"conectix") && footer[60..63] == [0; 3]).then_some(footer[63])
}

/// Rejects a disk whose backing file is not available.
pub(crate) fn has_backing_file(format: FileFormat, name: &str) -> Error {
    Error::invalid(format!("a {format} disk with the backing file {name:?}"), STANDALONE)
}

impl DiskFile {
    /// QEMU's options for this file. `backing` replaces the backing file that the file names; null
    /// means none.
    pub(crate) fn options(
        &self,
        sandbox: &mut Sandbox,
        backing: Option<Value>,
    ) -> Result<Value, Error> {
        let is_device = self.file.metadata()?.file_type().is_block_device();
        let mut file = json!({
            "driver": if is_device { "host_device" } else { "file" },
            "filename": sandbox.admit(&self.file)?,
            "locking": "off",
        });
        if let Some(Range { start, end }) = self.window {
            let size = end.saturating_sub(start).next_multiple_of(512);
            file = json!({ "driver": "raw", "offset": start, "size": size, "file": file });
        }
        let mut options = match self.format {
            FileFormat::Raw | FileFormat::Iso => json!({ "driver": "raw" }),
            FileFormat::Qcow2 => json!({ "driver": "qcow2" }),
            FileFormat::Vmdk => json!({ "driver": "vmdk" }),
            // The alternative, the disk's geometry, can be smaller than its content.
            FileFormat::Vhd => json!({ "driver": "vpc", "force_size_calc": "current_size" }),
            FileFormat::Vhdx => json!({ "driver": "vhdx" }),
            FileFormat::Vdi => json!({ "driver": "vdi" }),
            other => {
                return Err(Error::invalid(format!("a {other} file"), "a disk: extract it first"));
            }
        };
        options["file"] = file;
        if let (FileFormat::Qcow2 | FileFormat::Vmdk, Some(backing)) = (self.format, backing) {
            options["backing"] = backing;
        }
        Ok(options)
    }

    fn qemu_img(&self, action: &str, without_backing: bool) -> Result<Output, Error> {
        let program = find("qemu-img")?;
        let mut sandbox = Sandbox::default();
        let options = self.options(&mut sandbox, without_backing.then_some(Value::Null))?;
        let mut command = Command::new(&program);
        command.args([action, "--output=json", &format!("json:{options}")]);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        sandbox.start(command, &[&program])?.output(TIME_MAX)?.ok_or_else(|| {
            let seconds = TIME_MAX.as_secs();
            Error::damaged(
                self.format,
                format!("`qemu-img {action}` did not finish in {seconds} s"),
            )
        })
    }

    /// Returns the first sector. Refuses the files for which QEMU would open other files than a
    /// backing file, and differencing VHDs, which it would read as if they had no parent.
    fn check_header(&self) -> Result<[u8; 512], Error> {
        const QCOW2_EXTERNAL_DATA: u8 = 1 << 2;
        let mut header = [0; 512];
        let start = self.window.as_ref().map_or(0, |window| window.start);
        let is_short = self.file.read_at(&mut header, start)? < header.len();
        let problem = match self.format {
            FileFormat::Vmdk if is_short && header.starts_with(b"KDMV") => {
                return Err(Error::damaged(self.format, "it is truncated"));
            }
            // Without a capacity, the embedded descriptor lists the files.
            FileFormat::Vmdk if !header.starts_with(b"KDMV") || header[12..20] == [0; 8] => {
                "a VMDK descriptor that refers to other files"
            }
            FileFormat::Qcow2 if header[7] >= 3 && header[79] & QCOW2_EXTERNAL_DATA != 0 => {
                "a qcow2 image with an external data file"
            }
            FileFormat::Vhd if vhd_type(&header) == Some(VHD_DIFFERENCING) => {
                let accepted = "a fixed or dynamic VHD: merge it with its parent";
                return Err(Error::invalid("a differencing VHD", accepted));
            }
            _ => return Ok(header),
        };
        Err(Error::invalid(problem, STANDALONE))
    }

    fn length(&self) -> Result<u64, Error> {
        match &self.window {
            Some(window) => Ok(window.end.saturating_sub(window.start)),
            None => Ok(std::io::Seek::seek(&mut &self.file, std::io::SeekFrom::End(0))?),
        }
    }
}
