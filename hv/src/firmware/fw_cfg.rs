//! QEMU's firmware configuration device (fw_cfg): items that firmware selects by a number and reads
//! byte by byte or by DMA, among them a directory of named files (QEMU's `docs/specs/fw_cfg.rst`).
//!
//! The guest can write one file, [`RAMFB`]. Writes to other items get an error.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use vm_memory::{Bytes, GuestAddress};

use crate::memory::GuestMemory;
use crate::state::{self, MachineState, StateError, StateSection, kind};

/// The 16-bit selector register.
pub const SELECTOR: u16 = 0x510;
/// The data register, which returns the selected item's next byte.
pub const DATA: u16 = 0x511;
/// The DMA address register: 64 bits, big-endian.
pub const DMA: u16 = 0x514;
/// The low half of the DMA address. Writing it starts the transfer.
const DMA_LOW: u16 = DMA + 4;
/// Size of the DMA address register.
const DMA_BYTES: u16 = 8;

/// The file to which the guest writes its framebuffer configuration, for [`crate::screen`].
pub const RAMFB: &str = "etc/ramfb";
/// Size of the framebuffer configuration.
pub const RAMFB_BYTES: usize = 28;

/// Items with fixed selectors.
mod item {
    pub(super) const SIGNATURE: u16 = 0x00;
    pub(super) const FEATURES: u16 = 0x01;
    pub(super) const VCPUS: u16 = 0x05;
    pub(super) const VCPUS_MAX: u16 = 0x0f;
    pub(super) const DIRECTORY: u16 = 0x19;
    pub(super) const FIRST_FILE: u16 = 0x20;
}
/// The value returned by reads of the DMA register.
const DMA_SIGNATURE: [u8; DMA_BYTES as usize] = *b"QEMU CFG";
/// The device has the classic interface and DMA.
const FEATURES: u32 = 1 | 2;

/// Bits of a DMA request's control word.
mod control {
    pub(super) const ERROR: u32 = 1;
    pub(super) const READ: u32 = 1 << 1;
    pub(super) const SKIP: u32 = 1 << 2;
    pub(super) const SELECT: u32 = 1 << 3;
    pub(super) const WRITE: u32 = 1 << 4;
}
/// Maximum number of bytes of one DMA request. The largest file has some 10 KiB; a guest may ask
/// for 4 GiB.
const TRANSFER_BYTES_MAX: u32 = 1 << 20;
/// Maximum length of a file name, including the terminating zero.
const NAME_BYTES: usize = 56;
/// A directory entry: length, selector, two reserved bytes and name. The entry count precedes the
/// first entry.
const ENTRY_BYTES: usize = 8 + NAME_BYTES;
const DIRECTORY_HEADER_BYTES: usize = 4;
/// Limits on a restored state.
const ITEMS_MAX: u32 = 64;
const ITEM_BYTES_MAX: usize = 1 << 20;

/// The emulated fw_cfg device.
pub struct FwCfg {
    memory: GuestMemory,
    state: Mutex<Registers>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Registers {
    items: BTreeMap<u16, Vec<u8>>,
    selected: u16,
    offset: u32,
    dma_high: u32,
}

impl std::fmt::Debug for FwCfg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FwCfg").finish_non_exhaustive()
    }
}

impl FwCfg {
    /// A device without files. DMA goes to `memory`.
    pub fn new(memory: GuestMemory, vcpus: u32) -> Self {
        let vcpus = (vcpus as u16).to_le_bytes().to_vec();
        let items = BTreeMap::from([
            (item::SIGNATURE, b"QEMU".to_vec()),
            (item::FEATURES, FEATURES.to_le_bytes().to_vec()),
            (item::VCPUS, vcpus.clone()),
            (item::VCPUS_MAX, vcpus),
        ]);
        Self { memory, state: Mutex::new(Registers { items, ..Registers::default() }) }
    }

