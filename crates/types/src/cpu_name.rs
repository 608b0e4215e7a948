//! The name that a guest sees for its CPU.

use crate::Rejection;

/// A CPU's brand string, such as `AMD EPYC 9454`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuName(String);

impl CpuName {
    /// CPUID has 48 bytes for the name and its terminating NUL.
    const BYTES: usize = 48;

    /// Parses a name, without the spaces around it.
    ///
    /// # Errors
    /// It is empty, too long, or not printable ASCII.
    pub fn parse(text: &str) -> Result<Self, Rejection> {
        let name = text.trim();
        let is_printable = name.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
        if is_printable && (1..Self::BYTES).contains(&name.len()) {
            return Ok(Self(name.to_owned()));
        }
        Err(Rejection::new(text, "1 to 47 printable ASCII characters, such as AMD EPYC 9454"))
    }

    /// Reads the registers of CPUID's leaves 0x80000002 to 0x80000004.
    #[must_use]
    pub fn from_registers(leaves: [[u32; 4]; 3]) -> Option<Self> {
        let bytes = leaves.iter().flatten().flat_map(|register| register.to_le_bytes());
        let bytes = bytes.take(Self::BYTES - 1).take_while(|byte| *byte != 0);
        Self::parse(&bytes.map(char::from).collect::<String>()).ok()
    }

    /// The registers of those three leaves.
    #[must_use]
    pub fn registers(&self) -> [[u32; 4]; 3] {
        let byte = |at: usize| self.0.as_bytes().get(at).copied().unwrap_or(0);
        let register = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| byte(at + i)));
        std::array::from_fn(|leaf| std::array::from_fn(|i| register(16 * leaf + 4 * i)))
    }
}

impl From<CpuName> for String {
    fn from(name: CpuName) -> Self {
        name.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_fits_the_registers_with_its_terminator() {
        let name = CpuName::parse("  AMD EPYC 9454 ").unwrap();
        assert_eq!(name.registers()[0][0], u32::from_le_bytes(*b"AMD "));
        let longest = CpuName::parse(&"x".repeat(47)).unwrap();
        assert_eq!(longest.registers()[2][3] >> 24, 0);
        for name in [name, longest] {
            assert_eq!(CpuName::from_registers(name.registers()), Some(name));
        }
        for text in ["", " ", &"x".repeat(48), "Xeon®", "a\nb"] {
            assert!(CpuName::parse(text).is_err(), "{text:?}");
        }
        assert_eq!(CpuName::from_registers([[0; 4]; 3]), None);
    }
}
