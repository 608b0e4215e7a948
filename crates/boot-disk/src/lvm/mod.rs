//! Finds the linear logical volumes of LVM2 on the physical volumes of one disk.
//!
//! A physical volume has a label in its second sector, which points to a metadata area
//! (`lib/format_text/layout.h` in LVM's source). That area is a ring buffer with versions of the
//! volume group's [`metadata`], and its header points to the current one.
//!
//! The crates for this format recurse and allocate as far as the disk tells them to, which would
//! let a guest abort its VMM.

mod metadata;

use std::io;

use super::filesystem::FsError;
use super::read::{Fields, ReadAt, Window};
use metadata::Section;

const SECTOR_BYTES: u64 = 512;
/// Offset, in the label, of the field that holds the offset of the physical volume's header.
const LABEL_HEADER_OFFSET: usize = 20;
/// That header has the UUID, the size, and two lists of areas that each end with zeros.
const UUID_BYTES: usize = 32;
const AREAS: usize = 40;
const AREA_BYTES: usize = 16;
const METADATA_AREA_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
const CRC_SEED: u32 = 0xf597_a6cf;
/// Maximum size of the metadata. A logical volume takes about 400 bytes.
const METADATA_BYTES_MAX: u64 = 256 << 10;

/// A partition or disk that belongs to LVM.
pub(super) struct PhysicalVolume {
    window: Window,
    /// Without hyphens.
    uuid: String,
    /// Empty if the group's metadata is only on its other volumes.
    metadata: String,
}

/// A logical volume that the guest can see.
pub(super) struct LogicalVolume {
    /// `group/volume`.
    pub(super) name: String,
    /// `None` unless the volume is linear.
    pub(super) window: Option<Window>,
}

impl PhysicalVolume {
    pub(super) fn open(window: &Window) -> Result<Self, FsError> {
        let label: [u8; SECTOR_BYTES as usize] = window.array(SECTOR_BYTES)?;
        let header = label.get(Fields(&label).u32(LABEL_HEADER_OFFSET) as usize..);
        let header = header.filter(|header| header.len() > AREAS);
        let header = header.ok_or_else(|| damaged("the label is invalid"))?;
        let uuid = String::from_utf8_lossy(&header[..UUID_BYTES]).into_owned();
        let starts =
            header[AREAS..].as_chunks::<AREA_BYTES>().0.iter().map(|area| Fields(area).u64(0));
        let first_metadata_area = starts.skip_while(|start| *start != 0).nth(1);
        let metadata = match first_metadata_area {
            None | Some(0) => String::new(),
            Some(start) => read_metadata(&window.part(start, u64::MAX))?,
        };
        Ok(Self { window: window.clone(), uuid, metadata })
    }
}

