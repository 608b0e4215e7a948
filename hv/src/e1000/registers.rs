//! The registers' offsets and bits, with the manual's names, and the statistics counters.

use std::ops::{Index, IndexMut, Range};

use crate::state::{Decoder, Encoder, StateError};

pub(super) const CTRL: usize = 0x0000;
pub(super) const STATUS: usize = 0x0008;
pub(super) const EECD: usize = 0x0010;
pub(super) const EERD: usize = 0x0014;
pub(super) const CTRL_EXT: usize = 0x0018;
pub(super) const MDIC: usize = 0x0020;
pub(super) const VET: usize = 0x0038;
pub(super) const ICR: usize = 0x00c0;
pub(super) const ITR: usize = 0x00c4;
pub(super) const ICS: usize = 0x00c8;
pub(super) const IMS: usize = 0x00d0;
pub(super) const IMC: usize = 0x00d8;
pub(super) const RCTL: usize = 0x0100;
pub(super) const TCTL: usize = 0x0400;
pub(super) const PBA: usize = 0x1000;
/// The first register of each ring.
pub(super) const RDBAL: usize = 0x2800;
pub(super) const TDBAL: usize = 0x3800;
pub(super) const TDT: usize = 0x3818;
/// These counters are cleared when they are read.
pub(super) const STATISTICS: Range<usize> = 0x4000..0x4100;
pub(super) const MPC: usize = 0x4010;
pub(super) const ROC: usize = 0x40ac;
pub(super) const TSCTC: usize = 0x40f8;
pub(super) const TSCTFC: usize = 0x40fc;
/// The bitmap of multicast hashes.
pub(super) const MTA: usize = 0x5200;
/// The receive addresses, in two registers each.
pub(super) const RA: Range<usize> = 0x5400..0x5480;
/// The bitmap of VLAN ids.
pub(super) const VFTA: usize = 0x5600;
/// Offsets from here on read as 0. The unnamed registers below only keep their values.
pub(super) const END: usize = 0x6000;

pub(super) mod ctrl {
    pub(crate) const FD: u32 = 1;
    pub(crate) const SLU: u32 = 1 << 6;
    pub(crate) const SPEED_1000: u32 = 2 << 8;
    pub(crate) const RST: u32 = 1 << 26;
    pub(crate) const VME: u32 = 1 << 30;
    pub(crate) const PHY_RST: u32 = 1 << 31;
}

pub(super) mod rctl {
    pub(crate) const EN: u32 = 1 << 1;
    pub(crate) const UPE: u32 = 1 << 3;
    pub(crate) const MPE: u32 = 1 << 4;
    pub(crate) const LPE: u32 = 1 << 5;
    pub(crate) const RDMTS_SHIFT: u32 = 8;
    pub(crate) const MO_SHIFT: u32 = 12;
    pub(crate) const BAM: u32 = 1 << 15;
    pub(crate) const BSIZE_SHIFT: u32 = 16;
    pub(crate) const VFE: u32 = 1 << 18;
    pub(crate) const BSEX: u32 = 1 << 25;
    pub(crate) const SECRC: u32 = 1 << 26;
}

/// The bits of ICR, ICS, IMS and IMC.
pub(super) mod cause {
    pub(crate) const TXDW: u32 = 1;
    pub(crate) const TXQE: u32 = 1 << 1;
    pub(crate) const LSC: u32 = 1 << 2;
    pub(crate) const RXDMT0: u32 = 1 << 4;
    pub(crate) const RXO: u32 = 1 << 6;
    pub(crate) const RXT0: u32 = 1 << 7;
    pub(crate) const MDAC: u32 = 1 << 9;
    pub(crate) const ALL: u32 = 0x1_ffff;
}

pub(super) const TCTL_EN: u32 = 1 << 1;
pub(super) const CTRL_EXT_EE_RST: u32 = 1 << 13;
/// A receive address is valid.
const RAH_AV: u32 = 1 << 31;
/// The statistics and the length limits include a frame's CRC.
pub(super) const CRC_BYTES: usize = 4;
pub(super) const BROADCAST: [u8; 6] = [0xff; 6];

/// The counters of one direction.
pub(super) struct Statistics {
    /// The first of six counters by length.
    lengths: usize,
    pub(super) good_frames: usize,
    all_frames: usize,
    pub(super) broadcasts: usize,
    multicasts: usize,
    /// The low halves of the counters of good and of all bytes.
    pub(super) bytes: [usize; 2],
}

pub(super) const RECEIVED: Statistics = Statistics {
    lengths: 0x405c,
    good_frames: 0x4074,
    all_frames: 0x40d0,
    broadcasts: 0x4078,
    multicasts: 0x407c,
    bytes: [0x4088, 0x40c0],
};

