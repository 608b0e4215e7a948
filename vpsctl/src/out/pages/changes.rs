//! The old and new values in previews, events and audit entries.

use drover_proto::v1::FieldChange;
use drover_types::format_size;

/// Such as `memory_bytes: 1 GiB -> 2 GiB`, on one line.
pub(super) fn change(FieldChange { field, old_value, new_value }: &FieldChange) -> String {
    if field == "*" {
        return "and more".to_owned();
    }
    let [old, new] = [old_value, new_value].map(|value| match value.parse::<u64>() {
        Ok(bytes @ 1..) if field.ends_with("_bytes") => format_size(bytes),
        _ if value.is_empty() => "none".to_owned(),
        _ => value.clone(),
    });
    // Tenants choose some of the keys and values.
    format!("{field}: {old} -> {new}").replace(char::is_control, " ")
}

pub(super) fn summary(changes: &[FieldChange]) -> String {
    Vec::from_iter(changes.iter().map(change)).join("; ")
}
