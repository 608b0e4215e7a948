//! Checks cloud-config YAML for syntax errors, and reads its top-level keys and its archives.
//!
//! Only parser events are read and aliases are never expanded, so a small document cannot consume a
//! large amount of memory.

use saphyr_parser::{Event, Parser, StrInput};

/// Nesting limit, far above that of any real configuration.
const DEPTH_MAX: usize = 64;

/// The beginnings of the parser's errors that cloud-init's PyYAML also raises. PyYAML accepts text
/// that causes some of the others, such as a string or list that continues without indentation.
const COMMON_ERRORS: [&str; 13] = [
    "block sequence entries are not allowed",
    "mapping values are not allowed",
    "simple key expect",
    "tabs disallowed",
    "unexpected character",
    "while parsing a block collection",
    "while parsing a block mapping",
    "while parsing a flow mapping",
    "while parsing a flow sequence",
    "while parsing a quoted scalar, found unknown escape",
    "while scanning a block scalar, did not find",
    "while scanning a plain scalar, found a tab",
    "while scanning a quoted scalar",
];
/// Only PyYAML takes these for line breaks.
const YAML_1_1_BREAKS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];

/// The first key that takes precedence over `local-hostname` (cloud-init's `get_hostname_fqdn` and
/// `cc_set_hostname.py`).
pub(crate) fn host_name_key(text: &str) -> Option<String> {
    find_key(text, |key, is_true| {
        key == "hostname" || key == "fqdn" || key == "preserve_hostname" && is_true
    })
}

/// Whether the text tells cloud-init not to install the SSH keys of the seed.
pub(crate) fn refuses_ssh_keys(text: &str) -> bool {
    find_key(text, |key, is_true| key == "allow_public_ssh_keys" && !is_true).is_some()
}

/// The first top-level key that matches. `is_match` also receives whether the key's value is true.
fn find_key(text: &str, is_match: impl Fn(&str, bool) -> bool) -> Option<String> {
    let (mut events, Event::MappingStart(..)) = Events::open(text)? else { return None };
    while let Some(key) = events.key()? {
        let value = events.next()?;
        let is_true = matches!(&value, Event::Scalar(text, ..)
            if ["true", "yes", "on", "1"].contains(&text.to_ascii_lowercase().as_str()));
        if is_match(&key, is_true) {
            return Some(key);
        }
        events.skip(&value)?;
    }
    None
}

/// The type and content of each entry of a `#cloud-config-archive`; `None` if it cannot be parsed.
/// Content that is an alias or has a tag, such as `!!binary`, is returned as empty.
pub(crate) fn archive_entries(text: &str) -> Option<Vec<(Option<String>, String)>> {
    let (mut events, Event::SequenceStart(..)) = Events::open(text)? else { return None };
    let mut entries = Vec::new();
    loop {
        let (mut content_type, mut content) = (None, String::new());
        match events.next()? {
            Event::SequenceEnd => return Some(entries),
            Event::Scalar(text, _, _, None) => content = text.into_owned(),
            Event::MappingStart(..) => {
                while let Some(key) = events.key()? {
                    match (key.as_str(), events.next()?) {
                        ("type", Event::Scalar(text, ..)) => content_type = Some(text.into_owned()),
                        ("type", Event::Alias(_)) => return None,
                        ("content", Event::Scalar(text, _, _, None)) => content = text.into_owned(),
                        (_, other) => events.skip(&other)?,
                    }
                }
            }
            other => events.skip(&other)?,
        }
        entries.push((content_type, content));
    }
}

/// The line and the cause of the first error, if cloud-init certainly rejects the text. It loads a
/// single document, which for cloud-config must be a mapping.
pub(crate) fn syntax_error(text: &str, mut needs_mapping: bool) -> Option<(usize, String)> {
    if text.contains(YAML_1_1_BREAKS) {
        return None;
    }
    let mut parser = Parser::new_from_str(text);
    let mut documents = 0;
    loop {
        let (event, span) = match parser.next_event()? {
            Ok(next) => next,
            Err(error) => {
                let is_common = COMMON_ERRORS.iter().any(|start| error.info().starts_with(start));
                return is_common.then(|| (error.marker().line(), error.info().to_owned()));
            }
        };
        documents += usize::from(matches!(event, Event::DocumentStart(_)));
        needs_mapping &= !matches!(event, Event::MappingStart(..));
        let cause = match event {
            Event::StreamEnd => return None,
            _ if documents > 1 => "a second document begins",
            Event::Scalar(text, ..) if is_null_or_false(&text) => continue,
            Event::Scalar(..) | Event::SequenceStart(..) if needs_mapping => {
                "expected `key: value`"
            }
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
    /// The first event of the document's content, and the events after it.
    fn open(text: &'a str) -> Option<(Self, Event<'a>)> {
        let mut events = Self(Parser::new_from_str(text));
        loop {
            match events.next()? {
                Event::StreamStart | Event::DocumentStart(_) => {}
                first => return Some((events, first)),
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
}
