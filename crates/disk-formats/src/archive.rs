//! Finds the disks in a tar archive, such as an OVA.
//!
//! Members are only read, never extracted under their names. An archive with links or with names
//! that leave its directory is refused nevertheless, since no platform exports such an archive.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Component, Path};

use drover_types::{FieldError, FileFormat, ImageFormat};
use tar::{Archive, Entries, EntryType};

use crate::Error;

/// Appliances have a dozen members. An archive of a root filesystem is refused early.
const MEMBERS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 1024;
/// The `tar` crate keeps a member's long name, attributes and map of holes in memory. This allows
/// 170,000 holes.
const HEADER_BYTES_MAX: u64 = 4 << 20;
/// A member without a known signature is a raw disk if its name has one of these extensions.
const RAW_EXTENSIONS: [&str; 3] = ["raw", "img", "vhd"];
/// An error names at most this many disks.
const NAMES_SHOWN_MAX: usize = 16;

/// A regular file in an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its path, without a leading `./`.
    pub name: String,
    /// Its size, including holes.
    pub bytes: u64,
    /// The position of its content in the archive; `None` if it is stored without its holes.
    pub window: Option<Range<u64>>,
    /// Whether it is a disk, an ISO or a compressed file.
    pub is_disk: bool,
}

impl Member {
    /// Whether this member is the one to import: it has the `wanted` name, or is any disk.
    #[must_use]
    pub fn matches(&self, wanted: Option<&str>) -> bool {
        wanted.map_or(self.is_disk, |wanted| self.name == wanted.trim_start_matches("./"))
    }
}

/// Lists the files of an uncompressed archive, reading only their first bytes.
///
/// # Errors
/// The archive is damaged, or has a member that is refused.
pub fn list(mut file: &File) -> Result<Vec<Member>, Error> {
    let archive_bytes = file.seek(SeekFrom::End(0))?;
    file.rewind()?;
    let budget = Cell::new(HEADER_BYTES_MAX);
    let mut archive = Archive::new(Limited { reader: file, budget: &budget });
    let mut members = Vec::new();
    walk(archive.entries_with_seek()?, &budget, MEMBERS_MAX, |member, _| {
        members.push(member.clone());
        match &member.window {
            Some(window) if window.end > archive_bytes => Err(truncated(member)),
            _ => Ok(()),
        }
    })?;
    Ok(members)
}

/// Reads an archive from a stream, calls `visit` with each file and its content, and returns the
/// list of files.
///
/// # Errors
/// As [`list`], or `visit` fails.
pub fn read<E: From<Error>>(
    reader: impl Read,
    mut visit: impl FnMut(&Member, &mut dyn Read) -> Result<(), E>,
) -> Result<Vec<Member>, E> {
    let mut members = Vec::new();
    read_up_to(reader, MEMBERS_MAX, |member, content| {
        members.push(member.clone());
        visit(member, content)
    })?;
    Ok(members)
}

/// Like [`read`], for an archive of up to `members_max` members, which are not listed.
///
/// # Errors
/// As [`read`].
pub fn read_up_to<E: From<Error>>(
    reader: impl Read,
    members_max: usize,
    visit: impl FnMut(&Member, &mut dyn Read) -> Result<(), E>,
) -> Result<(), E> {
    let budget = Cell::new(HEADER_BYTES_MAX);
    let mut archive = Archive::new(Limited { reader, budget: &budget });
    walk(archive.entries().map_err(unreadable)?, &budget, members_max, visit)
}

/// Whether a file that begins with `head` is an export of XCP-ng or XenServer: an archive whose first
/// file is `ova.xml`. Its headers may lack the signature by which other archives are detected.
#[must_use]
pub fn is_xva(head: &[u8]) -> bool {
    let mut archive = Archive::new(head);
    let mut entries = archive.entries().into_iter().flatten().map_while(Result::ok);
    entries
        .find(|entry| entry.header().entry_type().is_file())
        .is_some_and(|entry| matches!(&*entry.path_bytes(), b"ova.xml" | b"./ova.xml"))
}

/// Refuses an XVA in place of a disk. Its members are blocks, which would be mistaken for disks.
///
/// # Errors
/// The file that begins with `head` [is an XVA](is_xva).
pub fn refuse_xva(head: &[u8]) -> Result<(), Error> {
    if !is_xva(head) {
        return Ok(());
    }
    Err(Error::invalid(
        "an XVA, the export of a whole XCP-ng or XenServer guest",
        "a disk: export one with `xe vdi-export uuid=UUID format=vhd filename=FILE`, or import the \
         guest with `vpsctl domain import FILE`",
    ))
}

/// Checks that exactly one of the members [matches](Member::matches).
///
/// # Errors
/// The error lists the archive's disks.
pub fn check_selection(members: &[Member], wanted: Option<&str>) -> Result<(), FieldError> {
    let disks = members.iter().filter(|member| member.is_disk).take(NAMES_SHOWN_MAX);
    let disks: Vec<String> = disks.map(|disk| format!("{:?}", disk.name)).collect();
    let value = match (members.iter().filter(|member| member.matches(wanted)).count(), wanted) {
        (1, _) => return Ok(()),
        (0, _) if disks.is_empty() => {
            let accepted = "an archive that contains a disk image, not the files of a system";
            return Err(FieldError::new("file", "an archive without a disk", accepted));
        }
        (0, Some(wanted)) => format!("{wanted:?} is not in the archive"),
        (count, Some(wanted)) => format!("{wanted:?} is in the archive {count} times"),
        (count, None) => format!("required, because the archive has {count} disks"),
    };
    Err(FieldError::new("member", value, disks.join(", ")))
}

