//! Loads an ELF kernel from a stream. Each segment is copied from the stream to its address in
//! guest memory, so that the VMM never holds the whole file, only what follows it.

use std::io::{self, Read};

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use super::{KERNEL_IMAGE_BYTES_MAX, KERNEL_START_MIN, Platform, ram_end};
use crate::memory::GuestMemory;

const HEADER_BYTES: usize = 64;
const PROGRAM_HEADER_BYTES: usize = 56;
/// Maximum number of program headers. A kernel has about five.
const PROGRAM_HEADERS_MAX: u16 = 64;
/// Highest offset of the program headers, which lie near the file's beginning.
const PROGRAM_HEADERS_OFFSET_MAX: u64 = 64 << 10;
/// Maximum size of a note segment. A kernel's is a few hundred bytes.
const NOTES_BYTES_MAX: u64 = 64 << 10;
/// Maximum size of the relocation table. Debian's is 1 MiB.
const TRAILER_BYTES_MAX: u64 = 64 << 20;
const MACHINE_X86_64: u16 = 62;
const PT_LOAD: u32 = 1;
const PT_NOTE: u32 = 4;
/// The note with the PVH entry point: XEN_ELFNOTE_PHYS32_ENTRY in Xen's public `elfnote.h`.
const NOTE_PHYS32_ENTRY: u32 = 18;
/// XEN_ELFNOTE_XEN_VERSION: Linux has it with CONFIG_XEN (`arch/x86/xen/xen-head.S`).
const NOTE_XEN_VERSION: u32 = 5;
const NOTE_NAME: &[u8] = b"Xen\0";

#[derive(Debug, thiserror::Error)]
pub(super) enum ElfError {
    #[error("{0}")]
    Read(#[source] io::Error),
    #[error("it is not a 64-bit ELF file for x86-64")]
    NoElf,
    #[error("its ELF headers are damaged: {0}")]
    Header(&'static str),
    #[error(
        "the kernel needs {start:#x} to {end:#x}, but memory ranges from \
         {KERNEL_START_MIN:#x} to {ram_end:#x}"
    )]
    OutsideMemory { start: u64, end: u64, ram_end: u64 },
    #[error("it lacks the modifications for paravirtual nodes (CONFIG_PVM_GUEST)")]
    NoPvm,
    #[error("its entry point is outside the kernel image")]
    Entry,
    #[error("it has no PVH entry (CONFIG_PVH)")]
    NoPvhEntry,
    #[error(
        "has no support for Xen (CONFIG_XEN), so it cannot use Xen disks or network interfaces"
    )]
    NoXen,
    #[error("has no PVH entry, and this machine version has no Xen platform PCI device")]
    NoXenPvh,
    #[error("its relocation table is damaged: address {0:#x} is outside the kernel")]
    Relocation(u32),
    #[error("more than {TRAILER_BYTES_MAX} bytes follow its ELF file")]
    Trailer,
}

#[derive(Debug)]
pub(super) struct LoadedElf {
    /// The kernel's first guest-physical address.
    pub(super) start: u64,
    /// The kernel's guest-physical end address (exclusive).
    pub(super) end: u64,
    /// Offset of the load address from the link address.
    pub(super) physical_offset: u64,
    /// The entry point in the ELF header.
    entry: u64,
    pvh_entry: Option<u64>,
    knows_xen: bool,
    /// The data after the ELF file in the stream.
    pub(super) trailer: Vec<u8>,
}

impl LoadedElf {
    /// The address of Linux's 64-bit entry point.
    pub(super) fn linux_entry(&self) -> Result<GuestAddress, ElfError> {
        let entry = self.entry.checked_add(self.physical_offset);
        entry.and_then(|entry| self.inside(entry)).ok_or(ElfError::Entry)
    }

    /// The address of the PVH entry point.
    pub(super) fn pvh_entry(&self) -> Result<GuestAddress, ElfError> {
        self.pvh_entry.and_then(|entry| self.inside(entry)).ok_or(ElfError::NoPvhEntry)
    }

    pub(super) fn has_pvh_entry(&self) -> bool {
        self.pvh_entry.is_some()
    }

    /// Checks that the kernel supports this platform.
    pub(super) fn check(&self, platform: Platform) -> Result<(), ElfError> {
        match platform {
            Platform::Xen | Platform::XenPvh if !self.knows_xen => Err(ElfError::NoXen),
            Platform::XenPvh if !self.has_pvh_entry() => Err(ElfError::NoXenPvh),
            _ => Ok(()),
        }
    }

    fn inside(&self, entry: u64) -> Option<GuestAddress> {
        (self.start..self.end).contains(&entry).then_some(GuestAddress(entry))
    }
}

