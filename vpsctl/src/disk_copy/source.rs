//! Describes a disk to copy, and finds its format and backing files.
//!
//! Files are opened here, read-only and without locks. QEMU receives only their descriptors, so a
//! name inside a disk leads to another file only if the caller has permitted that file.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Seek, SeekFrom},
    ops::Range,
    os::unix::fs::{FileExt, FileTypeExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use drover_disk_formats::{DiskFile, check, inspect};
use drover_types::{FileFormat, ImageFormat, format_size};

use super::{
    Block, Container, Disk,
    blocks::BlockFile,
    raw_file::{RawFile, drop_cached_pages},
    reader::{Content, Reader},
};
use crate::error::Error;

/// Maximum number of files in a backing chain. It also ends a cycle.
const CHAIN_FILES_MAX: usize = 64;
/// QEMU's protocols for raw disks on a server.
const URL_PREFIXES: [&str; 4] = ["rbd:", "nbd://", "nbd+unix://", "iscsi://"];

/// A disk to copy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Source {
    pub(crate) location: Location,
    /// `None` detects the format by content. That is unsafe for a disk that a guest has used as raw,
    /// because the guest can write any header to it.
    pub(crate) format: Option<FileFormat>,
    /// The files and directories in which backing files may be.
    pub(crate) permitted: Vec<PathBuf>,
}

/// The place of a disk's content.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Location {
    /// A file or a block device.
    Path(PathBuf),
    /// A member of a tar archive, such as an OVA.
    Member { archive: Container, offset: u64, length: u64 },
    /// A raw disk of `size` bytes, whose blocks are members of an archive.
    Blocks { archive: Container, blocks: Arc<[Block]>, size: u64 },
    /// A raw disk of this many zeros.
    Blank(u64),
    /// A raw disk on a server, in QEMU's notation.
    Url(String),
    /// A raw disk in memory.
    Bytes(Vec<u8>),
}

/// The format that QEMU calls `name`.
pub(crate) fn format_named(name: &str) -> Option<FileFormat> {
    Some(match name {
        "raw" => FileFormat::Raw,
        "qcow2" => FileFormat::Qcow2,
        "vmdk" => FileFormat::Vmdk,
        "vpc" | "vhd" => FileFormat::Vhd,
        "vhdx" => FileFormat::Vhdx,
        "vdi" => FileFormat::Vdi,
        _ => return None,
    })
}

impl Source {
    /// A disk without backing files.
    pub(crate) fn new(location: Location, format: Option<FileFormat>) -> Self {
        Self { location, format, permitted: Vec::new() }
    }

    /// Opens the disk with all the checks of a copy. Blocks.
    pub(crate) fn open(&self) -> Result<Disk, Error> {
        self.reader().map(Disk::new)
    }

    /// Checks that no file of the disk is truncated or corrupt, because QEMU reads missing parts as
    /// zeros. No guest may be writing to it. Blocks.
    pub(crate) fn verify(&self) -> io::Result<()> {
        let Content::Chain(chain) = self.content()? else { return Ok(()) };
        // An archive's member is checked whenever it is opened.
        let mut files = chain.iter().filter(|layer| layer.window.is_none());
        files.try_for_each(check).map_err(io::Error::other)
    }

    pub(super) fn reader(&self) -> Result<Reader, Error> {
        let reader = self.content().and_then(Reader::new);
        reader.map_err(|error| Error::Local(format!("{self}: {error}")))
    }

    fn content(&self) -> io::Result<Content> {
        let is_raw = self.format.is_none_or(|format| format == FileFormat::Raw);
        let (path, member) = match &self.location {
            Location::Path(path) => (path.clone(), None),
            Location::Member { archive, offset, length } => {
                (archive.path(), Some(*offset..offset.saturating_add(*length)))
            }
            Location::Blocks { archive, blocks, size } => {
                let (file, blocks) = (File::open(archive.path())?, Arc::clone(blocks));
                return Ok(Content::Blocks(BlockFile { file, blocks, size: *size }));
            }
            Location::Blank(size) => return Ok(Content::Blank(*size)),
            Location::Url(_) | Location::Bytes(_) if !is_raw => {
                return Err(io::Error::other("only a raw disk can be read from there"));
            }
            Location::Url(url) if URL_PREFIXES.iter().any(|prefix| url.starts_with(prefix)) => {
                return Ok(Content::Url(url.clone()));
            }
            Location::Url(_) => {
                let accepted = URL_PREFIXES.join(", ");
                return Err(io::Error::other(format!("unknown protocol; accepted: {accepted}")));
            }
            Location::Bytes(bytes) => return Ok(Content::Bytes(bytes.clone())),
        };
        let (top, window) = open_file(&path, self.format, member)?;
        if top.format == FileFormat::Raw {
            return RawFile::new(top.file, window).map(Content::Raw);
        }
        self.chain(top, &path).map(Content::Chain)
    }

