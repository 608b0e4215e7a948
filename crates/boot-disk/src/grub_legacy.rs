//! Parser for GRUB Legacy's `menu.lst`, which many paravirtualized guests keep for pygrub. As in
//! pygrub, all files are on the filesystem of the menu, and `default saved` is the first entry.

use super::bls::{ENTRIES_MAX, INITRDS_MAX};

/// Possible paths of the menu, in pygrub's order.
pub(crate) const PATHS: [&str; 4] =
    ["/boot/grub/menu.lst", "/boot/grub/grub.conf", "/grub/menu.lst", "/grub/grub.conf"];

/// An entry of the menu.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LegacyEntry {
    pub(crate) title: String,
    pub(crate) kernel: String,
    pub(crate) initrds: Vec<String>,
    pub(crate) command_line: String,
}

/// Returns the default entry or, if that has no kernel, the first one that has.
pub(crate) fn default_entry(text: &str) -> Option<LegacyEntry> {
    let (mut default, mut entries) = (0, Vec::<LegacyEntry>::new());
    for line in text.lines().map(str::trim) {
        let is_separator = |c: char| c.is_whitespace() || c == '=';
        let (keyword, value) = line.split_once(is_separator).unwrap_or((line, ""));
        let (value, count) = (value.trim_start_matches(is_separator), entries.len());
        let mut words = value.split_whitespace();
        match (keyword, entries.last_mut()) {
            ("default", _) => default = words.next().and_then(|n| n.parse().ok()).unwrap_or(0),
            ("title", _) if count == ENTRIES_MAX => break,
            ("title", _) => {
                entries.push(LegacyEntry { title: value.to_owned(), ..LegacyEntry::default() });
            }
            ("kernel", Some(entry)) => {
                let path = words.find(|word| !word.starts_with("--"));
                entry.kernel = path.map(without_device).unwrap_or_default();
                entry.command_line = words.collect::<Vec<_>>().join(" ");
            }
            ("initrd", Some(entry)) => {
                entry.initrds = words.take(INITRDS_MAX).map(without_device).collect();
            }
            _ => {}
        }
    }
    let has_kernel = |index: &usize| entries.get(*index).is_some_and(|e| !e.kernel.is_empty());
    let index = std::iter::once(default).chain(0..entries.len()).find(has_kernel)?;
    Some(entries.swap_remove(index))
}

/// Removes a prefix such as `(hd0,0)`.
fn without_device(path: &str) -> String {
    let split = path.strip_prefix('(').and_then(|rest| rest.split_once(')'));
    split.map_or(path, |(_, path)| path).to_owned()
}
