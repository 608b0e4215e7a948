//! Type 1 entries of the Boot Loader Specification: one small file for each entry, in
//! `loader/entries`.
//!
//! Fedora extends them: their `options` may use variables of GRUB's environment block, such as
//! `$kernelopts`.

use std::cmp::{Ordering, Reverse};

use super::grub::Variables;

/// Maximum number of entries that are read.
pub(crate) const ENTRIES_MAX: usize = 256;
/// Maximum size of an entry.
pub(crate) const ENTRY_BYTES_MAX: u64 = 64 << 10;
/// `options` lines are joined until they have about this many bytes, which is more than any
/// kernel accepts.
const OPTIONS_BYTES_MAX: usize = 8 << 10;
/// Maximum number of initrds of one entry.
pub(crate) const INITRDS_MAX: usize = 16;

/// An entry that boots Linux.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct BlsEntry {
    /// The file's name without `.conf` and without the boot counter.
    pub(crate) id: String,
    pub(crate) title: String,
    version: String,
    machine_id: String,
    sort_key: String,
    /// The boot counter reports that no attempt to boot this entry succeeded.
    is_bad: bool,
    pub(crate) linux: String,
    pub(crate) initrds: Vec<String>,
    pub(crate) options: String,
}

impl BlsEntry {
    /// `None` for an entry without a Linux kernel, such as one that starts an EFI program.
    pub(crate) fn parse(file_name: &str, text: &str, variables: &Variables) -> Option<Self> {
        let stem = file_name.strip_suffix(".conf")?;
        let (id, is_bad) = without_tries(stem);
        let mut entry = Self { id: id.to_owned(), is_bad, ..Self::default() };
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
            let Some((key, value)) = line.split_once(char::is_whitespace) else { continue };
            let value = value.trim_start();
            match key {
                "title" => value.clone_into(&mut entry.title),
                "version" => value.clone_into(&mut entry.version),
                "machine-id" => value.clone_into(&mut entry.machine_id),
                "sort-key" => value.clone_into(&mut entry.sort_key),
                "linux" => entry.linux = variables.expand(value),
                "initrd" if entry.initrds.len() < INITRDS_MAX => {
                    let names = variables.expand(value);
                    let names = names.split_whitespace().take(INITRDS_MAX);
                    entry.initrds.extend(names.map(str::to_owned));
                }
                "options" if entry.options.len() < OPTIONS_BYTES_MAX => {
                    let options = variables.expand(value);
                    if !entry.options.is_empty() {
                        entry.options.push(' ');
                    }
                    entry.options.push_str(options.trim());
                }
                _ => {}
            }
        }
        (!entry.linux.is_empty()).then_some(entry)
    }

    /// The title, or the id of an entry without one.
    pub(crate) fn name(&self) -> &str {
        if self.title.is_empty() { &self.id } else { &self.title }
    }

    fn version_or_id(&self) -> &str {
        if self.version.is_empty() { &self.id } else { &self.version }
    }

    /// The order of a boot loader's menu: the newest version first.
    pub(crate) fn menu_order(&self, other: &Self) -> Ordering {
        let by_key = |entry: &Self| (entry.is_bad, entry.sort_key.is_empty());
        let ids = || compare_versions(&other.id, &self.id);
        by_key(self).cmp(&by_key(other)).then_with(|| {
            if self.sort_key.is_empty() {
                // The version of a rescue entry begins with 0, so that it comes last.
                compare_versions(other.version_or_id(), self.version_or_id()).then_with(ids)
            } else {
                let (a, b) = (&self.sort_key, &other.sort_key);
                a.cmp(b)
                    .then_with(|| self.machine_id.cmp(&other.machine_id))
                    .then_with(|| compare_versions(&other.version, &self.version))
                    .then_with(ids)
            }
        })
    }
}

/// Selects `wanted` from a sorted menu, falling back to the first entry. `wanted` is an id, title
/// or index; an id may end in the wildcard `*`.
pub(crate) fn choose<'a>(sorted: &'a [BlsEntry], wanted: &str) -> Option<&'a BlsEntry> {
    let wanted = wanted.strip_suffix(".conf").unwrap_or(wanted);
    let same = |entry: &&BlsEntry| match wanted.strip_suffix('*') {
        Some(start) => entry.id.starts_with(start),
        None => entry.id == wanted || entry.title == wanted,
    };
    let by_number = || wanted.parse::<usize>().ok().and_then(|number| sorted.get(number));
    let named = (!wanted.is_empty()).then(|| sorted.iter().find(same).or_else(by_number));
    named.flatten().or_else(|| sorted.first())
}

/// Splits off the boot counter, `+LEFT` or `+LEFT-DONE`. An entry without attempts left is bad.
fn without_tries(stem: &str) -> (&str, bool) {
    let Some((id, tries)) = stem.rsplit_once('+') else { return (stem, false) };
    let (left, done) = tries.split_once('-').unwrap_or((tries, "0"));
    match (left.parse::<u32>(), done.parse::<u32>()) {
        (Ok(left), Ok(_)) => (id, left == 0),
        _ => (stem, false),
    }
}

/// A component of a version, lowest first, in the order of the UAPI Group's "Version Format
/// Specification".
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    Tilde,
    End,
    Dash,
    Caret,
    Dot,
    Word(&'a [u8]),
    /// The number of digits, then the digits, without leading zeros.
    Number(usize, &'a [u8]),
}

/// Compares versions. This must be a total order even for guest-controlled strings, or sorting
/// panics.
pub(crate) fn compare_versions(a: &str, b: &str) -> Ordering {
    parts(a.as_bytes()).cmp(&parts(b.as_bytes()))
}

fn parts(mut text: &[u8]) -> Vec<Part<'_>> {
    let mut parts = Vec::new();
    while let Some(first) = text.first() {
        let length = |belongs: fn(&u8) -> bool| text.iter().take_while(|c| belongs(c)).count();
        let (part, used) = match first {
            b'~' => (Some(Part::Tilde), 1),
            b'-' => (Some(Part::Dash), 1),
            b'^' => (Some(Part::Caret), 1),
            b'.' => (Some(Part::Dot), 1),
            b'0'..=b'9' => {
                let used = length(u8::is_ascii_digit);
                let zeros = text[..used].iter().take_while(|c| **c == b'0').count();
                (Some(Part::Number(used - zeros, &text[zeros..used])), used)
            }
            c if c.is_ascii_alphabetic() => {
                let used = length(u8::is_ascii_alphabetic);
                (Some(Part::Word(&text[..used])), used)
            }
            _ => (None, 1),
        };
        parts.extend(part);
        text = &text[used..];
    }
    parts.push(Part::End);
    parts
}

/// The `default` of systemd-boot's `loader.conf`.
pub(crate) fn loader_default(text: &str) -> Option<&str> {
    let mut lines = text.lines().map(str::trim);
    lines.find_map(|line| line.strip_prefix("default")?.split_whitespace().next())
}

/// Sorts entries as a boot loader's menu does.
pub(crate) fn sort(entries: &mut [BlsEntry]) {
    // First by id, so that the result does not depend on the order of the directory.
    entries.sort_by_key(|entry| Reverse(entry.id.clone()));
    entries.sort_by(BlsEntry::menu_order);
}