    fn registers(&self) -> MutexGuard<'_, Registers> {
        self.state.lock()
    }

    /// The guest memory used for DMA.
    pub fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    /// Sets the files, by name, before the guest boots.
    pub fn set_files(&self, files: Vec<(&str, Vec<u8>)>) {
        let mut directory = (files.len() as u32).to_be_bytes().to_vec();
        let mut registers = self.registers();
        for ((name, content), select) in files.into_iter().zip(item::FIRST_FILE..) {
            assert!(name.len() < NAME_BYTES, "{name} is too long for a file's name");
            directory.extend((content.len() as u32).to_be_bytes());
            directory.extend(select.to_be_bytes());
            directory.extend([0; 2]);
            directory.extend(name.as_bytes());
            directory.resize(directory.len() + NAME_BYTES - name.len(), 0);
            registers.items.insert(select, content);
        }
        registers.items.insert(item::DIRECTORY, directory);
    }

    /// Returns a file's content. A guest started by an older VMM may lack newer files.
    pub fn file(&self, name: &str) -> Option<Vec<u8>> {
        let registers = self.registers();
        registers.items.get(&registers.file(name)?).cloned()
    }

    /// Whether the port belongs to this device.
    pub fn owns(port: u16) -> bool {
        matches!(port, SELECTOR | DATA) || (DMA..DMA + DMA_BYTES).contains(&port)
    }

    /// Handles a port read. A multi-byte read returns consecutive bytes.
    pub fn read(&self, port: u16, data: &mut [u8]) {
        data.fill(0);
        match port {
            DATA => self.registers().take(data),
            SELECTOR => {}
            _ => {
                let from = DMA_SIGNATURE.iter().skip(usize::from(port - DMA));
                data.iter_mut().zip(from).for_each(|(to, from)| *to = *from);
            }
        }
    }

    /// Handles a write to a port.
    pub fn write(&self, port: u16, data: &[u8]) {
        let word = || <[u8; 4]>::try_from(data).map(u32::from_be_bytes);
        match (port, data) {
            (SELECTOR, &[low, high]) => self.registers().select(u16::from_le_bytes([low, high])),
            (DMA, _) => {
                if let Ok(high) = word() {
                    self.registers().dma_high = high;
                }
            }
            (DMA_LOW, _) => {
                if let Ok(low) = word() {
                    let high = std::mem::take(&mut self.registers().dma_high);
                    self.transfer(GuestAddress(u64::from(high) << 32 | u64::from(low)));
                }
            }
            _ => {}
        }
    }

    /// Executes the DMA descriptor (control, length, address) at `request`. On completion the
    /// control word is 0 or has the error bit set.
    fn transfer(&self, request: GuestAddress) {
        let mut fields = [0; 16];
        if self.memory.read_slice(&mut fields, request).is_err() {
            // There is nowhere to write the status.
            return;
        }
        let word = |at: usize| u32::from_be_bytes(std::array::from_fn(|i| fields[at + i]));
        let (command, length) = (word(0), word(4));
        let address = u64::from(word(8)) << 32 | u64::from(word(12));
        let mut registers = self.registers();
        if command & control::SELECT != 0 {
            registers.select((command >> 16) as u16);
        }
        let mut status = 0;
        if command & control::READ != 0 && length <= TRANSFER_BYTES_MAX {
            let mut bytes = vec![0; length as usize];
            registers.take(&mut bytes);
            if self.memory.write_slice(&bytes, GuestAddress(address)).is_err() {
                status = control::ERROR;
            }
        } else if command & control::WRITE != 0 {
            let written = registers.writable(length).is_some_and(|to| {
                let mut bytes = vec![0; to.len()];
                let is_read = self.memory.read_slice(&mut bytes, GuestAddress(address)).is_ok();
                if is_read {
                    to.copy_from_slice(&bytes);
                }
                is_read
            });
            match written {
                true => registers.offset += length,
                false => status = control::ERROR,
            }
        } else if command & control::SKIP != 0 {
            registers.offset = registers.offset.saturating_add(length);
        } else if command & control::READ != 0 {
            status = control::ERROR;
        }
        // Cannot fail, because the same address was just read.
        let _ = self.memory.write_slice(&status.to_be_bytes(), request);
    }

    /// Saves the state, including the files, because a guest may migrate while its firmware reads
    /// them.
    pub fn save(&self) -> StateSection {
        let registers = self.registers();
        state::section(kind::FW_CFG, 0, 1, |out| {
            out.u16(registers.selected);
            out.u32(registers.offset);
            out.u32(registers.dma_high);
            out.u32(registers.items.len() as u32);
            for (number, content) in &registers.items {
                out.u16(*number);
                out.bytes(content);
            }
        })
    }

    /// Restores a state.
    ///
    /// # Errors
    /// When the section is missing or malformed.
    pub fn restore(&self, state: &MachineState) -> Result<(), StateError> {
        let mut fields = state::fields(state::find(state, kind::FW_CFG, 0)?, 1)?;
        let mut restored = Registers {
            selected: fields.u16("fw_cfg selector")?,
            offset: fields.u32("fw_cfg offset")?,
            dma_high: fields.u32("fw_cfg dma address")?,
            items: BTreeMap::new(),
        };
        let count = fields.u32("fw_cfg items")?;
        if count > ITEMS_MAX {
            let (value, limit) = (count as usize, ITEMS_MAX as usize);
            return Err(StateError::TooLarge { field: "fw_cfg items", value, limit });
        }
        for _ in 0..count {
            let number = fields.u16("fw_cfg item")?;
            let content = fields.bytes("fw_cfg item's content", ITEM_BYTES_MAX)?;
            restored.items.insert(number, content.to_vec());
        }
        fields.finish("fw_cfg")?;
        *self.registers() = restored;
        Ok(())
    }
}

