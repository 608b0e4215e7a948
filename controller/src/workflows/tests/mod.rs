//! Tests of the workflows, without a network or a real clock.
//!
//! [`harness`] is an in-memory cluster that checks ownership rules and version gates on every
//! transaction. [`chaos`] runs it with simulated nodes (`drover-fleet`) and seeded faults. Each of
//! the other modules covers one subject.

mod backups;
mod billing;
mod booting;
mod captures;
mod chaos;
mod charges;
mod clock;
mod cold_migrations;
mod deadlines;
mod disks;
mod domain_operations;
mod drains;
mod expiry;
mod failover;
mod floating;
mod hardware;
mod harness;
mod heartbeats;
mod hot_add;
mod identity;
mod images;
mod isolation;
mod lifecycle;
mod locations;
mod memory_pressure;
mod migration_encryption;
mod migrations;
mod mitigations;
mod network_changes;
mod networks;
mod node_management;
mod obedient;
mod orders;
mod overdue;
mod paravirtual;
mod quorum;
mod recovered_orders;
mod recovery;
mod relocation;
mod replicas;
mod routed_addresses;
mod routing;
mod self_service;
mod shared_pools;
mod snapshots;
mod space;
mod stock;
mod takeover;
mod tenant_volumes;
mod test_guest;
mod traffic_periods;
mod version_gates;
mod volumes;
