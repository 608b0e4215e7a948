//! Validation errors that name the invalid value and the accepted ones.

use std::fmt;

/// Longer values are truncated in messages.
const VALUE_CHARS_MAX: usize = 200;

/// An invalid value. The caller adds the field's name with [`Self::at`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{value} is not valid; accepted: {accepted}")]
pub struct Rejection {
    /// The value (shortened), or what is wrong with it.
    pub value: String,
    /// A description of the valid values.
    pub accepted: String,
}

impl Rejection {
    /// Rejects `value`, with a description of the valid values.
    pub fn new(value: impl fmt::Display, accepted: impl Into<String>) -> Self {
        let mut value = value.to_string();
        if value.is_empty() {
            value.push_str("(empty)");
        }
        if let Some((end, _)) = value.char_indices().nth(VALUE_CHARS_MAX) {
            value.truncate(end);
            value.push('…');
        }
        Self { value, accepted: accepted.into() }
    }

    /// The error for the field that holds the value.
    #[must_use]
    pub fn at(self, field: impl Into<String>) -> FieldError {
        FieldError { field: field.into(), value: self.value, accepted: self.accepted }
    }
}

/// One field that was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {value}; accepted: {accepted}")]
pub struct FieldError {
    /// Path of the field, as in `interfaces[0].mac`.
    pub field: String,
    /// The value that was given (shortened), or what is wrong with it.
    pub value: String,
    /// A description of the valid values.
    pub accepted: String,
}

impl FieldError {
    /// Rejects the value of `field`, with a description of the valid values.
    pub fn new(
        field: impl Into<String>,
        value: impl fmt::Display,
        accepted: impl Into<String>,
    ) -> Self {
        Rejection::new(value, accepted).at(field)
    }
}
