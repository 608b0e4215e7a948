//! Parser for LVM's text metadata: `name = value`, `name = [value, ...]`, `name { ... }` and
//! comments that begin with `#`.

/// Deepest nesting of sections. A segment is at depth 4.
const DEPTH_MAX: u32 = 8;

/// A named block of settings and further sections.
#[derive(Debug, Default)]
pub(super) struct Section<'a> {
    pub(super) name: &'a str,
    pub(super) sections: Vec<Section<'a>>,
    settings: Vec<(&'a str, Vec<&'a str>)>,
}

impl<'a> Section<'a> {
    pub(super) fn section(&self, name: &str) -> Option<&Self> {
        self.sections.iter().find(|section| section.name == name)
    }

    /// A setting's value or the elements of its list, without quotes. Empty if it is absent.
    pub(super) fn values(&self, name: &str) -> &[&'a str] {
        let setting = self.settings.iter().find(|(key, _)| *key == name);
        setting.map_or(&[], |(_, values)| values)
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.values(name).first()?.parse().ok()
    }
}

/// Returns the top-level section, or `None` on a syntax error.
pub(super) fn parse(text: &str) -> Option<Section<'_>> {
    section(&mut Tokens(text), "", 0)
}

fn section<'a>(tokens: &mut Tokens<'a>, name: &'a str, depth: u32) -> Option<Section<'a>> {
    let mut parsed = Section { name, ..Section::default() };
    loop {
        let key = match tokens.next() {
            None if depth == 0 => return Some(parsed),
            Some("}") if depth > 0 => return Some(parsed),
            token => token?,
        };
        match tokens.next()? {
            "{" if depth < DEPTH_MAX => parsed.sections.push(section(tokens, key, depth + 1)?),
            "=" => {
                let unquoted = |token: &'a str| token.trim_matches('"');
                let values = match tokens.next()? {
                    "[" => tokens.take_while(|token| *token != "]").map(unquoted).collect(),
                    value => vec![unquoted(value)],
                };
                parsed.settings.push((key, values));
            }
            _ => return None,
        }
    }
}

/// Splits the remaining text into punctuation, words, and strings with their quotes.
struct Tokens<'a>(&'a str);

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let is_separator = |c: char| c.is_whitespace() || c == ',' || c == '\0';
        let is_punctuation = |c: char| "{}[]=".contains(c);
        let mut text = self.0.trim_start_matches(is_separator);
        while text.starts_with('#') {
            text = text.split_once('\n')?.1.trim_start_matches(is_separator);
        }
        let length = match text.chars().next()? {
            '"' => {
                let mut is_escaped = false;
                let end = text[1..].find(|c| {
                    let is_end = c == '"' && !is_escaped;
                    is_escaped = c == '\\' && !is_escaped;
                    is_end
                });
                end? + 2
            }
            c if is_punctuation(c) => 1,
            _ => text.find(|c| is_separator(c) || is_punctuation(c)).unwrap_or(text.len()),
        };
        let (token, rest) = text.split_at(length);
        self.0 = rest;
        Some(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_may_contain_punctuation_and_escaped_quotes() {
        let text = "vg {\ntags = [\"a]\", \"#\"] # }\nnote = \"x \\\" {\"\nseqno = 7\n}\n\0";
        let parsed = parse(text).unwrap();
        let group = parsed.section("vg").unwrap();
        assert_eq!((group.values("tags"), group.number("seqno")), (&["a]", "#"][..], Some(7)));
    }

    #[test]
    fn unclosed_and_deeply_nested_sections_are_errors() {
        assert!(parse("vg { a = 1").is_none());
        assert!(parse(&("a{".repeat(50_000) + &"}".repeat(50_000))).is_none());
    }
}
