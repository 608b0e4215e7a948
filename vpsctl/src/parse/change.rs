//! Flags that change only the settings that they name.

/// Applies comma-separated settings to a value, and leaves its other fields alone.
pub(super) type Apply<T> = fn(&mut T, &str) -> Result<(), String>;

/// The settings of a flag such as `--quota`, which are applied once the stored value is known.
#[derive(Clone, Debug)]
pub(crate) struct Change<T> {
    text: String,
    apply: Apply<T>,
}

impl<T: Default> Change<T> {
    /// Checks the syntax, so that a mistake is reported before any call.
    pub(super) fn new(text: &str, apply: Apply<T>) -> Result<Self, String> {
        apply(&mut T::default(), text)?;
        Ok(Self { text: text.to_owned(), apply })
    }

    /// The stored value with these settings.
    pub(crate) fn applied_to(&self, stored: Option<T>) -> Result<T, String> {
        let mut value = stored.unwrap_or_default();
        (self.apply)(&mut value, &self.text)?;
        Ok(value)
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }
}

/// Parses a setting's value. `None` for the word `none`, which removes the setting.
pub(super) fn unless_none<T>(
    value: &str,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let value = value.trim();
    if value.eq_ignore_ascii_case("none") { Ok(None) } else { parse(value).map(Some) }
}

/// Changes a list of `KEY=VALUE`: removes the keys in `unset`, and adds or replaces those in `given`.
pub(crate) fn change_node_labels(labels: &mut Vec<String>, given: &[String], unset: &[String]) {
    fn key(label: &str) -> &str {
        label.split_once('=').map_or(label, |(key, _)| key)
    }
    labels.retain(|label| given.iter().chain(unset).all(|named| key(named) != key(label)));
    labels.extend(given.iter().filter(|label| !label.is_empty()).cloned());
}
