//! Checks cloud-config YAML for syntax errors, and finds the users and the host name that it defines.
//!
//! Only parser events are read and aliases are never expanded, so a small document cannot consume a
//! large amount of memory.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, StrInput};

/// Nesting limit, far above that of any real configuration.
const DEPTH_MAX: usize = 64;

/// The users that a cloud-config text defines (`users`, `user`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DefinedUsers {
    /// Whether the image's default user is included. cloud-init installs the domain's SSH keys only
    /// for that user.
    pub has_default: bool,
    /// Other users that have a shell but no SSH key.
    pub without_key: Vec<String>,
}

/// Users by name. Duplicates are merged, as in cloud-init.
type Users = BTreeMap<String, User>;

#[derive(Default)]
struct User {
    has_key: bool,
    has_no_shell: bool,
}

const DEFAULT: &str = "default";

/// Returns `None` if the text defines no users or cannot be parsed.
pub(crate) fn users(text: &str) -> Option<DefinedUsers> {
    let mut events = Events::in_top_level_mapping(text)?;
    let (mut users, mut has_default) = (None, false);
    while let Some(key) = events.key()? {
        let value = events.next()?;
        match (key.as_str(), &value) {
            ("users", Event::SequenceStart(..)) => users = Some(events.users()?),
            // Describes the default user, and adds it to the others.
            ("user", value) => {
                has_default = !matches!(value, Event::Scalar(text, ..) if is_null_or_false(text));
                events.skip(value)?;
            }
            _ => events.skip(&value)?,
        }
    }
    let mut users: Users = users?;
    has_default |= users.remove(DEFAULT).is_some();
    users.retain(|_, user| !user.has_key && !user.has_no_shell);
    Some(DefinedUsers { has_default, without_key: users.into_keys().collect() })
}

/// The first key that takes precedence over `local-hostname` (cloud-init's `get_hostname_fqdn` and
/// `cc_set_hostname.py`).
pub(crate) fn host_name_key(text: &str) -> Option<String> {
    let mut events = Events::in_top_level_mapping(text)?;
    while let Some(key) = events.key()? {
        let value = events.next()?;
        let is_true = matches!(&value, Event::Scalar(text, ..)
            if ["true", "yes", "on", "1"].contains(&text.to_ascii_lowercase().as_str()));
        if key == "hostname" || key == "fqdn" || key == "preserve_hostname" && is_true {
            return Some(key);
        }
        events.skip(&value)?;
    }
    None
}

/// The line and the cause of the first error. cloud-init loads a single document that is a mapping.
pub(crate) fn syntax_error(text: &str) -> Option<(usize, String)> {
    let mut parser = Parser::new_from_str(text);
    let (mut documents, mut has_mapping) = (0, false);
    loop {
        let (event, span) = match parser.next_event()? {
            Ok(next) => next,
            Err(error) => return Some((error.marker().line(), error.info().to_owned())),
        };
        documents += usize::from(matches!(event, Event::DocumentStart(_)));
        has_mapping |= matches!(event, Event::MappingStart(..));
        let cause = match event {
            Event::StreamEnd => return None,
            _ if documents > 1 => "a second document begins",
            Event::Scalar(text, ..) if is_null_or_false(&text) => continue,
            Event::Scalar(..) | Event::SequenceStart(..) if !has_mapping => "expected `key: value`",
            _ => continue,
        };
        return Some((span.start.line(), cause.to_owned()));
    }
}

fn is_null_or_false(scalar: &str) -> bool {
    ["", "~", "null", "false"].contains(&scalar.to_ascii_lowercase().as_str())
}

struct Events<'a>(Parser<'a, StrInput<'a>>);

impl<'a> Events<'a> {
    /// The events from the first key on; `None` unless the document is a mapping.
    fn in_top_level_mapping(text: &'a str) -> Option<Self> {
        let mut events = Self(Parser::new_from_str(text));
        loop {
            match events.next()? {
                Event::StreamStart | Event::DocumentStart(_) => {}
                Event::MappingStart(..) => return Some(events),
                _ => return None,
            }
        }
    }

