//! The difference between two messages of one type, found by reflection. Previews, events and audit
//! entries are derived from it, so they cover a new field without new code.
//!
//! Secrets are compared, but never shown. For a tenant, redact both messages first.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use drover_proto::v1::FieldChange;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, ReflectMessage, Value};

/// The descriptors of the API and of the stored rows.
pub(crate) static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(drover_proto::FILE_DESCRIPTOR_SET).expect("protoc has written them")
});

const VALUE_BYTES_MAX: usize = 128;
/// Parts of the names of secret fields. User data holds passwords.
const SECRET_WORDS: [&str; 5] = ["secret", "password", "token", "hash", "user_data"];

/// The fields that differ, in the order of their numbers. `type_name` is the messages' full name.
pub(crate) fn between<M: Message>(type_name: &str, old: &M, new: &M) -> Vec<FieldChange> {
    between_encoded(type_name, &old.encode_to_vec(), &new.encode_to_vec())
}

/// Like [`between`], for encoded messages.
pub(crate) fn between_encoded(type_name: &str, old: &[u8], new: &[u8]) -> Vec<FieldChange> {
    let decode =
        |bytes: &[u8]| DynamicMessage::decode(POOL.get_message_by_name(type_name)?, bytes).ok();
    let mut changes = Vec::new();
    if let Some((old, new)) = decode(old).zip(decode(new)) {
        compare_fields("", &old, &new, &mut changes);
    }
    changes
}

fn compare_fields(
    prefix: &str,
    old: &DynamicMessage,
    new: &DynamicMessage,
    changes: &mut Vec<FieldChange>,
) {
    let descriptor = old.descriptor();
    for field in descriptor.fields().filter(|field| !is_bookkeeping(field)) {
        let [old, new] = [old, new].map(|message| {
            let has_value = !field.supports_presence() || message.has_field(&field);
            has_value.then(|| message.get_field(&field))
        });
        let path = format!("{prefix}{}", field.name());
        compare(path, &field, [old.as_deref(), new.as_deref()], changes);
    }
}

/// Compares the values of a field, or of one of its elements.
fn compare(
    path: String,
    field: &FieldDescriptor,
    values: [Option<&Value>; 2],
    changes: &mut Vec<FieldChange>,
) {
    let [old, new] = values;
    if old == new {
        return;
    }
    match old.or(new).filter(|_| !is_secret(field)) {
        Some(Value::Message(message)) if !is_well_known(message) => {
            let (empty, count) = (DynamicMessage::new(message.descriptor()), changes.len());
            let [from, to] = values.map(|it| it.and_then(Value::as_message).unwrap_or(&empty));
            compare_fields(&format!("{path}."), from, to, changes);
            // An empty message can mean "off", and an absent one "as in the plan".
            if changes.len() > count || old.is_some() == new.is_some() {
                return;
            }
        }
        Some(Value::List(_)) if matches!(field.kind(), Kind::Message(_)) => {
            let [from, to] = values.map(|it| it.and_then(Value::as_list).unwrap_or_default());
            // An inserted or removed element does not count as a change of all later ones.
            let same = from.iter().rev().zip(to.iter().rev()).take_while(|(a, b)| a == b).count();
            let lists = [from, to].map(|list| &list[..list.len() - same]);
            for index in 0..from.len().max(to.len()) - same {
                let elements = lists.map(|list| list.get(index));
                compare(format!("{path}[{index}]"), field, elements, changes);
            }
            return;
        }
        Some(Value::Map(_)) => {
            let maps = values.map(|it| it.and_then(Value::as_map));
            for key in BTreeSet::from_iter(maps.into_iter().flatten().flat_map(|map| map.keys())) {
                let path = format!("{path}.{}", text(field, &Value::from(key.clone())));
                compare(path, field, maps.map(|map| map?.get(key)), changes);
            }
            return;
        }
        _ => {}
    }
    let [old_value, new_value] =
        values.map(|it| it.map(|value| shown(field, value)).unwrap_or_default());
    changes.push(FieldChange { field: path, old_value, new_value });
}

