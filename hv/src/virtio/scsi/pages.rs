//! The data with which the disk describes itself (SPC-3 and SBC-3).

use super::Unit;
use super::commands::{Sense, op};
use crate::virtio::blk::{
    DISCARD_SECTORS_MAX, RANGES_MAX, REQUEST_BYTES_MAX, SECTOR_BYTES, ZERO_SECTORS_MAX,
};

/// The data of REPORT LUNS: a list of 8 bytes, which has LUN 0.
pub(super) const LUN_LIST: [u8; 16] = [0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Pages of vital product data.
mod vpd {
    pub(super) const SUPPORTED: u8 = 0x00;
    pub(super) const SERIAL_NUMBER: u8 = 0x80;
    pub(super) const IDENTIFICATION: u8 = 0x83;
    pub(super) const BLOCK_LIMITS: u8 = 0xb0;
    pub(super) const CHARACTERISTICS: u8 = 0xb1;
    pub(super) const PROVISIONING: u8 = 0xb2;
    pub(super) const ALL: [u8; 6] =
        [SUPPORTED, SERIAL_NUMBER, IDENTIFICATION, BLOCK_LIMITS, CHARACTERISTICS, PROVISIONING];
    /// The length of the pages of limits and of characteristics, without their header.
    pub(super) const BLOCK_PAGE_BYTES: usize = 60;
}

/// Mode pages, each with its code and length: caching with a write cache, and control with requests
/// that may be reordered.
const MODE_PAGES: [&[u8]; 2] = [
    &[0x08, 18, 0x04, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
    &[0x0a, 10, 0, 0x10, 0, 0, 0, 0, 0, 0, 0, 0],
];
const ALL_MODE_PAGES: u8 = 0x3f;

pub(super) fn inquiry(unit: &Unit, cdb: &[u8], lun: u16) -> Result<Vec<u8>, Sense> {
    const VITAL_PRODUCT_DATA: u8 = 1;
    match (cdb[1] & VITAL_PRODUCT_DATA, cdb[2], lun) {
        (0, 0, _) => Ok(standard_inquiry(unit, lun)),
        (0, _, _) => Err(Sense::INVALID_FIELD),
        (_, page, 0) => {
            let body = vital_product_data(unit, page).ok_or(Sense::INVALID_FIELD)?;
            Ok([&[0, page, 0, body.len() as u8], &body[..]].concat())
        }
        _ => Err(Sense::NO_SUCH_LUN),
    }
}

fn standard_inquiry(unit: &Unit, lun: u16) -> Vec<u8> {
    const DISK: u8 = 0x00;
    const NO_DEVICE: u8 = 0x7f;
    let (vendor, model) = (unit.description.vendor, unit.description.model);
    // A fixed disk of SPC-3, with hierarchical LUNs and command queuing.
    let header = [if lun == 0 { DISK } else { NO_DEVICE }, 0, 0x05, 0x12, 31, 0, 0, 0x02];
    [&header, format!("{vendor:8}{model:16}1   ").as_bytes()].concat()
}

fn vital_product_data(unit: &Unit, page: u8) -> Option<Vec<u8>> {
    let serial = unit.description.serial.as_bytes();
    Some(match page {
        vpd::SUPPORTED => vpd::ALL.to_vec(),
        vpd::SERIAL_NUMBER => serial.to_vec(),
        vpd::IDENTIFICATION if serial.is_empty() => Vec::new(),
        // A vendor's own designator in ASCII. udev would prefer any other kind for the disk's name.
        vpd::IDENTIFICATION => [&[0x02, 0x00, 0, serial.len() as u8], serial].concat(),
        vpd::BLOCK_LIMITS => block_limits(unit),
        // The medium does not rotate, so that Windows does not defragment a thin volume.
        vpd::CHARACTERISTICS => [&[0, 1][..], &[0; vpd::BLOCK_PAGE_BYTES - 2]].concat(),
        vpd::PROVISIONING if unit.volume.is_read_only() => vec![0; 4],
        // Thin, with UNMAP and both sizes of WRITE SAME. Unmapped blocks need not read as zeros.
        vpd::PROVISIONING => vec![0, 0xe0, 0x02, 0],
        _ => return None,
    })
}

fn block_limits(unit: &Unit) -> Vec<u8> {
    const WRITE_SAME_NEEDS_COUNT: u32 = 1 << 24;
    const ALIGNMENT_IS_VALID: u32 = 1 << 31;
    let topology = unit.description.topology;
    let sectors = |bytes: u32| bytes / SECTOR_BYTES as u32;
    let words = [
        WRITE_SAME_NEEDS_COUNT | sectors(topology.physical_block_bytes),
        sectors(REQUEST_BYTES_MAX as u32),
        // No optimal length of a transfer, and no prefetching.
        0,
        0,
        DISCARD_SECTORS_MAX,
        RANGES_MAX as u32,
        sectors(topology.discard_bytes),
        ALIGNMENT_IS_VALID,
        // The limit of WRITE SAME has 64 bits.
        0,
        ZERO_SECTORS_MAX,
    ];
    let mut page: Vec<u8> = words.into_iter().flat_map(u32::to_be_bytes).collect();
    page.resize(vpd::BLOCK_PAGE_BYTES, 0);
    page
}

/// The data of READ CAPACITY (10). Its highest value tells the driver to use the longer command.
pub(super) fn short_capacity(unit: &Unit) -> Vec<u8> {
    let last = u32::try_from(unit.volume.sectors() - 1).unwrap_or(u32::MAX);
    [last, SECTOR_BYTES as u32].map(u32::to_be_bytes).concat()
}

/// The data of READ CAPACITY (16).
pub(super) fn capacity(unit: &Unit) -> [u8; 32] {
    const IS_THIN: u8 = 0x80;
    let mut data = [0; 32];
    data[..8].copy_from_slice(&(unit.volume.sectors() - 1).to_be_bytes());
    data[8..12].copy_from_slice(&(SECTOR_BYTES as u32).to_be_bytes());
    data[13] = unit.description.physical_block_exponent();
    data[14] = if unit.volume.is_read_only() { 0 } else { IS_THIN };
    data
}

/// The data of MODE SENSE (6) or (10). No parameter can be changed.
pub(super) fn mode_sense(unit: &Unit, cdb: &[u8]) -> Result<Vec<u8>, Sense> {
    const NO_BLOCK_DESCRIPTOR: u8 = 0x08;
    const CHANGEABLE_VALUES: u8 = 1;
    const SAVED_VALUES: u8 = 3;
    const WRITE_PROTECTED: u8 = 0x80;
    const SUPPORTS_FUA: u8 = 0x10;
    let (control, code, subpage) = (cdb[2] >> 6, cdb[2] & ALL_MODE_PAGES, cdb[3]);
    if control == SAVED_VALUES {
        return Err(Sense::SAVING_UNSUPPORTED);
    }
    let mut pages = Vec::new();
    for page in MODE_PAGES.into_iter().filter(|page| code == page[0] || code == ALL_MODE_PAGES) {
        pages.extend(&page[..2]);
        pages.extend(page[2..].iter().map(|it| if control == CHANGEABLE_VALUES { 0 } else { *it }));
    }
    if pages.is_empty() || !matches!(subpage, 0 | 0xff) {
        return Err(Sense::INVALID_FIELD);
    }
    let blocks = u32::try_from(unit.volume.sectors()).unwrap_or(u32::MAX);
    let descriptor = match cdb[1] & NO_BLOCK_DESCRIPTOR {
        0 => [blocks, SECTOR_BYTES as u32].map(u32::to_be_bytes).concat(),
        _ => Vec::new(),
    };
    let flags = SUPPORTS_FUA | if unit.volume.is_read_only() { WRITE_PROTECTED } else { 0 };
    let (descriptor_bytes, bytes) =
        (descriptor.len() as u8, (descriptor.len() + pages.len()) as u8);
    let header = match cdb[0] {
        op::MODE_SENSE_6 => vec![3 + bytes, 0, flags, descriptor_bytes],
        _ => vec![0, 6 + bytes, 0, flags, 0, 0, 0, descriptor_bytes],
    };
    Ok([header, descriptor, pages].concat())
}