    /// Returns `None` on a syntax error.
    fn next(&mut self) -> Option<Event<'a>> {
        Some(self.0.next_event()?.ok()?.0)
    }

    /// The next key of a mapping: an empty string for a non-scalar key, `Some(None)` at the end.
    fn key(&mut self) -> Option<Option<String>> {
        match self.next()? {
            Event::MappingEnd => Some(None),
            Event::Scalar(key, ..) => Some(Some(key.into_owned())),
            other => self.skip(&other).map(|()| Some(String::new())),
        }
    }

    /// Skips the value that begins with `first`.
    fn skip(&mut self, first: &Event<'_>) -> Option<()> {
        let opens =
            |event: &Event<'_>| matches!(event, Event::MappingStart(..) | Event::SequenceStart(..));
        let mut depth = usize::from(opens(first));
        while depth > 0 {
            match self.next()? {
                Event::MappingEnd | Event::SequenceEnd => depth -= 1,
                event if opens(&event) => depth += 1,
                _ => {}
            }
            if depth > DEPTH_MAX {
                return None;
            }
        }
        Some(())
    }

    /// The items of `users`.
    fn users(&mut self) -> Option<Users> {
        let mut users = Users::new();
        loop {
            match self.next()? {
                Event::SequenceEnd => return Some(users),
                Event::Scalar(names, ..) => {
                    for name in names.split(',').filter(|name| !name.is_empty()) {
                        users.entry(name.to_owned()).or_default();
                    }
                }
                Event::MappingStart(..) => {
                    let (name, new) = self.user()?;
                    let user = users.entry(name).or_default();
                    user.has_key |= new.has_key;
                    user.has_no_shell |= new.has_no_shell;
                }
                other => self.skip(&other)?,
            }
        }
    }

    /// Parses one user. An entry without a name describes the default user.
    fn user(&mut self) -> Option<(String, User)> {
        let (mut name, mut user) = (DEFAULT.to_owned(), User::default());
        while let Some(key) = self.key()? {
            let value = self.next()?;
            let text = if let Event::Scalar(text, ..) = &value { text.as_ref() } else { "" };
            match key.replace('-', "_").as_str() {
                "name" => name = text.to_owned(),
                "ssh_authorized_keys" | "ssh_import_id" | "ssh_redirect_user" => {
                    user.has_key = true;
                }
                "system" => {
                    let text = text.to_ascii_lowercase();
                    user.has_no_shell |= ["true", "yes", "on"].contains(&text.as_str());
                }
                "shell" => {
                    user.has_no_shell |= text.ends_with("nologin") || text.ends_with("/false");
                }
                _ => {}
            }
            self.skip(&value)?;
        }
        Some((name, user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_without_a_key_are_found() {
        let found = users(
            "#cloud-config
users:
  - name: deploy
    shell: /bin/bash
    sudo: [\"ALL=(ALL) NOPASSWD:ALL\"]
  - {name: own, ssh-authorized-keys: [mine]}
  - {name: imported, ssh_import_id: gh:somebody}
  - {name: daemon, system: true}
  - {name: web, shell: /usr/sbin/nologin}
  - ann,bob
  - name: ann
    ssh_authorized_keys:
    - theirs
write_files:
- {path: /x, permissions: 0644, content: \"users: [x]\"}
",
        );
        let without_key = vec!["bob".to_owned(), "deploy".to_owned()];
        assert_eq!(found, Some(DefinedUsers { has_default: false, without_key }));
    }

    /// Matches cloud-init's `ug_util`.
    #[test]
    fn the_default_user_has_several_spellings() {
        for text in [
            "users: [default, {name: deploy}]",
            "users: [{name: default}, {name: deploy}]",
            "users: [{name: deploy}, {sudo: false}]",
            "user: {name: me}\nusers: [deploy]",
            "{\"users\": [\"deploy\"], \"user\": \"me\"}",
        ] {
            let found = users(text).unwrap();
            assert_eq!((found.has_default, found.without_key.len()), (true, 1), "{text}");
        }
        let nobody = users("users: []\nuser: null").unwrap();
        assert_eq!(nobody, DefinedUsers::default());
    }

    /// Invalid YAML, deep nesting and alias bombs are all handled cheaply.
    #[test]
    fn other_text_defines_no_users() {
        let deep = format!("a: {}", "[".repeat(60_000));
        let bomb = "a: &a [x,x]\nb: &b [*a,*a]\nc: [*b,*b]\n";
        for text in ["", "hello", "- users", "packages: [x]", "users: [", "users: a,b", &deep, bomb]
        {
            assert_eq!(users(text), None, "{}", &text[..text.len().min(40)]);
        }
    }
}