fn shown(field: &FieldDescriptor, value: &Value) -> String {
    if is_secret(field) {
        return if value.is_default_for_field(field) { "" } else { "(hidden)" }.to_owned();
    }
    let whole = text(field, value);
    match whole.len() > VALUE_BYTES_MAX {
        true => format!("{}…", &whole[..whole.floor_char_boundary(VALUE_BYTES_MAX - "…".len())]),
        false => whole,
    }
}

fn text(field: &FieldDescriptor, value: &Value) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F32(value) => value.to_string(),
        Value::F64(value) => value.to_string(),
        Value::String(value) => value.clone(),
        Value::EnumNumber(number) => {
            let known = field.kind().as_enum().and_then(|all| all.get_value(*number));
            known.map_or_else(|| number.to_string(), |known| known.name().to_owned())
        }
        Value::List(all) => Vec::from_iter(all.iter().map(|one| text(field, one))).join(", "),
        Value::Message(message) if is_well_known(message) => {
            serde_json::to_string(message).unwrap_or_default().trim_matches('"').to_owned()
        }
        Value::Message(_) | Value::Map(_) | Value::Bytes(_) => "{}".to_owned(),
    }
}

/// Whether it is a time or a duration, which has a text form of its own.
fn is_well_known(message: &DynamicMessage) -> bool {
    message.descriptor().package_name() == "google.protobuf"
}

/// Keys are stored as bytes, and URLs can contain credentials.
fn is_secret(field: &FieldDescriptor) -> bool {
    field.kind() == Kind::Bytes
        || matches!(field.name(), "url" | "checksum_url" | "mirror")
        || SECRET_WORDS.iter().any(|word| field.name().contains(word))
}

/// Fields that change as a side effect. A domain's `placement` also states nodes' free capacity.
fn is_bookkeeping(field: &FieldDescriptor) -> bool {
    matches!(field.name(), "etag" | "edition" | "create_time" | "update_time")
        || field.name().ends_with("_clock_ms")
        || field.full_name() == "drover.store.v1.DomainRecord.placement"
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{CloudInit, Disk, DomainSpec, RestartPolicy};

    use super::*;
    use crate::model::{DomainRecord, WebhookRecord};

    fn lines<M: Message>(type_name: &str, old: &M, new: &M) -> Vec<String> {
        let line = |it: FieldChange| format!("{}: {} > {}", it.field, it.old_value, it.new_value);
        between(type_name, old, new).into_iter().map(line).collect()
    }

    #[test]
    fn nested_fields_elements_and_presence_are_compared() {
        let disk = |volume: &str| Disk { volume: volume.into(), ..Disk::default() };
        let old = DomainSpec { vcpus: 1, disks: vec![disk("b")], ..DomainSpec::default() };
        let new = DomainSpec {
            vcpus: 2,
            on_crash: RestartPolicy::Restart.into(),
            labels: [("role".into(), "web".into())].into(),
            disks: vec![disk("a"), disk("b")],
            backup: Some(Box::default()),
            ..DomainSpec::default()
        };
        let expected = [
            "vcpus: 1 > 2",
            "on_crash: RESTART_POLICY_UNSPECIFIED > RESTART_POLICY_RESTART",
            "labels.role:  > web",
            "disks[0].volume:  > a",
            "backup:  > {}",
        ];
        assert_eq!(lines("drover.v1.DomainSpec", &old, &new), expected);
        assert_eq!(lines("drover.v1.DomainSpec", &new, &new), [""; 0]);
    }

    #[test]
    fn secrets_are_compared_but_not_shown() {
        let cloud_init = Some(CloudInit { user_data: "hunter2".into(), ..CloudInit::default() });
        let domain = DomainRecord {
            spec: Some(DomainSpec { cloud_init, ..DomainSpec::default() }),
            password_hashes: [("root".into(), "$6$hunter2".into())].into(),
            ..DomainRecord::default()
        };
        assert_eq!(
            lines("drover.store.v1.DomainRecord", &DomainRecord::default(), &domain),
            ["spec.cloud_init.user_data:  > (hidden)", "password_hashes:  > (hidden)"]
        );
        let [old, new] = ["a", "b"]
            .map(|secret| WebhookRecord { secret: secret.into(), ..WebhookRecord::default() });
        assert_eq!(
            lines("drover.store.v1.WebhookRecord", &old, &new),
            ["secret: (hidden) > (hidden)"]
        );
    }
}
