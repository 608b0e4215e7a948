//! The VLAN of a network or interface.

use crate::Rejection;

/// An IEEE 802.1Q VLAN id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vlan(u16);

impl Vlan {
    /// Validates an id. 0 means no VLAN.
    ///
    /// # Errors
    /// The id is above 4094.
    pub fn optional(id: u32) -> Result<Option<Self>, Rejection> {
        match u16::try_from(id) {
            Ok(0) => Ok(None),
            Ok(id @ 1..=4094) => Ok(Some(Self(id))),
            _ => Err(Rejection::new(id, "a VLAN id from 1 to 4094")),
        }
    }

    /// The id, 1 to 4094.
    #[must_use]
    pub const fn id(self) -> u16 {
        self.0
    }
}