impl Registers {
    fn select(&mut self, number: u16) {
        self.selected = number;
        self.offset = 0;
    }

    /// Looks up a file's selector.
    fn file(&self, name: &str) -> Option<u16> {
        let directory = self.items.get(&item::DIRECTORY)?.get(DIRECTORY_HEADER_BYTES..)?;
        let entry = directory.as_chunks::<ENTRY_BYTES>().0.iter().find(|entry| {
            let entry = &entry[ENTRY_BYTES - NAME_BYTES..];
            entry.starts_with(name.as_bytes()) && entry.get(name.len()) == Some(&0)
        })?;
        Some(u16::from_be_bytes([entry[4], entry[5]]))
    }

    /// The next bytes of the selected item, if the guest may write them.
    fn writable(&mut self, length: u32) -> Option<&mut [u8]> {
        if self.file(RAMFB) != Some(self.selected) {
            return None;
        }
        let start = self.offset as usize;
        self.items.get_mut(&self.selected)?.get_mut(start..start.checked_add(length as usize)?)
    }

    /// Reads the next bytes of the selected item. Missing items and bytes past the end read as
    /// zero.
    fn take(&mut self, data: &mut [u8]) {
        let item = self.items.get(&self.selected).map(Vec::as_slice).unwrap_or_default();
        let rest = item.get(self.offset as usize..).unwrap_or_default();
        let length = data.len().min(rest.len());
        data[..length].copy_from_slice(&rest[..length]);
        self.offset = self.offset.saturating_add(data.len() as u32);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, RngExt, SeedableRng};

    use super::*;
    use crate::memory;

    fn device() -> (FwCfg, GuestMemory) {
        let memory = memory::create(1 << 20).unwrap();
        let device = FwCfg::new(memory.clone(), 4);
        device.set_files(vec![("etc/a", b"first".to_vec()), ("etc/b", b"second".to_vec())]);
        (device, memory)
    }

    fn read(device: &FwCfg, number: u16, bytes: usize) -> Vec<u8> {
        device.write(SELECTOR, &number.to_le_bytes());
        // Read half at once, like `rep insb`, and the rest byte by byte.
        let mut data = vec![0xaa; bytes];
        let (front, back) = data.split_at_mut(bytes / 2);
        device.read(DATA, front);
        back.iter_mut().for_each(|byte| device.read(DATA, std::slice::from_mut(byte)));
        data
    }

    /// Performs a DMA transfer and returns the resulting control word.
    fn dma(device: &FwCfg, memory: &GuestMemory, command: u32, length: u32, to: u64) -> u32 {
        const REQUEST: u64 = 0x1000;
        let fields = [&command.to_be_bytes()[..], &length.to_be_bytes(), &to.to_be_bytes()];
        memory.write_slice(&fields.concat(), GuestAddress(REQUEST)).unwrap();
        device.write(DMA, &0u32.to_be_bytes());
        device.write(DMA + 4, &(REQUEST as u32).to_be_bytes());
        u32::from_be(memory.read_obj(GuestAddress(REQUEST)).unwrap())
    }

    #[test]
    fn firmware_finds_files_by_the_directory() {
        let (device, _) = device();
        assert_eq!(read(&device, 0, 6), b"QEMU\0\0");
        assert_eq!(read(&device, 5, 2), [4, 0]);
        let directory = read(&device, 0x19, 4 + 2 * 64);
        assert_eq!(directory[..4], [0, 0, 0, 2]);
        let second = &directory[4 + 64..];
        assert_eq!(second[..8], [0, 0, 0, 6, 0, 0x21, 0, 0]);
        assert_eq!(second[8..14], *b"etc/b\0");
        assert_eq!(read(&device, 0x21, 8), b"second\0\0");
        assert_eq!(read(&device, 0x7777, 3), [0; 3]);
    }