#[derive(Debug, Clone, Copy)]
struct ProgramHeader {
    kind: u32,
    offset: u64,
    address: u64,
    file_bytes: u64,
    memory_bytes: u64,
}

/// Loads the kernel from `source` into zeroed memory. `offset` receives the kernel's link-time end
/// address and returns the load offset.
pub(super) fn load(
    source: &mut impl Read,
    memory: &GuestMemory,
    offset: impl FnOnce(u64) -> u64,
) -> Result<LoadedElf, ElfError> {
    let mut stream = CountedStream { source, position: 0 };
    let ElfHeaders { entry, file_end, segments: headers } = read_headers(&mut stream)?;
    let mut segments: Vec<_> = headers.iter().filter(|h| h.kind == PT_LOAD).copied().collect();
    segments.sort_by_key(|segment| segment.offset);
    if segments.iter().any(|segment| segment.file_bytes > segment.memory_bytes) {
        return Err(ElfError::Header("a segment is larger in the file than in memory"));
    }
    let start = segments.iter().map(|segment| segment.address).min();
    let start = start.ok_or(ElfError::Header("the number of segments"))?;
    let end = segments.iter().map(|s| s.address.saturating_add(s.memory_bytes)).max();
    let end = end.unwrap_or(start);
    let physical_offset = offset(end);
    let (start, end) = (start + physical_offset, end + physical_offset);
    check_range(memory, start, end)?;
    for segment in &mut segments {
        segment.address += physical_offset;
        if segment.file_bytes > 0 {
            stream.skip_to(segment.offset)?;
            stream.read_into(memory, segment.address, segment.file_bytes)?;
        }
    }
    let notes = headers.iter().filter(|header| header.kind == PT_NOTE);
    let notes: Vec<_> = notes.filter_map(|notes| read_notes(memory, &segments, notes)).collect();
    let note = |kind| notes.iter().find_map(|notes| find_xen_note(notes, kind));
    let pvh_entry = note(NOTE_PHYS32_ENTRY).and_then(entry_address);
    let knows_xen = note(NOTE_XEN_VERSION).is_some();
    let trailer = stream.trailer(file_end)?;
    Ok(LoadedElf { start, end, physical_offset, entry, pvh_entry, knows_xen, trailer })
}

struct ElfHeaders {
    entry: u64,
    /// Where the section headers end, which are the last part of the file.
    file_end: u64,
    segments: Vec<ProgramHeader>,
}

fn read_headers(stream: &mut CountedStream<'_, impl Read>) -> Result<ElfHeaders, ElfError> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let half = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
    // Class 2: 64 bits; data 1: little endian.
    if header[..6] != *b"\x7fELF\x02\x01" || half(18) != MACHINE_X86_64 {
        return Err(ElfError::NoElf);
    }
    let offset = read_u64(&header, 32);
    let sections_bytes = u64::from(half(58)) * u64::from(half(60));
    let file_end = read_u64(&header, 40).saturating_add(sections_bytes);
    if usize::from(half(54)) != PROGRAM_HEADER_BYTES {
        return Err(ElfError::Header("the size of a program header"));
    }
    let count = half(56);
    if count == 0 || count > PROGRAM_HEADERS_MAX {
        return Err(ElfError::Header("the number of program headers"));
    }
    if !(HEADER_BYTES as u64..=PROGRAM_HEADERS_OFFSET_MAX).contains(&offset) {
        return Err(ElfError::Header("the offset of the program headers"));
    }
    stream.skip_to(offset)?;
    let mut segments = Vec::with_capacity(usize::from(count));
    for _ in 0..count {
        let mut bytes = [0; PROGRAM_HEADER_BYTES];
        stream.read_exact(&mut bytes)?;
        segments.push(ProgramHeader {
            kind: u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]),
            offset: read_u64(&bytes, 8),
            address: read_u64(&bytes, 24),
            file_bytes: read_u64(&bytes, 32),
            memory_bytes: read_u64(&bytes, 40),
        });
    }
    Ok(ElfHeaders { entry: read_u64(&header, 24), file_end, segments })
}

fn read_u64(bytes: &[u8], at: usize) -> u64 {
    let mut long = [0; 8];
    long.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(long)
}

/// Reads a note segment from the loaded segment that contains it.
fn read_notes(
    memory: &GuestMemory,
    segments: &[ProgramHeader],
    notes: &ProgramHeader,
) -> Option<Vec<u8>> {
    let segment = segments.iter().find(|segment| {
        let offset = notes.offset.checked_sub(segment.offset);
        offset
            .and_then(|o| o.checked_add(notes.file_bytes))
            .is_some_and(|e| e <= segment.file_bytes)
    })?;
    if notes.file_bytes > NOTES_BYTES_MAX {
        return None;
    }
    let address = segment.address + (notes.offset - segment.offset);
    let mut bytes = vec![0; notes.file_bytes as usize];
    memory.read_slice(&mut bytes, GuestAddress(address)).ok()?;
    Some(bytes)
}

