//! Pixel formats and their byte encoding.

use crate::RfbError;

/// An RFB pixel format. Only true colour is supported, not colour maps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PixelFormat {
    bytes: u8,
    depth: u8,
    big_endian: bool,
    /// The maximum values and bit positions of red, green and blue.
    maxima: [u16; 3],
    shifts: [u8; 3],
}

impl PixelFormat {
    /// Length of an encoded format.
    pub(crate) const BYTES: usize = 16;
    /// 32 bits, little endian: blue, green, red, and a padding byte.
    pub const XRGB: Self =
        Self { bytes: 4, depth: 24, big_endian: false, maxima: [255; 3], shifts: [16, 8, 0] };

    /// Bytes per pixel: 1, 2 or 4.
    pub fn bytes(&self) -> usize {
        self.bytes.into()
    }

    /// Whether the Tight encoding sends three bytes a pixel, red, green and blue.
    pub(crate) fn is_packed_by_tight(&self) -> bool {
        (self.bytes, self.depth, self.maxima) == (4, 24, [255; 3])
    }

    /// Appends a pixel, which is given as 0x00RRGGBB.
    pub(crate) fn write(&self, pixel: u32, out: &mut Vec<u8>) {
        if *self == Self::XRGB {
            return out.extend(pixel.to_le_bytes());
        }
        let [_, red, green, blue] = pixel.to_be_bytes();
        let mut value = 0;
        for ((colour, max), shift) in
            [red, green, blue].into_iter().zip(self.maxima).zip(self.shifts)
        {
            value |= (u32::from(colour) * u32::from(max) / 255) << shift;
        }
        match self.bytes {
            1 => out.push(value as u8),
            2 if self.big_endian => out.extend((value as u16).to_be_bytes()),
            2 => out.extend((value as u16).to_le_bytes()),
            _ if self.big_endian => out.extend(value.to_be_bytes()),
            _ => out.extend(value.to_le_bytes()),
        }
    }

    pub(crate) fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..4].copy_from_slice(&[self.bytes * 8, self.depth, self.big_endian.into(), 1]);
        for (at, max) in self.maxima.into_iter().enumerate() {
            bytes[4 + 2 * at..][..2].copy_from_slice(&max.to_be_bytes());
        }
        bytes[10..13].copy_from_slice(&self.shifts);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, RfbError> {
        let [bits, depth, big_endian, true_colour, ..] = *bytes;
        if !matches!(bits, 8 | 16 | 32) {
            return Err(RfbError::value("bits-per-pixel", bits, "8, 16 or 32"));
        }
        if true_colour == 0 {
            return Err(RfbError::value(
                "true-colour-flag",
                true_colour,
                "1 (colour maps are not supported)",
            ));
        }
        let max = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        let (maxima, shifts) = ([max(4), max(6), max(8)], [bytes[10], bytes[11], bytes[12]]);
        for (max, shift) in maxima.into_iter().zip(shifts) {
            if u32::from(shift) + (16 - max.leading_zeros()).max(1) > bits.into() {
                let value = format!("{max} shifted by {shift}");
                return Err(RfbError::value(
                    "a colour's maximum",
                    value,
                    "a value that fits in the pixel",
                ));
            }
        }
        Ok(Self { bytes: bits / 8, depth, big_endian: big_endian != 0, maxima, shifts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pixels_are_encoded_in_the_requested_format() {
        let mut out = Vec::new();
        PixelFormat::XRGB.write(0x00ff_8001, &mut out);
        assert_eq!(out, [0x01, 0x80, 0xff, 0]);
        // 16 bits, big endian, 5:6:5.
        let bytes = [16, 16, 1, 1, 0, 31, 0, 63, 0, 31, 11, 5, 0, 0, 0, 0];
        let small = PixelFormat::decode(&bytes).unwrap();
        assert_eq!(small.encode(), bytes);
        out.clear();
        small.write(0x00ff_8001, &mut out);
        assert_eq!(out, (31u16 << 11 | 31 << 5).to_be_bytes());
        assert!(!small.is_packed_by_tight() && PixelFormat::XRGB.is_packed_by_tight());
    }

    #[test]
    fn invalid_formats_are_rejected() {
        let good = PixelFormat::XRGB.encode();
        assert_eq!(PixelFormat::decode(&good).unwrap(), PixelFormat::XRGB);
        let empty_colour_beyond_the_pixel = [32, 24, 0, 1, 0, 0, 0, 255, 0, 255, 32, 8, 0, 0, 0, 0];
        assert!(PixelFormat::decode(&empty_colour_beyond_the_pixel).is_err());
        for (at, value) in [(0, 24), (0, 0), (3, 0), (10, 25), (10, 255)] {
            let mut bad = good;
            bad[at] = value;
            assert!(PixelFormat::decode(&bad).is_err(), "{at} {value}");
        }
    }
}
