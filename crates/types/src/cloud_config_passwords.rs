//! Finds the passwords that cloud-config sets, and removes them without changing the rest of the text.
//!
//! This deletes them from the store, and serves Windows and FreeBSD. A Linux guest also drops those
//! that are not found here (the agent's `seed/part_handler.rs`).

use std::ops::Range;

use saphyr_parser::{Event, Marker, Parser};

use crate::UserData;

/// The keys that cloud-init's `set_passwords` module reads.
const TOP_LEVEL_KEYS: [&str; 2] = ["password", "chpasswd"];
/// The keys of a user in `users` or `user`.
const USER_KEYS: [&str; 4] = ["passwd", "hashed_passwd", "plain_text_passwd", LOCK_KEY];
/// Removed with the passwords: alone, `lock_passwd: false` could unlock an account that has none.
const LOCK_KEY: &str = "lock_passwd";

impl UserData {
    /// The text without its passwords. `None` if it has none, or is not cloud-config that can be edited.
    #[must_use]
    pub fn without_passwords(&self) -> Option<String> {
        let (passwords, others): (Vec<_>, Vec<_>) =
            entries(self.as_str())?.into_iter().partition(|entry| entry.is_password);
        if passwords.iter().all(|entry| entry.key == LOCK_KEY) {
            return None;
        }
        if !others.iter().any(|entry| entry.is_top_level) {
            return Some(String::new());
        }
        let mut kept: Vec<Option<char>> = self.as_str().chars().map(Some).collect();
        for entry in passwords {
            kept.get_mut(entry.chars)?.fill(None);
        }
        let text: String = kept.into_iter().flatten().collect();
        // A removed entry may have defined an anchor that the rest needs.
        entries(&text).map(|_| text)
    }
}

/// A key of a mapping with its value.
struct Entry {
    key: String,
    is_top_level: bool,
    is_password: bool,
    /// The characters to delete in order to remove the entry.
    chars: Range<usize>,
}

/// A mapping or sequence that is being parsed.
#[derive(Default)]
struct Collection {
    is_mapping: bool,
    expects_value: bool,
    key: Option<(String, Marker)>,
}

/// The entries of all mappings; `None` unless the text is valid cloud-config.
fn entries(text: &str) -> Option<Vec<Entry>> {
    if !text.split_whitespace().next()?.eq_ignore_ascii_case(UserData::CLOUD_CONFIG_LINE) {
        return None;
    }
    let chars: Vec<char> = text.chars().collect();
    let (mut entries, mut open) = (Vec::new(), Vec::<Collection>::new());
    // With this input the parser's positions count characters.
    for parsed in Parser::new_from_iter(text.chars()) {
        let (event, span) = parsed.ok()?;
        let section = open.first().and_then(|root| root.key.as_ref());
        let in_users = section.is_some_and(|(key, _)| key == "users" || key == "user");
        let is_top_level = open.len() == 1;
        if let Some(mapping) = open.last_mut().filter(|collection| collection.is_mapping) {
            if !mapping.expects_value {
                if let Some((key, start)) = mapping.key.take() {
                    let is_password = match is_top_level {
                        true => TOP_LEVEL_KEYS.contains(&key.as_str()),
                        false => in_users && USER_KEYS.contains(&key.as_str()),
                    };
                    let mut end = span.start.index();
                    if is_password && event == Event::MappingEnd && span.is_empty() {
                        end = end_of_block_entry(&chars, start);
                    }
                    entries.push(Entry {
                        key,
                        is_top_level,
                        is_password,
                        chars: start.index()..end,
                    });
                }
                if let Event::Scalar(key, ..) = &event {
                    mapping.key = Some((key.replace('-', "_"), span.start));
                }
            }
            mapping.expects_value = !mapping.expects_value;
        }
        match event {
            Event::MappingStart(..) => {
                open.push(Collection { is_mapping: true, ..Collection::default() })
            }
            Event::SequenceStart(..) => open.push(Collection::default()),
            Event::MappingEnd | Event::SequenceEnd => drop(open.pop()),
            _ => {}
        }
    }
    Some(entries)
}

/// The end of the last line that is indented more than the key.
fn end_of_block_entry(chars: &[char], key: Marker) -> usize {
    let mut lines = chars.get(key.index()..).unwrap_or_default().split(|c| *c == '\n');
    let first = lines.next().map_or(0, <[char]>::len);
    let continues = |line: &&[char]| {
        let indent = line.iter().position(|c| !c.is_whitespace());
        indent.is_none_or(|indent| indent > key.col() || line[indent] == '#')
    };
    key.index() + first + lines.take_while(continues).map(|line| line.len() + 1).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(body: &str) -> UserData {
        UserData::read(format!("#cloud-config\n{body}").as_bytes()).unwrap()
    }

    #[test]
    fn only_passwords_are_removed() {
        for (before, after) in [
            ("# für\na: ü # é\npassword: x\nb: 0644\n", "# für\na: ü # é\nb: 0644\n"),
            (
                "a: |\n  a long line with ü, and later é\npassword: x\nb: 1",
                "a: |\n  a long line with ü, and later é\nb: 1",
            ),
            ("a: 1\nchpasswd:\n# old\n  list: |\n    root:x\n\n    b:y\n", "a: 1\n"),
            (r#"{"a":1,"chpasswd":{"users":[{"password":"x"}]},"b":2}"#, r#"{"a":1,"b":2}"#),
            (r#"{"a":1,"chpasswd":{"users":[{"password":"x"}]}}"#, r#"{"a":1,}"#),
            (
                "users:\n- name: a\n  passwd: x\n- plain-text-passwd: y\n  name: b\n- {name: c, lock_passwd: false, passwd: z}\n",
                "users:\n- name: a\n  \n- name: b\n- {name: c, }\n",
            ),
        ] {
            assert_eq!(config(before).without_passwords().as_deref(), Some(config(after).as_str()));
        }
        assert_eq!(config("password: x\n").without_passwords().unwrap(), "");
    }

    #[test]
    fn other_text_is_left_alone() {
        for body in [
            "rh_subscription: {password: x}",
            "a: password",
            "password: [",
            "password: &p x\na: *p",
        ] {
            assert_eq!(config(body).without_passwords(), None, "{body}");
        }
        assert_eq!(UserData::read(b"#!/bin/sh\npassword: x").unwrap().without_passwords(), None);
    }
}
