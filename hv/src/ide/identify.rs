//! The data of IDENTIFY PACKET DEVICE (ATA/ATAPI-6, section 8.16), and its part in common with disks.

/// The words that every device has. `dma_mode` has a bit for the selected multiword DMA mode.
pub(crate) fn common_words(serial: &str, model: &str, dma_mode: u8) -> [u16; 256] {
    let mut words = [0u16; 256];
    for (range, text) in [(10..20, serial), (23..27, "1"), (27..47, model)] {
        let mut bytes = text.bytes();
        let mut next = || bytes.next().unwrap_or(b' ');
        words[range].fill_with(|| u16::from_be_bytes([next(), next()]));
    }
    // DMA, LBA and IORDY; words 64 to 70 are valid.
    (words[49], words[53]) = (0x0b00, 0x0003);
    // Multiword DMA modes 0 to 2, PIO modes 3 and 4, and their cycle times in nanoseconds.
    words[63] = u16::from(dma_mode) << 8 | 0x07;
    words[64..69].copy_from_slice(&[0x0003, 120, 120, 120, 120]);
    words
}

/// Describes the drive with this number.
pub(super) fn identify(number: u8, dma_mode: u8) -> Vec<u8> {
    let mut words = common_words(&format!("CD{number}"), "Drover DVD-ROM", dma_mode);
    // A removable ATAPI CD drive, with packets of 12 bytes that it accepts at once.
    words[0] = 0x85c0;
    // ATA-1 to ATA/ATAPI-4.
    words[80] = 0x001e;
    words.into_iter().flat_map(u16::to_le_bytes).collect()
}
