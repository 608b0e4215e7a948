//! Validation of key-value labels and single-line free text.

use crate::Rejection;

/// Maximum number of labels per domain.
pub const LABELS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 63;
const VALUE_BYTES_MAX: usize = 255;

/// Checks a line of free text, such as a display name, a reason or an external id. It is limited like a label's value.
///
/// # Errors
/// It is too long, or has a control character.
pub fn check_line(text: &str) -> Result<(), Rejection> {
    match text.len() <= VALUE_BYTES_MAX && !text.chars().any(char::is_control) {
        true => Ok(()),
        false => Err(Rejection::new(text, format!("one line of at most {VALUE_BYTES_MAX} bytes"))),
    }
}

/// Turns any text into a line that [`check_line`] accepts: line breaks and other control characters
/// become one space, and a long text is cut and ends with an ellipsis.
#[must_use]
pub fn to_line(text: &str) -> String {
    let parts = text.split(char::is_control).map(str::trim).filter(|part| !part.is_empty());
    let mut line = parts.collect::<Vec<_>>().join(" ");
    if line.len() > VALUE_BYTES_MAX {
        line.truncate(line.floor_char_boundary(VALUE_BYTES_MAX - '…'.len_utf8()));
        line.push('…');
    }
    line
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// 1 to 63 bytes without `=` and control characters.
    pub key: String,
    /// At most 255 bytes without control characters.
    pub value: String,
}

impl Label {
    /// Checks a label.
    ///
    /// # Errors
    /// The key is empty or too long, the value is too long, or either has a control character.
    pub fn new(key: &str, value: &str) -> Result<Self, Rejection> {
        let fine = (1..=KEY_BYTES_MAX).contains(&key.len())
            && value.len() <= VALUE_BYTES_MAX
            && !key.chars().chain(value.chars()).any(char::is_control);
        if fine {
            return Ok(Self { key: key.to_owned(), value: value.to_owned() });
        }
        Err(Rejection::new(
            key,
            format!("keys of 1 to {KEY_BYTES_MAX} bytes, values of at most {VALUE_BYTES_MAX}"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_becomes_a_line() {
        assert_eq!(to_line(" Abuse report\r\n\tTicket 7\n"), "Abuse report Ticket 7");
        let long = to_line(&format!("a{}", "я".repeat(200)));
        assert!(long.ends_with("я…") && check_line(&long).is_ok(), "{long}");
    }

    #[test]
    fn a_label_has_a_key_and_is_one_line() {
        assert!(Label::new("tier", "").is_ok());
        assert!(Label::new(&"k".repeat(63), &"v".repeat(255)).is_ok());
        for (key, value) in [("", "x"), ("a\n", "x"), ("a", "x\n"), (&"k".repeat(64), "x")] {
            assert!(Label::new(key, value).is_err(), "{key}={value}");
        }
    }
}