    #[test]
    fn dma_reads_skips_and_refuses() {
        let (device, memory) = device();
        let mut signature = [0; 8];
        device.read(DMA, &mut signature);
        assert_eq!(&signature, b"QEMU CFG");
        let select = 0x21 << 16 | control::SELECT;
        assert_eq!(dma(&device, &memory, select | control::SKIP, 3, 0), 0);
        assert_eq!(dma(&device, &memory, control::READ, 4, 0x2000), 0);
        assert_eq!(memory.read_obj::<[u8; 4]>(GuestAddress(0x2000)).unwrap(), *b"ond\0");
        for (command, length, to) in [
            (select | control::WRITE, 4, 0x2000),
            (select | control::WRITE, 0, 0x2000),
            (select | control::READ, u32::MAX, 0x2000),
            (select | control::READ, 4, 1 << 20),
            (select | control::READ, 4, u64::MAX),
        ] {
            assert_eq!(dma(&device, &memory, command, length, to), control::ERROR, "{command:#x}");
        }
        // Requests outside of memory, and accesses of other lengths.
        device.write(DMA, &u32::MAX.to_be_bytes());
        device.write(DMA + 4, &u32::MAX.to_be_bytes());
        device.write(DMA + 4, &[1]);
        device.write(SELECTOR, &[1]);
        assert_eq!(read(&device, 0x20, 5), b"first");
    }

    /// Covers the writes of OVMF and SeaBIOS, and invalid ones.
    #[test]
    fn only_the_ramfb_file_is_writable() {
        let (device, memory) = device();
        assert_eq!(device.file(RAMFB), None);
        device.set_files(vec![("etc/ramfb.not", vec![1; 28]), (RAMFB, vec![0; 28])]);
        let picture: Vec<u8> = (0..28).collect();
        memory.write_slice(&picture, GuestAddress(0x2000)).unwrap();
        let write = |number: u32| number << 16 | control::SELECT | control::WRITE;
        assert_eq!(dma(&device, &memory, write(0x21), 28, 0x2000), 0);
        assert_eq!(device.file(RAMFB).unwrap(), picture);
        assert_eq!(read(&device, 0x21, 28), picture);
        for (command, length, from) in [
            (write(0x20), 28, 0x2000),
            (write(0x19), 4, 0x2000),
            (write(0x21), 29, 0x2000),
            (write(0x21), u32::MAX, 0x2000),
            (write(0x21), 28, 1 << 20),
        ] {
            assert_eq!(dma(&device, &memory, command, length, from), control::ERROR);
        }
        assert_eq!(device.file(RAMFB).unwrap(), picture);
        assert_eq!(device.file("etc/ramfb.not").unwrap(), [1; 28]);
    }

    /// Arbitrary port writes neither break the device nor modify read-only items.
    #[test]
    fn random_input_modifies_only_the_ramfb_file() {
        let (device, memory) = device();
        device.set_files(vec![("etc/a", b"first".to_vec()), (RAMFB, vec![0; 28])]);
        let mut random = StdRng::seed_from_u64(7);
        for _ in 0..20_000 {
            let mut request = [0; 16];
            random.fill_bytes(&mut request);
            // Make half of the requests almost valid.
            if random.random() {
                request[..8].copy_from_slice(&[0, random.random_range(0..0x30), 0, 0, 0, 0, 0, 0]);
                request[3] = random.random();
                request[7] = random.random();
                request[8..14].fill(0);
            }
            memory.write_slice(&request, GuestAddress(0x8_0000)).unwrap();
            device.write(DMA + 4, &0x8_0000u32.to_be_bytes());
            let port = random.random_range(SELECTOR..DMA + 8);
            if FwCfg::owns(port) {
                let length = [1, 2, 4][random.random_range(0..3)];
                device.write(port, &request[..length]);
                device.read(port, &mut request[..length]);
            }
        }
        assert_eq!(device.file("etc/a").unwrap(), b"first");
        assert_eq!(device.file(RAMFB).unwrap().len(), 28);
        assert_eq!(read(&device, 0, 4), b"QEMU");
    }

    #[test]
    fn migration_preserves_the_read_position() {
        let (source, memory) = device();
        read(&source, 0x21, 3);
        let state = MachineState { sections: vec![source.save()] };
        let destination = FwCfg::new(memory, 4);
        destination.restore(&state).unwrap();
        let mut rest = [0; 3];
        destination.read(DATA, &mut rest);
        assert_eq!(&rest, b"ond");
        assert_eq!(*destination.registers(), {
            source.read(DATA, &mut rest);
            source.registers().clone()
        });
    }
}
