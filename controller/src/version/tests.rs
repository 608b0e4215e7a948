//! Compares the registry with the `.proto` files. The workflow tests check the gates themselves.

mod released;

use std::collections::BTreeSet;

use prost_reflect::Kind;

use super::ClusterVersion;
use super::reflection::DESCRIPTORS;
use super::registry::{EXEMPT, GATED, fields};
use crate::store::ROW_TYPES;

fn initial() -> Vec<&'static str> {
    include_str!("initial_fields.txt").lines().collect()
}

/// All fields and enum values that are reachable from a row or a transaction.
fn stored_fields() -> BTreeSet<String> {
    let roots = ROW_TYPES.iter().map(|(_, name)| *name).chain(["drover.raft.v1.Command"]);
    let mut pending: Vec<_> =
        roots.map(|name| Kind::Message(DESCRIPTORS.get_message_by_name(name).unwrap())).collect();
    let mut found = BTreeSet::new();
    while let Some(kind) = pending.pop() {
        match kind {
            Kind::Message(entry) if entry.is_map_entry() => {
                pending.push(entry.map_entry_value_field().kind())
            }
            Kind::Message(message) if message.package_name() != "google.protobuf" => {
                for field in message.fields() {
                    if found.insert(format!("{}.{}", message.name(), field.name())) {
                        pending.push(field.kind());
                    }
                }
            }
            Kind::Enum(all) => {
                found.extend(all.values().map(|value| format!("{}.{}", all.name(), value.name())))
            }
            _ => {}
        }
    }
    found
}

#[test]
fn every_stored_field_has_a_version_or_an_exemption() {
    let mut entries = initial();
    entries.extend(GATED.iter().flat_map(|(_, entries)| entries.iter().copied()));
    for (reason, exempt) in EXEMPT {
        assert!(!reason.is_empty(), "explain the exemption of {exempt:?}");
        entries.extend_from_slice(exempt);
    }
    let mut missing = stored_fields();
    for (type_name, field) in fields(&entries) {
        let name = format!("{type_name}.{field}");
        assert!(missing.remove(&name), "{name} is registered twice, or is not stored");
    }
    assert!(missing.is_empty(), "no version gate for {missing:?}: see version/registry.rs");
}

#[test]
fn every_record_type_is_inspected() {
    let stored = stored_fields();
    for message in DESCRIPTORS.all_messages().filter(|message| !message.is_map_entry()) {
        let (package, name) = (message.package_name(), message.name());
        if package == "drover.store.v1" || package == "drover.raft.v1" && name.ends_with("Record") {
            let prefix = format!("{name}.");
            assert!(
                stored.iter().any(|field| field.starts_with(&prefix)),
                "add {name} to store/table.rs"
            );
        }
    }
}

/// Controllers that already claim one of these versions would drop a field that is added to it.
#[test]
fn existing_versions_gain_no_fields() {
    const HINT: &str = "do not change this count: a new field needs a new ClusterVersion";
    assert_eq!(fields(&initial()).count(), 337, "{HINT}");
    let counts = [
        (ClusterVersion::ClusterManagement, 30),
        (ClusterVersion::Security, 31),
        (ClusterVersion::XenPlatform, 1),
        (ClusterVersion::XenDiskNames, 1),
        (ClusterVersion::Billing, 96),
        (ClusterVersion::Recovery, 14),
        (ClusterVersion::ReusableJoinTokens, 1),
        (ClusterVersion::MachineVersions, 4),
        (ClusterVersion::HotAdd, 6),
        (ClusterVersion::Failover, 120),
        (ClusterVersion::Networks, 16),
        (ClusterVersion::Routing, 63),
        (ClusterVersion::Imports, 36),
        (ClusterVersion::SelfService, 74),
        (ClusterVersion::Lifecycle, 9),
        (ClusterVersion::Hardware, 20),
        (ClusterVersion::Ordering, 76),
        (ClusterVersion::SmallClusters, 39),
        (ClusterVersion::Paravirtual, 3),
        (ClusterVersion::Placement, 9),
        (ClusterVersion::Maintenance, 2),
        (ClusterVersion::TpmReset, 2),
        (ClusterVersion::Cloud, 33),
        (ClusterVersion::Devices, 21),
        (ClusterVersion::Tenancy, 8),
    ];
    assert_eq!(counts.last().unwrap().0, ClusterVersion::LATEST, "add the new version's count");
    for (version, count) in counts {
        let groups = GATED.iter().filter(|(gate, _)| *gate == version);
        assert_eq!(groups.flat_map(|(_, entries)| fields(entries)).count(), count, "{HINT}");
    }
    assert!(GATED.iter().all(|(gate, _)| counts.iter().any(|(version, _)| version == gate)));
}

#[test]
fn numbers_round_trip_in_order_including_newer_ones() {
    for number in 0..ClusterVersion::LATEST.number() + 3 {
        let version = ClusterVersion::from(number);
        assert_eq!(version.number(), number);
        assert!(version < ClusterVersion::from(number + 1));
        assert_eq!(version > ClusterVersion::LATEST, version == ClusterVersion::Newer(number));
    }
}