    /// Opens the backing files of the image `top`, which is at `path`.
    fn chain(&self, top: DiskFile, path: &Path) -> io::Result<Vec<DiskFile>> {
        let (mut chain, mut layer, mut path) = (Vec::new(), top, path.to_owned());
        // An archive's member has no directory, and no guest is writing it.
        let mut may_have_backing = layer.window.is_none();
        loop {
            drop_cached_pages(&layer.file)?;
            let info = match layer.format {
                FileFormat::Raw => None,
                _ => Some(inspect(&layer).map_err(io::Error::other)?),
            };
            let Some((name, format)) = info.and_then(|i| Some((i.backing_file?, i.backing_format)))
            else {
                if layer.window.is_some() {
                    check(&layer).map_err(io::Error::other)?;
                }
                chain.push(layer);
                return Ok(chain);
            };
            chain.push(layer);
            let backing = path.parent().unwrap_or(&path).join(&name);
            let refuse = |problem: &dyn fmt::Display| {
                io::Error::other(format!("backing file {name:?}: {problem}"))
            };
            if !may_have_backing {
                return Err(refuse(&NOT_FOLLOWED));
            }
            if chain.len() == CHAIN_FILES_MAX {
                return Err(refuse(&format!("the chain has over {CHAIN_FILES_MAX} files")));
            }
            let real = self.permitted_file(&backing).map_err(|error| refuse(&error))?;
            let format = format.map(|format| {
                format_named(&format).ok_or_else(|| refuse(&format!("unknown format {format:?}")))
            });
            let format = format.transpose()?;
            // As in libvirt: a file whose format was guessed could be a guest's raw disk.
            may_have_backing = format.is_some();
            (layer, _) = open_file(&real, format, None).map_err(|error| refuse(&error))?;
            path = backing;
        }
    }

    /// Resolves the symbolic links in `path`, and checks that the result is permitted.
    fn permitted_file(&self, path: &Path) -> io::Result<PathBuf> {
        let real = fs::canonicalize(path)?;
        let mut permitted = self.permitted.iter().filter_map(|path| fs::canonicalize(path).ok());
        let group = volume_group(path, &real);
        if permitted.any(|other| real.starts_with(&other) || group.as_ref() == Some(&other)) {
            return Ok(real);
        }
        Err(io::Error::other(format!(
            "{} is not among the files that this disk may refer to; pass --backing-dir",
            real.display()
        )))
    }
}

/// The directory of `path`, if that is a volume's link to its device `real`. LVM's volumes are links
/// from `/dev/GROUP` to `/dev/dm-N`.
fn volume_group(path: &Path, real: &Path) -> Option<PathBuf> {
    let group = fs::canonicalize(path.parent()?).ok()?;
    let is_mapped =
        real.parent() == group.parent() && real.file_name()?.to_str()?.starts_with("dm-");
    (is_mapped || fs::metadata(real).ok()?.file_type().is_block_device()).then_some(group)
}

const NOT_FOLLOWED: &str = "it is named by an archive's member, or by a backing file whose format \
    is not recorded; merge the chain with qemu-img convert, or record formats with qemu-img rebase -u";

/// Opens a file or one of its members. Also returns the range that the disk occupies in it.
fn open_file(
    path: &Path,
    format: Option<FileFormat>,
    member: Option<Range<u64>>,
) -> io::Result<(DiskFile, Range<u64>)> {
    // Opening a FIFO would block.
    let kind = fs::metadata(path)?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(io::Error::other("neither a file nor a block device"));
    }
    let mut file = File::open(path)?;
    let bytes = file.seek(SeekFrom::End(0))?;
    let window = member.clone().unwrap_or(0..bytes);
    if window.end > bytes {
        let needed = window.end;
        return Err(io::Error::other(format!("truncated: it has {bytes} of {needed} bytes")));
    }
    let format = match format.map_or_else(|| detect(&file, &window), Ok)? {
        FileFormat::Raw | FileFormat::Iso => FileFormat::Raw,
        format @ (FileFormat::Qcow2
        | FileFormat::Vmdk
        | FileFormat::Vhd
        | FileFormat::Vhdx
        | FileFormat::Vdi) => format,
        packed => return Err(io::Error::other(format!("it is a {packed} file: unpack it first"))),
    };
    Ok((DiskFile { file, format, window: member }, window))
}

fn detect(file: &File, window: &Range<u64>) -> io::Result<FileFormat> {
    let mut head =
        vec![0; (window.end - window.start).min(ImageFormat::HEAD_BYTES as u64) as usize];
    file.read_exact_at(&mut head, window.start)?;
    let format = FileFormat::detect(&head).map_err(drover_disk_formats::Error::Invalid);
    Ok(format.map_err(io::Error::other)?.unwrap_or(FileFormat::Raw))
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            Location::Path(path) => path.display().fmt(f),
            Location::Member { archive, offset: 0, .. } | Location::Blocks { archive, .. } => {
                archive.fmt(f)
            }
            Location::Member { archive, offset, .. } => {
                write!(f, "{archive} (the member at offset {offset})")
            }
            Location::Blank(size) => write!(f, "a blank disk of {}", format_size(*size)),
            // RBD's options and iSCSI's user information may contain a secret.
            Location::Url(url) => match (url.strip_prefix("rbd:"), url.split_once("://")) {
                (Some(rest), _) => write!(f, "rbd:{}", rest.split(':').next().unwrap_or_default()),
                (None, Some((scheme, rest))) => {
                    write!(f, "{scheme}://{}", rest.rsplit('@').next().unwrap_or_default())
                }
                (None, None) => f.write_str(url),
            },
            Location::Bytes(bytes) => write!(f, "a disk of {} bytes", bytes.len()),
        }
    }
}
