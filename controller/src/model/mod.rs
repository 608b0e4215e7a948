//! The in-memory model of the cluster: stored rows and agent reports.
//!
//! - [`records`](NodeRecord): the row types
//! - [`World`]: the rows that decisions need, with indexes and totals such as allocated memory.
//!   `apply` keeps it in sync with the store, and `cluster_view` converts it for the scheduler.
//! - [`Observed`]: the agents' latest reports, kept only in the leader's memory

mod accounts;
mod addresses;
mod agent_feature;
mod apply;
mod backups;
pub(crate) mod bases;
mod bridge_ports;
mod cluster_view;
mod desired_revisions;
pub(crate) mod difference;
mod etags;
mod floating;
mod guest_metadata;
mod hardware;
mod history;
mod hosts;
mod identity;
pub(crate) mod image_names;
mod index;
mod interface_firewalls;
mod load_history;
mod loads;
mod memory_pressure;
mod migration_encryption;
mod migration_speeds;
pub(crate) mod nat;
mod network_needs;
mod network_pools;
mod observed;
mod open_ranges;
pub(crate) mod paravirtual;
mod progress;
mod records;
pub(crate) mod removed_interfaces;
pub(crate) mod replicas;
mod report_entries;
mod resources;
mod routes;
mod routing_index;
mod runs;
mod sales;
mod session_attempts;
pub(crate) mod size_price;
mod tunnels;
mod world;

pub(crate) use accounts::{PRICES_KEY, rows_of, shared_firewall, tenant_in_id, volume_tenant};
pub use addresses::{AddressIndex, AddressUser, Segment};
pub(crate) use agent_feature::AgentFeature;
pub use apply::DirtyNodes;
pub(crate) use backups::BackupSummary;
pub use backups::{BackupKey, Backups, backup_key, backup_ms, content_of, is_future, is_refused};
pub(crate) use bridge_ports::CrowdedBridges;
pub use desired_revisions::DesiredRevisions;
pub(crate) use difference::POOL;
pub(crate) use etags::HASHED_ETAG_PREFIX;
pub(crate) use floating::{is_part_of_domain, is_primary};
pub(crate) use hardware::{
    FIRST_HOT_PLUG_SLOT, HardwareNeeds, awaits_hot_add, boots_cd_first, bridge_mtu,
    needs_device_choice, node_cpu,
};
pub use history::{History, HistoryKey};
pub(crate) use hosts::machine_addresses;
pub use identity::{is_same_volume, precedes, serial_of, tenant_in};
pub use loads::{Load, PoolAllocation};
pub(crate) use memory_pressure::OvercommittedMemory;
pub(crate) use migration_encryption::SourceEncryption;
pub(crate) use network_needs::NetworkNeeds;
pub use network_pools::{NetworkPool, network_pools};
pub use observed::{DomainReport, NodeObservation, Observed, ReportChanges};
pub(crate) use paravirtual::is_paravirtual;
pub(crate) use progress::BASE_UPDATES;
pub(crate) use records::machines;
pub use records::*;
pub(crate) use resources::{ResourceKind, ResourceRow, domain_number, number, scsi_serial};
pub(crate) use routes::{has_routes, one_node_routing, receives_subnets, subnets, subnets_node};
pub use sales::{Amounts, Collection, Sales, disk_bytes};
pub(crate) use tunnels::private_mtu;
pub use world::{Rows, World};
