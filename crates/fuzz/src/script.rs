//! Inputs that are a list of actions, such as a guest's accesses to a device, or the written parts of a
//! disk. Kept inputs have this encoding, so it cannot change.

/// The unit in which [`Script::with_changes`] compares.
const BLOCK_BYTES: usize = 32;

/// One step of an input. The target gives the fields their meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Action<'a> {
    /// The type of action.
    pub kind: u8,
    /// The register, offset or other operand.
    pub address: u32,
    /// At most 65,535 bytes.
    pub data: &'a [u8],
}

/// The actions in any bytes.
pub fn actions(mut input: &[u8]) -> impl Iterator<Item = Action<'_>> {
    std::iter::from_fn(move || {
        let (&[kind, a, b, c, d, low, high], rest) = input.split_first_chunk()?;
        let data;
        (data, input) = rest.split_at(rest.len().min(u16::from_le_bytes([low, high]).into()));
        Some(Action { kind, address: u32::from_le_bytes([a, b, c, d]), data })
    })
}

/// Builds a seed for [`actions`].
#[derive(Clone, Debug, Default)]
pub struct Script(pub Vec<u8>);

impl Script {
    /// Appends an action.
    ///
    /// # Panics
    /// The data is too long.
    #[must_use]
    pub fn with(mut self, kind: u8, address: u32, data: &[u8]) -> Self {
        let length = u16::try_from(data.len()).expect("at most 65,535 bytes");
        self.0.extend([&[kind][..], &address.to_le_bytes(), &length.to_le_bytes(), data].concat());
        self
    }

    /// Appends an action for each run of bytes in which `after` differs from `before`. Missing bytes of
    /// `before` are zero.
    #[must_use]
    pub fn with_changes(mut self, kind: u8, before: &[u8], after: &[u8]) -> Self {
        const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        let mut start = None;
        // An empty block ends the last run.
        for (index, block) in after.chunks(BLOCK_BYTES).chain([&[][..]]).enumerate() {
            let at = after.len().min(index * BLOCK_BYTES);
            let old = before.get(at..at + block.len()).unwrap_or_else(|| &ZEROS[..block.len()]);
            if block != old {
                start.get_or_insert(at);
            } else if let Some(start) = start.take() {
                self = self.with(kind, start as u32, &after[start..at]);
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recorded_changes_turn_one_content_into_the_other() {
        let mut content = vec![1; 200];
        let mut after = content.clone();
        (after[0], after[100], after[199]) = (0, 2, 3);
        let script = Script::default().with_changes(7, &content, &after);
        assert_eq!(actions(&script.0).count(), 3);
        for Action { address, data, .. } in actions(&script.0) {
            content[address as usize..][..data.len()].copy_from_slice(data);
        }
        assert_eq!(content, after);
    }
}