fn walk<R: Read, E: From<Error>>(
    mut entries: Entries<'_, R>,
    budget: &Cell<u64>,
    members_max: usize,
    mut visit: impl FnMut(&Member, &mut dyn Read) -> Result<(), E>,
) -> Result<(), E> {
    for _ in 0..=members_max {
        let Some(mut entry) = entries.next().transpose().map_err(unreadable)? else {
            return Ok(());
        };
        // The holes of a sparse member are not stored, and are not read if it is skipped.
        let stored = match entry.header().entry_type() {
            EntryType::GNUSparse => entry.header().entry_size().map_err(unreadable)?,
            _ => entry.size(),
        };
        budget.set(stored.saturating_add(HEADER_BYTES_MAX));
        let Some(mut member) = describe(&mut entry)? else { continue };
        let mut content = Exact { reader: entry, left: member.bytes, member: member.clone() };
        let mut head = Vec::new();
        let mut first = content.by_ref().take(ImageFormat::HEAD_BYTES as u64);
        first.read_to_end(&mut head).map_err(unreadable)?;
        member.is_disk = is_disk(&member.name, &head);
        visit(&member, &mut head.as_slice().chain(content))?;
    }
    let value = format!("an archive with more than {members_max} members");
    Err(Error::invalid(value, "an archive of a disk image, not of the files of a system").into())
}

/// Validates an entry. Returns `None` if it has no content.
fn describe(entry: &mut tar::Entry<'_, impl Read>) -> Result<Option<Member>, Error> {
    let kind = entry.header().entry_type();
    if kind == EntryType::XGlobalHeader {
        return Ok(None);
    }
    let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
    let refuse = |problem: &str, accepted: &str| {
        Err(Error::invalid(format!("an archive with {problem}: {name:?}"), accepted))
    };
    let is_inside = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if name.len() > NAME_BYTES_MAX || !Path::new(&name).components().all(is_inside) {
        return refuse("an unsafe path", "short relative paths without \"..\"");
    }
    match kind {
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {}
        EntryType::Directory => return Ok(None),
        _ => return refuse("a link or special file", "regular files and directories"),
    }
    let mut attributes =
        entry.pax_extensions().map_err(unreadable)?.into_iter().flatten().flatten();
    if attributes.any(|attribute| attribute.key_bytes().starts_with(b"GNU.sparse.")) {
        let accepted = "the file itself, or an archive made with `tar --format=gnu --sparse`";
        return refuse("a sparse file in pax format", accepted);
    }
    let (start, bytes) = (entry.raw_file_position(), entry.size());
    let window = (kind != EntryType::GNUSparse).then(|| start..start.saturating_add(bytes));
    Ok(Some(Member { name, bytes, window, is_disk: false }))
}

fn is_disk(name: &str, head: &[u8]) -> bool {
    let (directory, file) = name.rsplit_once('/').unwrap_or(("", name));
    let extension = file.rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
    // macOS adds a file of attributes for each file.
    if file.starts_with("._") || directory == "__MACOSX" {
        return false;
    }
    match FileFormat::detect(head) {
        Ok(Some(_)) => true,
        Ok(None) => RAW_EXTENSIONS.contains(&extension.as_str()),
        // Importing a descriptor fails with the reason.
        Err(_) => extension == "vmdk",
    }
}

fn truncated(member: &Member) -> Error {
    Error::damaged(FileFormat::Tar, format!("it is truncated within {:?}", member.name))
}

/// Errors of the underlying reader pass through, and those of the `tar` crate are damage.
fn unreadable(error: io::Error) -> Error {
    match error.downcast::<Error>() {
        Ok(error) => error,
        Err(error) => Error::damaged(FileFormat::Tar, error.to_string().escape_debug()),
    }
}

/// Limits the bytes that are read for a member's content and the next member's headers.
struct Limited<'a, R> {
    reader: R,
    budget: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer).map_err(|error| io::Error::other(Error::Io(error)))?;
        let left = self.budget.get().checked_sub(count as u64);
        self.budget.set(left.ok_or_else(|| io::Error::other("a member's headers exceed 4 MiB"))?);
        Ok(count)
    }
}

impl<R: Seek> Seek for Limited<'_, R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        if let SeekFrom::Current(skipped) = position {
            self.budget.set(self.budget.get().saturating_sub(skipped.unsigned_abs()));
        }
        self.reader.seek(position)
    }
}

/// Fails if a member's content ends early, which the `tar` crate does not report.
struct Exact<R> {
    reader: R,
    left: u64,
    member: Member,
}

impl<R: Read> Read for Exact<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        let count = self.reader.read(buffer)?;
        if count == 0 && self.left > 0 {
            return Err(io::Error::other(truncated(&self.member)));
        }
        self.left = self.left.saturating_sub(count as u64);
        Ok(count)
    }
}
