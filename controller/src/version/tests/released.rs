//! Reads the stores of clusters that the releases have run.

use prost_reflect::{DynamicMessage, Value};

use crate::model::World;
use crate::raft::read_offline;
use crate::store::{ROW_TYPES, RocksEngine, Table, View};
use crate::version::reflection::DESCRIPTORS;

/// The tables that have rows, each with the first minor version whose data has them.
const FILLED: &[(u8, Table)] = &[
    (1, Table::Domains),
    (1, Table::Volumes),
    (1, Table::Snapshots),
    (1, Table::Images),
    (1, Table::Networks),
    (2, Table::Tenants),
    (2, Table::Plans),
    (2, Table::Tokens),
    (3, Table::BackupTargets),
    (3, Table::Backups),
    (4, Table::Charges),
];

fn is_known(value: &Value) -> bool {
    match value {
        Value::Message(message) => {
            message.unknown_fields().next().is_none()
                && message.fields().all(|(_, value)| is_known(value))
        }
        Value::List(values) => values.iter().all(is_known),
        Value::Map(values) => values.values().all(is_known),
        _ => true,
    }
}

#[test]
fn every_field_that_a_release_has_stored_is_still_read() {
    let dir = tempfile::tempdir().unwrap();
    for (minor, data) in drover_test_skip::released::unpack(dir.path()) {
        let engine = RocksEngine::open_read_only(&data.join("controller1"), false).unwrap();
        let (_, state) = read_offline(&engine).unwrap();
        let mut tables = Vec::new();
        for (key, row) in state.rows_after(None) {
            let (table, name) = ROW_TYPES.iter().find(|(it, _)| it.number() == key.0).unwrap();
            let descriptor = DESCRIPTORS.get_message_by_name(name).unwrap();
            let row = DynamicMessage::decode(descriptor, &*row.value).unwrap();
            assert!(is_known(&Value::Message(row)), "0.{minor}.0: {name} {}", key.1);
            tables.push(*table);
        }
        for (_, table) in FILLED.iter().filter(|(since, _)| *since <= minor) {
            assert!(tables.contains(table), "0.{minor}.0 has no {table:?}");
        }
        assert_eq!(World::load(&View::from(state)).domains.size(), if minor == 1 { 1 } else { 2 });
    }
}