/// Reads the current text of a metadata area.
fn read_metadata(area: &Window) -> Result<String, FsError> {
    /// `RAW_LOCN_IGNORED`, set by `pvchange --metadataignore`.
    const IGNORED: u32 = 1;
    let header: [u8; SECTOR_BYTES as usize] = area.array(0)?;
    if !header[4..].starts_with(METADATA_AREA_MAGIC) {
        return Err(damaged("the metadata area has no header"));
    }
    let fields = Fields(&header);
    let (area_bytes, start, bytes) = (fields.u64(32), fields.u64(40), fields.u64(48));
    if bytes == 0 || fields.u32(60) & IGNORED != 0 {
        return Ok(String::new());
    }
    if bytes > METADATA_BYTES_MAX {
        return Err(damaged(&format!("the metadata has more than {METADATA_BYTES_MAX} bytes")));
    }
    let mut text = vec![0; bytes as usize];
    let (first, wrapped) = text.split_at_mut(bytes.min(area_bytes.saturating_sub(start)) as usize);
    area.read(start, first)?;
    area.read(SECTOR_BYTES, wrapped)?;
    // LVM's CRC-32 lacks the usual inversions.
    let mut crc = crc32fast::Hasher::new_with_initial(!CRC_SEED);
    crc.update(&text);
    if !crc.finalize() != fields.u32(56) {
        return Err(damaged("the checksum of the metadata is wrong"));
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn damaged(what: &str) -> FsError {
    FsError::Damaged(format!("LVM: {what}"))
}

/// The logical volumes of all volume groups, each according to its newest metadata.
pub(super) fn logical_volumes(physical: &[PhysicalVolume]) -> Result<Vec<LogicalVolume>, FsError> {
    let mut groups: Vec<Section<'_>> = Vec::new();
    for volume in physical {
        let parsed = metadata::parse(&volume.metadata);
        let parsed = parsed.ok_or_else(|| damaged("the metadata has a syntax error"))?;
        let Some(group) = parsed.sections.into_iter().next() else { continue };
        match groups.iter_mut().find(|known| known.values("id") == group.values("id")) {
            Some(known) if known.number("seqno") < group.number("seqno") => *known = group,
            Some(_) => {}
            None => groups.push(group),
        }
    }
    let mut volumes = Vec::new();
    for group in &groups {
        let all = group.section("logical_volumes").into_iter().flat_map(|all| &all.sections);
        for volume in all.filter(|volume| volume.values("status").contains(&"VISIBLE")) {
            let segments = volume.sections.iter().map(|each| Segment::new(each, group, physical));
            let segments: Option<Vec<Segment>> = segments.collect();
            volumes.push(LogicalVolume {
                name: super::short(&format!("{}/{}", group.name, volume.name)),
                window: segments.map(|all| Window::whole(Box::new(Segments(all)))),
            });
        }
    }
    Ok(volumes)
}

/// A range of a logical volume, in bytes.
struct Segment {
    start: u64,
    end: u64,
    /// `None` if the physical volume is on another disk. The kernel may still be readable.
    data: Option<Window>,
}

impl Segment {
    /// Returns `None` unless the segment is linear and its numbers are valid.
    fn new(segment: &Section<'_>, group: &Section<'_>, all: &[PhysicalVolume]) -> Option<Self> {
        let (["striped"], [name, first]) = (segment.values("type"), segment.values("stripes"))
        else {
            return None;
        };
        let extent_bytes = group.number("extent_size")?.checked_mul(SECTOR_BYTES)?;
        let start = segment.number("start_extent")?.checked_mul(extent_bytes)?;
        let bytes = segment.number("extent_count")?.checked_mul(extent_bytes)?;
        let described = group.section("physical_volumes")?.section(name)?;
        let data_start = described.number("pe_start")?.checked_mul(SECTOR_BYTES)?;
        let offset =
            first.parse::<u64>().ok()?.checked_mul(extent_bytes)?.checked_add(data_start)?;
        let uuid = described.values("id").first()?.replace('-', "");
        let physical = all.iter().find(|physical| physical.uuid == uuid);
        let data = physical.map(|physical| physical.window.part(offset, bytes));
        Some(Self { start, end: start.checked_add(bytes)?, data })
    }
}

/// The segments of a logical volume, which LVM lists in ascending order.
struct Segments(Vec<Segment>);

impl ReadAt for Segments {
    fn read_at(&self, mut offset: u64, mut target: &mut [u8]) -> io::Result<()> {
        while !target.is_empty() {
            let segment = self.0.get(self.0.partition_point(|segment| segment.end <= offset));
            let segment = segment.filter(|segment| (segment.start..segment.end).contains(&offset));
            let Some(Segment { start, end, data: Some(data) }) = segment else {
                return Err(io::Error::other("a part of the logical volume is on another disk"));
            };
            let bytes = (end - offset).min(target.len() as u64);
            let (here, rest) = target.split_at_mut(bytes as usize);
            data.read(offset - start, here)?;
            (offset, target) = (offset + bytes, rest);
        }
        Ok(())
    }

    fn size(&self) -> u64 {
        self.0.last().map_or(0, |segment| segment.end)
    }
}