pub(super) const SENT: Statistics = Statistics {
    lengths: 0x40d8,
    good_frames: 0x4080,
    all_frames: 0x40d4,
    broadcasts: 0x40f4,
    multicasts: 0x40f0,
    bytes: [0x4090, 0x40c8],
};

/// The values of the registers, by their offset below [`END`].
pub(super) struct Registers(Vec<u32>);

impl Default for Registers {
    fn default() -> Self {
        Self(vec![0; END / 4])
    }
}

impl Index<usize> for Registers {
    type Output = u32;

    fn index(&self, offset: usize) -> &u32 {
        &self.0[offset / 4]
    }
}

impl IndexMut<usize> for Registers {
    fn index_mut(&mut self, offset: usize) -> &mut u32 {
        &mut self.0[offset / 4]
    }
}

impl Registers {
    /// Whether a register has any of these bits.
    pub(super) fn has(&self, offset: usize, bits: u32) -> bool {
        self[offset] & bits != 0
    }

    /// Whether a bitmap of 4,096 bits has the one that the low bits of `index` select.
    pub(super) fn bitmap_has(&self, bitmap: usize, index: u16) -> bool {
        self.has(bitmap + usize::from(index & 0xfff) / 32 * 4, 1 << (index % 32))
    }

    /// Two registers, the low half first.
    pub(super) fn pair(&self, offset: usize) -> u64 {
        u64::from(self[offset + 4]) << 32 | u64::from(self[offset])
    }

    fn set_pair(&mut self, offset: usize, value: u64) {
        (self[offset], self[offset + 4]) = (value as u32, (value >> 32) as u32);
    }

    /// The valid receive addresses.
    pub(super) fn addresses(&self) -> impl Iterator<Item = [u8; 6]> {
        let valid = RA.step_by(8).filter(|at| self.has(at + 4, RAH_AV));
        valid.map(|at| std::array::from_fn(|index| self.pair(at).to_le_bytes()[index]))
    }

    pub(super) fn set_first_address(&mut self, [a, b, c, d, e, f]: [u8; 6]) {
        self.set_pair(RA.start, u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
        self[RA.start + 4] |= RAH_AV;
    }

    /// Adds to a counter, which stops at its maximum.
    pub(super) fn count(&mut self, counter: usize, count: usize) {
        self[counter] = self[counter].saturating_add(count as u32);
    }

    /// Counts frames of this length, which is without the CRC. `frame` begins with their destination.
    pub(super) fn count_frames(
        &mut self,
        to: &Statistics,
        frame: &[u8],
        bytes: usize,
        count: usize,
    ) {
        let bytes = (bytes + CRC_BYTES).max(64);
        let class = [64, 127, 255, 511, 1023].into_iter().filter(|end| bytes > *end).count();
        let group = match frame.starts_with(&BROADCAST) {
            true => Some(to.broadcasts),
            false => (frame[0] & 1 != 0).then_some(to.multicasts),
        };
        let counters = [to.lengths + 4 * class, to.good_frames, to.all_frames];
        counters.into_iter().chain(group).for_each(|counter| self.count(counter, count));
        for counter in to.bytes {
            self.set_pair(counter, self.pair(counter).saturating_add((bytes * count) as u64));
        }
    }

    /// Reads a counter and clears it. One of 64 bits is cleared with its high half.
    pub(super) fn take_counter(&mut self, offset: usize) -> u32 {
        let is_low_half = |at| [RECEIVED.bytes, SENT.bytes].as_flattened().contains(&at);
        if is_low_half(offset) {
            return self[offset];
        }
        if is_low_half(offset - 4) {
            self[offset - 4] = 0;
        }
        std::mem::take(&mut self[offset])
    }

    /// Saves the registers that are not 0.
    pub(super) fn save(&self, out: &mut Encoder) {
        let used: Vec<_> = (0..END).step_by(4).filter(|offset| self[*offset] != 0).collect();
        out.u16(used.len() as u16);
        for offset in used {
            out.u16(offset as u16);
            out.u32(self[offset]);
        }
    }

    pub(super) fn restore(fields: &mut Decoder<'_>) -> Result<Self, StateError> {
        let mut registers = Self::default();
        for _ in 0..fields.u16("e1000 registers")? {
            let offset = usize::from(fields.u16("e1000 register offset")?);
            if offset >= END {
                let accepted = format!("less than {END}");
                return Err(StateError::value("e1000 register offset", offset, accepted));
            }
            registers[offset] = fields.u32("e1000 register")?;
        }
        Ok(registers)
    }
}