/// The address in the note of the PVH entry point.
fn entry_address(description: &[u8]) -> Option<u64> {
    match description {
        &[a, b, c, d] => Some(u64::from(u32::from_le_bytes([a, b, c, d]))),
        // The entry point runs in 32-bit mode, so a larger address is invalid.
        bytes if bytes.len() == 8 => Some(read_u64(bytes, 0)).filter(|e| *e <= u32::MAX.into()),
        _ => None,
    }
}

/// Returns the descriptor of the Xen note of this type. A note consists of name size, descriptor
/// size and type, followed by name and descriptor, each padded to 4 bytes.
fn find_xen_note(mut notes: &[u8], kind: u32) -> Option<&[u8]> {
    loop {
        let (header, rest) = notes.split_first_chunk::<12>()?;
        let word = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let name_bytes = word(0) as usize;
        let (name, rest) = rest.split_at_checked(name_bytes.next_multiple_of(4))?;
        let description_bytes = word(4) as usize;
        let (description, rest) =
            rest.split_at_checked(description_bytes.next_multiple_of(4).min(rest.len()))?;
        if word(8) == kind && name.get(..name_bytes) == Some(NOTE_NAME) {
            return description.get(..description_bytes);
        }
        notes = rest;
    }
}

/// A stream and the position in it.
struct CountedStream<'a, R> {
    source: &'a mut R,
    position: u64,
}

impl<R: Read> CountedStream<'_, R> {
    fn read_exact(&mut self, target: &mut [u8]) -> Result<(), ElfError> {
        self.source.read_exact(target).map_err(ElfError::Read)?;
        self.position += target.len() as u64;
        Ok(())
    }

    fn skip_to(&mut self, offset: u64) -> Result<(), ElfError> {
        let bytes = offset
            .checked_sub(self.position)
            .ok_or(ElfError::Header("segments overlap in the file"))?;
        if offset > KERNEL_IMAGE_BYTES_MAX {
            return Err(ElfError::Header("a segment's file offset is too large"));
        }
        let skipped = io::copy(&mut self.source.by_ref().take(bytes), &mut io::sink())
            .map_err(ElfError::Read)?;
        if skipped < bytes {
            return Err(ElfError::Read(io::ErrorKind::UnexpectedEof.into()));
        }
        self.position = offset;
        Ok(())
    }

    /// Reads what follows the ELF file, to the stream's end.
    fn trailer(&mut self, file_end: u64) -> Result<Vec<u8>, ElfError> {
        let sections = self.source.by_ref().take(file_end.saturating_sub(self.position));
        io::copy(&mut { sections }, &mut io::sink()).map_err(ElfError::Read)?;
        let mut trailer = Vec::new();
        let limited = self.source.by_ref().take(TRAILER_BYTES_MAX + 1).read_to_end(&mut trailer);
        limited.map_err(ElfError::Read)?;
        if trailer.len() as u64 > TRAILER_BYTES_MAX { Err(ElfError::Trailer) } else { Ok(trailer) }
    }

    /// Reads into guest memory. The caller has checked that the range is RAM.
    fn read_into(&mut self, memory: &GuestMemory, to: u64, bytes: u64) -> Result<(), ElfError> {
        change(memory, to, bytes, |target| self.read_exact(target))
    }
}

/// Checks that this guest-physical range can hold a kernel.
pub(super) fn check_range(memory: &GuestMemory, start: u64, end: u64) -> Result<(), ElfError> {
    let ram_end = ram_end(memory);
    let inside = (KERNEL_START_MIN..ram_end).contains(&start) && end <= ram_end;
    if inside { Ok(()) } else { Err(ElfError::OutsideMemory { start, end, ram_end }) }
}

/// Calls `change` with a mutable slice of guest memory. The caller has checked that it is RAM.
pub(super) fn change<T>(
    memory: &GuestMemory,
    start: u64,
    bytes: u64,
    change: impl FnOnce(&mut [u8]) -> Result<T, ElfError>,
) -> Result<T, ElfError> {
    let bytes = usize::try_from(bytes).map_err(|_| ElfError::Header("a segment's size"))?;
    let slice = memory
        .get_slice(GuestAddress(start), bytes)
        .map_err(|error| ElfError::Read(io::Error::other(error)))?;
    let guard = slice.ptr_guard_mut();
    // SAFETY: the slice is a live, bounds-checked part of the mapping, and nothing else touches it:
    // no vCPU runs before the kernel is loaded.
    change(unsafe { std::slice::from_raw_parts_mut(guard.as_ptr(), bytes) })
}
