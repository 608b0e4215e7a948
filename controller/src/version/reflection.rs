//! Finds the gated fields of a transaction by reflection. Tests compare the generated check with this.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, Kind, ReflectMessage, Value};

use super::ClusterVersion;
use super::registry::{GATED, fields};
use crate::store::{ROW_TYPES, Txn, Write};

/// The build generates the descriptors, and this module's tests fail if they do not decode.
pub(super) static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(drover_proto::FILE_DESCRIPTOR_SET).unwrap_or_default());

static GATES: LazyLock<BTreeMap<(&str, &str), ClusterVersion>> = LazyLock::new(|| {
    GATED
        .iter()
        .flat_map(|(version, entries)| fields(entries).map(|name| (name, *version)))
        .collect()
});

/// The gated fields and enum values that the transaction writes, with their versions.
pub(crate) fn gated_fields(txn: &Txn) -> BTreeMap<String, ClusterVersion> {
    let mut found = BTreeMap::new();
    for row in txn.writes().iter().filter_map(decode) {
        visit_message(&row, &mut |type_name, name| {
            if let Some(version) = GATES.get(&(type_name, name)) {
                found.insert(format!("{type_name}.{name}"), *version);
            }
        });
    }
    found
}

fn decode(write: &Write) -> Option<DynamicMessage> {
    let Write::Put { table, value, .. } = write else { return None };
    let (_, name) = ROW_TYPES.iter().find(|(known, _)| known.number() == *table)?;
    DynamicMessage::decode(DESCRIPTORS.get_message_by_name(name)?, value.clone()).ok()
}

/// Calls `visit` with the type and name of each field and enum value that is set.
fn visit_message(message: &DynamicMessage, visit: &mut dyn FnMut(&str, &str)) {
    for (field, value) in message.fields() {
        visit(message.descriptor().name(), field.name());
        visit_value(&field.kind(), value, visit);
    }
}

fn visit_value(kind: &Kind, value: &Value, visit: &mut dyn FnMut(&str, &str)) {
    match (kind, value) {
        (_, Value::Message(message)) => visit_message(message, visit),
        (_, Value::List(items)) => items.iter().for_each(|item| visit_value(kind, item, visit)),
        (Kind::Message(entry), Value::Map(items)) => {
            let kind = entry.map_entry_value_field().kind();
            items.values().for_each(|item| visit_value(&kind, item, visit));
        }
        (Kind::Enum(values), Value::EnumNumber(number)) => {
            if let Some(value) = values.get_value(*number) {
                visit(values.name(), value.name());
            }
        }
        _ => {}
    }
}
