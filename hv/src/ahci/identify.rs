//! The data of IDENTIFY DEVICE (ATA8-ACS, section 7.16).

use super::drive::{Drive, MULTIPLE_MAX, MULTIWORD_DMA, ULTRA_DMA};
use super::fis::checksum;
use super::port::SLOTS;
use crate::ide::identify::common_words;

/// The value of the two highest bits in a word whose other bits are valid.
const VALID: u16 = 0x4000;
/// The geometry that a BIOS starts from.
const HEADS: u16 = 16;
const SECTORS_PER_TRACK: u16 = 63;
const CYLINDERS_MAX: u64 = 16_383;

/// Features in words 82 and 85.
const POWER_MANAGEMENT: u16 = 1 << 3;
const WRITE_CACHE: u16 = 1 << 5;
/// Features in words 83 and 86: 48-bit addresses, FLUSH CACHE and FLUSH CACHE EXT.
const SECOND_FEATURES: u16 = 1 << 10 | 1 << 12 | 1 << 13;
/// Features in words 84 and 87: logs, and writes with FUA.
const THIRD_FEATURES: u16 = 1 << 5 | 1 << 6;

/// Puts a number into consecutive words.
fn put(words: &mut [u16], value: u64) {
    words.iter_mut().zip(0..).for_each(|(word, index)| *word = (value >> (16 * index)) as u16);
}

pub(super) fn identify(drive: &Drive) -> Vec<u8> {
    let description = &drive.description;
    let selected = |kind| u8::from(drive.dma_mode & !7 == kind) << (drive.dma_mode & 7);
    let mut words = common_words(&description.serial, description.model, selected(MULTIWORD_DMA));
    // A fixed disk.
    words[0] = 0x0040;
    let per_cylinder = u64::from(HEADS * SECTORS_PER_TRACK);
    let cylinders = (drive.sectors / per_cylinder).clamp(1, CYLINDERS_MAX);
    (words[1], words[3], words[6]) = (cylinders as u16, HEADS, SECTORS_PER_TRACK);
    words[54..57].copy_from_slice(&[cylinders as u16, HEADS, SECTORS_PER_TRACK]);
    put(&mut words[57..59], cylinders * per_cylinder);
    // The largest and the current block of READ MULTIPLE.
    (words[47], words[59]) = (0x8000 | u16::from(MULTIPLE_MAX), 0x0100 | u16::from(drive.multiple));
    words[50] = VALID;
    // Word 88 is valid, and has the Ultra DMA modes 0 to 5.
    words[53] |= 0x0004;
    words[88] = u16::from(selected(ULTRA_DMA)) << 8 | 0x3f;
    put(&mut words[60..62], drive.sectors.min(0x0fff_ffff));
    put(&mut words[100..104], drive.sectors);
    // The queue's depth less one; NCQ and 1.5 Gbit/s.
    (words[75], words[76]) = (u16::from(SLOTS) - 1, 0x0102);
    // ATA/ATAPI-4 to ATA8-ACS.
    words[80] = 0x01f0;
    // The features that are supported, and those that are enabled.
    let cache = if drive.has_write_cache { WRITE_CACHE } else { 0 };
    (words[82], words[85]) = (POWER_MANAGEMENT | WRITE_CACHE, POWER_MANAGEMENT | cache);
    (words[83], words[86]) = (VALID | SECOND_FEATURES, SECOND_FEATURES);
    (words[84], words[87]) = (VALID | THIRD_FEATURES, VALID | THIRD_FEATURES);
    // The sectors in a physical block, of which the first is sector 0.
    let exponent = u16::from(description.physical_block_exponent());
    (words[106], words[209]) = (VALID | u16::from(exponent > 0) << 13 | exponent, VALID);
    // TRIM with one block of ranges. Trimmed sectors need not read as zeros.
    (words[105], words[169]) = (1, (!drive.volume.is_read_only()).into());
    // The medium does not rotate, so that Windows does not defragment a thin volume.
    words[217] = 1;
    // The last byte is a checksum.
    words[255] = 0x00a5;
    let mut data: Vec<u8> = words.into_iter().flat_map(u16::to_le_bytes).collect();
    data[511] = checksum(&data);
    data
}
