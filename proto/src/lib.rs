//! The Drover API: the protobuf packages below `proto/drover/` and their generated Rust.
//!
//! `v1` is the public API. `agent::v1` connects agents to controllers, `vmm::v1` controls one VMM
//! over its Unix socket, and `raft::v1` carries Raft messages between controllers.
//!
//! Comments in `drover/v1` become the OpenAPI document and `docs/api-reference.md` (`make docs`).

#![allow(missing_docs, clippy::pedantic)]

/// `drover.v1`: the public API.
pub mod v1 {
    tonic::include_proto!("drover.v1");
}
mod consumed;
pub mod cpu;
mod devices;
mod finding;
mod ids;
mod interface;
mod metrics;
mod quota;
mod secrets;
/// The methods of `drover.v1`, from its descriptors.
mod methods {
    include!(concat!(env!("OUT_DIR"), "/methods.rs"));
}
pub use methods::Method;

/// A request with a `request_id`.
pub trait IdempotentRequest: prost::Message {
    /// The method that the message is named after.
    const METHOD: Method;
    /// The request id.
    fn id_mut(&mut self) -> &mut String;
}

/// `drover.agent.v1`: the session between an agent and the leading controller.
pub mod agent {
    pub mod v1 {
        tonic::include_proto!("drover.agent.v1");
    }
}
/// `drover.vmm.v1`: the API of one VMM process.
pub mod vmm {
    pub mod v1 {
        tonic::include_proto!("drover.vmm.v1");
    }
}
/// `drover.raft.v1`: Raft messages between controllers.
pub mod raft {
    pub mod v1 {
        tonic::include_proto!("drover.raft.v1");
    }
}
/// `drover.store.v1`: the rows that the controllers replicate; not used by any service.
pub mod store {
    pub mod v1 {
        tonic::include_proto!("drover.store.v1");
    }
}

/// Maximum size of a received message, such as a page of large objects or a node's desired state.
/// With gRPC's default of 4 MiB, a tenant's long labels could disconnect a node.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of concurrent calls per connection; clients queue the rest. Without a limit, the
/// server would disconnect a client that opens thousands.
pub const CALLS_AT_ONCE_MAX: u32 = 1000;

/// Binary metadata of an agent's AttachConsole and AttachScreen, which requests the output of the
/// domain's last run. The value is the domain's tenant: the agent withholds the output of a run
/// that began under another.
pub const LAST_RUN_KEY: &str = "drover-last-run-bin";

/// Maximum number of entries in a usage batch.
pub const USAGE_ENTRIES_MAX: usize = 256;

/// `Hello.features` of this release's agent.
pub const AGENT_FEATURES: [&str; 8] = [
    "replicas",
    "nat",
    "cpu-credits",
    "bases",
    "image-copies",
    "guest-routes",
    "metadata",
    "network-conversion",
];

/// The metadata key in which an agent names a leader's address that it cannot connect to.
pub const UNREACHABLE_LEADER_METADATA: &str = "drover-unreachable-leader";
/// The metadata key for the name of that agent's node.
pub const NODE_METADATA: &str = "drover-node";

/// The encoded `FileDescriptorSet` of all packages, for the reflection service.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/drover.fds"));
